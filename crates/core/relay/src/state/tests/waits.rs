//! Clusters that are slow to warm, and a control plane that does not answer.

use super::*;

/// It warms until the test ends that, as a cluster with a silent name server does.
const SLOW: Service = Service {
    is_health_checked: true,
    ..PLAIN
};

/// Returns the clusters that have reached the limit.
fn wait(bed: &mut Simulation, seconds: u128) -> Vec<Name> {
    let mut overdue = Vec::new();
    for _ in 0..seconds * 1000 / WARMING_TICK.as_millis() {
        overdue.extend(bed.state.tick());
        bed.play([Event::Settle]);
    }
    overdue
}

fn is_answered(bed: &Simulation) -> bool {
    let mut types = bed.server.stream.iter().flatten();
    types.all(|(_, own)| own.unanswered.is_none())
}

#[test]
fn a_cluster_that_stays_cold_delays_only_its_listener_and_only_until_the_limit() {
    let mut bed = mesh(&[PLAIN, SLOW, SLOW]);
    bed.play([Event::Use(1), Event::Use(2), Event::Settle]);
    assert!(bed.state.needs_probe());
    let version = bed.envoy.of(CLUSTER)["c2"].clone();
    bed.state.on_cluster_active("c1", "another version");
    bed.state.on_cluster_active("c2", &version);
    bed.play([Event::Put(1, SLOW), Event::Settle]);
    assert_eq!(bed.names(LISTENER), "l2");
    assert!(!is_answered(&bed));

    assert!(wait(&mut bed, 1).is_empty());
    assert!(is_answered(&bed), "the node can send its next change");
    assert!(bed.state.is_postponed(ip(1)));
    assert_eq!(bed.names(LISTENER), "l2");

    assert_eq!(wait(&mut bed, 10), [Name::from("c1")]);
    assert_eq!(bed.names(LISTENER), "l1 l2");
    assert!(!bed.state.is_warming());
}

#[test]
fn a_slow_service_in_use_does_not_keep_a_new_envoy_from_starting() {
    let mut bed = mesh(&[PLAIN, SLOW]);
    bed.play([
        Event::Use(0),
        Event::Use(1),
        Event::EnvoyCrashes,
        Event::Settle,
    ]);
    wait(&mut bed, 1);
    assert_eq!(bed.names(LISTENER), "l0");
}

#[test]
fn a_new_health_check_of_an_unused_service_follows_a_stand_in() {
    let mut bed = mesh(&[PLAIN, PLAIN]);
    let checked = Service {
        is_marked: false,
        ..SLOW
    };
    bed.play([
        Event::Put(0, checked),
        Event::Respond(CLUSTER),
        Event::Deliver(0),
    ]);
    let first = bed.to_envoy[0].resources[0].resource.clone().unwrap();
    let first = Cluster::decode(first.value).unwrap();
    assert!(first.health_checks.is_empty() && first.eds.is_some());
    // Envoy warms the stand-in, and is then sent the real cluster with its endpoints again.
    while !bed.state.clusters.is_active("c0") {
        assert!(!bed.to_envoy.is_empty() || !bed.envoy.out.is_empty());
        bed.play([Event::Deliver(1), Event::Deliver(2)]);
    }
    let types: Vec<&str> = bed.to_envoy.iter().map(|one| &*one.type_url).collect();
    assert_eq!(types, [CLUSTER, ENDPOINTS]);
    bed.envoy.warming.insert("c0".to_owned(), true);
    bed.play([Event::Settle]);
    assert_eq!(bed.names(LISTENER), "");
    wait(&mut bed, 1);
    assert_eq!(bed.names(LISTENER), "l0");
    assert!(is_answered(&bed));
}

#[test]
fn only_one_first_use_waits_for_a_silent_control_plane() {
    let mut state = mesh(&[PLAIN]).state;
    let answer = |question: Request| Response {
        type_url: question.type_url,
        nonce: question.nonce,
        ..Response::default()
    };
    let first = state.ask_for_batch().unwrap();
    assert!(state.awaits_batch());
    state.give_up_batch();
    let second = state.ask_for_batch().unwrap();
    assert!(!state.awaits_batch());
    state.on_response(answer(first));
    assert!(state.awaits_batch(), "the control plane is back");
    state.on_response(answer(second));
    assert!(!state.awaits_batch());
}
