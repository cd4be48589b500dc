//! Keeps one catalogue current for each edition that the proxies of a mesh use.

use super::{
    Turn,
    members::{Members, PushUrgency},
    pace::{Crowd, PushPace},
};
use crate::{
    Proxies, Proxy, ProxyId,
    configure::{deferred::Schedule, queue::Changed, reconcile::Inputs},
};
use ikada_envoy::{
    Settings,
    catalogue::{Builder, Catalogue, Changes, Edition},
};
use ikada_first_use::catalogue::Page;
use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

/// The pause after a new builder has panicked.
const RETRY: Duration = Duration::from_secs(5);
/// How long a catalogue outlives its last member, so that returning proxies wait for no build.
const KEEP_UNUSED: Duration = Duration::from_secs(300);
/// The most catalogues without members in a mesh. Proxies choose their editions.
const MAX_UNUSED: usize = 4;

enum Build {
    Current(Box<Builder>),
    /// Its proxies fail to be generated, and so keep their configuration.
    Panicked {
        retry_at: Instant,
    },
}

fn log_panic(edition: &Edition) {
    tracing::error!(
        ?edition,
        "building a catalogue panicked; this is a defect, please report it with the log"
    );
}

impl Proxies {
    fn follow_world(&self, builder: &mut Builder, mesh: &str, inputs: &Inputs) -> Changes {
        let _span =
            tracing::debug_span!("catalogue", mesh, revision = inputs.world.index()).entered();
        #[cfg(test)]
        {
            let hook = self.configure.before_follow.lock().clone();
            hook.iter().for_each(|hook| hook(mesh));
        }
        builder.follow(&inputs.world, &inputs.settings)
    }
}

impl Build {
    fn new(proxies: &Proxies, edition: &Edition, inputs: &Inputs) -> Build {
        let built = catch_unwind(AssertUnwindSafe(|| {
            let mut builder = Builder::new(edition.clone());
            proxies.follow_world(&mut builder, edition.mesh(), inputs);
            Build::Current(Box::new(builder))
        }));
        built.unwrap_or_else(|_| {
            log_panic(edition);
            Build::Panicked {
                retry_at: Instant::now() + RETRY,
            }
        })
    }

    fn catalogue(&self) -> Option<Arc<Catalogue>> {
        match self {
            Build::Current(builder) => Some(builder.catalogue()),
            Build::Panicked { .. } => None,
        }
    }
}

/// The catalogues of one mesh, and their proxies.
pub(crate) struct MeshCatalogues {
    proxies: Arc<Proxies>,
    mesh: Arc<str>,
    /// Each member holds the key of its edition.
    editions: BTreeMap<Arc<Edition>, Build>,
    /// When each edition without members is dropped.
    unused: BTreeMap<Edition, tokio::time::Instant>,
    members: Members,
    /// The index of the world that the catalogues have followed last.
    index: u64,
    settings: Arc<Settings>,
    schedule: Schedule,
    pace: PushPace,
    /// Whether a crowd has slowed the last batch. That takes the place of the pause after it.
    is_batch_slowed: bool,
    /// The last finished batch has covered this revision.
    delivered: u64,
    /// What the catalogues have added to the metric of their size.
    bytes: usize,
}

impl MeshCatalogues {
    pub(super) fn new(proxies: Arc<Proxies>, mesh: Arc<str>, inputs: &Inputs) -> MeshCatalogues {
        let index = inputs.world.index();
        proxies.configure.deferred_pages.set_followed(&mesh, index);
        MeshCatalogues {
            proxies,
            mesh,
            editions: BTreeMap::new(),
            unused: BTreeMap::new(),
            members: Members::default(),
            index,
            settings: inputs.settings.clone(),
            schedule: Schedule::default(),
            pace: PushPace::default(),
            is_batch_slowed: false,
            delivered: index,
            bytes: 0,
        }
    }

