//! What would behave differently on Ikada, found in the source's resources and settings.

use super::{plan::Plan, settings, side::Side};
use ikada_admission::{Context, Origin, WriteRequest, import::Import};
use ikada_ca::mesh_ca;
use ikada_model::{JsonExt, Kind, Mesh, Mode, Resource, decode};
use ikada_world::{Command, EntryMeta, World};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// One way in which Ikada would behave differently.
#[derive(Debug, Serialize)]
pub struct Difference {
    /// What differs.
    pub message: String,
    /// The resources or settings that it applies to.
    pub subjects: Vec<String>,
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

/// The deliberate differences that can change which traffic is allowed or where it goes, as far as
/// a resource shows that it meets them. docs/start/coming-from-kuma.md lists all.
fn deliberate(world: &World, resource: &Resource) -> Vec<&'static str> {
    let kind = resource.kind();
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
            .is_some_and(|(kind, name)| world.find(kind, resource.mesh(), name).is_none())
    };
    let backends = |wanted: &dyn Fn(&[Value]) -> bool| {
        is_route
            && has(&|v| !v["backendRefs"].items().is_empty() && wanted(v["backendRefs"].items()))
    };
    let has_gateways = || in_mesh(Kind::MeshGateway).next().is_some();
    let selects_external_tags = |route: &Value| {
        let service = &route["destination"][ikada_model::labels::TAG_SERVICE];
        let is_named = |external: &Resource| {
            *service == "*"
                || external.spec.value()["tags"][ikada_model::labels::TAG_SERVICE] == *service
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
            is_permission
                && denials(spec) > 0
                && in_mesh(kind)
                    .map(|r| denials(r.spec.value()))
                    .sum::<usize>()
                    > 1,
            "Every denial in `from` holds. In Kuma, several denials under a mesh-wide Allow allow \
             each other's clients",
        ),
        (
            is_permission
                && denials(spec) > 0
                && in_mesh(kind).any(|r| !r.spec.value()["rules"].items().is_empty()),
            "Denials in `from` still apply beside a permission with `rules`. Kuma ignores them",
        ),
        (
            is_permission
                && has(&|v| {
                    v["deny"]
                        .items()
                        .iter()
                        .any(|rule| rule.as_object().is_some_and(serde_json::Map::is_empty))
                }),
            "A `deny` match without conditions denies everyone",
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
                && resource.label(ikada_model::labels::ORIGIN) == Some("zone")
                && world.list(Kind::ZoneIngress).next().is_some(),
            "A MeshExternalService of one zone is reached from other zones through that zone. \
             Kuma answers 503",
        ),
    ];
    rows.into_iter()
        .filter_map(|(applies, text)| applies.then_some(text))
        .collect()
}

fn of_resource(world: &World, resource: &Resource, document: &Value) -> Vec<String> {
    // The resource has lost the fields that Ikada does not know, and its document has them.
    let decoded = decode::stored(resource.kind(), document);
    let request = match &decoded {
        Ok(body) => WriteRequest::decoded(Origin::Import, &resource.key, body),
        Err(_) => WriteRequest::new(
            Origin::Import,
            &resource.key,
            &resource.labels,
            &resource.spec,
        ),
    };
    let warnings = ikada_admission::warnings(
        Context {
            world,
            ..Context::offline()
        },
        request,
        None,
    )
    .into_iter()
    .map(|warning| warning.message);
    warnings
        .chain(deliberate(world, resource).into_iter().map(str::to_owned))
        .collect()
}

/// The state that the target would have.
pub fn world(plan: &Plan, mode: Mode) -> anyhow::Result<World> {
    let empty = World::empty();
    let time = ikada_model::now();
    let ops = Import {
        resources: plan.valid.clone(),
        ..Import::default()
    }
    .ops(mode, &empty, time)?;
    let (world, _, outcome) =
        empty.apply(EntryMeta { index: 1, time }, &Command { id: [1; 16], ops });
    outcome.map_err(|rejection| {
        anyhow::anyhow!("{} cannot be stored: {:?}", rejection.key, rejection.reason)
    })?;
    Ok(world)
}

