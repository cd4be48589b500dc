//! Sends requests through proxies.

use crate::{WAIT_LIMIT, Wait, apps};
use anyhow::Result;
use std::time::Duration;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// The pause of [`answers`] while the path works.
const SAMPLE_PAUSE: Duration = Duration::from_millis(2);
/// The pause between two requests of [`Traffic`].
const TRAFFIC_PAUSE: Duration = Duration::from_millis(5);

/// Waits until so many requests in a row to a port get an answer that is `wanted`.
pub async fn answers(
    port: u16,
    in_a_row: usize,
    wanted: impl Fn(&apps::Answer) -> bool,
) -> Result<()> {
    let what = format!("port {port} gives the wanted answer");
    let backoff = Wait::new(&what, WAIT_LIMIT);
    let sampling = Wait::new(&what, WAIT_LIMIT).every(SAMPLE_PAUSE);
    let mut good = 0;
    while good < in_a_row {
        let answer = apps::get(port, "/").await;
        good = if answer.as_ref().is_ok_and(&wanted) {
            good + 1
        } else {
            0
        };
        // It can take many requests until the load balancer picks the wanted instance. Failing
        // requests only take CPU time from the proxies that are starting.
        let is_served = good > 0 || answer.as_ref().is_ok_and(|answer| answer.status == 200);
        let wait = if is_served { &sampling } else { &backoff };
        wait.retry(&format!("{answer:?}")).await?;
    }
    Ok(())
}

/// Requests to a port, one after another, while something else happens.
pub struct Traffic {
    stop: CancellationToken,
    task: AbortOnDropHandle<(usize, Vec<String>)>,
}

impl Traffic {
    /// Starts to send.
    pub fn to(port: u16) -> Traffic {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut sent = 0;
            let mut failed = Vec::new();
            while sent == 0 || !stopped.is_cancelled() {
                sent += 1;
                match apps::get(port, "/").await {
                    Ok(answer) if answer.status == 200 => {}
                    other => failed.push(format!("{other:?}")),
                }
                tokio::time::sleep(TRAFFIC_PAUSE).await;
            }
            (sent, failed)
        });
        Traffic {
            stop,
            task: AbortOnDropHandle::new(task),
        }
    }

    /// Stops, and returns the number of requests and the results of those that failed.
    pub async fn end(self) -> Result<(usize, Vec<String>)> {
        self.stop.cancel();
        Ok(self.task.await?)
    }
}
