//! When and how the insights of proxies are written.

use super::*;

#[tokio::test]
async fn the_last_insight_of_a_stream_waits_for_a_store_that_takes_it() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    let session = b.connect("web").await;
    b.proxies.flush_insights().await;
    assert!(b.subscriptions("web")[0].get("disconnectTime").is_none());

    b.store.conditions().refuses_writes = true;
    session.closed(&client_left());
    b.proxies.flush_insights().await;
    // It comes back meanwhile: both streams are told, the open one last.
    let again = b.connect("web").await;
    b.proxies.flush_insights().await;
    b.store.conditions().refuses_writes = false;
    b.proxies.flush_insights().await;
    let all = b.subscriptions("web");
    let open: Vec<_> = all
        .iter()
        .map(|s| s.get("disconnectTime").is_none())
        .collect();
    assert_eq!(open, [false, true], "{all:?}");

    again.closed(&client_left());
    b.proxies.flush_insights().await;
    let all = b.subscriptions("web");
    assert!(
        all.iter().all(|s| s.get("disconnectTime").is_some()),
        "{all:?}"
    );
    assert!(b.proxies.connect.disconnected.lock().is_empty());
}

#[tokio::test]
async fn a_thousand_insights_are_one_entry() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    // As large as that of a proxy that reconnected once, with the metadata that it sends.
    let subscription = |n: usize| {
        json!({
            "id": format!("{n:032}"),
            "controlPlaneInstanceId": "here-1234-abcd",
            "connectTime": "2026-01-01T00:00:00.000000000Z",
            "status": {
                "total": {"responsesSent": "8", "responsesAcknowledged": "8"},
                "cds": {"responsesSent": "2"},
                "eds": {"responsesSent": "2"},
            },
            "version": {
                "kumaDp": {
                    "version": "2.14.3",
                    "gitTag": "v2.14.3",
                    "buildDate": "2026-01-01",
                    "kumaCpCompatible": true,
                },
                "envoy": {
                    "version": "1.36.2",
                    "build": "0123456789abcdef0123456789abcdef01234567/1.36.2/Clean/RELEASE/BoringSSL",
                },
            },
        })
    };
    let dataplanes = (0..1000).map(|n| {
        Op::Put(Put::new(
            b.id(&format!("web-{n}")).key(),
            Labels::new(),
            Json::from_value(&json!({})),
        ))
    });
    b.apply(dataplanes.collect()).await;
    let put = |n: usize| {
        let id = b.id(&format!("web-{n}"));
        let spec =
            Json::from_value(&json!({"subscriptions": [subscription(n), subscription(n + 1)]}));
        (
            Op::Put(Put {
                owner: Some(id.key()),
                ..Put::new(id.insight(), Labels::new(), spec)
            }),
            Vec::new(),
        )
    };
    let before = b.store.world();
    assert!(
        b.proxies
            .write_insights((0..1000).map(put).collect())
            .await
            .is_empty()
    );
    let after = b.store.world();
    assert_eq!(after.list(Kind::DataplaneInsight).count(), 1000);
    assert_eq!(after.index() - before.index(), 1, "one entry");
    assert_eq!(
        after.revision(),
        before.revision(),
        "which is none of policy state"
    );
    assert_eq!(after.status_revision(), after.index());
}