/// The CAs that Ikada could not use. Proxies of their meshes would get no certificates.
pub fn unusable_cas(world: &World) -> Vec<String> {
    let of_mesh = |mesh: &Resource| {
        let why = mesh_ca::load(
            world,
            mesh.name(),
            mesh.view::<Mesh>()?
                .enabled_backend()
                .filter(|backend| !backend.is_external())?,
        )
        .err()?;
        Some(format!("{}: {why}", mesh.key))
    };
    world
        .list(Kind::Mesh)
        .filter_map(|mesh| of_mesh(mesh))
        .collect()
}

/// All differences. Resources that differ in the same way share one entry.
pub fn all(source: &Side, target: &Side, plan: &Plan, world: &World) -> Vec<Difference> {
    let mut found = settings::differences(source, target);
    let mut by_message: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for resource in &plan.valid {
        for message in of_resource(
            world,
            resource,
            source.documents.get(&resource.key).unwrap_or(&Value::Null),
        ) {
            by_message
                .entry(message)
                .or_default()
                .push(resource.key.to_string());
        }
    }
    found.extend(
        by_message
            .into_iter()
            .map(|(message, subjects)| Difference { message, subjects }),
    );
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Key;
    use serde_json::json;

    /// The messages about the last of these policies.
    fn messages(policies: &[(Kind, Value)]) -> String {
        let mut source = Side::default();
        source.documents.insert(
            Key::new(Kind::Mesh, "", "m"),
            json!({"type": "Mesh", "name": "m"}),
        );
        for (n, (kind, spec)) in policies.iter().enumerate() {
            let name = format!("p{n}");
            source.documents.insert(
                Key::new(*kind, "m", &name),
                json!({"type": kind.name(), "mesh": "m", "name": name, "spec": spec}),
            );
        }
        let plan = Plan::of(&source, &Side::default());
        assert_eq!(plan.invalid, []);
        let found = all(
            &source,
            &Side::default(),
            &plan,
            &world(&plan, Mode::Zone { federated: false }).unwrap(),
        );
        let last = format!("\"p{}\"", policies.len() - 1);
        found
            .into_iter()
            .filter(|found| found.subjects.iter().any(|subject| subject.contains(&last)))
            .map(|found| found.message)
            .collect()
    }

    #[test]
    fn only_resources_that_meet_a_difference_are_named() {
        let from = |action: &str| {
            let client = json!({"kind": "MeshSubset", "tags": {"team": "a"}});
            (
                Kind::MeshTrafficPermission,
                json!({"from": [{"targetRef": client, "default": {"action": action}}]}),
            )
        };
        assert_eq!(messages(&[from("Allow"), from("Deny")]), "");
        assert!(messages(&[from("Deny"), from("Deny")]).contains("Every denial"));
        let route = |backend: Value| {
            let to = json!({
                "targetRef": {"kind": "MeshService", "name": "web"},
                "rules": [{"default": {"backendRefs": [backend]}}],
            });
            [(Kind::MeshTCPRoute, json!({"to": [to]}))]
        };
        assert_eq!(
            messages(&route(json!({"kind": "MeshService", "name": "web"}))),
            ""
        );
        assert!(
            messages(&route(
                json!({"kind": "MeshService", "name": "web", "weight": 0})
            ))
            .contains("all 0")
        );
        assert!(
            messages(&route(
                json!({"kind": "MeshService", "name": "gone", "port": 80})
            ))
            .contains("does not exist")
        );
        let newer = json!({
            "to": [{
                "targetRef": {"kind": "Mesh"},
                "default": {"idleTimeout": "1s", "newField": 1},
            }],
        });
        assert!(messages(&[(Kind::MeshTimeout, newer)]).contains("newField"));
    }
}
