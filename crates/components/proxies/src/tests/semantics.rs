//! What a token allows in a mesh that has the meanings of Kuma 3.0.

use super::{
    grants::{bench, connect, token},
    *,
};
use ikada_model::{
    labels::{
        DISPLAY_NAME, LISTENER_ZONE_EGRESS, LISTENER_ZONE_INGRESS, SEMANTICS, TAG_SERVICE, WORKLOAD,
    },
    mesh::{V3, V3_SETTING, make_exclusive},
};

async fn put(b: &Bench, kind: Kind, name: &str, mut spec: Value) {
    let mut labels = Labels::new();
    if kind == Kind::Mesh {
        labels.insert(SEMANTICS.to_owned(), V3.to_owned());
        make_exclusive(&mut spec);
    }
    let key = Key::new(kind, "default", name);
    b.apply(vec![Op::Put(Put::new(key, labels, spec.into()))])
        .await;
}

async fn switch_to_v3(b: &Bench) {
    put(b, Kind::Mesh, "default", json!({})).await;
}

fn untagged(name: &str, labels: Value) -> Value {
    let mut dataplane = resource(name);
    dataplane["labels"] = labels;
    dataplane["networking"]["inbound"] = json!([{"port": 8080, "servicePort": 80}]);
    dataplane
}

fn zone_proxy(name: &str, listener: &str) -> Value {
    let mut dataplane = untagged(name, json!({WORKLOAD: name}));
    dataplane["networking"]["listeners"] =
        json!([{"type": listener, "address": "127.0.0.1", "port": 10002}]);
    dataplane
}

async fn accepts(b: &Bench, dataplane: &Value, claims: &Value) {
    let rejection = connect(b, dataplane, &token(b, claims.clone())).await.err();
    assert!(rejection.is_none(), "{dataplane} {claims}: {rejection:?}");
}

async fn rejects(b: &Bench, dataplane: &Value, claims: &Value, reason: &str) {
    let rejection = connect(b, dataplane, &token(b, claims.clone())).await.err();
    let has_reason = rejection
        .as_ref()
        .is_some_and(|status| status.message().contains(reason));
    assert!(has_reason, "{dataplane} {claims}: {rejection:?}");
}

#[tokio::test]
async fn the_tags_of_a_token_bind_labels() {
    let b = bench().await;
    let of_team = |team: &str| json!({"Tags": {"team": [team]}});
    let own = untagged("one", json!({"team": "a", DISPLAY_NAME: "other"}));
    rejects(&b, &own, &of_team("a"), V3_SETTING).await;
    switch_to_v3(&b).await;
    accepts(&b, &own, &of_team("a")).await;
    assert_eq!(b.dataplane("one").unwrap().label(DISPLAY_NAME), Some("one"));

    let thief = untagged("one", json!({"team": "b"}));
    rejects(&b, &thief, &of_team("b"), "override").await;
    let mut hiding = untagged("two", json!({}));
    rejects(&b, &hiding, &of_team("a"), "needs the label").await;
    hiding["networking"]["inbound"][0]["tags"] = json!({TAG_SERVICE: "two", "team": "a"});
    rejects(&b, &hiding, &of_team("a"), "needs the label").await;
    let renamed = untagged("two", json!({DISPLAY_NAME: "three"}));
    rejects(
        &b,
        &renamed,
        &json!({"Tags": {DISPLAY_NAME: ["three"]}}),
        "needs the label",
    )
    .await;

    // The mesh's own CA puts tags into certificates, and denials read them.
    put(&b, Kind::Mesh, "default", rotating("1d")).await;
    rejects(&b, &own, &of_team("a"), "has no tag").await;
}

#[tokio::test]
async fn a_token_joins_no_other_service_by_a_workload_or_by_a_tag() {
    let b = bench().await;
    switch_to_v3(&b).await;
    let of_service = json!({"Tags": {TAG_SERVICE: ["web"]}});
    let mut tagged = resource("web");
    tagged["labels"] = json!({WORKLOAD: "bank"});
    rejects(&b, &tagged, &of_service, "for another service").await;
    rejects(
        &b,
        &tagged,
        &json!({"Workload": "bank"}),
        "for another workload",
    )
    .await;
    let labelled = untagged("web", json!({TAG_SERVICE: "web", WORKLOAD: "bank"}));
    rejects(&b, &labelled, &of_service, "for another service").await;
    let mut versioned = resource("old");
    versioned["networking"]["inbound"][0]["tags"]["version"] = json!("v1");
    let of_version = json!({"Tags": {TAG_SERVICE: ["old"], "version": ["v1"]}});
    accepts(&b, &versioned, &of_version).await;
    versioned["labels"] = json!({"version": "v2"});
    rejects(&b, &versioned, &of_version, "needs the label").await;
    // The same token works before and after the proxy drops its tags.
    accepts(&b, &resource("web"), &of_service).await;
    accepts(
        &b,
        &untagged("web-2", json!({WORKLOAD: "web"})),
        &of_service,
    )
    .await;
}

#[tokio::test]
async fn an_ordinary_token_runs_an_ingress_and_a_chosen_one_an_egress() {
    let b = bench().await;
    let ingress = zone_proxy("in", "ZoneIngress");
    let ordinary = json!({"Workload": "in", "Type": "dataplane"});
    rejects(&b, &ingress, &ordinary, V3_SETTING).await;
    switch_to_v3(&b).await;
    rejects(&b, &ingress, &json!({"Type": "sidecar"}), "listener").await;
    accepts(&b, &ingress, &ordinary).await;

    let egress = zone_proxy("out", "ZoneEgress");
    let of_workload = json!({"Workload": "out"});
    rejects(&b, &egress, &of_workload, "listener").await;
    let with_tag = json!({"Tags": {LISTENER_ZONE_EGRESS: ["enabled"]}});
    accepts(&b, &zone_proxy("exit", "ZoneEgress"), &with_tag).await;
}

#[tokio::test]
async fn neither_a_name_nor_a_listener_gives_an_identity() {
    let b = bench().await;
    switch_to_v3(&b).await;
    let claims = json!({"Workload": "web"});
    // The proxy has stored its listener before an identity reads it.
    accepts(&b, &zone_proxy("web", "ZoneIngress"), &claims).await;
    for (selector, dataplane, reason) in [
        (
            json!({DISPLAY_NAME: "vault"}),
            untagged("vault", json!({WORKLOAD: "web"})),
            "decides the proxy's identity",
        ),
        (
            json!({LISTENER_ZONE_INGRESS: "enabled"}),
            zone_proxy("web", "ZoneIngress"),
            "listener",
        ),
    ] {
        let identity = json!({
            "selector": {"dataplane": {"matchLabels": selector}},
            "spiffeID": {"path": "/trusted"},
            "provider": {"type": "Bundled"},
        });
        put(&b, Kind::MeshIdentity, "trusted", identity).await;
        rejects(&b, &dataplane, &claims, reason).await;
    }
}