#[tokio::test]
async fn insights_that_do_not_fit_into_one_entry_are_written_in_several() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.store.conditions().max_bytes = 2 << 20;
    b.mesh(json!({})).await;
    let mut sessions = Vec::new();
    for n in 0..6 {
        let name = format!("web-{n}");
        let metadata = json!({
            "dataplane.type": "dataplane",
            "dataplane.resource": resource(&name).to_string(),
            "note": "x".repeat(700_000),
        });
        sessions.push(b.connect_with(&name, &metadata).await);
    }
    // One alone is larger than an entry may be, and holds up nobody.
    let metadata = json!({
        "dataplane.type": "dataplane",
        "dataplane.resource": resource("huge").to_string(),
        "note": "x".repeat(3_000_000),
    });
    sessions.push(b.connect_with("huge", &metadata).await);
    // The dataplane of one goes at the same moment.
    let world = b.store.world();
    b.apply(vec![Op::Delete {
        key: b.id("web-3").key(),
        expect: Expect::Any,
    }])
    .await;
    let (dirty, _) = b.proxies.take_dirty_insights();
    let puts = dirty
        .iter()
        .map(|s| (b.proxies.insight_put(&world, &s[0].id, s), s.clone()))
        .collect();
    assert!(b.proxies.write_insights(puts).await.is_empty());
    let written: Vec<_> = (0..6)
        .filter(|n| !b.subscriptions(&format!("web-{n}")).is_empty())
        .collect();
    assert_eq!(written, [0, 1, 2, 4, 5]);
    assert!(b.subscriptions("huge").is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dataplane_made_again_has_an_insight_again() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    let stop = CancellationToken::new();
    let reconcile = tokio::spawn(b.proxies.clone().run_reconcile(stop.clone()));
    let _session = b.connect("web").await;
    b.proxies.flush_insights().await;
    let stored = b.dataplane("web").unwrap();
    b.apply(vec![Op::Delete {
        key: stored.key.clone(),
        expect: Expect::Any,
    }])
    .await;
    assert!(
        b.subscriptions("web").is_empty(),
        "it went with its dataplane"
    );
    eventually("settled", LIMIT, || {
        !b.proxy("web").state.lock().insight_dirty || {
            b.proxy("web").state.lock().insight_dirty = false;
            false
        }
    })
    .await;
    b.apply(vec![Op::Put(Put::new(
        stored.key.clone(),
        stored.labels.clone(),
        stored.spec.clone(),
    ))])
    .await;
    eventually("marked", LIMIT, || {
        b.proxy("web").state.lock().insight_dirty
    })
    .await;
    b.proxies.flush_insights().await;
    assert_eq!(b.subscriptions("web").len(), 1);
    stop.cancel();
    reconcile.await.unwrap();
}

#[tokio::test]
async fn insights_of_a_control_plane_that_is_gone_are_closed() {
    let b = Bench::new(Duration::ZERO).await;
    b.mesh(json!({})).await;
    let _one = b.connect("one").await;
    let _two = b.connect("two").await;
    b.proxies.flush_insights().await;
    // A crash: nothing was closed. One of the proxies comes back.
    let insights = ikada_config::Insights {
        idle_timeout: Duration::from_millis(100),
        ..b.proxies.options.insights.clone()
    };
    let options = ProxiesOptions {
        instance_id: "later".into(),
        insights,
        ..b.proxies.options.clone()
    };
    let later = Proxies::new(b.store.clone(), options, Arc::new(Metrics::default()));
    let b = Bench {
        proxies: later,
        ..b
    };
    let _back = b.connect("two").await;
    b.proxies.flush_insights().await;
    let stop = CancellationToken::new();
    b.store.conditions().refuses_writes = true;
    let finalizer = tokio::spawn(
        b.proxies
            .clone()
            .run_finalizer(|_, _| BTreeSet::new(), stop.clone()),
    );
    tokio::time::sleep(Duration::from_millis(250)).await;
    b.store.conditions().refuses_writes = false;
    eventually("closed", LIMIT, || {
        b.subscriptions("one")
            .iter()
            .all(|s| s.get("disconnectTime").is_some())
    })
    .await;
    let two = b.subscriptions("two");
    assert_eq!(
        two.iter()
            .filter(|s| s.get("disconnectTime").is_none())
            .count(),
        1,
        "{two:?}"
    );
    assert!(
        two.last().is_some_and(
            |s| s["controlPlaneInstanceId"] == "later" && s.get("disconnectTime").is_none()
        ),
        "{two:?}"
    );
    stop.cancel();
    finalizer.await.unwrap();
}

