//! Turns the diagnosis of each mesh's calls into findings, and into the table of paths between
//! zones. It decides no cause.

use crate::tunnels;
use ikada_api_types::{
    cause::Cause,
    check::{CheckReport, Finding, Severity},
    incident::{Incident, IncidentCause},
    send::HopRole,
    zone_paths::{PathState, ZonePath},
};
use ikada_health::{Visibility, tunnels::TunnelHealth};
use ikada_model::Kind;
use ikada_topology::ZoneRole;
use ikada_traffic::diagnosis::{DiagnosedFault, MeshCalls, ZonePair, describe};
use ikada_world::World;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

const MAX_PATHS: usize = 1000;

/// What the calls of all meshes add to a check.
#[derive(Default)]
pub struct CallReport {
    /// The worst comes first.
    pub paths: Vec<ZonePath>,
    /// The worst comes first.
    pub incidents: Vec<Incident>,
    pub findings: Vec<Finding>,
    pub notes: Vec<String>,
    /// The subjects of the services whose instances answer calls.
    answering: BTreeSet<String>,
    /// Those of the services whose clients' calls fail.
    called_in_vain: BTreeSet<String>,
}

#[derive(Default)]
struct ZoneFacts<'a> {
    proxies: usize,
    read: usize,
    error: Option<&'a str>,
    has_ingress: bool,
}

#[derive(Default)]
struct PathFacts<'a> {
    /// By their ids, because several meshes can meet the same fault.
    faults: BTreeMap<&'a str, &'a DiagnosedFault>,
    reached: BTreeSet<&'a str>,
}

impl CallReport {
    pub fn of(world: &World, visibility: &Visibility, meshes: &[MeshCalls]) -> CallReport {
        let mut report = CallReport::default();
        let mut paths = BTreeMap::<ZonePair, PathFacts<'_>>::new();

        for calls in meshes {
            report.add_mesh(calls);

            for fault in calls
                .diagnosis
                .faults
                .iter()
                .filter(|it| !it.is_deliberate())
            {
                for path in &fault.paths {
                    paths
                        .entry(path.clone())
                        .or_default()
                        .faults
                        .insert(&fault.incident.id, fault);
                }
            }
            for (path, addresses) in &calls.diagnosis.reached {
                paths
                    .entry(path.clone())
                    .or_default()
                    .reached
                    .extend(addresses.iter().map(String::as_str));
            }
        }

        let zones = zone_facts(world, meshes);
        for (from, _) in zones.iter().filter(|(_, zone)| zone.proxies > 0) {
            for to in zones.keys().filter(|to| *to != from) {
                paths
                    .entry(ZonePair {
                        from: (*from).to_owned(),
                        to: (*to).to_owned(),
                    })
                    .or_default();
            }
        }
        for (pair, facts) in paths {
            let doubt = visibility
                .unknown_reason(world, &pair.from)
                .map(|it| it.to_string());
            report.add_path(pair, &facts, &zones, doubt);
        }
        if let Some(health) = TunnelHealth::of(world, visibility) {
            report.notes.extend(tunnels::note(&health, visibility));
            for path in &mut report.paths {
                tunnels::correct_path(&health, path);
            }
        }

        report.paths.sort_by_key(|path| path.state);
        report
            .paths
            .truncate(if zones.len() > 1 { MAX_PATHS } else { 0 });
        report.incidents.sort_by_key(|it| Reverse(it.severity));
        report
    }

    /// The report of a diagnosis that has panicked.
    pub fn failed() -> CallReport {
        let finding = Cause::CallsUnknown.finding(
            Severity::Warning,
            "cluster",
            "checking the calls has failed",
            "Report this with the node's log.",
        );
        CallReport {
            findings: vec![finding],
            ..CallReport::default()
        }
    }

