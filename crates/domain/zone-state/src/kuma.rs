//! Where Kuma acts on a resource differently from Ikada. A migration reports this, and a global
//! cannot tell what a zone that runs Kuma does there.

use crate::sync::export::is_kept_local;
use ikada_model::{JsonExt, Kind, Mesh, Resource, labels};
use ikada_world::World;
use serde_json::Value;

/// On a global: the settings that a zone had when it last connected.
pub fn settings_of(global: &World, zone: &str) -> Option<Value> {
    let insight = global.find(Kind::ZoneInsight, "", zone)?.spec.value();
    let mut streams = insight["subscriptions"].items().iter().rev();
    serde_json::from_str(streams.find_map(|stream| stream["config"].as_str())?).ok()
}

/// On a global: whether a zone ran Kuma when it last connected. An Ikada can speak Kuma's protocol
/// too, but it has settings of Raft.
pub fn runs_kuma(global: &World, zone: &str) -> bool {
    let insight = global.find(Kind::ZoneInsight, "", zone);
    insight.is_some_and(|insight| insight.spec.value()["sync"]["protocol"] == "kuma")
        && settings_of(global, zone).is_none_or(|settings| !settings["raft"].is_object())
}

/// Whether an object at any depth is as wanted.
fn any(value: &Value, wanted: &dyn Fn(&Value) -> bool) -> bool {
    match value {
        Value::Array(items) => items.iter().any(|item| any(item, wanted)),
        Value::Object(fields) => wanted(value) || fields.values().any(|field| any(field, wanted)),
        _ => false,
    }
}

fn denials(spec: &Value) -> usize {
    spec["from"]
        .items()
        .iter()
        .filter(|item| item["default"]["action"] == "Deny")
        .count()
}

/// Whether clients may have certificates of the mesh's CA. Those have several names, which Kuma
/// compares with a `spiffeID` as one text.
fn has_mesh_ca(world: &World, resource: &Resource) -> bool {
    let mesh = world.mesh(resource.mesh());
    mesh.and_then(|mesh| mesh.view::<Mesh>())
        .is_some_and(Mesh::mtls_enabled)
}

fn has_exact_id(spec: &Value, list: &str) -> bool {
    let is_exact = |item: &Value| item["spiffeID"]["type"] == "Exact";
    any(spec, &|conf| conf[list].items().iter().any(is_exact))
}

/// The reasons for which Kuma may allow a call that this permission denies.
pub fn ignored_denials(world: &World, resource: &Resource) -> Vec<&'static str> {
    if resource.kind() != Kind::MeshTrafficPermission {
        return Vec::new();
    }
    let spec = resource.spec.value();
    let own = denials(spec);
    let others = || {
        let all = world.list_in(resource.kind(), resource.mesh());
        all.filter(|other| other.key != resource.key)
            .map(|other| other.spec.value())
    };
    let has_rules = |spec: &Value| !spec["rules"].items().is_empty();
    let is_empty = |item: &Value| item.as_object().is_some_and(serde_json::Map::is_empty);
    let rows = [
        (
            own > 1 || (own > 0 && others().any(|other| denials(other) > 0)),
            "Every denial in `from` holds. In Kuma, several denials under a mesh-wide Allow allow \
             each other's clients",
        ),
        (
            own > 0 && (has_rules(spec) || others().any(has_rules)),
            "Denials in `from` still apply beside a permission with `rules`. Kuma ignores them",
        ),
        (
            any(spec, &|conf| conf["deny"].items().iter().any(is_empty)),
            "A `deny` match without conditions denies everyone",
        ),
        (
            has_mesh_ca(world, resource) && has_exact_id(spec, "deny"),
            "An Exact spiffeID in `deny` matches a certificate of the mesh's CA. Kuma ignores it",
        ),
    ];
    rows.into_iter()
        .filter_map(|(applies, text)| applies.then_some(text))
        .collect()
}

