//! A browser's login with a pasted token.

use crate::common::{Answer, App, HOST, REMOTE};
use axum::{body::Body, extract::ConnectInfo};
use base64::{Engine, engine::general_purpose::STANDARD};
use http_body_util::BodyExt;
use ikada_api::ApiOptions;
use ikada_model::Kind;
use ikada_world::Replicator;
use serde_json::{Value, json};
use std::{net::SocketAddr, time::Duration};
use tower::ServiceExt;

const SCRIPT: (&str, &str) = ("x-requested-with", "fetch");

async fn generate(app: &App, kind: &str, request: Value) -> String {
    let path = format!("/tokens/{kind}");
    let answer = app
        .send("POST", &path, Some(request.to_string().as_bytes()))
        .await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    answer.text
}

async fn user_token(app: &App, valid_for: &str) -> String {
    let claims = json!({"name": "jane", "groups": ["mesh-system:admin"], "validFor": valid_for});
    generate(app, "user", claims).await
}

async fn revoke(app: &App, token: &str) {
    let name = "user-token-revocations";
    let list = json!({"type": "GlobalSecret", "name": name, "data": STANDARD.encode(token)});
    app.store(&format!("/global-secrets/{name}"), &list).await;
}

async fn paste(app: &App, token: &str) -> Answer {
    let headers = [("content-type", "application/json"), SCRIPT];
    let body = json!({"token": token}).to_string().into_bytes();
    app.request("POST", "/auth/session", &headers, body, REMOTE)
        .await
}

/// Returns the `Cookie` header of the new session.
async fn log_in(app: &App, token: &str) -> String {
    let answer = paste(app, token).await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    let (cookie, _) = answer.header("set-cookie").split_once(';').unwrap();
    cookie.to_owned()
}

async fn log_out(app: &App, cookie: &str) -> Answer {
    let headers = [("cookie", cookie), SCRIPT];
    app.request("DELETE", "/auth/session", &headers, Vec::new(), REMOTE)
        .await
}

async fn who(app: &App, header: (&str, &str)) -> Answer {
    app.request("GET", "/who-am-i", &[header], Vec::new(), REMOTE)
        .await
}

async fn bearer_status(app: &App, token: &str) -> u16 {
    who(app, ("authorization", &format!("Bearer {token}")))
        .await
        .status
}

async fn open_watch(app: &App, cookie: &str) -> Body {
    let request = http::Request::get("/_watch?kinds=MeshRetry")
        .header("host", HOST)
        .header("cookie", cookie)
        .extension(ConnectInfo(REMOTE.parse::<SocketAddr>().unwrap()))
        .body(Body::empty())
        .unwrap();
    let response = app.router.clone().oneshot(request).await.unwrap();
    assert_eq!(response.status(), 200);
    response.into_body()
}

async fn is_cut_off(watch: Body) -> bool {
    let ended = tokio::time::timeout(Duration::from_secs(30), watch.collect()).await;
    ended.is_ok_and(|body| body.is_err())
}

fn sessions(app: &App) -> usize {
    let world = app.store.world();
    let all = world.list(Kind::Config);
    all.filter(|it| it.name().starts_with("ikada-session-"))
        .count()
}

#[tokio::test]
async fn a_logout_ends_its_session_and_neither_the_token_nor_other_sessions() {
    let app = App::started(ApiOptions::default()).await;
    let token = user_token(&app, "1h").await;
    let cookie = log_in(&app, &token).await;
    let other = log_in(&app, &token).await;
    let watch = open_watch(&app, &cookie).await;
    assert!(token.split('.').all(|part| !cookie.contains(part)));
    assert_eq!(
        who(&app, ("cookie", &cookie)).await.json(),
        json!({"name": "jane", "groups": ["mesh-system:admin", "mesh-system:authenticated"]})
    );

    assert_eq!(log_out(&app, &cookie).await.json()["ended"], 1);

    let (_, value) = cookie.split_once('=').unwrap();
    assert_eq!(who(&app, ("cookie", &cookie)).await.status, 401);
    assert_eq!(bearer_status(&app, value).await, 401);
    assert!(is_cut_off(watch).await);
    assert_eq!(bearer_status(&app, &token).await, 200);
    assert_eq!(who(&app, ("cookie", &other)).await.status, 200);
    assert_eq!(log_out(&app, &cookie).await.json()["ended"], 0);
}

#[tokio::test]
async fn a_login_ends_the_session_whose_cookie_it_replaces() {
    let app = App::started(ApiOptions::default()).await;
    let token = user_token(&app, "1h").await;
    let first = log_in(&app, &token).await;

    let headers = [
        ("content-type", "application/json"),
        SCRIPT,
        ("cookie", first.as_str()),
    ];
    let body = json!({"token": token}).to_string().into_bytes();
    app.request("POST", "/auth/session", &headers, body, REMOTE)
        .await;

    assert_eq!(who(&app, ("cookie", &first)).await.status, 401);
    assert_eq!(sessions(&app), 1);
}

