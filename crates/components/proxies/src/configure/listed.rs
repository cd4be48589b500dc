//! Keeps the listed addresses of each mesh current, and tells its streams of their changes.
//!
//! A task follows the world at once, so a new stream always gets the newest pages. The other
//! streams are notified in groups, at a pace that depends only on the number of proxies. So any
//! number of changes costs each stream one response for each circle through the groups.

use super::{deferred::Deferred, plan};
use crate::{Proxies, Proxy};
use ikada_envoy::listed::{ListedTable, OutdatedRows};
use ikada_first_use::listed::{FEATURE, ListedPages};
use ikada_world::{ChangeSet, World};
use ikada_xds::ListedFeed;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::{
        Notify,
        broadcast::{Receiver, error::RecvError},
        watch,
    },
    time::{Instant, sleep, sleep_until},
};

/// The streams of one group are woken together, and a denial may have to wait behind them.
const GROUPS: usize = 32;
/// A circle takes this long for each proxy of the node, which is 3 s among 10,000.
const CIRCLE_PER_PROXY: Duration = Duration::from_micros(300);
/// It takes this many times as long while many proxies arrive. Each of those is a change.
const CROWDED_FACTOR: u32 = 4;
/// That factor never stretches it beyond this, so that a new address works within 5 s.
const LONGEST_CROWDED_CIRCLE: Duration = Duration::from_secs(4);
/// The shortest time between the starts of two circles. A sidecar rewrites its lists each time.
const SHORTEST_CIRCLE: Duration = Duration::from_millis(250);
/// After the pages have changed, further changes are merged for this many times as long as that
/// took.
const MERGE_FACTOR: u32 = 4;

#[derive(Default)]
pub(crate) struct ListedMeshes {
    /// The meshes that have a task.
    all: Mutex<HashMap<Arc<str>, Arc<ListedMesh>>>,
    /// The revisions that have changed an instance, with or without its rows. Whoever waits for the
    /// version of a Dataplane then also waits for the rows of its earlier versions.
    revisions: Deferred,
}

#[derive(Clone, Copy, Default)]
struct ListedProgress {
    /// The index of the last world that the task has followed.
    followed: u64,
    /// The revision of the pages in that world.
    changed: u64,
}

struct ListedMesh {
    name: Arc<str>,
    groups: [watch::Sender<Option<Arc<ListedPages>>>; GROUPS],
    /// Asks for another circle.
    changed: Notify,
    progress: Mutex<ListedProgress>,
}

impl ListedMesh {
    fn has_streams(&self) -> bool {
        self.groups.iter().any(|group| !group.is_closed())
    }

    /// Only the first pages wake the streams, because their Envoys wait for those.
    fn publish(&self, pages: ListedPages) {
        self.progress.lock().changed = pages.revision;

        let pages = Arc::new(pages);
        for group in &self.groups {
            group.send_if_modified(|current| current.replace(pages.clone()).is_none());
        }
        self.changed.notify_one();
    }

    async fn notify_streams(&self, proxies: &Weak<Proxies>) {
        loop {
            self.changed.notified().await;
            let Some(circle) = proxies.upgrade().map(|it| it.listed_circle()) else {
                return;
            };

            let began = Instant::now();
            for (position, group) in (0..).zip(&self.groups) {
                if !group.is_closed() {
                    sleep_until(began + circle * position / GROUPS as u32).await;
                    group.send_modify(|_| {});
                }
            }
            sleep_until(began + circle.max(SHORTEST_CIRCLE)).await;
        }
    }

    /// Ends at the first change that finds no stream.
    async fn follow_world(&self, proxies: &Weak<Proxies>, mut bus: Receiver<Arc<ChangeSet>>) {
        let Some(zone) = proxies.upgrade().map(|it| it.options.zone.clone()) else {
            return;
        };
        let table = Arc::new(Mutex::new(ListedTable::new(self.name.clone(), zone)));

        while let Some(proxies) = proxies.upgrade().filter(|it| it.keeps_listing(self)) {
            // The next world has the changes that the bus has gathered.
            bus = bus.resubscribe();
            let world = proxies.store.world();
            let began = Instant::now();
            let revisions = &proxies.configure.listed.revisions;

            let mut has_changed = false;
            let outdated = table.lock().compare(&world);
            if let Some(outdated) = outdated {
                if let Some(pages) = self.update(&table, &world, outdated).await {
                    self.publish(pages);
                    has_changed = true;
                }
                let first = self.progress.lock().followed + 1;
                revisions.add(&self.name, first..=world.index());
            }
            self.progress.lock().followed = world.index();
            revisions.set_followed(&self.name, world.index());
            drop((proxies, world));

            if has_changed {
                sleep((began.elapsed() * MERGE_FACTOR).min(SHORTEST_CIRCLE)).await;
            }
            if matches!(bus.recv().await, Err(RecvError::Closed)) {
                return;
            }
        }
    }

