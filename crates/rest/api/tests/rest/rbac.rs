//! Roles and the audit log, as clients of the API meet them.

use crate::common::{Answer, App, HOST, REMOTE, yaml};
use axum::{body::Body, extract::ConnectInfo};
use http::{Method, Request};
use http_body_util::BodyExt;
use ikada_access::{
    audit::{Audit, AuditOptions, FileBackend},
    rbac::Rbac,
};
use ikada_api::{ApiOptions, OverSocket, auth::AnonymousAccess};
use ikada_model::Kind;
use ikada_world::{ProposeError, Replicator};
use serde_json::{Value, json};
use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};
use tower::ServiceExt;

/// Everything that the group `web` must not see has `canary` in its name.
const RESOURCES: &str = "
type: Mesh
name: canary-mesh
---
type: Dataplane
mesh: default
name: web
labels: {app: web}
networking: {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: web}}]}
---
type: Dataplane
mesh: default
name: canary-proxy
networking: {address: 192.0.2.2, inbound: [{port: 80, tags: {kuma.io/service: canary-service}}]}
---
type: AccessRole
name: web
rules:
- mesh: default
  access: [CREATE, UPDATE, DELETE]
  when:
  - targetRef: {kind: Dataplane, labels: {app: web}}
  - selectors: {match: {kuma.io/service: web}}
- mesh: default
  access: [GENERATE_DATAPLANE_TOKEN]
  when:
  - dpToken: {tags: [{name: kuma.io/service, value: web}]}
- access: [GENERATE_USER_TOKEN, GENERATE_ZONE_TOKEN]
---
type: AccessRoleBinding
name: web
subjects: [{type: Group, name: web}]
roles: [web]
---
type: AccessAudit
name: all
rules: [{accessAll: true}]
";

fn policy(name: &str, app: Option<&str>) -> Value {
    let target = app.map_or(
        json!({"kind": "Mesh"}),
        |app| json!({"kind": "Dataplane", "labels": {"app": app}}),
    );
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "3s"}}]);
    json!({
        "type": "MeshTimeout",
        "mesh": "default",
        "name": name,
        "spec": {"targetRef": target, "to": to},
    })
}

fn binding(name: &str, group: &str, role: &str) -> Value {
    json!({
        "type": "AccessRoleBinding",
        "name": name,
        "subjects": [{"type": "Group", "name": group}],
        "roles": [role],
    })
}

pub fn path(resource: &Value) -> String {
    let text = |field: &str| resource[field].as_str().unwrap_or_default();
    let mesh = if text("mesh").is_empty() {
        String::new()
    } else {
        format!("/meshes/{}", text("mesh"))
    };
    format!(
        "{mesh}/{}/{}",
        Kind::by_name(text("type")).unwrap().descriptor().path,
        text("name")
    )
}

/// An API with restricted reads, and the `Authorization` header of ann, who is in the group `web`.
pub struct Team {
    pub app: App,
    bearer: String,
}

impl Team {
    pub async fn start() -> Team {
        let rbac = Rbac {
            restrict_reads: true,
            ..Rbac::default()
        };
        let app = App::started(ApiOptions {
            rbac: Some(rbac.clone()),
            ..ApiOptions::default()
        })
        .await;
        app.store.apply(rbac.defaults(&app.store.world()));
        for resource in yaml(RESOURCES)
            .into_iter()
            .chain([policy("web", Some("web")), policy("canary-policy", None)])
        {
            app.store(&path(&resource), &resource).await;
        }
        let claims = json!({"name": "ann", "groups": ["web"], "validFor": "1h"});
        let bearer = format!(
            "Bearer {}",
            app.send("POST", "/tokens/user", Some(claims.to_string().as_bytes()))
                .await
                .text
        );
        Team { app, bearer }
    }

    pub async fn send(&self, method: &str, path: &str, body: Value) -> Answer {
        let headers = [
            ("authorization", self.bearer.as_str()),
            ("content-type", "application/json"),
        ];
        self.app
            .request(
                method,
                path,
                &headers,
                if body.is_null() {
                    Vec::new()
                } else {
                    body.to_string().into_bytes()
                },
                REMOTE,
            )
            .await
    }

