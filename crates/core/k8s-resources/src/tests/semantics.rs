//! Objects in a mesh that has the meanings of Kuma 3.0.

use super::*;
use ikada_model::mesh::V3_SETTING;
use ikada_policy::{PolicySpec, resolve_target_ref};

fn by_labels(further: &str) -> Value {
    let target = format!("{{kind: MeshService, labels: {{kuma.io/display-name: web{further}}}}}");
    timeout("shop", &[&target])
}

#[test]
fn a_producer_selects_only_its_own_service_by_display_name() {
    let mut mesh = object("Mesh", "", "{}");
    mesh["metadata"] = json!({"name": "default", "labels": {labels::SEMANTICS: "v3"}});
    let mut objects = vec![mesh];
    for namespace in ["bank", "shop"] {
        let mut service = object("MeshService", namespace, "{ports: [{port: 80}]}");
        service["metadata"]["name"] = json!("web");
        objects.push(service);
    }
    let mut zone = Zone::default();
    let world = with_objects(&zone, &World::empty(), &objects);
    assert_eq!(Vec::from_iter(zone.follow_meshes(&world)), ["default"]);
    assert!(zone.follow_meshes(&world).is_empty());
    for (further, role) in [
        ("", "producer"),
        (", k8s.kuma.io/namespace: shop", "producer"),
        (", k8s.kuma.io/namespace: bank", "consumer"),
        (", kuma.io/zone: west", "consumer"),
    ] {
        let wanted = read(&zone, &by_labels(further)).unwrap();
        assert_eq!(wanted.labels[labels::POLICY_ROLE], role, "{further}");
    }
    let policy = read(&zone, &by_labels("")).unwrap().resource();
    let target = &policy.view::<PolicySpec>().unwrap().to[0].target_ref;
    let selected = resolve_target_ref(&world, &policy, target);
    let names: Vec<&str> = selected.iter().map(|found| found.resource.name()).collect();
    assert_eq!(names, ["web.shop"]);
}

#[tokio::test]
async fn in_another_mesh_it_stays_a_consumer_and_is_told_the_setting() {
    let zone = Zone::default();
    let wanted = read(&zone, &by_labels("")).unwrap();
    assert_eq!(wanted.labels[labels::POLICY_ROLE], "consumer");
    let world = world();
    let cx = Context {
        world: &world,
        ..Context::offline()
    };
    let warnings = format!("{:?}", wanted.admit(cx).await.unwrap().warnings);
    assert!(warnings.contains(V3_SETTING), "{warnings}");
}
