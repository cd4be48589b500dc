//! What happens when a client calls a service.
//!
//! The call is followed through the generated configuration of each proxy on its way, as Envoy
//! would handle it. `chain` evaluates one listener, and `journey` goes from proxy to proxy. The
//! oracle in `tests/explain/oracle` compares the answers with real Envoys.

mod chain;
mod doubts;
mod journey;
mod namesakes;
pub(crate) mod opa;
pub(crate) mod outcome;
mod search;
mod site;
mod sources;
mod zone_proxies;

use crate::{
    Explainer, Request,
    permission::{self, plain, port_of},
    rbac::Caller,
    route,
    zone::{Zone, listeners},
};
use chain::{Passage, ProxiedCall};
use ikada_api_types::explain::{CallPath, PermissionDecision, Verdict, Why};
use ikada_envoy::GenerateError;
use ikada_health::ProxyHealth;
use ikada_model::{
    Dataplane, JsonExt, Kind, Kri, MeshService, Resource, dataplane::Inbound, labels::TAG_SERVICE,
};
use ikada_policy::resource::ports;
use ikada_world::World;
use journey::{Hop, MAX_LISTED, combine};
use serde_json::Value;
use site::Site;
use sources::Tracer;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Instant,
};

/// The most calls of one answer.
const MAX_CALLS: usize = 64;
const DESTINATION_KINDS: [Kind; 3] = [
    Kind::MeshService,
    Kind::MeshMultiZoneService,
    Kind::MeshExternalService,
];

/// A call to explain.
#[derive(Clone, Debug, Default)]
pub struct Question {
    /// The mesh of the client.
    pub mesh: String,
    /// The name of a Dataplane, or of a service or workload whose first healthy Dataplane is taken.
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
    /// The request's path is only a default. If a gateway does not route it to the service, the
    /// path of a route that leads there is taken.
    pub any_path: bool,
    /// The port of one listener of the client.
    pub listener: Option<u32>,
}

impl Question {
    fn no_client(&self) -> WhyError {
        WhyError::NoClient {
            mesh: self.mesh.clone(),
            name: self.client.clone(),
        }
    }

    /// Whether a resource is the destination. That of a zone without a global may lack the zone's
    /// label.
    fn names(&self, kri: &Kri) -> bool {
        kri.name == self.service
            && (self.service_zone.is_empty()
                || kri.zone.is_empty()
                || kri.zone == self.service_zone)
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

impl WhyError {
    /// The end of the message, which names a client or a service with a similar name. It may be
    /// empty.
    pub fn suggestion(&self, world: &World) -> String {
        let (mesh, name, kinds) = match self {
            WhyError::NoClient { mesh, name } => (mesh, name, &[Kind::Dataplane][..]),
            WhyError::NoService { mesh, name, .. } => (mesh, name, &DESTINATION_KINDS[..]),
            WhyError::Generation(_) => return String::new(),
        };
        let named = kinds
            .iter()
            .flat_map(|kind| world.list_in(*kind, mesh))
            .map(|r| r.display_name().to_owned());
        let services = world
            .list_in(Kind::Dataplane, mesh)
            .filter_map(|r| Some(r.view::<Dataplane>()?.identities(&r.labels)))
            .flatten();
        ikada_model::spelling::suggestion(name, services.chain(named))
    }
}

/// What an outbound of the client leads to.
struct Outbound {
    /// The destination, unless it is known only by its `kuma.io/service` tag.
    kri: Option<Kri>,
    /// The value of that tag.
    service: String,
}

/// Something for each zone and mesh.
type BySite<T> = RefCell<BTreeMap<(String, String), Rc<T>>>;

/// Answers questions about one world, and caches the configurations that it generates for them.
pub struct Inquiry<'a> {
    explainer: &'a Explainer,
    /// All resources of this control plane.
    world: &'a World,
    /// When the current question was asked.
    started: Cell<Instant>,
    sites: BySite<Site>,
    tracers: BySite<Tracer>,
    /// The proxies on the way of the current call that have never connected.
    never_connected: RefCell<BTreeSet<String>>,
    /// Only whether calls get through is of interest, as [`outcome`] describes.
    is_survey: bool,
}

struct Investigation<'a> {
    question: &'a Question,
    /// The request of the question, as a client sends it.
    request: &'a Request,
    identities: &'a [String],
    /// The client.
    hop: Hop<'a>,
}

