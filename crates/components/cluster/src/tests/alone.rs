use super::*;
use crate::{ClusterError, records, stored_settings::Tuned};
use std::os::unix::fs::PermissionsExt;

#[tokio::test]
async fn a_node_alone_is_a_whole_cluster() {
    let mut lab = Lab::new();
    let node = lab.start("a").await;
    let status = node.status().await.unwrap();
    assert!(
        status.health.healthy && status.warnings.is_empty(),
        "{status:#?}"
    );
    assert_eq!(
        (
            status.node,
            status.leader,
            status.health.voters,
            status.health.tolerates
        ),
        (1, Some(1), 1, 0)
    );
    let me = &status.members[0];
    assert!(
        me.voter
            && me.reachable
            && me.role == crate::NodeRole::Leader
            && me.certificate_expires.is_some(),
        "{me:?}"
    );
    assert_eq!(
        (me.name.as_str(), &me.address),
        ("a", &format!("127.0.0.1:{}", lab.ports["a"]))
    );
    let file = lab.dir("a").join("peer/node.pem");
    assert_eq!(
        std::fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let id = status.cluster;
    assert!(
        node.remove(1, true)
            .await
            .is_err_and(|e| one_line(&e).contains("only voter"))
    );
    assert!(
        node.transfer_leader(None)
            .await
            .is_err_and(|e| !one_line(&e).is_empty())
    );
    node.shutdown().await.unwrap();
    drop(node);

    // Settings for joining do not matter to a member, and a lost or expired certificate is made
    // anew.
    for spoil in [false, true] {
        if spoil {
            std::fs::write(&file, "garbage").unwrap();
        } else {
            lab.clock.forward(crate::CERTIFICATE_LIFE * 2);
        }
        let node = lab
            .try_join("a", vec!["127.0.0.1:1".to_owned()], "nonsense")
            .await
            .unwrap();
        let status = node.status().await.unwrap();
        assert!(
            status.health.healthy && status.cluster == id && status.warnings.is_empty(),
            "{status:#?}"
        );
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_certificate_with_a_short_life_is_renewed() {
    let mut lab = Lab::new();
    lab.life = Duration::from_secs(3);
    let node = lab.start("a").await;
    let first = node.shared.tls.validity().unwrap().not_after;
    eventually("a renewal", || async {
        node.shared.tls.validity().unwrap().not_after > first
    })
    .await;
    let stored = lab.peer_dir("a").credentials().unwrap().unwrap();
    assert!(stored.info.not_after > first);
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn addresses_that_cannot_be_reached_are_refused() {
    let mut lab = Lab::new();
    for advertise in [
        "",
        "host",
        ":5690",
        "0.0.0.0:5690",
        "[::]:5690",
        "host:99999",
        "a b:1",
    ] {
        let mut options = lab.options("a");
        options.advertise = advertise.to_owned();
        let e = start(options).await.err().unwrap();
        assert!(one_line(&e).contains("raft.advertise"), "{e}");
    }
    let taken = std::net::TcpListener::bind(("127.0.0.1", lab.ports["a"])).unwrap();
    let e = start(lab.options("a")).await.err().unwrap();
    assert!(one_line(&e).contains("raft.listen"), "{e}");
    drop(taken);
    // Nothing was left behind that keeps it from starting.
    lab.start("a").await.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_cluster_is_measured() {
    let mut lab = Lab::new();
    let node = lab.start("a").await;
    let report = node.tune(false).await.unwrap();
    assert!(
        report.measured[0].fsync_p99_ms.is_some_and(|ms| ms > 0.0),
        "{report:?}"
    );
    assert!(
        report
            .settings
            .iter()
            .any(|s| s.name == "heartbeat" && s.current == "300ms"),
        "{report:?}"
    );
    assert!(!report.reasons.is_empty() && !report.apply.is_empty());
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn applied_settings_are_there_for_the_next_start_and_for_joiners() {
    let mut lab = Lab::new();
    let lan = Settings::lan();
    let wan = Settings::wan();
    let times = |s: &Settings| (s.heartbeat, s.election);
    let node = lab.start("a").await;
    let e = node.untune().await.unwrap_err();
    assert!(matches!(e, ClusterError::NotFound(_)), "{e}");
    let cluster = node.shared.cluster();
    node.shared
        .propose(vec![records::put_tuned(Some(&Tuned::of(cluster, &wan)))])
        .await
        .unwrap();
    let next = |dir: &PeerDir, cluster| {
        crate::applied_settings::tuned(dir, cluster, &lan, &lan)
            .unwrap()
            .map(|s| times(&s))
    };
    let dir = lab.peer_dir("a");
    eventually("a copy", || async { next(&dir, cluster).is_some() }).await;
    assert_eq!(
        (next(&dir, cluster), next(&dir, ClusterId([9; 16]))),
        (Some(times(&wan)), None)
    );
    // Who joins has them before it starts Raft.
    let token = token(&node, 1).await;
    let other = lab.join("b", &token).await;
    let mut ready = other.store().ready();
    loop {
        assert_eq!(next(&lab.peer_dir("b"), cluster), Some(times(&wan)));
        // Its world is empty at first, which does not mean that nothing was applied.
        if *ready.borrow_and_update() {
            break;
        }
        ready.changed().await.unwrap();
    }
    other.shutdown().await.unwrap();
    node.shutdown().await.unwrap();
    drop(node);

    let mut options = lab.options("a");
    options.profile = Some(Settings::of(&options.raft.profile));
    let node = start(options).await.unwrap();
    assert_eq!(times(node.settings()), times(&wan));
    node.untune().await.unwrap();
    let e = node.untune().await.unwrap_err();
    assert!(matches!(e, ClusterError::NotFound(_)), "{e}");
    eventually("that they are gone", || async {
        next(&dir, cluster).is_none()
    })
    .await;
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_node_joins_after_the_end_of_the_ca_whose_hash_stays() {
    let mut lab = Lab::new();
    let node = lab.start("a").await;
    let hash = node.shared.tls.ca_hash();
    node.shutdown().await.unwrap();
    drop(node);
    lab.clock.forward(ikada_pki::CLUSTER_CA_EXPIRY + 48 * HOUR);

    let node = lab.start("a").await;
    let joined = lab.join("b", &token(&node, 1).await).await;

    eventually("a read through the leader", || async {
        joined.store().linearizable().await.is_ok()
    })
    .await;
    assert_eq!(joined.shared.tls.ca_hash(), hash);
    joined.shutdown().await.unwrap();
    node.shutdown().await.unwrap();
}
