//! Writes and reads beside a `kumactl` or a zone of another release of Kuma.

use crate::{
    common::{Answer, App, LOCAL},
    rbac::path,
};
use ikada_access::rbac::Rbac;
use ikada_api::ApiOptions;
use ikada_model::{Json, Key, Kind, Mode, Resource};
use ikada_world::Replicator;
use serde_json::{Value, json};

async fn send(app: &App, method: &str, header: (&str, &str), resource: &Value) -> Answer {
    let headers = [("content-type", "application/json"), header];
    let body = resource.to_string().into_bytes();
    app.request(method, &path(resource), &headers, body, LOCAL)
        .await
}

async fn kumactl(app: &App, version: &str, method: &str, resource: &Value) -> Answer {
    let agent = format!("kumactl/{version} (linux; amd64)");
    send(app, method, ("user-agent", &agent), resource).await
}

fn permission(target: Value, list: &str) -> Value {
    let client = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default"}});
    let spec = json!({"targetRef": target, "rules": [{"default": {list: [client]}}]});
    json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "web", "spec": spec})
}

#[tokio::test]
async fn kumactl_cannot_remove_what_it_does_not_know() {
    let app = App::started(ApiOptions::default()).await;
    // In Ikada's mode, no client may drop `mtls` by omitting it.
    let labels = json!({"ikada.io/defaults": "kuma"});
    let plain = json!({"type": "Mesh", "name": "shop", "labels": labels});
    let mut secure = plain.clone();
    secure["mtls"] =
        json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
    let for_all = permission(json!({"kind": "Dataplane"}), "allow");
    let by_name = permission(json!({"kind": "Dataplane", "name": "web"}), "allow");
    let mut by_sni = for_all.clone();
    by_sni["spec"]["rules"][0]["default"]["allow"][0]["sni"] =
        json!({"type": "Exact", "value": "bank"});
    let mut with_from = for_all.clone();
    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]);
    with_from["spec"] = json!({"targetRef": {"kind": "Dataplane"}, "from": from});
    for (version, stored, sent) in [
        ("3.0.0", &with_from, &for_all),
        ("3.0.0", &secure, &plain),
        ("3.0.0", &by_name, &for_all),
        ("2.13.10", &by_sni, &for_all),
    ] {
        app.store(&path(stored), stored).await;
        let answer = kumactl(&app, version, "PUT", sent).await;
        assert!(
            answer.status == 400 && answer.text.contains("Use ikadactl"),
            "{answer:?}"
        );
        assert_eq!(kumactl(&app, "2.14.3", "PUT", sent).await.status, 200);
        assert_eq!(kumactl(&app, version, "PUT", sent).await.status, 200);
    }
}

/// The kinds that `GET /_resources` lists for other callers, but not for this `kumactl`.
async fn kinds_hidden_from(app: &App, version: &str) -> Vec<Value> {
    let agent = format!("kumactl/{version} (linux; amd64; Kuma/unknown)");
    let headers = [("user-agent", agent.as_str())];
    let answer = app
        .request("GET", "/_resources", &headers, Vec::new(), LOCAL)
        .await;
    let shown = answer.json()["resources"].as_array().unwrap().clone();

    let all = app.get("/_resources").await.json();
    all["resources"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|kind| !shown.contains(kind))
        .map(|kind| kind["name"].clone())
        .collect()
}

#[tokio::test]
async fn kumactl_is_shown_a_kind_that_it_lacks_only_while_that_is_in_use() {
    let app = App::started(ApiOptions::default()).await;
    assert_eq!(
        kinds_hidden_from(&app, "2.14.3").await,
        ["MeshGlobalRateLimit", "MeshOPA", "OPAPolicy"]
    );
    assert!(
        kinds_hidden_from(&app, "2.13.10")
            .await
            .contains(&json!("MeshZoneAddress"))
    );

    let policy = json!({"type": "MeshOPA", "mesh": "default", "name": "web", "spec": {}});
    let stored = ikada_model::rest::from_value_verbatim(&policy).unwrap();
    app.store.preload(vec![stored]).await;

    assert_eq!(
        kinds_hidden_from(&app, "2.14.3").await,
        ["MeshGlobalRateLimit", "OPAPolicy"]
    );
}

