//! The faults of a run with `--incidents`, and what each makes true. That follows from the
//! injection and from the documented meaning of each cause, and never from a tool's answer.

use super::{
    TrafficFault, application, drained_zone, firewall, harmful_policy, hung_proxy, isolation,
    killed_ingress,
    misdirected_calls::{self, EXTERNAL_ID, MISTYPED_ID, PASSTHROUGH_ID},
    sidecar,
};
use crate::{
    bed::net,
    facts::{CallPath, InjectedIncident, TrueCause, TruePlace},
    faults::PlacedFault,
    mesh::layout::{self, CallFlow, PRIMARY_ZONE, REMOTE_CLIENT},
    topology::Topology,
};
use std::slice;

/// What a fault has done to the hosts that it hits. A text is the name of a cause.
#[derive(Clone, Copy)]
enum FaultDamage {
    Application(&'static str),
    ExitedApplication,
    /// The proxy hangs, or is cut off from everything.
    SilentProxy,
    KilledProxy,
    /// The proxy runs, and stays connected to its node.
    Ingress(&'static str),
    WrongClock,
    ZoneLink,
    DrainedZone,
    /// The cause, and the id of the service under which the calls are counted.
    Misdirected(&'static str, &'static str),
    Policy(&'static str),
}

impl FaultDamage {
    /// Returns true if the names of the services on its hosts say where it is.
    fn is_in_service(self) -> bool {
        !matches!(
            self,
            FaultDamage::ZoneLink | FaultDamage::DrainedZone | FaultDamage::Misdirected(..)
        )
    }
}

/// These fail the whole chain, although its other applications are healthy.
static CHAIN_ENDS: &[(&[TrafficFault], FaultDamage)] = {
    use FaultDamage::*;
    &[
        (
            &application::FAILING_VAULT,
            Application("application-errors"),
        ),
        (&application::HUNG_VAULT, Application("application-hangs")),
        (
            &application::HUNG_DATABASE,
            Application("application-hangs"),
        ),
        (&application::CLOSING_END, Application("application-closes")),
        (&application::EXITED_END, ExitedApplication),
        (&sidecar::STOPPED_DATABASE, KilledProxy),
    ]
};

static OTHER_INCIDENTS: &[(&[TrafficFault], FaultDamage)] = {
    use FaultDamage::*;
    &[
        (&application::EXITED, ExitedApplication),
        (&application::HUNG, Application("application-hangs")),
        (&application::DEADLOCKED, Application("application-hangs")),
        (&application::FAILING, Application("application-errors")),
        (&application::CLOSING, Application("application-closes")),
        (&isolation::MACHINES, SilentProxy),
        (&hung_proxy::SIDECARS, SilentProxy),
        // A single killed ingress fails no calls, and is deregistered before an answer is settled.
        (slice::from_ref(&killed_ingress::INGRESSES[1]), KilledProxy),
        (&hung_proxy::INGRESSES, SilentProxy),
        (&isolation::INGRESSES, SilentProxy),
        (&isolation::ZONE_LINKS, ZoneLink),
        (&drained_zone::ZONE, DrainedZone),
        (&firewall::BLOCKED_STANDBY, Ingress("proxy-unreachable")),
        (&firewall::LARGE_PACKETS, Ingress("large-packets-lost")),
        (&sidecar::WRONG_CLOCKS, WrongClock),
        (&sidecar::STOPPED_CLIENT, KilledProxy),
        (
            &misdirected_calls::MISTYPED_NAME,
            Misdirected("unknown-name", MISTYPED_ID),
        ),
        (
            &misdirected_calls::EXTERNAL_NAME,
            Misdirected("unknown-name", EXTERNAL_ID),
        ),
        (
            &misdirected_calls::WRONG_PORT,
            Misdirected("unknown-port", PASSTHROUGH_ID),
        ),
        (&harmful_policy::DENIALS, Policy("denied")),
        (&harmful_policy::TIMEOUT, Policy("timeout")),
        (&harmful_policy::RATE_LIMIT, Policy("rate-limit")),
        (&harmful_policy::CIRCUIT_BREAKER, Policy("circuit-breaker")),
        (&harmful_policy::FAULT_INJECTION, Policy("fault-injection")),
        (&harmful_policy::MISSING_BACKEND, Policy("no-route")),
    ]
};

/// Lists each kind of incident with its forms.
pub fn groups() -> impl Iterator<Item = &'static [TrafficFault]> {
    other_groups().chain(chain_groups())
}

/// Lists the kinds that break the end of the chain.
pub fn chain_groups() -> impl Iterator<Item = &'static [TrafficFault]> {
    CHAIN_ENDS.iter().map(|&(forms, _)| forms)
}

/// Lists the remaining kinds.
pub fn other_groups() -> impl Iterator<Item = &'static [TrafficFault]> {
    OTHER_INCIDENTS.iter().map(|&(forms, _)| forms)
}

