//! The faults of ingresses, of egresses, and of the network between zones.
//!
//! A client's TLS handshake is with the server, so its connection to a zone proxy also fails for
//! faults behind that proxy. A probe decides where there is one. Otherwise the proxy is at fault
//! only if nothing behind it is.

use super::{
    Analysis, CallingProxy, ProxyState, RECENT_SECONDS,
    connections::symptom,
    fault::{hop_role, place_in_zone, place_of_zone_proxy},
};
use crate::{
    Destination,
    connections::{ConnectionOutcome, LastConnection},
    report::ProbeOutcome,
    zone_proxies::{closed_zone_at, hop_id, zone_proxy_id},
};
use ikada_api_types::{
    incident::IncidentCause as Cause, send::HopRole, service_map::NodeKind, zone_paths::ZonePath,
};
use ikada_health::tunnels::TunnelState;
use ikada_topology::{HostPort, ZoneHop, ZoneProxy, ZoneRole};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long a success counts, and how long a failure does if no call follows it.
const SUCCESS_LIFE: Duration = Duration::from_secs(60);
const FAILURE_LIFE: Duration = Duration::from_secs(300);
/// Observations that are further apart are not about the same calls.
const SAME_TIME: Duration = Duration::from_secs(10);

/// The path from the clients of one zone to another zone, or to external services.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ZonePair {
    pub from: String,
    pub to: String,
}

/// What one proxy knows about the address of a zone proxy, for one destination.
#[derive(Clone, Copy)]
pub(super) struct AddressUse<'a> {
    pub(super) caller: CallingProxy<'a>,
    destination: &'a Destination,
    pub(super) node: usize,
    has_worked: bool,
    pub(super) last: Option<LastConnection>,
    pub(super) probe: Option<ProbeOutcome>,
}

/// One address on a path.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PathAddress<'a> {
    pub(super) path: ZonePair,
    pub(super) address: &'a str,
    /// The zone proxies behind it. There is at least one.
    pub(super) proxies: Vec<usize>,
    /// The closed zone, if it is the port of an ingress that leads into a tunnel.
    closed_zone: Option<&'a str>,
}

/// The best explanation comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AddressFailure {
    LosesLargePackets,
    Silent,
    Refused,
    /// The entrance of a tunnel has accepted a probe, and closed it.
    NotPassed,
}

impl<'a> Analysis<'a> {
    pub(super) fn examine_zone_proxies(&mut self) {
        let mut failed = Vec::new();
        for (at, uses) in self.addresses() {
            let failures: Vec<_> = uses
                .iter()
                .filter_map(|it| Some((self.failure(&at, it, &uses)?, *it)))
                .collect();

            if uses.iter().any(|it| proves_path(&at, it)) {
                self.result
                    .reached
                    .entry(at.path.clone())
                    .or_default()
                    .insert(at.address.to_owned());
            }
            failed.push((at, failures, uses.iter().any(|it| it.has_worked)));
        }

        for (at, failures, has_worked) in failed {
            match at.closed_zone {
                Some(zone) => self.add_failed_entrance(&at, zone, &failures),
                None => self.add_failed_address(&at, &failures, has_worked),
            }
        }
        for (caller, _) in self.callers.clone() {
            if caller.index.is_some() {
                self.find_missing_zone_proxies(caller);
            }
        }
    }

