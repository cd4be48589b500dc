//! What one node does with one external CA. It keeps the credential alive, runs the queue, and
//! stores the chain that signs. As the leader it also follows the root of that chain, and renews
//! the zone's intermediate.

mod prepare;
mod signer;

use crate::{
    ChainSource, ConfigError, ExternalCa, IssueError, Queue,
    client::{self, Client, NewIntermediate},
    queue::backoff_after,
};
use ikada_ca::external::External;
use ikada_model::{Mode, now};
use ikada_world::{Op, Replicator, World};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};
use tokio::{sync::Notify, time::Instant};

/// The CA is polled ten times in the life of a certificate, within these bounds.
const SHORTEST_POLL: Duration = Duration::from_secs(2);
const LONGEST_POLL: Duration = Duration::from_secs(30);
/// How often the leader looks whether the proxies have acknowledged a new root.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// The node that has the links.
pub struct Node {
    pub store: Arc<dyn Replicator>,
    /// The configured mode.
    pub mode: Mode,
    pub zone: String,
    /// A link signals here when [`Link::is_proven`] has changed.
    pub changed: Notify,
}

/// The link of a node to an external CA. A change of the CA's configuration or credential makes a
/// new one.
pub struct Link {
    pub external: External,
    /// The [`External::fingerprint`] that it was made with.
    pub fingerprint: [u8; 32],
    pub queue: Arc<Queue>,
    client: Result<Arc<Client>, ConfigError>,
    /// Why the last poll has failed.
    failure: Mutex<Option<String>>,
    is_proven: AtomicBool,
    wake: Notify,
}

/// What a link remembers between its rounds.
#[derive(Default)]
struct Memory {
    signer: signer::Knowledge,
    /// The receipt of the next root, and since when this leader knows it.
    told: Option<(String, Instant)>,
    usable: Option<String>,
    /// An intermediate that is signed and not stored yet.
    pending: Option<(NewIntermediate, SystemTime)>,
    poll: Attempts,
    probe: Attempts,
    prepare: Attempts,
}

/// The state of a job that is repeated after a failure.
#[derive(Default)]
struct Attempts {
    not_before: Option<Instant>,
    failures: u32,
    error: Option<String>,
}

impl Attempts {
    fn is_due(&self) -> bool {
        self.not_before.is_none_or(|at| at <= Instant::now())
    }

    /// A success says how long the job rests.
    fn record(&mut self, result: Result<Option<Duration>, IssueError>) {
        self.failures = if result.is_ok() {
            0
        } else {
            self.failures.saturating_add(1)
        };
        self.error = result.as_ref().err().map(ToString::to_string);
        self.not_before = result
            .unwrap_or_else(|error| Some(backoff_after(&error, self.failures)))
            .map(|pause| Instant::now() + pause);
    }
}

impl Link {
    /// It calls the CA only in [`Link::run`].
    pub fn new(world: &World, external: External) -> Link {
        let client = client::connect(world, &external);
        Link::with_client(world, external, client)
    }

    /// A link with another client than the one that the configuration describes.
    pub fn with_client(
        world: &World,
        external: External,
        client: Result<Arc<dyn ExternalCa>, ConfigError>,
    ) -> Link {
        let fingerprint = external.fingerprint(world);
        let failure = Mutex::new(client.as_ref().err().map(ConfigError::to_string));
        let timeout = external.backend.request_timeout();
        let client = client.map(|ca| Arc::new(Client::new(ca, timeout)));
        Link {
            external,
            fingerprint,
            queue: Arc::default(),
            client,
            failure,
            is_proven: AtomicBool::new(false),
            wake: Notify::new(),
        }
    }

    /// Why the CA fails this node now.
    pub fn failure(&self) -> Option<String> {
        self.poll_failure().or_else(|| self.queue.failure())
    }

    /// Why the CA has failed apart from the orders in the queue.
    pub fn poll_failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Whether this node has got a trial certificate from the new CA of a rotation.
    pub fn is_proven(&self) -> bool {
        self.is_proven.load(Ordering::Relaxed)
    }

    /// Makes it look at the world again.
    pub fn poke(&self) {
        self.wake.notify_one();
    }

    /// Runs until the future is dropped.
    pub async fn run(&self, node: &Node) {
        match &self.client {
            Ok(client) => drop(tokio::join!(
                self.queue.run(client.clone()),
                self.keep(node, client)
            )),
            Err(why) => tracing::warn!(
                mesh = self.external.mesh(),
                ca = self.external.name(),
                error = why.to_string(),
                "an external CA cannot be called"
            ),
        }
    }

    async fn keep(&self, node: &Node, client: &Client) {
        let mut memory = Memory::default();
        let mut leadership = node.store.leadership();
        let mut led = false;
        loop {
            let leads = *leadership.borrow_and_update();
            if std::mem::replace(&mut led, leads) != leads {
                memory = Memory::default();
            }
            let next = self.round(node, client, leads, &mut memory).await;
            tokio::select! {
                () = tokio::time::sleep_until(next) => {}
                () = self.wake.notified() => {}
                () = client.has_signed.notified() => {}
                Ok(()) = leadership.changed() => {}
            }
        }
    }