    /// Corrects the findings of the stored state by the calls. A service whose proxies have only
    /// lost their control plane is not down, and one that is called in vain is urgent.
    pub fn correct(&self, findings: &mut Vec<Finding>) {
        findings.retain_mut(|finding| {
            if finding.id != Cause::ServiceDown.id() {
                return true;
            }
            if self.called_in_vain.contains(&finding.subject) {
                finding.severity = Severity::Critical;
                return true;
            }
            !(finding.message.contains("lost the control plane")
                && self.answering.contains(&finding.subject))
        });
    }

    /// The incidents that a report lists.
    pub fn worst_incidents(&self) -> Vec<Incident> {
        self.incidents
            .iter()
            .take(CheckReport::LISTED)
            .cloned()
            .collect()
    }

    fn add_mesh(&mut self, calls: &MeshCalls) {
        let mesh = &calls.mesh;
        let subject = |node: &usize| {
            let node = &calls.directory.nodes[*node];
            match node.resource.as_ref().and_then(|it| it.key()) {
                Some(key) => key.to_string(),
                None => format!("service {:?} in mesh {mesh:?}", node.name),
            }
        };
        self.answering
            .extend(calls.diagnosis.answering.iter().map(subject));

        let (standing, faults): (Vec<_>, Vec<_>) = calls
            .diagnosis
            .faults
            .iter()
            .partition(|it| it.incident.severity == Severity::Ok);
        if let Some(first) = standing.first() {
            self.notes.push(format!(
                "Mesh {mesh:?} rejects calls that are not known to have worked before, which \
                 `ikadactl top` lists. {}",
                first.incident.summary
            ));
        }

        for fault in faults {
            let incident = &fault.incident;
            self.incidents.push(incident.clone());
            if incident.severity == Severity::Critical {
                self.called_in_vain.extend(fault.all_nodes().map(subject));
            }

            let is_reported_elsewhere =
                path_cause(fault).is_some() || (fault.is_in_health && fault.lines.is_empty());
            if !is_reported_elsewhere {
                self.findings.push(cause(fault).finding(
                    incident.severity,
                    format!("mesh {mesh:?}"),
                    describe(incident),
                    &incident.fix,
                ));
            }
        }

        let truncated: usize = calls.zones.iter().map(|zone| zone.truncated).sum();
        if truncated > 0 {
            self.notes.push(format!(
                "Of {truncated} proxies of mesh {mesh:?}, only the most called services were read."
            ));
        }

        let connected = calls.zones.iter().filter(|zone| zone.connected);
        let (asked, online) = connected.fold((0, 0), |sum, zone| {
            (sum.0 + zone.read + zone.failed, sum.1 + zone.online)
        });
        if asked < online {
            self.notes.push(format!(
                "The calls of mesh {mesh:?} were read from {asked} of its {online} connected \
                 proxies. The next check reads others."
            ));
        }
    }

    fn add_path(
        &mut self,
        pair: ZonePair,
        facts: &PathFacts<'_>,
        zones: &BTreeMap<&str, ZoneFacts<'_>>,
        doubt: Option<String>,
    ) {
        let worst = facts.faults.values().min_by_key(|it| it.incident.cause);
        let (state, detail) = match worst {
            Some(fault) if !facts.reached.is_empty() => {
                (PathState::Degraded, fault.incident.summary.clone())
            }
            Some(fault) if path_cause(fault).is_some() => {
                (PathState::Failing, fault.incident.summary.clone())
            }
            Some(fault) => (PathState::Unknown, fault.incident.summary.clone()),
            None if facts.reached.is_empty() => without_proof(&pair, zones, doubt),
            None => {
                let addresses = Vec::from_iter(facts.reached.iter().take(3).copied()).join(", ");
                (
                    PathState::Reached,
                    format!("calls or probes got answers through {addresses}"),
                )
            }
        };

        let ZonePair { from, to } = pair;
        let subject = match to.as_str() {
            ZonePath::EXTERNAL => format!("zone {from:?} to external services"),
            _ => format!("zone {from:?} to zone {to:?}"),
        };
        for fault in facts.faults.values().filter(|it| !has_tunnel_finding(it)) {
            let incident = &fault.incident;
            let severity = if state == PathState::Failing {
                Severity::Critical
            } else {
                incident.severity
            };
            self.findings.extend(
                path_cause(fault)
                    .map(|it| it.finding(severity, &subject, describe(incident), &incident.fix)),
            );
        }

        let cause = worst.map(|fault| path_cause(fault).unwrap_or(cause(fault)).id().to_owned());
        self.paths.push(ZonePath {
            from,
            to,
            state,
            cause,
            detail,
        });
    }
}