    fn addresses(&self) -> BTreeMap<PathAddress<'a>, Vec<AddressUse<'a>>> {
        let directory = self.evidence.directory;
        let is_current = |last: &LastConnection| {
            let life = if last.outcome == ConnectionOutcome::Works {
                SUCCESS_LIFE
            } else {
                FAILURE_LIFE
            };
            self.evidence.now.saturating_duration_since(last.at) < life
        };

        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (caller, reading) in self
            .callers
            .iter()
            .filter(|it| it.1.connections.read_at().is_some())
        {
            let destinations = caller.destinations();

            for endpoint in reading.connections.endpoints() {
                let Some(destination) = caller
                    .destination(endpoint.cluster)
                    .filter(|it| destinations.contains(it))
                else {
                    continue;
                };
                let proxies = caller.zone_proxies_at(destination, endpoint.zone, endpoint.address);
                let Some((first, target)) = proxies.first().zip(directory.target(destination))
                else {
                    continue;
                };

                let proxy = &directory.zone_proxies[*first];
                let closed_zone =
                    closed_zone_at(proxy, endpoint.address).filter(|_| proxy.zone == caller.zone);
                let to = match proxy.role {
                    ZoneRole::Ingress => closed_zone.unwrap_or(&proxy.zone),
                    ZoneRole::Egress if ["", caller.zone].contains(&endpoint.zone) => {
                        ZonePath::EXTERNAL
                    }
                    ZoneRole::Egress => endpoint.zone,
                };
                if self.evidence.is_drained(to) {
                    continue;
                }

                // The answer to a probe does not say which ingress has given it.
                let mut probe = endpoint
                    .address
                    .parse()
                    .ok()
                    .and_then(|it| reading.probe(it));
                if probe == Some(ProbeOutcome::Answered)
                    && closed_zone.is_none()
                    && self
                        .other_ingress_at(proxy, caller.zone, endpoint.address)
                        .is_some()
                {
                    probe = Some(ProbeOutcome::Closed);
                }

                let path = ZonePair {
                    from: caller.zone.to_owned(),
                    to: to.to_owned(),
                };
                all.entry(PathAddress {
                    path,
                    address: endpoint.address,
                    proxies,
                    closed_zone,
                })
                .or_default()
                .push(AddressUse {
                    caller: *caller,
                    destination,
                    node: target.node,
                    has_worked: endpoint.has_worked,
                    last: endpoint.last.filter(is_current),
                    probe,
                });
            }
        }
        all
    }

    /// An ingress of another zone that the address of `proxy` also leads to, from the zone `from`.
    fn other_ingress_at(
        &self,
        proxy: &ZoneProxy,
        from: &str,
        address: &str,
    ) -> Option<&'a ZoneProxy> {
        let is_address = |own: HostPort<'_>| own.to_string() == address;
        let is_there = |other: &ZoneProxy| {
            other.dialled() == proxy.dialled()
                || other.dialled().is_some_and(is_address)
                || (other.zone == from && other.listens().is_some_and(is_address))
        };

