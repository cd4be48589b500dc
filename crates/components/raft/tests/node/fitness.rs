//! Half-dead nodes: their verdicts, and who leads. Time is simulated.

use crate::{
    cluster::write,
    mesh::{Cluster, LONG, settings},
};
use ikada_api_types::cluster_status::{NodeOverload, OverloadLimit};
use ikada_raft::{Clock, Role, Settings, WaitingProxies};
use ikada_world::Replicator;
use std::time::Duration;
use tokio::time::{Instant, advance, sleep, timeout};

const YEAR_SECONDS: i64 = 365 * 24 * 3600;

async fn until(what: &str, condition: impl Fn() -> bool) {
    let reached = async {
        while !condition() {
            sleep(Duration::from_millis(250)).await;
        }
    };
    timeout(LONG, reached).await.expect(what);
}

fn all_are_fit(cluster: &Cluster) -> bool {
    cluster
        .ids()
        .into_iter()
        .all(|id| cluster.store(id).fitness().is_fit())
}

async fn until_all_are_fit(cluster: &Cluster) {
    let deadline = Instant::now() + LONG;
    while !all_are_fit(cluster) {
        let stores = cluster.ids().into_iter().map(|id| cluster.store(id));
        let states = stores.map(|store| (store.fitness(), store.status()));
        assert!(Instant::now() < deadline, "{:?}", Vec::from_iter(states));
        sleep(Duration::from_millis(250)).await;
    }
}

/// Three fit voters and their ids. The first one leads.
async fn three() -> (Cluster, [u64; 3]) {
    let cluster = Cluster::simulated(3).await;
    sleep(Duration::from_secs(3)).await;
    assert!(all_are_fit(&cluster));
    let ids = cluster.ids().try_into().unwrap();
    (cluster, ids)
}

async fn assert_stays_fit_without_an_election(cluster: &Cluster) {
    let term = cluster.leader().await.status().term;
    for _ in 0..25 {
        sleep(Duration::from_secs(1)).await;
        assert!(all_are_fit(cluster));
    }
    assert_eq!(cluster.leader().await.status().term, term);
}

#[tokio::test(start_paused = true)]
async fn a_node_is_stale_while_it_is_cut_off() {
    let (cluster, [a, b, c]) = three().await;

    cluster.mesh.isolate(c);
    until("it is stale", || cluster.store(c).fitness().stale.is_some()).await;
    sleep(Duration::from_secs(10)).await;
    assert!(cluster.store(a).fitness().is_fit());
    assert_eq!(cluster.store(b).unlinked_voters(), [c]);
    assert!(!cluster.store(c).has_fit_peer());

    cluster.mesh.heal();
    until_all_are_fit(&cluster).await;
    assert_eq!(cluster.leader().await.node_id(), a);
}

