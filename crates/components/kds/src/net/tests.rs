//! Links of unfit and slow nodes.

use super::{
    Global, Options, ZoneTokens,
    activity::Activity,
    node::Node,
    run_zone,
    sending::{Caller, Sending},
    stream::{PROBE, RENEWED_TOKEN, Wire},
};
use crate::{
    insight::Insight, kuma::codec, proto::kuma::Response, protocol::Protocol, rules::Direction,
};
use http_body_util::{BodyExt, StreamBody};
use ikada_config_types::kds::Dialing;
use ikada_fake_store::FakeStore;
use ikada_health::zone::ZoneHealth;
use ikada_model::{Json, Key, Kind, Labels, Timestamp};
use ikada_world::{Command, Fitness, Op, Put, Replicator};
use ikada_zone_state::global_nodes;
use prost::Message;
use serde_json::json;
use std::{
    net::Ipv4Addr,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{
    io::AsyncReadExt,
    net::TcpListener,
    sync::{mpsc, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, body::Body};

const WAIT: Duration = Duration::from_secs(30);

pub(super) fn options(store: &Arc<FakeStore>) -> Options {
    Options {
        store: store.clone(),
        cluster: "cluster".to_owned(),
        incarnation: Arc::new(|| None),
        is_store_complete: Arc::new(|_| true),
        may_kuma_run: Arc::new(|| false),
        introduction: Default::default(),
        max_message: 1 << 20,
        max_stored: Arc::new(|| usize::MAX),
        load: Default::default(),
        patience: Duration::from_secs(60),
        skip_prefixes: Vec::new(),
        flush_interval: Duration::ZERO,
        subscription_limit: 1,
        observer: Arc::new(|_, _| ()),
        tracer: Default::default(),
        admin: None,
    }
}

fn stale() -> Fitness {
    Fitness {
        stale: Some("no quorum".into()),
        ..Fitness::default()
    }
}

fn doubtful() -> Fitness {
    Fitness {
        doubtful_clock: Some("a year ahead".into()),
        ..Fitness::default()
    }
}

async fn global(store: &Arc<FakeStore>, has_fit_peer: bool) -> Arc<Global> {
    let key = Key::new(Kind::Config, "", ikada_zone_state::CLUSTER_ID);
    let put = Put::new(key, Labels::new(), Json::from(json!({"config": "global"})));
    let command = Command {
        id: store.new_id(),
        ops: vec![Op::Put(put)],
    };
    store.propose(command).await.unwrap();

    let tokens = ZoneTokens {
        required: false,
        exemptions: Vec::new(),
        use_secrets: true,
        public_keys: Vec::new(),
        longest_renewal: None,
    };
    Global::new(
        options(store),
        watch::channel(tokens).1,
        Box::new(|_, _| ()),
        Box::new(move || has_fit_peer),
        Box::new(Default::default),
        CancellationToken::new(),
    )
}

/// Makes a call without messages, and returns the status with which the global ends it.
async fn call(global: Arc<Global>, path: &str) -> Status {
    let frames = futures::stream::pending::<Result<_, Status>>();
    let request = http::Request::post(path)
        .header("content-type", "application/grpc")
        .header("client-id", "east")
        .header(RENEWED_TOKEN, "wanted")
        .body(Body::new(StreamBody::new(frames)));

    let response = global
        .handle(request.unwrap(), Ipv4Addr::LOCALHOST.into())
        .await;
    let (head, body) = response.into_parts();
    let body = body.collect().await.unwrap();
    Status::from_header_map(body.trailers().unwrap_or(&head.headers)).unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_unfit_node_of_the_global_sends_its_zones_away_unless_no_other_is_fit() {
    let hung = Fitness {
        overdue_sync: Some("10 s".into()),
        ..Fitness::default()
    };
    let path = Protocol::Kuma.path(Direction::ToZone);
    for (fitness, has_fit_peer, leaves) in [
        (Fitness::default(), true, false),
        (stale(), false, true),
        (hung.clone(), true, true),
        (hung, false, false),
        (doubtful(), true, true),
        (doubtful(), false, false),
    ] {
        let store = FakeStore::new();
        let global = global(&store, has_fit_peer).await;
        let open = tokio::spawn(call(global.clone(), path));
        sleep(Duration::from_secs(1)).await;
        assert!(!open.is_finished());

        store.set_fitness(fitness.clone());
        let new = tokio::spawn(call(global, path));
        sleep(WAIT).await;
        for stream in [open, new] {
            assert_eq!(stream.is_finished(), leaves, "{fitness:?}");
            if leaves {
                assert_eq!(stream.await.unwrap().code(), Code::Unavailable);
            }
        }
    }
}

#[tokio::test]
async fn a_node_with_a_doubtful_clock_renews_no_token() {
    let store = FakeStore::new();
    let global = global(&store, false).await;
    store.set_fitness(doubtful());
    assert_eq!(call(global, PROBE).await.message(), "a year ahead");
}

#[tokio::test]
async fn a_stale_leader_of_a_zone_does_not_dial() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let store = FakeStore::new();
    store.set_fitness(stale());
    let dialing = Dialing {
        addresses: vec![format!("grpc://{}", listener.local_addr().unwrap())],
        ..Dialing::default()
    };
    let dialing = watch::channel(dialing).1;
    tokio::spawn(run_zone(
        options(&store),
        "east".into(),
        dialing,
        CancellationToken::new(),
    ));
    assert!(
        timeout(Duration::from_millis(300), listener.accept())
            .await
            .is_err()
    );

    store.set_fitness(Fitness::default());
    timeout(WAIT, listener.accept()).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_silent_learned_address_does_not_delay_the_configured_one() {
    let configured = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = |listener: &TcpListener| format!("grpcs://{}", listener.local_addr().unwrap());
    let ca = ikada_pki::server_ca("global", SystemTime::now()).unwrap();
    let mut dialing = Dialing::default();
    dialing.addresses.push(url(&configured));
    dialing.inherited.ca_pem = ca.cert_pem;

    let store = FakeStore::new();
    let learned = [url(&silent)].into();
    let ops = global_nodes::learn(&store.world(), &dialing.addresses, learned, "");
    let id = store.new_id();
    store.propose(Command { id, ops }).await.unwrap();

    let dialing = watch::channel(dialing).1;
    let stop = CancellationToken::new();
    tokio::spawn(run_zone(options(&store), "east".into(), dialing, stop));
    let first_attempt = timeout(WAIT, configured.accept()).await.unwrap().unwrap();
    let (mut waiting, _) = timeout(WAIT, silent.accept()).await.unwrap().unwrap();
    drop(first_attempt);

    let mut hello = Vec::new();
    tokio::select! {
        biased;
        _ = waiting.read_to_end(&mut hello) => panic!("the zone waited for the silent address"),
        second_attempt = configured.accept() => drop(second_attempt.unwrap()),
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_waits_for_a_global_that_commits_slowly() {
    let opened = async {
        sleep(Duration::from_secs(10)).await;
        Err(Status::aborted("the answer"))
    };
    let mut wire = Wire::new(
        Protocol::Ikada,
        Activity::default(),
        mpsc::channel(1).0,
        opened,
    );
    assert_eq!(wire.message().await.unwrap_err().0, "the answer");
}

/// A stream on which a Kuma global has subscribed to ZoneIngresses, and what it gets.
fn subscribed_wire(options: &Options) -> (Wire, mpsc::Receiver<bytes::Bytes>) {
    let subscription = json!({
        "node": {"id": "global"},
        "typeUrl": "ZoneIngress",
        "resourceNamesSubscribe": ["*"],
    });
    let message = codec::encode_request(&subscription).unwrap();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let framed = bytes::Bytes::from([&[0][..], &length[..], &message[..]].concat());
    let body = http_body_util::Full::new(framed).with_trailers(std::future::pending());
    let request = http::Request::post("/").header("content-type", "application/grpc");
    let accepted = options
        .intake()
        .accept(request.body(Body::new(body)).unwrap());
    let Ok(request) = accepted else {
        panic!("the stream was rejected")
    };

    let (tx, sent) = mpsc::channel(4);
    let opened = std::future::ready(Ok(request.into_body()));
    (
        Wire::new(Protocol::Kuma, Activity::default(), tx, opened),
        sent,
    )
}

#[tokio::test]
async fn a_zone_learns_kumas_release_at_once_and_answers_when_its_store_is_complete() {
    let store = FakeStore::new();
    let options = Options {
        is_store_complete: Arc::new(|world| world.list(Kind::ZoneIngress).count() > 0),
        ..options(&store)
    };
    let (wire, mut sent) = subscribed_wire(&options);
    let node = Node::new(options, Direction::ToGlobal, "east");
    let sending = Sending::new(&node, "east", Protocol::Kuma, Caller::default());

    let first_response = async {
        sending
            .is_peer_supported()
            .wait_for(|it| *it)
            .await
            .unwrap();
        assert!(timeout(Duration::from_secs(1), sent.recv()).await.is_err());

        let key = Key::new(Kind::ZoneIngress, "", "ingress");
        let spec = json!({"networking": {"address": "192.0.2.1", "port": 10001}});
        let ops = vec![Op::Put(Put::new(key, Labels::new(), Json::from(spec)))];
        let id = store.new_id();
        store.propose(Command { id, ops }).await.unwrap();
        Response::decode(sent.recv().await.unwrap()).unwrap()
    };
    let response = tokio::select! {
        ended = sending.run(wire) => panic!("{ended:?}"),
        response = timeout(WAIT, first_response) => response.unwrap(),
    };

    assert_eq!(response.resources.len(), 1);
}

#[tokio::test]
async fn a_zone_that_reconnects_without_syncing_stays_disconnected_and_its_stalls_add_up() {
    let store = FakeStore::new();
    let node = Node::new(options(&store), Direction::ToZone, "");
    let at = |second: u64| Timestamp::from_millis(second * 1000);

    for (id, second) in [("a", 10), ("b", 20), ("c", 30)] {
        let stall = |insight: &mut Insight| {
            insight.begin_first_sync(id, at(second));
            insight.subscribe(json!({"id": id, "connectTime": at(second)}), 1);
            insight.note_stall(id, true);
            // A replaced connection speaks for no other.
            insight.end_first_sync("replaced");
        };
        node.edit_insight("east", true, stall).await.unwrap();
    }

    let world = store.world();
    let health = ZoneHealth::of(&world, "east");
    assert!(ikada_zone_state::zone_online(&world, "east"));
    assert!(!health.is_connected);
    assert_eq!(health.disconnected_at, Some(at(10)));
    assert!(health.connection.lost_messages().unwrap().starts_with("3 "));

    let sync = |insight: &mut Insight| insight.end_first_sync("c");
    node.edit_insight("east", true, sync).await.unwrap();
    assert!(ZoneHealth::of(&store.world(), "east").is_connected);
}
