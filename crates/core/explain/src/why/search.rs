//! Finds the calls to a service that has no outbound of its own: a gateway's routes lead there, or
//! those of another service do.

use super::{
    calls::{ClientQuestion, MAX_CALLS},
    chain::{ClientTls, ListenerMatch, ProxiedCall},
    outbound::{describe, resources_named},
};
use crate::{
    matchers::Request,
    reader::{ListenerView, TlsSettings, match_of, targets_of},
    route::{self, without_port},
    zone::{listeners, service_name},
};
use ikada_api_types::explain::{CallPath, Verdict};
use ikada_envoy::type_urls;
use ikada_model::{Dataplane, Kri, kinds::mesh_gateway::MeshGateway};
use ikada_policy::select::selected_gateway;
use ikada_traffic::{Destination, Destinations};
use std::collections::BTreeMap;

/// The most routes of one host from which a request is derived.
const MAX_EXAMPLES: usize = 8;

/// The descriptions of the wanted destinations, by the names of their clusters.
type Wanted = BTreeMap<String, String>;

/// The call of a client outside of the mesh. It uses TLS if the listener expects that.
pub(super) fn arriving(listener: &ListenerView, request: &Request) -> ProxiedCall {
    let expected = listener.chains.first().map(|chain| &chain.matcher);
    let tls = expected
        .filter(|it| it.transport_protocol == "tls")
        .map(|expected| ClientTls {
            settings: TlsSettings {
                server_name: without_port(request.header("host").unwrap_or_default()).to_owned(),
                alpn_protocols: expected.application_protocols.clone(),
                ..TlsSettings::default()
            },
            identities: Vec::new(),
        });
    ProxiedCall {
        request: request.clone(),
        tls,
        ..ProxiedCall::default()
    }
}