/// Says which zones of a global may not enforce the denials of a permission, and why.
pub fn unenforced(global: &World, permission: &Resource) -> Option<String> {
    /// The most zones that the text names.
    const NAMED: usize = 5;
    if permission.kind() != Kind::MeshTrafficPermission {
        return None;
    }
    // Most permissions deny nobody, and need no look at the settings of each zone.
    let text = permission.spec.text();
    if !text.contains("Deny") && !text.contains("deny") {
        return None;
    }
    let spec = permission.spec.value();
    if denials(spec) == 0 && !any(spec, &|conf| !conf["deny"].items().is_empty()) {
        return None;
    }
    let has_it = |zone: &&str| match permission.label(labels::ORIGIN) {
        Some("zone") => permission.zone() == *zone,
        _ => !is_kept_local(permission),
    };
    let zones: Vec<&str> = global
        .list(Kind::ZoneInsight)
        .map(|insight| insight.name())
        .filter(|zone| runs_kuma(global, zone))
        .filter(has_it)
        .collect();
    if zones.is_empty() {
        return None;
    }
    let reason = *ignored_denials(global, permission).first()?;
    let mut names = zones[..zones.len().min(NAMED)].join(", ");
    if zones.len() > NAMED {
        names += &format!(" and {} more", zones.len() - NAMED);
    }
    Some(format!(
        "zones that run Kuma ({names}) may allow calls that it denies. In Ikada: {reason}"
    ))
}

/// Whether [`differences`] can find any in a resource of this kind.
pub fn may_differ(kind: Kind) -> bool {
    use Kind::{Dataplane, MeshExternalService, MeshGateway, MeshIdentity, MeshTrust};
    kind.descriptor().policy.is_some()
        || matches!(
            kind,
            Dataplane | MeshExternalService | MeshGateway | MeshIdentity | MeshTrust
        )
}

