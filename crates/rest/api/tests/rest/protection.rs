//! Writes that would lift a protection, and gaps in the answers to writes and to inspection.

use crate::{
    common::{App, LOCAL},
    rbac::{Team, path},
};
use ikada_api::ApiOptions;
use serde_json::{Value, json};

const WEAKENED: &str = "this change weakens MeshRateLimit default/slow";

pub fn proxy(name: &str, protocol: &str) -> Value {
    let tags = json!({"kuma.io/service": "web", "kuma.io/protocol": protocol});
    json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "labels": {"app": "web"},
        "networking": {"address": "192.0.2.1", "inbound": [{"port": 80, "tags": tags}]},
    })
}

/// A limit of HTTP requests to `web`.
fn limit(name: &str) -> Value {
    let http = json!({"requestRate": {"num": 5, "interval": "1s"}});
    let spec = json!({
        "targetRef": {"kind": "Dataplane", "labels": {"app": "web"}},
        "rules": [{"default": {"local": {"http": http}}}],
    });
    json!({"type": "MeshRateLimit", "mesh": "default", "name": name, "spec": spec})
}

pub async fn mesh_with(resources: &[Value]) -> App {
    let app = App::started(ApiOptions::default()).await;
    for resource in resources {
        app.store(&path(resource), resource).await;
    }
    app
}

async fn post(app: &App, path: &str, body: Value) -> String {
    let answer = app
        .send("POST", path, Some(body.to_string().as_bytes()))
        .await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    answer.text
}

#[tokio::test]
async fn batches_previews_and_rollbacks_name_the_protection_that_they_weaken() {
    let app = mesh_with(&[proxy("web", "http"), limit("slow")]).await;
    let effect = "/meshes/default/meshratelimits/slow/_effect";
    assert_eq!(app.get(effect).await.json(), json!({"idle": false}));
    let resources = [proxy("web", "tcp")];
    for (path, body) in [
        ("/_preview", json!({"batch": {"resources": resources}})),
        ("/_batch", json!({"resources": resources, "dryRun": true})),
        ("/_batch", json!({"resources": resources})),
    ] {
        let answer = post(&app, path, body).await;
        assert!(answer.contains(WEAKENED), "{path}: {answer}");
    }
    let gap = app.get(effect).await.json()["gaps"][0].take();
    assert_eq!(gap["cause"], "notHttp");
    assert_eq!(gap["proxies"], json!(["web"]));
    let list = app.get("/meshes/default/_effects?type=MeshRateLimit").await;
    assert_eq!(list.json()["items"][0]["effect"]["gaps"][0], gap);

    let id = json!({"type": "MeshRateLimit", "mesh": "default", "name": "slow"});
    post(&app, "/_batch", json!({"delete": [id]})).await;
    let restored = post(&app, "/_rollback", json!({"resource": id})).await;
    assert!(restored.contains("its protection has a gap"), "{restored}");
}

#[tokio::test]
async fn only_kumactl_gets_the_warning_in_the_body() {
    let app = mesh_with(&[limit("slow")]).await;
    for (agent, is_in_body) in [("curl/8", false), ("kumactl/2.14.3 (linux; amd64)", true)] {
        let tcp = proxy("web", "tcp");
        app.store(&path(&tcp), &proxy("web", "http")).await;
        let headers = [("content-type", "application/json"), ("user-agent", agent)];
        let body = tcp.to_string().into_bytes();
        let answer = app.request("PUT", &path(&tcp), &headers, body, LOCAL).await;
        assert_eq!(answer.text.contains(WEAKENED), is_in_body, "{answer:?}");
        assert_ne!(
            answer.header("ikada-warning").contains(WEAKENED),
            is_in_body,
            "{answer:?}"
        );
    }
}

#[tokio::test]
async fn the_only_identity_of_strict_proxies_is_not_deleted() {
    let identity = identity();
    let strict = json!({"rules": [{"default": {"mode": "Strict"}}]});
    let app = mesh_with(&[
        json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}}),
        proxy("web", "http"),
        identity.clone(),
        json!({"type": "MeshTLS", "mesh": "default", "name": "strict", "spec": strict}),
    ])
    .await;

    let answer = app.send("DELETE", &path(&identity), None).await;

    assert_eq!(answer.status, 400, "{answer:?}");
    assert!(answer.text.contains("mode: Permissive"), "{answer:?}");
    assert_eq!(app.get(&path(&identity)).await.status, 200);
}

pub fn secured(mode: &str) -> Value {
    let backend = json!({"name": "ca", "type": "builtin", "mode": mode});
    json!({
        "type": "Mesh",
        "name": "default",
        "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca", "backends": [backend]},
    })
}

pub fn permission(name: &str, list: &str, prefix: &str) -> Value {
    let clients = json!([{"spiffeID": {"type": "Prefix", "value": prefix}}]);
    let spec = json!({"rules": [{"default": {list: clients}}]});
    json!({"type": "MeshTrafficPermission", "mesh": "default", "name": name, "spec": spec})
}

pub fn identity() -> Value {
    let bundled = json!({"autogenerate": {"enabled": true}, "insecureAllowSelfSigned": true});
    json!({"type": "MeshIdentity", "mesh": "default", "name": "all", "spec": {
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "apps", "path": "/app/{{ label \"app\" }}"},
        "provider": {"type": "Bundled", "bundled": bundled},
    }})
}

