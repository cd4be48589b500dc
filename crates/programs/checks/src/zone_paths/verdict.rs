//! Decides the state of one path, and names the part that is at fault.

use super::{
    Coverage,
    evidence::{Gate, Lack, Observation, Outcome},
    topology::{Topology, Witness},
};
use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity},
    service_map::ZoneProxyRole::{self, Egress, Ingress},
    zone_paths::{PathState, ZonePath},
};
use ikada_traffic::{Hop, ZoneProxy};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// What is this much older than the newest observation of an address is outdated.
const SAME_TIME: Duration = Duration::from_secs(10);

type Seen<'a> = (&'a Witness, &'a Observation);

/// The evidence about the calls from one zone to another.
#[derive(Default)]
pub(super) struct Path<'a> {
    pub(super) gates: BTreeMap<&'a Gate, Vec<Seen<'a>>>,
    pub(super) lacks: BTreeMap<ZoneProxyRole, &'a Lack>,
}

struct Fault {
    cause: Cause,
    message: String,
    fix: &'static str,
}

/// The two ends of a path.
#[derive(Clone, Copy)]
struct Ends<'a> {
    topology: &'a Topology,
    from: &'a str,
    to: &'a str,
}

fn is_failure((_, observation): &Seen<'_>) -> bool {
    matches!(observation.outcome, Outcome::Refused | Outcome::TimedOut)
}

fn proxies(count: usize) -> String {
    match count {
        1 => "1 proxy".to_owned(),
        _ => format!("{count} proxies"),
    }
}

