//! The guard's end of its socket.
//!
//! Only root and the proxy's user are served. Of the connections that have sent a request, only the
//! newest counts. When that one ends the older ones are closed, so that their sidecars send their
//! lists again.

use super::protocol::{GuardAnswer, GuardRequest, MessageStream};
use anyhow::Context;
use ikada_dp_common::net::{accept_all, listen_at};
use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};
use tokio::{
    net::{UnixListener, UnixStream},
    sync::{Semaphore, mpsc, oneshot, watch},
};

/// A machine has one transparent sidecar, and each connection may buffer a whole message.
pub const MAX_CONNECTIONS: usize = 4;

/// A request, and where its answer goes.
pub struct PendingRequest {
    pub request: GuardRequest,
    pub answer: oneshot::Sender<GuardAnswer>,
}

/// Anybody can connect, because the guard may not give a file to another user.
pub fn listen(socket: &Path) -> anyhow::Result<UnixListener> {
    if let Some(directory) = socket.parent().filter(|it| !it.exists()) {
        fs::create_dir_all(directory)
            .and_then(|()| fs::set_permissions(directory, Permissions::from_mode(0o711)))
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }

    let listener = listen_at(socket)?;
    fs::set_permissions(socket, Permissions::from_mode(0o666))
        .with_context(|| format!("cannot set the mode of {}", socket.display()))?;
    Ok(listener)
}

/// What the connections share.
struct GuardServer {
    users: Vec<u32>,
    slots: Semaphore,
    requests: mpsc::Sender<PendingRequest>,
    /// The number of the newest open connection that has sent a request, or 0.
    newest: AtomicU64,
    /// Signals that this connection has ended.
    newest_ended: watch::Sender<()>,
}

/// Passes on the requests of these `users`, until dropped.
pub async fn serve(
    listener: UnixListener,
    users: Vec<u32>,
    requests: mpsc::Sender<PendingRequest>,
) {
    let server = Arc::new(GuardServer {
        users,
        slots: Semaphore::new(MAX_CONNECTIONS),
        requests,
        newest: AtomicU64::new(0),
        newest_ended: watch::Sender::default(),
    });

    let numbers = AtomicU64::new(1);
    let serve = |stream| server.clone().admit(stream, numbers.fetch_add(1, Relaxed));
    accept_all(|| listener.accept(), serve).await;
}

impl GuardServer {
    async fn admit(self: Arc<Self>, stream: UnixStream, number: u64) -> anyhow::Result<()> {
        let user = stream.peer_cred()?.uid();
        let mut stream = MessageStream::new(stream);
        if !self.users.contains(&user) {
            let reason = format!("the user {user} is not the kumaDPUser of its configuration");
            return Ok(stream.send(&GuardAnswer::Failed(reason)).await?);
        }
        let Ok(_slot) = self.slots.try_acquire() else {
            let reason = format!("it already serves {MAX_CONNECTIONS} sidecars");
            return Ok(stream.send(&GuardAnswer::Failed(reason)).await?);
        };

        let mut newest_ended = self.newest_ended.subscribe();
        let result = tokio::select! {
            result = self.converse(&mut stream, number) => result,
            _ = newest_ended.changed() => Ok(()),
        };

        let was_newest = self.newest.compare_exchange(number, 0, Relaxed, Relaxed);
        if was_newest.is_ok() {
            self.newest_ended.send_replace(());
        }
        result
    }

    async fn converse(&self, stream: &mut MessageStream, number: u64) -> anyhow::Result<()> {
        stream.send(&GuardAnswer::Done).await?;
        loop {
            let answer = match stream.receive().await {
                Ok(request) => self.pass_on(request, number).await?,
                Err(e) if e.kind() == io::ErrorKind::InvalidData => {
                    let reason = format!("it cannot read the request: {e}");
                    return Ok(stream.send(&GuardAnswer::Failed(reason)).await?);
                }
                Err(e) => return Err(e.into()),
            };
            stream.send(&answer).await?;
        }
    }

    async fn pass_on(&self, request: GuardRequest, number: u64) -> anyhow::Result<GuardAnswer> {
        // The queue has one place, so no newer request can overtake this one after the check.
        let place = self.requests.reserve().await?;
        if self.newest.fetch_max(number, Relaxed) > number {
            let reason = "a newer sidecar on this machine has given it a list";
            return Ok(GuardAnswer::Failed(reason.to_owned()));
        }

        let (answer, answered) = oneshot::channel();
        place.send(PendingRequest { request, answer });
        Ok(answered.await?)
    }
}
