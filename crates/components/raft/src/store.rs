//! [`RaftStore`]: opens the data directory, starts Raft on it, and is the world's [`Replicator`].

use crate::{
    cache::{BLOAT_BYTES, CacheWriter, Pending},
    capabilities::Announcements,
    commit_notices::NoticePacer,
    encryption::Sealed,
    fitness::{
        FitnessState,
        disk::{DiskWatch, WatchedDisk},
    },
    forward::{Forwarder, changed},
    log::RaftLog,
    machine::{Machine, Published, RaftNode},
    membership::Members,
    network::{PeerNetwork, Sending},
    open::{Cache, FIRST_NODE, Opened, open_dir},
    options::{Fatal, OpenError, Options, Start},
    peer::{client::Peers, service},
    reads::Reads,
    seam::{Clock, Randomness, uuid_v7},
    settings::Settings,
    standstill::Standstill,
    timings::Recorder,
    types::{LogId, NodeRecord, TypeConfig},
};
use async_trait::async_trait;
use futures::future::BoxFuture;
use ikada_model::Timestamp;
use ikada_send_sync::SendSync;
use ikada_store::{ClusterId, DataDir, Identity, SnapshotStore};
use ikada_world::{
    Applied, Author, ChangeSet, Command, Contact, Fitness, MemberCapabilities, ProposeError,
    Replicator, World, versions::Retention,
};
use openraft::{
    Instant, Raft, RaftMetrics, ServerState, alias::InstantOf, async_runtime::watch::WatchReceiver,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, broadcast, watch},
    task::JoinHandle,
};

/// A node alone elects itself and applies its log well within this.
const START_DEADLINE: Duration = Duration::from_secs(60);
/// Until then Raft knows of a snapshot that it has had written.
const SNAPSHOT_KNOWN: Duration = Duration::from_secs(10);
/// A connection to a peer is made within so many heartbeats.
const CONNECT_HEARTBEATS: u32 = 5;
/// Most time that a shutdown waits for the disk.
const SYNC_DEADLINE: Duration = Duration::from_secs(10);

/// The store of one node.
#[derive(SendSync)]
pub struct RaftStore {
    pub(crate) raft: RaftNode,
    pub(crate) members: Members,
    pub(crate) announcements: Announcements,
    pub(crate) timings: Arc<Recorder>,
    pub(crate) log: Mutex<Option<RaftLog>>,
    pub(crate) published: Arc<Published>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) batcher: Arc<crate::batch::Batcher>,
    pub(crate) pacer: Arc<NoticePacer>,
    pub(crate) reads: Reads,
    pub(crate) standstill: Arc<Standstill>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    /// Whose turn it is to write a snapshot.
    pub(crate) snapshot_turn: Arc<tokio::sync::Mutex<()>>,
    pub(crate) inbound_snapshot: crate::peer::snapshot::LatestTransfer,
    quota: ikada_world::Quota,
    /// Files are read and written off the runtime.
    pub(crate) blocking: bool,
    pub(crate) identity: Identity,
    pub(crate) clock: Arc<dyn Clock>,
    randomness: Arc<dyn Randomness>,
    pub(crate) deadline: Duration,
    pub(crate) retention: Retention,
    pub(crate) health: FitnessState,
    pub(crate) disk: Arc<WatchedDisk>,
    pub(crate) leads: watch::Sender<bool>,
    /// Who leads, as far as this node knows.
    leader: watch::Sender<Option<u64>>,
    ready: watch::Sender<bool>,
    /// When this node heard a leader last, not being it; and how long a leader may be silent.
    heard: watch::Sender<Option<InstantOf<TypeConfig>>>,
    lease: Duration,
    pub(crate) fatal: watch::Sender<Option<Fatal>>,
    pub(crate) closing: watch::Sender<bool>,
    /// Released by a shutdown; the log's writer holds it too, so that nobody opens the directory
    /// while it writes.
    dir: Arc<Mutex<Option<DataDir>>>,
    cache: Mutex<Option<JoinHandle<()>>>,
    pub(crate) sealed: Sealed,
}

impl RaftStore {
    /// The world at the start of this store, and all change sets after it, including those that
    /// were applied before this call. Only the first caller gets them.
    pub fn changes_from_start(&self) -> Option<(Arc<World>, broadcast::Receiver<Arc<ChangeSet>>)> {
        self.published.from_start.lock().take()
    }

