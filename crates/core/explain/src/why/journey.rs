//! Follows a call from proxy to proxy, until it reaches an application or stops.

use super::{
    CallExplainer,
    chain::{CallStop, ClientTls, ListenerMatch, ProxiedCall, UpstreamCluster},
    external,
    ports::{ProxyPort, SitePorts},
    sources,
    zone_proxies::{self, NoEndpoint},
};
use crate::{
    Request,
    permission::{self, NO_CERTIFICATE, plain},
    reader::{
        ChainView, ClusterView, EndpointView, MetadataTags, ProxyConfig, ReadError, TlsSettings,
    },
    route::seconds,
    site::MeshSite,
    zone::listeners,
};
use ikada_api_types::{
    batch::ResourceId,
    explain::{CallBackend, CallEnd, CallEndpoint, PermissionDecision, Verdict},
};
use ikada_envoy::type_urls;
use ikada_health::{ProxyHealth, tunnels::TunnelHealth};
use ikada_model::{Dataplane, Kind, Resource, dataplane::Inbound};
use ikada_policy::{deadline, gateway::cross_mesh::is_offered};
use ikada_topology::source_ips;
use std::{cell::LazyCell, net::IpAddr, rc::Rc};

/// The most endpoints of a cluster, and proxies of a decision, that an answer lists.
pub(super) const MAX_LISTED: usize = 100;
/// The longest way is from a client through an egress and an ingress to another egress.
const MAX_HOPS: usize = 4;
const NO_ENDPOINT: &str = "The destination has no healthy endpoint";
pub(super) const TOO_LATE: &str = "The time ran out before all endpoints were examined.";

/// Where the connection comes from that a proxy gets.
#[derive(Clone, Copy)]
pub(super) enum CallSource {
    /// The proxy's own application, or somebody whose address is not known.
    Unknown,
    /// The machine of the previous proxy.
    Proxy(IpAddr),
    /// A client without a sidecar, which the question names.
    Address(IpAddr),
}

impl CallSource {
    pub(super) fn address(self) -> Option<IpAddr> {
        match self {
            CallSource::Unknown => None,
            CallSource::Proxy(address) | CallSource::Address(address) => Some(address),
        }
    }
}

/// The proxy or the client that sends a call to the next proxy. See [`PathProxy`] for the fields.
pub(super) struct PreviousHop<'a> {
    pub(super) inquiry: &'a CallExplainer<'a>,
    /// What the next proxy sees of it.
    pub(super) source: CallSource,
    pub(super) number: usize,
    pub(super) has_identity: bool,
    pub(super) is_planned: bool,
}

/// A proxy on the way of a call.
#[derive(Clone, Copy)]
pub(super) struct PathProxy<'a> {
    pub(super) inquiry: &'a CallExplainer<'a>,
    pub(super) site: &'a Rc<MeshSite>,
    pub(super) proxy: &'a Resource,
    pub(super) config: &'a ProxyConfig,
    pub(super) inbound: Option<&'a Inbound>,
    pub(super) source: CallSource,
    /// The number of hops before it.
    pub(super) number: usize,
    /// The client has a certificate.
    pub(super) has_identity: bool,
    /// The client is not known to run, so the question is about a time when all proxies on the way
    /// have connected.
    pub(super) is_planned: bool,
}

pub(super) fn ask_the_global(zone: &str) -> String {
    format!("Zone {zone} decides. Ask the global control plane, which knows both zones.")
}

/// Adds a decision to an equal one, or else to the list.
pub(super) fn combine(all: &mut Vec<PermissionDecision>, new: PermissionDecision) {
    match all.iter_mut().find(|known| {
        known.standby == new.standby
            && (known.verdict, &known.reason, &known.policy, &known.end)
                == (new.verdict, &new.reason, &new.policy, &new.end)
    }) {
        Some(known) => {
            known.proxies.extend(new.proxies);
            known.proxies.sort();
            known.proxies.dedup();
            known.proxies.truncate(MAX_LISTED);
        }
        None => all.push(new),
    }
}