impl Path<'_> {
    pub(super) fn judge(
        mut self,
        topology: &Topology,
        from: &str,
        to: &str,
        coverage: Option<&Coverage>,
    ) -> (ZonePath, Vec<Finding>) {
        for seen in self.gates.values_mut() {
            let newest = seen.iter().map(|(_, it)| it.at).max();
            seen.retain(|(_, it)| Some(it.at + SAME_TIME) >= newest);
        }
        let ends = Ends { topology, from, to };
        let mut faults: Vec<Fault> = self.lacks.values().map(|it| ends.lack(it)).collect();
        faults.extend(self.faults(ends));
        let working = self.working();
        let (state, detail) = match faults.first() {
            Some(fault) if working.is_empty() => (PathState::Failing, fault.message.clone()),
            Some(fault) => (PathState::Degraded, fault.message.clone()),
            None if working.is_empty() => self.without_proof(ends, coverage),
            None => (PathState::Reached, reached(&working)),
        };
        let severity = match state {
            PathState::Failing => Severity::Critical,
            _ => Severity::Warning,
        };
        let subject = match to {
            ZonePath::EXTERNAL => format!("zone {from:?} to external services"),
            _ => format!("zone {from:?} to zone {to:?}"),
        };
        let row = ZonePath {
            from: from.to_owned(),
            to: to.to_owned(),
            state,
            cause: faults.first().map(|fault| fault.cause.id().to_owned()),
            detail,
        };
        let finding = |it: Fault| it.cause.finding(severity, &subject, it.message, it.fix);
        (row, faults.into_iter().map(finding).collect())
    }

    fn seen(&self) -> impl Iterator<Item = (&Gate, &Seen<'_>)> {
        let gates = self.gates.iter();
        gates.flat_map(|(gate, seen)| seen.iter().map(move |seen| (*gate, seen)))
    }

    /// Whether clients have tried the egress, and none has got through.
    fn fails_via_egress(&self) -> bool {
        let via_egress = || self.seen().filter(|(gate, _)| gate.role == Egress);
        via_egress().any(|(_, seen)| is_failure(seen))
            && via_egress().all(|(_, (_, it))| it.outcome != Outcome::Works)
    }

    /// An egress does not read what it passes on, so any server at the address satisfies it. Its
    /// success counts only if its clients do not fail.
    fn working(&self) -> Vec<(&Gate, &Witness)> {
        let is_doubted = self.fails_via_egress();
        let working = self.seen().filter(|(_, (witness, it))| {
            it.outcome == Outcome::Works && !(is_doubted && witness.role.is_some())
        });
        working.map(|(gate, seen)| (gate, seen.0)).collect()
    }

    /// An egress closes a client's connection if it cannot reach the ingress. So it is at fault
    /// only if it has no failures of its own to show.
    fn faults(&self, ends: Ends<'_>) -> Vec<Fault> {
        let is_egress = |(witness, _): &Seen<'_>| witness.role == Some(Egress);
        let of_egress = || self.seen().map(|it| it.1).filter(|seen| is_egress(seen));
        let gets_calls = self.fails_via_egress() && of_egress().any(|it| self.is_newest(it.1));
        let is_excused = gets_calls || of_egress().any(is_failure);
        let mut faults = Vec::new();
        for (gate, seen) in &self.gates {
            let fails = |seen: &&Seen<'_>| is_failure(seen) || (gets_calls && is_egress(seen));
            let failed: Vec<&Seen<'_>> = seen.iter().filter(fails).collect();
            match gate.role {
                _ if failed.is_empty() => {}
                Egress if is_excused => {}
                Egress => faults.push(ends.egress_fault(gate, &failed)),
                Ingress => faults.push(ends.ingress_fault(gate, &failed)),
            }
        }
        faults
    }

    /// Whether it is from the same pair of readings as the newest evidence of the path.
    fn is_newest(&self, observation: &Observation) -> bool {
        let mut all = self.seen();
        all.all(|(_, (_, it))| it.at <= observation.at + SAME_TIME / 5)
            && observation.outcome != Outcome::FailsBehind
    }

    fn without_proof(&self, ends: Ends<'_>, coverage: Option<&Coverage>) -> (PathState, String) {
        let Ends { topology, from, to } = ends;
        let zone = topology.zones.get(from);
        let read = coverage.map_or(0, |it| it.read);
        let all = zone.map_or(0, |zone| zone.proxies);
        let doubt = self.seen().max_by_key(|(_, (_, it))| it.outcome);
        let error = coverage.and_then(|it| it.error.as_ref());
        let unknown = match (doubt, zone.and_then(|zone| zone.unknown), error) {
            (Some((_, (_, it))), ..) if it.outcome == Outcome::FailsBehind => format!(
                "the calls to {} fail, but no instance of it answers in zone {to:?}",
                it.service
            ),
            (Some((gate, _)), ..) => {
                format!("calls are sent to {}, and nothing comes back", gate.address)
            }
            (None, Some(reason), _) => reason.to_string(),
            (None, None, Some(error)) => {
                format!("{read} of {all} proxies were read and have not called it; {error}")
            }
            (None, None, None) => {
                let mut detail = format!("no recent call in {read} of {all} proxies");
                if ends.zone_proxies(Ingress).next().is_none() {
                    detail += &format!(", and zone {to:?} has no ingress");
                }
                return (PathState::NoTraffic, detail);
            }
        };
        (PathState::Unknown, unknown)
    }
}

fn reached(working: &[(&Gate, &Witness)]) -> String {
    let witnesses: BTreeSet<_> = working.iter().map(|(_, it)| &it.resource.key).collect();
    let gates: BTreeSet<_> = working
        .iter()
        .map(|it| (it.0.role, &it.0.address))
        .collect();
    let addresses: Vec<&str> = gates.iter().take(3).map(|it| it.1.as_str()).collect();
    let count = proxies(witnesses.len());
    format!("{count} got answers through {}", addresses.join(", "))
}

