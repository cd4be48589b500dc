//! Explains failed connections to instances, to external services and to virtual IPs.

use super::{Analysis, CallingProxy, ProxyReading, RECENT_SECONDS, fault::PLACES};
use crate::{
    Destination,
    connections::{ConnectionOutcome, LastConnection, LoggedEndpoint},
    graph::is_passthrough,
    stat_name,
    top::{name_in_zone, service_ref},
};
use ikada_api_types::{
    incident::IncidentCause as Cause,
    send::{Hop, HopRole},
    service_map::NodeKind,
    top::FailingEndpoint,
};
use ikada_model::{Resource, dataplane::JoinStage};
use std::{net::SocketAddrV4, time::Duration};

/// How long a failed connection counts. Calls that wait for one fail only every few seconds.
const FAILURE_LIFE: Duration = Duration::from_secs(8);

pub(super) fn symptom(has_timed_out: bool) -> &'static str {
    if has_timed_out {
        "does not answer"
    } else {
        "refuses or closes"
    }
}

fn fix_of_closed_port(server: &Resource, address: &str) -> String {
    let advice = "Check that the proxy and its machine run, and open its ports.";
    let (_, port) = address.rsplit_once(':').unwrap_or_default();

    // With the scope `mesh`, the host's firewall sees the original port.
    if JoinStage::reported(&server.labels).is_some() {
        return format!("{advice} A host firewall must accept port {port}.");
    }

    // Any other Dataplane does not say whether its sidecar is transparent.
    format!(
        "{advice} With a transparent proxy, a host firewall must match the original port: `meta \
         l4proto tcp ct original proto-dst {port} accept` in nftables, or `-p tcp -m conntrack \
         --ctorigdstport {port} -j ACCEPT` in iptables. Do not open port 15006."
    )
}

impl<'a> Analysis<'a> {
    pub(super) fn examine_connections(&mut self) {
        for (caller, reading) in self.callers.clone() {
            self.examine_clusters(caller, reading);
            self.note_health_checks(caller, reading);

            for endpoint in reading.connections.endpoints() {
                let Some(last) = endpoint.last else { continue };
                let age = caller.meter.read_at().saturating_duration_since(last.at);
                if last.outcome == ConnectionOutcome::Works || age > FAILURE_LIFE {
                    continue;
                }

                if is_passthrough(endpoint.cluster) {
                    self.examine_passthrough(caller, endpoint.address);
                } else if let Some(destination) = caller.destination(endpoint.cluster)
                    && caller
                        .zone_proxies_at(destination, endpoint.zone, endpoint.address)
                        .is_empty()
                {
                    self.examine_endpoint(caller, destination, &endpoint, last);
                }
            }
        }
    }

    /// Finds rejected certificates, and external services whose host has no address.
    fn examine_clusters(&mut self, caller: CallingProxy<'a>, reading: &ProxyReading) {
        let directory = self.evidence.directory;

        for (name, _) in caller.meter.clusters() {
            let Some(destination) = caller.destination(name) else {
                continue;
            };
            let Some(node) = directory.target(destination).map(|it| it.node) else {
                continue;
            };
            let counted = caller.meter.latest(RECENT_SECONDS).recent(name).counters;

            if let Some(index) = caller.index
                && counted.rejected_certificates > 0
            {
                let service = self.service_name(node);
                let summary = format!("The sidecar {PLACES} rejects the certificate of {service}.");
                self.add_rejected_certificates(
                    index,
                    HopRole::ClientSidecar,
                    node,
                    summary,
                    counted.rejected_certificates,
                );
            }

            let is_unresolved = counted.no_endpoint > 0
                && directory.nodes[node].kind == NodeKind::External
                && (caller.index.is_none() || directory.hops(caller.zone, destination).is_empty())
                && reading.connections.read_at() == Some(caller.meter.read_at())
                && reading
                    .connections
                    .endpoints()
                    .all(|it| it.cluster != stat_name(name));
            if is_unresolved {
                self.add_unresolved_service(caller, node);
            }
        }
    }

    fn add_unresolved_service(&mut self, caller: CallingProxy<'_>, node: usize) {
        let service = &self.evidence.directory.nodes[node];
        let name = caller.resource.display_name();

        let summary = format!(
            "The host of {} does not resolve in DNS for {PLACES}.",
            service.name
        );
        let position = self.add(Cause::UnknownName, &service.id, summary);
        self.link_node(position, node);

        let fault = self.fault(position);
        fault.add_evidence(format!("The Envoy of {name} has no address for it."));
        fault.add_place(Hop {
            role: caller
                .index
                .map_or(HopRole::Egress, |_| HopRole::ClientSidecar),
            name: Some(name.to_owned()),
            zone: Some(caller.zone.to_owned()),
            address: None,
        });
    }

