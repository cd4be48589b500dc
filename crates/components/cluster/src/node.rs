//! [`ClusterNode`]: one member of a cluster.

use crate::{
    AbandonedNode, ClusterError, ClusterStatus, NewToken, Options, StartError, TokenInfo,
    TuneReport, applied_settings, collect_status,
    context::{MAX_JOINS, NodeContext},
    expected::refuse_second_cluster,
    identity::PeerDir,
    join,
    limit::LogLimit,
    listen::Listener,
    moved::Moved,
    options::{address_fault, name_fault},
    probes::ProbeResults,
    proto::{
        AdminRequest, CreateToken, ListTokens, Promote, Remove, RevokeToken, Token, TransferLeader,
        admin_request::Call,
    },
    succession::{FIRST_CALL, Succession},
    tls::{Tls, TlsNet},
    tune,
    wire::Accept,
};
use futures::FutureExt;
use ikada_api_types::incarnation::Incarnation;
use ikada_model::Timestamp;
use ikada_raft::{ClusterId, Profile, RaftStore, Settings, Start};
use ikada_send_sync::SendSync;
use ikada_store::DataDir;
use std::{io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// How long connections and tasks may take to end.
const STOP_GRACE: Duration = Duration::from_secs(3);
/// How often a node asks the others whether it was removed, after the answer was lost.
const REMOVAL_CONFIRMATIONS: u32 = 5;

/// A node that takes part in a cluster: its store, its peer listener, and what keeps it a member.
/// All calls work on any node; those that change the cluster are carried out by the leader.
#[derive(SendSync)]
pub struct ClusterNode {
    pub(crate) shared: Arc<NodeContext>,
    listening: SocketAddr,
    tasks: TaskTracker,
    stop: CancellationToken,
}

fn listen_error(address: SocketAddr, e: &io::Error) -> StartError {
    StartError::Listen(match e.kind() {
        io::ErrorKind::AddrInUse => {
            format!(
                "cannot listen on {address} (peers): another process uses this port; stop it, or \
                 choose another one with raft.listen"
            )
        }
        io::ErrorKind::PermissionDenied => format!(
            "cannot listen on {address} (peers): no permission; choose a port above 1023 with \
             raft.listen"
        ),
        _ => format!("cannot listen on {address} (peers): {e}; see raft.listen"),
    })
}

/// Checks what others will see, and puts the bound port in the place of port 0.
fn own_address(o: &Options, bound: SocketAddr) -> Result<String, StartError> {
    if let Some(fault) = name_fault(&o.name) {
        return Err(StartError::Settings(format!("raft.name {fault}")));
    }
    if let Some(fault) = address_fault(&o.advertise) {
        return Err(StartError::Settings(format!("raft.advertise {fault}")));
    }
    let (host, port) = o.advertise.rsplit_once(':').unwrap_or_default();
    let port: u16 = port.parse().unwrap_or_default();
    Ok(format!(
        "{host}:{}",
        if port == 0 { bound.port() } else { port }
    ))
}

/// Starts a node: creates a cluster, joins one, or goes on, as options and data directory say.
/// Returns when this node is a member and has recovered what its own disk holds;
/// [`RaftStore::ready`] says when it has caught up.
///
/// # Errors
/// One line that says what to do.
pub async fn start(mut o: Options) -> Result<Arc<ClusterNode>, StartError> {
    let dir = PeerDir::new(o.raft.disk.clone(), &o.raft.data_dir, o.raft.keyring());
    let existing = dir.has_identity(&o.raft.data_dir)?;
    let socket = o
        .wire
        .bind(o.listen)
        .await
        .map_err(|e| listen_error(o.listen, &e))?;
    let listening = socket.address().map_err(|e| listen_error(o.listen, &e))?;
    let advertise = own_address(&o, listening)?;
    let tls = Arc::new(Tls::new(o.raft.clock.clone()));
    let mut joined = false;
    if existing {
        if let Some(found) = dir.credentials()? {
            tls.set(&found)
                .map_err(|e| StartError::Identity(e.to_string()))?;
        }
        if let Some(join) = &o.join {
            let dir = o.raft.data_dir.display();
            let told = join.addresses.join(", ");
            tracing::info!(
                "{dir} already belongs to a cluster member, so this node does not join again; it \
                 uses {told} only if it cannot find its peers"
            );
        }
    } else if let Some(j) = &o.join {
        let welcome = join::join(
            &*o.wire,
            &o.raft.clock,
            &dir,
            j,
            &advertise,
            &o.name,
            &o.raft.capabilities,
        )
        .await?;
        tls.set(&welcome.credentials)
            .map_err(|e| StartError::Identity(e.to_string()))?;
        // Before the directory is this node's: a crash in between means to join again, with the
        // same key.
        dir.store(&welcome.credentials)?;
        dir.set_tuned(welcome.tuned.as_deref())?;
        o.raft.start = Start::Join {
            cluster: welcome.cluster,
            node: welcome.node,
        };
        joined = true;
    } else {
        refuse_second_cluster(
            &o.raft.data_dir,
            &dir,
            &Settings::of(&o.raft.profile),
            &*socket,
            o.new_cluster,
        )
        .await?;
        o.raft.start = Start::Create {
            address: advertise.clone(),
            name: o.name.clone(),
        };
    }
    let net = Arc::new(TlsNet {
        tls: tls.clone(),
        wire: o.wire.clone(),
    });
    o.raft.net = net.clone();
    let mut settings = Settings::of(&o.raft.profile);
    if let Some(profile) = &o.profile
        && let Some(cluster) = cluster_of(&o.raft)
        && let Some(tuned) = applied_settings::tuned(&dir, cluster, &settings, profile)?
    {
        tracing::info!(
            "settings that were applied with `ikadactl cluster tune` override those of the profile"
        );
        settings = tuned;
        o.raft.profile = Profile::Custom(settings.clone());
    }
    let clock = o.raft.clock.clone();
    let randomness = o.raft.randomness.clone();
    let started = clock.now();
    let data_dir = o.raft.data_dir.clone();
    let store = RaftStore::open(o.raft).await?;
    let shared = Arc::new(NodeContext {
        store: store.clone(),
        clock,
        randomness,
        tls,
        net,
        dir,
        advertise,
        name: o.name,
        version: o.version,
        certificate_life: o.certificate_life,
        settings,
        started,
        told: o.join.map(|join| join.addresses).unwrap_or_default(),
        moved: Moved::default(),
        probes: ProbeResults::default(),
        succession: Succession::default(),
        turn: Mutex::new(()),
        issuing: Mutex::new(()),
        joins: Semaphore::new(MAX_JOINS),
        calls: parking_lot::Mutex::default(),
        relays: watch::channel(Vec::new()).0,
        join_log: LogLimit::default(),
        ended: watch::channel(None).0,
    });
    let node = ClusterNode {
        shared: shared.clone(),
        listening,
        tasks: TaskTracker::new(),
        stop: CancellationToken::new(),
    };
    let mut settled = shared.settle_in(joined).await;
    if settled.is_ok() && existing {
        settled = shared.refuse_older_copy(&data_dir, &*socket).await;
    }
    if let Err(e) = settled {
        store.shutdown().await.ok();
        return Err(e);
    }
    shared.announce_as_leader().await;
    node.run(socket);
    if existing && let Some(why) = shared.look_for_successor(true, FIRST_CALL).await {
        shared.end(&why, &node.stop).await;
        node.shutdown().await.ok();
        return Err(StartError::Removed(why));
    }
    tracing::info!(
        cluster = %shared.cluster(),
        node = shared.node(),
        listen = %listening,
        advertise = shared.advertise,
        "serving peers"
    );
    Ok(Arc::new(node))
}

/// The cluster that the node belongs to, once it is opened. `None`: to a new one, or the directory
/// cannot be read, which will be said then.
fn cluster_of(raft: &ikada_raft::Options) -> Option<ClusterId> {
    match &raft.start {
        Start::Join { cluster, .. } => Some(*cluster),
        Start::Create { .. } => {
            DataDir::look(&*raft.disk, &raft.data_dir, raft.keyring().as_deref())
                .ok()
                .map(|(identity, _)| identity.cluster)
        }
    }
}

impl ClusterNode {
    /// The settings of replication that this node runs with.
    pub fn settings(&self) -> &Settings {
        &self.shared.settings
    }

    fn run(&self, socket: Box<dyn Accept>) {
        let shared = &self.shared;
        let stop = || self.stop.clone();
        // Boxed, so that tokio's code for a task is compiled once.
        let tasks = [
            Listener::new(shared.clone()).run(socket, stop()).boxed(),
            shared.clone().run_certificates(stop()).boxed(),
            shared.clone().run_autopilot(stop()).boxed(),
            shared.clone().run_tuned(stop()).boxed(),
            shared.clone().run_standing(stop(), stop()).boxed(),
            shared.clone().run_succession(stop()).boxed(),
            shared.clone().run_places(stop()).boxed(),
            shared.clone().run_compare(stop()).boxed(),
            shared.clone().run_probes(stop()).boxed(),
            shared.clone().run_capabilities(stop()).boxed(),
        ];
        for task in tasks {
            self.tasks.spawn(task);
        }
    }

    /// The replicated store.
    pub fn store(&self) -> Arc<RaftStore> {
        self.shared.store.clone()
    }

    /// Where the peer listener listens.
    pub fn listening(&self) -> SocketAddr {
        self.listening
    }

    /// The place of this cluster among those that have had its data. It is `None` until the node
    /// has a certificate.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.shared.incarnation()
    }

    /// Makes this node use the peer CAs that its world has, and returns whether it would also use
    /// them after a restart.
    pub async fn adopt_stored_ca(&self) -> bool {
        let adopted = self.shared.adopt_stored_ca().await;
        adopted.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot use the cluster's CA");
            false
        })
    }

    /// The nodes of replaced clusters that answered the latest calls.
    pub fn abandoned(&self) -> Vec<AbandonedNode> {
        self.shared.succession.abandoned.lock().clone()
    }

    /// Becomes `Some` when this node was removed, or its cluster replaced: one line with the way
    /// out. The store is closed then; the process should say so and end.
    pub fn ended(&self) -> watch::Receiver<Option<String>> {
        self.shared.ended.subscribe()
    }

    async fn call(&self, call: Call) -> Result<crate::proto::AdminResponse, ClusterError> {
        self.shared
            .administer(AdminRequest { call: Some(call) })
            .await
    }

    /// The state of the cluster. Asks every member, each for at most a second; those that do not
    /// answer are in it as unreachable.
    ///
    /// # Errors
    /// None at the moment; a cluster without a leader has a status too.
    pub async fn status(&self) -> Result<ClusterStatus, ClusterError> {
        self.status_with(Vec::new()).await
    }

    /// [`ClusterNode::status`] with further warnings of the process around the node. They do not
    /// make the cluster unhealthy.
    ///
    /// # Errors
    /// As of [`ClusterNode::status`].
    pub async fn status_with(&self, warnings: Vec<String>) -> Result<ClusterStatus, ClusterError> {
        Ok(collect_status::cluster_status(&self.shared, warnings).await)
    }

    /// Makes a join token for `uses` nodes (1 to 100), valid for one minute to 30 days from now.
    ///
    /// # Errors
    /// A value out of range; no leader.
    pub async fn create_join_token(
        &self,
        valid_for: Duration,
        voter: bool,
        uses: u32,
    ) -> Result<NewToken, ClusterError> {
        let made = self
            .call(Call::CreateToken(CreateToken {
                valid_seconds: valid_for.as_secs(),
                voter,
                uses,
            }))
            .await?;
        match made.tokens.into_iter().next() {
            Some(info) => Ok(NewToken {
                token: made.token,
                info: token_info(info),
                addresses: made.addresses,
            }),
            None => Err(ClusterError::Unknown(
                "the leader answered without a token; try again".to_owned(),
            )),
        }
    }

    /// Join tokens, newest first.
    ///
    /// # Errors
    /// No leader.
    pub async fn join_tokens(&self) -> Result<Vec<TokenInfo>, ClusterError> {
        Ok(self
            .call(Call::ListTokens(ListTokens {}))
            .await?
            .tokens
            .into_iter()
            .map(token_info)
            .collect())
    }

    /// Takes a join token back.
    ///
    /// # Errors
    /// There is no such token; no leader.
    pub async fn revoke_join_token(&self, id: &str) -> Result<(), ClusterError> {
        self.call(Call::RevokeToken(RevokeToken { id: id.to_owned() }))
            .await
            .map(|_| ())
    }

    /// Gives a member a vote. `force`: even if the number of voters becomes even.
    ///
    /// # Errors
    /// No such member, it has not caught up, or the number of voters would be even; no leader.
    pub async fn promote(&self, id: u64, force: bool) -> Result<(), ClusterError> {
        self.call(Call::Promote(Promote { node: id, force }))
            .await
            .map(|_| ())
    }

    /// Removes a member. A learner that has caught up takes over its vote if the number of voters
    /// would become even otherwise; a leader hands over first. `force`: even if the number of
    /// voters becomes even, or too few of the rest are known to live.
    ///
    /// # Errors
    /// No such member, or the cluster would be worse off; no leader.
    pub async fn remove(&self, id: u64, force: bool) -> Result<(), ClusterError> {
        let before = self.shared.store.status();
        let result = self.call(Call::Remove(Remove { node: id, force })).await;

        // The leader closes the connections of a removed node, which can cut off its own answer.
        if id == self.shared.node() && matches!(result, Err(ClusterError::Unknown(_))) {
            for _ in 0..REMOVAL_CONFIRMATIONS {
                if self.shared.ask_standing(&before).await.is_some() {
                    return Ok(());
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }

        result.map(|_| ())
    }

    /// Hands leadership to a voter, or to the most suitable one; returns the new leader.
    ///
    /// # Errors
    /// No such voter, or it did not take over; no leader.
    pub async fn transfer_leader(&self, to: Option<u64>) -> Result<u64, ClusterError> {
        Ok(self
            .call(Call::TransferLeader(TransferLeader {
                to: to.unwrap_or(0),
            }))
            .await?
            .node)
    }

    /// Measures round trips and disks of all members, and proposes settings of replication.
    /// `apply`: every node takes them from its next start on.
    ///
    /// # Errors
    /// No leader, or no disk could be measured.
    pub async fn tune(&self, apply: bool) -> Result<TuneReport, ClusterError> {
        tune::tune(&self.shared, apply).await
    }

    /// Takes back what [`tune`](Self::tune) applied: from its next start on every node has the
    /// settings of its configuration.
    ///
    /// # Errors
    /// No leader.
    pub async fn untune(&self) -> Result<(), ClusterError> {
        tune::untune(&self.shared).await
    }

    /// Ends the listener and the store; what was accepted is durable afterwards. A second call does
    /// nothing.
    ///
    /// # Errors
    /// The store had left service before.
    pub async fn shutdown(&self) -> Result<(), ikada_raft::Fatal> {
        self.stop.cancel();
        self.tasks.close();
        if tokio::time::timeout(STOP_GRACE, self.tasks.wait())
            .await
            .is_err()
        {
            tracing::info!(
                tasks = self.tasks.len(),
                "peer connections did not close in time"
            );
        }
        self.shared.store.shutdown().await
    }
}

fn token_info(t: Token) -> TokenInfo {
    let time = |seconds: i64| Timestamp(seconds.saturating_mul(1_000_000_000)).to_string();
    TokenInfo {
        id: t.id,
        voter: t.voter,
        uses: t.uses,
        joined: t.joined,
        created: time(t.created),
        expires: time(t.expires),
        spent: t.spent,
    }
}
