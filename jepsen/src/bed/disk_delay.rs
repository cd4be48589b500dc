//! Delays a node's syncs and writes through a preloaded library.
//!
//! A frozen file system would outlive a runner that is killed, and its writers could not be killed.
//! The library leaves nothing behind.

use anyhow::{Context, Result};
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
};

/// The library, and the file that it maps into one node.
#[derive(Clone)]
pub struct DiskDelay {
    pub(super) library: PathBuf,
    pub(super) control: PathBuf,
}

/// The library's `struct control`.
pub struct DelayState {
    pub millis: u32,
    pub includes_writes: bool,
    pub delayed_calls: u32,
}

impl DiskDelay {
    /// Creates the node's file in the run's directory. The first call compiles the library there.
    pub fn create(dir: &Path, node: &str) -> Result<DiskDelay> {
        let library = dir.join("disk_delay.so");
        if !library.exists() {
            let source = library.with_extension("c");
            fs::write(&source, include_str!("disk_delay.c"))?;
            super::output(
                Command::new("cc")
                    .args(["-shared", "-fPIC", "-o"])
                    .args([&library, &source]),
            )?;
        }

        let control = dir.join(format!("{node}.delay"));
        fs::write(&control, [0; 12])?;
        Ok(DiskDelay { library, control })
    }

    /// Also applies to the calls that are waiting.
    pub fn set(&self, millis: u32, includes_writes: bool) -> Result<()> {
        let fields = [millis, includes_writes.into()].map(u32::to_ne_bytes);
        let file = File::options().write(true).open(&self.control)?;
        Ok(file.write_all_at(fields.as_flattened(), 0)?)
    }

    pub fn read(&self) -> Result<DelayState> {
        let mut fields = [[0; 4]; 3];
        File::open(&self.control)?
            .read_exact_at(fields.as_flattened_mut(), 0)
            .context("cannot read the disk's delay")?;

        let [millis, includes_writes, delayed_calls] = fields.map(u32::from_ne_bytes);
        Ok(DelayState {
            millis,
            includes_writes: includes_writes != 0,
            delayed_calls,
        })
    }
}
