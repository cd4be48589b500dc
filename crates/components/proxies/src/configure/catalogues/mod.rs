//! Serves the catalogue to the sidecars that ask for it.
//!
//! The catalogues of a mesh follow the world at the start of that mesh's round, on a blocking
//! thread. A slow one therefore delays no other mesh, and a proxy's own resources and its pages are
//! always of one world. The proxies that a change affects wait in [`members`], from where they
//! enter the planner's queue a round at a time.
//!
//! The one exception is a page with further instances while many proxies arrive. It goes ahead of
//! the others, if those differ only in their destinations too. Each arrival changes a page, so all
//! pages for all users would cost the square of the arrivals.

mod members;
mod mesh;
mod pace;
mod snapshots;
mod usage;

pub(super) use mesh::MeshCatalogues;
pub(super) use usage::Turn;
pub(crate) use usage::Usage;

use super::{plan::Plan, queue::Priority, reconcile::Inputs};
use parking_lot::Mutex;
use std::{sync::Arc, time::Instant};

/// The most pushes that are queued for one round. The rest of the round is left to other proxies.
const PER_ROUND: usize = 48;

/// Tests use it to stall a builder, or to make it panic.
#[cfg(test)]
pub(crate) type FollowHook = Arc<dyn Fn(&str) + Send + Sync>;

/// The planner's handle of a mesh's catalogues.
pub(super) struct Served {
    /// The planner locks them only between the mesh's rounds, so it never waits for a builder.
    catalogues: Arc<Mutex<MeshCatalogues>>,
    /// The streams that have closed since the planner last locked them.
    pub(super) closed: Vec<u64>,
}

impl Plan {
    /// The catalogues for a round of a mesh. They are created if a proxy of the round wants them.
    pub(super) fn catalogues_for(
        &mut self,
        mesh: &Arc<str>,
        inputs: &Inputs,
        is_wanted: bool,
    ) -> Option<Arc<Mutex<MeshCatalogues>>> {
        if is_wanted {
            self.catalogues.entry(mesh.clone()).or_insert_with(|| {
                let catalogues = MeshCatalogues::new(self.proxies.clone(), mesh.clone(), inputs);
                Served {
                    catalogues: Arc::new(Mutex::new(catalogues)),
                    closed: Vec::new(),
                }
            });
        }
        Some(self.catalogues.get(mesh)?.catalogues.clone())
    }

    fn idle_catalogues(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Mutex<MeshCatalogues>>)> {
        let all = self.catalogues.iter();
        all.filter(|(mesh, _)| !self.queue.is_busy(mesh))
            .map(|(mesh, served)| (mesh, &served.catalogues))
    }

    /// The idle meshes whose catalogues have not followed these inputs.
    pub(super) fn stale_catalogues(&self, inputs: &Inputs) -> Vec<Arc<str>> {
        self.idle_catalogues()
            .filter(|(_, catalogues)| catalogues.lock().is_stale(inputs))
            .map(|(mesh, _)| mesh.clone())
            .collect()
    }

    /// Forgets closed streams, and drops the catalogues that have long been without a proxy.
    pub(super) fn prune_catalogues(&mut self) {
        self.catalogues.retain(|mesh, served| {
            if self.queue.is_busy(mesh) {
                return true;
            }
            let is_used = served
                .catalogues
                .lock()
                .prune(std::mem::take(&mut served.closed));
            if !is_used {
                self.proxies.configure.deferred_pages.remove(mesh);
            }
            is_used
        });
    }

    /// Queues the next proxies that wait for pages, in equal shares from the idle meshes.
    pub(super) fn queue_pushes(&mut self) {
        let now = Instant::now();
        let waiting: Vec<_> = self
            .idle_catalogues()
            .filter(|(_, catalogues)| {
                catalogues
                    .lock()
                    .push_due(now)
                    .is_some_and(|due| due <= now)
            })
            .map(|(_, catalogues)| catalogues.clone())
            .collect();
        for catalogues in &waiting {
            let share = PER_ROUND.div_ceil(waiting.len());
            for (id, what) in catalogues.lock().next_pushes(share, now) {
                self.queue.add(id, Priority::Few, what);
            }
        }
    }

    /// When a catalogue has work next. A mesh that is busy wakes the planner when its round ends.
    pub(super) fn catalogue_due(&self) -> Option<Instant> {
        let now = Instant::now();
        let times = self.idle_catalogues().flat_map(|(_, catalogues)| {
            let catalogues = catalogues.lock();
            [
                catalogues.push_due(now),
                catalogues.retry_at(),
                catalogues.expires_at(),
            ]
        });
        times.flatten().min()
    }
}
