//! What happens when a client calls a service.
//!
//! The call is followed through the generated configuration of each proxy on its way, as Envoy
//! would handle it. `chain` evaluates one listener, and `journey` goes from proxy to proxy. The
//! oracle in `tests/explain/oracle` compares the answers with real Envoys.
//!
//! The client is generated with only the outbounds that `outbound` finds for the question, and each
//! later proxy with none.

mod chain;
mod doubts;
mod external;
mod journey;
mod label_references;
pub(crate) mod opa;
pub(crate) mod outbound;
pub(crate) mod outcome;
mod ports;
mod reference;
mod search;
mod sources;
mod zone_proxies;

use crate::{
    Explainer, Request,
    permission::{self, plain},
    rbac::Caller,
    reader::{ListenerView, ProxyConfig},
    site::MeshSite,
    zone::Zone,
};
use chain::{ListenerMatch, ProxiedCall};
use ikada_api_types::explain::{CallPath, PermissionDecision, Verdict, Why};
use ikada_envoy::GenerateError;
use ikada_health::ProxyHealth;
use ikada_model::{
    Dataplane, Kind, Kri, MeshService, Resource, dataplane::Inbound, labels::WORKLOAD,
};
use ikada_policy::resource::ports;
use ikada_traffic::{ServiceKind, ServiceReference};
use ikada_world::World;
use journey::{MAX_LISTED, PathProxy, combine};
use outbound::{OutboundTarget, resources_named, services_leading_to, services_named};
use sources::SettingTracer;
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
    /// The name of the destination. [`CallExplainer::resolve`] accepts all forms of a reference.
    pub service: String,
    /// The zone of the destination, if it is a MeshService. Any zone will do if it is empty.
    pub service_zone: String,
    /// Which of the services with that name is meant. It takes the place of `service_zone`.
    pub reference: Option<ServiceReference>,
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
    /// Only the MeshService of the client exists.
    #[error(
        "the client {0:?} has a MeshService but no Dataplane, so its sidecar has stopped or has \
         never started"
    )]
    StoppedClient(String),
    /// The zone of the client or of the service does not exist.
    #[error("this control plane knows no zone named {0:?}")]
    NoZone(String),
    /// One destination is needed, and each of these texts selects one that the name fits.
    #[error("the name fits several destinations, so write one of these: {}", .0.join(", "))]
    Ambiguous(Vec<String>),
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
            _ => return String::new(),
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

/// Answers questions about one world, and caches the configurations that it generates for them.
pub struct CallExplainer<'a> {
    explainer: &'a Explainer,
    /// All resources of this control plane.
    world: &'a World,
    /// When the current question was asked.
    started: Cell<Instant>,
    /// These are keyed by zone and mesh.
    sites: RefCell<BTreeMap<(String, String), Rc<MeshSite>>>,
    last_tracer: Cell<Option<Rc<SettingTracer>>>,
    /// The proxies on the way of the current call that have never connected.
    never_connected: RefCell<BTreeSet<String>>,
    /// Only whether calls get through is of interest, as [`outcome`] describes.
    is_survey: bool,
    /// The meshes into which a call is followed from another.
    readable_meshes: BTreeSet<String>,
}

/// A question whose client has been found and generated.
struct ClientQuestion<'a> {
    question: &'a Question,
    /// The request of the question, as a client sends it.
    request: &'a Request,
    identities: &'a [String],
    /// The client.
    hop: PathProxy<'a>,
}

impl Explainer {
    /// Follows a call from a client to a service.
    pub fn why(&self, world: &World, question: &Question) -> Result<Why, WhyError> {
        self.inquiry(world).why(question)
    }

