//! Keeps the listed addresses of each mesh current, and tells its streams of their changes.
//!
//! A task follows the world at once, so a new stream always gets the newest pages. The other
//! streams are notified in groups, at a pace that depends only on the number of proxies. So any
//! number of changes costs each stream one response for each circle through the groups.

use crate::{Proxies, Proxy};
use ikada_envoy::listed::ListedTable;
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
/// The shortest time between the starts of two circles. A sidecar rewrites its lists each time.
const SHORTEST_CIRCLE: Duration = Duration::from_millis(250);
/// After the pages have changed, further changes are merged for this many times as long as that
/// took.
const MERGE_FACTOR: u32 = 4;

/// The meshes that have a task.
#[derive(Default)]
pub(crate) struct ListedMeshes(Mutex<HashMap<Arc<str>, Arc<ListedMesh>>>);

struct ListedMesh {
    name: Arc<str>,
    groups: [watch::Sender<Option<Arc<ListedPages>>>; GROUPS],
    /// Asks for another circle.
    changed: Notify,
}

impl ListedMesh {
    fn has_streams(&self) -> bool {
        self.groups.iter().any(|group| !group.is_closed())
    }

    /// Only the first pages wake the streams, because their Envoys wait for those.
    fn publish(&self, pages: ListedPages) {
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

        let mut followed = None;
        while let Some(proxies) = proxies.upgrade().filter(|it| it.keeps_listing(self)) {
            // The next world has the changes that the bus has gathered.
            bus = bus.resubscribe();
            let world = proxies.store.world();
            let began = Instant::now();
            let pages = self.update(&table, &world).await;

            let has_changed = pages.is_some();
            let deferred = &proxies.configure.deferred_addresses;
            if let Some(pages) = pages {
                let first = followed.map_or(0, |index| index + 1);
                deferred.add(&self.name, first..=world.index());
                self.publish(pages);
            }
            deferred.set_followed(&self.name, world.index());
            followed = Some(world.index());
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
    ) -> Option<ListedPages> {
        let outdated = table.lock().compare(world)?;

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

        let mut meshes = self.configure.listed.0.lock();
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
        });
        self.configure.deferred_addresses.set_followed(name, 0);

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
        let mut meshes = self.configure.listed.0.lock();
        let has_streams = mesh.has_streams();
        if !has_streams {
            meshes.remove(&mesh.name);
            self.configure.deferred_addresses.remove(&mesh.name);
        }
        has_streams
    }

    fn listed_circle(&self) -> Duration {
        let count = u32::try_from(self.table.lock().len()).unwrap_or(u32::MAX);
        let circle = CIRCLE_PER_PROXY * count;
        if self.connect.arrivals.is_crowded() {
            circle * CROWDED_FACTOR
        } else {
            circle
        }
    }
}
