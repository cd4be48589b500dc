//! Calls every row of the table of endpoints, so that a new endpoint is covered without a test of
//! its own.
//!
//! A closed API must refuse anonymous callers and users without roles, and no response may show a
//! key to a caller who may not read secrets. A new endpoint that takes its subjects from its body
//! needs an example here.

use crate::common::{App, HOST, REMOTE, yaml};
use async_trait::async_trait;
use axum::{body::Body, extract::ConnectInfo};
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{Method, Request};
use http_body_util::BodyExt;
use ikada_access::rbac::Rbac;
use ikada_api::{
    ApiOptions, ConfigInspector, EnvoyError, EnvoyQuestion, Envoys, InspectError, Permission,
    auth::{Action, AnonymousAccess, StaticAccess},
    endpoint::{Endpoint, Values},
    endpoints,
};
use ikada_model::{Kind, Kri, Resource};
use ikada_world::Replicator;
use serde_json::{Value, json};
use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};
use tower::ServiceExt;

/// The endpoints that anybody may call, also when the API is closed.
const OPEN: &[&str] = &[
    "/",
    "/auth",
    "/auth/callback",
    "/auth/login",
    "/auth/session",
    "/who-am-i",
];
/// The endpoints that every user may call. They describe the API or the caller's own rights.
const FOR_EVERY_USER: &[&str] = &[
    "/_resources",
    "/_schemas/{kind}",
    "/auth/can-i",
    "/auth/permissions",
    "/openapi.json",
    "/policies",
];

/// Stands for the proxies of a node. Whatever it is asked, it answers with a key.
struct Leaky;

fn with_key() -> Value {
    json!({"xds": {"secret": {"tlsCertificate": {"privateKey": {"inlineString": "hunter2"}}}}})
}

#[async_trait]
impl ConfigInspector for Leaky {
    async fn config(&self, _: &str, _: &str, _: bool, _: bool) -> Result<Value, InspectError> {
        Ok(with_key())
    }
}

#[async_trait]
impl Envoys for Leaky {
    async fn ask(&self, _: &Resource, question: EnvoyQuestion) -> Result<Vec<u8>, EnvoyError> {
        Ok(if question.json {
            with_key().to_string().into_bytes()
        } else {
            b"server.live: 1".to_vec()
        })
    }
}

async fn start(options: ApiOptions) -> App {
    let defaults = App::started(options.clone()).await;
    let app = App::of(options, |mut state| {
        state.inspector = Arc::new(Leaky);
        state.with_envoys(Arc::new(Leaky))
    });
    let keys = defaults
        .store
        .world()
        .list(Kind::GlobalSecret)
        .cloned()
        .collect::<Vec<_>>();
    app.store.apply(
        keys.iter()
            .map(|r| {
                ikada_world::Op::Put(ikada_world::Put::new(
                    r.key.clone(),
                    Default::default(),
                    r.spec.clone(),
                ))
            })
            .collect(),
    );
    if let Some(rbac) = &app.state.options.rbac {
        app.store.apply(rbac.defaults(&app.store.world()));
    }
    for resource in yaml(include_str!("walk.yaml")) {
        let kind = Kind::by_name(resource["type"].as_str().unwrap()).unwrap();
        let mesh = if kind.is_mesh_scoped() {
            "/meshes/default"
        } else {
            ""
        };
        app.store(
            &format!(
                "{mesh}/{}/{}",
                kind.descriptor().path,
                resource["name"].as_str().unwrap()
            ),
            &resource,
        )
        .await;
    }
    app
}

async fn token(app: &App, group: &str) -> String {
    let claims = json!({"name": "ann", "groups": [group], "validFor": "1h"});
    let answer = app
        .send("POST", "/tokens/user", Some(claims.to_string().as_bytes()))
        .await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    answer.text
}

/// A request that gets as far as the endpoint's permission.
struct Probe {
    row: &'static Endpoint,
    uri: String,
    body: Value,
}

