//! No user can take all of what a node has.

use crate::common::{App, HOST, LOCAL, REMOTE};
use async_trait::async_trait;
use axum::{body::Body, extract::ConnectInfo, response::Response};
use http::Request;
use ikada_api::{ApiOptions, EnvoyError, EnvoyQuestion, Envoys, RolloutSource, handle};
use ikada_api_types::batch::Rollout;
use ikada_model::Resource;
use serde_json::json;
use std::{future::pending, net::SocketAddr, sync::Arc};

/// Proxies that never answer, so that no watched write ends.
struct Silent;

#[async_trait]
impl Envoys for Silent {
    async fn ask(&self, _: &Resource, _: EnvoyQuestion) -> Result<Vec<u8>, EnvoyError> {
        pending().await
    }
}

#[async_trait]
impl RolloutSource for Silent {
    async fn rollout(&self, _: u64, _: Vec<String>) -> Rollout {
        pending().await
    }
}

#[derive(Clone, Copy)]
enum Who {
    Administrator,
    Anonymous,
    User(&'static str),
}

/// Opens streams until the node rejects one.
async fn fill(app: &App, method: &str, path: &str, who: Who) -> Vec<Response> {
    let mut token = None;
    if let Who::User(name) = who {
        let claims = json!({"name": name, "groups": ["team"], "validFor": "1h"}).to_string();
        token = Some(
            app.send("POST", "/tokens/user", Some(claims.as_bytes()))
                .await
                .text,
        );
    }
    let peer = if matches!(who, Who::Administrator) {
        LOCAL
    } else {
        REMOTE
    };
    let spec = json!({"rules": [{"default": {"idleTimeout": "1m"}}]});
    let policy = json!({"type": "MeshTimeout", "mesh": "default", "name": "t", "spec": spec});
    let write = json!({"batch": {"resources": [policy]}, "seconds": 3600});
    let mut open = Vec::new();
    while open.len() < 100 {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", HOST)
            .header("content-type", "application/json")
            .extension(ConnectInfo(peer.parse::<SocketAddr>().unwrap()));
        if let Some(token) = &token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(Body::from(write.to_string())).unwrap();
        let response = handle(Arc::new(app.state.clone()), request).await;
        if matches!(response.status().as_u16(), 429 | 503) {
            break;
        }
        assert_eq!(response.status(), 200);
        open.push(response);
    }
    open
}

#[tokio::test]
async fn users_share_the_watches_and_an_administrator_always_gets_one() {
    let shared = [
        (Who::User("eve"), 2),
        (Who::User("jane"), 2),
        (Who::Anonymous, 4),
        (Who::Administrator, 2),
    ];
    for callers in [&shared[..], &[(Who::Administrator, 8)]] {
        let options = ApiOptions {
            waiters: 8,
            ..ApiOptions::default()
        };
        let mut app = App::started(options).await;
        app.state = app.state.clone().with_envoys(Arc::new(Silent));
        app.state.rollouts = Some(Arc::new(Silent));
        let mut all = Vec::new();
        for (method, path) in [("POST", "/_batch/watch"), ("GET", "/_watch")] {
            for (who, share) in callers {
                let open = fill(&app, method, path, *who).await;
                assert_eq!(open.len(), *share, "{path}");
                all.push(open);
            }
        }
    }
}
