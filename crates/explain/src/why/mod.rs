//! What happens when a client calls a service.

use crate::{
    Explainer, Request,
    permission::{self, plain, port_of},
    rbac::Caller,
    route::{self, host_and_port},
    zone::{Zone, listeners, read},
};
use ikada_api_types::{
    batch::ResourceId,
    explain::{CallBackend, CallPath, PermissionDecision, Verdict, Why},
};
use ikada_envoy::{GenerateError, Generated, type_urls};
use ikada_model::{Dataplane, Kind, Kri, MeshService, Resource, dataplane::Inbound, labels::TAG_SERVICE};
use ikada_policy::{MatchOptions, ToRules, legacy, match_policies, resource::ports};
use ikada_traffic::{Destination, Destinations};
use ikada_world::World;
use serde_json::Value;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

/// The most destinations, clusters of a route, and endpoints of a cluster that are followed.
const MAX_CALLS: usize = 16;
const MAX_BACKENDS: usize = 16;
const MAX_ENDPOINTS: usize = 100;
const DESTINATION_KINDS: [Kind; 3] = [Kind::MeshService, Kind::MeshMultiZoneService, Kind::MeshExternalService];

/// A call to explain.
#[derive(Clone, Debug, Default)]
pub struct Question {
    /// The mesh of the client.
    pub mesh: String,
    /// The name of a Dataplane, or of a service or workload whose first Dataplane is taken.
    pub client: String,
    /// On a global, the zone in which to look for the client. Any zone will do if it is empty.
    pub zone: String,
    /// The name of the destination.
    pub service: String,
    /// The zone of the destination, if it is a MeshService. Any zone will do if it is empty.
    pub service_zone: String,
    /// One of the destination's ports.
    pub port: Option<u32>,
    /// The request, for HTTP services.
    pub request: Request,
}

impl Question {
    fn no_client(&self) -> WhyError {
        WhyError::NoClient { mesh: self.mesh.clone(), name: self.client.clone() }
    }

    /// Whether a resource is the destination. That of a zone without a global may lack the zone's label.
    fn names(&self, kri: &Kri) -> bool {
        kri.name == self.service && (self.service_zone.is_empty() || kri.zone.is_empty() || kri.zone == self.service_zone)
    }
}

/// Why a question has no answer.
#[derive(Debug, thiserror::Error)]
pub enum WhyError {
    /// The client does not exist.
    #[error("mesh {mesh:?} has no Dataplane, service or workload named {name:?}")]
    NoClient {
        /// The mesh.
        mesh: String,
        /// The name that was asked for.
        name: String,
    },
    /// The service does not exist.
    #[error("mesh {mesh:?} has no service named {name:?}{}", .port.map(|port| format!(" with port {port}")).unwrap_or_default())]
    NoService {
        /// The mesh.
        mesh: String,
        /// The name that was asked for.
        name: String,
        /// The port that was asked for.
        port: Option<u32>,
    },
    /// The client's configuration cannot be generated.
    #[error("the client's configuration cannot be generated: {0}")]
    Generation(#[from] GenerateError),
}

/// An outbound of the client.
struct Outbound {
    listener: Value,
    /// The destination, unless it is known only by its `kuma.io/service` tag.
    kri: Option<Kri>,
}

struct Investigation<'a> {
    explainer: &'a Explainer,
    /// All resources of this control plane.
    world: &'a World,
    question: &'a Question,
    zone: &'a Zone,
    client: &'a Resource,
    identities: &'a [String],
    resources: &'a [Generated],
    /// On a global, the other zones that the call has led to so far.
    others: RefCell<BTreeMap<String, Rc<Zone>>>,
}

impl Explainer {
    /// Follows a call from a client to a service.
    pub fn why(&self, world: &World, question: &Question) -> Result<Why, WhyError> {
        let stored = self.client(world, question).ok_or_else(|| question.no_client())?;
        self.why_in(world, &self.zone(world, self.zone_of(stored)), stored, question)
    }