/// Two nodes of a cluster, over one store.
#[tokio::test]
async fn nodes_do_not_undo_each_others_insights() {
    let here = Bench::new(Duration::from_secs(60)).await;
    here.mesh(json!({})).await;
    let options = ProxiesOptions {
        instance_id: "there".into(),
        ..here.proxies.options.clone()
    };
    let there = Proxies::new(here.store.clone(), options, Arc::new(Metrics::default()));
    let open = |subscriptions: &[Value]| {
        let open = subscriptions
            .iter()
            .filter(|s| s.get("disconnectTime").is_none());
        open.map(|s| s["controlPlaneInstanceId"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    // The proxy moves from here to there, and this node does not notice yet: its stream hangs.
    let hanging = here.connect("web").await;
    here.proxies.flush_insights().await;
    assert_eq!(open(&here.subscriptions("web")), ["here"]);
    let stale = here.store.world();
    let moved = here.connect_to(&there, "web").await;
    there.flush_insights().await;
    assert_eq!(
        open(&here.subscriptions("web")),
        ["there"],
        "the new stream closed the one before"
    );
    here.proxy("web").state.lock().insight_dirty = true;
    here.proxies.flush_insights().await;
    let both = here.subscriptions("web");
    assert_eq!(
        (
            open(&both).contains(&"there".to_owned()),
            both.last().unwrap()["controlPlaneInstanceId"].as_str()
        ),
        (true, Some("there")),
        "{both:?}"
    );
    // A write that was built on an older world is not taken; it is built again.
    let late = here
        .proxies
        .insight_put(&stale, &here.id("web"), &[here.proxy("web")]);
    let unwritten = here
        .proxies
        .write_insights(vec![(late, vec![here.proxy("web")])])
        .await;
    assert_eq!((unwritten.len(), here.subscriptions("web")), (1, both));
    hanging.closed(&client_left());
    here.proxies.flush_insights().await;
    let all = here.subscriptions("web");
    assert_eq!(
        (
            open(&all),
            all.last().unwrap()["controlPlaneInstanceId"].as_str()
        ),
        (vec!["there".to_owned()], Some("there")),
        "{all:?}"
    );

    // The leader closes nothing of a node that lives, whoever leads.
    let stop = CancellationToken::new();
    let living = |ids: &[&str]| {
        ids.iter()
            .map(|id| (*id).to_owned())
            .collect::<BTreeSet<_>>()
    };
    here.proxies
        .finalize(&here.store.world(), &living(&["here", "there"]), &stop)
        .await;
    assert_eq!(here.subscriptions("web"), all);
    here.proxies
        .finalize(&here.store.world(), &living(&["here"]), &stop)
        .await;
    assert!(open(&here.subscriptions("web")).is_empty());
    // It was a partition: the node comes back and says that its stream is open.
    let mut bus = here.store.subscribe();
    here.proxies
        .finalize(&here.store.world(), &living(&["here"]), &stop)
        .await;
    assert!(bus.try_recv().is_err(), "closed once");
    let insight = here.store.world().get(&here.id("web").insight()).cloned();
    there.reopen_insight(&Change {
        before: None,
        after: insight,
    });
    there.flush_insights().await;
    assert_eq!(open(&here.subscriptions("web")), ["there"]);
    drop(moved);
}

#[tokio::test]
async fn a_node_without_a_quorum_stops_without_writing_insights() {
    let b = Bench::new(Duration::ZERO).await;
    b.mesh(json!({})).await;
    let _web = b.connect("web").await;
    b.store.set_fitness(ikada_world::Fitness {
        stale: Some("no quorum".into()),
        ..Default::default()
    });
    let stop = CancellationToken::new();
    stop.cancel();
    let before = b.store.proposals();

    b.proxies.clone().run_insights(stop).await;

    assert_eq!(b.store.proposals(), before);
}
