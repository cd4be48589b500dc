//! The guard's end of its sockets.
//!
//! On the guard's socket only root and the proxy's user are served. Of a workload's connections
//! that have sent a request, only the newest counts. When that one ends the older ones are closed,
//! so that their sidecars send their lists again. A reload closes only the connections of a
//! workload that it removes.

use super::protocol::{GuardAnswer, GuardOpening, GuardRequest, MessageStream};
use crate::config::{Config, Scope};
use anyhow::{Context, bail, ensure};
use ikada_dp_common::net::{accept_all, listen_at, within};
use std::{
    collections::HashMap,
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    net::{UnixListener, UnixStream},
    sync::{Mutex, Semaphore, mpsc, oneshot, watch},
    time::{sleep, timeout},
};

/// A workload has one sidecar, and each connection may buffer a whole message.
pub const MAX_CONNECTIONS_PER_WORKLOAD: usize = 4;
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
/// One refresh answers at most this many connections. Further ones wait in the backlog.
const MAX_REFRESH_CONNECTIONS: usize = 256;
/// The pause after a refresh bounds the CPU time that other users can take.
const REFRESH_PAUSE: Duration = Duration::from_millis(20);

/// What the guard is asked to do.
#[derive(Debug)]
pub enum GuardTask {
    Reload,
    /// Look up the members of all workloads.
    Refresh,
    /// The same, for a process that claims to be this workload's sidecar, and may have just
    /// started.
    Admit {
        workload: String,
        peer: GuardPeer,
    },
    Change {
        workload: String,
        request: GuardRequest,
    },
}

/// The process at the other end of a connection.
#[derive(Debug, Clone, Copy)]
pub struct GuardPeer {
    user: u32,
    /// It is 0 for a process outside the guard's PID namespace.
    pub pid: u32,
}

impl GuardPeer {
    pub fn is_root(self) -> bool {
        self.user == 0
    }
}

/// A task, and where its answer goes.
pub struct PendingTask {
    pub task: GuardTask,
    pub answer: oneshot::Sender<GuardAnswer>,
}

/// Who is served. It changes with a reload.
pub struct AdmittedSidecars {
    pub proxy_user: u32,
    pub config: Config,
}

impl AdmittedSidecars {
    /// Returns the name of the workload whose sidecar gives this name.
    fn workload(&self, given: &str) -> Option<&str> {
        let workload = self.config.workload(given)?;
        (self.config.scope == Scope::Mesh).then_some(&workload.name)
    }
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

async fn ask(place: mpsc::Permit<'_, PendingTask>, task: GuardTask) -> anyhow::Result<GuardAnswer> {
    let (answer, answered) = oneshot::channel();
    place.send(PendingTask { task, answer });
    Ok(answered.await?)
}

/// Answers each connection after a refresh that has begun later than it, until dropped. Nothing is
/// read, so no user can keep a connection open or delay another's answer.
pub async fn serve_refreshes(listener: UnixListener, tasks: mpsc::Sender<PendingTask>) {
    loop {
        let mut waiting = Vec::from_iter(listener.accept().await);
        let Ok(place) = tasks.reserve().await else {
            return;
        };
        while waiting.len() < MAX_REFRESH_CONNECTIONS
            && let Ok(Ok(next)) = timeout(Duration::ZERO, listener.accept()).await
        {
            waiting.push(next);
        }

        let Ok(answer) = ask(place, GuardTask::Refresh).await else {
            return;
        };
        for (stream, _) in waiting {
            // It may have given up.
            let _ = MessageStream::new(stream).send(&answer).await;
        }
        sleep(REFRESH_PAUSE).await;
    }
}

/// What all connections share.
struct GuardServer {
    admitted: watch::Receiver<AdmittedSidecars>,
    tasks: mpsc::Sender<PendingTask>,
    workloads: Mutex<HashMap<String, Arc<WorkloadConnections>>>,
}

/// What the connections of one workload share.
struct WorkloadConnections {
    name: String,
    slots: Semaphore,
    /// The number of the newest open connection that has sent a request, or 0.
    newest: AtomicU64,
    /// Signals that this connection has ended.
    newest_ended: watch::Sender<()>,
}

/// Passes on the requests of root and of the sidecars, until dropped.
pub async fn serve(
    listener: UnixListener,
    admitted: watch::Receiver<AdmittedSidecars>,
    tasks: mpsc::Sender<PendingTask>,
) {
    let server = Arc::new(GuardServer {
        admitted,
        tasks,
        workloads: Mutex::default(),
    });

    let numbers = AtomicU64::new(1);
    let serve = |stream| {
        server
            .clone()
            .serve_one(stream, numbers.fetch_add(1, Relaxed))
    };
    accept_all(|| listener.accept(), serve).await;
}

impl GuardServer {
    /// The last answer says why the connection ends.
    async fn serve_one(self: Arc<Self>, stream: UnixStream, number: u64) -> anyhow::Result<()> {
        let credentials = stream.peer_cred()?;
        let peer = GuardPeer {
            user: credentials.uid(),
            pid: credentials.pid().unwrap_or_default().cast_unsigned(),
        };
        let mut stream = MessageStream::new(stream);

        if let Err(e) = self.converse(&mut stream, peer, number).await {
            stream.send(&GuardAnswer::Failed(format!("{e:#}"))).await?;
        }
        Ok(())
    }