impl Explainer {
    /// Follows a call from a client to a service.
    pub fn why(&self, world: &World, question: &Question) -> Result<Why, WhyError> {
        self.inquiry(world).why(question)
    }

    /// Prepares to follow several calls.
    pub fn inquiry<'a>(&'a self, world: &'a World) -> Inquiry<'a> {
        let (sites, tracers, never_connected) = Default::default();
        Inquiry {
            explainer: self,
            world,
            started: Cell::new(Instant::now()),
            sites,
            tracers,
            never_connected,
            is_survey: false,
        }
    }

    /// Follows a call from the client `stored`, which runs in `zone`.
    pub(crate) fn why_in(
        &self,
        world: &World,
        zone: &Rc<Zone>,
        stored: &Resource,
        question: &Question,
    ) -> Result<Why, WhyError> {
        let inquiry = self.inquiry(world);
        let site = Site::new(Rc::clone(zone), &question.mesh);
        inquiry.sites.borrow_mut().insert(
            (zone.name().to_owned(), question.mesh.clone()),
            Rc::new(site),
        );
        inquiry.of_client(stored, question)
    }

    fn client<'w>(&self, world: &'w World, question: &Question) -> Option<&'w Arc<Resource>> {
        let all = || {
            world
                .list_in(Kind::Dataplane, &question.mesh)
                .filter(|r| question.zone.is_empty() || self.zone_of(r) == question.zone)
        };
        let by_name = all()
            .find(|r| r.name() == question.client)
            .or_else(|| all().find(|r| r.display_name() == question.client));
        let instances = || {
            all().filter(|r| {
                r.view::<Dataplane>()
                    .is_some_and(|d| d.identities(&r.labels).contains(&question.client))
            })
        };
        let health = |proxy: &Resource| {
            self.reliable(world, (self.zone_of(proxy), &question.mesh), world, proxy)
        };
        // The call is taken as planned only if no instance has ever connected.
        by_name.or_else(|| {
            instances().min_by_key(|proxy| match health(proxy) {
                Ok(health) if health.is_connected() => 0,
                Err(_) => 1,
                Ok(_) => 2,
            })
        })
    }
}

impl Inquiry<'_> {
    /// Follows a call from a client to a service.
    pub fn why(&self, question: &Question) -> Result<Why, WhyError> {
        self.started.set(Instant::now());
        let explainer = self.explainer;
        let client = explainer
            .client(self.world, question)
            .ok_or_else(|| question.no_client())?;
        let too_late = || {
            let reason = "The answer reached its limit of time, because autoReachableServices has \
                          too many services and permissions to evaluate.";
            Ok(Why {
                client: explainer.key_in_zone(client).name.to_string(),
                zone: explainer.zone_of(client).to_owned(),
                identities: Vec::new(),
                calls: vec![CallPath {
                    verdict: Verdict::Unknown,
                    ..unreachable(question.service.clone(), reason)
                }],
            })
        };
        let end = self.started.get() + explainer.time_limit;
        ikada_policy::deadline::run(end, || self.of_client(client, question))
            .unwrap_or_else(too_late)
    }

    fn of_client(&self, stored: &Resource, question: &Question) -> Result<Why, WhyError> {
        let site = self.site(self.explainer.zone_of(stored), &question.mesh);
        let client = site
            .zone
            .world
            .get(&self.explainer.key_in_zone(stored))
            .ok_or_else(|| question.no_client())?;
        let configuration = site.configuration(client)?;
        let identities = site.zone.identities(client);
        let request = question.request.as_sent();
        let has_identity = !identities.is_empty();
        let is_planned = !self
            .health(&site, client)
            .is_ok_and(|health| health.is_connected());
        let hop = Hop {
            inquiry: self,
            site: &site,
            proxy: client,
            configuration: &configuration,
            inbound: None,
            number: 0,
            has_identity,
            is_planned,
        };
        let calls = Investigation {
            question,
            request: &request,
            identities: &identities,
            hop,
        }
        .calls()?;
        Ok(Why {
            client: client.name().to_owned(),
            zone: site.zone.name().to_owned(),
            identities,
            calls,
        })
    }

    fn health(&self, site: &Site, proxy: &Resource) -> Result<ProxyHealth, String> {
        if self.is_survey {
            return Ok(ProxyHealth::Healthy);
        }
        self.explainer.reliable(
            self.world,
            (site.zone.name(), &site.mesh),
            &site.zone.world,
            proxy,
        )
    }

    fn is_late(&self) -> bool {
        self.started.get().elapsed() >= self.explainer.time_limit
    }

    fn site(&self, zone: &str, mesh: &str) -> Rc<Site> {
        let new = || {
            Rc::new(Site::new(
                Rc::new(self.explainer.zone(self.world, zone)),
                mesh,
            ))
        };
        Rc::clone(
            self.sites
                .borrow_mut()
                .entry((zone.to_owned(), mesh.to_owned()))
                .or_insert_with(new),
        )
    }

    fn tracer(&self, site: &Site) -> Rc<Tracer> {
        Rc::clone(
            self.tracers
                .borrow_mut()
                .entry((site.zone.name().to_owned(), site.mesh.clone()))
                .or_insert_with(|| Rc::new(Tracer::new(site))),
        )
    }
}

