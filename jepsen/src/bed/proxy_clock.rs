//! Moves the wall clock of `ikada-dp` and Envoy through a preloaded library. Envoy does not start
//! with libfaketime.

use super::machine;
use anyhow::Result;
use nix::unistd::Pid;
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    process::Command,
};

const OFFSET_FILE: &str = "clock-offset";

/// Compiles the library for a host, and makes the command and its children load it.
pub fn install(host: usize, command: &mut Command) -> Result<()> {
    let library = machine::root(host).join("proxy_clock.so");
    let source = library.with_extension("c");
    fs::write(&source, include_str!("proxy_clock.c"))?;
    super::output(
        Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .args([&library, &source]),
    )?;

    let offset = machine::root(host).join(OFFSET_FILE);
    fs::write(&offset, 0_i64.to_ne_bytes())?;
    command
        .env("LD_PRELOAD", library)
        .env("PROXY_CLOCK_OFFSET", offset);
    Ok(())
}

/// Sets a host's clock so many seconds away from the true time.
pub fn set_offset(host: usize, seconds: i64) -> Result<()> {
    // The file is mapped, so it must not be truncated.
    let file = File::options()
        .write(true)
        .open(machine::root(host).join(OFFSET_FILE))?;
    Ok(file.write_all_at(&seconds.to_ne_bytes(), 0)?)
}

pub fn applies_to(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{pid}/maps")).is_ok_and(|maps| maps.contains(OFFSET_FILE))
}
