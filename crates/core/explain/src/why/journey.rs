//! Follows a call from proxy to proxy, until it reaches an application or stops.

use super::{
    Inquiry,
    chain::{Passage, ProxiedCall, Stop, Tls, Upstream},
    site::{Configuration, Port, Site},
    sources, zone_proxies,
};
use crate::{
    matchers::string,
    permission::{self, NO_CERTIFICATE, plain},
    route::{self, seconds, text},
    zone::listeners,
};
use ikada_api_types::{
    batch::ResourceId,
    explain::{CallBackend, CallEnd, CallEndpoint, PermissionDecision, Verdict},
};
use ikada_envoy::{DIRECT_BACKEND_METADATA, type_urls};
use ikada_health::ProxyHealth;
use ikada_model::{JsonExt, Kind, Resource, dataplane::Inbound};
use serde_json::Value;
use std::rc::Rc;

/// The most endpoints of a cluster, and proxies of a decision, that an answer lists.
pub(super) const MAX_LISTED: usize = 100;
/// The longest way is from a client through an egress and an ingress to another egress.
const MAX_HOPS: usize = 4;
const TOO_LATE: &str = "The time ran out before all endpoints were examined.";

/// A proxy on the way of a call.
#[derive(Clone, Copy)]
pub(super) struct Hop<'a> {
    pub(super) inquiry: &'a Inquiry<'a>,
    pub(super) site: &'a Rc<Site>,
    pub(super) proxy: &'a Resource,
    pub(super) configuration: &'a Configuration,
    pub(super) inbound: Option<&'a Inbound>,
    /// The number of proxies before it.
    pub(super) number: usize,
    /// The client has a certificate.
    pub(super) has_identity: bool,
    /// The client is not known to run, so the question is about a time when all proxies on the way
    /// have connected.
    pub(super) is_planned: bool,
}

/// An endpoint with the metadata that selects it and its transport socket.
type Endpoint<'a> = (CallEndpoint, &'a Value);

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

/// Whether a `CommonTlsContext` accepts a certificate with these names.
fn accepts(context: &Value, names: &[String]) -> bool {
    let matchers = &context["combinedValidationContext"]["defaultValidationContext"]["matchTypedSubjectAltNames"];
    matchers.is_null()
        || matchers.items().iter().any(|wanted| {
            names
                .iter()
                .any(|name| string(&wanted["matcher"], name) == Some(true))
        })
}

fn has_all(tags: &Value, wanted: &Value) -> bool {
    wanted
        .entries()
        .all(|(tag, value)| tags[tag.as_str()] == *value)
}

fn endpoints(assignment: &Value) -> Vec<Endpoint<'_>> {
    let mut all = Vec::new();
    for locality in assignment["endpoints"].items() {
        for endpoint in locality["lbEndpoints"].items() {
            let zone = text(&locality["locality"]["zone"]).unwrap_or_default();
            let priority = locality["priority"].number();
            let address = route::address(&endpoint["endpoint"]["address"]);
            all.push((
                CallEndpoint {
                    address,
                    zone,
                    priority,
                    proxy: None,
                },
                &endpoint["metadata"]["filterMetadata"],
            ));
        }
    }
    all
}

fn is_last_resort((_, metadata): &Endpoint<'_>) -> bool {
    metadata[ikada_envoy::LAST_RESORT_METADATA].is_object()
}

/// The endpoints that can get calls, the preferred ones first: those of the subset, unless it is
/// empty.
fn in_use<'a, 'e>(all: &'a [Endpoint<'e>], subset: &Value) -> Vec<&'a Endpoint<'e>> {
    let mut chosen: Vec<&Endpoint<'e>> = all
        .iter()
        .filter(|(_, metadata)| has_all(&metadata["envoy.lb"], subset))
        .collect();
    if chosen.is_empty() {
        chosen.extend(all);
    }
    chosen.sort_by_key(|(endpoint, _)| endpoint.priority);
    chosen
}