/// Returns what is true without a fault.
pub fn calm(topology: &Topology) -> InjectedIncident {
    let flows = layout::flows(topology);
    InjectedIncident {
        fault: "no fault".to_owned(),
        tallied: flows
            .iter()
            .filter(|flow| flow.is_steady)
            .map(CallFlow::path)
            .collect(),
        callers: flows
            .iter()
            .filter(|flow| flow.forwarding_timeout.is_some())
            .map(|flow| flow.client.name.to_owned())
            .collect(),
        ..InjectedIncident::default()
    }
}

/// Returns what these faults make true together, or `None` if one has no known cause.
pub fn truth(topology: &Topology, hits: &[PlacedFault]) -> Option<InjectedIncident> {
    let mut truth = calm(topology);
    if !hits.is_empty() {
        let names: Vec<String> = hits.iter().map(|hit| hit.fault.to_string()).collect();
        truth.fault = names.join(" and ");
    }
    truth.is_pair = hits.len() > 1;

    for hit in hits {
        add_fault(&mut truth, topology, hit)?;
    }
    Some(truth)
}

fn add_fault(truth: &mut InjectedIncident, topology: &Topology, hit: &PlacedFault) -> Option<()> {
    let &(_, damage) = OTHER_INCIDENTS
        .iter()
        .chain(CHAIN_ENDS)
        .find(|(forms, _)| forms.iter().any(|form| form.name == hit.fault.name()))?;
    let places = FaultPlaces { topology, hit };

    match damage {
        FaultDamage::Application(cause) => truth.causes.push(places.in_role(cause, "application")),
        FaultDamage::ExitedApplication => {
            truth
                .causes
                .push(places.in_role("application-down", "application"));
            truth.consequences.extend(places.total_loss());
        }
        FaultDamage::SilentProxy => {
            truth.causes.push(places.at_proxies("proxy-unreachable"));
            truth.consequences.extend(places.total_loss());
        }
        FaultDamage::KilledProxy => {
            truth.causes.push(places.at_proxies("proxy-unreachable"));
            truth.causes.extend(places.total_loss());
            truth.unreadable.extend(places.names());
        }
        FaultDamage::Ingress(cause) => truth.causes.push(places.at_proxies(cause)),
        FaultDamage::WrongClock => {
            truth.causes.push(places.at_proxies("wrong-clock"));
            // For a clock that is behind, the certificates of its peers are not valid yet.
            if sidecar::OFFSET_HOURS[hit.fault.variant] < 0 {
                truth
                    .consequences
                    .push(places.at_proxies("certificate-rejected"));
                truth.unreadable.extend(places.names());
            }
        }
        FaultDamage::ZoneLink => {
            truth
                .causes
                .push(places.in_zone("zone-unreachable", PRIMARY_ZONE));
            truth
                .consequences
                .push(places.at_proxies("proxy-unreachable"));
            truth.unreadable.extend(places.names());
        }
        FaultDamage::DrainedZone => {
            truth
                .causes
                .push(places.in_zone("zone-drained", PRIMARY_ZONE));
            // Other zones lose its MeshServices, and so their host names.
            truth.consequences.push(TrueCause {
                cause: "unknown-name".to_owned(),
                proxies: places.proxies_on(&[layout::proxy_host(topology, REMOTE_CLIENT)?]),
                ..TrueCause::default()
            });
        }
        FaultDamage::Misdirected(cause, service) => {
            truth.causes.push(places.in_role(cause, "clientSidecar"));
            for client in places.names() {
                truth.tallied.push(CallPath {
                    client,
                    service: service.to_owned(),
                });
            }
        }
        FaultDamage::Policy(cause) => truth.causes.push(places.by_policy(cause)),
    }

    if let FaultDamage::Policy(_) = damage {
        let service = harmful_policy::harmed_service(hit.fault.name());
        truth.services.insert(service.to_owned());
    }
    for instance in layout::services(topology) {
        if hit.includes(instance.host) {
            truth.callers.remove(instance.name);
            if damage.is_in_service() {
                truth.services.insert(instance.name.to_owned());
            }
        }
    }
    Some(())
}