    /// Returns the pages if they have changed. After a failure the sidecars keep what they have,
    /// and the next change tries again.
    async fn update(
        &self,
        table: &Arc<Mutex<ListedTable>>,
        world: &Arc<World>,
        outdated: OutdatedRows,
    ) -> Option<ListedPages> {
        let own_table = table.clone();
        let world = world.clone();
        let update = move || own_table.lock().update(&world, outdated);
        let error = match tokio::task::spawn_blocking(update).await {
            Ok(Ok(pages)) => return pages,
            Ok(Err(error)) => error.to_string(),
            Err(error) if error.is_cancelled() => return None,
            Err(error) => error.to_string(),
        };
        table.lock().reset();
        tracing::error!(
            mesh = %self.name,
            error,
            "cannot list the addresses of a mesh; this is a defect, please report it with the log"
        );
        None
    }
}

impl Proxies {
    /// Subscribes a proxy to the listed addresses of its mesh, if it calls by address.
    pub(crate) fn subscribe_to_listed(self: &Arc<Self>, proxy: &Proxy) -> Option<ListedFeed> {
        if !proxy.metadata().has_feature(FEATURE) {
            return None;
        }
        proxy.sync.lock().listed_revision = Some(0);

        let mut meshes = self.configure.listed.all.lock();
        let mesh = meshes
            .entry(proxy.id.mesh.clone())
            .or_insert_with_key(|name| self.start_listing(name));
        let group = mesh.groups.get(proxy.stream_id as usize % GROUPS)?;
        Some(group.subscribe())
    }

    fn start_listing(self: &Arc<Self>, name: &Arc<str>) -> Arc<ListedMesh> {
        let mesh = Arc::new(ListedMesh {
            name: name.clone(),
            groups: std::array::from_fn(|_| watch::Sender::default()),
            changed: Notify::new(),
            progress: Mutex::default(),
        });
        self.configure.listed.revisions.set_followed(name, 0);

        let served = mesh.clone();
        let proxies = Arc::downgrade(self);
        let bus = self.store.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                () = served.follow_world(&proxies, bus) => {}
                () = served.notify_streams(&proxies) => {}
            }
        });
        mesh
    }

    /// Forgets a mesh that has no stream, and returns false then.
    fn keeps_listing(&self, mesh: &ListedMesh) -> bool {
        let mut meshes = self.configure.listed.all.lock();
        let has_streams = mesh.has_streams();
        if !has_streams {
            meshes.remove(&mesh.name);
            self.configure.listed.revisions.remove(&mesh.name);
        }
        has_streams
    }

    /// For each mesh, the revision of the pages that its proxies need in order to have `revision`.
    pub(super) fn needed_addresses(
        &self,
        revision: u64,
        or_earlier: bool,
    ) -> HashMap<Arc<str>, u64> {
        // An entry that changes nothing wakes no task.
        let world = self.store.world();
        let revision = if world.index() < revision {
            revision
        } else {
            revision.min(plan::changed(&world))
        };

        let listed = &self.configure.listed;
        let mut needed = listed.revisions.start(revision, or_earlier, &Notify::new());
        for (name, mesh) in listed.all.lock().iter() {
            let progress = *mesh.progress.lock();
            if let Some(needed) = needed.get_mut(name)
                && progress.followed >= revision
            {
                *needed = progress.changed.min(*needed);
            }
        }
        needed
    }

    fn listed_circle(&self) -> Duration {
        let count = u32::try_from(self.table.lock().len()).unwrap_or(u32::MAX);
        circle_time(count, self.connect.arrivals.is_crowded())
    }
}

fn circle_time(proxies: u32, is_crowded: bool) -> Duration {
    let circle = CIRCLE_PER_PROXY * proxies;
    if is_crowded {
        (circle * CROWDED_FACTOR)
            .min(LONGEST_CROWDED_CIRCLE)
            .max(circle)
    } else {
        circle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crowd_slows_a_circle_to_4_s_at_most_and_never_speeds_it_up() {
        assert_eq!(circle_time(1_000, true), Duration::from_millis(1200));
        assert_eq!(circle_time(10_000, true), Duration::from_secs(4));
        assert_eq!(circle_time(30_000, true), circle_time(30_000, false));
    }
}
