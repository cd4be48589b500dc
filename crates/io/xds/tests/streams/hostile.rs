//! Clients that send nonsense over a real connection, beside one that does not.

use crate::support::*;
use bytes::Bytes;
use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryRequest;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use ikada_message::message;
use ikada_xds::type_url::CLUSTER;
use prost::Message;

/// Numbers that look random and are the same in every run.
struct Numbers(u64);

impl Numbers {
    fn below(&mut self, n: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % n
    }
    fn bytes(&mut self, n: usize) -> Vec<u8> {
        (0..n)
            .map(|_| u8::try_from(self.below(256)).unwrap())
            .collect()
    }
}

fn framed(m: &impl Message) -> Vec<u8> {
    let body = m.encode_to_vec();
    [
        &[0][..],
        &u32::try_from(body.len()).unwrap().to_be_bytes(),
        &body,
    ]
    .concat()
}

/// The bytes of a stream: good messages, of which some bytes are changed or missing, or nothing but
/// noise.
fn nonsense(n: &mut Numbers, case: usize) -> Vec<u8> {
    let first = message!(DeltaDiscoveryRequest {
        node: node("m.bad"),
        type_url: CLUSTER.into(),
    });
    let more = message!(DeltaDiscoveryRequest {
        type_url: CLUSTER.into(),
        response_nonce: "1".into(),
        resource_names_subscribe: vec!["x".into()],
    });
    let mut bytes = framed(&first);
    (0..n.below(4)).for_each(|_| bytes.extend(framed(&more)));
    match case % 4 {
        0 => {
            let size = n.below(4000);
            bytes = n.bytes(size);
        }
        1 => bytes.truncate(n.below(bytes.len())),
        2 => {
            let size = n.below(300);
            bytes.extend(n.bytes(size));
        }
        _ => {
            for _ in 0..n.below(4) {
                let at = n.below(bytes.len());
                bytes[at] ^= u8::try_from(1 + n.below(255)).unwrap();
            }
        }
    }
    bytes
}

#[tokio::test]
async fn nonsense_is_answered_with_a_status_and_disturbs_nobody() {
    let (fake, address) = serve(ikada_xds::Options {
        max_request_bytes: 10_000,
        ..options()
    })
    .await;
    fake.publish(snapshot([resource(CLUSTER, "a", "a1")]));
    let mut good = DeltaClient::new(address, "m.good").await;
    good.subscribe(CLUSTER, &[]).await;
    assert_eq!(good.expect(CLUSTER).await.0, ["a"]);

    let tcp = tokio::net::TcpStream::connect(address).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tcp))
            .await
            .unwrap();
    tokio::spawn(connection);
    let mut n = Numbers(7);
    let mut ended = 0;
    let mut refused = 0;
    for case in 0..400 {
        let bytes = nonsense(&mut n, case);
        let size = 1 + n.below(500);
        let pieces: Vec<_> = bytes
            .chunks(size)
            .map(|c| Ok::<_, !>(Frame::data(Bytes::copy_from_slice(c))))
            .collect();
        let method = if n.below(2) == 0 {
            "DeltaAggregatedResources"
        } else {
            "StreamAggregatedResources"
        };
        let request = hyper::Request::post(format!("http://{address}{}/{method}", ikada_xds::PATH))
            .header("content-type", "application/grpc")
            .body(StreamBody::new(tokio_stream::iter(pieces)))
            .unwrap();
        let response = tokio::time::timeout(SOON, sender.send_request(request))
            .await
            .expect("no answer")
            .unwrap();
        assert_eq!(response.status(), 200);
        let body = tokio::time::timeout(SOON, response.into_body().collect())
            .await
            .expect("the stream does not end")
            .unwrap();
        let trailers = body.trailers().expect("no status");
        let status: i32 = trailers["grpc-status"].to_str().unwrap().parse().unwrap();
        match status {
            0 => ended += 1,
            // Invalid, too large, compressed, or a node that the source refuses.
            3 | 8 | 12 | 16 => {
                assert!(!trailers["grpc-message"].is_empty());
                refused += 1;
            }
            other => panic!("status {other}: {trailers:?}"),
        }
    }
    assert!(
        ended >= 10 && refused > 100,
        "{ended} ended, {refused} refused"
    );
    good.silence().await;
    fake.publish(snapshot([resource(CLUSTER, "a", "a2")]));
    assert_eq!(good.expect(CLUSTER).await.0, ["a"]);
}

#[tokio::test]
async fn other_methods_and_encodings_are_refused() {
    let (_, address) = serve(options()).await;
    let tcp = tokio::net::TcpStream::connect(address).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tcp))
            .await
            .unwrap();
    tokio::spawn(connection);
    for (path, encoding) in [
        ("/Other", "identity"),
        ("", "identity"),
        ("/DeltaAggregatedResources", "gzip"),
    ] {
        let request = hyper::Request::post(format!("http://{address}{}{path}", ikada_xds::PATH))
            .header("content-type", "application/grpc")
            .header("grpc-encoding", encoding)
            .body(http_body_util::Empty::<Bytes>::new())
            .unwrap();
        let body = sender
            .send_request(request)
            .await
            .unwrap()
            .into_body()
            .collect()
            .await
            .unwrap();
        assert_eq!(
            body.trailers().unwrap()["grpc-status"],
            "12",
            "{path} {encoding}"
        );
    }
}
