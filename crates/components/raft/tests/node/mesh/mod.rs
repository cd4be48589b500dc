//! Nodes in one process, on connections in memory that can be cut.

use async_trait::async_trait;
use ikada_model::Timestamp;
use ikada_raft::{
    Clock, Member, MembershipError, Options, Profile, RaftStore, Settings, Start,
    connection::{Io, Net, PeerIdentity, serve_connection},
};
use ikada_store::disk::ScriptedDisk;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

/// Longest time that anything here may take on a busy machine.
pub const LONG: Duration = Duration::from_secs(60);

/// Timings for a busy machine. A leader discards an answer that takes longer than a heartbeat, so a
/// longer election timeout alone does not keep its quorum.
pub fn settings() -> Settings {
    Settings {
        heartbeat: Duration::from_millis(300),
        election: (Duration::from_millis(1200), Duration::from_secs(2)),
        proposal_deadline: Duration::from_secs(15),
        ..Settings::lan()
    }
}

struct Link {
    ends: (u64, u64),
    dead: Arc<AtomicBool>,
}

struct Node {
    routes: Routes,
    stop: CancellationToken,
}

/// The network.
#[derive(Default)]
pub struct Mesh {
    nodes: Mutex<BTreeMap<u64, Node>>,
    links: Mutex<Vec<Link>>,
    /// The first node of each pair cannot call the second.
    cut: Mutex<BTreeSet<(u64, u64)>>,
    /// How long it takes to make a connection.
    pub handshake: Mutex<Duration>,
    /// The node whose new connections together carry so many bytes a second.
    pub narrow: Mutex<Option<(u64, u32)>>,
    /// Held by who sends to it.
    pub wire: tokio::sync::Mutex<()>,
}

/// The same stream, of which so many bytes a second can be read.
fn narrowed(mesh: Arc<Mesh>, io: DuplexStream, per_second: u32) -> DuplexStream {
    let (outer, inner) = tokio::io::duplex(1 << 16);
    let (mut from, mut back) = tokio::io::split(io);
    let (mut answers, mut to) = tokio::io::split(inner);
    tokio::spawn(async move {
        let forth = async {
            let mut part = vec![0; per_second as usize / 16];
            while let Ok(n @ 1..) = from.read(&mut part).await {
                let turn = mesh.wire.lock().await;
                tokio::time::sleep(Duration::from_secs(n as u64) / per_second).await;
                drop(turn);
                if to.write_all(&part[..n]).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = forth => {}
            _ = tokio::io::copy(&mut answers, &mut back) => {}
        }
    });
    outer
}

impl Mesh {
    /// Nothing gets through between `node` and the others any more; connections do not break, they
    /// fall silent.
    pub fn isolate(&self, node: u64) {
        let others: Vec<u64> = self
            .nodes
            .lock()
            .keys()
            .copied()
            .filter(|n| *n != node)
            .collect();
        for other in others {
            self.block_calls(node, other);
            self.block_calls(other, node);
        }
    }
    /// The connections that `from` makes to `to` fall silent, the open ones too.
    pub fn block_calls(&self, from: u64, to: u64) {
        self.cut.lock().insert((from, to));
        for link in self.links.lock().iter().filter(|l| l.ends == (from, to)) {
            link.dead.store(true, Ordering::Relaxed);
        }
    }
    pub fn heal(&self) {
        self.cut.lock().clear();
    }
    fn join(&self, id: u64, routes: Routes) {
        self.nodes.lock().insert(
            id,
            Node {
                routes,
                stop: CancellationToken::new(),
            },
        );
    }
    fn leave(&self, id: u64) {
        if let Some(node) = self.nodes.lock().remove(&id) {
            node.stop.cancel();
        }
    }
}

struct NetOf {
    mesh: Arc<Mesh>,
    node: Arc<Mutex<u64>>,
}

#[async_trait]
impl Net for NetOf {
    async fn connect(&self, address: &str, node: u64) -> io::Result<Io> {
        let me = *self.node.lock();
        assert_eq!(address, format!("node-{node}:5690"));
        if self.mesh.cut.lock().contains(&(me, node)) {
            std::future::pending::<()>().await;
        }
        let handshake = *self.mesh.handshake.lock();
        if !handshake.is_zero() {
            tokio::time::sleep(handshake).await;
        }
        let (ours, mut theirs) = tokio::io::duplex(1 << 20);
        if let Some((_, per_second)) = self
            .mesh
            .narrow
            .lock()
            .filter(|(narrow, _)| *narrow == node)
        {
            theirs = narrowed(self.mesh.clone(), theirs, per_second);
        }
        let dead = Arc::new(AtomicBool::new(false));
        let (routes, stop) = match self.mesh.nodes.lock().get(&node) {
            Some(n) => (n.routes.clone(), n.stop.clone()),
            None => return Err(io::ErrorKind::ConnectionRefused.into()),
        };
        self.mesh.links.lock().push(Link {
            ends: (me, node),
            dead: dead.clone(),
        });
        let theirs = Box::new(Cuttable {
            io: theirs,
            dead: dead.clone(),
        });
        tokio::spawn(serve_connection(
            theirs,
            Some(PeerIdentity { node: me }),
            routes,
            stop,
        ));
        Ok(Box::new(Cuttable { io: ours, dead }))
    }
}

/// Once dead, it takes everything and gives nothing.
struct Cuttable {
    io: DuplexStream,
    dead: Arc<AtomicBool>,
}

impl Cuttable {
    fn is_dead(&self) -> bool {
        self.dead.load(Ordering::Relaxed)
    }
}

impl AsyncRead for Cuttable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buf.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if self.is_dead() {
            buf.set_filled(filled);
            return Poll::Pending;
        }
        read
    }
}

