//! A destination of log lines that can neither fail nor block its callers.
//!
//! A thread of its own does the writing. A caller normally waits until its line is written, so the
//! last lines before a crash are not lost. If the destination stalls, callers stop waiting and
//! lines queue up to a limit. A line that does not fit, or that the destination rejects (closed
//! pipe, full disk), is dropped and counted.

use nix::sys::signal::{SigSet, Signal};
use parking_lot::{Condvar, Mutex};
use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// A caller waits this long for its line before the destination counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_millis(100);
/// Bytes that may wait for a stalled destination.
const MAX_QUEUED: usize = 8 << 20;

/// Lines that all sinks of this process have dropped.
static LOST: AtomicU64 = AtomicU64::new(0);

/// The number of log lines that this process could not write.
pub fn lost_lines() -> u64 {
    LOST.load(Ordering::Relaxed)
}

fn count_as_lost(lines: &[u8]) {
    LOST.fetch_add(
        lines.split_inclusive(|byte| *byte == b'\n').count() as u64,
        Ordering::Relaxed,
    );
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Entries that were queued, and those that the thread has finished with.
    queued: u64,
    finished: u64,
    is_stalled: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    queued: Condvar,
    finished: Condvar,
}

/// See the module's description. Its thread runs until the process exits.
#[derive(Clone)]
pub struct Sink(Arc<Shared>);

impl Sink {
    /// Starts the thread that writes to `out`.
    pub fn new(out: impl Write + Send + 'static) -> Sink {
        let sink = Sink(Arc::default());
        let shared = sink.0.clone();
        // Without the thread, the sink behaves as a stalled one.
        let _ = std::thread::Builder::new()
            .name("ikada-logging".to_owned())
            .spawn(move || shared.write_to(out));
        sink
    }

    /// Writes whole lines.
    pub fn send(&self, lines: &[u8]) {
        let mut queue = self.0.queue.lock();
        if queue.bytes > MAX_QUEUED {
            return count_as_lost(lines);
        }
        queue.waiting.push_back(lines.to_vec());
        queue.bytes += lines.len();
        queue.queued += 1;
        let own = queue.queued;
        self.0.queued.notify_one();
        if !queue.is_stalled {
            self.0
                .finished
                .wait_while_for(&mut queue, |queue| queue.finished < own, STALL_TIMEOUT);
            queue.is_stalled |= queue.finished < own;
        }
    }

    /// Waits until the queue is empty, or for `timeout`.
    pub fn drain(&self, timeout: Duration) {
        self.0.finished.wait_while_for(
            &mut self.0.queue.lock(),
            |queue| queue.finished < queue.queued,
            timeout,
        );
    }
}

impl Shared {
    fn write_to(&self, mut out: impl Write) {
        // A write beyond the file size limit would otherwise kill the process.
        let _ = SigSet::from(Signal::SIGXFSZ).thread_block();
        let mut queue = self.queue.lock();
        loop {
            let Some(lines) = queue.waiting.pop_front() else {
                queue.is_stalled = false;
                self.queued.wait(&mut queue);
                continue;
            };
            if parking_lot::MutexGuard::unlocked(&mut queue, || {
                out.write_all(&lines).and_then(|()| out.flush())
            })
            .is_err()
            {
                count_as_lost(&lines);
            }
            queue.bytes -= lines.len();
            queue.finished += 1;
            self.finished.notify_all();
        }
    }
}

/// `tracing` passes each event in one call.
impl Write for Sink {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        if !lines.is_empty() {
            self.send(lines);
        }
        Ok(lines.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};

    const LONG: Duration = Duration::from_secs(60);

    /// One test, because the counter belongs to the process.
    #[test]
    fn lines_for_a_full_disk_or_a_stalled_pipe_are_counted_and_logging_resumes() {
        let full = Sink::new(
            std::fs::File::options()
                .write(true)
                .open("/dev/full")
                .unwrap(),
        );
        full.send(b"one\ntwo\n");
        full.drain(LONG);
        assert_eq!(lost_lines(), 2);

        let (reader, writer) = io::pipe().unwrap();
        let stalled = Sink::new(writer);
        let line = format!("{}\n", "x".repeat(1 << 20));
        (0..20).for_each(|_| stalled.send(line.as_bytes()));
        assert_eq!(lost_lines(), 2 + 12);
        let mut lines = BufReader::new(reader).lines();
        assert!(
            lines
                .by_ref()
                .take(8)
                .all(|read| read.unwrap() == line.trim_end())
        );
        stalled.drain(LONG);
        stalled.send(b"again\n");
        assert_eq!(lines.next().unwrap().unwrap(), "again");
    }
}
