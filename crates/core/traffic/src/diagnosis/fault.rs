//! An incident with the parts of the directory that it is about.

use super::{Analysis, ZonePair};
use crate::{
    Directory, Route,
    meter::rounded,
    top::{Focus, service_ref},
};
use ikada_api_types::{
    check::Severity,
    incident::{Incident, IncidentCause as Cause},
    send::{Hop, HopRole},
};
use ikada_topology::{ZoneProxy, ZoneRole};
use std::collections::{BTreeMap, BTreeSet};

const MAX_LISTED: usize = 10;
const MAX_AFFECTED: usize = 100;
const MAX_EVIDENCE: usize = 6;

/// An incident, with the indexes of what it is about.
pub struct DiagnosedFault {
    /// It lacks its policies and its start.
    pub incident: Incident,
    /// The nodes whose calls it affects.
    pub nodes: BTreeSet<usize>,
    /// The proxies that have it, or whose calls fail by it.
    pub proxies: BTreeSet<usize>,
    /// The zone proxies that have it.
    pub zone_proxies: BTreeSet<usize>,
    /// The nodes of each client and service whose calls fail by it.
    pub lines: BTreeSet<(usize, usize)>,
    /// The nodes that fail their callers because of it. The nearest comes first.
    pub affected: Vec<usize>,
    /// The clients and services whose calls fail because of those.
    pub affected_lines: BTreeSet<(usize, usize)>,
    /// The paths between zones that it is on.
    pub paths: BTreeSet<ZonePair>,
    /// One call that fails by it.
    pub route: Option<Route>,
    /// One instance whose sidecar has counted it.
    pub instance: Option<usize>,
    /// The stored health of a proxy, a service or a zone shows it too.
    pub is_in_health: bool,
    /// It is of interest whichever service the question is about.
    pub(super) is_general: bool,
    /// It fails other calls than those that were always rejected.
    pub(super) breaks_calls: bool,
    /// A service can show it because its own calls fail.
    pub(super) may_follow: bool,
    /// Some of the service's own calls fail, but too few to account for it.
    pub(super) has_own_failures: bool,
    /// All instances whose sidecar has counted it, by their index.
    pub(super) instances: BTreeMap<usize, FailingInstance>,
}

/// What one instance adds to a fault.
pub(super) struct FailingInstance {
    pub(super) node: usize,
    pub(super) place: Hop,
    pub(super) evidence: String,
}

impl DiagnosedFault {
    pub(super) fn add_place(&mut self, place: Hop) {
        let places = &mut self.incident.places;
        if places.len() < MAX_LISTED && !places.contains(&place) {
            places.push(place);
        }
    }

    pub(super) fn add_evidence(&mut self, sentence: String) {
        let evidence = &mut self.incident.evidence;
        if evidence.len() < MAX_EVIDENCE && !evidence.contains(&sentence) {
            evidence.push(sentence);
        }
    }

    /// Whether somebody has configured these calls to fail.
    pub fn is_deliberate(&self) -> bool {
        matches!(
            self.incident.cause,
            Cause::Denied | Cause::RateLimit | Cause::FaultInjection | Cause::ZoneDrained
        )
    }

    /// The lines of its own clients, and those of the affected services.
    pub fn all_lines(&self) -> impl Iterator<Item = &(usize, usize)> {
        self.lines.union(&self.affected_lines)
    }

    /// Its own nodes, and the affected ones.
    pub fn all_nodes(&self) -> impl Iterator<Item = &usize> {
        self.nodes.iter().chain(&self.affected)
    }

    /// Whether a question about these calls should show it.
    pub fn concerns(&self, focus: &Focus) -> bool {
        let is_selected = |node: &usize| focus.is_called(*node) || focus.is_serving(*node);

        self.is_general || !focus.has_service() || self.all_nodes().any(is_selected)
    }

