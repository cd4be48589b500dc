use super::*;
use crate::{cost::protobuf::tests::field, load::tests::FixedMemory};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use std::{io::Write, time::Duration};
use tonic::{Code, body::Body};

const LIMIT: usize = 4 << 20;

fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    [
        &[flag][..],
        &u32::try_from(message.len()).unwrap().to_be_bytes(),
        message,
    ]
    .concat()
}

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(message).unwrap();
    packed.finish().unwrap()
}

fn frames(
    bytes: &[u8],
    piece: usize,
) -> impl futures::Stream<Item = Result<Frame<Bytes>, Status>> + use<> {
    stream::iter(
        bytes
            .chunks(piece)
            .map(|piece| Ok(Frame::data(Bytes::copy_from_slice(piece))))
            .collect::<Vec<_>>(),
    )
}

fn intake(load: &Load) -> Intake {
    Intake::new(load.clone(), LIMIT).with_gzip()
}

/// A stream that stays open after these bytes.
fn stream_of(load: &Load, bytes: &[u8]) -> Messages<Body> {
    intake(load).messages(Body::new(StreamBody::new(
        frames(bytes, 16 << 10).chain(stream::pending()),
    )))
}

async fn error_of(bytes: &[u8]) -> Code {
    stream_of(&Load::default(), bytes)
        .message()
        .await
        .unwrap_err()
        .code()
}

/// Decodes to about 180 MiB, so the budget has room for two.
fn expensive() -> Vec<u8> {
    field(2, &b"\x1a\x00".repeat(720_000))
}

#[tokio::test]
async fn messages_are_the_same_however_they_arrive() {
    let messages = [
        Vec::new(),
        field(1, b"a"),
        field(1, &[b'x'; 9000]),
        field(1, &vec![b'y'; 300_000]),
    ];
    let bytes: Vec<u8> = messages
        .iter()
        .flat_map(|m| [framed(0, m), framed(1, &gzip(m))].concat())
        .collect();
    for piece in [3, 1000, usize::MAX] {
        let mut read = intake(&Load::default()).messages(StreamBody::new(frames(&bytes, piece)));
        for expected in messages.iter().flat_map(|m| [m, m]) {
            // A future that is dropped before it is done loses nothing.
            let message = match read.message().now_or_never() {
                Some(message) => message,
                None => read.message().await,
            };
            assert!(message.unwrap().unwrap() == *expected);
        }
        assert_eq!(read.message().await.unwrap(), None);
    }
}

#[tokio::test]
async fn too_large_in_any_form_is_resource_exhausted() {
    assert_eq!(error_of(&[0, 0, 0x40, 0, 1]).await, Code::ResourceExhausted);
    assert_eq!(
        error_of(&framed(1, &gzip(&vec![0; LIMIT + 1]))).await,
        Code::ResourceExhausted
    );
    let empty_items = field(2, &b"\x1a\x00".repeat(1_000_000));
    assert_eq!(
        error_of(&framed(0, &empty_items)).await,
        Code::ResourceExhausted
    );
    assert_eq!(
        error_of(&framed(1, &gzip(&empty_items))).await,
        Code::ResourceExhausted
    );
}

#[tokio::test]
async fn a_message_beyond_the_whole_budget_is_rejected_unless_it_has_resources_to_sync() {
    let small_node = Load::new(FixedMemory::of_mib(256, 200));
    for bytes in [framed(0, &expensive()), framed(1, &gzip(&expensive()))] {
        let read = async |intake: Intake| {
            let body = StreamBody::new(frames(&bytes, 16 << 10));
            let message = intake.messages(body).message().await;
            message.map(drop).map_err(|status| status.code())
        };

        assert_eq!(
            read(intake(&small_node).within_budget()).await,
            Err(Code::ResourceExhausted)
        );
        assert_eq!(read(intake(&small_node).with_resources()).await, Ok(()));
    }
}

#[tokio::test]
async fn a_gzip_trailer_that_understates_the_size_is_rejected() {
    let two_members = [gzip(&vec![0; 1 << 20]), gzip(b"x")].concat();
    assert_eq!(
        error_of(&framed(1, &two_members)).await,
        Code::InvalidArgument
    );
    assert_eq!(error_of(&framed(1, b"")).await, Code::InvalidArgument);
    assert_eq!(error_of(&framed(2, b"")).await, Code::Unimplemented);
}

#[tokio::test]
async fn streams_share_the_budget_until_their_messages_are_dropped() {
    let load = Load::default();
    let bytes = framed(1, &gzip(&expensive()));
    let first = stream_of(&load, &bytes)
        .message()
        .await
        .unwrap()
        .unwrap()
        .slice(..1);
    let _second = stream_of(&load, &framed(0, &expensive()))
        .message()
        .await
        .unwrap();
    let mut third = stream_of(&load, &bytes);
    assert!(
        tokio::time::timeout(Duration::from_millis(500), third.message())
            .await
            .is_err()
    );
    assert!(
        stream_of(&load, &framed(0, &field(1, &[b'x'; 60_000])))
            .message()
            .now_or_never()
            .is_some(),
        "an ordinary message does not wait"
    );
    drop(first);
    assert!(third.message().await.unwrap().unwrap() == expensive());
}

