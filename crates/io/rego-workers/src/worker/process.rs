//! Starts, kills and collects the processes of workers.

use super::{os, protocol::MARKER};
use ikada_rego::WorkerError;
use parking_lot::{Mutex, MutexGuard};
use std::{
    io,
    process::{Child, ChildStdin, ChildStdout, ExitStatus, Stdio},
    sync::{Arc, Weak},
    thread,
};

type Children = Vec<Weak<Mutex<Child>>>;

/// The workers that may not have been collected.
static CHILDREN: Mutex<Children> = Mutex::new(Vec::new());

/// Why a worker has not replied.
#[derive(Debug)]
#[cfg_attr(not(target_os = "linux"), allow(dead_code))]
pub(super) enum Stop {
    Time,
    Memory,
    Stack,
    Crash(ExitStatus),
    Worker(WorkerError),
}

/// A worker's process. Dropping it kills the process.
pub(super) struct Process(Arc<Mutex<Child>>);

impl Process {
    /// Blocks until the program is loaded.
    pub fn spawn() -> io::Result<(Process, ChildStdin, ChildStdout)> {
        let mut command = os::command()?;
        // The argument is for those who list processes.
        command.arg("worker").env(MARKER, "1");
        // The message of a panic may quote a request or a Secret.
        command.stderr(Stdio::null());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut children = CHILDREN.lock();
        let mut child = command.spawn()?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let process = Process(Arc::new(Mutex::new(child)));
        children.retain(|child| child.strong_count() > 0);
        children.push(Arc::downgrade(&process.0));
        let (orders, replies) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
        Ok((process, orders, replies))
    }

    pub fn is_running(&self) -> bool {
        let status = self.0.try_lock().map(|mut child| child.try_wait());
        matches!(status, Some(Ok(None)))
    }

    /// Why the process has closed its pipes.
    pub async fn cause_of_end(&self) -> Stop {
        let child = self.0.clone();
        let status = tokio::task::spawn_blocking(move || end(&child)).await;
        match status.map_err(io::Error::other).flatten() {
            Ok(status) => os::cause_of(status),
            Err(error) => Stop::Worker(error.into()),
        }
    }
}

/// A process that is already exiting keeps its status.
fn end(child: &Mutex<Child>) -> io::Result<ExitStatus> {
    let mut child = child.lock();
    child.kill()?;
    child.wait()
}

impl Drop for Process {
    fn drop(&mut self) {
        // The kernel takes milliseconds to free a large process, and this thread may answer DNS.
        let child = self.0.clone();
        if thread::Builder::new().spawn(move || end(&child)).is_err() {
            drop(end(&self.0));
        }
    }
}

/// No worker starts until this is dropped.
pub struct Suspension {
    _children: MutexGuard<'static, Children>,
}

/// Kills and collects all workers. Call it before this process executes another program, to which
/// they would remain as zombies.
#[must_use]
pub fn suspend_workers() -> Suspension {
    let mut children = CHILDREN.lock();
    for child in children.drain(..).filter_map(|child| child.upgrade()) {
        drop(end(&child));
    }
    Suspension {
        _children: children,
    }
}
