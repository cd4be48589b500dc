//! What callers may do and see: anonymous access, inline keys, and revoked tokens.

use crate::common::{App, HOST, REMOTE};
use axum::{body::Body, extract::ConnectInfo};
use base64::{Engine, engine::general_purpose::STANDARD};
use http_body_util::BodyExt;
use ikada_api::{ApiOptions, auth::AnonymousAccess};
use ikada_model::{Json, Key, Kind, Labels, Mode};
use ikada_world::{Op, Put};
use serde_json::{Value, json};
use std::{net::SocketAddr, time::Duration};
use tower::ServiceExt;

const JSON: (&str, &str) = ("content-type", "application/json");
const USER_LIST: &str = "/global-secrets/user-token-revocations";

async fn token(app: &App, kind: &str, request: Value) -> String {
    app.send(
        "POST",
        &format!("/tokens/{kind}"),
        Some(request.to_string().as_bytes()),
    )
    .await
    .text
}

async fn user_token(app: &App, group: &str) -> String {
    token(
        app,
        "user",
        json!({"name": "jane", "groups": [group], "validFor": "1h"}),
    )
    .await
}

fn list(name: &str, text: &str) -> Value {
    json!({"type": "GlobalSecret", "name": name, "data": STANDARD.encode(text)})
}

#[tokio::test]
async fn the_setting_limits_anonymous_callers_and_nobody_else() {
    for (access, may_read, may_write) in [
        (AnonymousAccess::Write, true, true),
        (AnonymousAccess::Read, true, false),
        (AnonymousAccess::None, false, false),
    ] {
        let app = App::started(ApiOptions {
            anonymous_access: access,
            ..ApiOptions::default()
        })
        .await;
        let generator = json!({
            "type": "HostnameGenerator",
            "name": "g",
            "spec": {"template": "{{ .Name }}.example", "selector": {"meshService": {}}},
        });
        let generator = generator.to_string().into_bytes();
        let is_denied = async |method: &str, path: &str, headers: &[(&str, &str)]| {
            let answer = app
                .request(
                    method,
                    path,
                    &[headers, &[JSON]].concat(),
                    if method == "PUT" {
                        generator.clone()
                    } else {
                        Vec::new()
                    },
                    REMOTE,
                )
                .await;
            answer.status == 403 && answer.text.contains("apiServer.authn.anonymousAccess")
        };
        // Another scheme than Bearer proves nothing.
        for headers in [&[][..], &[("authorization", "Basic eDp5")]] {
            for path in [
                "/meshes",
                "/global-insight",
                "/config",
                "/policies",
                "/meshes/default/dataplanes/shown/_config",
                "/meshes/default/dataplanes/a/stats",
            ] {
                assert_eq!(
                    is_denied("GET", path, headers).await,
                    !may_read,
                    "{access:?} {path}"
                );
            }
            for (method, path) in [
                ("PUT", "/hostnamegenerators/g"),
                ("DELETE", "/hostnamegenerators/g"),
                ("POST", "/tokens/zone"),
            ] {
                assert_eq!(
                    is_denied(method, path, headers).await,
                    !may_write,
                    "{access:?} {method} {path}"
                );
            }
        }
        for path in ["/", "/who-am-i"] {
            assert_eq!(
                app.request("GET", path, &[], Vec::new(), REMOTE)
                    .await
                    .status,
                200,
                "{access:?} {path}"
            );
        }
        let bearer = format!("Bearer {}", user_token(&app, "ops").await);
        assert_eq!(
            app.request(
                "PUT",
                "/hostnamegenerators/g",
                &[("authorization", &bearer), JSON],
                generator.clone(),
                REMOTE
            )
            .await
            .status,
            201
        );
        assert_eq!(
            app.send("DELETE", "/hostnamegenerators/g", None)
                .await
                .status,
            200,
            "the local administrator"
        );
    }
}

