//! A node records the stage of a sidecar, and nobody else can change it.

use super::*;
use ikada_message::message;
use ikada_model::{dataplane::JoinStage, labels::JOIN_STAGE};
use std::net::SocketAddr;

fn peer(port: u16) -> Option<SocketAddr> {
    Some(SocketAddr::from(([192, 0, 2, 1], port)))
}

async fn bench() -> Bench {
    let bench = Bench::new(Duration::from_secs(3600)).await;
    bench.mesh(rotating("1h")).await;
    bench
}

async fn connect(b: &Bench, sent: &Value, stage: Option<&str>) -> session::ProxySession {
    let metadata = json!({"dataplane.resource": sent.to_string()});
    let open = StreamOpen {
        peer: peer(4000),
        stage: stage.map(str::to_owned),
        ..b.opening("web", &metadata, false)
    };
    ProxySource(b.proxies.clone()).open(open).await.unwrap()
}

fn mesh_scope_features() -> envoy_types::pb::google::protobuf::Value {
    use envoy_types::pb::google::protobuf::{ListValue, Value, value::Kind};

    let name = Kind::StringValue(ikada_model::forwarding::MESH_SCOPE_FEATURE.to_owned());
    let values = vec![message!(Value { kind: Some(name) })];
    message!(Value {
        kind: Some(Kind::ListValue(message!(ListValue { values }))),
    })
}

fn stored(b: &Bench) -> Option<JoinStage> {
    JoinStage::reported(&b.dataplane("web").unwrap().labels)
}

#[tokio::test]
async fn each_registration_has_the_stage_of_its_stream_and_not_that_of_its_labels() {
    let b = bench().await;
    let mut sent = resource("web");
    sent["labels"] = json!({JOIN_STAGE: "listed"});

    for (said, expected) in [
        (Some("unlisted"), Some(JoinStage::Unlisted)),
        (Some("joined"), Some(JoinStage::Joined)),
        (Some("open"), None),
        (None, None),
    ] {
        let _session = connect(&b, &sent, said).await;
        assert_eq!(stored(&b), expected, "{said:?}");
    }
}

#[tokio::test]
async fn a_report_is_written_once_and_only_from_the_connection_of_the_stream() {
    let b = bench().await;
    let id = b.id("web");
    let _session = connect(&b, &resource("web"), Some("joined")).await;
    let listed = JoinStage::Listed.into();
    let report = |from| b.proxies.record_stage(&id, None, from, &listed);

    assert!(report(peer(4001)).await.is_err());
    assert_eq!(stored(&b), Some(JoinStage::Joined));

    let revision = report(peer(4000)).await.unwrap();
    assert_eq!(stored(&b), Some(JoinStage::Listed));
    assert_eq!(revision, b.store.world().revision());
    assert_eq!(report(peer(4000)).await.unwrap(), revision);
}

#[tokio::test]
async fn a_report_needs_a_valid_token() {
    let b = grants::bench().await;
    let id = b.id("web");

    let listed = JoinStage::Listed.into();

    let answer = b.proxies.record_stage(&id, Some("x"), None, &listed);

    assert_eq!(
        answer.await.unwrap_err().code(),
        tonic::Code::Unauthenticated
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sidecar_has_its_stage_only_when_it_has_acknowledged_the_new_listeners() {
    let b = bench().await;
    let stop = CancellationToken::new();
    tokio::spawn(b.proxies.clone().run_reconcile(stop.clone()));
    let id = b.id("web");
    let metadata = json!({"dataplane.resource": resource("web").to_string()});
    let mut open = b.opening("web", &metadata, false);
    let fields = &mut open.node.metadata.as_mut().unwrap().fields;
    fields.insert("features".to_owned(), mesh_scope_features());
    let web = ProxySource(b.proxies.clone()).open(open).await.unwrap();
    let digest = || web.snapshots().borrow().as_ref().map(|it| it.digest());
    eventually("a configuration", LIMIT, || digest().is_some()).await;
    let strict = digest();
    web.on_synced(strict.unwrap());
    b.end_first_round("web").await;

    let listed = JoinStage::Listed.into();
    let report = b.proxies.record_stage(&id, None, None, &listed);
    let revision = report.await.unwrap();
    eventually("open listeners", LIMIT, || digest() != strict).await;
    let moment = Duration::from_millis(50);
    assert!(!b.proxies.wait_confirmed(&id, revision, moment).await);

    web.on_synced(digest().unwrap());
    assert!(b.proxies.wait_confirmed(&id, revision, LIMIT).await);
    stop.cancel();
}
