//! A real zone or global, and a peer that opens its streams as Kuma does.

use crate::node::intake::{GRPC, call, framed};
use anyhow::Result;
use http_body_util::{BodyExt, StreamBody};
use hyper::{
    Request,
    body::{Bytes, Frame, Incoming},
    server::conn::http2,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ikada_harness::{Global, Node, WAIT_LIMIT, ctl, shows, wait_until};
use ikada_kds::{Direction, Item, Protocol, kuma::codec, proto::kuma::Response};
use ikada_model::{Json, Key, Kind, Labels};
use prost::Message;
use serde_json::json;
use std::path::Path;
use tokio::net::TcpListener;
use tokio_stream::StreamExt;
use tonic::{Code, Status, body::Body};

const REFUSAL: &str = "Ikada does not sync with Kuma 3";

/// The global has one Mesh without any field.
fn first_response(kind: Kind) -> Bytes {
    let mesh = Item {
        key: Key::new(Kind::Mesh, "", "shop"),
        labels: Labels::new(),
        spec: Json::from_value(&json!({})),
        status: None,
    };
    let mesh = (kind == Kind::Mesh).then(|| codec::encode_resource(&mesh).unwrap());
    let response = Response {
        resources: Vec::from_iter(mesh),
        type_url: kind.name().to_owned(),
        nonce: "1".to_owned(),
        ..Response::default()
    };
    response.encode_to_vec().into()
}

fn answer(version: &str, request: Request<Incoming>) -> hyper::Response<Body> {
    let path = request.uri().path();
    let messages: Vec<Bytes> = if path == Protocol::Kuma.path(Direction::ToZone) {
        Direction::ToZone.kinds().map(first_response).collect()
    } else if path == Protocol::Kuma.path(Direction::ToGlobal) {
        let node = json!({"metadata": {"version": {"kumaCp": {"version": version}}}});
        vec![codec::encode_request(&json!({"node": node})).unwrap()]
    } else {
        return Status::unimplemented("").into_http();
    };
    tokio::spawn(request.into_body().collect());
    let frames = tokio_stream::iter(messages)
        .map(|message| Ok::<_, Status>(Frame::data(Bytes::from(framed(false, &message)))))
        .chain(tokio_stream::pending());
    let response = hyper::Response::builder().header("content-type", "application/grpc");
    response.body(Body::new(StreamBody::new(frames))).unwrap()
}

async fn zone_under(dir: &Path, version: &'static str) -> Result<Node> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = format!("grpc://{}", listener.local_addr()?);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service =
                service_fn(move |request| std::future::ready(Ok::<_, !>(answer(version, request))));
            let server = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    });
    let env = [
        ("KUMA_MULTIZONE_ZONE_NAME", "east"),
        ("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", address.as_str()),
    ];
    Node::start(dir, &env, &[]).await
}

async fn check_reports(node: &Node, text: &str) -> Result<()> {
    wait_until(text, WAIT_LIMIT, || async {
        String::from_utf8_lossy(&ctl(Some(node), &["check"]).await.stdout).contains(text)
    })
    .await?;
    Ok(())
}

#[tokio::test]
async fn a_global_of_an_unknown_version_is_reported() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let zone = zone_under(dir.path(), "2.15.0").await?;
    shows(&zone, "/meshes", |all| all["items"][0]["name"] == "shop").await?;
    check_reports(&zone, "2.15.0").await
}

#[tokio::test]
async fn a_zone_refuses_a_global_of_kuma_3_and_says_why() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let zone = zone_under(dir.path(), "3.0.0").await?;
    let reason = format!("the global runs Kuma 3.0.0: {REFUSAL}");

    check_reports(&zone, &reason).await?;

    assert!(zone.process.output().contains(&reason));
    assert_eq!(zone.api.get("/meshes/shop").await?.status, 404);
    Ok(())
}

#[tokio::test]
async fn a_global_refuses_a_zone_of_kuma_3_and_says_why() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(dir.path(), &[]).await?;
    let token = global.token("east", "cp").await?;
    let mut headers = vec![GRPC, ("client-id", "east"), ("authorization", &token)];
    let version = json!({"kumaCp": {"version": "3.0.0"}});
    let node = json!({"id": "east", "metadata": {"version": version, "features": ["hash-suffix"]}});
    let subscription = codec::encode_request(&json!({"node": node, "typeUrl": "Mesh"}))?;

    let path = Protocol::Kuma.path(Direction::ToZone);
    let ended = call(
        global.kds_port,
        path,
        &headers,
        framed(false, &subscription),
    )
    .await?;
    assert_eq!(ended, (200, Code::Aborted));
    let reason = format!("the zone runs Kuma 3.0.0: {REFUSAL}");
    check_reports(&global.cp, &reason).await?;
    assert!(global.cp.process.output().contains(&reason));

    headers.push(("zone-version", "v3"));
    let path = Protocol::Kuma.path(Direction::ToGlobal);
    let ended = call(global.kds_port, path, &headers, Vec::new()).await?;
    assert_eq!(ended, (200, Code::FailedPrecondition));
    check_reports(&global.cp, &format!("was refused: {REFUSAL}")).await
}

#[tokio::test]
async fn a_zone_says_what_a_2_13_global_rejects() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let zone = zone_under(dir.path(), "2.13.10").await?;
    shows(&zone, "/meshes", |all| all["items"][0]["name"] == "shop").await?;
    let networking = json!({"address": "127.0.0.1", "inbound": [{"port": 80, "servicePort": 81}]});
    let proxy =
        json!({"type": "Dataplane", "mesh": "shop", "name": "cart", "networking": networking});
    zone.api.apply(&proxy).await?;
    check_reports(&zone, "without a service tag").await?;
    let file = dir.path().join("cart.json");
    let mut other = proxy.clone();
    other["name"] = "till".into();
    std::fs::write(&file, other.to_string())?;
    let applied = ctl(Some(&zone), &["apply", "-f", &file.to_string_lossy()]).await;
    let warnings = String::from_utf8_lossy(&applied.stderr);
    assert!(
        warnings.contains("the global runs Kuma 2.13"),
        "{applied:?}"
    );
    Ok(())
}