#[tokio::test]
async fn secrets_of_a_patch_are_shown_only_to_callers_who_may_read_secrets() {
    let app = App::started(ApiOptions::default()).await;
    app.store(
        "/meshes/default",
        &json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}}),
    )
    .await;
    let put = |kind, name: &str, spec: Value| {
        Op::Put(Put::new(
            Key::new(kind, "default", name),
            Labels::new(),
            Json::from_value(&spec),
        ))
    };
    let add = |value: &str| json!({"cluster": {"operation": "Add", "value": value}});
    let values = [
        "privateKey: {inlineString: '-----BEGIN PRIVATE KEY----- hunter2'}",
        "password: {inline_string: hunter2}",
    ];
    app.store.apply(vec![
        put(
            Kind::Dataplane,
            "web",
            json!({
                "networking": {
                    "address": "10.0.0.1",
                    "inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}],
                },
            }),
        ),
        put(
            Kind::MeshProxyPatch,
            "tls",
            json!({
                "default": {"appendModifications": values.map(add)},
            }),
        ),
    ]);
    let user = format!("Bearer {}", user_token(&app, "ops").await);
    let admin = format!("Bearer {}", user_token(&app, "mesh-system:admin").await);
    for path in [
        "meshproxypatches",
        "meshproxypatches/tls",
        "dataplanes/web/_rules",
        "dataplanes/web/_policies",
        "dataplanes/web/rules",
    ] {
        for (headers, sees) in [
            (vec![], false),
            (vec![("authorization", &*user)], false),
            (vec![("authorization", &*admin)], true),
        ] {
            let answer = app
                .request(
                    "GET",
                    &format!("/meshes/default/{path}"),
                    &headers,
                    Vec::new(),
                    REMOTE,
                )
                .await;
            assert!(
                answer.json().is_object() && answer.status == 200,
                "{path}: {}",
                answer.text
            );
            assert_eq!(
                (
                    answer.text.contains("hunter2"),
                    answer.text.contains("hidden by")
                ),
                (sees, !sees),
                "{path}: {}",
                answer.text
            );
        }
    }
}

#[tokio::test]
async fn a_revocation_takes_effect_or_the_answer_says_why_not() {
    let app = App::started(ApiOptions::default()).await;
    let user = user_token(&app, "ops").await;
    let written = app
        .put(
            USER_LIST,
            &list("user-token-revocations", &format!("{user}, jane")),
        )
        .await;
    let warnings = written.json()["warnings"].to_string();
    assert!(
        warnings.contains("entry 1 revokes the token")
            && warnings.contains("entry 2 is not a UUID")
            && !warnings.contains(&user),
        "{warnings}"
    );
    assert_eq!(
        app.request(
            "GET",
            "/meshes",
            &[("authorization", &format!("Bearer {user}"))],
            Vec::new(),
            REMOTE
        )
        .await
        .status,
        401
    );

    let of_proxy = token(&app, "dataplane", json!({"mesh": "default"})).await;
    let wrong_list = app
        .put(USER_LIST, &list("user-token-revocations", &of_proxy))
        .await;
    assert!(
        wrong_list.status == 400
            && wrong_list
                .text
                .contains("dataplane-token-revocations-default"),
        "{}",
        wrong_list.text
    );
    for name in [
        "user-token-revocations",
        "dataplane-token-revocations",
        "dataplane-token-revocations-other",
    ] {
        let secret = json!({
            "type": "Secret",
            "mesh": "default",
            "name": name,
            "data": STANDARD.encode(&of_proxy),
        });
        let answer = app
            .put(&format!("/meshes/default/secrets/{name}"), &secret)
            .await;
        assert!(
            answer.status == 400 && answer.text.contains("revokes nothing"),
            "{name}: {}",
            answer.text
        );
    }
    for name in [
        "user-token-revocation",
        "zone-ingress-token-revocations",
        "revoked-tokens",
    ] {
        let misnamed = app
            .put(&format!("/global-secrets/{name}"), &list(name, ""))
            .await;
        assert!(
            misnamed.json()["warnings"]
                .to_string()
                .contains("revokes nothing"),
            "{}",
            misnamed.text
        );
    }
    let no_mesh = app
        .put(
            "/global-secrets/dataplane-token-revocations-typo",
            &list("dataplane-token-revocations-typo", ""),
        )
        .await;
    assert!(
        no_mesh.json()["warnings"][0]
            .as_str()
            .unwrap()
            .contains("there is no mesh"),
        "{}",
        no_mesh.text
    );
}

