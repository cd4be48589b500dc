//! Which proxies an unfit node releases, and which it accepts.

use super::*;
use ikada_world::{Contact, Fitness};
use std::net::SocketAddr;

const SECOND: Duration = Duration::from_secs(1);

fn client(port: u16) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 1], port))
}

async fn node() -> Bench {
    let b = Bench::new(3600 * SECOND).await;
    b.mesh(json!({})).await;
    b
}

fn make_stale(b: &Bench) {
    b.store.set_fitness(Fitness {
        stale: Some("no leader".into()),
        ..Fitness::default()
    });
}

/// Opens the stream of a proxy that has a configuration.
async fn arrive(b: &Bench, port: u16, revision: Option<u64>) -> Option<session::ProxySession> {
    let name = format!("web-{port}");
    let metadata = json!({"dataplane.resource": resource(&name).to_string()});
    let open = StreamOpen {
        peer: Some(client(port)),
        revision,
        ..b.opening(&name, &metadata, true)
    };
    ProxySource(b.proxies.clone()).open(open).await.ok()
}

#[tokio::test(start_paused = true)]
async fn only_an_unfit_node_releases_proxies_and_only_if_that_can_help() {
    let b = node().await;
    let _stock = arrive(&b, 1, None).await.unwrap();
    let _moves_itself = arrive(&b, 2, Some(0)).await.unwrap();
    assert_eq!(b.proxies.evacuate(OtherNodes::MayBeFit), []);

    make_stale(&b);

    assert_eq!(b.proxies.evacuate(OtherNodes::Absent), []);
    assert_eq!(b.proxies.evacuate(OtherNodes::Unfit), []);
    assert_eq!(b.proxies.evacuate(OtherNodes::MayBeFit), [client(1)]);
}

#[tokio::test(start_paused = true)]
async fn a_stop_counts_only_from_the_connection_of_the_stream() {
    let b = node().await;
    let _session = arrive(&b, 1, Some(0)).await.unwrap();
    let id = b.id("web-1");

    for (port, counts) in [(2, false), (1, true)] {
        b.proxies
            .announce_stop(&id, None, Some(client(port)), false)
            .await
            .unwrap();
        assert_eq!(
            b.proxy("web-1").state.lock().subscription.is_stopping,
            counts
        );
    }
}

#[tokio::test(start_paused = true)]
async fn proxies_are_released_in_steps() {
    let b = node().await;
    for port in 1..=25 {
        arrive(&b, port, None).await.unwrap();
    }

    make_stale(&b);

    assert_eq!(b.proxies.evacuate(OtherNodes::MayBeFit).len(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_released_proxy_is_taken_back_unless_it_has_been_elsewhere() {
    let b = node().await;
    let mut session = arrive(&b, 1, None).await.unwrap();
    make_stale(&b);

    let mut releases = 0;
    for _ in 0..300 {
        if !b.proxies.evacuate(OtherNodes::MayBeFit).is_empty() {
            releases += 1;
            session.closed(&client_left());
            session = arrive(&b, 1, None).await.expect("it has no other node");
        }
        tokio::time::sleep(SECOND).await;
    }
    assert!((10..=13).contains(&releases), "{releases}");

    session.closed(&client_left());
    tokio::time::sleep(31 * SECOND).await;
    for _ in 0..10 {
        b.proxies.evacuate(OtherNodes::MayBeFit);
        assert!(arrive(&b, 1, None).await.is_none());
    }
    assert_eq!(b.proxies.evacuate(OtherNodes::MayBeFit), [client(1)]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_just_cut_off_gives_no_proxy_older_policies() {
    let b = node().await;
    arrive(&b, 1, Some(u64::MAX))
        .await
        .unwrap()
        .closed(&client_left());
    let revision = b.store.world().revision();

    b.store.conditions().contact = Contact {
        leader: None,
        since: None,
        lease: SECOND,
    };

    assert!(arrive(&b, 1, None).await.is_none());
    assert!(arrive(&b, 1, Some(revision + 1)).await.is_none());
    assert!(arrive(&b, 1, Some(revision)).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_stale_node_accepts_a_proxy_whose_certificate_is_due_as_a_last_resort() {
    let b = node().await;
    make_stale(&b);

    for (port, year, is_due) in [(1, 2021, true), (2, 2200, false)] {
        let spec = json!({"mTLS": {
            "lastCertificateRegeneration": "2020-01-01T00:00:00Z",
            "certificateExpirationTime": format!("{year}-01-01T00:00:00Z"),
        }});
        let key = b.id(&format!("web-{port}")).insight();
        b.apply(vec![Op::Put(Put::new(
            key,
            Labels::new(),
            Json::from_value(&spec),
        ))])
        .await;

        for _ in 0..3 {
            assert!(arrive(&b, port, None).await.is_none());
        }
        assert_eq!(arrive(&b, port, None).await.is_some(), is_due);
    }
}