    /// Follows a call from the client `stored`, which runs in `zone`.
    pub(crate) fn why_in(&self, world: &World, zone: &Zone, stored: &Resource, question: &Question) -> Result<Why, WhyError> {
        let client = zone.world.get(&self.key_in_zone(stored)).ok_or_else(|| question.no_client())?;
        let (resources, identities) = (zone.generate(client)?, zone.identities(client));
        let investigation = Investigation {
            explainer: self,
            world,
            question,
            zone,
            client,
            identities: &identities,
            resources: &resources,
            others: RefCell::default(),
        };
        let mut calls: Vec<_> = investigation.outbounds().take(MAX_CALLS).map(|outbound| investigation.follow(&outbound)).collect();
        if calls.is_empty() {
            calls = investigation.behind_routes();
        }
        if calls.is_empty() {
            calls.push(investigation.without_outbound()?);
        }
        Ok(Why { client: client.name().to_owned(), zone: zone.name().to_owned(), identities, calls })
    }

    fn client<'w>(&self, world: &'w World, question: &Question) -> Option<&'w Arc<Resource>> {
        let all = || world.list_in(Kind::Dataplane, &question.mesh).filter(|r| question.zone.is_empty() || self.zone_of(r) == question.zone);
        let by_name = all().find(|r| r.name() == question.client).or_else(|| all().find(|r| r.display_name() == question.client));
        by_name.or_else(|| all().find(|r| r.view::<Dataplane>().is_some_and(|d| d.identities(&r.labels).contains(&question.client))))
    }
}

