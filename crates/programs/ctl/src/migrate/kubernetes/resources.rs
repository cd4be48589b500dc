//! Tries Kuma's custom resources and Secrets as the leader would take them in.

use super::{
    Findings,
    cluster::{Cluster, Data},
    kuma::Kuma,
    route_backends,
    values::ENABLED_POLICIES,
};
use crate::migrate::{differences, unsafe_calls};
use anyhow::Result;
use ikada_admission::{Context, WarningKind, default_policies};
use ikada_k8s_resources::{
    GLOBAL_SECRET_TYPE, GROUP, Object, Refusal, SECRET_TYPE, Zone, crds, plural,
    webhooks::with_objects,
};
use ikada_model::{Key, Kind, Labels, Mode, labels};
use ikada_policy::external::{SKIP, TLS_VERIFICATION};
use ikada_world::World;
use serde_json::Value;

/// Lists the objects of all kinds in Kuma's group but the insights, and the Secrets of the meshes.
pub fn read(cluster: &Cluster) -> Result<Vec<Value>> {
    let definitions: Vec<Data> = cluster.list_all("customresourcedefinitions")?;
    let suffix = format!(".{GROUP}");
    let kinds: Vec<&str> = definitions
        .iter()
        .map(|definition| definition.metadata.name.as_str())
        .filter(|name| name.ends_with(&suffix) && !name.contains("insights."))
        .collect();
    anyhow::ensure!(!kinds.is_empty(), "the cluster has no CRD of {GROUP}");
    let mut objects = cluster.list_all(&kinds.join(","))?;
    for kind in [SECRET_TYPE, GLOBAL_SECRET_TYPE] {
        let selector = format!("--field-selector=type={kind}");
        objects.extend(cluster.list::<Value>(&["secrets", &selector])?);
    }
    Ok(objects)
}

fn subject(object: &Object) -> String {
    match object.metadata.namespace.as_str() {
        "" => format!("{} {}", object.kind, object.metadata.name),
        namespace => format!("{} {namespace}/{}", object.kind, object.metadata.name),
    }
}

fn zone_of(kuma: &Kuma) -> Zone {
    let mut zone = Zone {
        system_namespace: kuma.deployment.metadata.namespace.clone(),
        ..Zone::default()
    };
    let federated = kuma.setting("multizone.zone.globalAddress").is_some();
    zone.admission.mode = Mode::Zone { federated };
    zone.admission.zone = kuma.zone();
    zone
}

async fn admit(zone: &Zone, world: &World, object: &Value) -> Result<Vec<String>, Refusal> {
    let wanted = ikada_k8s_resources::read(zone, object)?;
    let context = Context {
        settings: &zone.admission,
        world,
        now: ikada_model::now(),
        ..Context::offline()
    };
    let warnings = wanted.admit(context).await?.warnings;
    // Kuma has deprecated the same fields.
    let new = warnings
        .into_iter()
        .filter(|it| !matches!(it.kind, WarningKind::Deprecated));
    Ok(new.map(|it| it.message).collect())
}

/// Whether Kuma has created this policy with its mesh, and nobody has changed it.
fn is_default_policy(key: &Key, object: &Object) -> bool {
    let defaults = default_policies(&key.mesh, &Labels::new(), true);
    defaults.iter().any(|(kind, name, spec)| {
        *kind == key.kind && *name == object.metadata.name && *spec == object.spec
    })
}

fn is_disabled_in_kuma(kuma: &Kuma, kind: Kind) -> bool {
    let enabled = kuma.variable(ENABLED_POLICIES.trim_start_matches("KUMA_"));
    kind.is_target_ref_policy()
        && enabled.is_some_and(|list| !list.split(',').any(|name| name == plural(kind)))
}

fn report_unsafe_calls(world: &World, findings: &mut Findings) {
    let message = format!(
        "Ikada verifies these servers, and Kuma does not. Unless a public CA has signed their \
         certificates, set caCert or add the label {TLS_VERIFICATION}={SKIP} before the switch"
    );
    for key in unsafe_calls::unverified_servers(world) {
        findings.differs(&message, key.to_string());
    }

    let denied = unsafe_calls::denied_calls(world);
    findings.differences.extend(denied);
    let closed = unsafe_calls::closed_gateways(world);
    findings.obstacles.extend(closed);
}

