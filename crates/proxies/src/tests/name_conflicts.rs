//! Two machines whose proxies have one name.

use super::*;

fn metadata(address: &str) -> Value {
    let mut dataplane = resource("web");
    dataplane["networking"]["address"] = address.into();
    json!({"dataplane.type": "dataplane", "dataplane.resource": dataplane.to_string()})
}

fn address(b: &Bench) -> String {
    b.dataplane("web").unwrap().spec.value()["networking"]["address"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn the_one_that_was_started_last_keeps_the_name() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    let (one, two) = (metadata("10.0.0.1"), metadata("10.0.0.2"));
    let _first = b.connect_with("web", &one).await;
    let second = b.connect_with("web", &two).await;
    assert_eq!(address(&b), "10.0.0.2");
    let index = b.store.world().index();
    for _ in 0..3 {
        let refused = b.try_connect(&b.proxies, "web", &one, true).await.err().unwrap();
        let text = refused.message();
        assert!(text.contains("the one at 10.0.0.2, which") && text.contains("the one at 10.0.0.1 is turned away"), "{text}");
    }
    assert_eq!((address(&b), b.store.world().index()), ("10.0.0.2".to_owned(), index), "nothing is written");
    b.proxies.flush_insights().await;
    let insight = b.store.world().get(&b.id("web").insight()).unwrap().spec.value().clone();
    assert!(insight["lastError"].as_str().unwrap().contains("10.0.0.1"), "{insight:#}");

    // The same proxy may come back whenever it likes, and the other one when this one has gone.
    let again = b.connect_as(&b.proxies, "web", &two, true).await;
    second.closed(&client_left());
    again.closed(&client_left());
    b.connect_as(&b.proxies, "web", &one, true).await;
    assert_eq!(address(&b), "10.0.0.1");
    // A newly started proxy takes the name.
    b.connect_with("web", &two).await;
    assert_eq!(address(&b), "10.0.0.2");
}
