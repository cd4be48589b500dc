//! Two machines whose proxies have one name.

use super::*;

fn metadata(address: &str) -> Value {
    let mut dataplane = resource("web");
    dataplane["networking"]["address"] = address.into();
    json!({"dataplane.type": "dataplane", "dataplane.resource": dataplane.to_string()})
}

fn address(b: &Bench) -> String {
    b.dataplane("web").unwrap().spec.value()["networking"]["address"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[tokio::test]
async fn the_one_that_was_started_last_keeps_the_name() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    let one = metadata("10.0.0.1");
    let two = metadata("10.0.0.2");
    let _first = b.connect_with("web", &one).await;
    let second = b.connect_with("web", &two).await;
    assert_eq!(address(&b), "10.0.0.2");
    let index = b.store.world().index();
    for _ in 0..3 {
        let refused = b
            .try_connect(&b.proxies, "web", &one, true)
            .await
            .err()
            .unwrap();
        let text = refused.message();
        assert!(
            text.contains("the one at 10.0.0.2, which")
                && text.contains("the one at 10.0.0.1 is turned away"),
            "{text}"
        );
    }
    assert_eq!(
        (address(&b), b.store.world().index()),
        ("10.0.0.2".to_owned(), index),
        "nothing is written"
    );
    b.proxies.flush_insights().await;
    let insight = b
        .store
        .world()
        .get(&b.id("web").insight())
        .unwrap()
        .spec
        .value()
        .clone();
    assert!(
        insight["lastError"].as_str().unwrap().contains("10.0.0.1"),
        "{insight:#}"
    );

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

/// Another node over the bench's store, which generates configurations until `stop`.
fn node(b: &Bench, instance: &str, stop: &CancellationToken) -> Arc<Proxies> {
    let options = ProxiesOptions {
        instance_id: instance.into(),
        ..b.proxies.options.clone()
    };
    let proxies = Proxies::new(b.store.clone(), options, Arc::new(Metrics::default()));
    tokio::spawn(proxies.clone().run_reconcile(stop.clone()));
    proxies
}

fn insight(b: &Bench) -> Value {
    b.store
        .world()
        .get(&b.id("web").insight())
        .map(|insight| insight.spec.parsed())
        .unwrap_or_default()
}

#[tokio::test]
async fn the_rule_holds_across_nodes_and_nobody_gets_the_others_configuration() {
    let mut other_port = metadata("10.0.0.1");
    other_port["dataplane.resource"] = other_port["dataplane.resource"]
        .as_str()
        .unwrap()
        .replace("8080", "8081")
        .into();
    // The insight of the first proxy may or may not be written when the second one starts.
    for (copy, is_written) in [
        (metadata("10.0.0.2"), true),
        (metadata("10.0.0.2"), false),
        (other_port, true),
    ] {
        let b = Bench::new(Duration::from_secs(3600)).await;
        let stop = CancellationToken::new();
        b.mesh(json!({})).await;
        let [one, two, three] = ["one", "two", "three"].map(|name| node(&b, name, &stop));
        let original = metadata("10.0.0.1");
        let first = b.connect_as(&one, "web", &original, false).await;
        let digest = || {
            first
                .snapshots()
                .borrow()
                .as_ref()
                .map(|snapshot| snapshot.digest())
        };
        eventually("a configuration", LIMIT, || digest().is_some()).await;
        if is_written {
            one.flush_insights().await;
        }
        let own = digest();
        let stream = one.connected(&b.id("web")).unwrap();
        let second = b.connect_as(&two, "web", &copy, false).await;
        eventually("the end of the first stream", LIMIT, || {
            stream.handle.is_ended()
        })
        .await;
        eventually("a configuration", LIMIT, || {
            second.snapshots().borrow().is_some()
        })
        .await;
        assert_eq!(digest(), own);
        first.closed(&client_left());
        one.flush_insights().await;
        let version = b.dataplane("web").unwrap().version;
        for node in [&one, &three] {
            let refused = b
                .try_connect(node, "web", &original, true)
                .await
                .err()
                .unwrap();
            assert_eq!(refused.code(), tonic::Code::AlreadyExists);
        }
        let holder = two.connected(&b.id("web")).unwrap();
        eventually("the holder's node knows", LIMIT, || {
            holder.state.lock().name_conflict.is_some()
        })
        .await;
        two.flush_insights().await;
        assert_eq!(insight(&b)["nameConflict"]["otherAddress"], "10.0.0.1");
        assert!(
            insight(&b)["lastError"]
                .as_str()
                .unwrap()
                .starts_with("two proxies are called")
        );
        assert!(!holder.handle.is_ended() && b.dataplane("web").unwrap().version == version);

        second.closed(&client_left());
        two.flush_insights().await;
        b.connect_as(&three, "web", &original, true).await;
        stop.cancel();
    }
}

#[tokio::test]
async fn a_proxy_that_moves_or_restarts_is_not_locked_out_by_its_own_streams() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    let stop = CancellationToken::new();
    b.mesh(json!({})).await;
    let [one, two, three] = ["one", "two", "three"].map(|name| node(&b, name, &stop));
    let before = metadata("10.0.0.1");
    let after = metadata("10.0.0.7");
    // No node notices that the proxy has left it. The clock of the first is an hour ahead.
    b.connect_as(&one, "web", &before, false).await;
    one.flush_insights().await;
    let mut ahead = insight(&b);
    ahead["subscriptions"][0]["connectTime"] = ikada_model::Timestamp(now().0 + 3_600_000_000_000)
        .to_string()
        .into();
    b.apply(vec![Op::Put(Put::new(
        b.id("web").insight(),
        Labels::new(),
        Json::from_value(&ahead),
    ))])
    .await;
    b.connect_as(&two, "web", &before, true).await;
    // It restarts with another address, and that node writes no insight any more.
    b.connect_as(&three, "web", &after, false).await;
    for node in [&two, &one, &three] {
        b.connect_as(node, "web", &after, true).await;
        assert!(!node.end_if_replaced(&b.store.world(), &node.connected(&b.id("web")).unwrap()));
    }
    assert_eq!(
        (address(&b), insight(&b).get("nameConflict")),
        ("10.0.0.7".to_owned(), None)
    );
    stop.cancel();
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_restarts_twice_has_the_whole_delay_each_time() {
    let b = Bench::new(Duration::from_secs(10)).await;
    b.mesh(json!({})).await;
    for _ in 0..2 {
        b.connect("web").await.closed(&client_left());
        tokio::time::sleep(Duration::from_secs(7)).await;
        assert!(b.dataplane("web").is_some());
    }
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert!(b.dataplane("web").is_none() && b.proxies.connect.deregistrations.lock().is_empty());
}