#[tokio::test]
async fn kumactl_is_not_shown_the_roles_that_every_cluster_has() {
    let rbac = ikada_access::rbac::Rbac::default();
    let options = ApiOptions {
        rbac: Some(rbac.clone()),
        ..ApiOptions::default()
    };
    let app = App::started(options).await;
    app.store.apply(rbac.defaults(&ikada_world::World::empty()));

    let hidden = kinds_hidden_from(&app, "2.14.3").await;

    assert!(hidden.contains(&json!("AccessRole")));
    assert!(hidden.contains(&json!("AccessRoleBinding")));
}

#[tokio::test]
async fn kumactl_3_0_is_shown_no_service_tag() {
    let app = App::started(ApiOptions::default()).await;
    let spec =
        json!({"ports": [{"port": 80}], "identities": [{"type": "ServiceTag", "value": "web"}]});
    let service = json!({"type": "MeshService", "mesh": "default", "name": "web", "spec": spec});
    let stored = ikada_model::rest::from_value_verbatim(&service).unwrap();
    app.store.preload(vec![stored]).await;
    for (version, is_shown) in [("2.13.10", true), ("3.0.0", false)] {
        let answer = kumactl(&app, version, "GET", &service).await;
        assert_eq!(answer.status, 200);
        assert_eq!(answer.text.contains("ServiceTag"), is_shown);
    }
}

#[tokio::test]
async fn only_an_unconfined_writer_may_have_a_denial_widened() {
    let options = ApiOptions {
        mode: Mode::Global,
        rbac: Some(Rbac::default()),
        ..ApiOptions::default()
    };
    // The first API that starts decides the default resources of all tests.
    App::started(ApiOptions::default()).await;
    let app = App::started(options).await;
    app.store
        .apply(Rbac::default().defaults(&app.store.world()));
    let by_name = json!({"kind": "Dataplane", "labels": {"kuma.io/display-name": "web"}});
    let by_label = json!({"kind": "Dataplane", "labels": {"app": "web"}});
    let when = json!([{"targetRef": by_name}, {"targetRef": by_label}]);
    let rules = json!([{"mesh": "default", "access": ["CREATE", "UPDATE"], "when": when}]);
    let subjects = json!([{"type": "Group", "name": "web"}]);
    for resource in [
        json!({"type": "AccessRole", "name": "web", "rules": rules}),
        json!({"type": "AccessRoleBinding", "name": "web", "subjects": subjects, "roles": ["web"]}),
    ] {
        app.store(&path(&resource), &resource).await;
    }
    let claims = json!({"name": "ann", "groups": ["web"], "validFor": "1h"}).to_string();
    let token = app
        .send("POST", "/tokens/user", Some(claims.as_bytes()))
        .await;
    let bearer = format!("Bearer {}", token.text);
    let tenant = ("authorization", bearer.as_str());
    let denial = permission(by_name, "deny");
    assert_eq!(send(&app, "PUT", tenant, &denial).await.status, 201);

    let insight = json!({"subscriptions": [{"version": {"kumaCp": {"version": "2.13.10"}}}]});
    let key = Key::new(Kind::ZoneInsight, "", "west");
    let insight = Resource::new(key, Json::from_value(&insight));
    let mesh = json!({
        "type": "Mesh",
        "name": "default",
        "labels": {"ikada.io/semantics": "v3"},
        "meshServices": {"mode": "Exclusive"},
    });
    let mesh = ikada_model::rest::from_value_verbatim(&mesh).unwrap();
    app.store.preload(vec![insight, mesh]).await;
    let answer = send(&app, "PUT", tenant, &denial).await;
    assert!(
        answer.status == 403 && answer.text.contains("restrict others"),
        "{answer:?}"
    );
    assert_eq!(
        send(&app, "PUT", tenant, &permission(by_label, "deny"))
            .await
            .status,
        200
    );
    let answer = kumactl(&app, "2.14.3", "PUT", &denial).await;
    assert!(
        answer
            .text
            .contains("zones that run Kuma 2.13 (west) do not know"),
        "{answer:?}"
    );
}