impl AsyncWrite for Cuttable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_dead() {
            return Poll::Ready(Ok(data.len()));
        }
        Pin::new(&mut self.io).poll_write(cx, data)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_dead() {
            Poll::Ready(Ok(()))
        } else {
            Pin::new(&mut self.io).poll_flush(cx)
        }
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// A wall clock that follows tokio's time.
pub struct SimulatedClock {
    origin: tokio::time::Instant,
    error_seconds: AtomicI64,
}

impl SimulatedClock {
    pub fn set_error(&self, seconds: i64) {
        self.error_seconds.store(seconds, Ordering::Relaxed);
    }
}

impl Clock for SimulatedClock {
    fn now(&self) -> Timestamp {
        let seconds = 1_800_000_000 + self.error_seconds.load(Ordering::Relaxed);
        Timestamp(seconds * 1_000_000_000 + self.origin.elapsed().as_nanos() as i64)
    }
}

pub struct SimulatedMachine {
    pub disk: ScriptedDisk,
    pub clock: Arc<SimulatedClock>,
}

/// A cluster, its directories and its network.
pub struct Cluster {
    pub mesh: Arc<Mesh>,
    pub settings: Settings,
    pub machines: BTreeMap<u64, SimulatedMachine>,
    /// `None` if the nodes use real disks and clocks.
    simulated_since: Option<tokio::time::Instant>,
    dir: tempfile::TempDir,
    stores: BTreeMap<u64, Arc<RaftStore>>,
}

impl Cluster {
    /// Three voters.
    pub async fn of_three(settings: Settings) -> Cluster {
        Cluster::of_three_with_format(settings, ikada_store::FORMAT_VERSION).await
    }

    /// Three voters, of which the first says that it reads this format before it writes anything.
    pub async fn of_three_with_format(settings: Settings, format: u16) -> Cluster {
        let mut cluster = Cluster {
            mesh: Arc::default(),
            settings,
            machines: BTreeMap::new(),
            simulated_since: None,
            dir: tempfile::tempdir().unwrap(),
            stores: BTreeMap::new(),
        };
        cluster
            .open(
                1,
                Start::Create {
                    address: "node-1:5690".to_owned(),
                    name: "one".to_owned(),
                },
            )
            .await;
        if format != ikada_store::FORMAT_VERSION {
            let founder = Member {
                id: 1,
                address: "node-1:5690".to_owned(),
                name: "one".to_owned(),
                wants_vote: true,
                format,
            };
            cluster.leader().await.update_member(founder).await.unwrap();
        }
        let second = cluster.add().await;
        let third = cluster.add().await;
        cluster.promote(BTreeSet::from([1, second, third])).await;
        cluster
    }

    /// Voters on simulated machines, for a test with paused time.
    pub async fn simulated(voters: usize) -> Cluster {
        // Large files make a scripted disk slow.
        let settings = Settings {
            segment_bytes: 16 << 10,
            ..settings()
        };
        Cluster::simulated_with(voters, settings).await
    }

