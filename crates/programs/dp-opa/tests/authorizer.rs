//! The authorization service, as Envoy meets it on its socket.
#![cfg(target_os = "linux")]

use envoy_types::pb::envoy::service::auth::v3::{
    AttributeContext, CheckRequest, CheckResponse,
    attribute_context::{HttpRequest, Peer, Request},
};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ikada_dp_common::{dynamic::Source, grpc};
use ikada_dp_opa::Authorizer;
use ikada_message::message;
use ikada_model::kinds::mesh_opa::VERIFIED_HEADER;
use ikada_rego_evaluator as _;
use prost::Message;
use serde_json::json;
use std::{sync::Arc, time::Duration};
use tempfile::TempDir;
use tokio::net::{UnixListener, UnixStream};

const ONLY_ANN: &str = "package p\nallow if input.source_principal == \"ann\"";

/// An authorizer whose Envoy serves no modules.
struct Service {
    authorizer: Arc<Authorizer>,
    folder: TempDir,
}

impl Service {
    async fn with_module(module: &str) -> Service {
        let folder = TempDir::new().unwrap();
        let authorizer = Authorizer::new(Source {
            socket: folder.path().join("envoy"),
            interval: Duration::from_secs(1),
        });
        let listener = UnixListener::bind(folder.path().join("opa")).unwrap();
        tokio::spawn(authorizer.clone().run(listener));
        let service = Service { authorizer, folder };
        service.apply(module).await;
        service
    }

    async fn apply(&self, module: &str) {
        let document = json!({"modules": [{"text": module, "decides": true}]});
        self.authorizer
            .apply(document.to_string().into())
            .await
            .unwrap();
    }

    async fn delete_policy(&self) {
        self.authorizer.follow_envoy();
        assert!(self.authorizer.is_ready().await);
    }

    /// It is `None` if there is no decision.
    async fn allows(&self, principal: &str, verified: Option<&str>) -> Option<bool> {
        let stream = UnixStream::connect(self.folder.path().join("opa"))
            .await
            .unwrap();
        let handshake =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);

        let mut request =
            http::Request::post("http://opa/envoy.service.auth.v3.Authorization/Check");
        if let Some(verified) = verified {
            request = request.header(VERIFIED_HEADER, verified);
        }
        let body = Full::new(grpc::framed(&check_request(principal)));
        let response = sender.send_request(request.body(body).unwrap()).await;

        let frame = response.unwrap().collect().await.unwrap().to_bytes();
        let answer = CheckResponse::decode(frame.get(5..)?).unwrap();
        Some(answer.status.unwrap().code == 0)
    }
}

fn check_request(principal: &str) -> CheckRequest {
    let http = message!(HttpRequest {
        path: "/".to_owned(),
    });
    let attributes = message!(AttributeContext {
        source: Some(message!(Peer {
            principal: principal.to_owned(),
        })),
        request: Some(message!(Request {
            http: Some(http),
            time: None,
        })),
    });
    message!(CheckRequest {
        attributes: Some(attributes),
    })
}

async fn skip_time(seconds: u64) {
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn only_a_verified_principal_reaches_a_module() {
    let service = Service::with_module(ONLY_ANN).await;

    assert_eq!(service.allows("ann", None).await, Some(true));
    assert_eq!(service.allows("ann", Some("is-true")).await, Some(true));
    // An Envoy that lacks the attribute sends no value.
    for unverified in ["is-false", "is--", "is-"] {
        assert_eq!(service.allows("ann", Some(unverified)).await, Some(false));
    }
}

#[tokio::test]
async fn a_deleted_policy_decides_while_connections_drain() {
    let service = Service::with_module(ONLY_ANN).await;

    service.delete_policy().await;

    skip_time(60).await;
    assert_eq!(service.allows("ann", None).await, Some(true));
    assert_eq!(service.allows("bob", None).await, Some(false));
    skip_time(600).await;
    assert_eq!(service.allows("ann", None).await, None);
}

#[tokio::test]
async fn a_new_policy_replaces_a_deleted_one() {
    let service = Service::with_module(ONLY_ANN).await;
    service.delete_policy().await;

    service.apply("package p\nallow := false").await;

    assert_eq!(service.allows("ann", None).await, Some(false));
}
