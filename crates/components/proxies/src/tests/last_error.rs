//! A NACK, a missing answer or a stalled reader shows in the insight and in the metrics, until it
//! is over.

use super::*;
use ikada_message::message;
use ikada_xds::{Nack, Unacknowledged};

#[tokio::test]
async fn errors_of_a_stream_show_in_its_insight_and_in_metrics() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    let session = b.connect("web").await;
    let last_error = async || {
        b.proxies.flush_insights().await;
        let world = b.store.world();
        let insight = world.get(&b.id("web").insight()).unwrap();
        insight
            .spec
            .value()
            .get("lastError")
            .and_then(Value::as_str)
            .map(str::to_owned)
    };
    let counts = |name: &str, label: &str| {
        b.proxies
            .metrics
            .encode()
            .lines()
            .any(|l| l.starts_with(name) && l.contains(label) && l.ends_with(" 1"))
    };
    assert_eq!(last_error().await, None);

    session.on_nack(&Nack {
        type_url: type_url::LISTENER,
        nonce: "1",
        message: "no such filter",
        rejected: &[("inbound:1".into(), 7)],
        is_retry: false,
    });
    let text = last_error().await.unwrap();
    assert!(
        text.contains("Listener") && text.contains("inbound:1") && text.contains("no such filter"),
        "{text}"
    );
    assert!(counts("xds_requests_received", "confirmation=\"NACK\""));
    // An ACK of another type does not clear the error.
    session.on_ack(type_url::CLUSTER, "2");
    assert!(last_error().await.is_some());
    session.on_synced(1);
    assert_eq!(last_error().await, None);

    session.on_unacknowledged(&Unacknowledged {
        type_url: type_url::CLUSTER,
        nonce: "3",
        age: Duration::from_secs(61),
    });
    assert_eq!(
        last_error().await.unwrap(),
        format!("{} not answered for 61 s", type_url::CLUSTER)
    );
    assert!(counts("xds_responses_unacknowledged", type_url::CLUSTER));
    session.on_ack(type_url::CLUSTER, "3");
    assert_eq!(last_error().await, None);

    session.closed(&CloseReason::Stuck(Duration::from_secs(600)));
    assert!(counts("xds_streams_dropped", "reason=\"stuck\""));
}

#[tokio::test]
async fn a_rejection_is_known_to_the_next_stream_only() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    for (rejected_before, rejects) in [(false, true), (true, false), (false, false)] {
        let session = b.connect("web").await;
        assert_eq!(session.rejected_before(), rejected_before);
        if rejects {
            session.on_nack(&Nack {
                type_url: type_url::LISTENER,
                nonce: "1",
                message: "cannot bind",
                rejected: &[],
                is_retry: false,
            });
        }
        b.proxies.flush_insights().await;
        assert_eq!(
            session.rejected_before(),
            rejected_before,
            "its own subscription does not count"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_insight_warns_while_a_policy_needs_a_newer_envoy() {
    use envoy_types::pb::{
        envoy::config::core::v3::Node,
        google::protobuf::{Struct, Value as Field, value::Kind as FieldKind},
    };
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    let stop = CancellationToken::new();
    tokio::spawn(b.proxies.clone().run_reconcile(stop.clone()));
    let object = |key: &str, kind| {
        message!(Struct {
            fields: [(key.to_owned(), message!(Field { kind: Some(kind) }))].into(),
        })
    };
    let envoy = object(
        "envoy",
        FieldKind::StructValue(object("version", FieldKind::StringValue("1.35.2".into()))),
    );
    let mut metadata = object("version", FieldKind::StructValue(envoy));
    metadata.fields.extend(
        object(
            "dataplane.resource",
            FieldKind::StringValue(resource("web").to_string()),
        )
        .fields,
    );
    let node = message!(Node {
        id: "default.web".into(),
        metadata: Some(metadata),
    });
    let handle = StreamHandle::default();
    let open = StreamOpen {
        stream_id: 1,
        extensions: ikada_xds::Extensions::default(),
        node,
        credential: None,
        delta: true,
        resumes: false,
        returns: false,
        report: None,
        revision: None,
        stage: None,
        peer: None,
        handle,
        permit: None,
    };
    let _session = ProxySource(b.proxies.clone()).open(open).await.unwrap();
    let written = async |count: usize| {
        eventually("warnings", LIMIT, || {
            b.proxy("web").state.lock().warnings.len() == count
        })
        .await;
        b.proxies.flush_insights().await;
        b.store
            .world()
            .get(&b.id("web").insight())
            .unwrap()
            .spec
            .parsed()["warnings"]
            .take()
    };

    let key = Key::new(Kind::MeshAccessLog, "default", "logs");
    let spec = json!({
        "rules": [{
            "default": {
                "backends": [{"type": "OpenTelemetry", "openTelemetry": {"endpoint": "otel:4317"}}],
            },
        }],
    });
    b.apply(vec![Op::Put(Put::new(
        key.clone(),
        Labels::new(),
        Json::from_value(&spec),
    ))])
    .await;
    let warnings = written(1).await;
    assert!(
        warnings[0]
            .as_str()
            .unwrap()
            .starts_with("MeshAccessLog \"logs\" needs Envoy 1.37 or newer"),
        "{warnings}"
    );
    b.apply(vec![Op::Delete {
        key,
        expect: Expect::Any,
    }])
    .await;
    assert_eq!(written(0).await, Value::Null);
    stop.cancel();
}