    pub(super) fn complete(&mut self, directory: &Directory) {
        let named = |nodes: &BTreeSet<usize>| {
            nodes
                .iter()
                .take(MAX_LISTED)
                .map(|node| service_ref(directory, *node))
                .collect()
        };
        let incident = &mut self.incident;

        // A client that was never allowed shows only that its permission works.
        let may_be_denial = incident.cause == Cause::Denied
            || (incident.cause == Cause::Unknown && !self.lines.is_empty());
        if may_be_denial && !self.breaks_calls {
            incident.severity = Severity::Ok;
        }

        incident.services = named(&self.nodes);
        incident.clients = named(&self.lines.iter().map(|(client, _)| *client).collect());
        let affected = self.affected.iter().take(MAX_AFFECTED);
        incident.affected = affected.map(|it| service_ref(directory, *it)).collect();
        incident.calls = rounded(incident.calls);
        incident.failed = rounded(incident.failed.min(incident.calls));

        let mut names: Vec<&str> = incident
            .places
            .iter()
            .filter_map(|it| it.name.as_deref())
            .collect();
        if names.len() == MAX_LISTED {
            names.push("…");
        }
        incident.summary = incident.summary.replace(PLACES, &names.join(", "));
    }
}

/// The sentences that follow an incident's summary: its policies, evidence and affected services.
pub fn explanation(incident: &Incident) -> Vec<String> {
    let mut sentences = Vec::new();

    if !incident.policies.is_empty() {
        let policies = incident
            .policies
            .iter()
            .map(|it| format!("{} {}", it.kind, it.name));
        sentences.push(format!(
            "Cause: {} by {}.",
            incident.cause,
            Vec::from_iter(policies).join(" or ")
        ));
    }
    sentences.extend(incident.evidence.iter().cloned());

    if !incident.affected.is_empty() {
        let listed = incident.affected.iter().take(MAX_LISTED);
        let mut names = Vec::from_iter(listed.map(|it| qualified_name(&it.zone, &it.name)));
        if incident.affected.len() > MAX_LISTED {
            names.push("…".to_owned());
        }
        sentences.push(format!(
            "Affected, because their own calls fail: {}.",
            names.join(", ")
        ));
    }
    sentences
}

fn qualified_name(zone: &str, name: &str) -> String {
    match zone {
        "" => name.to_owned(),
        zone => format!("{zone}/{name}"),
    }
}

/// An incident as one paragraph, without its fix.
pub fn describe(incident: &Incident) -> String {
    [vec![incident.summary.clone()], explanation(incident)]
        .concat()
        .join(" ")
}

/// Stands in a summary for the names of all places.
pub(super) const PLACES: &str = "{places}";

impl Analysis<'_> {
    /// Finds or adds the fault with this cause and subject, and returns its position.
    pub(super) fn add(&mut self, cause: Cause, subject: &str, summary: String) -> usize {
        let faults = &mut self.result.faults;
        let mesh = self.evidence.mesh;
        let is_call_sent = self.evidence.sent.is_some();

        *self
            .positions
            .entry(format!("{cause}/{subject}"))
            .or_insert_with_key(|id| {
                faults.push(DiagnosedFault {
                    incident: Incident {
                        id: id.clone(),
                        mesh: mesh.to_owned(),
                        cause,
                        possible: Vec::new(),
                        severity: Severity::Warning,
                        places: Vec::new(),
                        services: Vec::new(),
                        clients: Vec::new(),
                        affected: Vec::new(),
                        policies: Vec::new(),
                        summary,
                        evidence: Vec::new(),
                        fix: usual_fix(cause, is_call_sent).to_owned(),
                        calls: 0.0,
                        failed: 0.0,
                        since: 0,
                        has_known_start: false,
                    },
                    nodes: BTreeSet::new(),
                    proxies: BTreeSet::new(),
                    zone_proxies: BTreeSet::new(),
                    lines: BTreeSet::new(),
                    affected: Vec::new(),
                    affected_lines: BTreeSet::new(),
                    paths: BTreeSet::new(),
                    route: None,
                    instance: None,
                    is_in_health: false,
                    is_general: false,
                    breaks_calls: false,
                    may_follow: false,
                    has_own_failures: false,
                    instances: BTreeMap::new(),
                });
                faults.len() - 1
            })
    }

    pub(super) fn fault(&mut self, position: usize) -> &mut DiagnosedFault {
        &mut self.result.faults[position]
    }

    pub(super) fn cause(&self, position: usize) -> Cause {
        self.result.faults[position].incident.cause
    }

    /// Records that calls to a node can meet a fault.
    pub(super) fn link_node(&mut self, position: usize, node: usize) {
        self.of_node.entry(node).or_default().insert(position);
        self.fault(position).nodes.insert(node);
    }

    pub(super) fn place_of_proxy(&self, index: usize, role: HopRole) -> Hop {
        let proxy = &self.evidence.directory.proxies[index];
        Hop {
            role,
            name: Some(proxy.resource.display_name().to_owned()),
            zone: Some(self.evidence.zone_of(index).to_owned()),
            address: proxy.address(proxy.node),
        }
    }

    /// Records that a proxy, or its application, has a fault.
    pub(super) fn link_proxy(&mut self, position: usize, index: usize, role: HopRole) {
        let place = self.place_of_proxy(index, role);

        self.of_proxy.entry(index).or_default().insert(position);
        let fault = self.fault(position);
        fault.proxies.insert(index);
        fault.add_place(place);
    }

    /// A node within a sentence, such as `west/web`.
    pub(super) fn service_name(&self, node: usize) -> String {
        let node = &self.evidence.directory.nodes[node];
        qualified_name(&node.zone, &node.name)
    }
}