impl Hop<'_> {
    fn unknown(&self, reason: String) -> PermissionDecision {
        plain(self.proxy, Verdict::Unknown, reason)
    }

    /// The end of a call that this proxy stops. If it closes the connection, an earlier proxy may
    /// answer for it.
    fn stopped(
        &self,
        stop: Stop,
        proxied: &ProxiedCall,
        passage: &Passage<'_>,
    ) -> PermissionDecision {
        let closed = proxied.is_http.then_some(503);
        let (decision, status, location) = match stop {
            Stop::Unknown(reason) => return self.unknown(reason),
            Stop::Permission if passage.permission.verdict != Verdict::Denied => {
                return self.permission(proxied, passage);
            }
            Stop::Permission => (
                self.permission(proxied, passage),
                if passage.is_http { Some(403) } else { closed },
                None,
            ),
            Stop::NoCertificate => (
                plain(self.proxy, Verdict::Denied, NO_CERTIFICATE.to_owned()),
                closed,
                None,
            ),
            Stop::Refused { status, reason } => {
                (plain(self.proxy, Verdict::Denied, reason), status, None)
            }
            Stop::Closed(reason) => (
                plain(self.proxy, Verdict::Unreachable, reason),
                closed,
                None,
            ),
            Stop::Answer {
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

    fn permission(&self, proxied: &ProxiedCall, passage: &Passage<'_>) -> PermissionDecision {
        permission::explained(
            &self.site.zone,
            self.proxy,
            self.inbound,
            passage.chain,
            passage.permission,
            passage.caller(proxied),
        )
    }

    /// The clusters of a call that has passed a listener of this proxy, and all ways in which it
    /// can end.
    pub(super) fn leave(
        &self,
        proxied: &ProxiedCall,
        mut passage: Passage<'_>,
        upstreams: Result<Vec<Upstream>, Stop>,
    ) -> (Vec<CallBackend>, Vec<PermissionDecision>) {
        let mut backends = Vec::new();
        let mut decisions = Vec::new();
        match upstreams {
            Err(stop) => decisions.push(self.stopped(stop, proxied, &passage)),
            Ok(all) => {
                for upstream in all {
                    passage.used.extend(
                        [type_urls::CLUSTER, type_urls::ENDPOINT]
                            .map(|type_url| (type_url, upstream.cluster.clone())),
                    );
                    backends.push(self.forward(proxied, &passage, upstream, &mut decisions));
                }
            }
        }
        for fault in std::mem::take(&mut passage.faults) {
            combine(&mut decisions, self.stopped(fault, proxied, &passage));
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
                    .or_else(|| self.doubt_about_namesakes(&backends))
            };
            (!self.inquiry.is_survey).then(doubt).flatten()
        };
        let health = health.and_then(|_| of_zone().map_or(Ok(()), Err));
        if let Some(reason) = self
            .site
            .patch_of(self.proxy, self.configuration, &passage.used)
        {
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

    /// Sends a call to each endpoint of a cluster.
    fn forward(
        &self,
        received: &ProxiedCall,
        passage: &Passage<'_>,
        upstream: Upstream,
        decisions: &mut Vec<PermissionDecision>,
    ) -> CallBackend {
        let Upstream {
            cluster: name,
            weight,
            request,
            subset,
            status_if_missing,
        } = upstream;
        let fails = |status: u16, reason: &str| {
            let stop = if passage.is_http {
                Stop::answer(status, reason)
            } else {
                Stop::Closed(format!("{reason}, so the connection is closed."))
            };
            self.stopped(stop, received, passage)
        };
        let mut backend = CallBackend {
            cluster: name,
            weight,
            connect_timeout: None,
            total_endpoints: 0,
            endpoints: Vec::new(),
        };
        let Some(cluster) = self
            .configuration
            .read(type_urls::CLUSTER, &backend.cluster)
        else {
            combine(
                decisions,
                fails(status_if_missing, "A backend of the route does not exist"),
            );
            return backend;
        };
        let separate = self
            .configuration
            .read(type_urls::ENDPOINT, &backend.cluster);
        let assignment = separate.as_deref().unwrap_or(&cluster["loadAssignment"]);
        let all = endpoints(assignment);
        let zone = &self.site.zone;
        let listed = all.iter().take(MAX_LISTED).map(|(endpoint, _)| {
            let port = self
                .site
                .ports()
                .get(&endpoint.address)
                .filter(|_| separate.is_some());
            CallEndpoint {
                address: zone.shown_address(&endpoint.address),
                proxy: port.map(|port| ResourceId::from(zone.shown_key(&port.proxy.key))),
                ..endpoint.clone()
            }
        });
        backend.connect_timeout = text(&cluster["connectTimeout"]);
        backend.total_endpoints = all.len();
        backend.endpoints = listed.collect();

        let options = &cluster["typedExtensionProtocolOptions"]["envoy.extensions.upstreams.http.v3.HttpProtocolOptions"];
        let timeouts = passage
            .route
            .iter()
            .flat_map(|route| [&route.timeout, &route.per_try_timeout])
            .flatten();
        let sent = ProxiedCall {
            request,
            tls: received
                .tls
                .clone()
                .filter(|_| passage.chain.get("transportSocket").is_none()),
            is_http: received.is_http || passage.is_http,
            is_http2: if passage.is_http {
                options["explicitHttpConfig"]["http2ProtocolOptions"].is_object()
            } else {
                received.is_http2
            },
            time_limit: timeouts
                .filter_map(|timeout| seconds(timeout))
                .chain(received.time_limit)
                .reduce(f64::min),
        };
        let direct = &cluster["metadata"]["filterMetadata"][DIRECT_BACKEND_METADATA];
        if assignment.is_null() {
            combine(
                decisions,
                self.stopped(Stop::too_large(), received, passage),
            );
        } else if all.is_empty() {
            let missing = match direct {
                Value::Null => zone_proxies::missing(self, &backend.cluster),
                direct => text(&direct["flaw"]),
            };
            let reason = missing
                .as_deref()
                .unwrap_or("The destination has no healthy endpoint");
            combine(decisions, fails(503, reason));
        } else if all.iter().all(is_last_resort) {
            let reason = "The destination has no healthy endpoint, only last resorts";
            combine(decisions, fails(503, reason));
        } else if direct.is_object() {
            for (endpoint, _) in &all {
                let ends = self.call_directly(endpoint, &cluster, passage, &sent);
                ends.into_iter().for_each(|end| combine(decisions, end));
            }
        } else if separate.is_none() {
            combine(decisions, self.delivered(received, passage, &sent));
        } else {
            let identities = self.site.zone.identities(self.proxy);
            let mut ends = Vec::new();
            let chosen = in_use(&all, &subset);
            let best = chosen.first().map(|(endpoint, _)| endpoint.priority);
            for (endpoint, metadata) in chosen {
                if self.inquiry.is_late() {
                    combine(decisions, self.unknown(TOO_LATE.to_owned()));
                    break;
                }
                let matching = cluster["transportSocketMatches"]
                    .items()
                    .iter()
                    .find(|of| has_all(&metadata["envoy.transport_socket_match"], &of["match"]));
                let own = matching
                    .unwrap_or(&*cluster)
                    .get("transportSocket")
                    .map(|socket| &socket["typedConfig"])
                    .map(|context| Tls {
                        server_name: text(&context["sni"]).unwrap_or_default(),
                        identities: identities.clone(),
                        context: context["commonTlsContext"].clone(),
                    });
                let proxied = ProxiedCall {
                    tls: own.or_else(|| sent.tls.clone()),
                    ..sent.clone()
                };
                let is_standby = Some(endpoint.priority) != best;
                if self.inquiry.is_survey && is_standby {
                    break;
                }
                let found = self.connect(endpoint, &proxied);
                let is_taken = found.iter().any(|end| end.verdict != Verdict::Unreachable);
                if self.inquiry.is_survey && is_taken {
                    ends = found;
                    break;
                }
                for mut end in found {
                    end.standby |= is_standby;
                    combine(&mut ends, end);
                }
            }
            ends.into_iter().for_each(|end| combine(decisions, end));
        }
        backend
    }

    /// All ways in which a gateway's call to an endpoint of a direct backend can end. A sidecar at
    /// that address sees a client outside of the mesh.
    fn call_directly(
        &self,
        endpoint: &CallEndpoint,
        cluster: &Value,
        passage: &Passage<'_>,
        sent: &ProxiedCall,
    ) -> Vec<PermissionDecision> {
        if self.inquiry.is_late() {
            return vec![self.unknown(TOO_LATE.to_owned())];
        }
        let tls = cluster.get("transportSocket").map(|socket| Tls {
            server_name: text(&socket["typedConfig"]["sni"]).unwrap_or_default(),
            identities: Vec::new(),
            context: Value::Null,
        });
        let sent = ProxiedCall {
            tls,
            ..sent.clone()
        };
        let mut ends = if self.site.ports().contains_key(&endpoint.address) {
            let outsider = Hop {
                has_identity: false,
                ..*self
            };
            outsider.connect(endpoint, &sent)
        } else {
            vec![self.delivered(&sent, passage, &sent)]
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
        passage: &Passage<'_>,
        sent: &ProxiedCall,
    ) -> PermissionDecision {
        if self.inbound.is_some() && sent.is_http2 && !passage.is_http {
            return self.unknown(
                "The client's proxy speaks HTTP/2, and the inbound passes it on as TCP. Set the \
                 inbound's protocol."
                    .to_owned(),
            );
        }
        let timeout = passage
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
            self.permission(received, passage)
        };
        let limits = self
            .inbound
            .map(|inbound| sources::rate_limits(self.site, self.proxy, inbound, passage))
            .unwrap_or_default();
        PermissionDecision {
            end,
            reason: format!("{}{}{limits}", decision.reason, passage.remark),
            ..decision
        }
    }

    /// Finds the proxy behind an endpoint. That of another zone is its ingress, which only a global
    /// knows.
    fn locate(&self, endpoint: &CallEndpoint) -> Result<(Rc<Site>, Port), String> {
        let here = self.site.zone.name();
        let found = self.site.ports().get(&endpoint.address);
        let zone = match found.map(|port| (port, port.other_zone(here))) {
            Some((port, None)) => return Ok((Rc::clone(self.site), port.clone())),
            Some((_, Some(zone))) => zone,
            None if !endpoint.zone.is_empty() && endpoint.zone != here => endpoint.zone.as_str(),
            None => {
                return Err(format!(
                    "No inbound of this mesh has the address {}. It may be a gateway of another \
                     mesh.",
                    endpoint.address
                ));
            }
        };
        if !self.inquiry.explainer.is_global {
            return Err(format!(
                "Zone {zone} decides. Ask the global control plane, which knows both zones."
            ));
        }
        let site = self.inquiry.site(zone, &self.site.mesh);
        let ingresses = site
            .ports()
            .iter()
            .filter(|(_, port)| port.is_ingress && port.other_zone(zone).is_none());
        let port = ingresses
            .min_by_key(|(address, _)| **address != endpoint.address)
            .map(|(_, port)| port.clone());
        port.map(|port| (Rc::clone(&site), port))
            .ok_or_else(|| format!("Zone {zone} decides, and has synced no ingress."))
    }

    /// All ways in which a call to an endpoint can end.
    fn connect(&self, endpoint: &CallEndpoint, proxied: &ProxiedCall) -> Vec<PermissionDecision> {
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
        let configuration = match site.configuration(&port.proxy) {
            Ok(configuration) => configuration,
            Err(e) => {
                return vec![plain(
                    &port.proxy,
                    Verdict::Unknown,
                    format!("The proxy's configuration cannot be generated: {e}."),
                )];
            }
        };
        let next = Hop {
            inquiry: self.inquiry,
            site: &site,
            proxy: &port.proxy,
            configuration: &configuration,
            inbound: port.inbound(),
            number: self.number + 1,
            has_identity: self.has_identity,
            is_planned: self.is_planned,
        };
        let Some(listener) = configuration.listener_of(&port) else {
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
        let (passage, upstreams) = Passage::of(&configuration, &listener, proxied, |chain| {
            next.handshake(chain, proxied)
        });
        next.leave(proxied, passage, upstreams).1
    }

    /// Why a listener or route that was not found may exist all the same, or may be missing only
    /// because of a patch.
    pub(super) fn doubt_about_listeners(&self) -> Option<PermissionDecision> {
        if self.configuration.has_unreadable() {
            return Some(self.unknown("A listener of the proxy is too large to read.".to_owned()));
        }
        let unpatched = self.site.unpatched(self.proxy)?;
        let removed = unpatched.resources.iter().filter(|resource| {
            self.configuration
                .get(resource.type_url, &resource.name)
                .is_none()
        });
        let all = listeners(&self.configuration.resources).chain(removed);
        let names: Vec<_> = all
            .map(|resource| (resource.type_url, resource.name.to_string()))
            .collect();
        self.site
            .patch_of(self.proxy, self.configuration, &names)
            .map(|reason| self.unknown(reason))
    }

    /// Checks that both sides use TLS or neither does, and that each accepts the other's
    /// certificate.
    fn handshake(&self, chain: &Value, proxied: &ProxiedCall) -> Result<(), Stop> {
        let own = self.site.zone.identities(self.proxy);
        let mut filters = chain["filters"].items().iter();
        let expects_http = filters.any(|filter| filter["typedConfig"]["httpFilters"].is_array());
        let reason = match (
            chain
                .get("transportSocket")
                .map(|socket| &socket["typedConfig"]["commonTlsContext"]),
            &proxied.tls,
        ) {
            (Some(_), _) if !self.has_identity => return Err(Stop::NoCertificate),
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
                if self.proxy.kind() == Kind::Dataplane && !accepts(&tls.context, &own) =>
            {
                "The client's proxy does not accept the names in the server's certificate."
            }
            (Some(context), Some(tls)) if !accepts(context, &tls.identities) => {
                "The server does not accept the client's trust domain."
            }
            _ => return Ok(()),
        };
        Err(Stop::Closed(reason.to_owned()))
    }
}