#[tokio::test(start_paused = true)]
async fn a_stalled_message_loses_its_room_only_when_another_needs_it() {
    let load = Load::default();
    let stall = || {
        let mut stalled = stream_of(&load, &[0, 0, 0x40, 0, 0]);
        tokio::spawn(async move { stalled.message().await.unwrap_err().code() })
    };
    let stalled: Vec<_> = (0..16).map(|_| stall()).collect();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(stalled.iter().all(|task| !task.is_finished()));
    assert!(
        stream_of(&load, &framed(0, &field(1, &vec![b'x'; 1 << 20])))
            .message()
            .await
            .is_ok()
    );
    assert_eq!(
        futures::future::select_all(stalled).await.0.unwrap(),
        Code::Unavailable
    );
}

#[tokio::test(start_paused = true)]
async fn callers_without_a_credential_send_one_small_message_and_take_turns() {
    let load = Load::default();
    let first = async |bytes: &[u8]| {
        stream_of(&load, bytes)
            .first_message(Err(Status::unauthenticated("no token")))
            .await
            .map_err(|e| e.code())
    };
    assert_eq!(
        first(&[0, 0, 0x10, 0, 0]).await,
        Err(Code::Unauthenticated),
        "a large message is not read"
    );
    assert_eq!(
        first(&framed(1, &gzip(b""))).await,
        Err(Code::Unauthenticated),
        "nothing is decompressed"
    );
    assert_eq!(first(&[0, 1, 0, 0, 0]).await, Err(Code::ResourceExhausted));
    let small = framed(0, b"\x0a\x00");
    let mut held = Vec::new();
    while let Ok(message) = first(&small).await {
        held.push(message);
        assert!(held.len() < 100);
    }
    assert!(
        stream_of(&load, &small).first_message(Ok(())).await.is_ok(),
        "an authenticated caller does not wait for them"
    );
    held.pop();
    assert!(first(&small).await.is_ok());
}

#[test]
fn headers_are_checked() {
    let check = |intake: &Intake, content_type: &str, encoding: &str| {
        let request = Request::builder()
            .header("content-type", content_type)
            .header("grpc-encoding", encoding)
            .body(())
            .unwrap();
        intake
            .accept(request)
            .err()
            .map(|rejection| (rejection.http_status.as_u16(), rejection.status.code()))
    };
    let plain = Intake::new(Load::default(), LIMIT);
    for good in [
        "application/grpc",
        "application/grpc+proto",
        "application/grpc;charset=utf-8",
    ] {
        assert_eq!(check(&plain, good, "identity"), None);
    }
    for bad in ["application/json", "application/grpc-web", ""] {
        assert_eq!(
            check(&plain, bad, "identity"),
            Some((415, Code::InvalidArgument))
        );
    }
    assert_eq!(
        check(&plain, "application/grpc", "gzip"),
        Some((200, Code::Unimplemented))
    );
    assert_eq!(
        check(&plain.clone().with_gzip(), "application/grpc", "gzip"),
        None
    );
    assert_eq!(
        check(&plain.with_gzip(), "application/grpc", "zstd"),
        Some((200, Code::Unimplemented))
    );
}

#[tokio::test]
async fn the_status_of_a_response_is_read_from_headers_or_trailers() {
    let intake = intake(&Load::default());
    let denied = || Status::permission_denied("no").into_http::<()>();
    assert_eq!(
        intake.response(denied()).err().unwrap().code(),
        Code::PermissionDenied
    );
    assert_eq!(
        intake
            .response(Response::builder().status(502).body(()).unwrap())
            .err()
            .unwrap()
            .code(),
        Code::Unavailable
    );
    let body = frames(&framed(0, b""), 5).chain(stream::iter([Ok(Frame::trailers(
        denied().headers().clone(),
    ))]));
    let mut messages = intake
        .response(Response::new(StreamBody::new(body)))
        .unwrap()
        .into_body();
    assert_eq!(messages.message().await.unwrap(), Some(Bytes::new()));
    let status = messages.message().await.unwrap_err();
    assert!(status.code() == Code::PermissionDenied && !is_transport_error(&status));
}

#[tokio::test]
async fn a_generated_service_gets_uncompressed_messages() {
    let bytes = [framed(1, &gzip(b"\x08\x01")), framed(0, b"")].concat();
    let body = intake(&Load::default())
        .messages(StreamBody::new(frames(&bytes, 7)))
        .into_body();
    assert_eq!(
        body.collect().await.unwrap().to_bytes(),
        [framed(0, b"\x08\x01"), framed(0, b"")].concat()
    );
}