/// Whether one side of a handshake accepts a certificate with these names.
fn accepts(tls: &TlsSettings, names: &[String]) -> bool {
    tls.peer_names.is_empty()
        || tls
            .peer_names
            .iter()
            .any(|wanted| names.iter().any(|name| wanted.matches(name) == Some(true)))
}

/// The endpoints that can get calls, the preferred ones first: those of the subset, unless it is
/// empty.
fn in_use<'a>(all: &'a [EndpointView], subset: &MetadataTags) -> Vec<&'a EndpointView> {
    let mut chosen = Vec::from_iter(all.iter().filter(|it| it.is_in(subset)));
    if chosen.is_empty() {
        chosen.extend(all);
    }
    chosen.sort_by_key(|endpoint| endpoint.priority);
    chosen
}

/// The call that a listener hands to a cluster.
fn passed_on(
    received: &ProxiedCall,
    entered: &ListenerMatch<'_>,
    cluster: &ClusterView,
    request: &Request,
) -> ProxiedCall {
    let timeouts = entered
        .route
        .iter()
        .flat_map(|route| [&route.timeout, &route.per_try_timeout])
        .filter_map(|timeout| seconds(timeout.as_ref()?));

    ProxiedCall {
        request: request.clone(),
        tls: if entered.terminates_tls() {
            None
        } else {
            received.tls.clone()
        },
        is_passthrough: false,
        is_http: received.is_http || entered.is_http,
        is_http2: if entered.is_http {
            cluster.is_http2
        } else {
            received.is_http2
        },
        time_limit: timeouts.chain(received.time_limit).reduce(f64::min),
    }
}

impl PreviousHop<'_> {
    /// All ways in which a call can end that it sends to a port of a proxy.
    pub(super) fn enter(
        &self,
        site: &Rc<MeshSite>,
        port: &ProxyPort,
        proxied: &ProxiedCall,
    ) -> Vec<PermissionDecision> {
        // A survey enters one instance of each service.
        let is_one_of_many = !self.inquiry.is_survey && !self.inquiry.explainer.generates_whole;
        let config = if is_one_of_many && self.has_identity && proxied.tls.is_some() {
            site.alike_servers.config(site, &port.proxy)
        } else {
            site.own_config(&port.proxy)
        };
        let config = match config {
            Ok(config) => config,
            Err(e) => {
                return vec![plain(
                    &port.proxy,
                    Verdict::Unknown,
                    format!("The proxy's configuration cannot be generated: {e}."),
                )];
            }
        };
        let next = PathProxy {
            inquiry: self.inquiry,
            site,
            proxy: &port.proxy,
            config: &config,
            inbound: port.inbound(),
            source: self.source,
            number: self.number + 1,
            has_identity: self.has_identity,
            is_planned: self.is_planned,
        };

        let Some(listener) = port.listener(&config) else {
            let reason = format!("The proxy has no listener on port {}.", port.number);
            let end = CallEnd {
                status: proxied.is_http.then_some(503),
                ..CallEnd::default()
            };
            return vec![next.doubt_about_listeners().unwrap_or(PermissionDecision {
                end,
                ..plain(&port.proxy, Verdict::Unreachable, reason)
            })];
        };
        let (entered, upstreams) = ListenerMatch::of(&next, listener, proxied);
        next.leave(proxied, entered, upstreams).1
    }
}

