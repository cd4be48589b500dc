//! A dead machine loses its Dataplane at once, and no fault of the node takes that of a healthy
//! one.

use super::*;
use crate::connect::liveness::GRACE;
use ikada_world::Contact;
use std::net::SocketAddr;
use tokio::time::{Instant, advance, sleep};

const DELAY: Duration = Duration::from_secs(10);
const MOMENT: Duration = Duration::from_secs(1);

fn address(machine: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, machine], 4000))
}

/// A node with the proxies `p0`, `p1` and so on, each on a machine of its own.
async fn node(machines: u8) -> (Bench, Vec<session::ProxySession>) {
    let b = Bench::new(DELAY).await;
    let mut sessions = Vec::new();
    b.mesh(json!({})).await;
    for machine in 0..machines {
        let name = format!("p{machine}");
        let metadata = json!({
            "dataplane.type": "dataplane",
            "dataplane.resource": resource(&name).to_string(),
        });
        let open = StreamOpen {
            peer: Some(address(machine)),
            ..b.opening(&name, &metadata, false)
        };
        sessions.push(ProxySource(b.proxies.clone()).open(open).await.unwrap());
    }
    (b, sessions)
}

fn registered(b: &Bench) -> usize {
    b.store.world().list(Kind::Dataplane).count()
}

/// Lets time pass, in which another machine, or only this one, is heard every second.
async fn hear(b: &Bench, is_local: bool, time: Duration) {
    for _ in 0..time.as_secs() {
        sleep(MOMENT).await;
        b.proxies.liveness().heard(is_local, Instant::now());
    }
}

#[tokio::test(start_paused = true)]
async fn one_dead_machine_is_removed_at_once_and_many_get_time_to_move() {
    let (b, sessions) = node(4).await;
    b.proxies.liveness().silent(address(0), true);
    sessions[0].closed(&client_left());
    sleep(MOMENT).await;
    assert_eq!(registered(&b), 3);

    [1, 2]
        .into_iter()
        .for_each(|machine| b.proxies.liveness().silent(address(machine), true));
    sessions[1..3]
        .iter()
        .for_each(|session| session.closed(&client_left()));
    hear(&b, false, GRACE - MOMENT).await;
    assert_eq!(registered(&b), 3);
    hear(&b, false, 3 * MOMENT).await;
    assert_eq!(registered(&b), 1);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_removes_nobody_until_it_is_reached_again() {
    let (b, sessions) = node(2).await;
    (0..2).for_each(|machine| b.proxies.liveness().silent(address(machine), false));
    sessions
        .iter()
        .for_each(|session| session.closed(&client_left()));
    hear(&b, true, Duration::from_secs(600)).await;
    hear(&b, false, Duration::from_secs(31)).await;
    assert_eq!(
        registered(&b),
        2,
        "a sidecar on the node's own machine proves nothing, and Envoy's backoff is up to 30 s"
    );
    let _back = b.connect("p0").await;
    hear(&b, false, GRACE).await;
    assert!(b.dataplane("p0").is_some() && b.dataplane("p1").is_none());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_paused_or_had_no_leader_waits_for_its_proxies() {
    let (b, sessions) = node(2).await;
    let _cleanup = tokio::spawn(b.proxies.clone().run_cleanup(CancellationToken::new()));
    sleep(MOMENT).await;
    advance(Duration::from_secs(25)).await;
    sessions[0].closed(&client_left());
    sleep(GRACE - MOMENT).await;
    assert_eq!(registered(&b), 2);
    sleep(2 * MOMENT).await;
    assert_eq!(registered(&b), 1);

    b.store.conditions().contact = Contact {
        leader: None,
        ..Contact::ALONE
    };
    sessions[1].closed(&client_left());
    sleep(3 * DELAY).await;
    b.store.conditions().contact = Contact::ALONE;
    sleep(Duration::from_secs(31)).await;
    assert_eq!(registered(&b), 1);
    sleep(GRACE).await;
    assert_eq!(registered(&b), 0);
}