/// The deliberate differences that can change which traffic is allowed or where it goes, as far as
/// a resource shows that it meets them. docs/reference/differences.md lists all.
pub fn differences(world: &World, resource: &Resource) -> Vec<&'static str> {
    let kind = resource.kind();
    if !may_differ(kind) {
        return Vec::new();
    }
    let spec = resource.spec.value();
    let has = |wanted: &dyn Fn(&Value) -> bool| any(spec, wanted);
    let is_route = matches!(kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute);
    let is_permission = kind == Kind::MeshTrafficPermission;
    let in_mesh = |kind| world.list_in(kind, resource.mesh());
    let is_missing = |backend: &Value| {
        let kind = backend["kind"]
            .as_str()
            .and_then(Kind::by_name)
            .filter(|_| !backend["port"].is_null());
        kind.zip(backend["name"].as_str())
            .is_some_and(|(kind, name)| {
                let mut renamed = world.with_display_name(kind, resource.mesh(), name);
                world.find(kind, resource.mesh(), name).is_none()
                    && !renamed.any(|service| service.zone() == resource.zone())
            })
    };
    let backends = |wanted: &dyn Fn(&[Value]) -> bool| {
        is_route
            && has(&|v| !v["backendRefs"].items().is_empty() && wanted(v["backendRefs"].items()))
    };
    let has_gateways = || in_mesh(Kind::MeshGateway).next().is_some();
    let selects_external_tags = |route: &Value| {
        let service = &route["destination"][labels::TAG_SERVICE];
        let is_named = |external: &Resource| {
            *service == "*" || external.spec.value()["tags"][labels::TAG_SERVICE] == *service
        };
        route["destination"]
            .as_object()
            .is_some_and(|tags| tags.len() > 1)
            && in_mesh(Kind::ExternalService).any(|external| is_named(external))
    };
    let rows = [
        (
            backends(&|all| all.iter().all(|backend| backend["weight"] == 0)),
            "A route whose weights are all 0 fails its traffic. Kuma sends it elsewhere",
        ),
        (
            backends(&|all| all.iter().any(is_missing)),
            "A route to a backend that does not exist fails its traffic. Kuma sends it elsewhere",
        ),
        (
            backends(&|all| {
                all.iter()
                    .any(|backend| backend["kind"] == "MeshServiceSubset")
            }),
            "A backend that is selected by tags gets the mesh's policies. In Kuma it gets none if \
             the outbound is a MeshService",
        ),
        (
            kind == Kind::MeshHTTPRoute && has(&|v| v["type"] == "ReplacePrefixMatch"),
            "ReplacePrefixMatch keeps the slash after the prefix: /old/items becomes /v2/items, \
             where Kuma can give /v2items",
        ),
        (
            kind.is_target_ref_policy()
                && spec["to"]
                    .items()
                    .iter()
                    .any(|to| to["targetRef"]["sectionName"].is_string()),
            "A policy for a sectionName also applies to outbounds and backends that give the \
             port's number. Kuma misses those",
        ),
        (
            is_permission && has_mesh_ca(world, resource) && has_exact_id(spec, "allow"),
            "An Exact spiffeID in `allow` matches a certificate of the mesh's CA. In Kuma it \
             does not",
        ),
        (
            kind == Kind::MeshFaultInjection && has(&|v| v["spiffeID"].is_object()),
            "A fault for a spiffeID spares clients without mTLS. In Kuma it does not",
        ),
        (
            resource.label(labels::POLICY_ROLE) == Some("producer")
                && resource.label(labels::ORIGIN) == Some("global")
                && in_mesh(Kind::MeshService).any(|service| {
                    service.zone() != resource.zone() && service.namespace() == resource.namespace()
                }),
            "A producer policy applies only to the MeshServices of its zone. In Kuma it does not",
        ),
        (
            kind == Kind::MeshPassthrough && has(&|v| v["type"] == "Domain"),
            "A Domain match allows only the addresses of that name. Kuma allows any address if \
             the name is in Host or the SNI",
        ),
        (
            kind == Kind::MeshPassthrough && has(&|v| v["protocol"] == "tcp"),
            "A tcp match includes TLS. Kuma excludes it",
        ),
        (
            kind == Kind::MeshTLS && has(&|v| v["tlsVersion"].is_object()),
            "TLS versions also apply to delegated gateways and to connections to an egress",
        ),
        (
            kind == Kind::TrafficRoute && any(&spec["conf"], &selects_external_tags),
            "A route to some tags of an external service reaches only the ExternalServices with \
             those tags. In Kuma it reaches all",
        ),
        (
            kind == Kind::Dataplane
                && has(&|v| v["backendRef"].is_object())
                && in_mesh(Kind::TrafficRoute).next().is_some(),
            "An outbound with a backendRef works in a mesh with a TrafficRoute. In Kuma it gets \
             no listener",
        ),
        (
            is_route
                && has_gateways()
                && spec["to"]
                    .items()
                    .iter()
                    .any(|to| to["targetRef"]["kind"] != "Mesh"),
            "A route for the clients of a service does not apply to builtin gateways. In Kuma it \
             takes over those that it selects",
        ),
        (
            kind == Kind::MeshRateLimit
                && has_gateways()
                && spec["to"]
                    .items()
                    .iter()
                    .any(|to| to["default"]["local"]["tcp"].is_object()),
            "A tcp rate limit also applies to the TCP and TLS listeners of a gateway. Kuma skips \
             them",
        ),
        (
            kind == Kind::MeshGateway
                && has(&|v| {
                    (v["protocol"] == "HTTP" || v["protocol"] == "HTTPS") && v["crossMesh"] != true
                }),
            "A gateway obeys x-envoy- headers only from a listener's internalCidrs. Kuma obeys \
             those of all private addresses",
        ),
        (
            (kind == Kind::MeshGatewayRoute
                || is_route && spec["targetRef"]["kind"] == "MeshGateway")
                && has(&|v| v["scheme"].is_string() && v["port"].is_null()),
            "A gateway's redirect with a scheme and no port leads to the scheme's port. Kuma \
             keeps the listener's",
        ),
        (
            kind == Kind::MeshTrust,
            "Clients keep checking the server's name, and a MeshTrust applies only with \
             meshServices.mode Exclusive",
        ),
        (
            kind == Kind::MeshIdentity
                && has(&|v| {
                    v["autogenerate"]["enabled"] == true && v["insecureAllowSelfSigned"] != true
                }),
            "An identity with autogenerate is active without insecureAllowSelfSigned. In Kuma it \
             is inactive",
        ),
        (
            kind == Kind::MeshRetry && has(&|v| v["retriableResponseHeaders"].is_array()),
            "retriableResponseHeaders takes effect. Kuma ignores it",
        ),
        (
            kind == Kind::MeshExternalService
                && resource.label(labels::ORIGIN) == Some("zone")
                && world.list(Kind::ZoneIngress).next().is_some(),
            "A MeshExternalService of one zone is reached from other zones through that zone. \
             Kuma answers 503",
        ),
    ];
    rows.into_iter()
        .filter_map(|(applies, text)| applies.then_some(text))
        .chain(ignored_denials(world, resource))
        .collect()
}