/// Places causes where a fault has hit.
struct FaultPlaces<'a> {
    topology: &'a Topology,
    hit: &'a PlacedFault,
}

impl FaultPlaces<'_> {
    fn proxies_on(&self, hosts: &[usize]) -> Vec<TruePlace> {
        let sidecars = layout::services(self.topology).into_iter().map(|s| {
            (
                s.host,
                s.dataplane,
                s.zone,
                vec!["clientSidecar", "serverSidecar"],
            )
        });
        let ingresses = layout::ingresses(self.topology)
            .into_iter()
            .map(|i| (i.host, i.name, i.zone, vec!["ingress"]));

        sidecars
            .chain(ingresses)
            .filter(|(host, ..)| hosts.contains(host))
            .map(|(host, name, zone, roles)| TruePlace {
                roles: roles.into_iter().map(str::to_owned).collect(),
                name: name.to_owned(),
                zone: self.topology.zones[zone].name.to_owned(),
                ip: net::address(host),
            })
            .collect()
    }

    fn names(&self) -> Vec<String> {
        self.proxies_on(&self.hit.hosts)
            .into_iter()
            .map(|proxy| proxy.name)
            .collect()
    }

    fn at_proxies(&self, cause: &str) -> TrueCause {
        TrueCause {
            cause: cause.to_owned(),
            proxies: self.proxies_on(&self.hit.hosts),
            ..TrueCause::default()
        }
    }

    fn in_role(&self, cause: &str, role: &str) -> TrueCause {
        let mut cause = self.at_proxies(cause);
        for proxy in &mut cause.proxies {
            proxy.roles = vec![role.to_owned()];
        }
        cause
    }

    fn in_zone(&self, cause: &str, zone: usize) -> TrueCause {
        TrueCause {
            zone: Some(self.topology.zones[zone].name.to_owned()),
            ..self.at_proxies(cause)
        }
    }

    /// Returns a cause if the fault has hit all of a zone's ingresses, or instances of a service.
    fn total_loss(&self) -> Option<TrueCause> {
        let services = layout::services(self.topology);
        let Some(lost) = services
            .iter()
            .find(|service| self.hit.includes(service.host))
        else {
            return layout::ingresses(self.topology)
                .iter()
                .filter(|ingress| ingress.zone == PRIMARY_ZONE)
                .all(|ingress| self.hit.includes(ingress.host))
                .then(|| self.in_zone("proxy-missing", PRIMARY_ZONE));
        };

        services
            .iter()
            .filter(|service| service.name == lost.name && service.zone == lost.zone)
            .all(|service| self.hit.includes(service.host))
            .then(|| TrueCause {
                service: Some(lost.name.to_owned()),
                ..self.in_zone("no-instance", lost.zone)
            })
    }

    /// A tool may also name the sidecars at either end of the service's calls.
    fn by_policy(&self, cause: &str) -> TrueCause {
        let service = harmful_policy::harmed_service(self.hit.fault.name());
        let clients = layout::flows(self.topology)
            .into_iter()
            .filter(|flow| flow.service.name == service)
            .map(|flow| flow.client);
        let instances = layout::services(self.topology)
            .into_iter()
            .filter(|instance| instance.name == service);
        let hosts: Vec<usize> = clients.chain(instances).map(|end| end.host).collect();

        TrueCause {
            cause: cause.to_owned(),
            proxies: self.proxies_on(&hosts),
            zone: None,
            service: Some(service.to_owned()),
            policy: Some(harmful_policy::policy_name(self.hit)),
        }
    }
}