impl Investigation<'_> {
    fn calls(&self) -> Result<Vec<CallPath>, WhyError> {
        let proxied = ProxiedCall {
            request: self.request.clone(),
            ..ProxiedCall::default()
        };
        let outbounds = self
            .outbounds(self.hop.configuration)
            .into_iter()
            .take(MAX_CALLS + 1);
        let mut calls: Vec<CallPath> = outbounds
            .map(|(destination, listener)| self.follow(destination, &listener, &proxied))
            .collect();
        if calls.is_empty() {
            calls = self.behind_routes();
        }
        if calls.is_empty() {
            calls.push(self.without_outbound()?);
        }
        if calls.len() > MAX_CALLS || self.hop.inquiry.is_late() {
            calls.truncate(MAX_CALLS);
            let reason = "The answer reached its limit of time or size. Ask about one port, \
                          listener or host.";
            calls.push(CallPath {
                verdict: Verdict::Unknown,
                ..unreachable(self.question.service.clone(), reason)
            });
        }
        Ok(calls)
    }

    fn is_gateway(&self) -> bool {
        self.hop
            .proxy
            .view::<Dataplane>()
            .is_some_and(Dataplane::is_builtin_gateway)
    }

    /// What a listener is the outbound of, if it is one.
    fn outbound(&self, listener: &Value) -> Option<Outbound> {
        let tags = &listener["metadata"]["filterMetadata"]["io.kuma.tags"];
        let exists =
            |kri: &Kri| ikada_policy::find_by_kri(&self.hop.site.zone.world, kri).is_some();
        let kri = tags["kuma.io/unified-name"]
            .as_str()
            .and_then(|name| Kri::parse_existing(name, exists).ok());
        (listener["trafficDirection"] == "OUTBOUND").then(|| Outbound {
            kri,
            service: route::text(&tags[TAG_SERVICE]).unwrap_or_default(),
        })
    }

    /// The listeners of the outbounds to the service, each with a description of its destination.
    fn outbounds(&self, configuration: &site::Configuration) -> Vec<(String, Rc<Value>)> {
        let Question {
            service,
            port,
            listener: own_port,
            ..
        } = self.question;
        let named = listeners(&configuration.resources)
            .filter(|listener| memchr::memmem::find(&listener.bytes, service.as_bytes()).is_some());
        let found = named
            .map(|listener| configuration.json(listener))
            .filter_map(|listener| {
                let Outbound { kri, service: tag } = self.outbound(&listener)?;
                let is_named = kri
                    .as_ref()
                    .map_or(tag == *service, |kri| self.question.names(kri));
                let is_on = |port: u32| u64::from(port) == port_of(&listener);
                let has_port = port.is_none_or(|port| {
                    is_on(port) || kri.as_ref().is_some_and(|kri| self.port(kri) == Some(port))
                });
                let is_wanted = is_named && has_port && own_port.is_none_or(is_on);
                is_wanted.then(|| {
                    (
                        kri.as_ref().map_or(tag, |kri| self.describe(kri)),
                        Rc::clone(&listener),
                    )
                })
            });
        found.collect()
    }

    /// The number of the port that a KRI's section names.
    fn port(&self, kri: &Kri) -> Option<u32> {
        let ports = ports(ikada_policy::find_by_kri(
            &self.hop.site.zone.world,
            &kri.without_section(),
        )?);
        ports
            .into_iter()
            .find(|(port, section)| *section == kri.section || port.to_string() == kri.section)
            .map(|(port, _)| port)
    }

    fn describe(&self, kri: &Kri) -> String {
        let zone = if kri.zone.is_empty() {
            String::new()
        } else {
            format!(" in zone {}", kri.zone)
        };
        format!(
            "{} {}:{}{zone}",
            kri.kind,
            kri.name,
            self.port(kri)
                .map_or(kri.section.clone(), |port| port.to_string())
        )
    }

    /// Follows a call that arrives at a listener of the client.
    fn follow(&self, destination: String, listener: &Value, proxied: &ProxiedCall) -> CallPath {
        let Hop {
            inquiry,
            site,
            proxy,
            configuration,
            ..
        } = self.hop;
        let (passage, upstreams) = Passage::of(configuration, listener, proxied, |_| Ok(()));
        let mut route = passage.route.clone();
        let mut policies = Vec::new();
        if let Some(route) = &mut route {
            (route.policy, policies) = sources::policies(
                site,
                proxy,
                (listener, self.outbound(listener).as_ref()),
                &passage,
            );
            inquiry
                .tracer(site)
                .complete(site, route, proxy, listener, proxied);
        }
        let server = &passage.chain["transportSocket"]["typedConfig"];
        let cas = &server["commonTlsContext"]["validationContextSdsSecretConfig"]["name"];
        let needs_certificate = server["requireClientCertificate"] == true
            && cas
                .as_str()
                .is_some_and(|name| name.starts_with(ikada_envoy::CLIENT_CA_PREFIX));
        // A gateway that passes the client's TLS through sends it inside its own.
        let (backends, mut permissions) = self.hop.leave(
            &ProxiedCall {
                tls: None,
                ..proxied.clone()
            },
            passage,
            upstreams,
        );
        for decision in permissions
            .iter_mut()
            .filter(|decision| needs_certificate && decision.verdict != Verdict::Unknown)
        {
            let reason = format!(
                "The listener requires a client certificate, which is not known. With a valid \
                 one: {}",
                decision.reason
            );
            decision.verdict = Verdict::Unknown;
            decision.reason = reason;
        }
        let (verdict, mut reason) = conclusion(&permissions);
        if listener["listenerFilters"]
            .items()
            .iter()
            .any(|filter| filter["name"] == "envoy.filters.listener.proxy_protocol")
        {
            reason.push_str(
                " The listener closes a connection that does not begin with the PROXY protocol.",
            );
        }
        let never_connected = inquiry.never_connected.take();
        if matches!(verdict, Verdict::Allowed | Verdict::Depends) {
            reason.extend(note_about(&never_connected));
            reason.extend(doubts::note_about_names(site, &backends));
        }
        CallPath {
            destination,
            verdict,
            reason,
            listener: Some(
                site.zone
                    .shown_address(&route::address(&listener["address"])),
            ),
            request: None,
            route,
            policies,
            backends,
            permissions,
        }
    }

    /// Whether the mesh has the service with the port that was asked about.
    fn exists(&self) -> bool {
        let world = self.hop.inquiry.world;
        let Question {
            mesh,
            service,
            port,
            ..
        } = self.question;
        let resources = DESTINATION_KINDS
            .into_iter()
            .flat_map(|kind| world.list_in(kind, mesh))
            .filter(|r| r.display_name() == service);
        let is_external =
            |external: &Arc<Resource>| external.spec.value()["tags"][TAG_SERVICE] == **service;
        resources
            .flat_map(|r| ports(r))
            .any(|(number, _)| port.is_none_or(|port| port == number))
            || world.dataplanes_of_service(mesh, service).next().is_some()
            || world.list_in(Kind::ExternalService, mesh).any(is_external)
            || !self.direct_services().is_empty()
    }

    /// Whether the client would have a listener for the service without
    /// `experimental.autoReachableServices`.
    fn is_left_out_by_permissions(&self) -> bool {
        let site = self.hop.site;
        let Some(Ok(unpruned)) = site
            .zone
            .with_all_services()
            .map(|zone| site.with(zone).configuration(self.hop.proxy))
        else {
            return false;
        };
        !self.outbounds(&unpruned).is_empty()
    }

    /// The permission is still of interest, because it is what the user needs next.
    fn without_outbound(&self) -> Result<CallPath, WhyError> {
        let inquiry = self.hop.inquiry;
        let Question {
            mesh,
            service,
            port,
            listener,
            ..
        } = self.question;
        let mut permissions = Vec::new();
        for zone in inquiry.explainer.zone_names(inquiry.world) {
            self.of_instances(&inquiry.site(&zone, mesh))
                .into_iter()
                .for_each(|decision| combine(&mut permissions, decision));
        }
        // A stale zone may still have a service that the global has deleted.
        let is_stale = || inquiry.explainer.is_global && self.hop.doubt_about_client().is_some();
        if permissions.is_empty() && !self.exists() && !is_stale() {
            return Err(WhyError::NoService {
                mesh: mesh.clone(),
                name: service.clone(),
                port: *port,
            });
        }
        let (verdict, reason) = if let Some(doubt) = self.hop.doubt_about_listeners() {
            (Verdict::Unknown, doubt.reason)
        } else if let Some(doubt) = self.hop.doubt_about_client() {
            (Verdict::Unknown, doubt)
        } else if self.asks_about_udp() {
            let reason = "The listener forwards UDP, and datagrams are not followed.";
            (Verdict::Unknown, reason.to_owned())
        } else if let Some(port) = listener {
            (
                Verdict::Unreachable,
                format!("The client has no listener on port {port} that leads to the service."),
            )
        } else if self.is_left_out_by_permissions() {
            let denial = permissions
                .first()
                .map_or("No permission allows the client.", |decision| {
                    decision.reason.as_str()
                });
            (
                Verdict::Denied,
                format!(
                    "{denial} With experimental.autoReachableServices, the client gets a listener \
                     for the service once it is allowed."
                ),
            )
        } else {
            let reason = match self.hop.proxy.view::<Dataplane>() {
                _ if self.is_gateway() => "No route of the gateway leads to the service.",
                Some(dataplane) if dataplane.networking.transparent_proxying.is_some() => {
                    "The client has no listener for the service. Check its reachableBackends or \
                     reachableServices, and the mesh's meshServices.mode."
                }
                _ => {
                    "The client has no listener for the service. Add it to networking.outbound of \
                     the client's Dataplane."
                }
            };
            (Verdict::Unreachable, reason.to_owned())
        };
        Ok(CallPath {
            verdict,
            permissions,
            ..unreachable(service.clone(), &reason)
        })
    }

    /// What the permissions of the service's first instances in one zone would decide.
    fn of_instances(&self, site: &Site) -> Vec<PermissionDecision> {
        let zone = &site.zone;
        let Question {
            mesh,
            service,
            port,
            ..
        } = self.question;
        let mut named = zone
            .world
            .list_in(Kind::MeshService, mesh)
            .filter(|r| r.display_name() == service.as_str());
        let selecting = named
            .find(|r| r.zone().is_empty() || r.zone() == zone.name())
            .and_then(|r| r.view::<MeshService>());
        let servers = zone
            .world
            .list_in(Kind::Dataplane, mesh)
            .flat_map(|server| {
                let inbounds: Vec<&Inbound> = match selecting {
                    Some(selecting) => selecting
                        .selector
                        .inbounds(server)
                        .unwrap_or_default()
                        .into_iter()
                        .filter(|i| serves(selecting, *port, i))
                        .collect(),
                    None => inbounds(server)
                        .filter(|inbound| inbound.service() == Some(service))
                        .collect(),
                };
                inbounds.into_iter().map(move |inbound| (server, inbound))
            });
        let caller = Caller {
            identities: self.identities,
            server_name: None,
            request: Some(self.request),
        };
        let decisions =
            servers
                .take(MAX_LISTED)
                .map(|(server, inbound)| match site.configuration(server) {
                    Ok(configuration) => permission::of_inbound(
                        zone,
                        server,
                        &configuration.resources,
                        inbound,
                        caller,
                    ),
                    Err(e) => plain(
                        server,
                        Verdict::Unknown,
                        format!("The proxy's configuration cannot be generated: {e}."),
                    ),
                });
        decisions.collect()
    }
}