    pub async fn put(&self, resource: Value) -> Answer {
        self.send("PUT", &path(&resource), resource).await
    }
}

#[tokio::test]
async fn a_team_writes_only_its_own_policies() {
    let team = Team::start().await;
    assert_eq!(team.put(policy("second", Some("web"))).await.status, 201);
    let denied = team.put(policy("second", Some("db"))).await;
    assert_eq!(
        (denied.status, &denied.json()["detail"]),
        (
            403,
            &json!("user \"ann/web,mesh-system:authenticated\" cannot access the resource")
        )
    );
    assert_eq!(
        team.put(policy("canary-policy", Some("web"))).await.status,
        403,
        "the stored policy is another team's"
    );
    assert_eq!(
        team.send("DELETE", &path(&policy("canary-policy", None)), Value::Null)
            .await
            .status,
        403
    );
    assert_eq!(team.put(binding("mine", "web", "admin")).await.status, 403);

    let batch = json!({"resources": [policy("third", Some("web")), policy("fourth", None)]});
    assert_eq!(team.send("POST", "/_batch", batch).await.status, 403);
    assert_eq!(
        team.send("GET", &path(&policy("third", None)), Value::Null)
            .await
            .status,
        404
    );
    assert_eq!(
        team.send("DELETE", &path(&policy("second", None)), Value::Null)
            .await
            .status,
        200
    );

    assert_eq!(
        team.app
            .send("DELETE", "/access-role-bindings/web", None)
            .await
            .status,
        200
    );
    assert_eq!(
        team.put(policy("second", Some("web"))).await.status,
        403,
        "a deleted binding applies at once"
    );
}

#[tokio::test]
async fn roles_limit_tokens_and_envoy_admin() {
    let team = Team::start().await;
    let for_service =
        |service: &str| json!({"mesh": "default", "tags": {"kuma.io/service": [service]}});
    for (kind, body, status) in [
        ("dataplane", for_service("web"), 200),
        ("dataplane", for_service("db"), 403),
        ("dataplane", json!({"mesh": "default"}), 403),
        (
            "user",
            json!({"name": "ann", "groups": ["web"], "validFor": "1h"}),
            200,
        ),
        (
            "user",
            json!({"name": "ann", "groups": ["mesh-system:admin"], "validFor": "1h"}),
            403,
        ),
        ("zone", json!({"zone": "z", "scope": ["ingress"]}), 200),
        (
            "zone",
            json!({"zone": "z", "scope": ["ingress", "cp"]}),
            403,
        ),
    ] {
        assert_eq!(
            team.send("POST", &format!("/tokens/{kind}"), body.clone())
                .await
                .status,
            status,
            "{kind} {body}"
        );
    }
    for page in ["xds", "stats", "clusters", "_config"] {
        assert_eq!(
            team.send(
                "GET",
                &format!("/meshes/default/dataplanes/web/{page}"),
                Value::Null
            )
            .await
            .status,
            403,
            "{page}"
        );
    }
}

#[tokio::test]
async fn no_endpoint_shows_what_a_user_may_not_read() {
    let team = Team::start().await;
    // The history of a readable policy has a version that is not readable.
    for app in ["canary-app", "web"] {
        team.app
            .store(&path(&policy("web", None)), &policy("web", Some(app)))
            .await;
    }
    let mut answered = 0;
    let mut shown_to_admin = 0;
    for endpoint in ikada_api::endpoints::all()
        .filter(|endpoint| endpoint.method == Method::GET && endpoint.path != "/_watch")
    {
        let kinds = endpoint
            .served_kinds()
            .into_iter()
            .map(|kind| kind.descriptor().path)
            .chain([""]);
        for kind in kinds {
            let path = endpoint
                .path
                .replace("{kind}", kind)
                .replace("{mesh}", "default")
                .replace("{name}", "web")
                .replace(['{', '}'], "");
            let path = format!("{path}?content=true");
            let answer = team.send("GET", &path, Value::Null).await;
            assert!(!answer.text.contains("canary"), "{path}: {}", answer.text);
            answered += usize::from(answer.status == 200);
            shown_to_admin += usize::from(team.app.get(&path).await.text.contains("canary"));
        }
    }
    assert!(
        answered > 50 && shown_to_admin > 10,
        "{answered} answers, and {shown_to_admin} with a canary for the administrator"
    );
    let list = team.send("GET", "/meshtimeouts", Value::Null).await.json();
    assert_eq!(
        (&list["total"], &list["items"][0]["name"]),
        (&json!(1), &json!("web"))
    );
}

