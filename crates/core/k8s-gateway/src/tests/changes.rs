//! A planner that follows changes agrees with a new one, and does only the work that they need.

use super::{
    damage,
    example::{self, Cluster, id},
    object, route,
};
use crate::{Id, Type, id::OWNER};
use ikada_model::Timestamp;
use ikada_world::{Capabilities, Capability};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::json;

const HOUR: i64 = 3_600_000_000_000;

#[test]
fn a_new_leader_finds_nothing_to_change_after_random_edits() {
    let mut random = StdRng::seed_from_u64(ikada_testkit::seed());
    let mut pool = example::objects();
    let on_service = "{parentRefs: [{group: '', kind: Service, name: web, namespace: shop}], \
                      rules: [{backendRefs: [{name: web, namespace: shop, port: 80}]}]}";
    pool.push(object(Type::HttpRoute, "shop/mesh", on_service));
    let grant = "{from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: front}], \
                 to: [{kind: Service}]}";
    pool.push(object(Type::ReferenceGrant, "shop/front", grant));
    // Each of these gets a rival for its matches, host names or targets.
    for (of, mut rival) in pool.clone() {
        if of.is_route() || matches!(of, Type::ListenerSet | Type::BackendTlsPolicy) {
            rival["metadata"]["name"] = "rival".into();
            pool.push((of, rival.clone()));
            rival["metadata"]["namespace"] = "front".into();
            pool.push((of, rival));
        }
    }
    let mut cluster = Cluster::example();
    for _ in 0..40 {
        for _ in 0..random.random_range(1..6) {
            let (of, mut object) = pool.choose(&mut random).unwrap().clone();
            let stored: Vec<Id> = cluster.stored.keys().cloned().collect();
            match random.random_range(0..8) {
                0 => cluster.delete(stored.choose(&mut random).unwrap()),
                choice => {
                    if choice == 1 {
                        damage(&mut object["spec"], &mut random);
                    }
                    cluster.put((of, object));
                }
            }
        }
        cluster.settle();
        cluster.now = Timestamp(cluster.now.0 + HOUR);
        cluster.step();
        let all = cluster
            .stored
            .iter()
            .map(|(id, object)| (id.of, object.clone()));
        let new = Cluster::of(all.collect());
        assert!(new.stored.keys().eq(cluster.stored.keys()));
        for (id, object) in &new.stored {
            assert_eq!(cluster.stored[id], *object, "{id}");
        }
        assert_eq!(cluster.problems, new.problems);
    }
}

#[test]
fn a_new_route_is_the_only_one_that_is_translated() {
    let mut cluster = Cluster::example();
    cluster.put(route(
        "shop/new",
        "2026",
        "[{backendRefs: [{name: web, port: 80}]}]",
    ));
    let plan = cluster.step();
    assert_eq!(
        plan.wanted
            .keys()
            .filter(|id| id.of == Type::MeshRoute)
            .count(),
        1
    );
    cluster.settle();

    cluster.put(object(Type::Service, "shop/unused", "{}"));
    cluster.put(object(Type::ConfigMap, "shop/unused", "{}"));
    cluster.put(object(Type::EndpointSlice, "shop/unused", "{}"));
    assert!(!cluster.planner.is_outdated(&cluster.objects));

    cluster.delete(&id(Type::EndpointSlice, "shop/web-1"));
    assert_eq!(cluster.conf()["directBackends"][0]["endpoints"], json!([]));
}

#[test]
fn a_backend_outlasts_its_last_route() {
    let mut cluster = Cluster::of(super::cluster());
    cluster.delete(&id(Type::HttpRoute, "shop/old"));
    assert_eq!(
        cluster.conf()["directBackends"][0]["name"],
        "web_shop_svc_80"
    );
    cluster.now = Timestamp(HOUR);
    cluster.step();
    assert!(cluster.conf()["directBackends"].is_null());
}

#[test]
fn a_route_is_not_accepted_while_its_translation_cannot_be_written() {
    let mut cluster = Cluster::of(super::cluster());
    let mut ids = cluster.stored.keys();
    let generated = ids.find(|id| id.of == Type::MeshRoute).unwrap().clone();
    cluster
        .objects
        .set_write_error(&generated, Some("exceeded quota".to_owned()));
    cluster.assert_problem(&id(Type::HttpRoute, "shop/old"), "exceeded quota");
    cluster.objects.set_write_error(&generated, None);
    cluster.settle();
    assert!(cluster.problems.is_empty());
}

#[test]
fn new_fields_wait_for_the_last_member() {
    let mut cluster = Cluster::of(super::cluster());
    let upgraded = cluster.stored.clone();
    let fields = Capability::all().filter(|one| matches!(one, Capability::Field(_)));
    cluster.members = Capabilities::default().without(fields);
    let written = json!(Vec::from_iter(cluster.step().wanted.into_values())).to_string();
    assert!(written.contains("web_shop_svc_80") && written.contains("edge_infra_svc"));
    assert!(!written.contains("gatewayApi") && !written.contains("directBackends"));
    cluster.assert_problem(&id(Type::HttpRoute, "shop/old"), "upgraded");

    cluster.members = Capabilities::default();
    cluster.step();
    assert_eq!(cluster.stored, upgraded);
}

#[test]
fn a_gateway_is_not_programmed_while_the_store_rejects_it() {
    let mut cluster = Cluster::of(super::cluster());
    let refusal = (
        id(Type::MeshGateway, "edge.infra"),
        "no such mesh".to_owned(),
    );
    cluster.objects.set_refusals([refusal].into());
    cluster.assert_problem(&id(Type::Gateway, "infra/edge"), "no such mesh");
    cluster.objects.set_refusals([].into());
    cluster.settle();
    assert!(cluster.problems.is_empty());
}

#[test]
fn a_new_leader_recognizes_the_routes_that_are_written() {
    let cluster = Cluster::of(super::cluster());
    let (id, stored) = cluster.objects.of(Type::MeshRoute).next().unwrap();
    assert!(stored.is_route_like(&cluster.stored[id]));
    for pointer in ["/spec/targetRef/name", "/metadata/labels/kuma.io~1mesh"] {
        let mut wanted = cluster.stored[id].clone();
        *wanted.pointer_mut(pointer).unwrap() = "other".into();
        assert!(!stored.is_route_like(&wanted));
    }
}

#[test]
fn objects_with_the_owner_label_of_0_4_0_are_relabelled_in_place() {
    let mut cluster = Cluster::example();
    let mut generated = cluster.stored.clone();
    generated.retain(|_, object| object["metadata"]["labels"][OWNER].is_string());
    assert!(generated.keys().any(|id| id.of == Type::MeshRoute));
    for id in generated.keys() {
        cluster.edit(id, |object| {
            object["metadata"]["labels"][OWNER] = "shop_web-0123456789ab".into();
        });
    }

    let plan = cluster.step();

    assert!(plan.deleted.is_empty());
    for (id, object) in &generated {
        assert_eq!(&cluster.stored[id], object);
    }
}
