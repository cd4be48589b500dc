//! Before a node makes a cluster: is it expected in an older one?
//!
//! A disk that is lost or not mounted looks like that of a first node. But the members of its
//! cluster go on calling it, and the greeting of TLS, which is read before anybody has to prove
//! anything, names whom they mean.

use crate::{
    StartError,
    called::Called,
    context::NodeContext,
    identity::{NodeName, PeerDir},
    records,
    wire::Accept,
};
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_raft::{Settings, connection::Io};
use ikada_world::Replicator;
use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_rustls::{LazyConfigAcceptor, rustls::server::Acceptor};

/// Greetings that are read at a time.
const MAX_GREETINGS: usize = 64;
/// Pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Longest time that a node which is alone listens for others at each start: a leader calls twice
/// as often.
const LATER_MEMBERS: Duration = Duration::from_secs(1);
/// For how long to listen: a leader calls all the time; where this node was the leader, the others
/// have to elect another one first.
fn patience(settings: &Settings) -> Duration {
    settings
        .election
        .1
        .saturating_mul(2)
        .saturating_add(settings.heartbeat)
}

/// What the first client that counts says within this time, and where it is. `read` gives nothing
/// for those that do not.
async fn listen<T, F: Future<Output = Option<T>>>(
    socket: &dyn Accept,
    within: Duration,
    read: impl Fn(Io) -> F,
) -> Option<(T, SocketAddr)> {
    let end = Instant::now() + within;
    let mut greetings = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = sleep_until(end) => return None,
            Some((said, from)) = greetings.next(), if !greetings.is_empty() => if let Some(said) = said {
                return Some((said, from));
            },
            accepted = socket.accept(), if greetings.len() < MAX_GREETINGS => match accepted {
                Ok((io, from)) => {
                    let said = read(io);
                    greetings.push(async move { (said.await, from) });
                }
                Err(_) => sleep(ACCEPT_PAUSE).await,
            },
        }
    }
}

/// Whom a client calls, if it is a member of a cluster.
async fn greeting(io: Io) -> Option<Called> {
    let hello = LazyConfigAcceptor::new(Acceptor::default(), io)
        .await
        .ok()?;
    hello
        .client_hello()
        .server_name()?
        .parse()
        .ok()
        .filter(|called| *called != Called::Host)
}

/// A node whose disk is empty makes a cluster only if it was never told of one, and if none counts
/// on it. With `is_new` the operator has said that there is no older cluster, so the node does not
/// listen for one.
pub(crate) async fn refuse_second_cluster(
    data_dir: &Path,
    dir: &PeerDir,
    settings: &Settings,
    socket: &dyn Accept,
    is_new: bool,
) -> Result<(), StartError> {
    if dir.has_keys()? {
        return Err(StartError::Expected(format!(
            "{} has the key of a node that was in a cluster, or was about to join one, and not \
             its data: no second cluster is made. Restore the data, or join (again) with `--join \
             HOST:PORT --join-token-file FILE`. To create a new cluster, choose an empty directory",
            data_dir.display()
        )));
    }
    if is_new {
        return Ok(());
    }
    let patience = patience(settings);
    tracing::info!(
        "{} is empty: creating a new cluster unless a member of an existing one connects within \
         {} ms",
        data_dir.display(),
        patience.as_millis()
    );
    match listen(socket, patience, greeting).await {
        Some((called, from)) => Err(StartError::Expected(refusal(called, from.ip(), data_dir))),
        None => Ok(()),
    }
}

impl NodeContext {
    /// A copy of a directory from before the others joined takes its node for a cluster of its own,
    /// under the same id: whoever calls it and was not removed joined later.
    pub(crate) async fn refuse_older_copy(
        &self,
        data_dir: &Path,
        socket: &dyn Accept,
    ) -> Result<(), StartError> {
        if self.store.status().members.len() != 1 {
            return Ok(());
        }
        let world = self.store.world();
        let caller = |io: Io| {
            let tls = self.tls.clone();
            let world = world.clone();
            let cluster = self.cluster();
            async move {
                tls.accept(io)
                    .await
                    .ok()?
                    .1
                    .filter(|node| !records::removed(&world, cluster, *node))
            }
        };
        let patience = self
            .settings
            .election
            .1
            .saturating_add(self.settings.heartbeat)
            .min(LATER_MEMBERS);
        match listen(socket, patience, caller).await {
            Some((node, from)) => Err(StartError::Expected(format!(
                "{} is an older copy of the data of node {me}: it knows no other member, and node \
                 {node} of the same cluster calls from {}. Move the directory away and rejoin: \
                 `ikadactl cluster join-token create` on another member, start this node with \
                 `--join HOST:PORT --join-token-file FILE`, then `ikadactl cluster remove {me}`",
                data_dir.display(),
                from.ip().to_canonical(),
                me = self.node()
            ))),
            None => Ok(()),
        }
    }
}

/// What the operator of an expected node is told.
fn refusal(called: Called, from: IpAddr, data_dir: &Path) -> String {
    let (whom, id) = match called {
        Called::Node(NodeName { cluster, node }) => (
            format!("node {node} of the cluster {cluster}"),
            node.to_string(),
        ),
        Called::Member(cluster) => (
            format!("a node of the cluster {cluster}"),
            "OLD-ID".to_owned(),
        ),
        Called::Host | Called::Somebody => {
            ("a node of its cluster".to_owned(), "OLD-ID".to_owned())
        }
    };
    format!(
        "{} is empty, and a member that connects from {} expects this node to be {whom}: no \
         second cluster is made. If its disk is not mounted, mount it and start again. If it is \
         lost, rejoin: `ikadactl cluster join-token create` on another member, start this node \
         with `--join HOST:PORT --join-token-file FILE`, then `ikadactl cluster remove {id}`. To \
         create a new cluster anyway, stop the members of the old one first",
        data_dir.display(),
        from.to_canonical()
    )
}