    /// Does what is due, and returns when to look again.
    async fn round(
        &self,
        node: &Node,
        client: &Client,
        leads: bool,
        memory: &mut Memory,
    ) -> Instant {
        let usable = self.external.usable_root(&node.store.world());
        if memory.usable != usable {
            memory.usable = usable;
            memory.prepare.not_before = None;
            self.queue.resume();
        }
        if memory.poll.is_due() {
            let result = self.poll(node, client, leads, memory).await;
            memory.poll.record(result.map(Some));
        }
        self.probe(node, client, leads, memory).await;
        let is_stored = self.store_signer(node, client, &mut memory.signer).await;

        // Former roots are dropped by their age, and an intermediate is renewed by its age.
        let trusts_clock = node.store.fitness().doubtful_clock.is_none();
        let is_following = leads && trusts_clock && self.follow_root(node, memory).await;
        if !trusts_clock {
            memory.prepare.not_before = Some(Instant::now() + SHORTEST_POLL);
        }
        if memory.prepare.is_due() {
            let result = self.prepare(node, client, leads, &mut memory.pending).await;
            memory.prepare.record(result);
        }
        let mesh = self.external.mesh();
        let name = self.external.name();
        let jobs = [&memory.prepare, &memory.poll, &memory.probe];
        let error = jobs.iter().find_map(|job| job.error.as_ref());
        let before = std::mem::replace(&mut *self.failure.lock(), error.cloned());
        match (before, error) {
            (None, Some(error)) => tracing::warn!(
                mesh,
                ca = name,
                error,
                "an external CA fails; proxies keep their certificates"
            ),
            (Some(_), None) => {
                tracing::info!(mesh, ca = name, "an external CA no longer fails");
                self.queue.resume();
            }
            _ => {}
        }
        let times = [
            memory.poll.not_before,
            memory.prepare.not_before,
            memory.probe.not_before,
            (is_following || !is_stored).then(|| Instant::now() + LOOK_AGAIN),
        ];
        times
            .into_iter()
            .flatten()
            .min()
            .unwrap_or_else(|| Instant::now() + LONGEST_POLL)
    }

    /// Renews the credential and reads the chain, as far as this node needs them. Returns the time
    /// until the next poll.
    async fn poll(
        &self,
        node: &Node,
        client: &Client,
        leads: bool,
        memory: &mut Memory,
    ) -> Result<Duration, IssueError> {
        let external = &self.external;
        let intermediate = self.external.backend.intermediate();
        let lifetime = external.lifetime(&node.store.world());
        let pause = (lifetime.min(intermediate.unwrap_or(lifetime)) / 10)
            .clamp(SHORTEST_POLL, LONGEST_POLL);
        let needs_credential = leads || (intermediate.is_none() && node.mode != Mode::Global);
        let alive = async {
            if needs_credential {
                client.within(client.ca.keep_alive()).await
            } else {
                Ok(None)
            }
        };
        // Vault shows its chain also when the credential has failed.
        let shown = async {
            if leads {
                client.shown_chain().await.map(Some)
            } else {
                Ok(None)
            }
        };
        let (alive, shown) = tokio::join!(alive, shown);
        match shown {
            Ok(Some(shown)) => memory.see(client, node.mode, shown),
            Ok(None) => {}
            // A mount needs no default issuer.
            Err(_) if client.ca.chain_source() == ChainSource::DefaultIssuer => {}
            Err(error) => return Err(error),
        }
        Ok(alive?.map_or(pause, |most| pause.min(most.max(LOOK_AGAIN))))
    }

    /// Takes one step towards the root that the CA has. Returns whether more are to come.
    async fn follow_root(&self, node: &Node, memory: &mut Memory) -> bool {
        let external = &self.external;
        let world = node.store.world();
        let mode = ikada_zone_state::zones::mode(node.mode, &world);
        let seen = memory.signer.root(external, &world);
        let Some(seen) = seen.filter(|_| external.keeps_roots(&world, mode)) else {
            return false;
        };
        let stored = external.roots(&world);
        let receipt = stored.as_ref().and_then(|roots| roots.receipt());
        memory
            .told
            .take_if(|(told, _)| Some(&*told) != receipt.as_ref());
        let waited = receipt
            .map(|receipt| {
                memory
                    .told
                    .get_or_insert((receipt, Instant::now()))
                    .1
                    .elapsed()
            })
            .unwrap_or_default();
        let roots = external.follow(&world, mode, &seen, waited, now());
        if stored.as_ref() == Some(&roots) {
            return roots.receipt().is_some();
        }
        if let Some(stored) = stored.filter(|stored| stored.current() != roots.current()) {
            let mesh = external.mesh();
            let name = external.name();
            let unaware = external.unaware(&world, mode, &stored);
            if unaware.count == 0 {
                tracing::info!(mesh, ca = name, "an external CA has a new root");
            } else {
                let count = unaware.count;
                let names = unaware.names.join(", ");
                tracing::warn!(
                    mesh,
                    ca = name,
                    count,
                    names,
                    "the new root of an external CA is used, although these have not acknowledged \
                     it"
                );
            }
        }
        let op = external.store_roots(&world, &roots);
        drop(world);
        // The next round tries again.
        drop(write(node, op).await);
        true
    }
}

async fn write(node: &Node, op: Op) -> Result<(), IssueError> {
    let written = node.store.propose_ops(vec![op]).await;
    written
        .map(drop)
        .map_err(|e| IssueError::Unavailable(format!("the answer of the CA cannot be stored: {e}")))
}
