//! Explains calls that find no endpoint because an active health check has removed them.

use super::{Analysis, CallingProxy, ProxyReading, fault::PLACES};
use crate::stat_name;
use ikada_api_types::{
    incident::IncidentCause as Cause,
    send::{Hop, HopRole},
};
use ikada_model::Kind;
use std::collections::{BTreeMap, BTreeSet};

const MAX_LISTED: usize = 3;

/// The calls of a proxy to a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CheckedCalls<'a> {
    /// The index of a Dataplane. The egresses of a zone have none.
    proxy: Option<usize>,
    zone: &'a str,
    node: usize,
}

/// What a proxy knows about the endpoints that fail its health check.
#[derive(Clone)]
pub(super) struct FailedHealthCheck {
    place: Hop,
    evidence: String,
    /// Recent calls have found no healthy endpoint.
    fails_calls: bool,
}

impl<'a> Analysis<'a> {
    pub(super) fn note_health_checks(&mut self, caller: CallingProxy<'a>, reading: &ProxyReading) {
        let mut by_cluster = BTreeMap::<_, Vec<_>>::new();
        for endpoint in reading.connections.endpoints() {
            if endpoint.fails_health_check {
                let addresses = by_cluster.entry(endpoint.cluster).or_default();
                addresses.push(endpoint.address);
            }
        }
        if by_cluster.is_empty() || caller.resource.kind() == Kind::ZoneIngress {
            return;
        }

        let directory = self.evidence.directory;
        let name = caller.resource.display_name();
        for (cluster, _) in caller.meter.clusters() {
            let addresses = by_cluster.get(stat_name(cluster).as_str());
            let target = caller
                .destination(cluster)
                .and_then(|it| directory.target(it));
            let Some((addresses, target)) = addresses.zip(target) else {
                continue;
            };

            let mut listed = Vec::from_iter(addresses.iter().copied().take(MAX_LISTED));
            if addresses.len() > MAX_LISTED {
                listed.push("…");
            }
            let failed = FailedHealthCheck {
                place: Hop {
                    role: caller
                        .index
                        .map_or(HopRole::Egress, |_| HopRole::ClientSidecar),
                    name: Some(name.to_owned()),
                    zone: Some(caller.zone.to_owned()),
                    address: None,
                },
                evidence: format!(
                    "{name} has no healthy endpoint, because its health check fails at {}.",
                    listed.join(", ")
                ),
                fails_calls: caller.meter.window().recent(cluster).counters.no_endpoint > 0,
            };
            let calls = CheckedCalls {
                proxy: caller.index,
                zone: caller.zone,
                node: target.node,
            };

            // A service's ports share the key, as do a zone's egresses. One with failed calls wins.
            if failed.fails_calls || !self.failed_health_checks.contains_key(&calls) {
                self.failed_health_checks.insert(calls, failed);
            }
        }
    }

    /// Adds the health check that leaves a client without an endpoint to the faults that were
    /// `found` for its calls. Without those, it is the fault itself. `is_proven` says that a sent
    /// call has found no endpoint, which the counters then need not show.
    pub(super) fn explain_by_health_check(
        &mut self,
        client: usize,
        node: usize,
        is_proven: bool,
        found: &mut BTreeSet<usize>,
    ) {
        let zone = self.evidence.zone_of(client);
        let failed = [Some(client), None]
            .into_iter()
            .filter_map(|proxy| {
                self.failed_health_checks
                    .get(&CheckedCalls { proxy, zone, node })
            })
            .find(|it| is_proven || it.fails_calls);
        let Some(failed) = failed.cloned() else {
            return;
        };

        if found.is_empty() {
            let summary = format!(
                "A health check has left {PLACES} without an endpoint of {}.",
                self.service_name(node)
            );
            let subject = &self.evidence.directory.nodes[node].id;
            let position = self.add(Cause::HealthCheck, subject, summary);

            let fault = self.fault(position);
            fault.nodes.insert(node);
            fault.add_place(failed.place);
            found.insert(position);
        }
        for position in &*found {
            self.fault(*position).add_evidence(failed.evidence.clone());
        }
    }
}
