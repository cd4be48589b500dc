//! Proxies that reject what they get, answer nothing or do not read: it is visible, and goes when it is over.

use super::*;
use ikada_xds::{Nack, Unacknowledged};

#[tokio::test]
async fn what_is_wrong_with_a_proxy_shows_in_its_insight_and_in_metrics() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    let session = b.connect("web").await;
    let trouble = async || {
        b.proxies.flush_insights().await;
        let world = b.store.world();
        let insight = world.get(&b.id("web").insight()).unwrap();
        insight.spec.value().get("lastError").and_then(Value::as_str).map(str::to_owned)
    };
    let counts = |name: &str, label: &str| b.proxies.metrics.encode().lines().any(|l| l.starts_with(name) && l.contains(label) && l.ends_with(" 1"));
    assert_eq!(trouble().await, None);

    session.on_nack(&Nack { type_url: type_url::LISTENER, nonce: "1", message: "no such filter", rejected: &[("inbound:1".into(), 7)] });
    let text = trouble().await.unwrap();
    assert!(text.contains("Listener") && text.contains("inbound:1") && text.contains("no such filter"), "{text}");
    assert!(counts("xds_requests_received", "confirmation=\"NACK\""));
    // Another type is accepted: that does not make it good.
    session.on_ack(type_url::CLUSTER, "2");
    assert!(trouble().await.is_some());
    session.on_synced(1);
    assert_eq!(trouble().await, None);

    session.on_unacknowledged(&Unacknowledged { type_url: type_url::CLUSTER, nonce: "3", age: Duration::from_secs(61) });
    assert_eq!(trouble().await.unwrap(), format!("{} not answered for 61 s", type_url::CLUSTER));
    assert!(counts("xds_responses_unacknowledged", type_url::CLUSTER));
    session.on_ack(type_url::CLUSTER, "3");
    assert_eq!(trouble().await, None);

    session.closed(&CloseReason::Stuck(Duration::from_secs(600)));
    assert!(counts("xds_streams_dropped", "reason=\"stuck\""));
}