    pub(super) fn add_rejected_certificates(
        &mut self,
        index: usize,
        role: HopRole,
        node: usize,
        summary: String,
        count: u64,
    ) {
        if (count as f64) < super::MIN_FAILURES || self.has_fault(index, &[Cause::WrongClock]) {
            return;
        }

        let directory = self.evidence.directory;
        let subject = format!("{role:?}/{}", directory.nodes[node].id);
        let position = self.add(Cause::CertificateRejected, &subject, summary);
        self.link_node(position, node);
        self.link_proxy(position, index, role);

        let name = directory.proxies[index].resource.display_name();
        self.fault(position).add_evidence(format!(
            "{name} has ended {count} recent TLS handshakes for that."
        ));
    }

    pub(super) fn has_fault(&self, proxy: usize, causes: &[Cause]) -> bool {
        let mut faults = self.of_proxy.get(&proxy).into_iter().flatten();
        faults.any(|position| causes.contains(&self.cause(*position)))
    }

    /// A connection to a virtual IP leaves by passthrough if no listener has its port.
    fn examine_passthrough(&mut self, caller: CallingProxy<'_>, address: &str) -> Option<()> {
        let index = caller.index?;
        let address: SocketAddrV4 = address.parse().ok()?;
        let name = caller.meter.report()?.names.get(address.ip())?;
        let port = address.port();

        let summary =
            format!("{PLACES} calls {name:?} on port {port}, for which it has no listener.");
        let position = self.add(Cause::UnknownPort, &format!("{name}:{port}"), summary);
        self.link_proxy(position, index, HopRole::ClientSidecar);

        let fault = self.fault(position);
        fault.is_general = true;
        fault.add_evidence(format!(
            "Connections to the virtual IP {address} leave the mesh, and fail."
        ));
        Some(())
    }

    fn examine_endpoint(
        &mut self,
        caller: CallingProxy<'_>,
        destination: &Destination,
        endpoint: &LoggedEndpoint<'_>,
        last: LastConnection,
    ) -> Option<()> {
        let evidence = self.evidence;
        let directory = evidence.directory;
        let target = directory.target(destination)?;
        let has_timed_out = last.outcome == ConnectionOutcome::TimedOut;
        if caller.rejects_certificate(destination) {
            return None;
        }

        // Private addresses repeat between zones, so an instance must be in the caller's own.
        let mut instances = target.inbounds.iter().filter_map(|(index, inbound)| {
            let proxy = &directory.proxies[*index];
            let node = proxy.inbound_nodes[*inbound];
            let has_address = if destination.is_by_address() {
                let mut listed = directory.listed_addresses((*index, *inbound));
                listed.any(|address| address.to_string() == endpoint.address)
            } else {
                proxy.address(node)? == endpoint.address
            };
            (has_address && directory.nodes[node].zone == caller.zone).then_some((*index, node))
        });
        let instance = instances.next();

        // It is not known which of its instances has a floating address now.
        let is_floating = destination.is_by_address() && instances.next().is_some();
        let Some((index, node)) = instance.filter(|_| !is_floating) else {
            if is_floating || directory.nodes[target.node].kind == NodeKind::External {
                self.list_endpoint(caller, target.node, endpoint.address, None, has_timed_out);
            }
            return None;
        };

        // A sidecar that runs also closes connections for its application and for its policies.
        let known = evidence.proxies[index];
        let is_other_fault = self.of_proxy.contains_key(&index)
            && !self.has_fault(index, &[Cause::ProxyUnreachable]);
        let has_own_failures = self
            .received
            .get(&(node, index))
            .is_some_and(|it| it.tally.has_failures());
        if is_other_fault || has_own_failures || (last.is_avoided && known.error().is_none()) {
            return None;
        }

        let resource = &directory.proxies[index].resource;
        self.list_endpoint(
            caller,
            target.node,
            endpoint.address,
            Some(resource),
            has_timed_out,
        );
        if !has_timed_out && known.error().is_none() {
            return None;
        }

        let position = self.add_unreachable_sidecar(index);
        self.link_node(position, node);
        self.link_proxy(position, index, HopRole::ServerSidecar);

        let fault = self.fault(position);
        fault.incident.fix = fix_of_closed_port(resource, endpoint.address);
        fault.add_evidence(format!(
            "{} at {} {} the connections of {}.",
            resource.display_name(),
            endpoint.address,
            symptom(has_timed_out),
            caller.resource.display_name()
        ));
        Some(())
    }

    /// Adds one row for each address, service and calling zone.
    pub(super) fn list_endpoint(
        &mut self,
        caller: CallingProxy<'_>,
        node: usize,
        address: &str,
        proxy: Option<&Resource>,
        timed_out: bool,
    ) {
        const MAX_ROWS: usize = 1000;

        let service = service_ref(self.evidence.directory, node);
        let rows = &mut self.result.endpoints;
        let is_same = |row: &FailingEndpoint| {
            row.address == address && row.from_zone == caller.zone && row.service == service
        };

        if self.evidence.focus.is_called(node) && rows.len() < MAX_ROWS && !rows.iter().any(is_same)
        {
            rows.push(FailingEndpoint {
                address: address.to_owned(),
                service,
                proxy: proxy.map(name_in_zone),
                from: name_in_zone(caller.resource),
                from_zone: caller.zone.to_owned(),
                timed_out,
            });
        }
    }
}
