//! Old nodes that meet the cluster which has replaced theirs.

use super::{
    cluster::{stop_all, three},
    *,
};

async fn backup(node: &ClusterNode) -> Vec<u8> {
    let mut bytes = Vec::new();
    node.store().save(&mut bytes).await.unwrap();
    bytes
}

fn restore(lab: &mut Lab, name: &str, backup: &[u8]) {
    std::fs::remove_dir_all(lab.dir(name)).ok();
    ikada_raft::restore(&mut &backup[..], &lab.options(name).raft).unwrap();
}

/// Why a node ends, at its start or later.
async fn end_of(started: Result<Arc<ClusterNode>, StartError>) -> String {
    let node = match started {
        Ok(node) => node,
        Err(StartError::Removed(why)) => return why,
        Err(other) => panic!("{other}"),
    };
    let why = tokio::time::timeout(WAIT_LIMIT, node.ended().wait_for(Option::is_some))
        .await
        .unwrap()
        .unwrap()
        .clone()
        .unwrap();
    node.shutdown().await.ok();
    why
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_nodes_stop_for_good_when_they_meet_their_successor() {
    let mut lab = Lab::new();
    let nodes = three(&mut lab).await;
    let saved = backup(&nodes[0]).await;
    let first = nodes[0].incarnation().unwrap();
    stop_all(&nodes).await;
    drop(nodes);
    restore(&mut lab, "c", &saved);

    // The old nodes return first, and have a quorum when the restored one starts.
    let a = lab.start("a").await;
    let b = lab.start("b").await;
    status_is(&a, "a leader", |s| s.health.writable).await;
    let c = lab.start("c").await;
    let second = c.incarnation().unwrap();
    assert!(first.is_replaced_by(&second));
    for node in [a, b] {
        let why = end_of(Ok(node)).await;
        assert!(
            one_line(&why).contains(&format!("was replaced by the cluster {}", second.cluster)),
            "{why}"
        );
    }
    status_is(&c, "no abandoned node", |s| {
        s.abandoned.is_empty() && s.warnings.is_empty()
    })
    .await;
    stop_all(&[c]).await;
    assert!(
        matches!(start(lab.options("a")).await, Err(StartError::Removed(_))),
        "it stays stopped without its successor"
    );

    // The way back to the old data makes a cluster that is later again.
    ikada_raft::recover(&lab.options("a").raft).unwrap();
    let a = lab.start("a").await;
    assert!(second.is_replaced_by(&a.incarnation().unwrap()));
    stop_all(&[a]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_beside_a_running_cluster_never_stops_it() {
    let mut lab = Lab::new();
    let nodes = three(&mut lab).await;
    let saved = backup(&nodes[0]).await;
    restore(&mut lab, "staging", &saved);
    let staging = lab.start("staging").await;
    let seen = status_is(&staging, "three abandoned nodes", |s| {
        s.abandoned.len() == 3
    })
    .await;
    assert!(
        seen.warnings
            .iter()
            .all(|warning| warning.contains("--copy")),
        "{seen:#?}"
    );

    // A restarted node learns for how long its cluster has been running.
    let mut nodes = nodes;
    let restarted = u64::try_from(lab.clock.now().0 / 1_000_000).unwrap();
    stop_all(&nodes.split_off(2)).await;
    nodes.push(lab.start("c").await);
    let since = |node: &Arc<ClusterNode>| node.shared.own_lineage().quorum_since;
    let is_inherited = || {
        (1..restarted).contains(&since(&nodes[2]))
            || nodes.iter().all(|node| since(node) >= restarted)
    };
    eventually("the restarted node has the others' time", || async {
        is_inherited()
    })
    .await;

    // Somebody tries the backup on one of the cluster's own machines.
    stop_all(&nodes.split_off(2)).await;
    write(&nodes[0], "before").await;
    eventually("contact with a quorum", || async {
        nodes
            .iter()
            .all(|node| node.shared.own_lineage().quorum_since > 0)
    })
    .await;
    lab.clock.forward(Duration::from_millis(10));
    restore(&mut lab, "c", &saved);
    let why = end_of(start(lab.options("c")).await).await;
    assert!(why.contains("stays in charge"), "{why}");
    write(&nodes[1], "after").await;
    assert!(
        nodes
            .iter()
            .chain([&staging])
            .all(|node| node.ended().borrow().is_none())
    );
    assert!(
        staging
            .incarnation()
            .unwrap()
            .is_replaced_by(&nodes[1].incarnation().unwrap()),
        "sidecars that met a restore return"
    );
    nodes.push(staging);
    stop_all(&nodes).await;
}
