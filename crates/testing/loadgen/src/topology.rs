//! The model of who is there and who reaches whom, from which the generator knows whom a change
//! concerns.

use crate::scenario::{MeshServices, Scenario};
use serde_json::{Value, json};

/// Port of every inbound.
pub(crate) const INBOUND_PORT: u16 = 8080;
/// Port of the first explicit outbound.
const FIRST_OUTBOUND: usize = 20_000;
/// A team of the installed mesh has this many services.
const TEAM: usize = 10;
/// It has this many further services that no proxy uses, or one for each team if that is fewer.
const UNUSED: usize = 50;

/// The services and sidecars of a scenario. Sidecar `i` is instance `i / services` of service
/// `i % services`. The proxies on first use have the numbers after those of the sidecars.
#[derive(Clone, Debug)]
pub struct Topology {
    services: usize,
    instances: usize,
    sidecars: usize,
    /// In the installed mesh, each service has this many instances without a sidecar here.
    stored: Option<usize>,
    reach: Option<usize>,
    transparent: bool,
    mesh: String,
    mesh_services: MeshServices,
    protocol: String,
}

impl Topology {
    /// Of a scenario.
    pub fn new(s: &Scenario) -> Topology {
        Topology {
            services: s.services,
            instances: s.instances,
            sidecars: s.sidecars(),
            stored: s.installed.as_ref().map(|installed| installed.stored),
            reach: s.reach.services,
            transparent: s.reach.transparent,
            mesh: s.mesh.name.clone(),
            mesh_services: s.mesh.mesh_services,
            protocol: s.protocol.clone(),
        }
    }

    /// Number of sidecars.
    pub fn sidecars(&self) -> usize {
        self.sidecars
    }

    /// The services of the installed mesh that no proxy uses.
    pub(crate) fn unused(&self) -> std::ops::Range<usize> {
        self.services..self.services + UNUSED.min(self.teams())
    }

    /// The number of the [`Topology::extra`] instances that are stored at the start.
    pub(crate) fn stored(&self) -> usize {
        self.stored.unwrap_or(0) * self.unused().end
    }

    pub(crate) fn teams(&self) -> usize {
        self.services.div_ceil(TEAM)
    }

    /// The name of a service's team. Neighbours are in different teams, so that a few proxies share
    /// no more than a sample of all would.
    pub(crate) fn team_name(&self, service: usize) -> String {
        format!("team-{}", service % self.teams())
    }

    /// Number of services.
    pub fn services(&self) -> usize {
        self.services
    }

    /// Number of sidecars of each service.
    pub fn instances(&self) -> usize {
        self.instances
    }

    /// Name of the mesh.
    pub fn mesh(&self) -> &str {
        &self.mesh
    }

    /// Service of a sidecar.
    pub fn service_of(&self, sidecar: usize) -> usize {
        sidecar % self.services
    }

    /// Name of a service.
    pub fn service_name(service: usize) -> String {
        format!("svc-{service}")
    }

    /// Name of a sidecar's dataplane.
    pub fn name(&self, sidecar: usize) -> String {
        match sidecar.checked_sub(self.sidecars()) {
            Some(n) => format!("first-use-{n}"),
            None => format!(
                "svc-{}-{}",
                self.service_of(sidecar),
                sidecar / self.services
            ),
        }
    }

    /// Whether a proxy follows the whole mesh, and loads services on first use.
    pub fn is_on_first_use(&self, proxy: usize) -> bool {
        proxy >= self.sidecars()
    }

    /// The services that the proxies on first use have loaded. Service 0 is never one of them.
    pub fn in_use(&self) -> Vec<usize> {
        self.reached(0)
    }

    /// These instances of all services. Services that have the same clients are together, so a
    /// client gets their endpoints in few responses.
    pub fn start_order(&self, instances: std::ops::Range<usize>) -> Vec<usize> {
        let mut all =
            Vec::from_iter(instances.start * self.services..instances.end * self.services);
        all.retain(|sidecar| *sidecar < self.sidecars);
        all.sort_by_key(|sidecar| {
            (
                self.service_of(*sidecar) % self.stride(),
                self.service_of(*sidecar),
            )
        });
        all
    }

