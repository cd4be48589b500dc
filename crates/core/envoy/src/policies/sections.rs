//! The confs that apply to one port or to a whole proxy, before they are merged. They are found as
//! generation finds them, and the defaults and the settings of the Mesh are added as the weakest
//! layers.

use super::{
    OnOutbounds, OnZoneListeners, POLICIES, Policy, gateway::rules_of_backend, health_check,
    http_route::service_of, legacy::outbound::LegacyClient, outbound_rules::Lookup, retry, timeout,
};
use crate::{
    destination::Destination,
    parts::limits,
    ports::{Place, Port, Role},
    view::ProxyView,
    wire::resources::Protocol,
};
use ikada_model::{
    GoDuration, JsonExt, Kind, Kri, Match, Resource, Tags, labels::TAG_SERVICE, mesh::TlsMode,
};
use ikada_pki::DEFAULT_WORKLOAD_EXPIRY;
use ikada_policy::{
    InboundKey, InboundRule, Matched, ToRules, budget,
    http_route::{RULE_MATCHES_HASH_TAG, matches_hash, merge_confs},
    legacy::{all_for_inbound, best_for_inbound, for_proxy},
    no_effect::is_default_policy,
    provenance::{Layer, Source},
};
use serde_json::{Map, Value, json};
use std::sync::Arc;

const NEEDS_MTLS: &str = "It has no effect, because the proxy does not use mTLS.";
const FROM_ONLY_DENIES: &str = "An item of `from` can only deny here, because the inbound has \
                                `rules` or the proxy has a MeshIdentity.";
const HAS_PREDECESSOR: &str = "It has no effect, because a legacy policy of the kind that it \
                               replaces applies to this inbound.";
const HAS_RULES: &str = "It has no effect, because `rules` apply to this inbound.";
const IS_LEGACY: &str =
    "This is a legacy policy. The values of the kind that replaces it take precedence.";

/// The traffic of a port that a section applies to.
#[derive(Clone, Debug)]
pub enum Condition {
    /// All of it.
    Always,
    /// That of the clients with this SPIFFE ID or server name.
    Client(Match),
    /// That of the clients with these tags.
    ClientTags(Tags),
    /// The requests that fit these `matches` of a MeshHTTPRoute.
    Requests(Value),
    /// The requests that a gateway's listener forwards.
    Forwarded,
}

/// What one kind of policy sets for some traffic.
#[derive(Clone, Debug)]
pub struct Section {
    /// The kind of policy, or Mesh.
    pub kind: Kind,
    /// The traffic.
    pub condition: Condition,
    /// The confs, weakest first.
    pub layers: Vec<Layer>,
    /// What limits or extends its effect.
    pub note: Option<&'static str>,
}

impl Section {
    pub(super) fn new(kind: Kind, condition: Condition, layers: Vec<Layer>) -> Section {
        Section {
            kind,
            condition,
            layers,
            note: None,
        }
    }

    fn legacy(policy: &Arc<Resource>, fields: &[&str]) -> Section {
        Section::new(
            policy.kind(),
            Condition::Always,
            vec![Layer::of(policy, pick(policy.spec.value(), fields))],
        )
    }

    fn noted(self, note: Option<&'static str>) -> Section {
        Section {
            note: self.note.or(note),
            ..self
        }
    }

    /// Puts weaker layers below those of the policies.
    fn above(mut self, weaker: impl IntoIterator<Item = Layer>) -> Section {
        self.layers.splice(..0, weaker);
        self
    }

    /// Leaves out the fields that are for other protocols.
    fn for_protocol(mut self, protocol: Protocol) -> Section {
        let unused: &[&str] = match (self.kind, protocol) {
            (Kind::MeshRetry, Protocol::Http | Protocol::Http2) => &["grpc", "tcp"],
            (Kind::MeshRetry, Protocol::Grpc) => &["http", "tcp"],
            (Kind::MeshRetry, Protocol::Tcp) => &["http", "grpc"],
            (Kind::MeshRetry, _) => &["http", "grpc", "tcp"],
            (Kind::MeshTimeout | Kind::MeshFaultInjection | Kind::MeshGlobalRateLimit, _)
                if !protocol.is_http() =>
            {
                &["http"]
            }
            _ => &[],
        };
        for layer in self
            .layers
            .iter_mut()
            .filter(|layer| unused.iter().any(|field| layer.conf.get(field).is_some()))
        {
            budget::copy(&layer.conf);
            if let Some(fields) = Arc::make_mut(&mut layer.conf).as_object_mut() {
                fields.retain(|field, _| !unused.contains(&field.as_str()));
            }
        }
        self
    }
}

