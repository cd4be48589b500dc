//! The faults of a proxy's own machine: its clock, its name lookups, and whether it runs.

use super::{
    Analysis, ProxyEvidence, ProxyState, RecentCalls,
    chains::OwnFailures,
    fault::{PLACES, place_in_zone, place_of_zone_proxy},
};
use crate::{
    graph::nodes_of, report::LookupError, span, top::tally::Tally, zone_proxies::zone_proxy_id,
};
use ikada_api_types::{incident::IncidentCause as Cause, send::HopRole};
use ikada_model::Resource;
use std::collections::{BTreeMap, BTreeSet};

/// A new certificate allows for a clock that is this far behind.
const MAX_CLOCK_SECONDS: u64 = 10;
/// Healthy programs look for optional hosts now and then. This is per second.
const MIN_OUTSIDE_LOOKUPS: f64 = 1.0;

/// What a node reports when it cannot connect to a proxy. Zones of every release send the text.
const CONNECT_ERRORS: [&str; 5] = [
    "Connection refused",
    "Connection timed out",
    "No route to host",
    "Network is unreachable",
    "no answer within",
];
const OPEN_ADMIN_PORT: &str = "Check that the proxy runs, and let the nodes reach its admin port.";

/// A read can also fail between the global and the zone, or after the proxy has answered.
fn fix_of_failed_read(error: &str) -> &'static str {
    if CONNECT_ERRORS.iter().any(|text| error.contains(text)) {
        OPEN_ADMIN_PORT
    } else {
        "Read the log of the proxy, and those of its zone's nodes."
    }
}

#[derive(Clone, Copy)]
enum ProxyIndex {
    Sidecar(usize),
    ZoneProxy(usize),
}

/// A proxy of any kind that was asked.
#[derive(Clone, Copy)]
struct AskedProxy<'a> {
    index: ProxyIndex,
    resource: &'a Resource,
    zone: &'a str,
    known: ProxyEvidence<'a>,
}

impl AskedProxy<'_> {
    fn clock_offset(&self) -> Option<i64> {
        self.known.reading?.clock_offset
    }
}

impl<'a> Analysis<'a> {
    fn asked_by_zone(&self) -> BTreeMap<&'a str, Vec<AskedProxy<'a>>> {
        let evidence = self.evidence;
        let directory = evidence.directory;
        let sidecars = directory
            .proxies
            .iter()
            .enumerate()
            .map(|(index, proxy)| AskedProxy {
                index: ProxyIndex::Sidecar(index),
                resource: &proxy.resource,
                zone: evidence.zone_of(index),
                known: evidence.proxies[index],
            });
        let zone_proxies = directory
            .zone_proxies
            .iter()
            .enumerate()
            .map(|(index, proxy)| AskedProxy {
                index: ProxyIndex::ZoneProxy(index),
                resource: &proxy.resource,
                zone: &proxy.zone,
                known: evidence.zone_proxies[index],
            });

        let mut zones = BTreeMap::<_, Vec<_>>::new();
        for proxy in sidecars
            .chain(zone_proxies)
            .filter(|it| it.known.reading.is_some())
        {
            zones.entry(proxy.zone).or_default().push(proxy);
        }
        zones
    }

    /// The calls of such a proxy are unknown, so any service may miss them.
    fn link_asked(&mut self, position: usize, proxy: &AskedProxy<'_>) {
        let directory = self.evidence.directory;
        self.fault(position).is_general = true;

        match proxy.index {
            ProxyIndex::Sidecar(index) => {
                self.link_proxy(position, index, HopRole::ServerSidecar);
                for node in nodes_of(&directory.proxies[index]) {
                    self.link_node(position, node);
                }
            }
            ProxyIndex::ZoneProxy(index) => {
                let fault = self.fault(position);
                fault.zone_proxies.insert(index);
                fault.add_place(place_of_zone_proxy(&directory.zone_proxies[index]));
            }
        }
    }