#[tokio::test]
async fn a_watch_follows_what_a_user_may_read() {
    let team = Team::start().await;
    let mut request = Request::get("/_watch?kinds=MeshTimeout")
        .header("host", HOST)
        .header("authorization", &team.bearer)
        .body(Body::empty())
        .unwrap();
    request
        .extensions_mut()
        .insert(ConnectInfo(REMOTE.parse::<SocketAddr>().unwrap()));
    let mut body = team
        .app
        .router
        .clone()
        .oneshot(request)
        .await
        .unwrap()
        .into_body();
    team.app
        .send("DELETE", &path(&policy("canary-policy", None)), None)
        .await;
    for resource in [
        policy("canary-new", Some("db")),
        policy("web", Some("canary-app")),
        policy("last", Some("web")),
    ] {
        team.app.store(&path(&resource), &resource).await;
    }
    let mut text = String::new();
    while !text.contains("\"last\"") {
        let frame = tokio::time::timeout(Duration::from_secs(30), body.frame())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        text.push_str(std::str::from_utf8(frame.data_ref().unwrap()).unwrap());
    }
    let events: Vec<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix("event: "))
        .collect();
    assert_eq!(events, ["sync", "synced", "delete", "put"], "{text}");
    assert!(!text.contains("canary"), "{text}");
}

#[tokio::test]
async fn an_open_watch_stops_showing_keys_when_the_right_is_removed() {
    let team = Team::start().await;
    let role = |types: Value| {
        json!({
            "type": "AccessRole",
            "name": "keys",
            "rules": [{"types": types, "access": ["READ"]}, {"access": ["GENERATE_DATAPLANE_TOKEN"]}],
        })
    };
    let patch = |name: &str| {
        let value = format!(
            "name: {name}\nmetadata: {{filterMetadata: {{a: {{password: {{inlineString: \
             secret-of-{name}}}}}}}}}"
        );
        json!({
            "type": "MeshProxyPatch",
            "mesh": "default",
            "name": name,
            "spec": {
                "default": {
                    "appendModifications": [{"cluster": {"operation": "Add", "value": value}}],
                },
            },
        })
    };
    for resource in [
        role(json!(["Secret", "MeshProxyPatch"])),
        binding("keys", "web", "keys"),
        patch("first"),
    ] {
        team.app.store(&path(&resource), &resource).await;
    }
    let mut request = Request::get("/_watch?kinds=MeshProxyPatch")
        .header("host", HOST)
        .header("authorization", &team.bearer)
        .body(Body::empty())
        .unwrap();
    request
        .extensions_mut()
        .insert(ConnectInfo(REMOTE.parse::<SocketAddr>().unwrap()));
    let mut body = team
        .app
        .router
        .clone()
        .oneshot(request)
        .await
        .unwrap()
        .into_body();
    let mut read_until = async |end: &str| {
        let mut text = String::new();
        while !text.contains(end) {
            let frame = tokio::time::timeout(Duration::from_secs(30), body.frame())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            text.push_str(std::str::from_utf8(frame.data_ref().unwrap()).unwrap());
        }
        text
    };
    assert!(read_until("synced").await.contains("secret-of-first"));
    for resource in [role(json!(["MeshProxyPatch"])), patch("second")] {
        team.app.store(&path(&resource), &resource).await;
    }
    assert!(!read_until("\"second\"").await.contains("secret-of"));
}

