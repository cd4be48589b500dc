//! Waits for the steps of a takeover, and says on standard error what it waits for.

use crate::base::output;
use anyhow::{Result, bail};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const POLL_PAUSE: Duration = Duration::from_millis(500);

pub struct StepProgress {
    started: Instant,
    /// The limit of each wait.
    timeout: Duration,
}

impl StepProgress {
    pub fn new(timeout: Duration) -> StepProgress {
        StepProgress {
            started: Instant::now(),
            timeout,
        }
    }

    pub fn say(&self, text: &str) {
        let seconds = self.started.elapsed().as_secs_f64();
        output::note(format_args!("{seconds:6.1} s  {}\n", output::shown(text)));
    }

    /// Repeats `attempt` until it succeeds. It prints the first line of each new error, and fails
    /// with the whole last one.
    pub async fn wait<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let mut missing = "the cluster has not answered".to_owned();
        let attempts = async {
            loop {
                let error = match attempt().await {
                    Ok(value) => return value,
                    Err(error) => format!("{error:#}"),
                };
                if let Some(summary) = error.lines().next()
                    && Some(summary) != missing.lines().next()
                {
                    self.say(&format!("Waiting: {summary}"));
                }
                missing = error;
                sleep(POLL_PAUSE).await;
            }
        };
        match timeout(self.timeout, attempts).await {
            Ok(value) => Ok(value),
            Err(_) => bail!("after {:?} (--timeout), {missing}", self.timeout),
        }
    }
}
