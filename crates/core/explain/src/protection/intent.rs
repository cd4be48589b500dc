//! What a resource was written to stop, according to its spec alone.

use crate::{matchers::Request, path::example_path};
use ikada_model::{
    JsonExt, Kind, MatchType, Resource, Tags, TargetRefKind, ValueMatch,
    kinds::{
        mesh_global_rate_limit, mesh_opa, mesh_passthrough, mesh_rate_limit, mesh_tls,
        mesh_traffic_permission::{PLAIN_TEXT_FROM, RequestMatch, RuleConf, parse_network},
    },
    labels::TAG_SERVICE,
};
use ikada_policy::{
    PolicySpec, legacy,
    permission::denies,
    plain_text::is_address_item,
    spec::{is_shadow, tags_of},
};
use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::sync::Arc;

pub(super) const SPIFFE: &str = "spiffe://";
pub(super) const TAG: &str = "kuma://";

/// How a kind protects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Means {
    Mesh,
    Identity,
    Tls,
    Permission,
    Opa,
    LocalLimit,
    GlobalLimit,
    Passthrough,
}

/// The match lists every kind, so that a new one must say whether it protects.
pub(super) fn means(kind: Kind) -> Option<Means> {
    match kind {
        Kind::Mesh => Some(Means::Mesh),
        Kind::MeshIdentity => Some(Means::Identity),
        Kind::MeshTLS => Some(Means::Tls),
        Kind::MeshTrafficPermission | Kind::TrafficPermission => Some(Means::Permission),
        Kind::MeshOPA | Kind::OPAPolicy => Some(Means::Opa),
        Kind::MeshRateLimit | Kind::RateLimit => Some(Means::LocalLimit),
        Kind::MeshGlobalRateLimit => Some(Means::GlobalLimit),
        Kind::MeshPassthrough => Some(Means::Passthrough),
        // Without effect, a MeshTrust accepts fewer clients. The API enforces the others itself.
        Kind::MeshTrust | Kind::AccessRole | Kind::AccessRoleBinding | Kind::AccessAudit => None,
        Kind::Dataplane
        | Kind::DataplaneInsight
        | Kind::MeshInsight
        | Kind::ServiceInsight
        | Kind::Zone
        | Kind::ZoneInsight
        | Kind::ZoneIngress
        | Kind::ZoneIngressInsight
        | Kind::ZoneEgress
        | Kind::ZoneEgressInsight
        | Kind::Secret
        | Kind::GlobalSecret
        | Kind::Config
        | Kind::ExternalService
        | Kind::MeshGateway
        | Kind::HostnameGenerator
        | Kind::MeshService
        | Kind::MeshExternalService
        | Kind::MeshMultiZoneService
        | Kind::MeshOpenTelemetryBackend
        | Kind::MeshZoneAddress
        | Kind::Workload
        | Kind::MeshHTTPRoute
        | Kind::MeshTCPRoute
        | Kind::MeshLoadBalancingStrategy
        | Kind::MeshAccessLog
        | Kind::MeshTrace
        | Kind::MeshFaultInjection
        | Kind::MeshTimeout
        | Kind::MeshHealthCheck
        | Kind::MeshCircuitBreaker
        | Kind::MeshRetry
        | Kind::MeshMetric
        | Kind::MeshProxyPatch
        | Kind::CircuitBreaker
        | Kind::FaultInjection
        | Kind::HealthCheck
        | Kind::ProxyTemplate
        | Kind::Retry
        | Kind::Timeout
        | Kind::TrafficLog
        | Kind::TrafficRoute
        | Kind::TrafficTrace
        | Kind::VirtualOutbound
        | Kind::MeshGatewayRoute => None,
    }
}

/// Whether resources of this kind can be written to stop calls.
pub fn protects(kind: Kind) -> bool {
    means(kind).is_some()
}

pub(super) fn read<C: DeserializeOwned + Default>(conf: &Value) -> C {
    C::deserialize(conf).unwrap_or_default()
}

/// All confs of a targetRef policy.
pub(super) fn confs(policy: &Resource) -> impl Iterator<Item = Arc<Value>> {
    policy.view::<PolicySpec>().into_iter().flat_map(|spec| {
        let items = spec
            .to
            .iter()
            .chain(&spec.from)
            .map(|item| item.conf.clone());
        let rules = spec.rules.iter().map(|rule| rule.default.tree());
        items.chain(rules).chain(spec.default.clone())
    })
}