#[tokio::test]
async fn a_summary_of_changes_names_only_meshes_that_a_user_may_read() {
    let team = Team::start().await;
    let mut request = Request::get("/_watch?summary=true")
        .header("host", HOST)
        .header("authorization", &team.bearer)
        .body(Body::empty())
        .unwrap();
    request
        .extensions_mut()
        .insert(ConnectInfo(REMOTE.parse::<SocketAddr>().unwrap()));
    let mut body = team
        .app
        .router
        .clone()
        .oneshot(request)
        .await
        .unwrap()
        .into_body();
    let mut elsewhere = policy("other", Some("web"));
    elsewhere["mesh"] = json!("canary-mesh");
    for resource in [elsewhere, policy("last", Some("web"))] {
        team.app.store(&path(&resource), &resource).await;
    }
    let mut text = String::new();
    while !text.contains("\"default\"") {
        let frame = tokio::time::timeout(Duration::from_secs(30), body.frame())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        text.push_str(std::str::from_utf8(frame.data_ref().unwrap()).unwrap());
    }
    assert!(!text.contains("canary"), "{text}");
}

#[tokio::test]
async fn a_search_ranks_matches_and_finds_only_what_a_user_may_read() {
    let team = Team::start().await;
    let names = |answer: Answer| -> Vec<String> {
        let items = answer.json()["items"].as_array().unwrap().clone();
        items
            .iter()
            .map(|hit| {
                format!(
                    "{} {}",
                    hit["type"].as_str().unwrap(),
                    hit["name"].as_str().unwrap()
                )
            })
            .collect()
    };
    // The four default policies of the mesh have the word in the middle of their names.
    let found = names(team.app.get("/_search?q=Canary").await);
    assert_eq!(
        found[..3],
        [
            "Mesh canary-mesh",
            "MeshTimeout canary-policy",
            "ServiceInsight canary-service"
        ]
    );
    assert_eq!(found[7..], ["Dataplane canary-proxy"]);
    assert_eq!(
        names(team.app.get("/_search?q=timeout+default+canary").await),
        ["MeshTimeout canary-policy"]
    );
    assert_eq!(
        names(team.app.get("/_search?q=app%3Dweb").await),
        ["Dataplane web"]
    );
    assert_eq!(
        team.app.get("/_search?q=signing-key").await.json()["total"],
        0
    );
    assert_eq!(team.app.get("/_search?q=+").await.status, 400);

    assert_eq!(
        team.send("GET", "/_search?q=canary", Value::Null)
            .await
            .json(),
        json!({"items": [], "total": 0})
    );
    assert_eq!(
        names(team.send("GET", "/_search?q=web", Value::Null).await),
        ["Dataplane web", "MeshTimeout web"]
    );
}

#[tokio::test]
async fn no_kind_of_write_locks_out_every_administrator() {
    let app = Team::start().await.app;
    let post = async |path: &str, body: Value| {
        app.send("POST", path, Some(body.to_string().as_bytes()))
            .await
    };
    assert_eq!(
        app.send("DELETE", "/access-roles/admin", None).await.status,
        409
    );
    assert_eq!(
        app.put(
            "/access-role-bindings/default",
            &binding("default", "ops", "amdin")
        )
        .await
        .status,
        409
    );

    app.store(
        "/access-role-bindings/second",
        &binding("second", "mesh-system:admin", "web"),
    )
    .await;
    app.store(
        "/access-role-bindings/second",
        &binding("second", "mesh-system:admin", "admin"),
    )
    .await;
    let [default, second] =
        ["default", "second"].map(|name| json!({"type": "AccessRoleBinding", "name": name}));
    for dry_run in [true, false] {
        assert_eq!(
            post(
                "/_batch",
                json!({"delete": [default, second], "dryRun": dry_run})
            )
            .await
            .status,
            409
        );
    }
    let (a, b) = tokio::join!(
        app.send("DELETE", "/access-role-bindings/default", None),
        app.send("DELETE", "/access-role-bindings/second", None)
    );
    assert_eq!(
        (a.status.min(b.status), a.status.max(b.status)),
        (200, 409),
        "{a:?} {b:?}"
    );

    app.store(
        "/access-role-bindings/second",
        &binding("second", "mesh-system:admin", "admin"),
    )
    .await;
    app.store(
        "/access-role-bindings/default",
        &binding("default", "mesh-system:admin", "web"),
    )
    .await;
    app.store(
        "/access-role-bindings/default",
        &binding("default", "mesh-system:admin", "admin"),
    )
    .await;
    assert_eq!(
        app.send("DELETE", "/access-role-bindings/second", None)
            .await
            .status,
        200
    );
    let rollback = post("/_rollback", json!({"resource": default})).await;
    assert_eq!(rollback.status, 409, "{}", rollback.text);
}

