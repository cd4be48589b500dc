//! Workers outside Linux, where only `ikadactl` runs. The parent kills one that takes too long, and
//! nothing limits its memory.

use super::process::Stop;
use crate::limits::Limits;
use std::{
    io,
    process::{Command, ExitStatus},
    sync::LazyLock,
    thread::JoinHandle,
    time::{Duration, Instant},
};

pub(super) fn command() -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.env_clear();
    // Windows needs it to load libraries.
    command.envs(std::env::var_os("SystemRoot").map(|path| ("SystemRoot", path)));
    Ok(command)
}

pub(super) fn cause_of(status: ExitStatus) -> Stop {
    Stop::Crash(status)
}

/// The `work` notices that the parent is gone when it reads the next order.
pub(super) fn watch_parent<T>(work: JoinHandle<T>) {
    drop(work.join());
}

/// The time since the first call stands in for this thread's CPU time.
pub fn thread_time() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

pub(super) struct Confinement;

impl Confinement {
    pub fn new() -> io::Result<Confinement> {
        Ok(Confinement)
    }

    pub fn size(&self) -> io::Result<usize> {
        Ok(0)
    }

    pub fn begin(&self, _size: usize, _limits: Limits) -> io::Result<()> {
        Ok(())
    }

    pub fn stop_clock(&self) -> io::Result<()> {
        Ok(())
    }
}