    /// Opens the store; a new directory becomes what [`Options::start`] says. The only voter of a
    /// cluster returns when it accepts writes and has applied everything that was acknowledged
    /// before; every other node when it has recovered what it has itself, see [`RaftStore::ready`].
    /// Needs a tokio runtime with time.
    pub fn open(options: Options) -> BoxFuture<'static, Result<Arc<RaftStore>, OpenError>> {
        // Boxed, as is a shutdown: a program that holds the future itself compiles all of openraft
        // once more, which takes minutes.
        Box::pin(Self::begin(options))
    }

    async fn begin(mut options: Options) -> Result<Arc<RaftStore>, OpenError> {
        let settings = Settings::of(&options.profile);
        let config =
            crate::settings::config(&settings).map_err(|e| OpenError::Settings(e.to_string()))?;
        tracing::info!(
            "replication profile {}: {}",
            options.profile,
            settings.derived()
        );
        settings
            .doubts()
            .iter()
            .for_each(|doubt| tracing::warn!("replication settings: {doubt}"));

        let disk_watch = Arc::new(DiskWatch::default());
        let disk = Arc::new(WatchedDisk::new(
            options.disk.clone(),
            &options.data_dir,
            disk_watch.clone(),
        ));
        options.disk = disk.clone();

        let opened = if options.simulated {
            open_dir(&options, &settings)?
        } else {
            let options = options.clone();
            let settings = settings.clone();
            tokio::task::spawn_blocking(move || open_dir(&options, &settings))
                .await
                .map_err(|e| OpenError::Raft(e.to_string()))??
        };
        let Opened {
            dir,
            log,
            snapshots,
            position,
            cache,
            refill,
            snapshot_due: overdue,
        } = opened;
        let identity = dir.identity();
        let blocking = !options.simulated;
        let pending = Arc::new(if matches!(cache, Cache::Off) {
            Pending::default()
        } else {
            Pending::for_cache()
        });
        let written = (!refill).then(|| position.world.clone());
        if refill {
            pending.note(&position);
        }
        let fatal = watch::channel(None).0;
        let closing = watch::channel(false).0;
        let state_dir = dir.state();
        let keyring = dir.keyring().cloned();
        let dir = Arc::new(Mutex::new(Some(dir)));
        let cache = match cache {
            Cache::Off => None,
            Cache::On(store) => {
                let keyring = keyring.clone();
                let pending = pending.clone();
                let writer = CacheWriter {
                    store,
                    dir: state_dir,
                    keyring,
                    owner: identity,
                    pending,
                    written,
                    bloat: BLOAT_BYTES,
                    has_room: options.has_room_for_cache,
                    disk_watch: disk_watch.clone(),
                };
                Some(tokio::spawn(writer.run(closing.subscribe(), dir.clone())))
            }
        };
        let keys = keyring.map(|k| k.ids()).unwrap_or_default();
        let sealed = Sealed::new(log.clone(), snapshots.clone(), keys)?;
        let start = |e: &dyn std::fmt::Display| OpenError::Raft(e.to_string());
        let timings = Arc::new(Recorder::default());
        let stored = log.clone();
        let log = RaftLog::start(
            log,
            fatal.clone(),
            timings.clone(),
            blocking,
            closing.subscribe(),
            dir.clone(),
        )
        .map_err(|e| start(&e))?;
        let published = Arc::new(Published::new(&position));
        let snapshot_turn = Arc::default();
        let peers = Peers::new(
            options.net,
            identity,
            settings.heartbeat * CONNECT_HEARTBEATS,
        );
        let sending = Arc::new(Sending::default());
        let standstill = Arc::new(Standstill::new(identity.node, settings.derived().silence));
        let snapshot_due = Arc::new(Notify::new());
        if overdue {
            snapshot_due.notify_one();
        }
        let network = PeerNetwork {
            peers: peers.clone(),
            snapshots: snapshots.clone(),
            snapshot_due: snapshot_due.clone(),
            sending: sending.clone(),
            standstill: standstill.clone(),
            pacer: log.pacer.clone(),
            blocking,
        };
        let snapshot_written = watch::channel(None).0;
        let machine = Machine {
            published: published.clone(),
            position,
            snapshots: snapshots.clone(),
            log: stored,
            snapshot_turn: Arc::clone(&snapshot_turn),
            pending,
            grown: 0,
            snapshot_bytes: settings.snapshot_bytes,
            snapshot_size: Arc::default(),
            snapshot_due: snapshot_due.clone(),
            snapshot_written: snapshot_written.clone(),
            blocking,
            closing: closing.subscribe(),
        };
        let raft: RaftNode = Raft::new(
            identity.node,
            Arc::new(config),
            network,
            log.clone(),
            machine,
        )
        .await
        .map_err(|e| start(&e))?;
        let leader = watch::channel(None).0;
        let store = Arc::new(RaftStore {
            members: Members::start(&raft, &closing),
            announcements: Announcements::new(options.capabilities),
            timings,
            raft: raft.clone(),
            pacer: log.pacer.clone(),
            log: Mutex::new(Some(log)),
            batcher: Arc::default(),
            forwarder: Forwarder::new(peers.clone(), settings.proposal_deadline),
            reads: Reads::new(raft, peers.clone(), leader.clone(), settings.election.1 * 2),
            standstill,
            published,
            peers,
            snapshots,
            snapshot_turn,
            inbound_snapshot: Mutex::default(),
            quota: ikada_world::Quota::unlimited(),
            blocking,
            identity,
            health: FitnessState::new(&settings, &*options.clock, disk_watch),
            disk,
            clock: options.clock,
            randomness: options.randomness,
            deadline: settings.proposal_deadline,
            // Entries carry whole seconds, and the leader must apply what its followers read.
            retention: Retention {
                max_age: Duration::from_secs(options.history.max_age.as_secs()),
                ..options.history
            },
            leads: watch::channel(false).0,
            leader,
            ready: watch::channel(false).0,
            heard: watch::channel(None).0,
            lease: settings.election.1,
            fatal: fatal.clone(),
            closing,
            dir,
            cache: Mutex::new(cache),
            sealed,
        });
        store.watch_growth(snapshot_due);
        store.shorten_log(
            snapshot_written.subscribe(),
            sending,
            (settings.keep_entries, settings.keep_bytes),
        );
        store.start(&settings, &options.start).await?;
        Ok(store)
    }

    async fn start(self: &Arc<Self>, settings: &Settings, begin: &Start) -> Result<(), OpenError> {
        let start = |e: &dyn std::fmt::Display| OpenError::Raft(e.to_string());
        let me = self.identity.node;
        let initialized = self.raft.is_initialized().await.map_err(|e| start(&e))?;
        let alone = if initialized {
            let alone = self.raft.voter_ids().eq([me]);
            if alone {
                // Nobody else could lead: no need to wait for a timeout.
                self.raft
                    .trigger()
                    .elect(false)
                    .await
                    .map_err(|e| start(&e))?;
            }
            alone
        } else if me == FIRST_NODE {
            let node = match begin {
                Start::Create { address, name } => NodeRecord {
                    address: address.clone(),
                    name: name.clone(),
                    ..NodeRecord::default()
                },
                Start::Join { .. } => NodeRecord::default(),
            };
            self.raft
                .initialize(BTreeMap::from([(me, node)]))
                .await
                .map_err(|e| start(&e))?;
            true
        } else {
            // Empty until a leader sends it what the cluster has.
            false
        };
        self.watch_raft();
        self.watch_fitness(settings);
        self.watch_leader(settings.heartbeat);
        self.watch_readiness(settings.heartbeat);
        if !alone {
            return Ok(());
        }
        let wait = self.raft.wait(Some(START_DEADLINE));
        let caught_up = |m: &RaftMetrics<TypeConfig>| {
            m.state == ServerState::Leader && m.last_applied.map(|l| l.index) >= m.last_log_index
        };
        match wait
            .metrics(caught_up, "this node is the leader and up to date")
            .await
        {
            Ok(_) => {
                self.health.note_caught_up();
                self.ready.send_replace(true);
                Ok(())
            }
            Err(e) => Err(match &*self.fatal.borrow() {
                Some(fatal) => OpenError::Raft(fatal.to_string()),
                None => start(&e),
            }),
        }
    }

    /// Follows Raft: who leads, who is in the cluster, and whether Raft still runs.
    fn watch_raft(&self) {
        let mut server = self.raft.server_metrics();
        let metrics = self.raft.metrics();
        let leads = self.leads.clone();
        let leader = self.leader.clone();
        let peers = self.peers.clone();
        let fatal = self.fatal.clone();
        let closing = self.closing.subscribe();
        let mut failed = self.fatal.subscribe();
        let raft = self.raft.clone();
        tokio::spawn(async move {
            let mut known = None;
            let mut ticks = true;
            loop {
                let (leading, current) = {
                    let now = server.borrow_and_update();
                    let members = now.membership_config.clone();
                    if known.as_ref().is_none_or(|k| *k != members) {
                        let addresses = members
                            .nodes()
                            .map(|(id, node)| (*id, node.address.clone()))
                            .collect::<BTreeMap<_, _>>();
                        // A node that waits to be added does not know the members yet.
                        if !addresses.is_empty() {
                            peers.set_members(&addresses);
                        }
                        known = Some(members);
                    }
                    // A leader without followers needs no heartbeat timer.
                    let alone = now.state == ServerState::Leader
                        && now.membership_config.nodes().count() == 1;
                    if ticks == alone {
                        ticks = !alone;
                        raft.runtime_config().tick(ticks);
                    }
                    (now.state == ServerState::Leader, now.current_leader)
                };
                let serves = leading && fatal.borrow().is_none() && !*closing.borrow();
                leads.send_if_modified(|now| std::mem::replace(now, serves) != serves);
                leader.send_if_modified(|now| std::mem::replace(now, current) != current);
                let stopped = tokio::select! {
                    changed = server.changed() => changed.is_err(),
                    changed = failed.changed() => changed.is_err(),
                };
                let error = metrics
                    .borrow_watched()
                    .running_state
                    .clone()
                    .err()
                    .map(|e| e.to_string());
                if !stopped && error.is_none() {
                    continue;
                }
                if !*closing.borrow() {
                    let reason = error.unwrap_or_else(|| "it ended".to_owned());
                    fatal.send_if_modified(|f| {
                        f.is_none()
                            && f.replace(Fatal(format!("replication stopped: {reason}")))
                                .is_none()
                    });
                }
                leads.send_replace(false);
                leader.send_replace(None);
                return;
            }
        });
    }

    /// Follows whether this node serves: it knows a leader and has what the leader had when it was
    /// asked.
    fn watch_readiness(self: &Arc<Self>, every: Duration) {
        let store = Arc::downgrade(self);
        let mut leader = self.leader.subscribe();
        let mut closing = self.closing.subscribe();
        tokio::spawn(async move {
            loop {
                let known = leader.borrow_and_update().is_some();
                let serves = {
                    let Some(store) = store.upgrade() else { return };
                    let serves =
                        known && (*store.ready.borrow() || store.linearizable().await.is_ok());
                    if serves {
                        store.compare_clock_once().await;
                        store.health.note_caught_up();
                    }
                    store
                        .ready
                        .send_if_modified(|now| std::mem::replace(now, serves) != serves);
                    serves
                };
                tokio::select! {
                    () = changed(&mut leader) => {}
                    () = tokio::time::sleep(every), if known && !serves => {}
                    _ = closing.wait_for(|closing| *closing) => return,
                }
            }
        });
    }

    /// Has a snapshot written when the log has grown by so many bytes. Raft itself counts entries.
    fn watch_growth(&self, due: Arc<Notify>) {
        let raft = self.raft.clone();
        let mut closing = self.closing.subscribe();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    () = due.notified() => {}
                    _ = closing.wait_for(|closing| *closing) => return,
                }
                if raft.trigger().snapshot().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Keeps no more than so many entries of the log behind a snapshot, and no more than so many
    /// bytes of them; but what follows the older snapshot, which is on the disk anyway, and what
    /// follows one that is on its way: whom Raft takes to be behind the log is sent everything
    /// anew. Raft itself can only count entries, and does not expect that somebody purges further.
    fn shorten_log(
        &self,
        mut written: watch::Receiver<Option<LogId>>,
        sending: Arc<Sending>,
        (entries, bytes): (u64, u64),
    ) {
        let snapshots = self.snapshots.clone();
        let raft = self.raft.clone();
        let log = self.log.lock().clone();
        let mut closing = self.closing.subscribe();
        let Some(log) = log else { return };
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    changed = written.changed() => if changed.is_err() { return },
                    _ = closing.wait_for(|closing| *closing) => return,
                }
                let last = *written.borrow_and_update();
                // Raft purges up to the snapshot that it knows. One that it was sent may have come
                // before this.
                let known = raft
                    .wait(Some(SNAPSHOT_KNOWN))
                    .metrics(|m| m.snapshot >= last, "knows its snapshot")
                    .await;
                let by_number = last.and_then(|last| last.index.checked_sub(entries));
                let older = snapshots.marks().first().map(|mark| mark.index);
                if known.is_ok()
                    && let Some(before) = by_number.max(log.before_newest(bytes).await)
                    && let Some(before) = [Some(before), older, sending.oldest()]
                        .into_iter()
                        .flatten()
                        .min()
                    && raft.trigger().purge_log(before).await.is_err()
                {
                    return;
                }
            }
        });
    }

    /// Follows when a leader was heard last, which Raft tells only to those who ask, and whether
    /// entries are committed.
    fn watch_leader(&self, every: Duration) {
        /// The last entry and the last committed one, while there is a leader.
        fn log_ends(now: &RaftMetrics<TypeConfig>) -> Option<(u64, u64)> {
            now.current_leader
                .and(now.last_log_index)
                .map(|last| (last, now.local_committed.map_or(0, |at| at.index)))
        }
        let raft = self.raft.clone();
        let heard = self.heard.clone();
        let mut closing = self.closing.subscribe();
        let standstill = self.standstill.clone();
        let mut metrics = self.raft.metrics();
        let me = self.identity.node;
        tokio::spawn(async move {
            while let Ok(at) = raft
                .with_raft_state(|state| state.vote_last_modified())
                .await
            {
                heard.send_if_modified(|now| std::mem::replace(now, at) != at);
                let ends = log_ends(&metrics.borrow_watched());
                standstill.look(ends);
                let pause = async {
                    tokio::time::sleep(every).await;
                    // A leader without other members hears nobody, so there is nothing to see until
                    // its log changes.
                    let is_idle = |now: &RaftMetrics<TypeConfig>| {
                        now.current_leader == Some(me)
                            && now.membership_config.nodes().count() == 1
                            && log_ends(now) == ends
                    };
                    while is_idle(&metrics.borrow_watched()) {
                        if metrics.changed().await.is_err() {
                            break;
                        }
                    }
                };
                tokio::select! {
                    () = pause => {}
                    _ = closing.wait_for(|closing| *closing) => return,
                }
            }
        });
    }

    /// The wall clock.
    pub(crate) fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Random id of the cluster, made once when it is created.
    pub fn cluster_id(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Id of this node in the cluster.
    pub fn node_id(&self) -> u64 {
        self.identity.node
    }

    /// What peers may call, for [`crate::connection::serve_connection`].
    pub fn peer_routes(self: &Arc<Self>) -> tonic::service::Routes {
        service::routes(self)
    }

    /// Whether this node knows a leader and has caught up with it: it serves writes and
    /// linearizable reads. A leader that has fallen silent stays known until there is another one:
    /// [`Replicator::contact`] says when it was heard.
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    /// Whether this node leads and serves.
    pub(crate) fn leads(&self) -> bool {
        *self.leads.borrow()
    }

    /// Who leads, as far as this node knows.
    pub(crate) fn leader(&self) -> Option<u64> {
        *self.leader.borrow()
    }

    pub(crate) fn leader_changes(&self) -> watch::Receiver<Option<u64>> {
        self.leader.subscribe()
    }

    /// Becomes `Some` when the node had to leave service; from then on every proposal fails.
    pub fn fatal(&self) -> watch::Receiver<Option<Fatal>> {
        self.fatal.subscribe()
    }

    /// Hands the lead over if it has it, stops accepting writes, makes what was accepted durable
    /// and releases the data directory. A second call does nothing.
    pub fn shutdown(&self) -> BoxFuture<'_, Result<(), Fatal>> {
        Box::pin(self.stop())
    }

    async fn stop(&self) -> Result<(), Fatal> {
        // The others need not wait for a lease to run out.
        if self.leads() && !*self.closing.borrow() {
            match tokio::time::timeout(self.lease, self.transfer_leader(None)).await {
                Ok(Ok(to)) => tracing::info!("node {to} leads now"),
                Ok(Err(e)) => tracing::debug!("stopping as the leader: {e}"),
                Err(_) => {
                    tracing::debug!("stopping as the leader: the leadership transfer timed out")
                }
            }
        }
        self.closing.send_replace(true);
        self.leads.send_replace(false);
        let log = self.log.lock().take();
        let stopped = self.raft.shutdown().await.map_err(|e| Fatal(e.to_string()));
        self.ready.send_replace(false);
        self.peers.close();
        let mut synced = Ok(());
        if let Some(log) = log {
            synced = match tokio::time::timeout(SYNC_DEADLINE, log.sync()).await {
                Ok(done) => done.map_err(|e| Fatal(e.to_string())),
                Err(_) => Err(Fatal(
                    "the log could not be made durable in time".to_owned(),
                )),
            };
            if synced.is_ok()
                && tokio::time::timeout(SYNC_DEADLINE, log.note_length())
                    .await
                    .is_err()
            {
                tracing::warn!("the length of the Raft log could not be recorded in time");
            }
        }
        let cache = self.cache.lock().take();
        if let Some(writer) = cache
            && tokio::time::timeout(SYNC_DEADLINE, writer).await.is_err()
        {
            tracing::warn!("the state cache could not be written in time");
        }
        drop(self.dir.lock().take());
        let fatal = self.fatal.borrow().clone();
        fatal.map_or(Ok(()), Err).and(stopped).and(synced)
    }

    pub(crate) fn refusal(&self) -> Option<ProposeError> {
        if let Some(fatal) = &*self.fatal.borrow() {
            return Some(ProposeError::Unavailable(fatal.to_string()));
        }
        self.closing
            .borrow()
            .then(|| ProposeError::Unavailable("the store is shutting down".to_owned()))
    }
}

