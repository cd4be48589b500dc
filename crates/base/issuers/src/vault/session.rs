//! The one token that a node has for a Vault backend: when it logs in, renews, and logs in again.

use super::{
    login::Login,
    transport::{Failure, Transport},
};
use crate::{IssueError, backend::Source};
use ikada_model::JsonExt;
use reqwest::StatusCode;
use serde_json::{Value, json};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::Mutex;

/// Calls that wait for the same login share its failure for this long.
const LOGIN_INTERVAL: Duration = Duration::from_secs(1);
const LOOKUP: &str = "auth/token/lookup-self";

pub struct Session {
    transport: Arc<Transport>,
    login: Login,
    /// The outcome of the last login. The lock is held during a login, so that there is one at a
    /// time.
    last: Mutex<Option<(Instant, Result<String, IssueError>)>>,
}

fn is_denied<T>(outcome: &Result<T, Failure>) -> bool {
    outcome
        .as_ref()
        .is_err_and(|failure| failure.status == Some(StatusCode::FORBIDDEN))
}

impl Session {
    pub fn new(transport: Transport, login: Login) -> Self {
        Self {
            transport: Arc::new(transport),
            login,
            last: Mutex::default(),
        }
    }

    /// The current token. If that is the `spent` one, it logs in again. A failure of that login
    /// leaves the spent one, which may have time left.
    async fn token(&self, spent: Option<&str>) -> Result<String, IssueError> {
        let method = match &self.login {
            Login::Token(source) => return source.read(),
            Login::Method(method) => method,
        };
        let mut last = self.last.lock().await;
        match &*last {
            Some((at, outcome)) if at.elapsed() < LOGIN_INTERVAL => return outcome.clone(),
            Some((_, Ok(token))) if Some(token.as_str()) != spent => return Ok(token.clone()),
            _ => {}
        }
        let outcome = method.log_in(&self.transport).await;
        let before = last.take().and_then(|(_, before)| before.ok());
        *last = Some((Instant::now(), outcome.clone().or_else(|e| before.ok_or(e))));
        outcome
    }

    /// Calls with the token, and once more with a new one if Vault no longer knows it. Returns the
    /// token that it used last.
    async fn call(&self, path: &str, body: Option<&Value>) -> Result<(String, Value), Failure> {
        let mut token = self.token(None).await?;
        let mut outcome = self.transport.json(path, &token, body, &[]).await;
        // A policy that lacks the path gives 403 too, and another login would only leave another
        // lease.
        let can_log_in = matches!(self.login, Login::Method(_));
        if can_log_in
            && is_denied(&outcome)
            && (path == LOOKUP || is_denied(&self.transport.json(LOOKUP, &token, None, &[]).await))
        {
            token = self.token(Some(&token)).await?;
            outcome = self.transport.json(path, &token, body, &[]).await;
        }
        Ok((
            token,
            outcome?
                .get_mut("data")
                .map(Value::take)
                .unwrap_or_default(),
        ))
    }

    /// Reads an endpoint that needs no token.
    pub async fn read_public(&self, path: &str) -> Result<String, IssueError> {
        Ok(self.transport.text(path, "", None, &[]).await?)
    }

    /// Returns the `data` of the response.
    pub async fn write(&self, path: &str, body: &Value) -> Result<Value, IssueError> {
        match self.call(path, Some(body)).await {
            Ok((_, data)) => Ok(data),
            Err(Failure {
                status: Some(StatusCode::BAD_REQUEST),
                text,
            }) => Err(IssueError::Refused(text)),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Renews the token when half of its lifetime has passed, and replaces one that cannot be
    /// extended. Returns when to look again.
    pub async fn keep_alive(&self) -> Result<Option<Duration>, IssueError> {
        let (token, data) = self.call(LOOKUP, None).await?;
        let mut left = data["ttl"].number();
        let full = data["creation_ttl"].number();
        if full == 0 || token.is_empty() {
            return Ok(None);
        }
        if left <= full / 2 && data["renewable"] == true {
            let renewed = self
                .transport
                .json("auth/token/renew-self", &token, Some(&json!({})), &[])
                .await?;
            left = renewed["auth"]["lease_duration"].number();
        }
        let is_ending = left <= full / 2;
        match self.login {
            Login::Method(_) if is_ending => drop(self.token(Some(&token)).await?),
            // An agent replaces a file shortly before its token expires.
            Login::Token(Source::Text(_)) if is_ending => {
                return Err(IssueError::Unavailable(format!(
                    "the Vault token cannot be extended, and expires in {left} s"
                )));
            }
            _ => {}
        }
        Ok(Some(Duration::from_secs((left / 3).max(1))))
    }
}

/// Each write of a Mesh tries its backend with a login of its own, which should leave no lease
/// behind.
impl Drop for Session {
    fn drop(&mut self) {
        if let (Some((_, Ok(token))), Ok(runtime)) = (
            self.last.get_mut().take(),
            tokio::runtime::Handle::try_current(),
        ) {
            let transport = self.transport.clone();
            runtime.spawn(async move {
                transport
                    .text("auth/token/revoke-self", &token, Some(&json!({})), &[])
                    .await
                    .is_ok()
            });
        }
    }
}
