//! Asks the nodes for a verdict, and decides what happens if none comes.

use crate::control_plane::call::{self, Rejected};
use anyhow::{Context, anyhow, ensure};
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_cli::{ServerTrust, http_client};
use ikada_enroll::{
    Machine,
    check_in::{PATH, Request, Response},
};
use ikada_net::backoff::Backoff;
use std::time::Duration;

/// This many nodes are asked at once.
const MAX_NODES: usize = 5;
/// How long a command waits for an answer without which it can go on.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRIES: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// No answer can exist for this reason, so the command goes on without one.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoAnswer(pub &'static str);

/// What it takes to ask the nodes as one sidecar.
pub struct NodeAccess {
    pub urls: Vec<String>,
    pub ca_pem: String,
    pub token: String,
}

impl NodeAccess {
    /// Returns the first verdict that a node gives. One of 0.6.0 ignores the question.
    pub async fn ask<T>(
        &self,
        request: &Request,
        verdict_of: fn(Response) -> Option<T>,
        timeout: Duration,
    ) -> anyhow::Result<T> {
        let urls = self.urls.iter().take(MAX_NODES);
        let mut answers = FuturesUnordered::from_iter(urls.map(|url| async move {
            let response = self.ask_node(url, request, timeout).await;
            let verdict = verdict_of(response.with_context(|| url.clone())?);
            verdict.ok_or_else(|| anyhow!(NoAnswer("the control plane is older than this program")))
        }));

        let mut error = anyhow!("no node is known");
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(verdict) => return Ok(verdict),
                Err(e) if !is_final(&error) => error = e,
                Err(_) => {}
            }
        }
        Err(error)
    }

    /// A slow node gets the whole time, because asking it again would only add to its load.
    async fn ask_node(
        &self,
        url: &str,
        request: &Request,
        timeout: Duration,
    ) -> anyhow::Result<Response> {
        let trust = ServerTrust {
            ca_pem: Some(self.ca_pem.clone()),
            skip_verify: false,
        };
        let request = http_client(url, &trust, timeout)?
            .post(format!("{url}{PATH}"))
            .header("authorization", &self.token)
            .json(request);

        Ok(serde_json::from_str(&call::send(request).await?)?)
    }
}

/// Whether another attempt would end in the same way.
fn is_final(error: &anyhow::Error) -> bool {
    error.is::<NoAnswer>() || error.is::<Rejected>()
}

/// The wait for one answer.
pub struct AnswerWait<'a> {
    pub machine: &'a Machine,
    /// What the answer would tell, as a clause that begins with "whether".
    pub question: String,
    /// The command fails without the answer.
    pub is_required: bool,
}

impl AnswerWait<'_> {
    /// Repeats `attempt`, which gets the timeout. Returns `None` after a warning if the command can
    /// go on without the answer.
    pub async fn get<T>(
        &self,
        attempt: impl AsyncFn(Duration) -> anyhow::Result<T>,
    ) -> anyhow::Result<Option<T>> {
        let error = match self.retry(attempt).await {
            Ok(answer) => return Ok(Some(answer)),
            Err(error) => error,
        };

        let unknown = format!("it is unknown {}: {error:#}", self.question);
        ensure!(
            !self.is_required || error.is::<NoAnswer>(),
            "{unknown}\nNothing was changed. Try again, or give --force to go on all the same"
        );
        self.machine.say(&format!("Warning: {unknown}"));
        Ok(None)
    }

    async fn retry<T>(
        &self,
        attempt: impl AsyncFn(Duration) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let timeout = if self.is_required {
            self.machine.timeout()
        } else {
            OPTIONAL_TIMEOUT
        };

        let mut last_error: Option<anyhow::Error> = None;
        let attempts = async {
            let mut backoff = RETRIES;
            loop {
                let error = match attempt(timeout).await {
                    Err(error) if !is_final(&error) => error,
                    outcome => return outcome,
                };
                if last_error.is_none() {
                    let question = &self.question;
                    self.machine.say(&format!("Waiting to learn {question}"));
                }
                last_error = Some(error);
                backoff.wait().await;
            }
        };

        let outcome = tokio::time::timeout(timeout, attempts).await;
        outcome.unwrap_or_else(|_| {
            let cause = last_error.map(|e| format!(": {e:#}")).unwrap_or_default();
            Err(anyhow!("no answer within {timeout:?}{cause}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::join::args::parse_flags;
    use std::cell::RefCell;

    /// Each attempt takes 30 s, and the first ones end with `errors`. `--timeout` is 5 minutes.
    async fn answer(
        is_required: bool,
        errors: impl Iterator<Item = anyhow::Error>,
    ) -> anyhow::Result<Option<()>> {
        let dir = tempfile::tempdir()?;
        let args = parse_flags(&format!("--root {}", dir.path().display()));
        let wait = AnswerWait {
            machine: &Machine::open(&args.machine)?,
            question: "whether calls fail".to_owned(),
            is_required,
        };

        let errors = RefCell::new(errors);
        let attempt = async |_: Duration| {
            tokio::time::sleep(Duration::from_secs(30)).await;
            errors.borrow_mut().next().map_or(Ok(()), Err)
        };
        wait.get(attempt).await
    }

    fn busy() -> impl Iterator<Item = anyhow::Error> {
        std::iter::repeat_with(|| anyhow!("it is busy"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_required_answer_may_be_slow_and_is_asked_for_again() {
        assert_eq!(answer(true, busy().take(3)).await.unwrap(), Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_required_answer_stops_the_command_if_it_never_comes() {
        let error = answer(true, busy()).await.unwrap_err().to_string();

        assert!(error.contains("no answer within 300s: it is busy"));
        assert!(error.contains("--force"));
        assert_eq!(answer(false, busy()).await.unwrap(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_cannot_exist_stops_nothing() {
        let errors = [anyhow!(NoAnswer("it is too old"))].into_iter();

        assert_eq!(answer(true, errors).await.unwrap(), None);
    }
}