#[async_trait]
impl Replicator for RaftStore {
    async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        self.observed_write(command, None).await
    }

    async fn propose_as(&self, command: Command, author: Author) -> Result<Applied, ProposeError> {
        self.observed_write(command, Some(Arc::new(author))).await
    }

    fn member_capabilities(&self) -> MemberCapabilities {
        self.capabilities_in(&self.world())
    }

    fn quota(&self) -> &ikada_world::Quota {
        &self.quota
    }

    fn world(&self) -> Arc<World> {
        self.published.world.load_full()
    }

    async fn linearizable(&self) -> Result<Arc<World>, ProposeError> {
        if let Some(refusal) = self.refusal() {
            return Err(refusal);
        }
        let world = self.reads.linearizable(self, &self.published).await?;
        self.health.note_read();
        Ok(world)
    }

    fn clock_steady_for(&self) -> Duration {
        self.steady_clock_age()
    }

    fn fitness(&self) -> Fitness {
        self.verdict()
    }

    fn subscribe(&self) -> broadcast::Receiver<Arc<ChangeSet>> {
        self.published.bus.subscribe()
    }

    fn leadership(&self) -> watch::Receiver<bool> {
        self.leads.subscribe()
    }

    fn contact(&self) -> Contact {
        let me = self.identity.node;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics
            .current_leader
            .filter(|_| metrics.running_state.is_ok());
        let at = if leader == Some(me) {
            metrics.last_quorum_acked.map(|at| at.into_inner())
        } else {
            *self.heard.borrow()
        };
        // Who is the only voter needs nobody's answer.
        let alone = leader == Some(me) && metrics.membership_config.voter_ids().eq([me]);
        let since = if alone {
            Some(Duration::ZERO)
        } else {
            at.map(|at| at.elapsed())
        };
        Contact {
            leader,
            since,
            lease: self.lease,
        }
    }

    fn newer_term(&self, than: u64) -> Option<ikada_world::NewTerm> {
        self.published.terms.newer(than)
    }

    fn new_id(&self) -> [u8; 16] {
        uuid_v7(self.now(), &*self.randomness)
    }
}