pub async fn examine(kuma: &Kuma, objects: &[Value], findings: &mut Findings) {
    let zone = zone_of(kuma);
    let world = with_objects(&zone, &World::empty(), objects);
    findings.obstacles.extend(differences::unusable_cas(&world));
    report_unsafe_calls(&world, findings);

    let definitions = crds::all();
    for json in objects {
        let object = Object::of(json);
        let subject = subject(&object);
        let Some(key) = object.key() else {
            let is_known = |crd: &Value| crd["spec"]["names"]["kind"] == object.kind;
            if !definitions.iter().any(is_known) {
                let why = format!("{subject}: Ikada does not have this kind");
                findings.obstacles.push(why);
            }
            continue;
        };
        let resource = world.get(&key);
        for message in resource
            .iter()
            .flat_map(|it| ikada_zone_state::kuma::differences(&world, it))
        {
            findings.differs(message, &subject);
        }
        if is_disabled_in_kuma(kuma, key.kind) {
            let message =
                format!("Ikada applies these policies, although {ENABLED_POLICIES} omits them");
            findings.differs(&message, &subject);
        }
        if object.is_copy(&zone) {
            continue;
        }
        route_backends::report(&object, &subject, findings);
        match admit(&zone, &world, json).await {
            Ok(_) if is_default_policy(&key, &object) => {}
            Ok(warnings) => warnings
                .iter()
                .for_each(|it| findings.differs(it, &subject)),
            Err(Refusal::NoMesh(_)) => findings.differs(
                "These have no effect, because their mesh is missing",
                &subject,
            ),
            Err(refusal) => findings
                .obstacles
                .push(format!("{subject} would be rejected: {refusal}")),
        }
        if key.kind.is_target_ref_policy()
            && object.metadata.namespace != zone.system_namespace
            && object.metadata.label(labels::POLICY_ROLE).is_none()
        {
            let message = "These policies get the role of their namespace. Kuma's webhook has \
                           not labelled them, so Kuma applies them to the whole mesh";
            findings.differs(message, &subject);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::values::tests::kuma, *};
    use serde_json::json;

    #[tokio::test]
    async fn a_default_policy_is_reported_only_if_kuma_has_its_kind_disabled() {
        let mesh = (Kind::Mesh, "default".to_owned(), json!({}));
        let all = default_policies("default", &Labels::new(), false)
            .into_iter()
            .chain([mesh]);
        let objects = Vec::from_iter(all.map(|(kind, name, spec)| {
            let namespace = if kind == Kind::Mesh {
                ""
            } else {
                "kuma-system"
            };
            json!({
                "apiVersion": "kuma.io/v1alpha1",
                "kind": kind.name(),
                "metadata": {"name": name, "namespace": namespace, "uid": name},
                "spec": spec,
            })
        }));
        let mut kuma = kuma(&[
            json!({"name": ENABLED_POLICIES, "value": "meshcircuitbreakers,meshtimeouts"}),
            json!({"name": "KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", "value": ""}),
        ]);
        kuma.deployment.metadata.namespace = "kuma-system".to_owned();

        let mut findings = Findings::default();
        examine(&kuma, &objects, &mut findings).await;

        let subjects = Vec::from_iter(findings.differences.into_iter().flat_map(|it| it.subjects));
        assert_eq!(subjects, ["MeshRetry kuma-system/mesh-retry-all-default"]);
    }

    #[tokio::test]
    async fn a_server_that_kuma_does_not_verify_is_named_until_it_has_the_label() {
        for (labels, is_named) in [(json!({}), true), (json!({TLS_VERIFICATION: SKIP}), false)] {
            let mesh = json!({
                "apiVersion": "kuma.io/v1alpha1",
                "kind": "Mesh",
                "metadata": {"name": "default"},
            });
            let service = json!({
                "apiVersion": "kuma.io/v1alpha1",
                "kind": "ExternalService",
                "mesh": "default",
                "metadata": {"name": "pay", "labels": labels},
                "spec": {
                    "tags": {"kuma.io/service": "pay"},
                    "networking": {"address": "pay.test:443", "tls": {"enabled": true}},
                },
            });

            let mut findings = Findings::default();
            examine(&kuma(&[]), &[mesh, service], &mut findings).await;

            let mut messages = findings.differences.iter().map(|it| &it.message);
            assert_eq!(
                messages.any(|it| it.starts_with("Ikada verifies")),
                is_named
            );
        }
    }

    #[tokio::test]
    async fn a_resource_that_would_be_lost_is_an_obstacle() {
        let object = |kind: &str, name: &str, spec: Value| {
            let mut metadata = json!({"name": name, "namespace": "shop", "uid": name});
            if kind == "Mesh" {
                metadata = json!({"name": name, "labels": {"kuma.io/origin": "global"}});
            }
            json!({
                "apiVersion": "kuma.io/v1alpha1",
                "kind": kind,
                "metadata": metadata,
                "spec": spec,
            })
        };
        let timeout = |idle: &str| json!({"rules": [{"default": {"idleTimeout": idle}}]});
        let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
        let objects = [
            object("Mesh", "default", json!({})),
            object("Mesh", "keyless", json!({"mtls": mtls})),
            object("MeshTimeout", "good", timeout("1s")),
            object("MeshTimeout", "bad", timeout("-1s")),
            object("MeshGatewayInstance", "edge", json!({})),
            object("MeshFuture", "new", json!({})),
        ];
        let mut findings = Findings::default();
        examine(&kuma(&[]), &objects, &mut findings).await;
        let found = &findings.obstacles;
        assert_eq!(found.len(), 3, "{found:?}");
        for (obstacle, name) in found.iter().zip(["keyless", "shop/bad", "shop/new"]) {
            assert!(obstacle.contains(name), "{found:?}");
        }
        let unlabelled = findings
            .differences
            .iter()
            .find(|it| it.message.contains("role"));
        assert_eq!(unlabelled.unwrap().subjects[0], "MeshTimeout shop/good");
    }
}