#[tokio::test(start_paused = true)]
async fn every_member_learns_that_proxies_wait_at_a_node_which_stays_fit() {
    let (cluster, [a, b, c]) = three().await;
    let is_known_to_wait = |id| cluster.store(id).has_waiting_proxies();
    assert!(![a, b, c].into_iter().any(is_known_to_wait));

    cluster.store(c).report_waiting_proxies(WaitingProxies {
        has_any: true,
        overload: None,
    });
    until("all know", || [a, b, c].into_iter().all(is_known_to_wait)).await;
    assert_eq!(cluster.store(b).overload_of(c), None);

    for (limit, _) in OverloadLimit::ALL {
        let overload = Some(NodeOverload {
            limit,
            waiting_proxies: 900,
        });
        cluster.store(c).report_waiting_proxies(WaitingProxies {
            has_any: true,
            overload,
        });
        let knows = |id| cluster.store(id).status().members[2].overload == overload;
        until("all know the limit", || [a, b, c].into_iter().all(knows)).await;
    }
    assert!(all_are_fit(&cluster));

    cluster.mesh.isolate(c);
    until("the report expires", || !is_known_to_wait(a)).await;
    assert_eq!(cluster.store(a).overload_of(c), None);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_hears_the_leader_but_cannot_call_is_stale() {
    let (cluster, [a, b, c]) = three().await;

    cluster.mesh.block_calls(c, a);
    cluster.mesh.block_calls(c, b);

    until("it is stale", || cluster.store(c).fitness().stale.is_some()).await;
    assert!(cluster.store(c).contact().is_recent());
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_whose_disk_hangs_raises_an_alarm_and_hands_over() {
    let (cluster, [a, b, _]) = three().await;
    let hung = cluster.store(a);

    cluster.machines[&a]
        .disk
        .set_sync_delay(Duration::from_secs(50));
    until("it steps down", || !*hung.leadership().borrow()).await;

    assert!(
        hung.status()
            .alarms
            .contains(&hung.fitness().overdue_sync.unwrap())
    );
    assert_ne!(hung.status().role, Role::Leader);
    write(&cluster.store(b), "t", 1).await.unwrap();

    cluster.machines[&a].disk.set_sync_delay(Duration::ZERO);
    sleep(Duration::from_secs(20)).await;
    until_all_are_fit(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_is_too_slow_for_writes_hands_over() {
    let (cluster, [a, b, _]) = three().await;
    let slow = cluster.store(a);

    // This is half of these nodes' deadline for a write.
    cluster.machines[&a]
        .disk
        .set_sync_delay(Duration::from_millis(7500));
    until("it steps down", || !*slow.leadership().borrow()).await;

    assert!(slow.fitness().overdue_sync.unwrap().contains("too slow"));
    write(&cluster.store(b), "t", 1).await.unwrap();

    cluster.machines[&a].disk.set_sync_delay(Duration::ZERO);
    until_all_are_fit(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_be_called_hands_over() {
    let (cluster, [a, b, c]) = three().await;

    cluster.mesh.block_calls(b, a);
    cluster.mesh.block_calls(c, a);
    until("another leads", || {
        cluster.store(b).status().leader.is_some_and(|id| id != a)
    })
    .await;

    write(&cluster.store(c), "t", 1).await.unwrap();
    until("it steps down", || !*cluster.store(a).leadership().borrow()).await;
}

#[tokio::test(start_paused = true)]
async fn one_broken_link_moves_the_leadership_once() {
    let (cluster, [a, b, c]) = three().await;

    cluster.mesh.block_calls(a, c);
    cluster.mesh.block_calls(c, a);
    until("the node between leads", || {
        *cluster.store(b).leadership().borrow()
    })
    .await;
    sleep(Duration::from_secs(10)).await;

    assert_stays_fit_without_an_election(&cluster).await;
    assert_eq!(cluster.store(a).unlinked_voters(), [c]);
}

#[tokio::test(start_paused = true)]
async fn a_lapsed_lease_alone_costs_no_election() {
    let lease = Duration::from_secs(4);
    let settings = Settings {
        election: (Duration::from_secs(3), lease),
        proposal_deadline: Duration::from_secs(30),
        segment_bytes: 16 << 10,
        ..settings()
    };
    let cluster = Cluster::simulated_with(3, settings).await;
    let leader = cluster.leader().await;
    write(&leader, "t", 1).await.unwrap();
    let term = leader.status().term;

    cluster.mesh.isolate(leader.node_id());
    sleep(lease + Duration::from_millis(200)).await;
    assert!(!leader.contact().is_recent());
    cluster.mesh.heal();
    sleep(5 * lease).await;

    write(&leader, "t", 2).await.unwrap();
    assert_eq!(cluster.leader().await.status().term, term);
}

/// The one follower that still hears the leader votes for nobody else, and every quorum needs it.
#[tokio::test(start_paused = true)]
async fn a_leader_that_reaches_one_of_four_voters_hands_over() {
    let cluster = Cluster::simulated(5).await;
    sleep(Duration::from_secs(3)).await;
    let [a, b, c, d, e] = cluster.ids().try_into().unwrap();

    cluster.mesh.isolate(e);
    for other in [c, d] {
        cluster.mesh.block_calls(a, other);
        cluster.mesh.block_calls(other, a);
    }
    until("another leads", || {
        cluster.store(b).status().leader.is_some_and(|id| id != a)
    })
    .await;

    write(&cluster.store(b), "t", 1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_and_stalls_of_the_process_make_no_node_unfit() {
    let (cluster, [a, ..]) = three().await;
    cluster.machines[&a]
        .disk
        .set_sync_delay(Duration::from_millis(4500));
    assert_stays_fit_without_an_election(&cluster).await;
    cluster.machines[&a].disk.set_sync_delay(Duration::ZERO);

    for _ in 0..3 {
        advance(Duration::from_secs(40)).await;
        for _ in 0..40 {
            sleep(Duration::from_millis(250)).await;
            assert!(all_are_fit(&cluster));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_clock_jumps_deletes_no_history_and_hands_over() {
    let (cluster, [a, b, _]) = three().await;
    let leader = cluster.store(a);
    write(&leader, "t", 1).await.unwrap();

    cluster.machines[&a].clock.set_error(YEAR_SECONDS);
    assert!(leader.fitness().doubtful_clock.is_some());
    write(&leader, "t", 2).await.unwrap();

    let world = cluster.store(b).linearizable().await.unwrap();
    let true_time = cluster.machines[&b].clock.now();
    assert_eq!(world.versions().edits().len(), 2);
    assert!(
        world
            .versions()
            .edits()
            .all(|edit| edit.time.seconds() <= true_time.seconds() + 1)
    );
    until("it steps down", || !*leader.leadership().borrow()).await;
    assert!(cluster.store(b).fitness().is_fit());

    cluster.machines[&a].clock.set_error(0);
    assert!(leader.fitness().is_fit());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_starts_with_a_wrong_clock_knows_it_before_it_serves() {
    let (mut cluster, [_, _, c]) = three().await;
    cluster.stop(c).await;

    cluster.machines[&c].clock.set_error(7200);
    cluster.restart(c).await;
    cluster
        .store(c)
        .ready()
        .wait_for(|ready| *ready)
        .await
        .unwrap();

    let doubt = cluster.store(c).fitness().doubtful_clock.unwrap();
    assert!(doubt.contains("120 minutes ahead"), "{doubt}");

    cluster.mesh.isolate(c);
    advance(Duration::from_secs(3600)).await;
    assert!(cluster.store(c).fitness().doubtful_clock.is_some());
}

#[tokio::test(start_paused = true)]
async fn two_restarted_nodes_whose_clocks_differ_are_fit_until_the_third_decides() {
    let (mut cluster, [a, b, c]) = three().await;
    for node in [a, b, c] {
        cluster.stop(node).await;
    }
    cluster.machines[&b].clock.set_error(180);

    cluster.restart(a).await;
    cluster.restart(b).await;
    for store in [cluster.store(a), cluster.store(b)] {
        until("it is fit", || store.fitness().is_fit()).await;
        assert!(store.status().alarms.concat().contains("clock"));
        assert!(store.clock_steady_for().is_zero());
    }

    cluster.restart(c).await;
    until("the wrong clock is outvoted", || {
        cluster.store(b).fitness().doubtful_clock.is_some()
    })
    .await;
    until("the alarm ends", || {
        cluster.store(a).status().alarms.is_empty()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_history_of_a_single_node_expires_only_an_hour_after_a_jump() {
    let cluster = Cluster::simulated(1).await;
    let store = cluster.store(1);
    write(&store, "t", 1).await.unwrap();
    advance(Duration::from_secs(7200)).await;

    cluster.machines[&1].clock.set_error(YEAR_SECONDS);
    write(&store, "t", 2).await.unwrap();
    assert!(store.fitness().is_fit());
    write(&store, "t", 3).await.unwrap();
    assert_eq!(store.world().versions().edits().len(), 3);

    advance(Duration::from_secs(3600)).await;
    write(&store, "t", 4).await.unwrap();
    assert_eq!(store.world().versions().edits().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_returns_with_an_older_disk_elects_nobody_who_lacks_a_write() {
    let (mut cluster, [a, b, c]) = three().await;
    cluster.stop(c).await;
    let older = cluster.machines[&b].disk.copy();
    write(&cluster.store(a), "t", 1).await.unwrap();
    cluster.stop(b).await;

    // The only node that still has the write responds, but cannot replicate or campaign.
    cluster.mesh.block_calls(a, b);
    cluster.mesh.block_calls(a, c);
    cluster.machines.get_mut(&b).unwrap().disk = older;
    cluster.restart(b).await;
    cluster.restart(c).await;
    sleep(Duration::from_secs(20)).await;
    assert!(!*cluster.store(b).leadership().borrow());
    assert!(!*cluster.store(c).leadership().borrow());

    cluster.mesh.heal();
    until_all_are_fit(&cluster).await;
    assert_eq!(cluster.store(b).world().versions().edits().len(), 1);
}
