//! The graph of reachable services of each mesh. A graph compares worlds itself, so it leaves no
//! inputs in a trace, and the planner follows its own copy.

use super::{Memo, Remembered, leases::Effort, lock, table::OnConflict};
use crate::context::ProxyContext;
use ikada_policy::reachable::{Graph, Table};
use std::sync::{Arc, Mutex};

/// A Dataplane or a service takes about this many bytes in a graph and its table.
const VERTEX_BYTES: usize = 512;

#[derive(Clone, PartialEq, Eq, Hash)]
struct GraphKey {
    mesh: Arc<str>,
    include_shadow: bool,
}

#[derive(Clone, Default)]
struct SharedGraph {
    /// Each mesh has its own lock, so that evaluating one does not hold up the others.
    graph: Arc<Mutex<Option<Graph>>>,
    /// The size that the graph had when it was last weighed.
    vertices: usize,
}

impl Remembered for GraphKey {
    type Value = SharedGraph;
    const NAME: &'static str = "reachable_services";
    fn weight(&self, shared: &SharedGraph) -> usize {
        size_of::<Graph>() + VERTEX_BYTES * shared.vertices
    }
}

impl Memo {
    /// The services of the proxy's mesh in its world.
    pub(crate) fn reachable_services(&self, context: &ProxyContext<'_>) -> Arc<Table> {
        let mesh = &context.dataplane.key.mesh;
        let zone = &context.settings.zone;
        let key = GraphKey {
            mesh: mesh.clone(),
            include_shadow: context.include_shadow,
        };
        let shared = self.intern(key.clone(), SharedGraph::default);
        let mut slot = lock(&shared.graph);
        // It is taken out while it changes, so that a panic leaves no half-updated graph behind.
        let known = slot.take().filter(|graph| graph.zone() == zone);
        let mut graph =
            known.unwrap_or_else(|| Graph::new(context.world, mesh, zone, context.include_shadow));
        graph.follow(context.world);
        // Storing it again counts towards a sweep, so small changes of its size are ignored.
        let vertices = graph.vertices();
        let table = slot.insert(graph).table();
        drop(slot);
        if vertices.abs_diff(shared.vertices) > shared.vertices / 8 {
            let resized = SharedGraph { vertices, ..shared };
            self.insert(key, resized, None, Effort::default(), OnConflict::Replace);
        }
        table
    }
}
