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
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};
use tokio::sync::{Mutex, OnceCell};

/// Calls that wait for the same login share its failure for this long.
const LOGIN_INTERVAL: Duration = Duration::from_secs(1);
const LOOKUP: &str = "auth/token/lookup-self";
/// How long a shared session outlives the last client that was made with it. The write that follows
/// a trial, or a corrected write, finds it in this time.
const LINGER: Duration = Duration::from_secs(600);

static SHARED: parking_lot::Mutex<BTreeMap<[u8; 32], Weak<Session>>> =
    parking_lot::Mutex::new(BTreeMap::new());

pub struct Session {
    transport: Arc<Transport>,
    login: Login,
    /// The outcome of the last login. The lock is held during a login, so that there is one at a
    /// time.
    last: Mutex<Option<(Instant, Result<String, IssueError>)>>,
    /// It is set once a second login has succeeded.
    is_repeatable: OnceCell<()>,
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
            is_repeatable: OnceCell::new(),
        }
    }

    /// Returns the session of this process that has the same `key`, or else this one. A secret ID
    /// may allow one login only, which trials and links must then use together.
    pub fn share(self, key: [u8; 32]) -> Arc<Session> {
        let mut all = SHARED.lock();
        all.retain(|_, session| session.strong_count() > 0);
        let known = all.get(&key).and_then(Weak::upgrade);
        let session = known.unwrap_or_else(|| Arc::new(self));
        all.insert(key, Arc::downgrade(&session));
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let held = session.clone();
            runtime.spawn(async move {
                tokio::time::sleep(LINGER).await;
                drop(held);
            });
        }
        session
    }

    /// Logs in a second time, as another node would. Vault shows the uses of a secret ID only to
    /// its administrators.
    pub async fn check_further_login(&self) -> Result<(), IssueError> {
        let method = match &self.login {
            Login::Method(method) if method.has_common_secret_id() => method,
            _ => return Ok(()),
        };
        self.token(None).await?;
        let log_in_again = || async {
            let token = method.log_in(&self.transport).await.map_err(|cause| {
                IssueError::Unavailable(format!(
                    "each node logs in by itself, and a second login has failed. Allow that with \
                     secret_id_num_uses=0, or give each node its own secretId as a file: {cause}"
                ))
            })?;
            revoke(self.transport.clone(), token).await;
            Ok(())
        };
        self.is_repeatable
            .get_or_try_init(log_in_again)
            .await
            .copied()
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
        let is_counted = data["num_uses"].as_i64().is_some_and(|uses| uses != 0);
        if is_counted && matches!(self.login, Login::Token(Source::Text(_))) {
            return Err(IssueError::Unavailable(
                "the Vault token allows only a number of uses, and each call takes one".to_owned(),
            ));
        }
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

/// A token that cannot be revoked expires by itself.
async fn revoke(transport: Arc<Transport>, token: String) {
    let body = json!({});
    let call = transport.text("auth/token/revoke-self", &token, Some(&body), &[]);
    drop(call.await);
}

/// A trial, or a backend that is replaced, should leave no lease behind.
impl Drop for Session {
    fn drop(&mut self) {
        if let (Some((_, Ok(token))), Ok(runtime)) = (
            self.last.get_mut().take(),
            tokio::runtime::Handle::try_current(),
        ) {
            runtime.spawn(revoke(self.transport.clone(), token));
        }
    }
}
