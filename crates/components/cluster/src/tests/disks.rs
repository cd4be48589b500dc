//! Nodes that come back with an empty disk, or an older one.

use super::{
    cluster::{follower, has, stop_all, three},
    *,
};

fn copy(from: &std::path::Path, to: &std::path::Path) {
    assert!(
        std::process::Command::new("cp")
            .arg("-r")
            .arg(from)
            .arg(to)
            .status()
            .unwrap()
            .success()
    );
}

fn expected(e: &StartError) -> String {
    assert!(matches!(e, StartError::Expected(_)), "{e}");
    let text = one_line(e);
    assert!(
        text.contains("join-token create")
            && text.contains("--join HOST:PORT --join-token-file FILE"),
        "{text}"
    );
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_its_cluster_counts_on_makes_no_second_one() {
    let mut lab = Lab::new();
    let mut nodes = three(&mut lab).await;
    let cluster = nodes[0].status().await.unwrap().cluster;
    // The node that made the cluster, and one that joined.
    for (n, name) in ["a", "b"].into_iter().enumerate() {
        let id = nodes[n].store().node_id();
        nodes[n].shutdown().await.unwrap();
        std::fs::rename(lab.dir(name), lab.dir("volume")).unwrap();
        for _ in 0..2 {
            let e = expected(&start(lab.options(name)).await.err().unwrap());
            assert!(
                e.contains(&format!("node {id} of the cluster {cluster}"))
                    && e.contains(&format!("remove {id}")),
                "{e}"
            );
            assert!(!lab.dir(name).join("IDENTITY").exists());
        }
        // With the disk it goes on.
        std::fs::remove_dir_all(lab.dir(name)).ok();
        std::fs::rename(lab.dir("volume"), lab.dir(name)).unwrap();
        nodes[n] = lab.start(name).await;
        status_is(&nodes[n], "a whole cluster", |s| {
            s.health.healthy && s.cluster == cluster
        })
        .await;
    }
    stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_wants_to_join_or_knocks_does_not_keep_a_cluster_from_being_made() {
    let mut lab = Lab::new();
    let options = lab.options("a");
    let address = options.advertise.clone();
    let clock = options.raft.clock.clone();
    let knocking = tokio::spawn(async move {
        loop {
            crate::tls::connect_pinned(&Tcp, clock.clone(), ClusterId([1; 16]), [2; 32], &address)
                .await
                .ok();
            drop(Tcp.connect(&address).await);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let node = start(options).await.unwrap();
    knocking.abort();
    assert!(node.status().await.unwrap().health.healthy);
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_an_older_disk_gets_everything_anew() {
    let mut lab = Lab::new();
    let nodes = three(&mut lab).await;
    let s = nodes[0].status().await.unwrap();
    let old = follower(&nodes, &s).clone();
    let id = old.store().node_id();
    let name = s.members.iter().find(|m| m.id == id).unwrap().name.clone();
    let rest: Vec<_> = nodes
        .iter()
        .filter(|n| !Arc::ptr_eq(n, &old))
        .cloned()
        .collect();
    old.shutdown().await.unwrap();
    drop((old, nodes));
    copy(&lab.dir(&name), &lab.dir("backup"));
    let again = lab.start(&name).await;
    for n in 0..30 {
        write(&rest[0], &format!("t-{n}")).await;
    }
    status_is(&rest[0], "that it has confirmed them", |s| {
        s.members.iter().any(|m| m.id == id && m.lag == Some(0))
    })
    .await;
    again.shutdown().await.unwrap();
    drop(again);

    std::fs::remove_dir_all(lab.dir(&name)).unwrap();
    std::fs::rename(lab.dir("backup"), lab.dir(&name)).unwrap();
    let back = lab.start(&name).await;
    eventually("that it has what it had", || async {
        back.store().world().get(&key("t-29")).is_some()
    })
    .await;
    let s = status_is(&rest[0], "a whole cluster", |s| s.health.healthy).await;
    // What it confirms counts: without the third node nothing is written but through it.
    let (leader, third): (Vec<_>, Vec<_>) = rest
        .into_iter()
        .partition(|n| Some(n.store().node_id()) == s.leader);
    third[0].shutdown().await.unwrap();
    write(&leader[0], "after").await;
    assert!(has(&back, "after").await);
    stop_all(&[leader, vec![back]].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_from_before_the_others_joined_does_not_lead_alone() {
    let mut lab = Lab::new();
    let a = lab.start("a").await;
    a.shutdown().await.unwrap();
    drop(a);
    copy(&lab.dir("a"), &lab.dir("backup"));
    let nodes = three(&mut lab).await;
    nodes[0].shutdown().await.unwrap();
    std::fs::rename(lab.dir("a"), lab.dir("kept")).unwrap();
    std::fs::rename(lab.dir("backup"), lab.dir("a")).unwrap();
    status_is(&nodes[1], "another leader", |s| {
        s.health.writable && s.leader != Some(1)
    })
    .await;
    let e = expected(&start(lab.options("a")).await.err().unwrap());
    assert!(e.contains("older copy"), "{e}");
    std::fs::remove_dir_all(lab.dir("a")).unwrap();
    std::fs::rename(lab.dir("kept"), lab.dir("a")).unwrap();
    let a = lab.start("a").await;
    status_is(&a, "a whole cluster", |s| s.health.healthy).await;
    stop_all(&[a, nodes[1].clone(), nodes[2].clone()]).await;
}
