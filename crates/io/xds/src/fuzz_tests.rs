//! Whatever a client sends: the reader and the machine answer or refuse, with a status that says
//! why, and hold no more than they may.

use crate::{
    machine::{Machine, Variant},
    resource::{Interner, Resource},
    snapshot::SnapshotBuilder,
    stream::read_request,
    type_url::{CLUSTER, ENDPOINTS, LISTENER, ORDER, SECRET},
};
use bytes::Bytes;
use envoy_types::pb::{
    envoy::{
        config::core::v3::Node,
        service::discovery::v3::{DeltaDiscoveryRequest, DiscoveryRequest},
    },
    google::{
        protobuf::{Any, Struct, Value, value::Kind},
        rpc,
    },
};
use http_body::Frame;
use http_body_util::StreamBody;
use ikada_message::message;
use proptest::prelude::*;
use prost::Message;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::{Code, Status};

const LIMIT: usize = 2000;

fn frame(message: &[u8]) -> Vec<u8> {
    let mut out = vec![0];
    out.extend_from_slice(&u32::try_from(message.len()).unwrap().to_be_bytes());
    out.extend_from_slice(message);
    out
}

fn text() -> impl Strategy<Value = String> {
    prop_oneof![
        Just(String::new()),
        Just("*".to_owned()),
        "[a-e]".prop_map(String::from),
        ".{0,12}",
        Just("9999999999999999999999".to_owned())
    ]
}

fn url() -> impl Strategy<Value = String> {
    prop_oneof![8 => (0..ORDER.len()).prop_map(|i| ORDER[i].to_owned()), 1 => text()]
}

fn node() -> impl Strategy<Value = Option<Node>> {
    prop::option::of((text(), text()).prop_map(|(id, value)| {
        message!(Node {
            id,
            metadata: Some(message!(Struct {
                fields: [(
                    "a".to_owned(),
                    message!(Value {
                        kind: Some(Kind::StringValue(value)),
                    }),
                )]
                .into(),
            })),
        })
    }))
}

fn detail() -> impl Strategy<Value = Option<rpc::Status>> {
    prop::option::weighted(0.3, text()).prop_map(|m| {
        m.map(|message| {
            message!(rpc::Status {
                code: 3,
                message,
                details: vec![Any::default()],
            })
        })
    })
}

fn texts() -> impl Strategy<Value = Vec<String>> {
    prop::collection::vec(text(), 0..5)
}

/// A valid request of the delta variant.
fn delta() -> impl Strategy<Value = Vec<u8>> {
    (
        node(),
        url(),
        texts(),
        texts(),
        prop::collection::hash_map(text(), text(), 0..4),
        text(),
        detail(),
    )
        .prop_map(
            |(node, type_url, subscribe, unsubscribe, initial, nonce, error_detail)| {
                message!(DeltaDiscoveryRequest {
                    node,
                    type_url,
                    resource_names_subscribe: subscribe,
                    resource_names_unsubscribe: unsubscribe,
                    initial_resource_versions: initial,
                    response_nonce: if nonce.is_empty() { "1".into() } else { nonce },
                    error_detail,
                })
                .encode_to_vec()
            },
        )
}

/// A valid request of the other variant.
fn full() -> impl Strategy<Value = Vec<u8>> {
    (node(), url(), texts(), text(), text(), detail()).prop_map(
        |(node, type_url, resource_names, version_info, response_nonce, error_detail)| {
            message!(DiscoveryRequest {
                node,
                type_url,
                resource_names,
                version_info,
                response_nonce,
                error_detail,
            })
            .encode_to_vec()
        },
    )
}

/// What becomes of a message on its way.
#[derive(Debug, Clone)]
enum Fault {
    None,
    Flip(prop::sample::Index, u8),
    Cut(prop::sample::Index),
    Twice,
    Compressed,
    Length(u32),
    Noise(Vec<u8>),
}

fn fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        6 => Just(Fault::None),
        3 => (any::<prop::sample::Index>(), 1..=255u8).prop_map(|(i, b)| Fault::Flip(i, b)),
        1 => any::<prop::sample::Index>().prop_map(Fault::Cut),
        1 => Just(Fault::Twice),
        1 => Just(Fault::Compressed),
        1 => any::<u32>().prop_map(Fault::Length),
        1 => prop::collection::vec(any::<u8>(), 0..200).prop_map(Fault::Noise),
    ]
}