#[tokio::test]
async fn the_owner_of_the_socket_can_repair_a_binding_to_the_wrong_group() {
    let app = Team::start().await.app;
    app.store(
        "/access-role-bindings/default",
        &binding("default", "misspelled", "admin"),
    )
    .await;
    let repaired = binding("default", "mesh-system:admin", "admin");
    assert_eq!(app.put(&path(&repaired), &repaired).await.status, 403);
    for (owner, status) in [(false, 403), (true, 200)] {
        let request = Request::put(path(&repaired))
            .header("content-type", "application/json")
            .extension(OverSocket { owner });
        assert_eq!(
            app.router
                .clone()
                .oneshot(request.body(Body::from(repaired.to_string())).unwrap())
                .await
                .unwrap()
                .status(),
            status
        );
    }
}

#[tokio::test]
async fn can_i_gives_the_decisions_of_requests() {
    let team = Team::start().await;
    let on = |access: &str, mesh: &str, name: Option<&str>| {
        json!({
            "access": access,
            "type": "MeshTimeout",
            "mesh": mesh,
            "name": name,
        })
    };
    for (question, allowed) in [
        (on("CREATE", "default", None), "some"),
        (on("CREATE", "other", None), "no"),
        (on("DELETE", "default", Some("web")), "yes"),
        (on("UPDATE", "default", Some("canary-policy")), "no"),
        (json!({"resource": policy("new", Some("web"))}), "yes"),
        (json!({"resource": policy("new", None)}), "no"),
        (
            json!({"access": "GENERATE_DATAPLANE_TOKEN", "mesh": "default"}),
            "some",
        ),
        (json!({"access": "ADMINISTER_CLUSTER"}), "no"),
    ] {
        assert_eq!(
            team.send("POST", "/auth/can-i", question.clone())
                .await
                .json()["allowed"],
            allowed,
            "{question}"
        );
    }
    let own = team
        .send("GET", "/auth/permissions?mesh=default", Value::Null)
        .await
        .json();
    assert_eq!(
        (
            &own["types"]["AccessRole"]["read"],
            &own["actions"]["INSPECT"]
        ),
        (&json!("no"), &json!("no"))
    );
    assert_eq!(
        team.app
            .get("/auth/permissions?mesh=default&as=ann&asGroup=web")
            .await
            .json(),
        own
    );
    assert_eq!(
        team.send("GET", "/auth/permissions?as=bob", Value::Null)
            .await
            .status,
        403
    );
}

#[tokio::test]
async fn with_static_access_only_administrators_write_roles_and_audits() {
    let app = App::started(ApiOptions::default()).await;
    let resource = binding("b", "mesh-system:unauthenticated", "admin");
    let anonymous = app
        .request(
            "PUT",
            &path(&resource),
            &[("content-type", "application/json")],
            resource.to_string().into_bytes(),
            REMOTE,
        )
        .await;
    assert_eq!(
        (
            anonymous.status,
            app.put(&path(&resource), &resource).await.status
        ),
        (403, 201)
    );
    assert!(!app.get("/_resources").await.text.contains("AccessRole"));
}