    pub(super) fn find_wrong_clocks(&mut self) {
        for (zone, proxies) in self.asked_by_zone() {
            let clocks: Vec<_> = proxies
                .iter()
                .filter_map(|it| Some((it, it.clock_offset()?)))
                .collect();
            let wrong: Vec<_> = clocks
                .iter()
                .filter(|it| it.1.unsigned_abs() > MAX_CLOCK_SECONDS)
                .collect();
            let summary = if wrong.len() == clocks.len() {
                format!("The clock of {PLACES} or that of the node of zone {zone:?} is wrong.")
            } else {
                format!("The clock of {PLACES} in zone {zone:?} is wrong.")
            };

            for (proxy, offset) in wrong {
                let position = self.add(Cause::WrongClock, zone, summary.clone());
                self.link_asked(position, proxy);

                let name = proxy.resource.display_name();
                let time = span(offset.unsigned_abs());
                let direction = if *offset < 0 { "behind" } else { "ahead of" };
                let effect = match proxy.known.error() {
                    Some(_) => ", and rejects the node's certificate",
                    None => "",
                };
                self.fault(position)
                    .add_evidence(format!("{name} is {time} {direction} its node{effect}."));
            }
        }
    }

    /// A proxy without its control plane keeps serving, and an admin port can be blocked. So only
    /// both signs together count.
    pub(super) fn find_stopped_proxies(&mut self) {
        for (zone, proxies) in self.asked_by_zone() {
            let are_ports_open = proxies.iter().any(|it| it.known.meter().is_some());

            for proxy in &proxies {
                let Some(error) = proxy
                    .known
                    .error()
                    .filter(|_| proxy.clock_offset().is_none())
                else {
                    continue;
                };
                let state = match proxy.known.state {
                    ProxyState::Offline => "is not connected to its zone",
                    ProxyState::NotReady if are_ports_open => "is not ready",
                    _ => continue,
                };

                let name = proxy.resource.display_name();
                let position = match proxy.index {
                    ProxyIndex::Sidecar(index) => self.add_unreachable_sidecar(index),
                    ProxyIndex::ZoneProxy(index) => {
                        let kind = proxy.resource.kind();
                        let summary = format!(
                            "{kind} {name} of zone {zone:?} has stopped, hangs or is cut off."
                        );
                        let subject = zone_proxy_id(&self.evidence.directory.zone_proxies[index]);
                        self.add(Cause::ProxyUnreachable, &subject, summary)
                    }
                };
                self.link_asked(position, proxy);

                let fault = self.fault(position);
                fault.is_in_health = true;
                fault.add_evidence(format!("{name} {state}, and was not read: {error}."));
            }
        }
    }

    pub(super) fn add_unreachable_sidecar(&mut self, index: usize) -> usize {
        let directory = self.evidence.directory;
        let node = directory.proxies[index].node;
        let service = self.service_name(node);

        let summary =
            format!("The sidecar {PLACES} of {service} has stopped, hangs or is cut off.");
        self.add(Cause::ProxyUnreachable, &directory.nodes[node].id, summary)
    }

    pub(super) fn report_failed_lookups(&mut self) {
        let directory = self.evidence.directory;

        for (caller, _) in self.callers.clone() {
            let Some(index) = caller.index else { continue };
            for name in caller.meter.unresolved_names() {
                let calls = RecentCalls::of(caller.meter, |window| Tally::of_lookups(window, name));
                let rate = calls.tally.calls;
                let is_of_mesh = name.ends_with(".mesh") || name.ends_with(".mesh.local");
                if (!is_of_mesh && rate < MIN_OUTSIDE_LOOKUPS) || !self.is_significant(&calls, rate)
                {
                    continue;
                }

                // The names of a drained zone's services end with it.
                let zone = name
                    .strip_suffix(".mesh.local")
                    .and_then(|it| it.rsplit('.').next());
                let position = if let Some(zone) = zone.filter(|it| self.evidence.is_drained(it)) {
                    self.add_drained_zone(zone)
                } else {
                    self.add_unresolved_name(index, name)
                };
                self.own_failures
                    .entry(index)
                    .or_default()
                    .add(&OwnFailures {
                        per_second: rate,
                        are_waiting: false,
                        faults: [position].into(),
                    });

                let fault = self.fault(position);
                fault.is_general = true;
                fault
                    .lines
                    .insert((directory.proxies[index].node, directory.passthrough));
                fault.incident.calls += rate;
                fault.incident.failed += rate;
                fault.add_evidence(format!(
                    "{} lookups of {name:?} by {} have failed in {:.0} s.",
                    calls.count(rate),
                    caller.resource.display_name(),
                    calls.seconds
                ));
            }
        }
    }