fn pick(object: &Value, fields: &[&str]) -> Value {
    let picked = fields
        .iter()
        .filter_map(|field| Some(((*field).to_owned(), object.get(field)?.clone())));
    let picked = Value::Object(picked.collect());
    budget::copy(&picked);
    picked
}

fn service_tags(service: &str) -> Tags {
    Tags::from([(TAG_SERVICE.to_owned(), service.to_owned())])
}

fn rules_of(conf: &Value) -> &[Value] {
    conf["rules"].items()
}

/// Envoy's limits of a cluster.
fn connection_limits() -> Value {
    json!({
        "connectionLimits": {
            "maxConnections": 1024,
            "maxPendingRequests": 1024,
            "maxRequests": 1024,
            "maxRetries": 3,
        },
    })
}

/// The `to` items of one kind that apply to a destination.
fn layers_to(
    rules: &ToRules,
    lookup: Lookup,
    destination: &Destination,
    kri: Option<&Kri>,
    mesh: &str,
) -> Vec<Layer> {
    let found = match kri {
        Some(kri) => lookup.rule(rules, kri, mesh).map(|rule| rule.layers()),
        None => service_of(destination).and_then(|service| {
            Some(
                rules
                    .for_service(service)?
                    .layers_to(&service_tags(service)),
            )
        }),
    };
    found.unwrap_or_default()
}

/// One section for each rule of the MeshHTTPRoutes in `routes`.
fn route_sections(routes: &[Layer]) -> Vec<Section> {
    let merged = merge_confs(
        &routes
            .iter()
            .map(|layer| layer.conf.clone())
            .collect::<Vec<_>>(),
    );
    let section = |rule: &Value| {
        let mut layers = Vec::new();
        for route in routes {
            budget::steps(rules_of(&route.conf).len());
            // Within one route, the first of two rules with the same matches is the stronger.
            for written in rules_of(&route.conf)
                .iter()
                .rev()
                .filter(|written| written["matches"] == rule["matches"])
            {
                budget::copy(written);
                layers.push(Layer {
                    source: route.source.clone(),
                    conf: Arc::new(written.get("default").cloned().unwrap_or_else(|| json!({}))),
                });
            }
        }
        Section::new(
            Kind::MeshHTTPRoute,
            Condition::Requests(rule["matches"].clone()),
            layers,
        )
    };
    merged
        .first()
        .map_or(&[][..], |conf| rules_of(conf))
        .iter()
        .map(section)
        .collect()
}

