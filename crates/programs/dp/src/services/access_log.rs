//! Forwards access logs over TCP. Envoy writes lines into a FIFO, and each line names its
//! destination address.

use crate::host::sockets::open_fifo;
use anyhow::Context;
use ikada_dp_common::{logging::ThrottledWarning, net::within, tasks::TaskSet};
use serde::Deserialize;
use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpStream, unix::pipe},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::timeout,
};

/// Longest line, in bytes; a longer one is dropped.
const MAX_LINE: usize = 64 * 1024;
/// Lines that wait for one address; more are dropped.
const QUEUE: usize = 4096;
/// Bytes that wait for one address, and for all together; further lines are dropped.
const QUEUE_BYTES: usize = 16 << 20;
const ALL_QUEUES_BYTES: usize = 4 * QUEUE_BYTES;
/// Addresses at a time.
const MAX_ADDRESSES: usize = 64;
/// Longest wait for a connection and a write.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before a line is tried again.
const RETRY: Duration = Duration::from_millis(500);
/// How long lines wait for their receiver, and a connection for lines.
const GIVE_UP_AFTER: Duration = Duration::from_secs(300);

/// Creates the FIFO at this path, and forwards its lines.
#[tracing::instrument(name = "access_log", level = "debug", skip_all)]
pub fn start(fifo: &Path, tasks: &mut TaskSet) -> anyhow::Result<()> {
    tasks.spawn(Streamer::create(fifo)?.run());
    Ok(())
}

/// The FIFO, open for reading; removed when dropped.
struct Streamer {
    path: PathBuf,
    receiver: pipe::Receiver,
}

impl Drop for Streamer {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[derive(Deserialize)]
struct Line {
    address: String,
    /// A text with its line end, or an object.
    message: Box<serde_json::value::RawValue>,
}

/// The lines that wait for one address.
struct Queue {
    lines: mpsc::Sender<Queued>,
    bytes: Arc<Semaphore>,
}

struct Queued {
    text: String,
    _reserved: [OwnedSemaphorePermit; 2],
}

impl Queue {
    fn new() -> (Queue, mpsc::Receiver<Queued>) {
        let (lines, receiver) = mpsc::channel(QUEUE);
        (
            Queue {
                lines,
                bytes: Arc::new(Semaphore::new(QUEUE_BYTES)),
            },
            receiver,
        )
    }

    /// Returns `None` if this queue, or all queues together, are full.
    fn push(&self, text: String, all_queues: &Arc<Semaphore>) -> Option<()> {
        let reserve = |bytes: &Arc<Semaphore>| {
            bytes
                .clone()
                .try_acquire_many_owned(text.len().try_into().ok()?)
                .ok()
        };
        let reserved = [reserve(&self.bytes)?, reserve(all_queues)?];
        self.lines
            .try_send(Queued {
                text,
                _reserved: reserved,
            })
            .ok()
    }
}

/// Address and text of a line: JSON, or `address;text` of older versions of Kuma.
fn parse(line: &str) -> Option<(String, String)> {
    if line.starts_with('{') {
        let line: Line = serde_json::from_str(line).ok()?;
        let message = line.message.get();
        return Some((
            line.address,
            serde_json::from_str(message).unwrap_or_else(|_| format!("{message}\n")),
        ));
    }
    let (address, text) = line.split_once(';')?;
    Some((address.to_owned(), format!("{text}\n")))
}

impl Streamer {
    /// Makes the FIFO for this user only. Whoever writes to it makes this program connect to any
    /// address and send any text, and the firewall lets those connections reach the application.
    ///
    /// # Errors
    /// It cannot be made.
    fn create(path: &Path) -> anyhow::Result<Streamer> {
        let receiver = open_fifo(path)
            .with_context(|| format!("cannot create the access log pipe {}", path.display()))?;
        Ok(Streamer {
            path: path.to_owned(),
            receiver,
        })
    }

