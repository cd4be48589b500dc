//! The other end of the guard's socket, for a sidecar and for `ikada-dp reload-firewall`.

use super::{
    GUARD_SOCKET, Interception, MAX_DESTINATIONS,
    protocol::{GuardAnswer, GuardOpening, GuardRequest, MessageStream},
};
use serde::Serialize;
use std::{io, path::Path, time::Duration};
use tokio::{net::UnixStream, time::timeout};

/// The guard may have to install the whole list twice for one request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// The client is of no further use.
    #[error(
        "cannot reach `ikada-dp firewall` ({0}): the unit ikada-dp-firewall must run, with the \
         same configuration file"
    )]
    Unreachable(#[from] io::Error),
    /// The request may be repeated.
    #[error("`ikada-dp firewall` has failed: {0}")]
    Failed(String),
}

/// A connection to `ikada-dp firewall`. A request that is cancelled makes it useless.
pub struct GuardClient {
    stream: MessageStream,
    /// The list that the guard has from this connection.
    delivered: Option<Interception>,
}

/// Returns when the kernel has the guard's present configuration. If that is not valid, the guard
/// keeps the former one.
pub async fn reload_guard() -> Result<(), GuardError> {
    let client = GuardClient::open(Path::new(GUARD_SOCKET), GuardOpening::Reload).await;
    client.map(drop)
}

impl GuardClient {
    /// Returns when the guard has accepted this process as the sidecar of a workload, and the
    /// kernel can tell it from the other sidecars.
    pub async fn connect(socket: &Path, workload: &str) -> Result<GuardClient, GuardError> {
        GuardClient::open(socket, GuardOpening::Hello(workload.to_owned())).await
    }

    async fn open(socket: &Path, opening: GuardOpening) -> Result<GuardClient, GuardError> {
        let mut client = GuardClient {
            stream: MessageStream::new(UnixStream::connect(socket).await?),
            delivered: None,
        };
        client.exchange(None::<GuardOpening>).await?;
        client.exchange(Some(opening)).await?;
        Ok(client)
    }

    /// Returns when the list is stored and the kernel has it. Only the difference from the last one
    /// is sent.
    pub async fn intercept(&mut self, mut list: Interception) -> Result<(), GuardError> {
        if list.destinations.len() > MAX_DESTINATIONS {
            list.destinations.clear();
            list.takes_outside = true;
        }

        let earlier = self.delivered.take();
        if earlier.as_ref() != Some(&list) {
            let request = GuardRequest::Intercept(list.update_from(earlier.as_ref()));
            drop(earlier);
            self.exchange(Some(request)).await?;
        }
        self.delivered = Some(list);
        Ok(())
    }

    /// Returns when the list is forgotten and the kernel redirects no new connection.
    pub async fn release(&mut self) -> Result<(), GuardError> {
        self.delivered = None;
        self.exchange(Some(GuardRequest::Release)).await
    }

    /// Waits until the guard has stopped, or needs the list again. It is cancel-safe.
    pub async fn closed(&mut self) -> GuardError {
        self.stream.closed().await.into()
    }

    /// Without a request, it waits for the greeting.
    async fn exchange(&mut self, request: Option<impl Serialize>) -> Result<(), GuardError> {
        let answer = async {
            if let Some(request) = request {
                self.stream.send(&request).await?;
            }
            self.stream.receive().await
        };

        let answer = timeout(ANSWER_TIMEOUT, answer).await;
        match answer.map_err(io::Error::from)?? {
            GuardAnswer::Done => Ok(()),
            GuardAnswer::Failed(reason) => Err(GuardError::Failed(reason)),
        }
    }
}