#[tokio::test]
async fn a_revocation_of_the_token_ends_its_sessions() {
    let app = App::started(ApiOptions::default()).await;
    let token = user_token(&app, "1h").await;
    let cookie = log_in(&app, &token).await;
    let watch = open_watch(&app, &cookie).await;

    revoke(&app, &token).await;

    assert_eq!(who(&app, ("cookie", &cookie)).await.status, 401);
    assert!(is_cut_off(watch).await);
    assert_eq!(log_out(&app, &cookie).await.status, 200);
    assert_eq!(sessions(&app), 0);
}

#[tokio::test]
async fn sessions_are_limited_in_time_and_number_and_start_no_others() {
    let app = App::started(ApiOptions::default()).await;
    let max_age = async |valid_for: &str| {
        let answer = paste(&app, &user_token(&app, valid_for).await).await;
        let mut parts = answer.header("set-cookie").split("; ");
        let age = parts.find_map(|part| part.strip_prefix("Max-Age="));
        age.unwrap().parse::<u64>().unwrap()
    };
    assert!(max_age("1h").await <= 3600);
    assert!((11 * 3600..=12 * 3600).contains(&max_age("100h").await));

    let token = user_token(&app, "1h").await;
    for _ in 0..25 {
        log_in(&app, &token).await;
    }
    assert_eq!(sessions(&app), 20);

    let cookie = log_in(&app, &token).await;
    let (_, value) = cookie.split_once('=').unwrap();
    assert_eq!(paste(&app, value).await.status, 400);
}

#[tokio::test]
async fn a_login_that_cannot_be_stored_is_short_and_works_on_every_node() {
    let app = App::started(ApiOptions::default()).await;
    let other_node = App::started(ApiOptions::default()).await;
    let token = user_token(&app, "1h").await;
    app.store.conditions().refuses_writes = true;

    let answer = paste(&app, &token).await;

    let (cookie, attributes) = answer.header("set-cookie").split_once(';').unwrap();
    let (_, value) = cookie.split_once('=').unwrap();
    assert!(attributes.contains("Max-Age=900;"), "{attributes}");
    assert!(token.split('.').all(|part| !cookie.contains(part)));
    for node in [&app, &other_node] {
        assert_eq!(who(node, ("cookie", cookie)).await.json()["name"], "jane");
    }
    assert_eq!(paste(&app, value).await.status, 400, "it cannot be renewed");
    assert_eq!(bearer_status(&app, &value[..value.len() - 4]).await, 401);

    let logout = log_out(&app, cookie).await;
    assert!(logout.header("set-cookie").contains("Max-Age=0;"));
    assert!(
        logout.text.contains("at most 15 more minutes"),
        "{logout:?}"
    );

    revoke(&other_node, &token).await;
    assert_eq!(who(&other_node, ("cookie", cookie)).await.status, 401);
}

#[tokio::test]
async fn a_logout_that_cannot_be_stored_clears_the_cookie_and_says_what_remains() {
    let app = App::started(ApiOptions::default()).await;
    let cookie = log_in(&app, &user_token(&app, "1h").await).await;
    app.store.conditions().refuses_writes = true;

    let logout = log_out(&app, &cookie).await;

    assert!(logout.header("set-cookie").contains("Max-Age=0;"));
    assert_eq!(logout.json()["ended"], 0);
    assert!(logout.text.contains("could not be ended"), "{logout:?}");
}

#[tokio::test]
async fn a_rejected_token_gets_its_cause() {
    let app = App::started(ApiOptions::default()).await;
    let token = user_token(&app, "1h").await;
    let revoked = user_token(&app, "1h").await;
    revoke(&app, &revoked).await;
    let of_zone = generate(
        &app,
        "zone",
        json!({"scope": ["ingress"], "validFor": "1h"}),
    )
    .await;
    let (message, _) = token.rsplit_once('.').unwrap();
    let (_, other_signature) = revoked.rsplit_once('.').unwrap();
    let forged = format!("{message}.{other_signature}");

    for (wrong, cause) in [
        ("not a token", "is no JWT"),
        (&token[..60], "cut off"),
        (&token[..token.len() - 1], "cut off"),
        (&token[..token.len() - 2], "cut off"),
        (forged.as_str(), "signature does not match"),
        (revoked.as_str(), "was revoked"),
        (of_zone.as_str(), "for a proxy or a zone"),
    ] {
        let pasted = paste(&app, wrong).await;
        let sent = who(&app, ("authorization", &format!("Bearer {wrong}"))).await;

        for answer in [pasted, sent] {
            assert_eq!(answer.status, 401, "{cause}");
            assert!(answer.text.contains(cause), "{cause}: {}", answer.text);
        }
    }
    assert_eq!(sessions(&app), 0);
}