impl Investigation<'_> {
    fn outbounds(&self) -> impl Iterator<Item = Outbound> {
        let Question { service, port, .. } = self.question;
        let named = listeners(self.resources).filter(|listener| memchr::memmem::find(&listener.bytes, service.as_bytes()).is_some());
        named.filter_map(read).filter(|listener| listener["trafficDirection"] == "OUTBOUND").filter_map(move |listener| {
            let tags = &listener["metadata"]["filterMetadata"]["io.kuma.tags"];
            let exists = |kri: &Kri| ikada_policy::find_by_kri(&self.zone.world, kri).is_some();
            let kri = tags["kuma.io/unified-name"].as_str().and_then(|name| Kri::parse_existing(name, exists).ok());
            let is_named = kri.as_ref().map_or(tags[TAG_SERVICE] == **service, |kri| self.question.names(kri));
            let has_port =
                port.is_none_or(|port| u64::from(port) == port_of(&listener) || kri.as_ref().is_some_and(|kri| self.port(kri) == Some(port)));
            (is_named && has_port).then_some(Outbound { listener, kri })
        })
    }

    /// The number of the port that a KRI's section names.
    fn port(&self, kri: &Kri) -> Option<u32> {
        let ports = ports(ikada_policy::find_by_kri(&self.zone.world, &kri.without_section())?);
        ports.into_iter().find(|(port, section)| *section == kri.section || port.to_string() == kri.section).map(|(port, _)| port)
    }

    fn caller<'s>(&'s self, server_name: Option<&'s str>) -> Caller<'s> {
        Caller { identities: self.identities, server_name, request: Some(&self.question.request) }
    }

    fn describe(&self, kri: Option<&Kri>) -> String {
        kri.map_or(self.question.service.clone(), |kri| {
            let zone = if kri.zone.is_empty() { String::new() } else { format!(" in zone {}", kri.zone) };
            format!("{} {}:{}{zone}", kri.kind, kri.name, self.port(kri).map_or(kri.section.clone(), |port| port.to_string()))
        })
    }

    fn follow(&self, outbound: &Outbound) -> CallPath {
        let mut call = unreachable(self.describe(outbound.kri.as_ref()), "No route matches the request.");
        call.listener = Some(route::address(&outbound.listener["address"]));
        let Some(mut routed) = route::follow(&outbound.listener, &self.question.request) else { return call };
        (routed.route.policy, call.policies) = self.policies(outbound, &routed.name);
        self.follow_clusters(&mut call, &routed.clusters, outbound.kri.as_ref().and_then(|kri| self.port(kri)));
        if routed.route.response.is_some() {
            (call.verdict, call.reason) = (Verdict::Unreachable, "The client's proxy answers the request itself.".to_owned());
        }
        CallPath { route: Some(routed.route), ..call }
    }

    /// The calls that have no listener of their own: a gateway's routes lead to the service, or a route of another service does.
    fn behind_routes(&self) -> Vec<CallPath> {
        let Question { mesh, service, port, .. } = self.question;
        let resources = DESTINATION_KINDS.into_iter().flat_map(|kind| self.zone.world.list_in(kind, mesh)).map(|resource| &**resource);
        let destinations = Destinations::new([service.as_str()], resources.filter(|resource| self.question.names(&Kri::of(resource))));
        let mut clusters: BTreeMap<&Destination, Vec<(String, u64)>> = BTreeMap::new();
        for cluster in self.resources.iter().filter(|resource| resource.type_url == type_urls::CLUSTER) {
            if let Some(destination) = destinations.of_cluster(&cluster.name).first() {
                clusters.entry(destination).or_default().push((cluster.name.to_string(), 1));
            }
        }
        let calls = clusters.into_iter().filter_map(|(destination, clusters)| {
            let (kri, number) = match destination {
                Destination::Service(_) => (None, None),
                Destination::Resource { port: number, .. } if port.is_some_and(|port| port != *number) => return None,
                Destination::Resource { kri, port } => (Some(kri.clone().with_section(port.to_string())), Some(*port)),
            };
            let mut call = unreachable(self.describe(kri.as_ref()), "");
            self.follow_clusters(&mut call, &clusters, number);
            Some(call)
        });
        calls.take(MAX_CALLS).collect()
    }

    /// Adds the backends of some weighted clusters, and the verdict of their proxies.
    fn follow_clusters(&self, call: &mut CallPath, clusters: &[(String, u64)], port: Option<u32>) {
        for (cluster, weight) in clusters.iter().take(MAX_BACKENDS) {
            let (mut backend, server_name) = route::backend(self.resources, cluster, *weight);
            backend.endpoints.truncate(MAX_ENDPOINTS);
            self.decisions(&mut backend, port, self.caller(server_name.as_deref())).into_iter().for_each(|d| combine(&mut call.permissions, d));
            call.backends.push(backend);
        }
        let verdicts: BTreeSet<Verdict> = call.permissions.iter().map(|decision| decision.verdict).filter(|v| *v != Verdict::Unknown).collect();
        (call.verdict, call.reason) = match (verdicts.len(), call.permissions.iter().min_by_key(|decision| decision.verdict)) {
            (_, None) => (Verdict::Unreachable, "The destination has no healthy endpoint.".to_owned()),
            (0 | 1, Some(decision)) => (decision.verdict, decision.reason.clone()),
            _ => (Verdict::Depends, "The instances of the service decide differently.".to_owned()),
        };
    }

    /// Whether the client would have a listener for the service without `experimental.autoReachableServices`.
    fn is_left_out_by_permissions(&self) -> bool {
        let Some(Ok(resources)) = self.zone.with_all_services().map(|zone| zone.generate(self.client)) else { return false };
        let unpruned = Investigation { resources: &resources, others: RefCell::default(), ..*self };
        unpruned.outbounds().next().is_some()
    }

    /// The permission is still of interest, because it is what the user needs next.
    fn without_outbound(&self) -> Result<CallPath, WhyError> {
        let Question { mesh, service, port, .. } = self.question;
        let mut permissions = Vec::new();
        for name in self.explainer.zone_names(self.world) {
            self.in_zone(&name, *port, self.caller(None)).into_iter().for_each(|decision| combine(&mut permissions, decision));
        }
        let resources = DESTINATION_KINDS.into_iter().flat_map(|kind| self.world.list_in(kind, mesh)).filter(|r| r.display_name() == service);
        let exists = resources.flat_map(|r| ports(r)).any(|(number, _)| port.is_none_or(|port| port == number));
        if permissions.is_empty() && !exists {
            return Err(WhyError::NoService { mesh: mesh.clone(), name: service.clone(), port: *port });
        }
        if self.is_left_out_by_permissions() {
            let denial = permissions.first().map_or("No permission allows the client.", |decision| decision.reason.as_str());
            let reason = format!("{denial} With experimental.autoReachableServices, the client gets a listener for the service once it is allowed.");
            return Ok(CallPath { verdict: Verdict::Denied, permissions, ..unreachable(service.clone(), &reason) });
        }
        let reason = match self.client.view::<Dataplane>() {
            Some(dataplane) if dataplane.is_builtin_gateway() => "No route of the gateway leads to the service.",
            Some(dataplane) if dataplane.networking.transparent_proxying.is_some() => {
                "The client has no listener for the service. Check its reachableBackends or reachableServices, and the mesh's meshServices.mode."
            }
            _ => "The client has no listener for the service. Add it to networking.outbound of the client's Dataplane.",
        };
        Ok(CallPath { permissions, ..unreachable(service.clone(), reason) })
    }

    /// Names the proxy behind each endpoint, and asks each of them about the caller.
    fn decisions(&self, backend: &mut CallBackend, port: Option<u32>, caller: Caller<'_>) -> Vec<PermissionDecision> {
        let (proxies, mut decisions, mut zones) = (self.proxies_by_address(&self.zone.world), Vec::new(), BTreeSet::new());
        for endpoint in &mut backend.endpoints {
            let found = proxies.get(&endpoint.address);
            endpoint.proxy = found.map(|(proxy, _)| ResourceId::from(&proxy.key));
            let decision = match found {
                Some((server, Some(inbound))) => Some(permission::of_inbound(self.zone, server, inbound, caller)),
                Some((proxy, None)) if proxy.kind() != Kind::ZoneIngress => permission::of_egress(self.zone, proxy, caller),
                _ => None,
            };
            match decision {
                Some(decision) => decisions.push(decision),
                None if !endpoint.zone.is_empty() && endpoint.zone != self.zone.name() => drop(zones.insert(endpoint.zone.clone())),
                None => {
                    let (verdict, reason) = match found {
                        Some(_) => (Verdict::Unknown, "The call leaves through a zone proxy, and the zone behind it decides."),
                        None if caller.server_name.is_some_and(|name| name.contains(&self.question.mesh)) => {
                            (Verdict::Unknown, "No known proxy has the endpoint's address.")
                        }
                        None => (Verdict::Allowed, "The client's proxy connects to the endpoint directly."),
                    };
                    decisions.push(plain(self.client, verdict, reason.to_owned()));
                }
            }
        }
        for zone in zones {
            let mut remote = self.behind_ingress(&zone, caller).unwrap_or_else(|| self.in_zone(&zone, port, caller));
            if remote.is_empty() {
                let reason = if self.explainer.is_global {
                    format!("Zone {zone} decides, and has synced no instance that would get the call.")
                } else {
                    format!("Zone {zone} decides. Ask the global control plane, which knows both zones.")
                };
                remote.push(PermissionDecision { verdict: Verdict::Unknown, policy: None, reason, candidates: Vec::new(), proxies: Vec::new() });
            }
            decisions.extend(remote);
        }
        decisions
    }

    /// A zone other than the client's. Only a global knows any.
    fn other_zone(&self, name: &str) -> Option<Rc<Zone>> {
        if name == self.zone.name() || !self.explainer.is_global {
            return None;
        }
        let mut others = self.others.borrow_mut();
        let zone = others.entry(name.to_owned()).or_insert_with(|| Rc::new(self.explainer.zone(self.world, name)));
        Some(Rc::clone(zone))
    }

    /// What the proxies decide to which the ingress of another zone passes the call. They need not belong to the service that was asked for,
    /// because a route or a MeshMultiZoneService may lead to another one.
    fn behind_ingress(&self, name: &str, caller: Caller<'_>) -> Option<Vec<PermissionDecision>> {
        let (zone, server_name) = (self.other_zone(name)?, caller.server_name?);
        let is_ingress = |proxy: &&Arc<Resource>| {
            proxy.kind() == Kind::ZoneIngress || proxy.view::<Dataplane>().is_some_and(|dataplane| !dataplane.networking.listeners.is_empty())
        };
        let mesh = self.question.mesh.as_str();
        let ingresses: Vec<&Arc<Resource>> = zone.proxies(move |name| name == mesh).filter(is_ingress).collect();
        let addresses = ingresses.into_iter().find_map(|ingress| route::forwarded(&zone.generate(ingress).ok()?, server_name))?;
        let (proxies, mut decisions) = (self.proxies_by_address(&zone.world), Vec::new());
        for (proxy, inbound) in addresses.iter().take(MAX_ENDPOINTS).filter_map(|address| proxies.get(address).copied()) {
            decisions.extend(match inbound {
                Some(inbound) => Some(permission::of_inbound(&zone, proxy, inbound, caller)),
                None => permission::of_egress(&zone, proxy, caller),
            });
        }
        Some(decisions)
    }

    /// What the instances of the service in one zone decide. A zone knows only its own.
    fn in_zone(&self, name: &str, port: Option<u32>, caller: Caller<'_>) -> Vec<PermissionDecision> {
        let other = self.other_zone(name);
        let Some(zone) = other.as_deref().or((name == self.zone.name()).then_some(self.zone)) else { return Vec::new() };
        let Question { mesh, service, .. } = self.question;
        let mut named = zone.world.list_in(Kind::MeshService, mesh).filter(|r| r.display_name() == service.as_str());
        let selecting = named.find(|r| r.zone().is_empty() || r.zone() == name).and_then(|r| r.view::<MeshService>());
        let servers = zone.world.list_in(Kind::Dataplane, mesh).flat_map(|server| {
            let inbounds: Vec<&Inbound> = match selecting {
                Some(selecting) => {
                    selecting.selector.inbounds(server).unwrap_or_default().into_iter().filter(|i| serves(selecting, port, i)).collect()
                }
                None => inbounds(server).filter(|inbound| inbound.service() == Some(service)).collect(),
            };
            inbounds.into_iter().map(move |inbound| (server, inbound))
        });
        servers.take(MAX_ENDPOINTS).map(|(server, inbound)| permission::of_inbound(zone, server, inbound, caller)).collect()
    }

    /// A zone's inbounds, zone listeners and zone proxies, by the address that clients use.
    fn proxies_by_address<'w>(&self, world: &'w World) -> BTreeMap<String, (&'w Arc<Resource>, Option<&'w Inbound>)> {
        let mut found = BTreeMap::new();
        let mut add = |host: &str, port: u64, entry| {
            let resolved = self.explainer.settings.hosts.get(host).map_or(host, String::as_str);
            found.insert(host_and_port(resolved, port), entry);
        };
        for proxy in world.list_in(Kind::Dataplane, &self.question.mesh) {
            let Some(networking) = proxy.view::<Dataplane>().map(|dataplane| &dataplane.networking) else { continue };
            networking.inbound.iter().for_each(|inbound| add(networking.advertised(inbound), inbound.port.into(), (proxy, Some(inbound))));
            networking.listeners.iter().for_each(|listener| add(&listener.address, listener.port.into(), (proxy, None)));
        }
        for (kind, host, port) in [(Kind::ZoneIngress, "advertisedAddress", "advertisedPort"), (Kind::ZoneEgress, "address", "port")] {
            for proxy in world.list(kind) {
                let networking = &proxy.spec.value()["networking"];
                add(networking[host].as_str().unwrap_or_default(), networking[port].as_u64().unwrap_or_default(), (proxy, None));
            }
        }
        found
    }

    /// The MeshHTTPRoute of the route with this name, and all policies of the client's side.
    fn policies(&self, outbound: &Outbound, route_name: &str) -> (Option<ResourceId>, Vec<ResourceId>) {
        let (world, Question { mesh, service, .. }) = (&self.zone.world, self.question);
        let matched = match_policies(world, self.client, &MatchOptions::default());
        let routes = &matched.of(Kind::MeshHTTPRoute).to;
        let route = match &outbound.kri {
            Some(kri) => routes.compute(kri).and_then(|rule| {
                let is_named = |policy: &&Arc<Resource>| route_name.starts_with(&Kri::of(policy).to_string());
                rule.origin_by_matches.get(route_name).map(|o| &o.policy).or_else(|| rule.origins.iter().map(|o| &o.policy).find(is_named))
            }),
            None => routes.for_service(service).and_then(|rule| rule.origin_by_matches.get(route_name)),
        };
        let route_kri = route.map(|policy| Kri::of(policy));
        let origins = |rules: &ToRules| -> Vec<Arc<Resource>> {
            match &outbound.kri {
                Some(kri) => {
                    let levels = [rules.compute(kri), rules.resource_context(route_kri.as_ref(), Some(kri), mesh)];
                    levels.into_iter().flatten().flat_map(|rule| &rule.origins).map(|origin| origin.policy.clone()).collect()
                }
                None => rules.for_route(service, route_name).or(rules.for_service(service)).map(|rule| rule.origins.to_vec()).unwrap_or_default(),
            }
        };
        let mut all: Vec<Arc<Resource>> = matched.iter().flat_map(|(_, of_kind)| origins(&of_kind.to)).collect();
        if let (None, Some(dataplane)) = (&outbound.kri, self.client.view::<Dataplane>()) {
            let kinds = [Kind::TrafficRoute, Kind::Timeout, Kind::Retry, Kind::HealthCheck, Kind::CircuitBreaker, Kind::TrafficLog];
            let connections = legacy::Connections::of(kinds.into_iter().flat_map(|kind| world.list_in(kind, mesh)), &legacy::tags_of(dataplane));
            all.extend(kinds.into_iter().filter_map(|kind| connections.winner(kind, service).cloned()));
        }
        let mut seen = BTreeSet::new();
        all.retain(|policy| seen.insert(policy.key.clone()));
        (route.map(|policy| self.zone.stored_id(&policy.key)), all.iter().map(|policy| self.zone.stored_id(&policy.key)).collect())
    }
}