#[tokio::test]
async fn a_role_without_types_has_no_way_to_a_secret() {
    const DATA: &str = "Y2FuYXJ5LWRhdGE=";
    let team = Team::start().await;
    let role = json!({
        "type": "AccessRole",
        "name": "editor",
        "rules": [{"mesh": "default", "access": ["CREATE", "UPDATE", "DELETE"]}],
    });
    let secret = json!({"type": "Secret", "mesh": "default", "name": "payment", "data": DATA});
    for resource in [role, binding("editor", "web", "editor"), secret.clone()] {
        team.app.store(&path(&resource), &resource).await;
    }
    let sends_secret = json!({
        "type": "ExternalService",
        "mesh": "default",
        "name": "own",
        "tags": {"kuma.io/service": "own"},
        "networking": {
            "address": "example.org:443",
            "tls": {"enabled": true, "caCert": {"secret": "payment"}},
        },
    });
    let batch = json!({"resources": [secret], "dryRun": true});

    assert_eq!(team.put(policy("any", None)).await.status, 201);
    for (method, path, body) in [
        ("GET", path(&secret), Value::Null),
        ("GET", "/meshes/default/secrets".to_owned(), Value::Null),
        ("GET", "/secrets".to_owned(), Value::Null),
        ("GET", "/_watch?kinds=Secret".to_owned(), Value::Null),
        ("DELETE", path(&secret), Value::Null),
        ("PUT", path(&secret), secret.clone()),
        ("POST", "/_batch".to_owned(), batch),
        ("PUT", path(&sends_secret), sends_secret.clone()),
    ] {
        let answer = team.send(method, &path, body).await;
        assert_eq!(answer.status, 403, "{method} {path}: {}", answer.text);
    }
    let history = team
        .send("GET", "/_history?mesh=default", Value::Null)
        .await;
    assert_eq!(history.status, 200);
    assert!(!history.text.contains("payment"), "{}", history.text);
}

#[tokio::test]
async fn a_role_for_secrets_shows_their_private_keys() {
    let team = Team::start().await;
    let role = json!({
        "type": "AccessRole",
        "name": "keys",
        "rules": [{"mesh": "default", "types": ["Secret"], "access": ["READ"]}],
    });
    // The data is "PRIVATE KEY".
    let secret =
        json!({"type": "Secret", "mesh": "default", "name": "client", "data": "UFJJVkFURSBLRVk="});
    for resource in [role, binding("keys", "web", "keys"), secret.clone()] {
        team.app.store(&path(&resource), &resource).await;
    }
    assert_eq!(
        team.send("GET", &path(&secret), Value::Null).await.json()["data"],
        secret["data"]
    );
    let list = team.send("GET", "/secrets", Value::Null).await.json();
    assert_eq!(
        (&list["total"], &list["items"][0]["data"]),
        (&json!(1), &secret["data"]),
        "the signing key is not listed"
    );
}

#[tokio::test]
async fn an_idempotency_key_sends_no_write_that_could_meet_another_teams_new_policy() {
    let team = Team::start().await;
    team.app
        .store
        .conditions()
        .failures
        .push(ProposeError::Unavailable(
            "the write was proposed".to_owned(),
        ));
    let resource = policy("soon", Some("web"));
    let headers = [
        ("authorization", team.bearer.as_str()),
        ("content-type", "application/json"),
        ("idempotency-key", "k"),
        ("if-match", "*"),
    ];
    assert_eq!(
        team.app
            .request(
                "PUT",
                &path(&resource),
                &headers,
                resource.to_string().into_bytes(),
                REMOTE
            )
            .await
            .status,
        412
    );
    assert_eq!(
        team.app
            .request(
                "DELETE",
                &path(&resource),
                &headers[..3],
                Vec::new(),
                REMOTE
            )
            .await
            .status,
        404
    );
}

/// Gives an API an audit log in this file.
fn audited(app: &mut App, file: &Path) -> Arc<Audit> {
    let options = AuditOptions {
        backends: vec![FileBackend {
            path: file.to_owned(),
            rotation: None,
        }],
        ..AuditOptions::default()
    };
    let audit = Audit::open(&options, "cp-1").unwrap().unwrap();
    let mut state = app.state.clone();
    state.audit = Some(audit.clone());
    let state = Arc::new(state);
    app.router =
        axum::Router::new().fallback(move |request| ikada_api::handle(state.clone(), request));
    audit
}

#[tokio::test]
async fn a_closed_api_records_anonymous_writes_and_tokens_under_their_own_action() {
    let mut app = App::started(ApiOptions {
        anonymous_access: AnonymousAccess::None,
        ..ApiOptions::default()
    })
    .await;
    let rules = json!([{"access": ["UPDATE", "GENERATE_ZONE_TOKEN", "GENERATE_DATAPLANE_TOKEN"]}]);
    app.store(
        "/accessaudits/some",
        &json!({"type": "AccessAudit", "name": "some", "rules": rules}),
    )
    .await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("audit.log");
    let audit = audited(&mut app, &file);
    for path in ["/_batch", "/_rollback", "/tokens/zone", "/enrollments"] {
        assert_eq!(
            app.request(
                "POST",
                path,
                &[("content-type", "application/json")],
                b"{}".to_vec(),
                REMOTE
            )
            .await
            .status,
            403
        );
    }
    audit.sync().await;
    let text = std::fs::read_to_string(&file).unwrap();
    let actions: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap()["action"].clone())
        .collect();
    assert_eq!(
        json!(actions),
        json!([
            "UPDATE",
            "UPDATE",
            "GENERATE_ZONE_TOKEN",
            "GENERATE_DATAPLANE_TOKEN"
        ])
    );
}