/// A valid body, for the endpoints that take the subjects of their permission from it.
fn body(row: &Endpoint, kind: Option<Kind>) -> Value {
    let stored = |kind: Kind| {
        yaml(include_str!("walk.yaml"))
            .into_iter()
            .find(|resource| resource["type"] == kind.name())
    };
    let changed_patch = || {
        let mut patch = stored(Kind::MeshProxyPatch).unwrap();
        patch["spec"]["default"]["appendModifications"] =
            json!([{"cluster": {"operation": "Remove", "match": {"name": "other"}}}]);
        patch
    };
    match row.path {
        _ if row.method == Method::PUT => kind.and_then(stored).unwrap_or_else(|| json!({})),
        "/_batch" => json!({"resources": [changed_patch()], "dryRun": true}),
        "/_preview" => json!({"batch": {"resources": [changed_patch()]}, "proxy": "web"}),
        "/_rollback" => {
            json!({
                "resource": {"type": "MeshProxyPatch", "mesh": "default", "name": "web"},
                "dryRun": true,
            })
        }
        "/enrollments" => json!({"name": "web", "port": 80}),
        "/tokens/zone" => json!({"zone": "west", "scope": ["cp"]}),
        _ => json!({}),
    }
}

/// One probe for each kind of each row, and one more for each choice of a parameter that changes
/// the form of the answer. Reads come first.
fn probes(app: &App) -> Vec<Probe> {
    let world = app.store.world();
    let kri = |kind: Kind, section: &str| {
        Kri::of(world.find(kind, "default", "web").unwrap())
            .with_section(section)
            .to_string()
    };
    let mut all = Vec::new();
    for row in endpoints::all() {
        let kinds: Vec<Option<Kind>> = if row.path.contains("{kind}") {
            row.served_kinds().into_iter().map(Some).collect()
        } else {
            vec![None]
        };
        for kind in kinds {
            let value = |segment: &str| match segment {
                "{mesh}" => "default".to_owned(),
                "{kind}" => kind.unwrap().descriptor().path.to_owned(),
                "{name}" if matches!(kind, Some(Kind::Mesh | Kind::MeshInsight)) => {
                    "default".to_owned()
                }
                "{kri}" => kri(Kind::MeshProxyPatch, ""),
                "{inbound}" => kri(Kind::Dataplane, "80"),
                "{outbound}" => kri(Kind::MeshService, "80"),
                "{route}" => kri(Kind::MeshHTTPRoute, ""),
                _ => segment
                    .split_once('}')
                    .map_or_else(|| segment.to_owned(), |(_, suffix)| format!("web{suffix}")),
            };
            let path = row.path.split('/').map(value).collect::<Vec<_>>().join("/");
            let required: String = row
                .params
                .iter()
                .filter(|param| param.is_required)
                .map(|param| format!("{}=web&", param.name))
                .collect();
            let choices = row.params.iter().flat_map(|param| {
                let words: &[&str] = match param.values {
                    Values::Flag => &["true"],
                    Values::OneOf(words) if param.name != "gateway" => words,
                    _ => &[],
                };
                words
                    .iter()
                    .map(move |word| format!("{}={word}", param.name))
            });
            let body = if row.request.is_some() {
                body(row, kind)
            } else {
                Value::Null
            };
            all.extend(
                [String::new()]
                    .into_iter()
                    .chain(choices)
                    .map(|choice| Probe {
                        row,
                        uri: format!("{path}?{required}{choice}"),
                        body: body.clone(),
                    }),
            );
        }
    }
    all.sort_by_key(|probe| {
        (
            probe.row.method == Method::DELETE,
            probe.row.method != Method::GET,
        )
    });
    all
}

impl Probe {
    /// The status and the body. A watch is read until it has sent the current state.
    async fn send(&self, app: &App, token: Option<&str>) -> (u16, String) {
        let mut request = Request::builder()
            .method(&self.row.method)
            .uri(&self.uri)
            .header("host", HOST)
            .header("content-type", "application/json");
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let body = if self.body.is_null() {
            Body::empty()
        } else {
            Body::from(self.body.to_string())
        };
        let request = request
            .extension(ConnectInfo(REMOTE.parse::<SocketAddr>().unwrap()))
            .body(body)
            .unwrap();
        let (head, mut body) = app
            .router
            .clone()
            .oneshot(request)
            .await
            .unwrap()
            .into_parts();
        let mut text = String::new();
        while let Some(frame) = body.frame().await {
            text += &String::from_utf8_lossy(&frame.unwrap().into_data().unwrap_or_default());
            if text.contains("event: synced") {
                break;
            }
        }
        (head.status.as_u16(), text)
    }