    pub async fn simulated_with(voters: usize, settings: Settings) -> Cluster {
        let mut cluster = Cluster {
            mesh: Arc::default(),
            settings,
            machines: BTreeMap::new(),
            simulated_since: Some(tokio::time::Instant::now()),
            dir: tempfile::tempdir().unwrap(),
            stores: BTreeMap::new(),
        };
        let start = Start::Create {
            address: "node-1:5690".to_owned(),
            name: "one".to_owned(),
        };
        cluster.open(1, start).await;
        for _ in 1..voters {
            cluster.add().await;
        }
        cluster.promote(cluster.ids().into_iter().collect()).await;

        let leader = cluster.leader().await;
        for known in leader.status().members {
            let member = Member {
                format: ikada_store::FORMAT_VERSION,
                ..known.member
            };
            leader.update_member(member).await.unwrap();
        }
        cluster
    }

    /// A new learner.
    pub async fn add(&mut self) -> u64 {
        let leader = self.leader().await;
        let id = leader.allocate_node_id().await.unwrap();
        self.open(
            id,
            Start::Join {
                cluster: leader.cluster_id(),
                node: id,
            },
        )
        .await;
        let member = Member {
            id,
            address: format!("node-{id}:5690"),
            name: String::new(),
            wants_vote: true,
            format: 1,
        };
        leader.add_learner(member).await.unwrap();
        id
    }

    pub async fn promote(&self, voters: BTreeSet<u64>) {
        let promoted = async {
            loop {
                match self.leader().await.set_voters(voters.clone(), false).await {
                    Ok(()) => return,
                    Err(MembershipError::NotCaughtUp { .. } | MembershipError::Silent { .. }) => {}
                    Err(e) => panic!("{e}"),
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(LONG, promoted).await.unwrap();
    }

    pub fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    async fn open(&mut self, id: u64, start: Start) {
        let net = Arc::new(NetOf {
            mesh: self.mesh.clone(),
            node: Arc::new(Mutex::new(id)),
        });
        let profile = Profile::Custom(self.settings.clone());
        let mut options = Options::new(self.path(id));
        if let Some(origin) = self.simulated_since {
            let machine = self.machines.entry(id).or_insert_with(|| SimulatedMachine {
                disk: ScriptedDisk::new(id),
                clock: Arc::new(SimulatedClock {
                    origin,
                    error_seconds: AtomicI64::new(0),
                }),
            });
            machine.disk.process_exit();
            options.disk = Arc::new(machine.disk.clone());
            options.clock = machine.clock.clone();
            options.simulated = true;
        }
        let store = RaftStore::open(Options {
            start,
            net,
            profile,
            ..options
        })
        .await
        .unwrap();
        assert_eq!(store.node_id(), id);
        self.mesh.join(id, store.peer_routes());
        self.stores.insert(id, store);
    }

    pub fn ids(&self) -> Vec<u64> {
        self.stores.keys().copied().collect()
    }

    pub fn store(&self, id: u64) -> Arc<RaftStore> {
        self.stores[&id].clone()
    }

    /// Stops a node in an orderly way; its directory stays.
    pub async fn stop(&mut self, id: u64) {
        self.mesh.leave(id);
        let store = self.stores.remove(&id).unwrap();
        store.shutdown().await.unwrap();
    }

    pub async fn restart(&mut self, id: u64) {
        self.open(
            id,
            Start::Create {
                address: String::new(),
                name: String::new(),
            },
        )
        .await;
    }

    /// The node that a majority follows.
    pub async fn leader(&self) -> Arc<RaftStore> {
        let found = async {
            loop {
                for store in self.stores.values() {
                    let status = store.status();
                    let followers = self
                        .stores
                        .values()
                        .filter(|s| s.status().leader == Some(status.node))
                        .count();
                    if *store.leadership().borrow()
                        && followers * 2 > status.members.iter().filter(|m| m.voter).count()
                    {
                        return store.clone();
                    }
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(LONG, found).await.expect("a leader")
    }

    /// A node that does not lead.
    pub async fn follower(&self) -> Arc<RaftStore> {
        let leader = self.leader().await.node_id();
        self.stores
            .values()
            .find(|s| s.node_id() != leader)
            .unwrap()
            .clone()
    }

    /// Waits until a node has applied an entry.
    pub async fn applied(&self, id: u64, index: u64) {
        let store = self.store(id);
        let applied = async {
            while store.world().index() < index {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(LONG, applied)
            .await
            .unwrap_or_else(|_| {
                panic!(
                    "node {id} is at {}, not {index}: {:?}",
                    store.world().index(),
                    store.status()
                )
            });
    }

    pub async fn shutdown(mut self) {
        for id in self.ids() {
            self.stop(id).await;
        }
    }
}

use ikada_world::Replicator;