    /// Prepares to follow several calls.
    pub fn inquiry<'a>(&'a self, world: &'a World) -> CallExplainer<'a> {
        let (sites, last_tracer, never_connected) = Default::default();
        CallExplainer {
            explainer: self,
            world,
            started: Cell::new(Instant::now()),
            sites,
            last_tracer,
            never_connected,
            is_survey: false,
            readable_meshes: BTreeSet::new(),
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
        let site = MeshSite::new(Rc::clone(zone), &question.mesh);
        inquiry.sites.borrow_mut().insert(
            (zone.name().to_owned(), question.mesh.clone()),
            Rc::new(site),
        );
        inquiry.of_client(stored, question)
    }

    fn client<'w>(&self, world: &'w World, question: &Question) -> Option<&'w Arc<Resource>> {
        let Question {
            mesh, client, zone, ..
        } = question;
        let is_in_zone = |it: &&Arc<Resource>| zone.is_empty() || self.zone_of(it) == zone;

        let by_name = world.find(Kind::Dataplane, mesh, client).filter(is_in_zone);
        let displayed = world.with_display_name(Kind::Dataplane, mesh, client);
        if let Some(named) = by_name.or(displayed.filter(is_in_zone).min_by_key(|it| it.name())) {
            return Some(named);
        }

        let workload = [(WORKLOAD.to_owned(), client.clone())].into();
        let instances = world
            .dataplanes_of_service(mesh, client)
            .chain(world.dataplanes_with_labels(mesh, &workload))
            .filter(is_in_zone)
            .filter(|it| {
                it.view::<Dataplane>()
                    .is_some_and(|spec| spec.identities(&it.labels).contains(client))
            });

        // The call is taken as planned only if no instance has ever connected.
        instances.min_by_key(|proxy| {
            let rank = match self.reliable(world, (self.zone_of(proxy), mesh), world, proxy) {
                Ok(health) if health.is_connected() => 0,
                Err(_) => 1,
                Ok(_) => 2,
            };
            (rank, proxy.name())
        })
    }
}

