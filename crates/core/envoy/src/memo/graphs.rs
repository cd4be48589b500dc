//! The graph of reachable services of each mesh. A graph compares worlds itself, so it leaves no
//! inputs in a trace, and the planner follows its own copy.

use crate::context::ProxyContext;
use ikada_policy::reachable::{Graph, Table};
use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

/// A graph holds on to its last world, so it is dropped when this many other worlds have been seen
/// since.
const MAX_IDLE_TICKS: u64 = 10_000;

/// Each mesh has its own lock, so that evaluating one does not hold up the others.
type Slot = Arc<Mutex<Option<Graph>>>;

type GraphKey = (Arc<str>, bool);

/// By mesh, and by whether shadow policies count. Each has the tick of its last use.
#[derive(Default)]
pub(crate) struct Graphs(Mutex<HashMap<GraphKey, (u64, Slot)>>);

impl Graphs {
    /// The services of the proxy's mesh in its world.
    pub(crate) fn table(&self, context: &ProxyContext<'_>, tick: u64) -> Arc<Table> {
        let mesh = &context.dataplane.key.mesh;
        let zone = &context.settings.zone;
        let slot = {
            let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            all.retain(|_, (used, _)| tick.saturating_sub(*used) < MAX_IDLE_TICKS);
            let (used, slot) = all
                .entry((mesh.clone(), context.include_shadow))
                .or_default();
            *used = tick;
            slot.clone()
        };
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        // It is taken out while it changes, so that a panic leaves no half-updated graph behind.
        let known = slot.take().filter(|graph| graph.zone() == zone);
        let mut graph =
            known.unwrap_or_else(|| Graph::new(context.world, mesh, zone, context.include_shadow));
        graph.follow(context.world);
        slot.insert(graph).table()
    }
}