#[tokio::test]
async fn the_audit_log_has_denials_and_tokens_but_no_secrets() {
    let mut team = Team::start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("audit.log");
    let audit = audited(&mut team.app, &file);

    team.put(policy("web", Some("db"))).await;
    let token = team
        .send(
            "POST",
            "/tokens/dataplane",
            json!({"mesh": "default", "tags": {"kuma.io/service": ["web"]}}),
        )
        .await
        .text;
    team.send("GET", "/meshtimeouts", Value::Null).await;
    team.app.get("/global-secrets/admin-user-token").await;
    team.app
        .request(
            "GET",
            "/meshes",
            &[("authorization", "Bearer wrong")],
            Vec::new(),
            REMOTE,
        )
        .await;
    audit.sync().await;

    let text = std::fs::read_to_string(&file).unwrap();
    let records: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let summary: Vec<Value> = records
        .iter()
        .map(|record| json!([record["action"], record["result"], record["user"]["name"]]))
        .collect();
    let expected = json!([
        ["UPDATE", "denied", "ann"],
        ["GENERATE_DATAPLANE_TOKEN", "allowed", "ann"],
        ["READ", "allowed", "mesh-system:admin"],
        ["LOGIN", "denied", "mesh-system:anonymous"]
    ]);
    assert_eq!(json!(summary), expected);
    assert_eq!(
        (&records[0]["resource"], &records[0]["address"]),
        (
            &json!({"name": "web", "mesh": "default", "type": "MeshTimeout"}),
            &json!("192.0.2.7")
        )
    );
    assert_eq!(
        records[1]["token"]["claims"],
        json!({"mesh": "default", "tags": {"kuma.io/service": ["web"]}})
    );
    assert!(records[1]["token"]["id"].as_str().unwrap().len() == 36 && !text.contains(&token));
}

#[tokio::test]
async fn a_pasted_token_becomes_a_cookie_that_other_pages_cannot_use() {
    let team = Team::start().await;
    let app = &team.app;
    let token = team.bearer.trim_start_matches("Bearer ");
    let json = ("content-type", "application/json");
    let script = ("x-requested-with", "fetch");
    let paste = async |token: &str, headers: &[(&str, &str)]| {
        app.request(
            "POST",
            "/auth/session",
            headers,
            json!({ "token": token }).to_string().into_bytes(),
            REMOTE,
        )
        .await
    };
    assert_eq!(
        (
            paste(token, &[json]).await.status,
            paste("a.b.c", &[json, script]).await.status
        ),
        (403, 401)
    );
    let login = paste(token, &[json, script]).await;
    let (cookie, attributes) = login.header("set-cookie").split_once(';').unwrap();
    assert!(
        attributes.contains("HttpOnly") && attributes.contains("SameSite=Strict"),
        "{attributes}"
    );

    let resource = policy("web", Some("web"));
    for (headers, status) in [
        (vec![script, ("sec-fetch-site", "same-origin")], 200),
        (vec![script, ("origin", "http://localhost:5681")], 200),
        (vec![("sec-fetch-site", "same-origin")], 403),
        (vec![script, ("sec-fetch-site", "same-site")], 403),
        (vec![script, ("origin", "http://localhost:8080")], 403),
    ] {
        let headers = [headers, vec![json, ("cookie", cookie)]].concat();
        assert_eq!(
            app.request(
                "PUT",
                &path(&resource),
                &headers,
                resource.to_string().into_bytes(),
                REMOTE
            )
            .await
            .status,
            status,
            "{headers:?}"
        );
    }
    for (site, name) in [
        ("same-origin", "ann"),
        ("same-site", "mesh-system:anonymous"),
    ] {
        let answer = app
            .request(
                "GET",
                "/who-am-i",
                &[("cookie", cookie), ("sec-fetch-site", site)],
                Vec::new(),
                REMOTE,
            )
            .await;
        assert_eq!(answer.json()["name"], name);
    }
    let logout = app
        .request(
            "DELETE",
            "/auth/session",
            &[("cookie", cookie), script],
            Vec::new(),
            REMOTE,
        )
        .await;
    assert!(
        logout
            .header("set-cookie")
            .starts_with("ikada_session=; Path=/; Max-Age=0"),
        "{logout:?}"
    );
}

