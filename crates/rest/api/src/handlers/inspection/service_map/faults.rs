//! Marks the edges of a map whose calls fail.

use crate::base::collector::{MeshScope, ProxyReadings};
use ikada_api_types::service_map::{EdgeState, MapEdge};
use ikada_traffic::diagnosis::DiagnosedFault;
use std::collections::HashMap;

/// The edges that get their rates beside their cause.
const MAX_ROWS: usize = 1000;

pub(super) fn annotate(
    scope: &MeshScope,
    readings: &ProxyReadings,
    faults: &[DiagnosedFault],
    edges: &mut [MapEdge],
) {
    let nodes = &scope.directory.nodes;
    let mut causes = HashMap::new();
    for fault in faults.iter().filter(|fault| fault.route.is_some()) {
        for (from, to) in &fault.lines {
            causes
                .entry([&*nodes[*from].id, &*nodes[*to].id])
                .or_insert(fault.incident.cause);
        }
    }
    if causes.is_empty() {
        return;
    }

    let lines = scope.rows(readings, MAX_ROWS).lines;
    let rates: HashMap<_, _> = lines
        .iter()
        .map(|it| ([&*it.row.client.id, &*it.row.service.id], &it.row.rates))
        .collect();
    for edge in edges {
        let key = [&*edge.from, &*edge.to];
        if let Some(cause) = causes.get(&key) {
            edge.fault = Some(*cause);
            edge.rates = rates.get(&key).copied().cloned();
            edge.state = EdgeState::Active;
        }
    }
}