    fn name(&self) -> String {
        format!("{} {}", self.row.method, self.uri)
    }
}

#[tokio::test]
async fn a_closed_api_refuses_anonymous_callers_and_users_without_the_permission() {
    let paths = |is_wanted: fn(&Endpoint) -> bool| {
        Vec::from_iter(
            endpoints::all()
                .filter(|row| is_wanted(row) && !row.id.is_empty())
                .map(|row| row.path)
                .collect::<BTreeSet<_>>(),
        )
    };
    assert_eq!(paths(|row| row.permission.is_open()), OPEN);
    assert_eq!(
        paths(|row| matches!(row.permission, Permission::Do(Action::Catalog))),
        FOR_EVERY_USER
    );

    let rbac = Some(Rbac {
        restrict_reads: true,
        ..Rbac::default()
    });
    let app = start(ApiOptions {
        rbac,
        anonymous_access: AnonymousAccess::None,
        ..ApiOptions::default()
    })
    .await;
    let stranger = token(&app, "strangers").await;
    let before = app.store.world().index();
    let mut wrong = Vec::new();
    for probe in probes(&app)
        .iter()
        .filter(|probe| !probe.row.permission.is_open())
    {
        let (status, text) = probe.send(&app, None).await;
        if status != 403 {
            wrong.push(format!(
                "{} answers an anonymous caller with {status}: {text}",
                probe.name()
            ));
        }
        if FOR_EVERY_USER.contains(&probe.row.path) {
            continue;
        }
        let (status, text) = probe.send(&app, Some(&stranger)).await;
        // A kind that cannot be written here is 405 for everybody, and hidden rows only give
        // errors.
        let is_refused = status == 403
            || (status == 405 && probe.row.method != Method::GET)
            || (probe.row.id.is_empty() && status >= 400);
        if !is_refused {
            wrong.push(format!(
                "{} answers a user without roles with {status} (if the request is invalid, extend \
                 `body`): {text}",
                probe.name()
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(
        app.store.world().index(),
        before,
        "a refused request has written something"
    );
}

#[tokio::test]
async fn no_response_shows_a_key_to_a_caller_who_may_not_read_secrets() {
    let everyone = || StaticAccess::default().view_stats;
    let access = StaticAccess {
        generate_dp_token: everyone(),
        generate_user_token: everyone(),
        generate_zone_token: everyone(),
        ..StaticAccess::default()
    };
    let app = start(ApiOptions {
        access: Arc::new(access),
        ..ApiOptions::default()
    })
    .await;
    let user = token(&app, "operators").await;
    let admin = token(&app, "mesh-system:admin").await;
    let world = app.store.world();
    let stored = world
        .list(Kind::Secret)
        .chain(world.list(Kind::GlobalSecret))
        .filter_map(|secret| secret.spec.value()["data"].as_str());
    let is_key = |data: &&str| {
        String::from_utf8_lossy(&STANDARD.decode(data).unwrap()).contains("PRIVATE KEY")
    };
    let mut secrets: Vec<&str> = stored.filter(is_key).collect();
    assert!(
        secrets.len() >= 3,
        "the keys of the CA and of tokens are among them"
    );
    secrets.extend(["hunter2", "aHVudGVyMg", "PRIVATE KEY-----"]);
    let has_secret = |text: &str| secrets.iter().any(|secret| text.contains(secret));

    let mut leaks = Vec::new();
    let mut shown_to_admin = BTreeSet::new();
    for probe in probes(&app) {
        if probe.row.method == Method::GET && has_secret(&probe.send(&app, Some(&admin)).await.1) {
            shown_to_admin.insert(probe.row.id);
        }
        let (status, text) = probe.send(&app, Some(&user)).await;
        if has_secret(&text) || status == 500 {
            leaks.push(format!("{} ({status}): {text}", probe.name()));
        }
    }
    assert!(leaks.is_empty(), "{}", leaks.join("\n"));
    // The same requests do reach the keys.
    for id in [
        "get{Kind}",
        "list{Kind}",
        "getByKri",
        "watch",
        "getRules",
        "getProxyPolicies",
        "getEffectiveConfig",
        "getProxyConfig",
        "getDataplaneConfigDump",
        "exportZone",
    ] {
        assert!(
            shown_to_admin.contains(id),
            "{id} is not among {shown_to_admin:?}"
        );
    }
}