/// One section for the rules of an inbound that have the same match. Kinds whose rules do not merge
/// get one for each rule.
fn inbound_sections(kind: Kind, rules: &[InboundRule]) -> Vec<Section> {
    let is_merged = !matches!(
        kind,
        Kind::MeshAccessLog | Kind::MeshFaultInjection | Kind::MeshTrafficPermission
    );
    let mut groups: Vec<(Option<&Match>, Vec<Layer>)> = Vec::new();
    for rule in rules {
        budget::steps(1 + if is_merged { groups.len() / 8 } else { 0 });
        let layer = Layer::of(&rule.origin.policy, rule.conf.tree());
        let group = if is_merged {
            groups
                .iter()
                .position(|(of, _)| *of == rule.r#match.as_ref())
        } else {
            None
        };
        match group {
            Some(at) => groups[at].1.push(layer),
            None => groups.push((rule.r#match.as_ref(), vec![layer])),
        }
    }
    groups
        .into_iter()
        .map(|(of, layers)| {
            Section::new(
                kind,
                of.cloned().map_or(Condition::Always, Condition::Client),
                layers,
            )
        })
        .collect()
}

/// Adds weaker layers to the section for all traffic, and creates that if it is missing.
fn add_weaker(sections: &mut Vec<Section>, kind: Kind, weaker: Layer) {
    match sections
        .iter_mut()
        .find(|section| matches!(section.condition, Condition::Always))
    {
        Some(section) => section.layers.insert(0, weaker),
        None => sections.push(Section::new(kind, Condition::Always, vec![weaker])),
    }
}

/// Finds the sections of one proxy.
pub(crate) struct Sections<'p, 'a> {
    pub(crate) proxy: &'p ProxyView<'a>,
    pub(crate) matched: &'p Matched,
}

impl Sections<'_, '_> {
    pub(crate) fn of_port(&self, port: &Port) -> Vec<Section> {
        let all = match (&port.place, port.role) {
            (Place::Inbound(key), Role::Inbound) => self.of_inbound(key, port),
            (Place::Inbound(key), Role::GatewayListener) => {
                self.of_gateway_listener(key, port.protocol)
            }
            (Place::Inbound(key), _) => {
                let kinds = POLICIES
                    .iter()
                    .filter(|policy| !matches!(policy.zone_listener, OnZoneListeners::Nothing));
                kinds
                    .flat_map(|policy| {
                        inbound_sections(policy.kind, self.inbound_rules(policy.kind, key))
                    })
                    .collect()
            }
            (Place::Outbound(destination), _) => self.of_outbound(destination),
            (Place::Backend(destination, listener), _) => {
                let of_kind = |policy: &Policy| {
                    let rules = rules_of_backend(policy, self.matched, listener, destination)?;
                    let layers = layers_to(
                        rules,
                        policy.lookup()?,
                        destination,
                        destination.section_kri.as_ref(),
                        self.proxy.mesh_name,
                    );
                    Some(Section::new(policy.kind, Condition::Always, layers))
                };
                POLICIES.iter().filter_map(of_kind).collect()
            }
        };
        all.into_iter()
            .filter(|section| !section.layers.is_empty())
            .map(|section| self.with_raised_limits(section, port))
            .collect()
    }

    /// Shows the limits that generation uses in place of Envoy's and the default policy's.
    fn with_raised_limits(&self, mut section: Section, port: &Port) -> Section {
        if section.kind != Kind::MeshCircuitBreaker {
            return section;
        }

        let is_inbound = matches!(port.role, Role::Inbound);
        let requests = limits::RequestLimits::of(is_inbound && port.protocol.is_http());
        let raised = json!({
            "maxConnections": limits::MAX_CONCURRENT,
            "maxPendingRequests": requests.pending,
            "maxRequests": requests.active,
        });
        let is_initial = |layer: &Layer| match &layer.source {
            Source::Resource(policy) => is_default_policy(policy),
            Source::Default => true,
        };
        let has_policy = section.layers.iter().any(|layer| {
            let mut written = layer.conf["connectionLimits"].entries();
            !is_initial(layer) && written.any(|(field, _)| raised.get(field).is_some())
        });
        let is_own = is_inbound && !has_policy;
        let is_raised = self.proxy.behaviour().is_ikada()
            || (is_own && limits::are_raised_for_inbounds(self.proxy));
        if !is_raised {
            return section;
        }

        let initial = connection_limits();
        for layer in section.layers.iter_mut().filter(|layer| is_initial(layer)) {
            budget::copy(&layer.conf);
            let written = Arc::make_mut(&mut layer.conf).get_mut("connectionLimits");
            if let Some(Value::Object(fields)) = written {
                fields.retain(|field, value| initial["connectionLimits"][field] != *value);
            }
        }
        section.above([Layer::defaults(json!({"connectionLimits": raised}))])
    }

    /// The settings of the Mesh, and the policies that have no `to`, `from` or `rules`.
    pub(crate) fn of_proxy(&self, is_transparent: bool) -> Vec<Section> {
        let proxy = self.proxy;
        let mut all = Vec::from_iter(self.of_mesh());
        for policy in POLICIES {
            let layers = self
                .matched
                .of(policy.kind)
                .single
                .as_ref()
                .map(|rule| rule.layers_of_proxy())
                .unwrap_or_default();
            let section = Section::new(policy.kind, Condition::Always, layers);
            all.push(match policy.kind {
                Kind::MeshPassthrough if !is_transparent => section.noted(Some(
                    "It has no effect, because the proxy is not transparent.",
                )),
                Kind::MeshPassthrough if section.layers.is_empty() => {
                    let mode = json!({
                        "passthroughMode": if proxy.mesh.passthrough() {"All"} else {"None"},
                    });
                    section.above([self.mesh_or_default("/networking/outbound/passthrough", mode)])
                }
                Kind::MeshPassthrough => section.above([Layer::defaults(json!({
                    "passthroughMode": "Matched",
                }))]),
                _ => section,
            });
        }
        let legacy = [Kind::TrafficTrace, Kind::ProxyTemplate, Kind::OPAPolicy]
            .map(|kind| for_proxy(proxy.world.list_in(kind, proxy.mesh_name), proxy.dataplane));
        all.extend(
            legacy
                .into_iter()
                .flatten()
                .map(|policy| Section::legacy(policy, &["conf"])),
        );
        all.retain(|section| !section.layers.is_empty());
        all
    }

    /// A conf that follows from a field of the Mesh. It counts as a default if the Mesh does not
    /// set that field.
    fn mesh_or_default(&self, field: &str, conf: Value) -> Layer {
        match self
            .proxy
            .world
            .mesh(self.proxy.mesh_name)
            .filter(|mesh| mesh.spec.value().pointer(field).is_some())
        {
            Some(mesh) => Layer::of(mesh, conf),
            None => Layer::defaults(conf),
        }
    }

    fn of_mesh(&self) -> Option<Section> {
        let mesh = self.proxy.world.mesh(self.proxy.mesh_name)?;
        let spec = mesh.spec.value();
        let mut set = pick(spec, &["meshServices", "networking", "routing"]);
        let mut defaults = json!({
            "meshServices": {"mode": "Disabled"},
            "routing": {"localityAwareLoadBalancing": false, "zoneEgress": false},
        });
        for (part, shown) in [
            ("mtls", &["name", "type", "mode", "dpCert"][..]),
            ("metrics", &["name", "type", "conf"][..]),
        ] {
            let mut backends = spec[part]["backends"].items().iter();
            if let Some(enabled) =
                backends.find(|backend| backend["name"] == spec[part]["enabledBackend"])
            {
                set[part] = pick(enabled, shown);
            }
        }
        if self.proxy.mtls().is_some() {
            let expiration = GoDuration::from_secs(DEFAULT_WORKLOAD_EXPIRY.as_secs().cast_signed());
            defaults["mtls"] =
                json!({"mode": "STRICT", "dpCert": {"rotation": {"expiration": expiration}}});
        }
        Some(Section::new(
            Kind::Mesh,
            Condition::Always,
            vec![Layer::defaults(defaults), Layer::of(mesh, set)],
        ))
    }

    fn inbound_rules(&self, kind: Kind, key: &InboundKey) -> &[InboundRule] {
        self.matched
            .of(kind)
            .inbound
            .get(key)
            .map_or(&[], |rules| rules.as_slice())
    }

    /// The sections of the `from` items of a kind that tells clients apart by their tags.
    fn by_client_tags(&self, kind: Kind, key: &InboundKey) -> Vec<Section> {
        let from = self.matched.of(kind).from.get(key).filter(|_| {
            kind.descriptor()
                .policy
                .is_some_and(|info| !info.from_as_rules)
        });
        let condition = |tags: Tags| {
            if tags.is_empty() {
                Condition::Always
            } else {
                Condition::ClientTags(tags)
            }
        };
        from.into_iter()
            .flat_map(|from| from.layers_by_client())
            .map(|(tags, layers)| Section::new(kind, condition(tags), layers))
            .collect()
    }

    /// The legacy policies of an inbound with these tags.
    fn legacy_of_inbound(&self, kind: Kind, tags: &Tags) -> Vec<Section> {
        let world = &self.proxy.world;
        let all = world
            .list_in(kind, self.proxy.mesh_name)
            .map(|policy| &**policy)
            .inspect(|_| budget::steps(1));
        let found = if kind == Kind::TrafficPermission {
            Vec::from_iter(best_for_inbound(all, tags))
        } else {
            all_for_inbound(all, tags)
        };
        found
            .into_iter()
            .filter_map(|policy| world.unrecorded().get(&policy.key))
            .map(|policy| Section::legacy(policy, &["sources", "conf"]))
            .collect()
    }

    fn of_inbound(&self, key: &InboundKey, port: &Port) -> Vec<Section> {
        let proxy = self.proxy;
        let mut all = Vec::new();
        let tls = proxy.inbound_tls();
        for policy in POLICIES.iter().filter(|policy| policy.edits_own()) {
            let kind = policy.kind;
            let rules = self.inbound_rules(policy.kind, key);
            let mut sections = inbound_sections(kind, rules);
            let by_tags = self.by_client_tags(kind, key);
            let tags_note = match kind {
                Kind::MeshTrafficPermission => (!rules.is_empty()
                    || proxy.membership.has_identity())
                .then_some(FROM_ONLY_DENIES),
                _ => (!rules.is_empty()).then_some(HAS_RULES),
            };
            sections.extend(by_tags.into_iter().map(|section| section.noted(tags_note)));
            let legacy = match kind {
                Kind::MeshTrafficPermission
                    if sections.is_empty() && !proxy.membership.has_identity() =>
                {
                    self.legacy_of_inbound(Kind::TrafficPermission, &port.tags)
                }
                Kind::MeshFaultInjection => {
                    self.legacy_of_inbound(Kind::FaultInjection, &port.tags)
                }
                Kind::MeshRateLimit => self.legacy_of_inbound(Kind::RateLimit, &port.tags),
                _ => Vec::new(),
            };
            match (kind, tls) {
                (Kind::MeshTLS, Some(mode)) => {
                    let conf = json!({
                        "mode": if mode == TlsMode::Strict {"Strict"} else {"Permissive"},
                    });
                    let layer = if proxy.membership.has_identity() {
                        Layer::defaults(conf)
                    } else {
                        self.mesh_or_default("/mtls", conf)
                    };
                    add_weaker(&mut sections, kind, layer);
                }
                (Kind::MeshTrafficPermission, Some(_)) if legacy.is_empty() => {
                    let deny = Layer::defaults(json!({"action": "Deny"}));
                    if rules.is_empty() {
                        add_weaker(&mut sections, kind, deny);
                    } else {
                        sections.push(
                            Section::new(kind, Condition::Always, vec![deny])
                                .noted(Some("It applies to the clients that no rule allows.")),
                        );
                    }
                }
                // If every rule has a match, the other traffic keeps the timeouts that an inbound
                // has before any policy.
                (Kind::MeshTimeout, _)
                    if rules.is_empty() || rules.iter().any(|rule| rule.r#match.is_none()) =>
                {
                    add_weaker(
                        &mut sections,
                        kind,
                        Layer::defaults(timeout::defaults(port.protocol, true)),
                    );
                }
                (Kind::MeshCircuitBreaker, _) => {
                    add_weaker(&mut sections, kind, Layer::defaults(connection_limits()))
                }
                _ => {}
            }
            let inactive = (policy.needs_mtls && tls.is_none()).then_some(NEEDS_MTLS);
            let replaced = (!legacy.is_empty()).then_some(HAS_PREDECESSOR);
            all.extend(sections.into_iter().map(|section| Section {
                note: inactive.or(replaced).or(section.note),
                ..section
            }));
            all.extend(legacy.into_iter().map(|section| section.noted(inactive)));
        }
        all.into_iter()
            .map(|section| section.for_protocol(port.protocol))
            .collect()
    }

    fn of_gateway_listener(&self, key: &InboundKey, protocol: Protocol) -> Vec<Section> {
        let mut all = Vec::new();
        for kind in POLICIES
            .iter()
            .filter(|policy| policy.gateway.edits_ports())
            .map(|policy| policy.kind)
        {
            let mut sections = inbound_sections(kind, self.inbound_rules(kind, key));
            if kind == Kind::MeshTimeout {
                add_weaker(
                    &mut sections,
                    kind,
                    Layer::defaults(timeout::gateway_defaults()),
                );
            }
            sections.extend(super::gateway::forwarded(kind, self.matched, key));
            // The backends of an HTTP listener may speak HTTP or gRPC.
            all.extend(sections.into_iter().map(|section| {
                if protocol.is_http() {
                    section
                } else {
                    section.for_protocol(protocol)
                }
            }));
        }
        all
    }

    fn of_outbound(&self, destination: &Destination) -> Vec<Section> {
        let mesh = self.proxy.mesh_name;
        let protocol = destination.protocol;
        let legacy = service_of(destination).zip(LegacyClient::of(self.proxy, self.matched));
        let legacy = legacy
            .map(|(service, client)| client.policies_of(service))
            .unwrap_or_default();
        let routed = |kind: Kind| {
            layers_to(
                &self.matched.of(kind).to,
                Lookup::Compute,
                destination,
                destination.kri.as_ref(),
                mesh,
            )
        };
        let routes = route_sections(&routed(Kind::MeshHTTPRoute));
        let mut all = routes.clone();
        if routes.is_empty() {
            let conf = |layer: Layer| Layer {
                conf: Arc::new(
                    layer
                        .conf
                        .get("default")
                        .cloned()
                        .unwrap_or_else(|| Map::new().into()),
                ),
                ..layer
            };
            all.push(Section::new(
                Kind::MeshTCPRoute,
                Condition::Always,
                routed(Kind::MeshTCPRoute).into_iter().map(conf).collect(),
            ));
        }
        for policy in POLICIES {
            let OnOutbounds::Edits { found, chain, .. } = &policy.outbound else {
                continue;
            };
            let kind = policy.kind;
            let rules = &self.matched.of(policy.kind).to;
            let layers = layers_to(
                rules,
                *found,
                destination,
                destination.section_kri.as_ref(),
                mesh,
            );
            let section = Section::new(kind, Condition::Always, layers).for_protocol(protocol);
            if kind == Kind::MeshRetry {
                all.push(self.with_implied_retries(section, protocol));
            } else {
                let weaker = self.defaults_to(&section, destination, !legacy.is_empty());
                all.push(section.above(weaker));
            }
            if chain.is_some() {
                all.extend(
                    routes
                        .iter()
                        .filter_map(|route| attached(kind, rules, destination, route))
                        .map(|section| section.for_protocol(protocol)),
                );
            }
        }
        all.extend(
            legacy
                .iter()
                .map(|policy| Section::legacy(policy, &["conf"]).noted(Some(IS_LEGACY))),
        );
        all
    }

    fn with_implied_retries(&self, section: Section, protocol: Protocol) -> Section {
        match retry::implied(self.proxy.behaviour(), protocol, &section.layers) {
            Some(implied) => section
                .above([Layer::defaults(implied.conf)])
                .noted(implied.note),
            None => section,
        }
    }

    /// The layers below the policies of a destination.
    fn defaults_to(
        &self,
        section: &Section,
        destination: &Destination,
        has_legacy_policies: bool,
    ) -> Vec<Layer> {
        let has_policy = !section.layers.is_empty();
        match section.kind {
            Kind::MeshTimeout => vec![Layer::defaults(timeout::defaults(
                destination.protocol,
                has_policy || destination.kri.is_some(),
            ))],
            Kind::MeshHealthCheck if has_policy => vec![Layer::defaults(health_check::defaults())],
            _ if has_legacy_policies => Vec::new(),
            Kind::MeshCircuitBreaker => vec![Layer::defaults(connection_limits())],
            Kind::MeshLoadBalancingStrategy => {
                let locality =
                    |is_aware: bool| json!({"localityAwareness": {"disabled": !is_aware}});
                // The Mesh's setting is not for these, whose other zones always come second.
                let prefers_own_zone = destination.kri.as_ref().is_some_and(|kri| {
                    matches!(kri.kind, Kind::MeshService | Kind::MeshMultiZoneService)
                });
                let locality = if has_policy || prefers_own_zone {
                    Layer::defaults(locality(true))
                } else {
                    self.mesh_or_default(
                        "/routing/localityAwareLoadBalancing",
                        locality(self.proxy.mesh.routing.locality_aware_load_balancing),
                    )
                };
                vec![
                    Layer::defaults(json!({"loadBalancer": {"type": "RoundRobin"}})),
                    locality,
                ]
            }
            _ => Vec::new(),
        }
    }
}

/// What the policies of a kind that target a MeshHTTPRoute set for one of its rules.
fn attached(
    kind: Kind,
    rules: &ToRules,
    destination: &Destination,
    route: &Section,
) -> Option<Section> {
    let (Condition::Requests(matches), Source::Resource(policy)) =
        (&route.condition, &route.layers.last()?.source)
    else {
        return None;
    };
    let layers = match service_of(destination) {
        None => rules.resource.get(&Kri::of(policy))?.layers(),
        Some(service) => {
            let rule = rules.for_route(service, &matches_hash(matches))?;
            rule.subset
                .iter()
                .any(|tag| tag.key == RULE_MATCHES_HASH_TAG && !tag.not)
                .then(|| rule.layers_to(&service_tags(service)))?
        }
    };
    Some(Section::new(kind, route.condition.clone(), layers))
}