/// The bytes of a stream: messages with faults, some within the message and some in the framing.
fn stream(message: impl Strategy<Value = Vec<u8>> + 'static) -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec((message, fault()), 0..8).prop_map(|messages| {
        let mut out = Vec::new();
        for (mut m, fault) in messages {
            match fault {
                Fault::Flip(at, with) if !m.is_empty() => {
                    let at = at.index(m.len());
                    m[at] ^= with;
                    out.extend(frame(&m));
                }
                Fault::Cut(at) if !m.is_empty() => {
                    m.truncate(at.index(m.len()));
                    out.extend(frame(&m));
                }
                Fault::None | Fault::Flip(..) | Fault::Cut(_) => out.extend(frame(&m)),
                Fault::Twice => {
                    m.extend_from_within(..);
                    out.extend(frame(&m));
                }
                Fault::Compressed => {
                    let mut framed = frame(&m);
                    framed[0] = 1;
                    out.extend(framed);
                }
                Fault::Length(len) => {
                    let mut framed = frame(&m);
                    framed[1..5].copy_from_slice(&len.to_be_bytes());
                    out.extend(framed);
                }
                Fault::Noise(noise) => out.extend(noise),
            }
        }
        out
    })
}

fn machine(variant: Variant) -> Machine {
    let limits = crate::Options {
        max_names: 20,
        nack_backoff: Duration::from_secs(1),
        ..Default::default()
    };
    let table = Interner::default();
    let mut b = SnapshotBuilder::new(&table);
    for (url, name) in [
        (CLUSTER, "a"),
        (CLUSTER, "b"),
        (ENDPOINTS, "a"),
        (LISTENER, "c"),
        (SECRET, "d"),
    ] {
        b.insert(Resource {
            name: name.into(),
            type_url: url,
            version: 1,
            body: Bytes::from_static(b"\x12\x00"),
        });
    }
    let mut machine = Machine::new(variant, limits.into());
    machine.on_snapshot(Arc::new(b.build().unwrap()));
    machine
}

/// Reads a stream to its end as the task of a stream does. Gives the requests that were taken, or
/// why it was refused.
async fn read(variant: Variant, bytes: &[u8], piece: usize) -> Result<usize, Status> {
    let pieces: Vec<_> = bytes
        .chunks(piece)
        .map(|c| Ok::<_, !>(Frame::data(Bytes::copy_from_slice(c))))
        .collect();
    let mut requests = ikada_request_budget::grpc::Intake::new(Default::default(), LIMIT)
        .messages(StreamBody::new(tokio_stream::iter(pieces)));
    let mut machine = machine(variant);
    let mut now = Instant::now();
    let mut taken = 0;
    while let Some(message) = requests.message().await? {
        let (_, request) = read_request(variant, message)?;
        machine
            .on_request(request, now)
            .map_err(|refusal| Status::invalid_argument(refusal.to_string()))?;
        now += Duration::from_millis(300);
        while machine.next(now).is_some() {}
        taken += 1;
    }
    Ok(taken)
}

fn check(variant: Variant, bytes: &[u8], piece: usize) -> Result<(), TestCaseError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    if let Err(status) = runtime.block_on(read(variant, bytes, piece)) {
        let expected = matches!(
            status.code(),
            Code::InvalidArgument | Code::ResourceExhausted | Code::Unimplemented
        );
        prop_assert!(expected && !status.message().is_empty(), "{status:?}");
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]
    #[test]
    fn delta_requests(bytes in stream(delta()), piece in 1..300usize) {
        check(Variant::Delta, &bytes, piece)?;
    }
    #[test]
    fn full_requests(bytes in stream(full()), piece in 1..300usize) {
        check(Variant::StateOfTheWorld, &bytes, piece)?;
    }
    #[test]
    fn noise(bytes in prop::collection::vec(any::<u8>(), 0..3000), piece in 1..300usize) {
        check(Variant::Delta, &bytes, piece)?;
        check(Variant::StateOfTheWorld, &bytes, piece)?;
        check(Variant::Delta, &frame(bytes.get(..bytes.len().min(LIMIT)).unwrap()), piece)?;
    }
    /// However it arrives, the same is read.
    #[test]
    fn pieces_do_not_matter(messages in prop::collection::vec(delta(), 0..6), piece in 1..300usize) {
        let bytes: Vec<u8> = messages.iter().flat_map(|m| frame(m)).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let show = |r: Result<usize, Status>| r.map_err(|s| s.message().to_owned());
        let a = runtime.block_on(read(Variant::Delta, &bytes, piece));
        let b = runtime.block_on(read(Variant::Delta, &bytes, usize::MAX));
        prop_assert_eq!(show(a), show(b));
    }
}

#[test]
fn limits_are_named() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let said = |bytes: &[u8]| {
        let status = runtime
            .block_on(read(Variant::Delta, bytes, 7))
            .unwrap_err();
        (status.code(), status.message().to_owned())
    };
    assert_eq!(
        said(&[0, 0, 1, 0, 0]),
        (
            Code::ResourceExhausted,
            format!("the message has 65536 bytes, the limit is {LIMIT}")
        )
    );
    assert_eq!(said(&[1, 0, 0, 0, 0]).0, Code::Unimplemented);
    assert_eq!(
        said(&[0, 0, 0, 0, 9, 1]),
        (
            Code::InvalidArgument,
            "the stream ended within a message".into()
        )
    );
    assert_eq!(said(&frame(&[0xff])).0, Code::InvalidArgument);
}