/// Whether a resource is meant to stop something. One that only allows, exempts or observes is not.
pub(super) fn restricts(resource: &Resource) -> bool {
    let any = |test: fn(&Value) -> bool| confs(resource).any(|conf| test(&conf));
    match means(resource.kind()) {
        None => false,
        Some(_) if resource.kind().is_target_ref_policy() && is_shadow(resource) => false,
        Some(Means::Mesh | Means::Identity) => true,
        Some(Means::Tls) => {
            any(|conf| read::<mesh_tls::Conf>(conf).mode != Some(mesh_tls::Mode::Permissive))
        }
        Some(Means::Permission) => {
            restricts_clients(resource) || !denied_networks(resource).is_empty()
        }
        Some(Means::Opa) => {
            let conf = opa_conf(resource);
            conf.enforces() || !conf.items().iter().any(mesh_opa::Item::is_shadow)
        }
        Some(Means::LocalLimit) => resource.kind() == Kind::RateLimit || any(limits_locally),
        // A policy for the whole mesh may only name the service for the others.
        Some(Means::GlobalLimit) => confs(resource).any(|conf| {
            let conf: mesh_global_rate_limit::Conf = read(&conf);
            !is_switched_off(&conf) && (conf.http.is_some() || !is_wide(resource))
        }),
        Some(Means::Passthrough) => any(|conf| !passes_all(conf)),
    }
}

/// Whether a permission is meant to stop some clients that have a certificate.
pub(super) fn restricts_clients(policy: &Resource) -> bool {
    let has_only_addresses = |conf: Arc<Value>| {
        let lists = ["allow", "allowWithShadowDeny", "deny"].map(|list| conf[list].items());
        lists.into_iter().flatten().all(is_address_item)
    };
    if names_addresses(policy) && confs(policy).all(has_only_addresses) {
        return false;
    }
    !allows_everyone(policy) || !targets(policy).is_empty()
}

/// Whether a permission may have an item with `plainTextFrom`.
pub(super) fn names_addresses(policy: &Resource) -> bool {
    policy.spec.text().contains(PLAIN_TEXT_FROM)
}

/// The networks from which a permission denies plain text.
pub(super) fn denied_networks(policy: &Resource) -> Vec<IpNet> {
    networks(policy, "deny")
}

/// The networks in the list `allow` or `deny` of a permission's rules.
pub(super) fn networks(policy: &Resource, list: &str) -> Vec<IpNet> {
    let mut all = Vec::new();
    if names_addresses(policy) {
        for conf in confs(policy) {
            let items = conf[list].items().iter();
            all.extend(items.flat_map(|item| parse_network(item[PLAIN_TEXT_FROM].text())));
        }
    }
    all
}

pub(super) fn opa_conf(policy: &Resource) -> mesh_opa::Conf {
    mesh_opa::Conf::of(policy.kind(), policy.spec.value()).unwrap_or_default()
}

pub(super) fn passes_all(conf: &Value) -> bool {
    read::<mesh_passthrough::Conf>(conf).passthrough_mode == Some(mesh_passthrough::Mode::All)
}

pub(super) fn is_switched_off(conf: &mesh_global_rate_limit::Conf) -> bool {
    conf.mode == Some(mesh_global_rate_limit::Mode::Shadow)
        || conf.http.as_ref().and_then(|http| http.disabled) == Some(true)
}

fn limits_locally(conf: &Value) -> bool {
    let local = read::<mesh_rate_limit::Conf>(conf)
        .local
        .unwrap_or_default();
    local.http.is_some_and(|http| http.disabled != Some(true))
        || local.tcp.is_some_and(|tcp| tcp.disabled != Some(true))
}

fn is_wildcard(tags: &Tags) -> bool {
    tags.values().all(|value| value == "*")
}

/// Whether a policy is a default for all proxies. Its writer expects that some have no use for it.
pub(super) fn is_wide(policy: &Resource) -> bool {
    let Some(spec) = policy.view::<PolicySpec>() else {
        return match policy.kind() {
            Kind::OPAPolicy => legacy::sources(policy).all(is_wildcard),
            _ => legacy::destinations(policy).all(is_wildcard),
        };
    };
    let target = &spec.target_ref;
    match target.kind {
        TargetRefKind::Dataplane => {
            target.name.is_empty() && target.labels.is_empty() && target.section_name.is_empty()
        }
        _ => tags_of(target).is_some_and(|tags| is_wildcard(&tags)),
    }
}

/// Whether a permission allows all requests of a whole mesh or trust domain.
pub(super) fn allows_everyone(policy: &Resource) -> bool {
    let Some(spec) = policy.view::<PolicySpec>() else {
        return legacy::sources(policy).any(is_wildcard);
    };
    let is_domain = |id: &ValueMatch| {
        let name = id.value.trim_start_matches(SPIFFE).trim_end_matches('/');
        id.kind == MatchType::Prefix && !name.contains('/')
    };
    let mut from = spec.from.iter().filter(|item| !denies(&item.conf));
    let with_prefixes = spec
        .rules
        .iter()
        .filter_map(|rule| rule.default.tree_if_mentions("Prefix"));
    let mut rules = with_prefixes.flat_map(|conf| {
        let conf: RuleConf = read(&conf);
        conf.allow
            .into_iter()
            .chain(conf.allow_with_shadow_deny)
            .flatten()
    });
    from.any(|item| tags_of(&item.target_ref).is_some_and(|tags| tags.is_empty()))
        || rules.any(|item| {
            example(&item).is_none() && item.client.spiffe_id.as_ref().is_some_and(is_domain)
        })
}

