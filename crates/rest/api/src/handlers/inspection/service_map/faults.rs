//! Marks the edges of a map whose calls fail, and the nodes at fault for that.

use crate::base::collector::{MeshScope, ProxyReadings};
use ikada_api_types::{
    check::Severity,
    incident::IncidentCause as Cause,
    service_map::{EdgeState, MapEdge, MapNode},
};
use ikada_traffic::{diagnosis::DiagnosedFault, top::service_ref};
use std::collections::HashMap;

/// The edges that get their rates beside their cause.
const MAX_ROWS: usize = 1000;

/// Whether a fault is one of its services, and not only of the calls that some clients make.
fn is_of_service(fault: &DiagnosedFault) -> bool {
    match fault.incident.cause {
        _ if !fault.affected.is_empty() => true,
        Cause::ApplicationErrors
        | Cause::ApplicationHangs
        | Cause::ApplicationCloses
        | Cause::ApplicationDown
        | Cause::FaultInjection => true,
        Cause::NoInstance | Cause::Unknown => fault.incident.severity == Severity::Critical,
        _ => false,
    }
}

/// `nodes` begins with those of the directory.
pub(super) fn annotate_nodes(scope: &MeshScope, faults: &[DiagnosedFault], nodes: &mut [MapNode]) {
    let directory = &scope.directory;

    for fault in faults.iter().filter(|fault| is_of_service(fault)) {
        for node in &fault.nodes {
            nodes[*node].fault.get_or_insert(fault.incident.cause);
        }

        // A name that does not resolve has only its line to passthrough.
        let called = fault.lines.first().map(|(_, to)| to);
        let Some(root) = fault.nodes.first().or(called) else {
            continue;
        };
        for node in &fault.affected {
            nodes[*node]
                .affected_by
                .get_or_insert_with(|| service_ref(directory, *root));
        }
    }
}

pub(super) fn annotate_edges(
    scope: &MeshScope,
    readings: &ProxyReadings,
    faults: &[DiagnosedFault],
    edges: &mut [MapEdge],
) {
    let nodes = &scope.directory.nodes;
    let mut causes = HashMap::new();
    for fault in faults {
        let own_lines = fault.route.iter().flat_map(|_| &fault.lines);
        for (from, to) in own_lines.chain(&fault.affected_lines) {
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