    /// When a catalogue is built again after a panic.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        let times = self.editions.values().filter_map(|build| match build {
            Build::Current(_) => None,
            Build::Panicked { retry_at } => Some(*retry_at),
        });
        times.min()
    }

    pub(crate) fn is_stale(&self, inputs: &Inputs) -> bool {
        self.index != inputs.world.index()
            || !Arc::ptr_eq(&self.settings, &inputs.settings)
            || self.retry_at().is_some_and(|at| at <= Instant::now())
    }

    /// Follows these inputs, and lines up the affected proxies. It can take seconds.
    pub(crate) fn follow(&mut self, inputs: &Inputs) {
        let revisions = self.index + 1..=inputs.world.index();
        let mut has_changed = false;
        for (edition, build) in &mut self.editions {
            let followed = match build {
                Build::Current(builder) => catch_unwind(AssertUnwindSafe(|| {
                    let changes = self.proxies.follow_world(builder, &self.mesh, inputs);
                    let is_small = self.members.count() <= self.proxies.options.small_mesh;
                    if is_small && !changes.pressing.is_empty() {
                        self.schedule.hurry();
                    }
                    (!changes.is_empty())
                        .then(|| self.members.affect(edition, &changes, &inputs.world))
                }))
                .inspect_err(|_| log_panic(edition))
                .ok(),
                Build::Panicked { retry_at } if *retry_at <= Instant::now() => None,
                // Any of these revisions may be one that its proxies lack.
                Build::Panicked { .. } => Some(Some(Vec::new())),
            };
            let affected = followed.unwrap_or_else(|| {
                *build = Build::new(&self.proxies, edition, inputs);
                Some(self.members.outdate(edition))
            });
            if let Some(affected) = affected {
                has_changed = true;
                self.proxies.planned_late(&self.mesh, &revisions, &affected);
            }
        }
        if has_changed {
            self.schedule.gather(self.proxies.options.batch_interval);
            self.weigh();
        }
        let deferred = &self.proxies.configure.deferred_pages;
        if has_changed && !revisions.is_empty() {
            deferred.add(&self.mesh, revisions);
        }
        self.index = inputs.world.index();
        self.settings = inputs.settings.clone();
        deferred.set_followed(&self.mesh, self.index);
    }

    fn weigh(&mut self) {
        let catalogues = self.editions.values().filter_map(Build::catalogue);
        let bytes = catalogues.map(|catalogue| catalogue.size()).sum();
        let total = &self.proxies.configure.catalogue_bytes;
        total.fetch_add(bytes, Ordering::Relaxed);
        total.fetch_sub(std::mem::replace(&mut self.bytes, bytes), Ordering::Relaxed);
    }

    /// Makes a proxy a member of an edition, whose catalogue is built for its first member. Returns
    /// `None` if the builder has panicked.
    pub(super) fn join(
        &mut self,
        proxy: &Proxy,
        edition: &Edition,
        turn: &Turn,
        inputs: &Inputs,
    ) -> Option<Arc<Catalogue>> {
        if !self.editions.contains_key(edition) {
            let build = Build::new(&self.proxies, edition, inputs);
            self.editions.insert(Arc::new(edition.clone()), build);
            self.weigh();
        }
        let (edition, build) = self.editions.get_key_value(edition)?;
        self.members.serve(proxy, edition.clone(), turn);
        build.catalogue()
    }

    /// Returns the catalogue of a member for a push.
    pub(super) fn serve(&mut self, proxy: &Proxy, turn: &Turn) -> Option<Arc<Catalogue>> {
        let edition = self.members.edition_of(proxy)?;
        let catalogue = self.editions.get(&edition)?.catalogue()?;
        self.members.serve(proxy, edition, turn);
        Some(catalogue)
    }

    /// Returns the pages with further instances for a member, if those can go ahead of the others.
    pub(super) fn take_gained_pages(&mut self, proxy: &Proxy) -> Option<Vec<Arc<Page>>> {
        let edition = self.members.edition_of(proxy)?;
        let catalogue = self.editions.get(&edition)?.catalogue()?;
        let names = self.members.take_gained_pages(proxy)?;

        let pages = catalogue.pages().iter();
        let gained = pages.filter(|page| names.contains(page.name()));
        Some(gained.cloned().collect())
    }

    pub(super) fn leave(&mut self, proxy: &Proxy) {
        self.members.remove(proxy.stream_id);
    }

    /// When the next catalogue without members is dropped.
    pub(super) fn expires_at(&self) -> Option<Instant> {
        self.unused.values().min().map(|at| at.into_std())
    }

    /// Forgets these streams and the expired editions. Returns whether any edition is left.
    pub(super) fn prune(&mut self, closed: Vec<u64>) -> bool {
        closed
            .into_iter()
            .for_each(|stream| self.members.remove(stream));

        let now = tokio::time::Instant::now();
        let before = std::mem::take(&mut self.unused);
        let mut unused = Vec::new();
        for edition in self.editions.keys() {
            if Arc::strong_count(edition) == 1 {
                let expiry = before.get(&**edition).copied().unwrap_or(now + KEEP_UNUSED);
                unused.push((expiry, Edition::clone(edition)));
            }
        }
        unused.sort_unstable();

        for (expiry, edition) in unused.into_iter().rev() {
            if expiry > now && self.unused.len() < MAX_UNUSED {
                self.unused.insert(edition, expiry);
                continue;
            }
            let build = self.editions.remove(&edition);
            // Freeing a large catalogue takes too long for a thread that serves streams.
            tokio::task::spawn_blocking(move || drop(build));
            self.weigh();
        }
        !self.editions.is_empty()
    }

    /// When [`MeshCatalogues::next_pushes`] has work next.
    pub(super) fn push_due(&self, now: Instant) -> Option<Instant> {
        let crowd = self.crowd();
        let waiting = self
            .waiting(crowd)
            .map(|urgency| self.pace.due(urgency, crowd, now));

        let awaited = self.proxies.configure.deferred_pages.awaited(&self.mesh);
        let next_batch = if self.members.is_in_batch() {
            None
        } else {
            self.schedule.due(awaited)
        };
        waiting.chain(next_batch).min()
    }

    /// The urgencies with waiting proxies. Without a crowd no page has to go ahead of the others.
    fn waiting(&self, crowd: Option<Crowd>) -> impl Iterator<Item = PushUrgency> {
        PushUrgency::ALL.into_iter().filter(move |urgency| {
            self.members.are_waiting(*urgency)
                && (crowd.is_some() || *urgency != PushUrgency::Instances)
        })
    }

    /// Pushes pause only while many proxies arrive, and nobody waits for their revision.
    fn crowd(&self) -> Option<Crowd> {
        let arrivals = &self.proxies.connect.arrivals;
        let is_awaited = self.proxies.configure.deferred_pages.awaited(&self.mesh) > self.delivered;
        (!is_awaited && arrivals.is_crowded()).then(|| Crowd {
            longest_wait: arrivals.longest_wait(),
            members: self.members.count(),
        })
    }

    /// Begins a batch if one is due, and takes about `count` waiting proxies.
    pub(super) fn next_pushes(&mut self, count: usize, now: Instant) -> Vec<(ProxyId, Changed)> {
        let crowd = self.crowd();
        self.follow_batch(crowd.is_some(), now);

        let is_due = |urgency: &PushUrgency| self.pace.due(*urgency, crowd, now) <= now;
        let due: Vec<_> = self.waiting(crowd).filter(is_due).collect();

        // Each urgency leaves half of its room to the lower ones.
        let mut taken = Vec::new();
        for (position, urgency) in due.iter().enumerate() {
            let room = count.saturating_sub(taken.len()).max(1);
            let is_last = position + 1 == due.len();
            let share = if is_last { room } else { room.div_ceil(2) };
            let next = self.members.take(*urgency, share);

            let share_of_circle = next.len() as f64 / self.members.count().max(1) as f64;
            self.pace.record(*urgency, crowd, share_of_circle, now);
            let what = match urgency {
                PushUrgency::Instances => Changed::GainedPages,
                PushUrgency::Prompt | PushUrgency::Deferrable => Changed::Pages,
            };
            taken.extend(next.into_iter().map(|id| (id, what)));
        }

        if !self.members.is_in_batch() {
            self.delivered = self.delivered.max(self.schedule.covered);
        }
        taken
    }

    /// Begins a batch if one is due, and sets the pause after the present one.
    fn follow_batch(&mut self, is_crowded: bool, now: Instant) {
        let deferred = &self.proxies.configure.deferred_pages;
        if self.members.is_in_batch() {
            self.is_batch_slowed |= is_crowded;
            if self.is_batch_slowed {
                self.schedule.skip_pause();
            } else {
                self.schedule.lasted(now);
                self.schedule.pace(self.members.count());
            }
        } else if self.schedule.begin(deferred, &self.mesh, now) {
            self.members.begin_batch();
            self.is_batch_slowed = is_crowded;
        }
    }
}
