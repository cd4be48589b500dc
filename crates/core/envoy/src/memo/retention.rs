//! Decides what the caches keep: what the latest generation of some proxy has used.
//!
//! - A sweep removes the entries whose lease nobody holds. It runs when enough new bytes were
//!   stored for each entry that it visits, so its cost is a fixed share of making them.
//! - [`Memo::tidy`] also drops what has become outdated while no proxy was regenerated.
//! - Above the budget, the proxies that were generated longest ago lose their leases.

use super::{
    HashMap, Memo,
    leases::{self, Uses},
    lock,
    table::{Cache, Recent},
    weight,
};
use crate::context::Settings;
use ikada_model::Key;
use ikada_world::World;
use std::sync::{
    Arc, Mutex, TryLockError,
    atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

/// The budget of all caches is this many times the bytes of `xdsServer.generationBudget`.
const GENERATION_BUDGETS: usize = 8;
/// This many bytes are stored between two sweeps, and [`SWEEP_BYTES_PER_ENTRY`] for each entry.
const SWEEP_BYTES: usize = 1 << 20;
const SWEEP_BYTES_PER_ENTRY: usize = 64;
/// Generation itself sweeps if the sweeper has fallen this many bytes behind.
const MAX_BACKLOG: usize = 32 << 20;
/// A removed entry releases those that it was made from. No such chain is longer than this.
const MAX_PASSES: usize = 8;
/// Above the budget, the proxies lose their leases in this many steps at most.
const EVICTION_STEPS: usize = 8;

/// The size of one cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheSize {
    /// Its label in the metrics.
    pub name: &'static str,
    /// The number of its keys.
    pub entries: usize,
    /// The estimated memory of its keys and values.
    pub bytes: usize,
}

/// The bytes of all caches together.
#[derive(Default)]
pub(super) struct Account {
    bytes: AtomicUsize,
    /// The bytes stored since the last sweep. What they replace is not subtracted, because an
    /// unused key may keep it alive until the next sweep.
    stored: AtomicUsize,
    /// The number of entries after the last sweep.
    entries: AtomicUsize,
    /// An entry, a lease or an input has changed since [`Memo::tidy`] last began.
    has_changed: AtomicBool,
}

impl Account {
    /// Notes a change of something that had `before` bytes.
    pub(super) fn resize(&self, before: usize, after: usize) {
        // The addition wraps, so it subtracts if the size has fallen.
        self.bytes.fetch_add(after.wrapping_sub(before), Relaxed);
    }

    /// Notes a new value, which brings the next sweep closer.
    pub(super) fn note_stored(&self, bytes: usize) {
        self.stored.fetch_add(bytes, Relaxed);
        self.note_change();
    }

    /// Makes the next [`Memo::tidy`] look at the entries.
    pub(super) fn note_change(&self) {
        self.has_changed.store(true, Relaxed);
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// The bytes that were stored after a sweep had become due.
    fn backlog(&self) -> usize {
        let due_at = SWEEP_BYTES + SWEEP_BYTES_PER_ENTRY * self.entries.load(Relaxed);
        self.stored.load(Relaxed).saturating_sub(due_at)
    }
}

/// What the latest generation of a proxy has used.
struct User {
    uses: Uses,
    /// A later generation has a higher number.
    generation: u64,
}

impl User {
    fn bytes(&self) -> usize {
        2 * size_of::<(Key, User)>() + weight::of_slice(&self.uses)
    }
}

#[derive(Default)]
struct Users {
    by_proxy: HashMap<Key, User>,
    generations: u64,
}

/// The caches of a [`Memo`], and the proxies that use them.
#[derive(Default)]
pub(super) struct Retention {
    pub(super) account: Account,
    /// They are in the order of their first lookups, so most come before those that they use.
    caches: Mutex<Vec<Arc<dyn Cache>>>,
    users: Mutex<Users>,
    /// One thread sweeps at a time, and no generation waits for its turn.
    sweeping: Mutex<()>,
    wake_sweeper: Option<Box<dyn Fn() + Send + Sync>>,
}

impl Retention {
    pub(super) fn register(&self, cache: Arc<dyn Cache>) {
        lock(&self.caches).push(cache);
    }

    fn caches(&self) -> Vec<Arc<dyn Cache>> {
        lock(&self.caches).clone()
    }

    fn set_uses(&self, proxy: &Key, uses: Uses) {
        let mut users = lock(&self.users);
        users.generations += 1;
        let generation = users.generations;
        let user = User { uses, generation };
        let bytes = user.bytes();
        let previous = users.by_proxy.insert(proxy.clone(), user);
        self.account
            .resize(previous.as_ref().map_or(0, User::bytes), bytes);
        self.account.note_change();
        drop(users);
    }

    /// Ends the leases of a proxy.
    pub(super) fn release(&self, proxy: &Key) {
        let removed = lock(&self.users).by_proxy.remove(proxy);
        if let Some(user) = removed {
            self.account.resize(user.bytes(), 0);
            self.account.note_change();
        }
    }

    /// The proxies, each with the number of its latest generation.
    fn proxies(&self) -> Vec<(u64, Key)> {
        let users = lock(&self.users);
        let all = users.by_proxy.iter();
        all.map(|(proxy, user)| (user.generation, proxy.clone()))
            .collect()
    }

