//! Reads the reports of one Envoy's open streams, and closes the connections of denied ones.

use crate::{envoy::library::Closer, host::sockets::open_fifo, xds::RelayDriver};
use ikada_dp_common::logging::ThrottledWarning;
use ikada_dp_hold::protocol::{Connection, encode};
use ikada_listeners::StreamReport;
use ikada_relay::StreamDecisions;
use std::{collections::BTreeSet, io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    net::unix::pipe,
    time::{Instant, timeout_at},
};

const LOG_TARGET: &str = "ikada_dp::denials::reports";

/// The rest of a longer line is no report, and is ignored like any other such line.
const MAX_LINE_BYTES: u64 = 1 << 20;
/// The connections that are found within this time are closed together.
const GATHERING: Duration = Duration::from_millis(100);
/// A connection that does not fit into one list is reported again.
const MAX_CLOSED_AT_ONCE: usize = 100_000;

pub struct Reports {
    closer: Closer,
    fifo: pipe::Receiver,
}

impl Reports {
    /// Envoy would wait for a reader when it opens the FIFO, so this comes first.
    pub fn open(closer: Closer) -> io::Result<Reports> {
        let fifo = open_fifo(&closer.reports(), 0o600)?;
        Ok(Reports { closer, fifo })
    }

    /// Applies the permissions of the relay, until dropped.
    pub async fn run(self, driver: Arc<RelayDriver>) {
        let mut reader = BufReader::with_capacity(64 << 10, self.fifo);
        let mut decisions = StreamDecisions::default();
        let mut denied = BTreeSet::<Connection>::new();
        let mut deadline = Instant::now();
        let mut line = Vec::new();
        let warning = ThrottledWarning::default();
        loop {
            let mut limited = (&mut reader).take(MAX_LINE_BYTES - line.len() as u64);
            let read = limited.read_until(b'\n', &mut line);
            let outcome = match denied.is_empty() {
                true => Some(read.await),
                false if Instant::now() >= deadline => None,
                false => timeout_at(deadline, read).await.ok(),
            };

            match outcome {
                Some(Ok(_)) => {}
                Some(Err(error)) => {
                    return tracing::error!(
                        target: LOG_TARGET,
                        %error,
                        "denied connections are no longer closed"
                    );
                }
                None => {
                    tracing::info!(
                        target: LOG_TARGET,
                        count = denied.len(),
                        "closing denied connections"
                    );
                    if let Err(error) = self.closer.close(&std::mem::take(&mut denied)) {
                        warning.log(format_args!("cannot close denied connections: {error}"));
                    }
                    continue;
                }
            }

            let report = serde_json::from_slice::<StreamReport>(&line);
            line.clear();
            let Ok(report) = report else {
                tracing::debug!(target: LOG_TARGET, "a report of an open stream cannot be read");
                continue;
            };
            let is_denied = driver.is(|relay| decisions.denies(relay, report.chain, report.call));
            if is_denied && denied.len() < MAX_CLOSED_AT_ONCE {
                tracing::debug!(
                    target: LOG_TARGET,
                    peer = %report.peer,
                    "an open stream is denied"
                );
                if denied.is_empty() {
                    deadline = Instant::now() + GATHERING;
                }
                denied.insert([report.peer, report.local].map(encode));
            }
        }
    }
}
