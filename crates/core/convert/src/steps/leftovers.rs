//! Finds what the steps would break, and lists the old forms that remain after them.

use super::{
    planner::{Planner, policy_kinds, proxies},
    selection::is_current,
    services::{MESH_LABEL, visit_backends},
};
use ikada_model::{JsonExt, Kind, Resource, TargetRefKind, mesh::MeshServicesMode};
use ikada_policy::PolicySpec;
use serde_json::Value;

const KINDS: [(Kind, &str); 4] = [
    (Kind::MeshGateway, "builtin gateways have no successor"),
    (
        Kind::ZoneIngress,
        "it serves all meshes. A Dataplane with `listeners` replaces it",
    ),
    (
        Kind::ZoneEgress,
        "it serves all meshes. A Dataplane with `listeners` replaces it",
    ),
    (
        Kind::TrafficPermission,
        "it has no effect without certificates of the mesh's CA",
    ),
];

/// The fields that Kuma 3.0 removes, with what replaces each. A name is found at any depth.
const FIELDS: [(Kind, &str, &str); 19] = [
    (Kind::Dataplane, "tags", "`labels`"),
    (Kind::Mesh, "constraints", "nothing"),
    (
        Kind::Mesh,
        "localityAwareLoadBalancing",
        "a MeshLoadBalancingStrategy",
    ),
    (
        Kind::Mesh,
        "defaultForbidMeshExternalServiceAccess",
        "a permission on the egress",
    ),
    (Kind::Mesh, "passthrough", "a MeshPassthrough"),
    (Kind::Mesh, "metrics", "a MeshMetric"),
    (Kind::Mesh, "logging", "a MeshAccessLog"),
    (Kind::Mesh, "tracing", "a MeshTrace"),
    (Kind::Dataplane, "advertisedAddress", "nothing"),
    (Kind::Dataplane, "probes", "nothing"),
    (Kind::Dataplane, "metrics", "a MeshMetric"),
    (Kind::Dataplane, "reachableServices", "`reachableBackends`"),
    (Kind::MeshService, "dataplaneTags", "`dataplaneLabels`"),
    (
        Kind::MeshHealthCheck,
        "healthyPanicThreshold",
        "the same field of a MeshCircuitBreaker",
    ),
    (
        Kind::MeshAccessLog,
        "openTelemetry/endpoint",
        "`backendRef`",
    ),
    (Kind::MeshMetric, "openTelemetry/endpoint", "`backendRef`"),
    (Kind::MeshTrace, "openTelemetry/endpoint", "`backendRef`"),
    (
        Kind::MeshLoadBalancingStrategy,
        "ringHash/hashPolicies",
        "`default.hashPolicies`",
    ),
    (
        Kind::MeshLoadBalancingStrategy,
        "maglev/hashPolicies",
        "`default.hashPolicies`",
    ),
];

fn has_field(value: &Value, path: &str) -> bool {
    let found = path.split('/').fold(value, |part, field| &part[field]);
    let fields = value
        .as_object()
        .into_iter()
        .flat_map(|fields| fields.values());
    !found.is_null()
        || fields
            .chain(value.items())
            .any(|part| has_field(part, path))
}

/// Parses only a spec that has the words, and keeps no tree.
fn spec_has_field(resource: &Resource, path: &str) -> bool {
    let spec = &resource.spec;
    path.split('/').all(|field| spec.text().contains(field)) && has_field(&spec.parsed(), path)
}

pub(super) fn find_obstacles(planner: &mut Planner<'_>) {
    let mesh = planner.mesh_key();
    let world = planner.world.clone();
    let mtls = world
        .get(&mesh)
        .map_or(&Value::Null, |it| &it.spec.value()["mtls"]);
    if has_field(mtls, "inline") || has_field(mtls, "inlineString") {
        let reason = "`mtls` has inline data, which an undo could not restore. Move it to Secrets";
        planner.obstacle(&mesh, reason);
    }
    for gateway in world.list(Kind::MeshGateway) {
        if spec_has_field(gateway, "crossMesh") {
            let reason = "a cross-mesh listener needs `mtls` and tags, and has no successor";
            planner.obstacle(&gateway.key, reason);
        }
    }
    for (proxy, _) in proxies(&world) {
        if spec_has_field(proxy, "directAccessServices") {
            planner.traffic_change(&proxy.key, "`directAccessServices` has no successor");
        }
    }
    if planner.mesh.mesh_services.mode == MeshServicesMode::Exclusive {
        return;
    }
    if world
        .list(Kind::MeshService)
        .any(|it| it.label(MESH_LABEL).is_some())
    {
        planner.obstacle(
            &mesh,
            "its conversion has begun. Finish or undo those steps",
        );
    }
    if proxies(&world).any(|(proxy, _)| proxy.kubernetes_uid().is_some()) {
        let reason = "it has Pods, whose calls to ClusterIPs the steps cannot move. Set \
                      meshServices.mode to Exclusive first";
        planner.obstacle(&mesh, reason);
    }
    if planner.mesh.routing.zone_egress && planner.has_zones() {
        planner.traffic_change(
            &mesh,
            "calls to other zones would no longer pass the ZoneEgress",
        );
    }
}

fn old_forms(policy: &Resource, spec: &PolicySpec) -> Vec<&'static str> {
    let mut has_names = spec.to.iter().any(|item| !item.target_ref.name.is_empty());
    visit_backends(&mut policy.spec.parsed(), |backend| {
        has_names |= backend["name"].is_string()
    });
    let target = match spec.target_ref.kind {
        _ if is_current(&spec.target_ref) => None,
        TargetRefKind::MeshGateway => Some("builtin gateways have no successor"),
        _ => Some(
            "no labels are known to select the same as its `targetRef` with the same precedence",
        ),
    };
    let names = has_names.then_some("it refers to a resource by `name`, and not by `labels`");
    let from = (!spec.from.is_empty()).then_some("it has `from`, and not `rules`");
    [target, names, from].into_iter().flatten().collect()
}

pub(super) fn list(planner: &mut Planner<'_>) {
    let world = planner.world.clone();
    for (kind, reason) in KINDS {
        world
            .list(kind)
            .for_each(|it| planner.keep(&it.key, reason));
    }
    for (kind, path, successor) in FIELDS {
        let written = world
            .list(kind)
            .filter(|it| it.label(ikada_model::labels::MANAGED_BY).is_none());
        for resource in written.filter(|it| spec_has_field(it, path)) {
            let field = path.replace('/', ".");
            planner.keep(
                &resource.key,
                format!("it has `{field}`, which {successor} replaces"),
            );
        }
    }
    for (proxy, spec) in proxies(&world) {
        if spec
            .networking
            .inbound
            .iter()
            .any(|it| it.protocol() == Some("kafka"))
        {
            planner.keep(&proxy.key, "the protocol `kafka` has no successor");
        }
    }
    for policy in policy_kinds().flat_map(|kind| world.list(kind)) {
        for reason in policy
            .view()
            .into_iter()
            .flat_map(|spec| old_forms(policy, spec))
        {
            planner.keep(&policy.key, reason);
        }
    }
    if planner.result.steps.is_empty() {
        return;
    }
    // These contain code or patterns that the steps cannot read.
    for kind in [
        Kind::MeshProxyPatch,
        Kind::ProxyTemplate,
        Kind::MeshOPA,
        Kind::OPAPolicy,
    ] {
        for policy in world.list(kind) {
            let what = "its code is not rewritten, and it may name clusters or SPIFFE IDs that \
                        change. Make it cover the old and the new ones";
            planner.traffic_change(&policy.key, what);
        }
    }
}