impl CallExplainer<'_> {
    /// Follows a call from a client to a service.
    pub fn why(&self, question: &Question) -> Result<Why, WhyError> {
        self.started.set(Instant::now());
        let explainer = self.explainer;
        let client = explainer
            .client(self.world, question)
            .ok_or_else(|| self.missing_client(question))?;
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
        let services = services_named(&site, &question.service);
        let config = site.config(client, Some(&services))?;

        let identities = site.zone.identities(client);
        let request = question.request.as_sent();
        let has_identity = !identities.is_empty();
        let is_planned = !self
            .health(&site, client)
            .is_ok_and(|health| health.is_connected());
        let hop = PathProxy {
            inquiry: self,
            site: &site,
            proxy: client,
            config: &config,
            inbound: None,
            number: 0,
            has_identity,
            is_planned,
        };

        let calls = ClientQuestion {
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

    fn health(&self, site: &MeshSite, proxy: &Resource) -> Result<ProxyHealth, String> {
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

    /// Follows calls into the gateways of these meshes. The answer then shows their policies.
    pub fn with_readable_meshes(mut self, meshes: BTreeSet<String>) -> Self {
        self.readable_meshes = meshes;
        self
    }

    fn site(&self, zone: &str, mesh: &str) -> Rc<MeshSite> {
        let new = || {
            Rc::new(MeshSite::new(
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
}

impl ClientQuestion<'_> {
    fn calls(&self) -> Result<Vec<CallPath>, WhyError> {
        let proxied = ProxiedCall {
            request: self.request.clone(),
            ..ProxiedCall::default()
        };
        let outbounds = self
            .outbounds(self.hop.config)
            .into_iter()
            .take(MAX_CALLS + 1);
        let mut calls: Vec<CallPath> = outbounds
            .map(|(destination, listener)| self.follow(destination, listener, &proxied))
            .collect();
        if calls.is_empty() {
            calls = self.indirect_calls()?;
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

    /// The calls of a client that has no outbound for the service.
    fn indirect_calls(&self) -> Result<Vec<CallPath>, WhyError> {
        let wider;
        let mut hop = self.hop;
        if hop.config.only_services.is_some() && !hop.config.has_unreadable() {
            let services = services_leading_to(hop.site, hop.proxy, &self.question.service);
            wider = hop.site.config(hop.proxy, services.as_ref())?;
            hop.config = &wider;
        }

        let question = ClientQuestion { hop, ..*self };
        let mut calls = question.behind_routes();
        if calls.is_empty() {
            calls.push(question.without_outbound()?);
        }
        Ok(calls)
    }

    /// The listeners of the outbounds to the service, each with a description of its destination.
    fn outbounds<'c>(&self, config: &'c ProxyConfig) -> Vec<(String, &'c ListenerView)> {
        let question = self.question;
        let world = &self.hop.site.zone.world;
        let name = question.service.as_bytes();
        let reference = question.destination();

        let named = config.listeners(|it| memchr::memmem::find(&it.bytes, name).is_some());
        let found = named.filter_map(|listener| {
            let target = OutboundTarget::of(world, listener)?;
            let kri = target.kri.as_ref();
            let is_named = match kri {
                Some(kri) => reference.matches(kri, self.hop.site.zone.name()),
                None => reference.accepts_tag() && target.service == question.service,
            };
            let has_port = question.port.is_none_or(|port| {
                port == listener.port
                    || kri.and_then(|it| outbound::port_of(world, it)) == Some(port)
            });
            let is_on_port = question.listener.is_none_or(|port| port == listener.port);
            (is_named && has_port && is_on_port).then(|| (target.description(world), listener))
        });
        let mut found = Vec::from_iter(found);

        // The outbound of a tag leads to all zones, so it only stands in for a MeshService.
        if reference.kind == ServiceKind::Zonal
            && found.iter().any(|(it, _)| *it != question.service)
        {
            found.retain(|(it, _)| *it != question.service);
        }
        found
    }

    /// The reason, if the question is about `ZONE/NAME` and the client can call only the
    /// MeshMultiZoneService of that name. 0.4.0 answered for that one.
    fn only_multi_zone(&self) -> Option<String> {
        let asked = self.question.destination();
        if asked.kind != ServiceKind::Zonal {
            return None;
        }

        let multi_zone = ServiceReference {
            kind: ServiceKind::Resource(Kind::MeshMultiZoneService),
            zone: None,
            ..asked
        };
        let reason = format!(
            "The client has no listener for the service of that zone, but has one for \
             {multi_zone}. Ask about that name to follow its calls."
        );
        let question = &Question {
            reference: Some(multi_zone),
            ..self.question.clone()
        };
        let outbounds = ClientQuestion { question, ..*self }.outbounds(self.hop.config);
        (!outbounds.is_empty()).then_some(reason)
    }

    /// The reason, if the question has a port on which the service cannot be called.
    fn wrong_port(&self) -> Option<String> {
        let asked = self.question.port?;
        let site = self.hop.site;
        let reference = self.question.destination();
        let resources = resources_named(&site.zone.world, &site.mesh, &self.question.service);
        let resources = resources
            .into_iter()
            .filter(|it| reference.matches(&Kri::of(it), site.zone.name()));
        let mut known = BTreeSet::from_iter(resources.flat_map(ports).map(|(port, _)| port));

        let mut problem = format!("The service has no port {asked}");
        if known.is_empty() {
            let question = &Question {
                port: None,
                ..self.question.clone()
            };
            let outbounds = ClientQuestion { question, ..*self }.outbounds(self.hop.config);
            known.extend(outbounds.iter().map(|(_, listener)| listener.port));
            problem = format!("The client has no listener for the service on port {asked}");
        }
        if known.is_empty() || known.contains(&asked) {
            return None;
        }

        let listed = Vec::from_iter(known.iter().take(MAX_LISTED).map(u32::to_string));
        Some(format!(
            "{problem}. Call it on port {}.",
            listed.join(" or ")
        ))
    }

    /// A proxy says so in its Dataplane, or in its metadata when it connects.
    fn is_transparent(&self, dataplane: &Dataplane) -> bool {
        let metadata = self.hop.site.zone.metadata_of(self.hop.proxy);
        dataplane.networking.transparent_proxying.is_some() || metadata.transparent_proxy.is_some()
    }

    /// Follows a call that arrives at a listener of the client.
    fn follow(
        &self,
        destination: String,
        listener: &ListenerView,
        proxied: &ProxiedCall,
    ) -> CallPath {
        let PathProxy { inquiry, site, .. } = self.hop;
        let (entered, upstreams) = ListenerMatch::of(&self.hop, listener, proxied);
        let mut route = entered.route.clone();
        let policies = match &mut route {
            Some(route) => self.hop.name_policies(route, listener, &entered, proxied),
            None => Vec::new(),
        };

        let tls = entered.chain.and_then(|chain| chain.tls.as_ref());
        let needs_certificate = tls.is_some_and(|tls| {
            tls.requires_client_certificate
                && tls.ca_secret.starts_with(ikada_envoy::CLIENT_CA_PREFIX)
        });
        let has_unknown_client = entered
            .chain
            .is_some_and(|it| self.hop.skips_permissions(it));
        // A gateway that passes the client's TLS through sends it inside its own.
        let (backends, mut permissions) = self.hop.leave(
            &ProxiedCall {
                tls: None,
                ..proxied.clone()
            },
            entered,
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
        if listener.expects_proxy_protocol {
            reason.push_str(
                " The listener closes a connection that does not begin with the PROXY protocol.",
            );
        }
        if has_unknown_client {
            reason.push_str(" This assumes that a permission allows the gateway's client.");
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
            listener: Some(site.zone.shown_address(&listener.address())),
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
        resources_named(world, mesh, service)
            .into_iter()
            .flat_map(ports)
            .any(|(number, _)| port.is_none_or(|port| port == number))
            || world.dataplanes_of_service(mesh, service).next().is_some()
            || outbound::is_external(world, mesh, service)
            || !self.direct_services().is_empty()
    }

    /// Whether the client would have a listener for the service without
    /// `experimental.autoReachableServices`.
    fn is_left_out_by_permissions(&self) -> bool {
        let site = self.hop.site;
        let services = services_named(site, &self.question.service);
        let Some(Ok(unpruned)) = site
            .zone
            .with_all_services()
            .map(|zone| site.with(zone).config(self.hop.proxy, Some(&services)))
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
        } else if let Some(reason) = self.only_multi_zone().or_else(|| self.wrong_port()) {
            (Verdict::Unreachable, reason)
        } else {
            let reason = match self.hop.proxy.view::<Dataplane>() {
                _ if self.hop.is_gateway() => "No route of the gateway leads to the service.",
                Some(dataplane) if self.is_transparent(dataplane) => {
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
    fn of_instances(&self, site: &MeshSite) -> Vec<PermissionDecision> {
        let zone = &site.zone;
        let Question {
            mesh,
            service,
            port,
            ..
        } = self.question;
        let selecting = zone
            .world
            .with_display_name(Kind::MeshService, mesh, service)
            .filter(|it| it.zone().is_empty() || it.zone() == zone.name())
            .min_by_key(|it| it.name())
            .and_then(|it| it.view::<MeshService>());
        let candidates = match selecting {
            Some(selecting) => candidates_of(&zone.world, mesh, selecting),
            None => zone.world.dataplanes_of_service(mesh, service).collect(),
        };

        let servers = candidates.into_iter().flat_map(|server| {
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
                .map(|(server, inbound)| match site.own_config(server) {
                    Ok(config) => permission::of_inbound(zone, server, &config, inbound, caller),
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

/// At least the Dataplanes that a MeshService selects, ordered by name.
fn candidates_of<'w>(
    world: &'w World,
    mesh: &str,
    service: &MeshService,
) -> Vec<&'w Arc<Resource>> {
    let selector = &service.selector;
    let labels = match (
        &selector.dataplane_tags,
        &selector.dataplane_ref,
        &selector.dataplane_labels,
    ) {
        (Some(tags), ..) => tags,
        (_, Some(one), _) => return Vec::from_iter(world.find(Kind::Dataplane, mesh, &one.name)),
        (.., Some(labels)) => &labels.match_labels,
        _ => return Vec::new(),
    };
    world.candidates(Kind::Dataplane, mesh, labels).collect()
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