fn cause(fault: &DiagnosedFault) -> Cause {
    match fault.incident.cause {
        _ if fault.is_deliberate() => Cause::CallsRejected,
        IncidentCause::WrongClock => Cause::ProxyClock,
        IncidentCause::Unknown if fault.lines.is_empty() => Cause::CallsUnknown,
        _ => Cause::CallsFailing,
    }
}

/// Whether the check of the stored state has reported it, together with all paths that it is on.
fn has_tunnel_finding(fault: &DiagnosedFault) -> bool {
    fault.is_in_health
        && matches!(
            fault.incident.cause,
            IncidentCause::TunnelMissing | IncidentCause::TunnelBroken
        )
}

/// The finding for a fault of a path between zones.
fn path_cause(fault: &DiagnosedFault) -> Option<Cause> {
    fault.paths.first()?;
    let is_egress = fault.incident.places.first()?.role == HopRole::Egress;

    match fault.incident.cause {
        IncidentCause::ProxyMissing if is_egress => Some(Cause::EgressMissing),
        IncidentCause::ProxyMissing => Some(Cause::IngressMissing),
        IncidentCause::ProxyUnreachable if is_egress => Some(Cause::EgressUnreachable),
        IncidentCause::ProxyUnreachable | IncidentCause::ZoneUnreachable => {
            Some(Cause::IngressUnreachable)
        }
        IncidentCause::WrongAddress => Some(Cause::IngressMisadvertised),
        IncidentCause::TunnelMissing => Some(Cause::TunnelMissing),
        IncidentCause::TunnelBroken => Some(Cause::TunnelBroken),
        IncidentCause::LargePacketsLost => Some(Cause::LargePacketsLost),
        _ => None,
    }
}

/// The zones that have a service or a zone proxy, and are enabled.
fn zone_facts<'a>(world: &World, meshes: &'a [MeshCalls]) -> BTreeMap<&'a str, ZoneFacts<'a>> {
    let mut zones = BTreeMap::<&str, ZoneFacts<'_>>::new();
    for calls in meshes {
        for node in &calls.directory.nodes {
            zones.entry(&node.zone).or_default();
        }
        for proxy in &calls.directory.zone_proxies {
            zones.entry(&proxy.zone).or_default().has_ingress |= proxy.role == ZoneRole::Ingress;
        }
        for coverage in &calls.zones {
            let zone = zones.entry(&coverage.name).or_default();
            zone.proxies += coverage.proxies;
            zone.read += coverage.read;
            zone.error = zone.error.or(coverage.error.as_deref());
        }
    }

    zones.retain(|name, _| {
        let zone = world.find(Kind::Zone, "", name);
        !name.is_empty() && zone.is_none_or(|zone| zone.spec.value()["enabled"] != false)
    });
    zones
}

fn without_proof(
    pair: &ZonePair,
    zones: &BTreeMap<&str, ZoneFacts<'_>>,
    doubt: Option<String>,
) -> (PathState, String) {
    let none = ZoneFacts::default();
    let ZoneFacts {
        proxies,
        read,
        error,
        ..
    } = zones.get(pair.from.as_str()).unwrap_or(&none);

    let unread = error.map(|error| {
        format!("{read} of {proxies} proxies were read and have not called it; {error}")
    });
    if let Some(doubt) = doubt.or(unread) {
        return (PathState::Unknown, doubt);
    }

    let mut detail =
        format!("no recent answer to a call or a probe in {read} of {proxies} proxies");
    if !zones.get(pair.to.as_str()).unwrap_or(&none).has_ingress {
        detail += &format!(", and zone {:?} has no ingress", pair.to);
    }
    (PathState::NoTraffic, detail)
}