/// The clients that an item is about.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Who {
    /// Those that have all these names. Without names, that is everyone.
    Named(Vec<String>),
    Prefix(String),
}

impl Who {
    pub(super) fn of_tags(mesh: &str, tags: &Tags) -> Who {
        let name = |(tag, value): (&String, &String)| match tag.as_str() {
            TAG_SERVICE => format!("{SPIFFE}{mesh}/{value}"),
            _ => format!("{TAG}{tag}/{value}"),
        };
        Who::Named(tags.iter().map(name).collect())
    }

    fn of_id(id: &ValueMatch) -> Who {
        match id.kind {
            MatchType::Exact => Who::Named(vec![id.value.clone()]),
            MatchType::Prefix => Who::Prefix(id.value.clone()),
        }
    }

    pub(super) fn includes(&self, names: &[String]) -> bool {
        match self {
            Who::Named(wanted) => wanted.iter().all(|name| names.contains(name)),
            Who::Prefix(prefix) => names.iter().any(|name| name.starts_with(prefix)),
        }
    }

    /// The names, or the prefix.
    pub(super) fn texts(&self) -> &[String] {
        match self {
            Who::Named(names) => names,
            Who::Prefix(prefix) => std::slice::from_ref(prefix),
        }
    }
}

/// A denial, or a limit for certain clients.
pub(super) struct Target {
    /// Its path in the spec.
    pub(super) field: String,
    pub(super) who: Who,
    /// Its position, if it is an item of `from`.
    pub(super) in_from: Option<usize>,
    pub(super) server_name: Option<String>,
    /// One of the denied requests, if it does not deny all.
    pub(super) request: Option<Request>,
}

/// The clients that a MeshTrafficPermission denies, or that a MeshRateLimit limits.
pub(super) fn targets(policy: &Resource) -> Vec<Target> {
    let mut all = Vec::new();
    let Some(spec) = policy.view::<PolicySpec>() else {
        return all;
    };
    let target = |field, who| Target {
        field,
        who,
        in_from: None,
        server_name: None,
        request: None,
    };
    if policy.kind() == Kind::MeshRateLimit {
        let rules = spec.rules.iter().enumerate();
        for (i, rule) in rules.filter(|(_, rule)| limits_locally(&rule.default.tree())) {
            all.extend(rule.matches.iter().enumerate().filter_map(|(j, item)| {
                let who = Who::of_id(item.spiffe_id.as_ref()?);
                Some(target(format!("spec.rules[{i}].matches[{j}]"), who))
            }));
        }
    }
    if policy.kind() != Kind::MeshTrafficPermission {
        return all;
    }
    for (i, item) in spec.from.iter().enumerate() {
        if let Some(tags) = tags_of(&item.target_ref).filter(|_| denies(&item.conf)) {
            all.push(Target {
                in_from: Some(i),
                ..target(
                    format!("spec.from[{i}]"),
                    Who::of_tags(policy.mesh(), &tags),
                )
            });
        }
    }
    for (i, rule) in spec.rules.iter().enumerate() {
        let Some(conf) = rule.default.tree_if_mentions("deny") else {
            continue;
        };

        // Each item is read alone, because one that cannot be read denies everyone.
        let items = conf["deny"].items().iter().enumerate();
        for (j, item) in items.filter(|(_, item)| !is_address_item(item)) {
            let item: RequestMatch = read(item);
            let id = item.client.spiffe_id.as_ref();
            let who = id.map_or(Who::Named(Vec::new()), Who::of_id);
            all.push(Target {
                request: example(&item),
                server_name: item.client.sni.map(|sni| sni.value),
                ..target(format!("spec.rules[{i}].default.deny[{j}]"), who)
            });
        }
    }
    all
}

/// A request that meets the conditions of an item, if it has any.
fn example(item: &RequestMatch) -> Option<Request> {
    let method = item.methods.iter().flatten().chain(&item.method).next();
    let path = item.path.as_ref().map(|path| example_path(&path.value));
    (method.is_some() || path.is_some()).then(|| Request {
        method: method.map_or("GET", String::as_str).to_owned(),
        path: path.unwrap_or_else(|| "/".to_owned()),
        headers: Vec::new(),
    })
}