impl PathProxy<'_> {
    pub(super) fn is_gateway(&self) -> bool {
        let dataplane = self.proxy.view::<Dataplane>();
        dataplane.is_some_and(Dataplane::is_builtin_gateway)
    }

    /// A question that begins at a `crossMesh` listener does not say who calls it.
    pub(super) fn skips_permissions(&self, chain: &ChainView) -> bool {
        self.number == 0 && self.is_gateway() && chain.rbac_rules().next().is_some()
    }

    pub(super) fn unknown(&self, reason: String) -> PermissionDecision {
        plain(self.proxy, Verdict::Unknown, reason)
    }

    /// The end of a call that this proxy stops. If it closes the connection, an earlier proxy may
    /// answer for it.
    fn stopped(
        &self,
        stop: CallStop,
        proxied: &ProxiedCall,
        entered: &ListenerMatch<'_>,
    ) -> PermissionDecision {
        let closed = proxied.is_http.then_some(503);
        let (decision, status, location) = match stop {
            CallStop::Unknown(reason) => return self.unknown(reason),
            CallStop::Permission if entered.permission.verdict != Verdict::Denied => {
                return self.permission(proxied, entered);
            }
            CallStop::Permission => (
                self.permission(proxied, entered),
                if entered.is_http { Some(403) } else { closed },
                None,
            ),
            CallStop::NoCertificate => {
                let usual = || plain(self.proxy, Verdict::Denied, NO_CERTIFICATE.to_owned());
                let decision = self.about_address(Verdict::Denied).unwrap_or_else(usual);
                (decision, closed, None)
            }
            CallStop::Refused { status, reason } => {
                (plain(self.proxy, Verdict::Denied, reason), status, None)
            }
            CallStop::Closed(reason) => (
                plain(self.proxy, Verdict::Unreachable, reason),
                closed,
                None,
            ),
            CallStop::Answer {
                status,
                location,
                reason,
            } => (
                plain(self.proxy, Verdict::Unreachable, reason),
                Some(status),
                location,
            ),
        };
        PermissionDecision {
            end: CallEnd {
                status,
                location,
                ..CallEnd::default()
            },
            ..decision
        }
    }

    fn permission(&self, proxied: &ProxiedCall, entered: &ListenerMatch<'_>) -> PermissionDecision {
        permission::explained(
            &self.site.zone,
            self.proxy,
            self.inbound,
            entered.terminates_tls(),
            entered.permission,
            entered.caller(proxied),
        )
    }

    /// The clusters of a call that has passed a listener of this proxy, and all ways in which it
    /// can end.
    pub(super) fn leave(
        &self,
        proxied: &ProxiedCall,
        mut entered: ListenerMatch<'_>,
        upstreams: Result<Vec<UpstreamCluster>, CallStop>,
    ) -> (Vec<CallBackend>, Vec<PermissionDecision>) {
        let mut backends = Vec::new();
        let mut decisions = Vec::new();
        match upstreams {
            Err(stop) => decisions.push(self.stopped(stop, proxied, &entered)),
            Ok(all) => {
                for upstream in all {
                    entered.used.extend(
                        [type_urls::CLUSTER, type_urls::ENDPOINT]
                            .map(|type_url| (type_url, upstream.cluster.clone())),
                    );
                    backends.push(self.describe(&upstream));
                    for end in self.forward(proxied, &entered, &upstream) {
                        combine(&mut decisions, end);
                    }
                }
            }
        }
        for fault in std::mem::take(&mut entered.faults) {
            combine(&mut decisions, self.stopped(fault, proxied, &entered));
        }

        let mut health = self.inquiry.health(self.site, self.proxy);
        if health == Ok(ProxyHealth::NeverConnected) && !self.is_planned {
            health = Err(ProxyHealth::NeverConnected.status().reason);
        } else if health == Ok(ProxyHealth::NeverConnected) {
            self.inquiry
                .never_connected
                .borrow_mut()
                .insert(self.proxy.name().to_owned());
        }
        let of_zone = || {
            let doubt = || {
                self.doubt_about_zone()
                    .or_else(|| self.doubt_about_label_references(&backends))
            };
            (!self.inquiry.is_survey).then(doubt).flatten()
        };
        let health = health.and_then(|_| of_zone().map_or(Ok(()), Err));

        if let Some(reason) = self.site.patch_of(self.proxy, self.config, &entered.used) {
            decisions = vec![self.unknown(reason)];
        } else if let Err(doubt) = health {
            for decision in decisions
                .iter_mut()
                .filter(|decision| decision.verdict != Verdict::Unknown)
            {
                let reason = format!(
                    "{} may behave differently, because {doubt}. By its current configuration: {}",
                    self.proxy.name(),
                    decision.reason
                );
                decision.verdict = Verdict::Unknown;
                decision.reason = reason;
            }
        }

        if let Some(note) = self.note_about_translations() {
            for decision in decisions.iter_mut().filter(|it| !it.reason.contains(&note)) {
                decision.reason.push_str(&note);
            }
        }
        (backends, decisions)
    }

    /// Whether the endpoints of a cluster come by EDS. Only those can be proxies of the mesh.
    fn uses_eds(&self, cluster: &str) -> bool {
        self.config.get(type_urls::ENDPOINT, cluster).is_some()
    }

    fn describe(&self, upstream: &UpstreamCluster) -> CallBackend {
        let zone = &self.site.zone;
        let name = &upstream.cluster;
        let all = self.config.endpoints(name).unwrap_or_default();
        let ports = self.uses_eds(name).then(|| SitePorts::of(self.site));

        let listed = all.iter().take(MAX_LISTED).map(|endpoint| {
            let owner = ports.as_ref().and_then(|it| it.owner(endpoint));
            CallEndpoint {
                address: zone.shown_address(&endpoint.address()),
                zone: endpoint.zone.clone(),
                priority: endpoint.priority.into(),
                proxy: owner.map(|it| ResourceId::from(zone.shown_key(&it.proxy.key))),
            }
        });

        let cluster = self.config.cluster(name).ok();
        let mut backend = CallBackend {
            cluster: name.clone(),
            statistics: None,
            weight: upstream.weight,
            connect_timeout: cluster.and_then(|it| it.connect_timeout.clone()),
            total_endpoints: all.len(),
            endpoints: listed.collect(),
        };
        if let Some(address) = self.config.only_address {
            backend.statistics = cluster.and_then(|it| it.alt_stat_name.clone());
            backend.endpoints = self.endpoints_at(address);
            backend.total_endpoints = backend.endpoints.len();
        }
        backend
    }

    /// All ways in which a call through a cluster can end.
    fn forward(
        &self,
        received: &ProxiedCall,
        entered: &ListenerMatch<'_>,
        upstream: &UpstreamCluster,
    ) -> Vec<PermissionDecision> {
        let fails = |status: u16, reason: &str| {
            let stop = if entered.is_http {
                CallStop::answer(status, reason)
            } else {
                CallStop::Closed(format!("{reason}, so the connection is closed."))
            };
            vec![self.stopped(stop, received, entered)]
        };

        let name = &upstream.cluster;
        if let Ok(cluster) = self.config.cluster(name)
            && cluster.keeps_destination
        {
            let sent = passed_on(received, entered, cluster, &upstream.request);
            if self.inbound.is_some() {
                return vec![self.delivered(received, entered, &sent)];
            }
            if let Some(address) = self.config.only_address {
                return self.call_instances_at(address, cluster, sent);
            }
        }

        let (cluster, all) = match (self.config.cluster(name), self.config.endpoints(name)) {
            (Ok(cluster), Ok(all)) => (cluster, all),
            (Err(ReadError::Missing), _) => {
                let reason = "A backend of the route does not exist";
                return fails(upstream.status_if_missing, reason);
            }
            _ => return vec![self.stopped(CallStop::too_large(), received, entered)],
        };

        if all.is_empty() {
            let missing = if cluster.is_direct {
                cluster.direct_flaw.clone().map(NoEndpoint::because)
            } else {
                let denial = external::denial(self, name).map(NoEndpoint::because);
                denial.or_else(|| zone_proxies::missing(self, name))
            };
            let mut ends = fails(503, missing.as_ref().map_or(NO_ENDPOINT, |it| &it.reason));
            if let Some(fix) = missing.and_then(|it| it.fix) {
                for end in &mut ends {
                    end.reason = format!("{} {fix}", end.reason);
                }
            }
            return ends;
        }
        if all.iter().all(|endpoint| endpoint.is_last_resort) {
            return fails(503, &format!("{NO_ENDPOINT}, only last resorts"));
        }

        let sent = passed_on(received, entered, cluster, &upstream.request);
        if cluster.is_direct {
            all.iter()
                .flat_map(|it| self.call_directly(it, cluster, entered, &sent))
                .collect()
        } else if self.uses_eds(name) {
            self.call_proxies(cluster, &in_use(all, &upstream.subset), &sent)
        } else {
            vec![self.delivered(received, entered, &sent)]
        }
    }

    /// Sends a call to each of these endpoints, which are ordered by priority.
    fn call_proxies(
        &self,
        cluster: &ClusterView,
        endpoints: &[&EndpointView],
        sent: &ProxiedCall,
    ) -> Vec<PermissionDecision> {
        let identities = self.site.zone.identities(self.proxy);
        let ports = SitePorts::of(self.site);
        let visibility = self.inquiry.visibility();
        let tunnels = LazyCell::new(|| TunnelHealth::of(self.inquiry.world, &visibility));
        let mut ends = Vec::new();

        for endpoint in endpoints {
            deadline::check();
            if self.inquiry.is_late() {
                ends.insert(0, self.unknown(TOO_LATE.to_owned()));
                break;
            }
            let is_standby = endpoint.priority != endpoints[0].priority;
            if self.inquiry.is_survey && is_standby {
                break;
            }

            let mut proxied = sent.clone();
            if let Some(settings) = cluster.tls_for(endpoint) {
                proxied.tls = Some(ClientTls {
                    settings: settings.clone(),
                    identities: identities.clone(),
                });
            }

            let found = if self.number < MAX_HOPS
                && let Some(entrance) = ports.owner(endpoint)
                && let Some(closed_zone) = &entrance.closed_zone
            {
                if self.inquiry.is_survey {
                    // A survey takes every proxy to run, and so every tunnel to be up.
                    self.leave_tunnel(closed_zone, None, &proxied)
                } else {
                    self.enter_tunnel(tunnels.as_ref(), &entrance.proxy, closed_zone, &proxied)
                }
            } else {
                self.connect(endpoint, &proxied)
            };
            let is_taken = found.iter().any(|end| end.verdict != Verdict::Unreachable);
            if self.inquiry.is_survey && is_taken {
                return found;
            }
            for mut end in found {
                end.standby |= is_standby;
                combine(&mut ends, end);
            }
        }
        ends
    }

    /// All ways in which a gateway's call to an endpoint of a direct backend can end. A sidecar at
    /// that address sees a client outside of the mesh.
    fn call_directly(
        &self,
        endpoint: &EndpointView,
        cluster: &ClusterView,
        entered: &ListenerMatch<'_>,
        sent: &ProxiedCall,
    ) -> Vec<PermissionDecision> {
        if self.inquiry.is_late() {
            return vec![self.unknown(TOO_LATE.to_owned())];
        }

        let tls = cluster.tls.as_ref().map(|tls| ClientTls {
            settings: TlsSettings {
                server_name: tls.server_name.clone(),
                ..TlsSettings::default()
            },
            identities: Vec::new(),
        });
        let sent = ProxiedCall {
            tls,
            ..sent.clone()
        };

        let ports = SitePorts::of(self.site);
        let mut ends = if ports.owner(endpoint).is_some() {
            let outsider = PathProxy {
                has_identity: false,
                ..*self
            };
            outsider.connect(endpoint, &sent)
        } else {
            vec![self.delivered(&sent, entered, &sent)]
        };
        for end in &mut ends {
            if sent.tls.is_some() && end.verdict == Verdict::Allowed {
                end.reason.push_str(
                    " NOTE: The server's certificate is not known. The call fails if the gateway \
                     rejects it.",
                );
            }
        }
        ends
    }

    /// The end of a call that this proxy hands to an application, or to a server outside of the
    /// mesh.
    fn delivered(
        &self,
        received: &ProxiedCall,
        entered: &ListenerMatch<'_>,
        sent: &ProxiedCall,
    ) -> PermissionDecision {
        if self.inbound.is_some() && sent.is_http2 && !entered.is_http {
            return self.unknown(
                "The client's proxy speaks HTTP/2, and the inbound passes it on as TCP. Set the \
                 inbound's protocol."
                    .to_owned(),
            );
        }
        let timeout = entered
            .route
            .as_ref()
            .and_then(|route| route.timeout.clone())
            .filter(|timeout| self.number > 0 && timeout != "0s");
        let path = Some(sent.request.path.clone());
        let host = sent.request.header("host").map(str::to_owned);
        let end = if sent.is_http {
            CallEnd {
                path,
                host,
                timeout,
                ..CallEnd::default()
            }
        } else {
            CallEnd::default()
        };
        let direct = || {
            plain(
                self.proxy,
                Verdict::Allowed,
                "The client's proxy connects to the endpoint directly.".to_owned(),
            )
        };
        let decision = if self.number == 0 {
            direct()
        } else {
            let usual = || self.permission(received, entered);
            self.about_address(Verdict::Allowed).unwrap_or_else(usual)
        };
        let limits = self
            .inbound
            .and_then(|inbound| sources::rate_limits(self.site, self.proxy, inbound, entered))
            .unwrap_or_default();
        PermissionDecision {
            end,
            reason: format!("{}{}{limits}", decision.reason, entered.remark),
            ..decision
        }
    }

    /// Finds the proxy behind an endpoint. That of another zone is its ingress, which only a global
    /// knows.
    fn locate(&self, endpoint: &EndpointView) -> Result<(Rc<MeshSite>, ProxyPort), String> {
        let here = self.site.zone.name();
        let address = endpoint.address();
        let ports = SitePorts::of(self.site);
        let found = ports.owner(endpoint);
        if found.is_none()
            && let Some(gateway) = self.cross_mesh_gateway(&address)
        {
            return Ok(gateway);
        }

        let zone = match &found {
            Some(owner) if !owner.zone.is_empty() && owner.zone != here => owner.zone.as_str(),
            Some(owner) => return Ok((Rc::clone(self.site), ProxyPort::of_owner(owner))),
            None if !endpoint.zone.is_empty() && endpoint.zone != here => endpoint.zone.as_str(),
            None => {
                return Err(format!(
                    "No inbound of this mesh has the address {}. It may be a gateway of a mesh \
                     that this answer may not read.",
                    address
                ));
            }
        };
        if !self.inquiry.explainer.is_global {
            return Err(ask_the_global(zone));
        }
        let site = self.inquiry.site(zone, &self.site.mesh);
        let port = SitePorts::of(&site).ingress(&address);
        port.map(|port| (Rc::clone(&site), port))
            .ok_or_else(|| format!("Zone {zone} decides, and has synced no ingress."))
    }

    /// The gateway of this zone that has a `crossMesh` listener at an address.
    fn cross_mesh_gateway(&self, address: &str) -> Option<(Rc<MeshSite>, ProxyPort)> {
        let zone = &self.site.zone;
        let readable = self.inquiry.readable_meshes.iter();
        let meshes = std::iter::once(&self.site.mesh).chain(readable);

        meshes
            .filter(|mesh| {
                zone.world
                    .list_in(Kind::MeshGateway, mesh)
                    .any(|it| is_offered(it))
            })
            .find_map(|mesh| {
                let site = self.inquiry.site(zone.name(), mesh);
                let port = ProxyPort::of_cross_mesh_listener(&site, address)?;
                Some((site, port))
            })
    }

    /// All ways in which a call to an endpoint can end.
    fn connect(&self, endpoint: &EndpointView, proxied: &ProxiedCall) -> Vec<PermissionDecision> {
        let (site, port) = match self.locate(endpoint) {
            Ok(_) if self.number >= MAX_HOPS => {
                return vec![
                    self.unknown("The call passes more proxies than expected.".to_owned()),
                ];
            }
            Ok(found) => found,
            Err(reason) => {
                return vec![PermissionDecision {
                    proxies: Vec::new(),
                    ..self.unknown(reason)
                }];
            }
        };
        self.enter(&site, &port, proxied)
    }

    /// All ways in which a call can end that arrives at a port of the next proxy.
    pub(super) fn enter(
        &self,
        site: &Rc<MeshSite>,
        port: &ProxyPort,
        proxied: &ProxiedCall,
    ) -> Vec<PermissionDecision> {
        let address = source_ips(self.proxy).first().copied();
        let sender = PreviousHop {
            inquiry: self.inquiry,
            source: address.map_or(CallSource::Unknown, CallSource::Proxy),
            number: self.number,
            has_identity: self.has_identity,
            is_planned: self.is_planned,
        };
        sender.enter(site, port, proxied)
    }

    /// Why a listener or route that was not found may exist all the same, or may be missing only
    /// because of a patch.
    pub(super) fn doubt_about_listeners(&self) -> Option<PermissionDecision> {
        if self.config.has_unreadable() {
            return Some(self.unknown("A listener of the proxy is too large to read.".to_owned()));
        }

        let unpatched = self.site.unpatched(self.proxy, None)?;
        let patched = self.site.config(self.proxy, None).ok()?;
        let removed = unpatched
            .resources()
            .iter()
            .filter(|it| patched.get(it.type_url, &it.name).is_none());
        let all = listeners(patched.resources()).chain(removed);
        let names: Vec<_> = all
            .map(|resource| (resource.type_url, resource.name.to_string()))
            .collect();
        self.site
            .patch_of(self.proxy, &patched, &names)
            .map(|reason| self.unknown(reason))
    }

    /// Checks that both sides use TLS or neither does, and that each accepts the other's
    /// certificate. The handshake of a client outside of the mesh is not known.
    pub(super) fn handshake(
        &self,
        chain: &ChainView,
        proxied: &ProxiedCall,
    ) -> Result<(), CallStop> {
        if self.number == 0 {
            return Ok(());
        }

        let own = self.site.zone.identities(self.proxy);
        let expects_http = chain.manager().is_some();
        let reason = match (&chain.tls, &proxied.tls) {
            (Some(_), None) if proxied.is_passthrough => {
                "The inbound requires mTLS, and closes a connection in plain text."
            }
            (Some(_), _) if !self.has_identity => return Err(CallStop::NoCertificate),
            (None, Some(_)) if !self.has_identity && expects_http => {
                "The gateway uses TLS, and the inbound expects HTTP. Set its protocol to tcp."
            }
            (None, Some(_)) if self.has_identity && self.inbound.is_some() => {
                "The client's proxy uses mTLS, and the inbound does not."
            }
            (Some(_), None) => {
                "The service requires mTLS, and the client's cluster does not use it."
            }
            (Some(_), Some(tls))
                if self.proxy.kind() == Kind::Dataplane && !accepts(&tls.settings, &own) =>
            {
                "The client's proxy does not accept the names in the server's certificate."
            }
            (Some(context), Some(tls)) if !accepts(context, &tls.identities) => {
                "The server does not accept the client's trust domain."
            }
            _ => return Ok(()),
        };
        Err(CallStop::Closed(reason.to_owned()))
    }
}