#[tokio::test]
async fn a_signing_key_that_does_not_work_gets_a_warning() {
    let pem = ikada_pki::token::generate_signing_key().unwrap();
    let named = "replaces no key";
    let valued = "no RSA private key";
    for (name, data, expected) in [
        ("user-token-signing-key-1", pem.as_str(), ""),
        ("user-token-signing-key-1", "no key", valued),
        ("user-token-signing-key-1", "", valued),
        ("user-token-signing-key-01", &pem, named),
        ("user-token-signing-key-new", &pem, named),
        ("user-token-signing-key1", &pem, named),
        ("user-signing-key-1", &pem, named),
    ] {
        let app = App::new(ApiOptions::default());
        let answer = app
            .put(&format!("/global-secrets/{name}"), &list(name, data))
            .await;
        let warning = answer.header("ikada-warning");
        assert!(
            answer.status == 201
                && warning.contains(expected)
                && warning.is_empty() == expected.is_empty(),
            "{name}: {warning}"
        );
        let bearer = format!("Bearer {}", user_token(&app, "ops").await.replace('\n', ""));
        let status = app
            .request(
                "GET",
                "/who-am-i",
                &[("authorization", &bearer)],
                Vec::new(),
                REMOTE,
            )
            .await
            .status;
        assert_eq!(status == 200, expected.is_empty(), "{name}");
    }
    let app = App::started(ApiOptions::default()).await;
    for (name, is_wrong) in [
        ("dataplane-token-signing-key-default-2", false),
        ("jwt-token-signing-key", false),
        ("user-service-signing-key", false),
        ("dataplane-token-signing-key-default", true),
        ("dataplane-token-signing-key-defualt-1", true),
        ("dataplane-token-signing-key-1", true),
        ("zone-token-signing-key-1", true),
    ] {
        let secret = json!({
            "type": "Secret",
            "mesh": "default",
            "name": name,
            "data": STANDARD.encode(&pem),
        });
        let answer = app
            .put(&format!("/meshes/default/secrets/{name}"), &secret)
            .await;
        assert_eq!(
            answer
                .header("ikada-warning")
                .starts_with(&format!("{name} {named}")),
            is_wrong,
            "{name}"
        );
    }
    for mode in [Mode::Global, Mode::Zone { federated: true }] {
        let app = App::new(ApiOptions {
            mode,
            ..ApiOptions::default()
        });
        let mut key = list("zone-token-signing-key-1", &pem);
        key["labels"] = json!({"kuma.io/origin": mode.as_str()});
        let answer = app
            .put("/global-secrets/zone-token-signing-key-1", &key)
            .await;
        assert_eq!(
            answer
                .header("ikada-warning")
                .contains("write the key on the global"),
            mode.is_federated(),
            "{}",
            answer.text
        );
    }
}

#[tokio::test]
async fn a_revocation_ends_watches_and_waiting_reads() {
    let app = App::started(ApiOptions::default()).await;
    let admin = user_token(&app, "mesh-system:admin").await;
    let open = |path: String| {
        let request = http::Request::get(path)
            .header("host", HOST)
            .header("authorization", format!("Bearer {admin}"));
        app.router.clone().oneshot(
            request
                .extension(ConnectInfo(REMOTE.parse::<SocketAddr>().unwrap()))
                .body(Body::empty())
                .unwrap(),
        )
    };
    let mut watch = open("/_watch?kinds=GlobalSecret".to_owned())
        .await
        .unwrap()
        .into_body();
    watch.frame().await.unwrap().unwrap();
    let revision = app
        .get("/global-secrets")
        .await
        .header("ikada-revision")
        .to_owned();
    let waiting = tokio::spawn(open(format!("/global-secrets?index={revision}")));
    while app.state.waiting() < 2 {
        tokio::task::yield_now().await;
    }
    app.store(USER_LIST, &list("user-token-revocations", &admin))
        .await;
    assert_eq!(waiting.await.unwrap().unwrap().status(), 401);
    assert!(
        tokio::time::timeout(Duration::from_secs(30), watch.frame())
            .await
            .unwrap()
            .unwrap()
            .is_err()
    );
}

#[tokio::test]
async fn a_signing_key_that_is_no_key_is_named_when_a_token_is_requested() {
    let app = App::started(ApiOptions::default()).await;
    let name = "dataplane-token-signing-key-default-2";
    let key = json!({"type": "Secret", "mesh": "default", "name": name, "data": "bm8="});
    app.store(&format!("/meshes/default/secrets/{name}"), &key)
        .await;
    let claims = json!({"mesh": "default", "validFor": "1h"}).to_string();
    let answer = app
        .send("POST", "/tokens/dataplane", Some(claims.as_bytes()))
        .await;
    assert_eq!(answer.status, 409);
    assert!(
        answer.text.contains("dataplane-token-signing-key-default"),
        "{}",
        answer.text
    );
}