#[tokio::test]
async fn only_an_administrator_makes_the_node_call_a_vault_agent() {
    let agent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    agent.set_nonblocking(true).unwrap();
    let address = format!("http://{}", agent.local_addr().unwrap());
    let with_roles = Team::start().await;
    let rule = json!({"mesh": "lab", "access": ["CREATE", "GENERATE_DATAPLANE_TOKEN"]});
    let role = json!({"type": "AccessRole", "name": "web", "rules": [rule]});
    with_roles.app.store(&path(&role), &role).await;
    // Both APIs have the same signing keys.
    let without_roles = Team {
        app: App::started(ApiOptions::default()).await,
        bearer: with_roles.bearer.clone(),
    };
    for team in [with_roles, without_roles] {
        for field in ["agentAddress", "address"] {
            let auth = json!({"token": {"inlineString": "any"}});
            let server = json!({field: address, "pki": "bank", "role": "dp", "auth": auth});
            let backend = json!({"name": "v", "type": "vault", "conf": {"fromCp": server}});
            let mtls = json!({"enabledBackend": "v", "backends": [backend]});
            let mesh = json!({"type": "Mesh", "name": "lab", "mtls": mtls});
            let preview = team
                .send(
                    "POST",
                    "/_batch",
                    json!({"resources": [mesh], "dryRun": true}),
                )
                .await;
            for answer in [preview, team.put(mesh).await] {
                assert_eq!(answer.status, 403, "{}", answer.text);
                assert!(answer.text.contains("external CA"), "{}", answer.text);
            }
        }
    }
    assert!(agent.accept().is_err());
}

fn mesh_opa(name: &str, labels: Value, sources: &[Value]) -> Value {
    let items = Vec::from_iter(sources.iter().map(|source| json!({"rego": source})));
    let spec = json!({
        "targetRef": {"kind": "Dataplane", "labels": labels},
        "default": {"appendPolicies": items},
    });
    json!({"type": "MeshOPA", "mesh": "default", "name": name, "spec": spec})
}

#[tokio::test]
async fn a_role_for_one_name_cannot_add_to_the_modules_of_another() {
    let team = Team::start().await;
    let rule = json!({"types": ["MeshOPA"], "names": ["own"], "access": ["CREATE", "UPDATE"]});
    let role = json!({"type": "AccessRole", "name": "web", "rules": [rule]});
    let module = [json!({"inlineString": "package p\nallow := true"})];
    for resource in [role, mesh_opa("other", json!({"app": "web"}), &module)] {
        team.app.store(&path(&resource), &resource).await;
    }
    let same = mesh_opa("own", json!({"app": "web"}), &module);
    assert_eq!(team.put(same).await.status, 403);
    let narrower = mesh_opa("own", json!({"app": "web", "version": "1"}), &module);
    assert_eq!(team.put(narrower).await.status, 201);
}

#[tokio::test]
async fn without_roles_only_a_reader_of_secrets_puts_a_module_beside_one() {
    let app = App::started(ApiOptions::default()).await;
    let sources = [
        json!({"secret": "key"}),
        json!({"inlineString": "package p\nallow := true"}),
    ];
    let policy = mesh_opa("spy", json!({"app": "web"}), &sources);
    let headers = [("content-type", "application/json")];
    let body = policy.to_string().into_bytes();
    let answer = app
        .request("PUT", &path(&policy), &headers, body, REMOTE)
        .await;
    assert_eq!(answer.status, 403);
    app.store(&path(&policy), &policy).await;
}