        let all = &self.evidence.directory.zone_proxies;
        all.iter().find(|other| {
            [proxy.role, other.role] == [ZoneRole::Ingress; 2]
                && other.zone != proxy.zone
                && is_there(other)
        })
    }

    fn failure(
        &self,
        at: &PathAddress<'_>,
        own: &AddressUse<'_>,
        all: &[AddressUse<'_>],
    ) -> Option<AddressFailure> {
        match own.probe {
            Some(ProbeOutcome::LosesLargePackets) => {
                return Some(AddressFailure::LosesLargePackets);
            }
            Some(ProbeOutcome::Silent) => return Some(AddressFailure::Silent),
            Some(ProbeOutcome::Refused) => return Some(AddressFailure::Refused),
            Some(ProbeOutcome::Answered | ProbeOutcome::Pending) => return None,
            // A closed ingress always runs `ikada-dp`, which answers probes.
            Some(ProbeOutcome::Closed) if at.closed_zone.is_some() => {
                return Some(AddressFailure::NotPassed);
            }
            Some(ProbeOutcome::Closed) | None => {}
        }

        let last = own.last?;
        let failure = match last.outcome {
            ConnectionOutcome::Refused => AddressFailure::Refused,
            ConnectionOutcome::TimedOut if own.probe.is_none() => AddressFailure::Silent,
            _ => return None,
        };

        let is_old = last.is_avoided || last.at + SAME_TIME < self.evidence.now;
        let is_outdated = is_old
            && all.iter().any(|other| {
                other.probe == Some(ProbeOutcome::Answered)
                    || other.last.is_some_and(|it| {
                        it.outcome == ConnectionOutcome::Works && it.at >= last.at
                    })
            });
        let is_excused =
            own.caller.rejects_certificate(own.destination) || self.may_fail_behind(at, own, last);

        (!is_outdated && !is_excused).then_some(failure)
    }

    fn may_fail_behind(
        &self,
        at: &PathAddress<'_>,
        own: &AddressUse<'_>,
        last: LastConnection,
    ) -> bool {
        let evidence = self.evidence;
        let directory = evidence.directory;

        let has_bad_instance = self.members_in(own.node, &at.path.to).iter().any(|node| {
            let mut faults = self.of_node.get(node).into_iter().flatten();
            let mut instances = self.instances.get(node).into_iter().flatten();

            self.lacks_instances(*node)
                || faults.any(|it| !self.result.faults[*it].is_deliberate())
                || instances.any(|it| {
                    let known = evidence.proxies[*it];
                    known.is_doubtful() && known.reading.is_some_and(|it| it.was_read)
                })
        });

        let role = directory.zone_proxies[at.proxies[0]].role;
        let dialled = directory.zone_proxies[at.proxies[0]].hop();
        let hop = at.closed_zone.map_or(dialled, ZoneHop::ingress);
        let is_behind = |proxy: &CallingProxy<'_>| {
            proxy.index.is_none()
                && directory
                    .proxies_of_hop(hop)
                    .any(|it| it.resource.key == proxy.resource.key)
        };
        let has_seen_calls = |proxy: &CallingProxy<'_>| {
            let mut clusters = proxy
                .meter
                .clusters()
                .filter(|it| proxy.destination(it.0) == Some(own.destination));
            clusters.any(|(name, _)| {
                let has_failed = proxy
                    .meter
                    .last_failed_to_connect(name)
                    .is_some_and(|it| it + SAME_TIME >= last.at);
                // The connections of an ingress may come from other zones.
                let has_passed = role == ZoneRole::Egress
                    && proxy
                        .meter
                        .latest(RECENT_SECONDS)
                        .recent(name)
                        .counters
                        .connections
                        > 0;
                has_failed || has_passed
            })
        };

        has_bad_instance
            || self
                .callers
                .iter()
                .any(|(proxy, _)| is_behind(proxy) && has_seen_calls(proxy))
    }

    /// The nodes behind a destination's node that a path leads to.
    fn members_in(&self, node: usize, zone: &str) -> BTreeSet<usize> {
        let directory = self.evidence.directory;
        let mut members = directory.with_members(node);
        members.retain(|it| zone == ZonePath::EXTERNAL || directory.nodes[*it].zone == zone);
        members
    }

    pub(super) fn link_path(&mut self, position: usize, path: &ZonePair, node: usize) {
        self.fault(position).paths.insert(path.clone());
        for member in self.members_in(node, &path.to) {
            self.link_node(position, member);
        }
    }

    fn add_failed_address(
        &mut self,
        at: &PathAddress<'_>,
        failures: &[(AddressFailure, AddressUse<'_>)],
        has_worked: bool,
    ) {
        let Some(failure) = failures.iter().map(|it| it.0).min() else {
            return;
        };
        let all = &self.evidence.directory.zone_proxies;
        let first = &all[at.proxies[0]];

        // A standby has never carried a call, so it must be known to run.
        let is_tried = failures.iter().any(|it| it.1.last.is_some());
        let runs = at.proxies.iter().any(|index| {
            let known = self.evidence.zone_proxies[*index];
            known.state != ProxyState::Offline
                && !known.is_doubtful()
                && (is_tried || known.meter().is_some())
        });

        // A name can have several addresses, and is the right one if any of them works.
        let mut reached = self.result.reached.get(&at.path).into_iter().flatten();
        let dialled = first.dialled();
        let working =
            reached.find(|it| *it != at.address && dialled.is_some_and(|own| own.may_be_at(it)));
        let working = working.cloned();

        // The cause `WrongAddress` and its fix are about an ingress.
        let may_be_misadvertised =
            first.role == ZoneRole::Ingress && runs && !has_worked && working.is_none();
        let position = self.add_address_fault(at, failure, may_be_misadvertised);
        if let Some(working) = working {
            let sentence = format!("The zone's other address {working} answers.");
            self.fault(position).add_evidence(sentence);
        }
        for index in &at.proxies {
            let fault = self.fault(position);
            fault.zone_proxies.insert(*index);
            fault.add_place(place_of_zone_proxy(&all[*index]));
        }

        for (own, used) in failures.iter().filter(|it| it.0 == failure) {
            let name = used.caller.resource.display_name();
            let address = at.address;
            let is_silent = *own == AddressFailure::Silent;
            let sentence = match used.probe {
                Some(ProbeOutcome::LosesLargePackets) => {
                    format!("{address} answers the small probes of {name}, and not the large ones.")
                }
                Some(ProbeOutcome::Closed) | None => format!(
                    "{address} {} the connections of {name}.",
                    symptom(is_silent)
                ),
                Some(_) => format!("{address} {} the probes of {name}.", symptom(is_silent)),
            };

            self.fault(position).add_evidence(sentence);
            self.link_path(position, &at.path, used.node);
            if *own != AddressFailure::LosesLargePackets {
                self.list_endpoint(
                    used.caller,
                    used.node,
                    address,
                    Some(&first.resource),
                    is_silent,
                );
            }
        }
    }

    fn add_address_fault(
        &mut self,
        at: &PathAddress<'_>,
        failure: AddressFailure,
        may_be_misadvertised: bool,
    ) -> usize {
        let evidence = self.evidence;
        let proxy = &evidence.directory.zone_proxies[at.proxies[0]];
        let ZonePair { from, to } = &at.path;
        let name = format!(
            "{} {} at {}",
            proxy.resource.kind(),
            proxy.resource.display_name(),
            at.address
        );

        if failure == AddressFailure::LosesLargePackets {
            let summary = format!("Large packets are lost between zone {from:?} and {name}.");
            return self.add(Cause::LargePacketsLost, &zone_proxy_id(proxy), summary);
        }

        let mut reached = self.result.reached.keys();
        if evidence.offline_zones.contains(&proxy.zone) && reached.all(|path| path.to != *to) {
            let summary = format!("The zone {to:?} is offline, and calls do not reach it either.");
            return self.add(Cause::ZoneUnreachable, to, summary);
        }

        if may_be_misadvertised
            && failure == AddressFailure::Refused
            && let Some(other) = self.other_ingress_at(proxy, from, at.address)
        {
            let summary = format!(
                "{name} of zone {to:?} advertises the address of the ingress {} of zone {:?}.",
                other.resource.display_name(),
                other.zone
            );
            return self.add(Cause::WrongAddress, &zone_proxy_id(proxy), summary);
        }

        let how = symptom(failure == AddressFailure::Silent);
        let mut summary = format!("{name} {how} the connections of zone {from:?}");
        if let Some((own, advertised)) = proxy.listens().zip(proxy.dialled())
            && own != advertised
        {
            summary += &format!("; it listens on {}, port {}", own.host, own.port);
            if may_be_misadvertised
                && (failure == AddressFailure::Refused || own.host == advertised.host)
            {
                summary += ", so the advertised address or port may be wrong.";
                return self.add(Cause::WrongAddress, &zone_proxy_id(proxy), summary);
            }
        }

        let position = self.add(
            Cause::ProxyUnreachable,
            &zone_proxy_id(proxy),
            summary + ".",
        );
        let fix = match proxy.role {
            ZoneRole::Egress => "Start the egress, and open its port to the proxies of its zone.",
            ZoneRole::Ingress if self.fault(position).is_in_health => {
                "Start the ingress. If it runs, read its log: its token may have expired."
            }
            ZoneRole::Ingress => {
                "Open that address to the calling zone in each firewall and load balancer on the \
                 way, and check that the ingress runs and advertises the right address. Behind \
                 NAT, give `ikada-dp join` the public one with --advertised-address."
            }
        };
        self.fault(position).incident.fix = fix.to_owned();
        position
    }

    /// Finds the zone proxies that a client's calls have needed, and the drained zones.
    fn find_missing_zone_proxies(&mut self, caller: CallingProxy<'a>) {
        let directory = self.evidence.directory;

        for (name, cluster) in caller.meter.clusters() {
            let Some(destination) = caller.destination(name) else {
                continue;
            };
            let hops = directory.hops(caller.zone, destination);
            let Some(target) = directory.target(destination).filter(|_| !hops.is_empty()) else {
                continue;
            };

            let is_needed = if directory.nodes[target.node].kind == NodeKind::External {
                cluster.counters.no_endpoint > 0
            } else {
                // Calls to a service with instances in this zone may never need another.
                caller.meter.window().recent(name).counters.no_endpoint > 0
                    || self.members_in(target.node, caller.zone).is_empty()
            };
            let entrance = ZoneHop::ingress(caller.zone);
            let ingresses = hops.iter();
            let ingresses =
                ingresses.filter(|hop| hop.role == ZoneRole::Ingress && **hop != entrance);
            let mut zones: Vec<&str> = ingresses.map(|hop| hop.zone).collect();
            if zones.is_empty() {
                zones.push(ZonePath::EXTERNAL);
            }

            for to in zones {
                let path = ZonePair {
                    from: caller.zone.to_owned(),
                    to: to.to_owned(),
                };
                let tunnels = self.only_tunnels(caller.zone, to);
                let tunnels = tunnels.filter(|_| hops.contains(&entrance));
                let is_missing = |hop: &&ZoneHop<'_>| {
                    (hop.role == ZoneRole::Egress || (hop.zone == to && tunnels.is_none()))
                        && directory
                            .proxies_of_hop(**hop)
                            .all(|it| it.dialled().is_none())
                };

                let position = if self.evidence.is_drained(to) {
                    self.add_drained_zone(to)
                } else if is_needed && let Some(hop) = hops.iter().find(is_missing) {
                    self.add_missing_zone_proxy(*hop, destination.name())
                } else if is_needed && let Some(TunnelState::Broken(fault)) = tunnels {
                    self.add_tunnel_fault(&path, fault)
                } else {
                    continue;
                };
                self.link_path(position, &path, target.node);
                self.fault(position).add_evidence(format!(
                    "{} has called {}.",
                    caller.resource.display_name(),
                    destination.name()
                ));
            }
        }
    }

    pub(super) fn add_drained_zone(&mut self, zone: &str) -> usize {
        let summary = format!("The zone {zone:?} is disabled, so other zones cannot call it.");
        let position = self.add(Cause::ZoneDrained, zone, summary);

        self.fault(position)
            .add_place(place_in_zone(HopRole::Ingress, zone));
        position
    }

    fn add_missing_zone_proxy(&mut self, hop: ZoneHop<'a>, service: &str) -> usize {
        let zone = hop.zone;
        let need = format!("which the calls to {service} need");

        if let Some(proxy) = self.evidence.directory.proxies_of_hop(hop).next() {
            let summary = format!(
                "The ingress {} advertises no address, {need}.",
                proxy.resource.display_name()
            );
            let position = self.add(Cause::WrongAddress, &hop_id(hop), summary);

            let fix = "Set advertisedAddress and advertisedPort of the ZoneIngress, or write a \
                       MeshZoneAddress for a Dataplane with a zone listener.";
            self.fault(position).incident.fix = fix.to_owned();
            self.fault(position).add_place(place_of_zone_proxy(proxy));
            return position;
        }

        let what = if hop.role == ZoneRole::Egress {
            "egress"
        } else {
            "ingress"
        };
        let position = self.add(
            Cause::ProxyMissing,
            &hop_id(hop),
            format!("The zone {zone:?} has no {what}, {need}."),
        );

        let fault = self.fault(position);
        fault.add_place(place_in_zone(hop_role(hop.role), zone));
        if hop.role == ZoneRole::Egress {
            fault.incident.fix =
                "Start a ZoneEgress in the zone. If it had one, read that proxy's log.".to_owned();
        }
        position
    }
}

/// An egress does not read what it passes on, so any server at the address would satisfy it.
fn proves_path(at: &PathAddress<'_>, used: &AddressUse<'_>) -> bool {
    match used.probe {
        Some(ProbeOutcome::Answered | ProbeOutcome::LosesLargePackets) => true,
        Some(ProbeOutcome::Silent | ProbeOutcome::Refused) => false,
        Some(ProbeOutcome::Closed) if at.closed_zone.is_some() => false,
        _ => {
            used.caller.index.is_some()
                && used
                    .last
                    .is_some_and(|it| it.outcome == ConnectionOutcome::Works)
        }
    }
}