    fn drop_unused(&self, recent: Recent) -> usize {
        let caches = self.caches();
        caches
            .iter()
            .map(|cache| cache.drop_unused(&self.account, recent))
            .sum()
    }

    fn drop_all_unused(&self) {
        for _ in 0..MAX_PASSES {
            if self.drop_unused(Recent::Drop) == 0 {
                break;
            }
        }
    }

    /// Evicts whole proxies, because the eviction of an entry that others contain frees nothing.
    fn evict(&self, budget: usize) {
        self.drop_all_unused();
        let mut proxies = self.proxies();
        proxies.sort_unstable_by_key(|(generation, _)| *generation);
        for oldest in proxies.chunks(proxies.len().div_ceil(EVICTION_STEPS).max(1)) {
            if self.account.bytes() <= budget - budget / EVICTION_STEPS {
                break;
            }
            oldest.iter().for_each(|(_, proxy)| self.release(proxy));
            self.drop_all_unused();
        }
    }

    /// Enforces the budget, and sets when the next sweep is due.
    fn end_sweep(&self, budget: usize) {
        if self.account.bytes() > budget {
            self.evict(budget);
        }
        let entries: usize = self.caches().iter().map(|cache| cache.size().entries).sum();
        self.account.entries.store(entries, Relaxed);
        self.account.stored.store(0, Relaxed);
    }
}

impl Memo {
    /// A memo whose sweeps delay no generation. `wake` makes another thread call [`Memo::sweep`].
    pub fn with_sweeper(wake: impl Fn() + Send + Sync + 'static) -> Memo {
        let mut memo = Memo::default();
        memo.retention.wake_sweeper = Some(Box::new(wake));
        memo
    }

    /// The bytes that all caches may take together under these settings.
    pub fn budget(settings: &Settings) -> usize {
        settings.budget.bytes.saturating_mul(GENERATION_BUDGETS)
    }

    /// Does the whole generation of a proxy. What it looks up stays cached, and what only the
    /// proxy's previous generation has used does not.
    pub(crate) fn for_proxy<T>(&self, proxy: &Key, generate: impl FnOnce() -> T) -> T {
        // A generation that falls back to another form is still one generation.
        if leases::is_recording() {
            return generate();
        }
        let (result, uses) = leases::record(generate);
        self.retention.set_uses(proxy, uses.into());
        self.sweep_if_due();
        result
    }

    pub(super) fn sweep_if_due(&self) {
        match (
            self.retention.account.backlog(),
            &self.retention.wake_sweeper,
        ) {
            (1..MAX_BACKLOG, Some(wake)) => wake(),
            _ => self.sweep(),
        }
    }

    /// Removes unused entries and enforces the budget, if a sweep is due.
    pub fn sweep(&self) {
        if self.retention.account.backlog() == 0 {
            return;
        }
        let turn = self.retention.sweeping.try_lock();
        if !matches!(turn, Err(TryLockError::WouldBlock)) {
            self.retention.drop_unused(Recent::Spare);
            self.retention.end_sweep(self.current_budget());
        }
    }

    pub(super) fn sweep_if_over_budget(&self) {
        let account = &self.retention.account;
        if account.backlog() > 0 && account.bytes() > self.current_budget() {
            self.sweep_if_due();
        }
    }

    fn current_budget(&self) -> usize {
        Memo::budget(self.clock().settings())
    }

    /// Drops what is outdated in this world, and what no connected proxy uses. It visits every
    /// entry if anything has changed, so call it from a timer and not for each change.
    pub fn tidy(&self, world: &World, settings: &Settings, is_connected: impl Fn(&Key) -> bool) {
        let retention = &self.retention;
        let account = &retention.account;
        if account.bytes() == 0 {
            return;
        }
        let tick = self.see(world, settings);
        for (_, proxy) in retention.proxies() {
            if !is_connected(&proxy) {
                retention.release(&proxy);
            }
        }
        if !account.has_changed.swap(false, Relaxed) {
            return;
        }
        let _turn = lock(&retention.sweeping);
        for cache in retention.caches() {
            cache.drop_unused(account, Recent::Drop);
            cache.drop_superseded(account, world, tick);
            cache.drop_outdated(account, &self.clock, tick);
        }
        retention.drop_all_unused();
        retention.end_sweep(Memo::budget(settings));
    }

    /// The estimated memory of all caches.
    pub(crate) fn bytes(&self) -> usize {
        self.retention.account.bytes()
    }

    /// The size of each cache that has been used, by name.
    pub fn sizes(&self) -> Vec<CacheSize> {
        let caches = self.retention.caches();
        let mut sizes: Vec<CacheSize> = caches.iter().map(|cache| cache.size()).collect();
        sizes.push(self.clock().size());
        let users = lock(&self.retention.users);
        sizes.push(CacheSize {
            name: "proxies",
            entries: users.by_proxy.len(),
            bytes: users.by_proxy.values().map(User::bytes).sum(),
        });
        drop(users);
        sizes.sort_unstable_by_key(|size| size.name);
        // A generic key has a table for each of its types.
        sizes.dedup_by(|next, first| {
            let is_same = next.name == first.name;
            if is_same {
                first.entries += next.entries;
                first.bytes += next.bytes;
            }
            is_same
        });
        sizes
    }
}
