//! A [`Replicator`] for tests. It applies commands to a world in memory, and fails or stalls when a
//! test tells it to.

use async_trait::async_trait;
use ikada_model::{Resource, now};
use ikada_world::{
    Applied, Author, ChangeSet, Command, Contact, EntryMeta, Fitness, MemberCapabilities, Op,
    ProposeError, Put, Rejection, Replicator, Stamp, World, versions::Retention,
};
use parking_lot::{Mutex, MutexGuard};
use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, broadcast, watch};

type Observer = Box<dyn Fn(&Command, &ChangeSet) + Send + Sync>;

/// How a [`FakeStore`] answers. A test changes it at any time through [`FakeStore::conditions`].
pub struct Conditions {
    /// Each of the next proposals fails with one of these errors, the last one first.
    pub failures: Vec<ProposeError>,
    /// Every proposal fails as unavailable. Reads still work.
    pub refuses_writes: bool,
    /// A command with more operations is too large.
    pub max_ops: usize,
    /// A command whose specs have more bytes is too large.
    pub max_bytes: usize,
    /// What the node knows of its leader. Linearizable reads fail unless the contact is recent.
    pub contact: Contact,
    /// The limits of the version history.
    pub retention: Retention,
    /// The members that cannot read everything. A command that one of them cannot read is rejected.
    pub members: MemberCapabilities,
}

/// The part of the store that a proposal keeps when its proposer has gone.
struct Machine {
    world: Mutex<Arc<World>>,
    changes: broadcast::Sender<Arc<ChangeSet>>,
    observer: OnceLock<Observer>,
}

impl Machine {
    fn apply(&self, command: &Command, stamp: Option<&Stamp>) -> (u64, Result<Applied, Rejection>) {
        let mut world = self.world.lock();
        let entry = EntryMeta {
            index: world.index() + 1,
            time: now(),
        };
        let (changes, outcome) = Arc::make_mut(&mut world).advance_stamped(entry, command, stamp);
        if let Some(observer) = self.observer.get() {
            observer(command, &changes);
        }
        // The lock is still held, so subscribers get the change sets in order.
        self.changes.send(Arc::new(changes)).ok();
        (entry.index, outcome)
    }
}

/// A cluster of one node that always leads, without a disk or a network.
pub struct FakeStore {
    quota: ikada_world::Quota,
    machine: Arc<Machine>,
    conditions: Mutex<Conditions>,
    fitness: Mutex<Fitness>,
    stall: Arc<RwLock<()>>,
    proposals: AtomicUsize,
    ids: AtomicU64,
    leader: watch::Sender<bool>,
}

impl FakeStore {
    /// An empty store.
    pub fn new() -> Arc<Self> {
        FakeStore::lagging_after(1024)
    }

    /// An empty store whose subscribers lag when more than this many change sets wait for them.
    pub fn lagging_after(change_sets: usize) -> Arc<Self> {
        let conditions = Conditions {
            failures: Vec::new(),
            refuses_writes: false,
            max_ops: usize::MAX,
            max_bytes: usize::MAX,
            contact: Contact::ALONE,
            retention: Retention::default(),
            members: MemberCapabilities::default(),
        };
        Arc::new(FakeStore {
            quota: ikada_world::Quota::unlimited(),
            machine: Arc::new(Machine {
                world: Mutex::new(Arc::new(World::empty())),
                changes: broadcast::channel(change_sets).0,
                observer: OnceLock::new(),
            }),
            conditions: Mutex::new(conditions),
            fitness: Mutex::default(),
            stall: Arc::default(),
            proposals: AtomicUsize::new(0),
            ids: AtomicU64::new(1),
            leader: watch::channel(true).0,
        })
    }

    /// Applies operations at once under any conditions, and returns the index of their entry. They
    /// do not enter the version history.
    ///
    /// # Panics
    /// A precondition fails.
    pub fn apply(&self, ops: Vec<Op>) -> u64 {
        let (index, outcome) = self.machine.apply(
            &Command {
                id: self.new_id(),
                ops,
            },
            None,
        );
        outcome.expect("the preconditions hold");
        index
    }

    /// Stores resources as they are, with their status and their times.
    pub async fn preload(&self, resources: Vec<Resource>) {
        let ops = resources.into_iter().map(|r| {
            let times = Some((r.creation_time, r.modification_time));
            Op::Put(Put {
                status: Some(r.status),
                times,
                ..Put::new(r.key, r.labels.clone(), r.spec)
            })
        });
        self.propose(Command {
            id: self.new_id(),
            ops: ops.collect(),
        })
        .await
        .expect("a preload has no preconditions");
    }