    /// If the name servers fail, all names do, and are one incident.
    fn add_unresolved_name(&mut self, index: usize, name: &str) -> usize {
        let report = self.evidence.proxies[index].report();
        let error = report.and_then(|it| it.lookup_errors.get(name));

        let position = if error == Some(&LookupError::ServerFailure) {
            let subject = format!("name-servers/{}", self.evidence.zone_of(index));
            let summary = format!("The name servers of {PLACES} do not answer, or fail lookups.");
            self.add(Cause::UnknownName, &subject, summary)
        } else {
            let summary = format!("The name {name:?} does not resolve in DNS for {PLACES}.");
            self.add(Cause::UnknownName, name, summary)
        };
        self.link_proxy(position, index, HopRole::ClientSidecar);

        let fix = match error {
            Some(LookupError::NoSuchName) => {
                "Correct the name, or add it to the mesh or to the name servers."
            }
            Some(LookupError::ServerFailure) => {
                "Repair the name servers of that machine, or the network to them."
            }
            Some(LookupError::Other) | None => return position,
        };
        self.fault(position).incident.fix = fix.to_owned();
        position
    }

    /// Missing evidence is never taken for health.
    pub(super) fn report_unread_proxies(&mut self) {
        let faults = self.result.faults.iter();
        let blamed: BTreeSet<usize> = faults.flat_map(|it| &it.zone_proxies).copied().collect();

        for proxy in self.asked_by_zone().into_values().flatten() {
            let is_explained = match proxy.index {
                ProxyIndex::Sidecar(index) => self.of_proxy.contains_key(&index),
                ProxyIndex::ZoneProxy(index) => blamed.contains(&index),
            };
            let Some(error) = proxy.known.error().filter(|_| !is_explained) else {
                continue;
            };

            let zone = proxy.zone;
            let summary = format!("The calls of {PLACES} in zone {zone:?} are unknown.");
            let position = self.add(Cause::Unknown, &format!("unread/{zone}"), summary);
            self.link_asked(position, &proxy);

            let fault = self.fault(position);
            if fault.incident.fix != OPEN_ADMIN_PORT {
                fault.incident.fix = fix_of_failed_read(error).to_owned();
            }
            fault.add_evidence(format!(
                "{} was not read: {error}.",
                proxy.resource.display_name()
            ));
        }

        for zone in &self.evidence.offline_zones {
            if self.evidence.focus.covers(zone)
                && !self
                    .positions
                    .contains_key(&format!("{}/{zone}", Cause::ZoneUnreachable))
            {
                let summary = format!("The zone {zone:?} is offline, so its calls are unknown.");
                let position = self.add(Cause::Unknown, &format!("offline/{zone}"), summary);

                let fault = self.fault(position);
                fault.is_general = true;
                fault.is_in_health = true;
                fault.incident.fix = "Run `ikadactl zone status` in the zone.".to_owned();
                fault.add_place(place_in_zone(HopRole::Ingress, zone));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failed_connection_to_the_proxy_leads_to_its_admin_port() {
        for (error, is_about_port) in [
            ("Connection refused (os error 111)", true),
            ("no answer within 10s", true),
            ("zone west did not answer within 10s", false),
            ("its Envoy did not answer within 5s", false),
            ("too many requests wait for this zone, try again", false),
        ] {
            let fix = fix_of_failed_read(error);
            assert_eq!(fix.contains("admin port"), is_about_port, "{error}");
        }
    }
}
