//! Polls the configuration of DNS, metrics, OpenTelemetry, OPA and tunnels. The control plane sends
//! it to Envoy, which serves it on a Unix socket.

use crate::{
    admin::{self, AdminAddress},
    logging::ThrottledWarning,
    tasks::TaskSet,
};
use http::{HeaderValue, StatusCode};
use serde::de::{DeserializeOwned, IgnoredAny};
use std::{path::PathBuf, sync::Arc, time::Duration};
use tokio::sync::watch;

const TIMEOUT: Duration = Duration::from_secs(5);
const SHORTEST_INTERVAL: Duration = Duration::from_millis(10);

/// The newest document of a path; `None` while the control plane has none.
pub type Latest<T> = watch::Receiver<Option<Arc<T>>>;

/// Envoy's socket, and how often it is asked.
#[derive(Clone)]
pub struct Source {
    pub socket: PathBuf,
    pub interval: Duration,
}

impl Source {
    /// Follows a path for as long as the `tasks` run.
    pub fn follow<T: DeserializeOwned + Send + Sync + 'static>(
        &self,
        path: &'static str,
        tasks: &mut TaskSet,
    ) -> Latest<T> {
        let (sender, latest) = watch::channel(None);
        let source = self.clone();
        tasks.spawn(async move {
            let mut etag = None;
            let mut has_failed = false;
            let warning = ThrottledWarning::default();
            loop {
                let failure = source.refresh(path, &mut etag, &sender).await.err();
                // A single broken connection is an Envoy that stops, or closes the listener.
                let is_repeated = std::mem::replace(&mut has_failed, failure.is_some());
                if let Some(e) = failure.filter(|e| is_repeated || e.is::<serde_json::Error>()) {
                    warning.log(format_args!(
                        "cannot update the dynamic configuration {path}, so the previous one \
                         stays in use: {e:#}"
                    ));
                }
                source.pause().await;
            }
        });
        latest
    }

    /// Sleeps for the time between two polls.
    pub async fn pause(&self) {
        tokio::time::sleep(self.interval.max(SHORTEST_INTERVAL)).await;
    }

    /// Whether Envoy has no document for a path now. It is false if Envoy fails to answer.
    pub async fn lacks(&self, path: &str) -> bool {
        let document = watch::Sender::new(None::<Arc<IgnoredAny>>);
        self.refresh(path, &mut None, &document).await.is_ok() && document.borrow().is_none()
    }

    /// Fetches the document once, and publishes it if it has changed.
    pub async fn refresh<T: DeserializeOwned + Send + Sync + 'static>(
        &self,
        path: &str,
        etag: &mut Option<HeaderValue>,
        to: &watch::Sender<Option<Arc<T>>>,
    ) -> anyhow::Result<()> {
        let request = etag.iter().fold(http::Request::get(path), |request, etag| {
            request.header("if-none-match", etag)
        });
        match admin::fetch(&AdminAddress::Pipe(self.socket.clone()), request, TIMEOUT).await {
            Ok(answer) if answer.status() == StatusCode::OK => {
                *etag = answer.headers().get("etag").cloned();
                // Parsing may compile regular expressions, and this thread answers DNS.
                to.send_replace(Some(
                    tokio::task::spawn_blocking(move || serde_json::from_slice(answer.body()))
                        .await??,
                ));
            }
            Ok(answer) if answer.status() == StatusCode::NOT_MODIFIED => {}
            Ok(answer) if answer.status() != StatusCode::NOT_FOUND => {
                anyhow::bail!("Envoy returned {}", answer.status())
            }
            // Envoy has the listener only while there is some document.
            Err(e) if !admin::is_closed(&e) => return Err(e),
            _ => {
                *etag = None;
                to.send_if_modified(|document| document.take().is_some());
            }
        }
        Ok(())
    }
}

/// Keeps the tasks that `start` makes of a document running until there is another.
pub async fn for_each<T>(mut latest: Latest<T>, start: impl Fn(&T, &mut TaskSet)) {
    let mut tasks = TaskSet::default();
    while latest.changed().await.is_ok() {
        tasks.shutdown().await;
        if let Some(document) = latest.borrow_and_update().as_deref() {
            start(document, &mut tasks);
        }
    }
}