    /// How many services a sidecar reaches.
    pub fn reach(&self) -> usize {
        self.reach.unwrap_or(self.services)
    }

    /// Distance between two services that a sidecar reaches: they are spread over all.
    fn stride(&self) -> usize {
        ((self.services - 1) / self.reach()).max(1)
    }

    /// The services that the sidecars of a service reach.
    pub fn reached(&self, service: usize) -> Vec<usize> {
        match self.reach {
            None => (0..self.services).collect(),
            Some(n) => (0..n)
                .map(|j| (service + 1 + j * self.stride()) % self.services)
                .collect(),
        }
    }

    /// The services that reach a service.
    pub(crate) fn clients(&self, service: usize) -> Vec<usize> {
        match self.reach {
            None => (0..self.services).collect(),
            Some(n) => (0..n)
                .map(|j| {
                    (service + self.services * (n + 2) - 1 - j * self.stride()) % self.services
                })
                .collect(),
        }
    }

    /// The sidecars that reach a service.
    pub fn reaching(&self, service: usize) -> Vec<usize> {
        self.clients(service)
            .iter()
            .flat_map(|s| (0..self.instances).map(move |i| i * self.services + s))
            .filter(|sidecar| *sidecar < self.sidecars)
            .collect()
    }

    /// Address of a sidecar's application, 10.0.0.0/9.
    pub fn address(sidecar: usize) -> String {
        let n = sidecar + 1;
        format!("10.{}.{}.{}", (n >> 16) & 0x7f, (n >> 8) & 0xff, n & 0xff)
    }

    /// Address of an instance that has no sidecar here, 10.128.0.0/9.
    pub fn extra_address(n: usize) -> String {
        let n = n + 1;
        format!(
            "10.{}.{}.{}",
            128 | (n >> 16) & 0x7f,
            (n >> 8) & 0xff,
            n & 0xff
        )
    }

    /// Shuffles the numbers within each /14 of the installed mesh, because consecutive addresses
    /// would compress better than real ones.
    fn scatter(&self, n: usize) -> usize {
        const HOSTS: usize = (1 << 18) - 1;
        match self.stored {
            Some(_) => (n & !HOSTS) | (n.wrapping_mul(162_013) & HOSTS),
            None => n,
        }
    }

    /// The address in the Dataplane that [`Topology::extra`] returns.
    pub(crate) fn address_of_extra(&self, n: usize) -> String {
        Self::extra_address(self.scatter(n))
    }

    /// The address of an instance that a service always has.
    pub(crate) fn lasting_address(&self, service: usize) -> String {
        match self.stored {
            Some(stored) => self.address_of_extra(service * stored),
            None => Self::address(service),
        }
    }

    /// The Dataplane of a sidecar, in REST form.
    pub fn dataplane(&self, sidecar: usize) -> Value {
        let service = self.service_of(sidecar);
        let mut networking = self.networking(service, &Self::address(self.scatter(sidecar)));
        if self.stored.is_some() {
            // `ikada-dp` says in its metadata that it is transparent.
            return self.resource(&self.name(sidecar), service, networking);
        }
        if self.transparent || self.is_on_first_use(sidecar) {
            let mut tp = json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
            if self.reach.is_some() && !self.is_on_first_use(sidecar) {
                let reached = self.reached(service);
                if self.mesh_services == MeshServices::Disabled {
                    tp["reachableServices"] = reached
                        .iter()
                        .map(|s| Value::from(Self::service_name(*s)))
                        .collect();
                } else {
                    let refs: Vec<Value> = reached
                        .iter()
                        .map(|s| json!({"kind": "MeshService", "name": Self::service_name(*s)}))
                        .collect();
                    tp["reachableBackends"] = json!({"refs": refs});
                }
            }
            networking["transparentProxying"] = tp;
        } else {
            let outbounds = self.reached(service).into_iter().enumerate().map(|(j, s)| {
                let mut outbound = json!({"address": "127.0.0.1", "port": FIRST_OUTBOUND + j});
                if self.mesh_services == MeshServices::Disabled {
                    outbound["tags"] = json!({"kuma.io/service": Self::service_name(s)});
                } else {
                    outbound["backendRef"] = json!({
                        "kind": "MeshService",
                        "name": Self::service_name(s),
                        "port": INBOUND_PORT,
                    });
                }
                outbound
            });
            networking["outbound"] = outbounds.collect();
        }
        self.resource(&self.name(sidecar), service, networking)
    }