pub(super) fn place_in_zone(role: HopRole, zone: &str) -> Hop {
    Hop {
        role,
        name: None,
        zone: Some(zone.to_owned()).filter(|it| !it.is_empty()),
        address: None,
    }
}

pub(super) fn hop_role(role: ZoneRole) -> HopRole {
    match role {
        ZoneRole::Ingress => HopRole::Ingress,
        ZoneRole::Egress => HopRole::Egress,
    }
}

pub(super) fn place_of_zone_proxy(proxy: &ZoneProxy) -> Hop {
    Hop {
        name: Some(proxy.resource.display_name().to_owned()),
        address: proxy.dialled().map(|it| it.to_string()),
        ..place_in_zone(hop_role(proxy.role), &proxy.zone)
    }
}

fn usual_fix(cause: Cause, is_call_sent: bool) -> &'static str {
    match cause {
        Cause::Denied => "If the calls are wanted, change the permission or roll it back.",
        Cause::Timeout => "Raise the timeout, or find out why the service has become slow.",
        Cause::CircuitBreaker => "Raise the limit, or add instances.",
        Cause::RateLimit => "If the calls are wanted, raise the limit.",
        Cause::FaultInjection => "When the experiment is over, delete the policy.",
        Cause::NoRoute => "Correct the route's matches and backends. `ikadactl why` shows them.",
        Cause::ApplicationErrors | Cause::ApplicationHangs | Cause::ApplicationCloses => {
            "Read the application's log."
        }
        Cause::ApplicationDown => "Start the application, or correct the port that leads to it.",
        Cause::NoInstance => "Start an instance with its sidecar, unless the service is retired.",
        Cause::ProxyUnreachable => "Check that the proxy and its machine run, and open its ports.",
        Cause::ProxyMissing => {
            "Start a ZoneIngress in the called zone, as a closed one if the site has no open port. \
             If it had one, read that proxy's log: its token may have expired."
        }
        Cause::WrongAddress => {
            "Correct advertisedAddress and advertisedPort of the ZoneIngress, or forward that \
             address to the one on which it listens."
        }
        Cause::TunnelMissing | Cause::TunnelBroken => {
            "Read the logs of the ingresses of both zones."
        }
        Cause::LargePacketsLost => {
            "Clamp the TCP MSS or lower the MTU on the link between the zones, or let ICMP's \
             \"fragmentation needed\" through."
        }
        Cause::ZoneDrained => "When its maintenance is over, enable the Zone on the global.",
        Cause::ZoneUnreachable => {
            "Repair the zone's network. Run `ikadactl zone status` in the zone."
        }
        Cause::WrongClock => "Synchronise the machine's clock with NTP.",
        Cause::CertificateRejected => {
            "Check that both proxies have a current certificate, and trust each other's CA."
        }
        Cause::UnknownName => "Look the name up on that machine, and read the answer.",
        Cause::ProxyRejects => "If the calls are wanted, change what the proxy accepts.",
        Cause::UnknownPort => "Correct the port in the application, or add it to the service.",
        Cause::HealthCheck => {
            "Correct what the health check asks and expects, or make the instances pass it."
        }
        Cause::Unknown if is_call_sent => {
            "Read the logs of the proxies on the call's path, and that of the application. A \
             MeshAccessLog with %RESPONSE_CODE_DETAILS% shows why Envoy ends each request."
        }
        Cause::Unknown => "Send one call with `ikadactl why CLIENT SERVICE --send` on the global.",
    }
}