fn inbounds(proxy: &Resource) -> impl Iterator<Item = &Inbound> {
    proxy.view::<Dataplane>().into_iter().flat_map(|dataplane| &dataplane.networking.inbound)
}

/// Whether a port of a MeshService, or any port, leads to an inbound.
fn serves(service: &MeshService, port: Option<u32>, inbound: &Inbound) -> bool {
    use ikada_model::mesh_service::TargetPort;
    service.ports.iter().filter(|p| port.is_none_or(|port| port == p.port)).any(|p| match &p.target_port {
        Some(TargetPort::Name(name)) => *name == inbound.name,
        Some(TargetPort::Number(number)) if *number > 0 => *number == inbound.port,
        _ => p.port == inbound.port,
    })
}

fn unreachable(destination: String, reason: &str) -> CallPath {
    let (policies, backends, permissions) = Default::default();
    CallPath { destination, verdict: Verdict::Unreachable, reason: reason.to_owned(), listener: None, route: None, policies, backends, permissions }
}

/// Adds a decision to an equal one, or else to the list.
fn combine(all: &mut Vec<PermissionDecision>, new: PermissionDecision) {
    match all.iter_mut().find(|known| (known.verdict, &known.reason, &known.policy) == (new.verdict, &new.reason, &new.policy)) {
        Some(known) => {
            known.proxies.extend(new.proxies);
            known.proxies.sort();
            known.proxies.dedup();
        }
        None => all.push(new),
    }
}