    /// The Dataplane of an instance that has no sidecar here.
    pub fn extra(&self, n: usize, service: usize) -> Value {
        self.resource(
            &Self::extra_name(n),
            service,
            self.networking(service, &self.address_of_extra(n)),
        )
    }

    /// Its name.
    pub fn extra_name(n: usize) -> String {
        format!("extra-{n}")
    }

    fn networking(&self, service: usize, address: &str) -> Value {
        let tags = json!({
            "kuma.io/service": Self::service_name(service),
            "kuma.io/protocol": self.protocol,
        });
        json!({
            "address": address,
            "inbound": [{"port": INBOUND_PORT, "servicePort": INBOUND_PORT, "tags": tags}],
        })
    }

    fn resource(&self, name: &str, service: usize, networking: Value) -> Value {
        let mut resource =
            json!({"type": "Dataplane", "mesh": self.mesh, "name": name, "networking": networking});
        if self.stored.is_some() {
            let app = Self::service_name(service);
            let team = self.team_name(service);
            resource["labels"] = json!({"app": app, "kuma.io/workload": app, "team": team});
        }
        resource
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology(services: usize, instances: usize, reach: &str) -> Topology {
        Topology::new(
            &Scenario::parse(&format!(
                "{{name: t, services: {services}, instances: {instances}, reach: {reach}}}"
            ))
            .unwrap(),
        )
    }

    #[test]
    fn reaching_is_the_inverse_of_reached() {
        for (services, reach) in [
            (1000, "{services: 20}"),
            (60, "{services: 20}"),
            (5, "{services: 4}"),
            (7, "{services: 3}"),
            (6, "{transparent: true}"),
        ] {
            let t = topology(services, 3, reach);
            let mut clients = vec![Vec::<usize>::new(); services];
            for sidecar in 0..t.sidecars() {
                for service in t.reached(t.service_of(sidecar)) {
                    clients[service].push(sidecar);
                }
            }

            for (service, expected) in clients.into_iter().enumerate() {
                let mut reached = t.reached(service);
                assert_eq!(reached.len(), t.reach());
                reached.sort_unstable();
                reached.dedup();
                assert_eq!(reached.len(), t.reach(), "{services} {reach}: each once");
                let mut reaching = t.reaching(service);
                reaching.sort_unstable();
                assert_eq!(reaching, expected, "{services} {reach} {service}");
            }
        }
    }

    #[test]
    fn a_fleet_grows_by_whole_instances_and_proxies_on_first_use_list_nothing() {
        let t = topology(7, 3, "{services: 3, transparent: true}");
        let mut started = t.start_order(1..3);
        assert_eq!(started[..4], [7, 14, 9, 16]);
        started.sort_unstable();
        assert_eq!(started, Vec::from_iter(7..21));
        let lists = |proxy| {
            t.dataplane(proxy)["networking"]["transparentProxying"]["reachableServices"].is_array()
        };
        assert_eq!(
            (t.name(21).as_str(), lists(20), lists(21), t.in_use()),
            ("first-use-0", true, false, vec![1, 3, 5])
        );
    }

    #[test]
    fn addresses_differ() {
        assert_eq!(Topology::address(0), "10.0.0.1");
        assert_eq!(Topology::address(65_535), "10.1.0.0");
        assert_eq!(Topology::extra_address(255), "10.128.1.0");
    }
}
