//! Clients that begin calls at a fixed rate, however the earlier ones end. Their tally can
//! therefore be compared with the rates of `ikadactl top`.

use super::{CallOptions, ClientConnection, FlowClient, next_call_id};
use anyhow::anyhow;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{interval, timeout},
};

/// One call is less than 1% of those in a window of `top`.
const CALL_INTERVAL: Duration = Duration::from_millis(125);
/// HTTP calls overlap, so that a circuit breaker can reject some.
const ANSWER_DELAY: Duration = Duration::from_millis(310);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The answer to a POST fills several packets.
const PADDING_BYTES: usize = 4000;

impl FlowClient {
    /// Calls another host name and port, and records the calls as those of `service`.
    pub fn misdirected(mut self, host_name: &str, port: u16, service: &'static str) -> FlowClient {
        self.host_name = host_name.to_owned();
        self.port = port;
        self.flow.service.name = service;
        self
    }

    /// Calls and records until the run stops. It also counts the calls that fail.
    pub async fn keep_calling_steadily(self, failures: Arc<AtomicU64>) {
        let mut ticks = interval(CALL_INTERVAL);
        let mut calls = JoinSet::new();
        let mut idle = Vec::new();
        let mut is_get = false;

        while !self.shared.stopped() {
            ticks.tick().await;
            while let Some(ended) = calls.try_join_next() {
                match ended {
                    Ok(Some(ClientConnection::Tcp(_))) => {}
                    Ok(Some(connection)) => idle.push(connection),
                    _ => {
                        failures.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }

            is_get = !is_get;
            calls.spawn(self.clone().call_once(idle.pop(), is_get));
        }
    }

    /// Returns the connection if the call succeeds.
    async fn call_once(
        self,
        mut connection: Option<ClientConnection>,
        is_get: bool,
    ) -> Option<ClientConnection> {
        let id = next_call_id();
        let began = self.shared.recorder.seconds();
        let options = CallOptions {
            is_get,
            is_stream: false,
            delay: Some(ANSWER_DELAY),
            padding_bytes: PADDING_BYTES,
        };

        let result = timeout(
            CALL_TIMEOUT,
            self.call_reusing(&mut connection, id, options),
        )
        .await;
        self.record_call(
            id,
            began,
            result.unwrap_or_else(|_| Err(anyhow!("no answer"))),
        );
        connection
    }
}
