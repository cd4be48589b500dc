//! Reads the reports of one Envoy's open streams, and closes the connections of denied ones.

use super::Closer;
use crate::{access_log::open_fifo, delta_relay::RelaySession, listeners::Stage};
use ikada_dp_common::logging::ThrottledWarning;
use ikada_dp_hold::protocol::{Connection, encode};
use ikada_listeners::{Call, Permissions, StreamReport};
use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    net::unix::pipe,
    time::{Instant, timeout_at},
};

/// The rest of a longer line is no report, and is ignored like any other such line.
const MAX_LINE_BYTES: u64 = 1 << 20;
/// The connections that are found within this time are closed together.
const GATHERING: Duration = Duration::from_millis(100);
/// A connection that does not fit into one list is reported again.
const MAX_CLOSED_AT_ONCE: usize = 100_000;
const MAX_CACHED_DECISIONS: usize = 1024;

pub struct Reports {
    closer: Closer,
    fifo: pipe::Receiver,
}

/// The newest permissions, and what they have decided.
#[derive(Default)]
struct Decisions {
    revision: Option<u64>,
    permissions: HashMap<String, Permissions>,
    is_denied: HashMap<(String, Call), bool>,
}

impl Decisions {
    fn follow(&mut self, stage: &Stage) {
        let revision = Some(stage.permissions_revision());
        if self.revision != revision {
            *self = Decisions {
                revision,
                permissions: stage.permissions().collect(),
                is_denied: HashMap::new(),
            };
        }
    }

    fn deny(&mut self, chain: String, call: Call) -> bool {
        if self.is_denied.len() >= MAX_CACHED_DECISIONS {
            self.is_denied.clear();
        }
        let entry = self.is_denied.entry((chain, call));
        *entry.or_insert_with_key(|(chain, call)| {
            let permissions = self.permissions.get(chain);
            call.names.is_some() && permissions.is_some_and(|it| it.deny(call))
        })
    }
}

impl Reports {
    /// Envoy would wait for a reader when it opens the FIFO, so this comes first.
    pub fn open(closer: Closer) -> io::Result<Reports> {
        let fifo = open_fifo(&closer.reports(), 0o600)?;
        Ok(Reports { closer, fifo })
    }

    /// Applies the permissions of the `session`, until dropped.
    pub async fn run(self, session: Arc<RelaySession>) {
        let mut reader = BufReader::with_capacity(64 << 10, self.fifo);
        let mut decisions = Decisions::default();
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
                    return tracing::error!(%error, "denied connections are no longer closed");
                }
                None => {
                    tracing::info!(count = denied.len(), "closing denied connections");
                    if let Err(error) = self.closer.close(&std::mem::take(&mut denied)) {
                        warning.log(format_args!("cannot close denied connections: {error}"));
                    }
                    continue;
                }
            }

            let report = serde_json::from_slice::<StreamReport>(&line);
            line.clear();
            let Ok(report) = report else {
                tracing::debug!("a report of an open stream cannot be read");
                continue;
            };
            session.read_stage(|stage| decisions.follow(stage));
            if decisions.deny(report.chain, report.call) && denied.len() < MAX_CLOSED_AT_ONCE {
                tracing::debug!(peer = %report.peer, "an open stream is denied");
                if denied.is_empty() {
                    deadline = Instant::now() + GATHERING;
                }
                denied.insert([report.peer, report.local].map(encode));
            }
        }
    }
}