/// Says what happens to the connections, and whose they are.
fn symptom(failed: &[&Seen<'_>]) -> String {
    let how = if failed.iter().any(|it| it.1.outcome == Outcome::TimedOut) {
        "does not answer"
    } else {
        "refuses or closes"
    };
    let names = failed.iter().map(|(witness, _)| &witness.resource);
    let first = names.map(|it| it.display_name()).min().unwrap_or_default();
    match failed.len() {
        1 => format!("{how} the connections of {first}"),
        count => format!("{how} the connections of {count} proxies, such as {first}"),
    }
}

impl<'a> Ends<'a> {
    fn zone_proxies(self, role: ZoneProxyRole) -> impl Iterator<Item = &'a ZoneProxy> {
        let zone = match role {
            Ingress => self.to,
            Egress => self.from,
        };
        self.topology.of_hop(Hop { role, zone })
    }

    /// The proxy at a gate, its description, and whether it is known to be offline.
    fn at(self, gate: &Gate) -> (Option<&'a ZoneProxy>, String, bool) {
        let there = || {
            self.zone_proxies(gate.role)
                .filter(|it| it.is_at(&gate.address))
        };
        let is_offline = |proxy: &ZoneProxy| self.topology.offline.contains(&proxy.resource.key);
        let proxy = there().min_by_key(|proxy| is_offline(proxy));
        let name = match proxy {
            Some(it) => format!("{} {}", it.resource.kind(), it.resource.display_name()),
            None => "the ingress".to_owned(),
        };
        let description = format!("{name} at {}", gate.address);
        (proxy, description, proxy.is_some_and(is_offline))
    }

    fn lack(self, lack: &Lack) -> Fault {
        let Ends { from, to, .. } = self;
        let service = &lack.service;
        let mut present = self.zone_proxies(lack.role);
        match (lack.role, present.find(|proxy| proxy.dialled.is_none())) {
            (Egress, _) => Fault {
                cause: Cause::EgressMissing,
                message: format!("zone {from:?} has no egress, which the calls to {service} need"),
                fix: "Start a ZoneEgress in the zone. If it had one, read that proxy's log.",
            },
            (Ingress, None) => Fault {
                cause: Cause::IngressMissing,
                message: format!("zone {to:?} has no ingress, which the calls to {service} need"),
                fix: "Start a ZoneIngress in the called zone. If it had one, read that proxy's \
                      log: its token may have expired.",
            },
            (Ingress, Some(proxy)) => Fault {
                cause: Cause::IngressMisadvertised,
                message: format!(
                    "the ingress {} advertises no address, which the calls to {service} need",
                    proxy.resource.display_name()
                ),
                fix: "Set advertisedAddress and advertisedPort of the ZoneIngress, or write a \
                      MeshZoneAddress for a Dataplane with a zone listener.",
            },
        }
    }

    fn egress_fault(self, gate: &Gate, failed: &[&Seen<'_>]) -> Fault {
        let (_, egress, is_offline) = self.at(gate);
        let mut message = format!("{egress} {}", symptom(failed));
        if is_offline {
            message += ", and is not connected to its zone";
        }
        Fault {
            cause: Cause::EgressUnreachable,
            message,
            fix: "Start the egress, and open its port to the proxies of its zone.",
        }
    }

    fn ingress_fault(self, gate: &Gate, failed: &[&Seen<'_>]) -> Fault {
        let (proxy, ingress, is_offline) = self.at(gate);
        let mut fault = Fault {
            cause: Cause::IngressUnreachable,
            message: format!("{ingress} {}", symptom(failed)),
            fix: "Open that address to the calling zone in each firewall and load balancer on the \
                  way, and check that the ingress runs.",
        };
        let addresses = proxy.and_then(|it| it.listens.as_ref().zip(it.dialled.as_ref()));
        if is_offline {
            fault.message += ", and is not connected to its zone";
            fault.fix = "Start the ingress. If it runs, read its log: its token may have expired.";
        } else if let Some((own, advertised)) = addresses.filter(|(a, b)| a != b) {
            fault.message += &format!("; it listens on {}, port {}", own.0, own.1);
            let is_refused = failed.iter().all(|it| it.1.outcome != Outcome::TimedOut);
            let has_worked = failed.iter().any(|it| it.1.has_worked);
            if !has_worked && (is_refused || own.0 == advertised.0) {
                fault.cause = Cause::IngressMisadvertised;
                fault.message += ", so the advertised address or port may be wrong";
                fault.fix = "Correct advertisedAddress and advertisedPort of the ZoneIngress, or \
                             forward that address to the one on which it listens.";
            }
        } else if !self.topology.is_global {
            fault.fix = "Open that address to this zone in each firewall and load balancer on the \
                         way. `ikadactl check` on the global tells whether the ingress runs and \
                         reaches the service.";
        }
        fault
    }
}