impl ClientQuestion<'_> {
    /// The `kuma.io/service` of each direct backend of the gateway that the question names.
    pub(super) fn direct_services(&self) -> Vec<String> {
        let question = self.question;
        let proxy = self.hop.proxy;
        let gateway = proxy.view::<Dataplane>().and_then(|dataplane| {
            selected_gateway(&self.hop.site.zone.world, proxy, dataplane)?.view::<MeshGateway>()
        });
        let all = gateway.into_iter().flat_map(MeshGateway::direct_backends);
        all.filter(|backend| backend.name == question.service)
            .filter(|backend| {
                backend.port == 0 || question.port.is_none_or(|port| port == backend.port)
            })
            .map(|backend| backend.service())
            .collect()
    }

    /// Whether the gateway has a UDP listener on the port that was asked about.
    pub(super) fn asks_about_udp(&self) -> bool {
        self.question.listener.is_some_and(|port| {
            let suffix = format!(":UDP:{port}");
            listeners(self.hop.config.resources()).any(|it| it.name.ends_with(&suffix))
        })
    }

    fn wanted(&self) -> Wanted {
        let question = self.question;
        let world = &self.hop.site.zone.world;
        let resources = resources_named(world, &question.mesh, &question.service).into_iter();
        let reference = question.destination();
        let mut tags = Vec::new();
        if reference.accepts_tag() {
            tags = self.direct_services();
            tags.push(question.service.clone());
        }
        let destinations = Destinations::new(
            tags.iter().map(String::as_str),
            resources.filter(|it| reference.matches(&Kri::of(it), self.hop.site.zone.name())),
        );
        let clusters = self
            .hop
            .config
            .resources()
            .iter()
            .filter(|resource| resource.type_url == type_urls::CLUSTER);
        // The name of the gateway's own service stands for whatever the gateway routes the request
        // to.
        let is_own = self.hop.is_gateway() && service_name(self.hop.proxy) == question.service;
        let wanted = clusters.filter_map(|cluster| {
            if is_own {
                return Some((cluster.name.to_string(), question.service.clone()));
            }
            let description = match destinations.of_cluster(&cluster.name).first()? {
                Destination::Service(service) | Destination::ByAddress { service, .. } => {
                    service.clone()
                }
                Destination::Resource { port, .. }
                    if question.port.is_some_and(|wanted| wanted != *port) =>
                {
                    return None;
                }
                Destination::Resource { kri, port } => {
                    describe(world, &kri.clone().with_section(port.to_string()))
                }
            };
            Some((cluster.name.to_string(), description))
        });
        wanted.collect()
    }

    /// The listeners whose routes may lead to the wanted clusters.
    fn candidates(&self, wanted: &Wanted) -> Vec<&ListenerView> {
        let all = self
            .hop
            .config
            .listeners(|listener| match self.hop.is_gateway() {
                true => matches!(
                    listener.name.rsplit(':').nth(1),
                    Some("HTTP" | "HTTPS" | "TCP" | "TLS")
                ),
                false => wanted.keys().any(|cluster| {
                    memchr::memmem::find(&listener.bytes, cluster.as_bytes()).is_some()
                }),
            });
        all.filter(|it| self.hop.is_gateway() || it.is_outbound)
            .filter(|it| self.question.listener.is_none_or(|port| port == it.port))
            .collect()
    }

    /// For each host of a listener that has a route to the wanted clusters, the requests to try
    /// there. The first is the one that was asked about.
    fn requests(&self, listener: &ListenerView, wanted: &Wanted) -> Vec<Vec<Request>> {
        let leads = |cluster: &str, weight: u32| weight > 0 && wanted.contains_key(cluster);
        let at = |host: Option<&str>| {
            let mut request = self.request.clone();
            if let Some(host) =
                host.filter(|_| self.hop.is_gateway() && self.request.header("host").is_none())
            {
                request.set("host", host);
            }
            request
        };

        let mut groups = Vec::new();
        for chain in &listener.chains {
            if let Some(proxy) = chain.tcp_proxy()
                && proxy
                    .clusters
                    .iter()
                    .any(|(name, weight)| leads(name, *weight))
            {
                groups.push(vec![at(chain.server_name())]);
            }

            let Some(Ok(table)) = chain.manager().map(|it| self.hop.config.routes(it)) else {
                continue;
            };
            for host in &table.virtual_hosts {
                let routes = host.routes.iter().filter(|route| {
                    targets_of(route)
                        .iter()
                        .any(|it| leads(it.cluster, it.weight))
                });
                let matchers = Vec::from_iter(routes.take(MAX_EXAMPLES).map(match_of));
                if matchers.is_empty() {
                    continue;
                }

                let asked = at(host.domains.first().map(String::as_str));
                let mut group = vec![asked.clone()];
                if self.question.any_path {
                    group.extend(matchers.iter().filter_map(|it| route::example(it, &asked)));
                }
                groups.push(group);
            }
        }

        let is_named = self.hop.is_gateway() && self.question.listener.is_some();
        if self.hop.is_gateway() && self.request.header("host").is_some()
            || is_named && groups.is_empty()
        {
            return vec![
                std::iter::once(self.request.clone())
                    .chain(groups.into_iter().flatten())
                    .collect(),
            ];
        }
        groups
    }

    /// The calls that a route leads to the service. If there are none, those that show where the
    /// request goes instead.
    pub(super) fn behind_routes(&self) -> Vec<CallPath> {
        let wanted = self.wanted();
        let mut leading = Vec::new();
        let mut others = Vec::new();
        for listener in self.candidates(&wanted) {
            let destination_of = |request: &Request| {
                let (_, upstreams) =
                    ListenerMatch::of(&self.hop, listener, &arriving(listener, request));
                upstreams
                    .ok()?
                    .iter()
                    .find_map(|upstream| wanted.get(&upstream.cluster))
                    .cloned()
            };
            for group in self.requests(listener, &wanted) {
                match group
                    .iter()
                    .find_map(|request| Some((destination_of(request)?, request)))
                {
                    Some((destination, request)) => {
                        leading.push((Some(destination), listener, request.clone()))
                    }
                    None => others.extend(
                        group
                            .first()
                            .map(|request| (None, listener, request.clone())),
                    ),
                }
                if leading.len() > MAX_CALLS || self.hop.inquiry.is_late() {
                    break;
                }
            }
        }

        let follow =
            |(destination, listener, request): (Option<String>, &ListenerView, Request)| {
                let is_elsewhere = destination.is_none();
                let service = &self.question.service;
                let mut call = self.follow(
                    destination.unwrap_or_else(|| service.clone()),
                    listener,
                    &arriving(listener, &request),
                );
                let target = format!(
                    "{}{}",
                    request.header("host").unwrap_or_default(),
                    request.path
                );
                call.request = call
                    .route
                    .as_ref()
                    .is_none_or(|route| route.matches.is_some())
                    .then(|| format!("{} {target}", request.method));
                if is_elsewhere && !call.backends.is_empty() && call.verdict != Verdict::Unknown {
                    call.verdict = Verdict::Unreachable;
                    call.reason = format!("The route of this request does not lead to {service}.");
                }
                call
            };
        let calls = if leading.is_empty() && self.exists() {
            others
        } else {
            leading
        };
        calls.into_iter().take(MAX_CALLS + 1).map(follow).collect()
    }
}