    async fn converse(
        &self,
        stream: &mut MessageStream,
        peer: GuardPeer,
        number: u64,
    ) -> anyhow::Result<()> {
        ensure!(
            peer.is_root() || peer.user == self.admitted.borrow().proxy_user,
            "the user {} is not the kumaDPUser of its configuration",
            peer.user
        );
        stream.send(&GuardAnswer::Done).await?;

        let opening = within(OPENING_TIMEOUT, async { Ok(stream.receive().await?) }).await;
        match opening.context("it cannot read the request")? {
            GuardOpening::Hello(name) => self.serve_sidecar(stream, &name, peer, number).await,
            GuardOpening::Reload => {
                ensure!(peer.is_root(), "only root may reload it");
                let answer = ask(self.tasks.reserve().await?, GuardTask::Reload).await?;
                Ok(stream.send(&answer).await?)
            }
        }
    }

    async fn connections_of(&self, given: &str) -> anyhow::Result<Arc<WorkloadConnections>> {
        let name = self.admitted.borrow().workload(given).map(str::to_owned);
        let name = name.with_context(|| {
            format!(
                "its configuration has no workload {given:.64} with the scope mesh: run `systemctl \
                 reload ikada-dp-firewall`"
            )
        })?;

        let mut workloads = self.workloads.lock().await;
        let connections = workloads.entry(name.clone()).or_insert_with(|| {
            Arc::new(WorkloadConnections {
                name,
                slots: Semaphore::new(MAX_CONNECTIONS_PER_WORKLOAD),
                newest: AtomicU64::new(0),
                newest_ended: watch::Sender::default(),
            })
        });
        Ok(connections.clone())
    }

    async fn serve_sidecar(
        &self,
        stream: &mut MessageStream,
        given: &str,
        peer: GuardPeer,
        number: u64,
    ) -> anyhow::Result<()> {
        let workload = self.connections_of(given).await?;
        let Ok(_slot) = workload.slots.try_acquire() else {
            bail!("it already serves {MAX_CONNECTIONS_PER_WORKLOAD} sidecars of this workload");
        };

        let mut newest_ended = workload.newest_ended.subscribe();
        let mut admitted = self.admitted.clone();
        let name = Some(workload.name.as_str());
        let removed = async { drop(admitted.wait_for(|it| it.workload(given) != name).await) };
        let result = tokio::select! {
            result = self.answer_requests(stream, &workload, peer, number) => result,
            _ = newest_ended.changed() => Ok(()),
            () = removed => Ok(()),
        };

        let was_newest = workload
            .newest
            .compare_exchange(number, 0, Relaxed, Relaxed);
        if was_newest.is_ok() {
            workload.newest_ended.send_replace(());
        }
        result
    }

    async fn answer_requests(
        &self,
        stream: &mut MessageStream,
        workload: &WorkloadConnections,
        peer: GuardPeer,
        number: u64,
    ) -> anyhow::Result<()> {
        let admit = GuardTask::Admit {
            workload: workload.name.clone(),
            peer,
        };
        if let GuardAnswer::Failed(reason) = ask(self.tasks.reserve().await?, admit).await? {
            bail!(reason);
        }
        stream.send(&GuardAnswer::Done).await?;

        loop {
            let request = match stream.receive().await {
                Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                received => received.context("it cannot read the request")?,
            };

            // The queue has one place, so no newer request can overtake this one after the check.
            let place = self.tasks.reserve().await?;
            let answer = if workload.newest.fetch_max(number, Relaxed) > number {
                GuardAnswer::Failed("a newer sidecar of this workload has given it a list".into())
            } else {
                let workload = workload.name.clone();
                ask(place, GuardTask::Change { workload, request }).await?
            };
            stream.send(&answer).await?;
        }
    }
}