/// The verdict of a call that can end in these ways. It is allowed only if each of them is known to
/// be.
fn conclusion(decisions: &[PermissionDecision]) -> (Verdict, String) {
    let (standby, current): (Vec<_>, Vec<_>) = decisions.iter().partition(|way| way.standby);
    let (verdict, reason) = conclusion_of(&current);
    let failover = standby
        .iter()
        .filter(|way| verdict == Verdict::Allowed && way.verdict != Verdict::Allowed)
        .min_by_key(|way| way.verdict);
    match failover {
        None => (verdict, reason),
        Some(way) if way.verdict == Verdict::Unknown => (
            Verdict::Unknown,
            format!(
                "The call gets through now, but may not after a failover. {}",
                way.reason
            ),
        ),
        Some(way) => (
            Verdict::Depends,
            format!(
                "The call gets through now, but fails after a failover. {}",
                way.reason
            ),
        ),
    }
}

fn conclusion_of(decisions: &[&PermissionDecision]) -> (Verdict, String) {
    let verdicts: BTreeSet<Verdict> = decisions.iter().map(|decision| decision.verdict).collect();
    let reason_of = |verdict: Verdict| {
        decisions
            .iter()
            .find(|decision| decision.verdict == verdict)
            .map(|decision| decision.reason.clone())
    };
    match (
        verdicts.contains(&Verdict::Allowed),
        reason_of(Verdict::Unreachable),
        reason_of(Verdict::Unknown),
    ) {
        (true, Some(failure), _) => (
            Verdict::Depends,
            format!("Only some calls get through. {failure}"),
        ),
        (true, ..) if verdicts.contains(&Verdict::Denied) => (
            Verdict::Depends,
            "The instances of the service decide differently.".to_owned(),
        ),
        (.., Some(doubt)) => (Verdict::Unknown, doubt),
        _ => {
            let verdict = verdicts.first().copied().unwrap_or(Verdict::Unreachable);
            (
                verdict,
                reason_of(verdict).unwrap_or_else(|| "The route has no backend.".to_owned()),
            )
        }
    }
}