    /// Streams until dropped.
    async fn run(mut self) {
        let mut queues = HashMap::<String, Queue>::new();
        let all_queues = Arc::new(Semaphore::new(ALL_QUEUES_BYTES));
        let mut reader = BufReader::with_capacity(MAX_LINE, &mut self.receiver);
        let mut line = Vec::new();
        let mut is_cut = false;
        let warning = ThrottledWarning::default();
        loop {
            line.clear();
            match tokio::io::AsyncReadExt::take(&mut reader, MAX_LINE as u64)
                .read_until(b'\n', &mut line)
                .await
            {
                // Cannot be: this process holds the pipe open for writing.
                Ok(0) => return,
                Ok(_) => {}
                Err(e) => {
                    tracing::warn!("access logs are no longer streamed: {e}");
                    return;
                }
            }
            // The rest of a long line is what a client sent: it must not pass for an address.
            let was_cut = std::mem::replace(&mut is_cut, !line.ends_with(b"\n"));
            if was_cut || is_cut {
                warning.log(format_args!(
                    "an access log line is dropped: it is longer than {MAX_LINE} bytes"
                ));
                continue;
            }
            let Some((address, text)) =
                parse(String::from_utf8_lossy(&line).trim_end_matches('\n'))
            else {
                tracing::debug!("an access log line cannot be read");
                continue;
            };
            queues.retain(|_, queue| !queue.lines.is_closed());
            if queues.len() >= MAX_ADDRESSES && !queues.contains_key(&address) {
                continue;
            }
            let queue = queues.entry(address.clone()).or_insert_with(|| {
                let (queue, receiver) = Queue::new();
                tokio::spawn(stream(address, receiver));
                queue
            });
            if queue.push(text, &all_queues).is_none() {
                warning.log(format_args!(
                    "access log lines are dropped: their receiver is unreachable or too slow"
                ));
            }
            // Envoy writes thousands of lines at once; the senders get their turn in between.
            tokio::task::coop::consume_budget().await;
        }
    }
}

/// Writes the lines of one address over one connection. While its receiver is away they wait; after
/// a long silence or outage this ends, and the next line starts a new task.
async fn stream(address: String, mut lines: mpsc::Receiver<Queued>) {
    let mut connection = None;
    let warning = ThrottledWarning::default();
    while let Ok(Some(line)) = timeout(GIVE_UP_AFTER, lines.recv()).await {
        let start = Instant::now();
        while let Err(e) = within(SEND_TIMEOUT, send(&address, &mut connection, &line.text)).await {
            warning.log(format_args!(
                "access logs cannot be sent to {address}: {e:#}"
            ));
            if start.elapsed() > GIVE_UP_AFTER {
                return;
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}

async fn send(address: &str, kept: &mut Option<TcpStream>, text: &str) -> anyhow::Result<()> {
    // A write to a connection that the receiver has closed succeeds, and is lost.
    let is_open = |stream: &TcpStream| {
        stream.try_read(&mut [0; 1024]).map_or_else(
            |e| e.kind() == std::io::ErrorKind::WouldBlock,
            |read| read > 0,
        )
    };
    let mut stream = match kept.take().filter(is_open) {
        Some(stream) => stream,
        None => ikada_net::tcp::connect(address).await?,
    };
    stream.write_all(text.as_bytes()).await?;
    *kept = Some(stream);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use tokio::{io::AsyncReadExt, net::TcpListener};

    #[test]
    fn lines_of_both_forms() {
        assert_eq!(
            parse(r#"{"address":"a:1","message":"x;y\n"}"#),
            Some(("a:1".into(), "x;y\n".into()))
        );
        assert_eq!(parse("a:1;x;y"), Some(("a:1".into(), "x;y\n".into())));
        assert_eq!(
            parse(r#"{"address":"a:1","message":{"b":1}}"#),
            Some(("a:1".into(), "{\"b\":1}\n".into()))
        );
        assert_eq!(parse("nothing"), None);
        assert_eq!(parse("{broken"), None);
    }

    #[tokio::test]
    async fn lines_reach_their_address() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kuma-al-a-b.sock");
        let streamer = Streamer::create(&path).unwrap();
        let task = tokio::spawn(streamer.run());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        // Envoy opens, writes and closes; then again, as after its restart.
        for text in ["one", "two"] {
            let mut pipe = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
            writeln!(
                pipe,
                "{}",
                serde_json::json!({"address": address.to_string(), "message": format!("{text}\n")})
            )
            .unwrap();
        }
        let (mut connection, _) = listener.accept().await.unwrap();
        let mut got = [0; 8];
        connection.read_exact(&mut got).await.unwrap();
        assert_eq!(&got, b"one\ntwo\n");
        // The receiver hangs up. Then come a line that is too long, and more at once than a queue
        // holds.
        drop(connection);
        let lines = format!(
            "{}{address};rest\n{}",
            "x".repeat(MAX_LINE),
            format!("{address};n\n").repeat(3 * QUEUE)
        );
        let mut pipe = pipe::OpenOptions::new().open_sender(&path).unwrap();
        pipe.write_all(lines.as_bytes()).await.unwrap();
        let (mut connection, _) = listener.accept().await.unwrap();
        connection.read_exact(&mut got).await.unwrap();
        assert_eq!(&got, b"n\nn\nn\nn\n");
        task.abort();
        let _ = task.await;
        assert!(!path.exists());
    }

    #[test]
    fn waiting_lines_are_bounded_for_each_address_and_in_total() {
        let all = Arc::new(Semaphore::new(ALL_QUEUES_BYTES));
        let mut queues: Vec<_> = (0..6).map(|_| Queue::new()).collect();
        let fill =
            |queue: &Queue| std::iter::from_fn(|| queue.push("x".repeat(MAX_LINE), &all)).count();
        assert_eq!(
            queues
                .iter()
                .map(|(queue, _)| fill(queue))
                .collect::<Vec<_>>(),
            [256, 256, 256, 256, 0, 0]
        );
        queues.remove(0);
        assert_eq!(fill(&queues[4].0), 256);
    }
}