async fn assert_rejected(app: &App, route: &str, body: Value, expected: &str) {
    let body = body.to_string();
    let answer = app.send("POST", route, Some(body.as_bytes())).await;
    assert_eq!(answer.status, 400, "{route} {body}: {}", answer.text);
    assert!(answer.text.contains(expected), "{route}: {}", answer.text);
}

#[tokio::test]
async fn no_route_of_a_user_turns_off_mtls_by_omitting_it() {
    const REASON: &str = "would turn off mTLS";
    let app = mesh_with(&[secured("STRICT"), proxy("web", "http")]).await;
    let plain = json!({"type": "Mesh", "name": "default"});

    let answer = app.put("/meshes/default", &plain).await;
    assert_eq!(answer.status, 400, "{answer:?}");
    assert!(answer.text.contains(REASON), "{answer:?}");
    for (route, body) in [
        ("/_batch", json!({"resources": [plain]})),
        ("/_batch", json!({"resources": [plain], "dryRun": true})),
        ("/_preview", json!({"batch": {"resources": [plain]}})),
        ("/_rollback", json!({"resource": plain})),
    ] {
        assert_rejected(&app, route, body, REASON).await;
    }
    assert!(app.get("/meshes/default").await.json()["mtls"].is_object());

    // The way that the error names needs only PUTs.
    let mut permissive = secured("PERMISSIVE");
    app.store("/meshes/default", &permissive).await;
    permissive["mtls"]["enabledBackend"].take();
    app.store("/meshes/default", &permissive).await;
}

#[tokio::test]
async fn an_import_may_turn_off_mtls() {
    let app = mesh_with(&[secured("STRICT"), proxy("web", "http")]).await;
    let plain = json!({"type": "Mesh", "name": "default"});

    post(&app, "/_import", json!({"resources": [plain]})).await;

    assert!(app.get("/meshes/default").await.json()["mtls"].is_null());
}

#[tokio::test]
async fn a_batch_may_repeat_the_denial_that_its_identity_would_void() {
    let app = mesh_with(&[
        secured("STRICT"),
        proxy("web", "http"),
        permission("new-ids", "allow", "spiffe://apps"),
        permission("not-web", "deny", "spiffe://default/web"),
    ])
    .await;
    assert_rejected(
        &app,
        "/_batch",
        json!({"resources": [identity()]}),
        "not-web",
    )
    .await;

    let by_id = permission("by-id", "deny", "spiffe://apps/app/web");
    post(&app, "/_batch", json!({"resources": [identity(), by_id]})).await;
}

#[tokio::test]
async fn the_secrets_of_the_ca_in_use_are_not_overwritten() {
    let app = mesh_with(&[secured("STRICT"), proxy("web", "http")]).await;
    let other = ikada_pki::identity_ca("default", std::time::SystemTime::now()).unwrap();
    let secrets = [("cert", other.cert_pem), ("key", other.key_pem)].map(|(part, pem)| {
        let mut secret = ikada_world::secrets::spec(pem.as_bytes()).parsed();
        secret["type"] = json!("Secret");
        secret["mesh"] = json!("default");
        secret["name"] = json!(format!("default.ca-builtin-{part}-ca"));
        secret
    });

    for secret in &secrets {
        let answer = app.put(&path(secret), secret).await;
        assert_eq!(answer.status, 400, "{answer:?}");
    }
    assert_rejected(&app, "/_batch", json!({"resources": secrets}), "ca rotate").await;
}

#[tokio::test]
async fn a_warning_names_nothing_that_the_writer_may_not_read() {
    let team = Team::start().await;
    let mut hidden_limit = limit("canary-limit");
    hidden_limit["spec"]["targetRef"] = json!({"kind": "Dataplane", "name": "web"});
    let mut hidden_proxy = proxy("canary-proxy", "tcp");
    hidden_proxy["networking"]["inbound"][0]["tags"] = json!({"kuma.io/service": "canary-service"});
    for resource in [proxy("web", "http"), hidden_limit] {
        team.app.store(&path(&resource), &resource).await;
    }
    let side_effect = team.put(proxy("web", "tcp")).await;
    team.app.store(&path(&hidden_proxy), &hidden_proxy).await;
    let own = team.put(limit("own")).await;
    let effect = format!("{}/_effect", path(&limit("own")));
    assert!(team.app.get(&effect).await.text.contains("canary-proxy"));
    for (answer, expected) in [
        (side_effect, "weakens a protection that you may not read"),
        (own, "its protection has a gap"),
        (
            team.send("GET", &effect, Value::Null).await,
            "Access Denied",
        ),
    ] {
        let text = format!("{answer:?}");
        assert!(
            text.contains(expected) && !text.contains("canary"),
            "{text}"
        );
    }
}

#[tokio::test]
async fn a_mesh_without_proxies_has_to_say_that_it_wants_no_mtls() {
    let mut mesh = secured("STRICT");
    mesh["name"] = json!("shop");
    let app = mesh_with(&[mesh]).await;
    let mut plain = json!({"type": "Mesh", "name": "shop"});

    let answer = app.put("/meshes/shop", &plain).await;
    assert_eq!(answer.status, 400, "{answer:?}");
    assert!(answer.text.contains("mtls: {}"), "{answer:?}");

    plain["mtls"] = json!({});
    app.store("/meshes/shop", &plain).await;
}
