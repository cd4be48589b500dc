//! Clients that keep several HTTP calls open at all times. Half of the calls are POSTs.

use super::{CallOptions, ClientConnection, FlowClient, next_call_id};
use crate::mesh::layout::ConcurrentLoad;
use anyhow::{Result, anyhow};
use std::time::Duration;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

/// A long-polling service answers all open polls this often, and none in between.
const POLL_ANSWER_SECONDS: f64 = 60.0;

impl ConcurrentLoad {
    fn connections(self) -> u32 {
        match self {
            ConcurrentLoad::Busy => 50,
            ConcurrentLoad::Slow | ConcurrentLoad::LongPoll => 10,
        }
    }

    /// The least time between two calls on one connection. It also paces calls that fail at once.
    fn interval(self) -> Duration {
        match self {
            ConcurrentLoad::Busy => Duration::from_secs(1),
            ConcurrentLoad::Slow | ConcurrentLoad::LongPoll => Duration::from_secs(20),
        }
    }

    /// The time between the first calls of two connections. Slow calls come in bursts, so that
    /// their service answers nothing for most of the time.
    fn spacing(self) -> Duration {
        match self {
            ConcurrentLoad::Slow => Duration::from_millis(200),
            ConcurrentLoad::Busy | ConcurrentLoad::LongPoll => self.interval() / self.connections(),
        }
    }

    fn timeout(self) -> Duration {
        match self {
            ConcurrentLoad::Busy => Duration::from_secs(10),
            ConcurrentLoad::Slow => 2 * self.interval(),
            ConcurrentLoad::LongPoll => self.interval(),
        }
    }

    /// How long the application takes for a call that begins at this second of the run.
    fn delay(self, began: f64) -> Duration {
        match self {
            ConcurrentLoad::Busy | ConcurrentLoad::Slow => self.interval(),
            ConcurrentLoad::LongPoll => {
                Duration::from_secs_f64(POLL_ANSWER_SECONDS - began % POLL_ANSWER_SECONDS)
            }
        }
    }
}

impl FlowClient {
    /// Calls and records until the run stops.
    pub async fn keep_calling_concurrently(self, load: ConcurrentLoad) {
        let mut tasks = JoinSet::new();
        for number in 0..load.connections() {
            tasks.spawn(
                self.clone()
                    .keep_one_call_open(load, number.is_multiple_of(2)),
            );
            sleep(load.spacing()).await;
        }
        tasks.join_all().await;
    }

    async fn keep_one_call_open(self, load: ConcurrentLoad, is_get: bool) {
        let mut idle = None;
        while !self.shared.stopped() {
            let next = Instant::now() + load.interval();
            let id = next_call_id();
            let began = self.shared.recorder.seconds();
            let options = CallOptions {
                is_get,
                is_stream: false,
                delay: Some(load.delay(began)),
                padding_bytes: 0,
            };

            let call = self.call_reusing(&mut idle, id, options);
            let result = match timeout(load.timeout(), call).await {
                Ok(result) => result,
                // The checker `calls` still requires that the poll has reached the application.
                Err(_) if load == ConcurrentLoad::LongPoll => Ok(()),
                Err(_) => Err(anyhow!("no answer")),
            };

            self.record_call(id, began, result);
            sleep_until(next).await;
        }
    }

    /// Leaves the connection in `idle` only if the call succeeds.
    pub(super) async fn call_reusing(
        &self,
        idle: &mut Option<ClientConnection>,
        id: u64,
        options: CallOptions,
    ) -> Result<()> {
        let mut connection = if let Some(ClientConnection::Http(mut sender)) = idle.take()
            && sender.ready().await.is_ok()
        {
            ClientConnection::Http(sender)
        } else {
            self.connect().await?
        };

        self.exchange(&mut connection, &id.to_string(), options)
            .await?;
        *idle = Some(connection);
        Ok(())
    }
}