    /// The conditions, locked.
    pub fn conditions(&self) -> MutexGuard<'_, Conditions> {
        self.conditions.lock()
    }

    /// Sets the node's verdict on itself. Reads and writes do not depend on it.
    pub fn set_fitness(&self, fitness: Fitness) {
        *self.fitness.lock() = fitness;
    }

    /// Keeps proposals from being applied until the guard is dropped.
    pub async fn stall(&self) -> OwnedRwLockWriteGuard<()> {
        self.stall.clone().write_owned().await
    }

    /// The number of proposals that were accepted so far, stalled ones included.
    pub fn proposals(&self) -> usize {
        self.proposals.load(Ordering::Relaxed)
    }

    /// The number of subscribers to change sets.
    pub fn subscribers(&self) -> usize {
        self.machine.changes.receiver_count()
    }

    /// Calls `observer` for each applied command before its proposer gets the answer. It must not
    /// call the store.
    pub fn observe(&self, observer: impl Fn(&Command, &ChangeSet) + Send + Sync + 'static) {
        assert!(
            self.machine.observer.set(Box::new(observer)).is_ok(),
            "a store has one observer"
        );
    }

    fn accept(&self, command: &Command) -> Result<Retention, ProposeError> {
        let world = self.world();
        let mut conditions = self.conditions();
        conditions
            .members
            .check(&world, &command.ops)
            .map_err(ProposeError::Unreadable)?;
        let size: usize = command
            .ops
            .iter()
            .map(|op| {
                if let Op::Put(put) = op {
                    put.spec.text().len()
                } else {
                    0
                }
            })
            .sum();
        match conditions.failures.pop() {
            Some(error) => Err(error),
            None if conditions.refuses_writes => {
                Err(ProposeError::Unavailable("the test refuses writes".into()))
            }
            None if command.ops.len() > conditions.max_ops => Err(ProposeError::TooLarge {
                size: command.ops.len(),
                limit: conditions.max_ops,
            }),
            None if size > conditions.max_bytes => Err(ProposeError::TooLarge {
                size,
                limit: conditions.max_bytes,
            }),
            None => Ok(conditions.retention),
        }
    }

    async fn write(
        &self,
        command: Command,
        author: Option<Author>,
    ) -> Result<Applied, ProposeError> {
        let stamp = Stamp {
            author: author.map(Arc::new),
            retention: self.accept(&command)?,
            ..Stamp::default()
        };
        self.proposals.fetch_add(1, Ordering::Relaxed);
        // As with Raft, other tasks run before the command is applied, and it is applied also if
        // its proposer has gone.
        let machine = self.machine.clone();
        let stall = self.stall.clone();
        let applied = tokio::spawn(async move {
            drop(stall.read().await);
            machine.apply(&command, Some(&stamp)).1
        });
        applied
            .await
            .expect("applying a command does not panic")
            .map_err(ProposeError::Rejected)
    }
}

#[async_trait]
impl Replicator for FakeStore {
    async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        self.write(command, None).await
    }
    async fn propose_as(&self, command: Command, author: Author) -> Result<Applied, ProposeError> {
        self.write(command, Some(author)).await
    }
    fn quota(&self) -> &ikada_world::Quota {
        &self.quota
    }
    fn world(&self) -> Arc<World> {
        self.machine.world.lock().clone()
    }
    async fn linearizable(&self) -> Result<Arc<World>, ProposeError> {
        if !self.contact().is_recent() {
            return Err(ProposeError::Unavailable("no majority".into()));
        }
        Ok(self.world())
    }
    fn member_capabilities(&self) -> MemberCapabilities {
        self.conditions().members.clone()
    }
    fn contact(&self) -> Contact {
        self.conditions().contact
    }
    fn fitness(&self) -> Fitness {
        self.fitness.lock().clone()
    }
    fn subscribe(&self) -> broadcast::Receiver<Arc<ChangeSet>> {
        self.machine.changes.subscribe()
    }
    fn leadership(&self) -> watch::Receiver<bool> {
        self.leader.subscribe()
    }
    fn new_id(&self) -> [u8; 16] {
        let mut id = [0xee; 16];
        id[..8].copy_from_slice(&self.ids.fetch_add(1, Ordering::Relaxed).to_le_bytes());
        id
    }
}