/// The sentence that follows the reason of a planned call through proxies that have never
/// connected.
fn note_about(never_connected: &BTreeSet<String>) -> Option<String> {
    const MAX_NAMED: usize = 5;
    let names =
        Vec::from_iter(never_connected.iter().take(MAX_NAMED).map(String::as_str)).join(", ");
    let more = if never_connected.len() > MAX_NAMED {
        format!(" and {} more", never_connected.len() - MAX_NAMED)
    } else {
        String::new()
    };
    match never_connected.len() {
        0 => None,
        1 => Some(format!(
            " NOTE: The proxy {names} has never connected, and a call through it fails until it \
             does."
        )),
        _ => Some(format!(
            " NOTE: The proxies {names}{more} have never connected, and a call through them fails \
             until they do."
        )),
    }
}

fn inbounds(proxy: &Resource) -> impl Iterator<Item = &Inbound> {
    proxy
        .view::<Dataplane>()
        .into_iter()
        .flat_map(|dataplane| &dataplane.networking.inbound)
}

/// Whether a port of a MeshService, or any port, leads to an inbound.
fn serves(service: &MeshService, port: Option<u32>, inbound: &Inbound) -> bool {
    use ikada_model::mesh_service::TargetPort;
    service
        .ports
        .iter()
        .filter(|p| port.is_none_or(|port| port == p.port))
        .any(|p| match &p.target_port {
            Some(TargetPort::Name(name)) => *name == inbound.name,
            Some(TargetPort::Number(number)) if *number > 0 => *number == inbound.port,
            _ => p.port == inbound.port,
        })
}

fn unreachable(destination: String, reason: &str) -> CallPath {
    let (listener, request, route, policies, backends, permissions) = Default::default();
    CallPath {
        destination,
        verdict: Verdict::Unreachable,
        reason: reason.to_owned(),
        listener,
        request,
        route,
        policies,
        backends,
        permissions,
    }
}
