//! Every gRPC service applies the same limits, and checks the caller before it reads much.

use crate::support::streams;
use anyhow::Result;
use http_body_util::{BodyExt, Full};
use hyper::{Request, body::Bytes};
use ikada_harness::{Global, Node};
use prost::encoding::encode_varint;
use std::io::Write;
use tonic::{Code, Status};
use tower::ServiceExt;

pub const GRPC: (&str, &str) = ("content-type", "application/grpc");

pub fn framed(is_compressed: bool, message: &[u8]) -> Vec<u8> {
    [
        &[u8::from(is_compressed)][..],
        &u32::try_from(message.len()).unwrap().to_be_bytes(),
        message,
    ]
    .concat()
}

/// A message with this many empty items in a list of its first field.
fn empty_items(count: usize) -> Vec<u8> {
    let mut message = vec![0x0a];
    encode_varint(2 * count as u64, &mut message);
    message.extend(b"\x0a\x00".repeat(count));
    message
}

/// The HTTP status and the gRPC code of a call with this body.
pub async fn call(
    port: u16,
    path: &str,
    headers: &[(&str, &str)],
    body: Vec<u8>,
) -> Result<(u16, Code)> {
    let request = headers
        .iter()
        .fold(Request::post(path), |request, (name, value)| {
            request.header(*name, *value)
        });
    let request = request.body(tonic::body::Body::new(Full::new(Bytes::from(body))))?;
    let (head, body) = streams::connect(port)
        .await?
        .oneshot(request)
        .await?
        .into_parts();
    let status = match Status::from_header_map(&head.headers) {
        Some(status) => Some(status),
        None => body
            .collect()
            .await?
            .trailers()
            .and_then(Status::from_header_map),
    };
    Ok((
        head.status.as_u16(),
        status.map_or(Code::Unknown, |status| status.code()),
    ))
}

#[tokio::test]
async fn xds_and_hds_read_large_messages_only_with_a_token() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cp = Node::start(dir.path(), &[], &[]).await?;
    let token = cp.api.dataplane_token("default", "web").await?;
    let with_token = [GRPC, ("authorization", &token)];
    for path in [
        "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources",
        "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources",
        "/envoy.service.health.v3.HealthDiscoveryService/StreamHealthCheck",
    ] {
        assert_eq!(
            call(
                cp.ports.dp,
                path,
                &[("content-type", "application/json")],
                Vec::new()
            )
            .await?
            .0,
            415,
            "{path}"
        );
        assert_eq!(
            call(cp.ports.dp, path, &[GRPC], vec![0, 1, 0, 0, 0]).await?,
            (200, Code::ResourceExhausted),
            "{path}"
        );
        // Only the prefix is sent: the answer does not wait for the message.
        assert_eq!(
            call(cp.ports.dp, path, &[GRPC], vec![0, 0, 0x20, 0, 0]).await?,
            (200, Code::Unauthenticated),
            "{path}"
        );
        assert_eq!(
            call(
                cp.ports.dp,
                path,
                &with_token,
                framed(false, &empty_items(1_000_000))
            )
            .await?,
            (200, Code::ResourceExhausted),
            "{path}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn kds_rejects_messages_that_decode_to_too_much_in_both_protocols() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(
        dir.path(),
        &[("KUMA_MULTIZONE_GLOBAL_KDS_MAX_MSG_SIZE", "1000000")],
    )
    .await?;
    let token = global.token("east", "cp").await?;
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(&empty_items(400_000))?;
    let bomb = framed(true, &packed.finish()?);
    let headers = [
        GRPC,
        ("client-id", "east"),
        ("grpc-encoding", "gzip"),
        ("authorization", &token),
    ];
    for path in [
        "/ikada.sync.v1.ZoneSync/ZoneToGlobal",
        "/ikada.sync.v1.ZoneSync/GlobalToZone",
        "/kuma.mesh.v1alpha1.KDSSyncService/ZoneToGlobalSync",
        "/kuma.mesh.v1alpha1.KDSSyncService/GlobalToZoneSync",
        "/kuma.mesh.v1alpha1.GlobalKDSService/StreamStats",
        "/kuma.mesh.v1alpha1.GlobalKDSService/HealthCheck",
    ] {
        assert_eq!(
            call(
                global.kds_port,
                path,
                &[("content-type", "text/plain")],
                Vec::new()
            )
            .await?
            .0,
            415,
            "{path}"
        );
        assert_eq!(
            call(global.kds_port, path, &headers[..3], bomb.clone()).await?,
            (200, Code::Unauthenticated),
            "{path}"
        );
        for body in [bomb.clone(), vec![0, 0, 0x20, 0, 0]] {
            assert_eq!(
                call(global.kds_port, path, &headers, body).await?,
                (200, Code::ResourceExhausted),
                "{path}"
            );
        }
    }
    Ok(())
}
