//! Members that are somewhere else after a restart.

use super::{
    cluster::{has, stop_all, three},
    *,
};
use std::collections::BTreeSet;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Starts the first members, one for each entry of `told`, which lists the others whose addresses
/// it is told.
async fn start_at(
    lab: &mut Lab,
    host: &str,
    ports: [u16; 3],
    told: &[&[usize]],
) -> Vec<Arc<ClusterNode>> {
    let mut starts = Vec::new();
    for ((name, port), told) in NAMES.into_iter().zip(ports).zip(told) {
        lab.ports.insert(name.to_owned(), port);
        let mut options = lab.options(name);
        options.advertise = format!("{host}:{port}");
        let addresses: Vec<String> = told
            .iter()
            .map(|n| format!("{host}:{}", ports[*n]))
            .collect();
        options.join = (!addresses.is_empty()).then(|| Join {
            addresses,
            token: String::new(),
            learner: false,
        });
        starts.push(start(options));
    }
    futures::future::try_join_all(starts).await.unwrap()
}

fn has_address(status: &ClusterStatus, port: u16) -> bool {
    status
        .members
        .iter()
        .any(|member| member.address == format!("127.0.0.1:{port}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_moved_member_that_starts_after_the_election_is_found() {
    let mut lab = Lab::new();
    stop_all(&three(&mut lab).await).await;
    let ports = [free_port(), free_port(), free_port()];
    let mut nodes = start_at(&mut lab, "127.0.0.1", ports, &[&[1, 2], &[]]).await;
    status_is(&nodes[0], "a quorum of two at new addresses", |s| {
        has_address(s, ports[0]) && has_address(s, ports[1])
    })
    .await;
    write(&nodes[0], "missed").await;

    // The third member knows only the old addresses, and only the first one was told its new
    // address.
    lab.ports.insert("c".to_owned(), ports[2]);
    nodes.push(lab.start("c").await);
    status_is(&nodes[1], "the late member is found", |s| {
        s.health.healthy && has_address(s, ports[2])
    })
    .await;
    assert!(has(&nodes[2], "missed").await);
    stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_have_moved_at_once_find_each_other() {
    let mut lab = Lab::new();
    let mut nodes = three(&mut lab).await;
    let first = NAMES.map(|name| lab.ports[name]);
    let fresh = || [free_port(), free_port(), free_port()];
    let second = fresh();
    let third = fresh();
    let fourth = fresh();
    let nothing: [&[usize]; 3] = [&[], &[], &[]];
    for (n, (what, host, ports, told)) in [
        (
            "a majority at addresses that one is told",
            "127.0.0.1",
            second,
            [&[1, 2][..], &[], &[]],
        ),
        (
            "a majority at names, each told of the next",
            "localhost",
            third,
            [&[1], &[2], &[]],
        ),
        (
            "a majority where everybody has the address of another",
            "localhost",
            [third[1], third[2], third[0]],
            nothing,
        ),
        (
            "a majority where one has stayed",
            "localhost",
            [third[1], fourth[1], fourth[2]],
            nothing,
        ),
        (
            "a majority back at the first addresses",
            "127.0.0.1",
            first,
            [&[], &[0], &[0]],
        ),
    ]
    .into_iter()
    .enumerate()
    {
        stop_all(&nodes).await;
        drop(nodes);
        nodes = start_at(&mut lab, host, ports, &told).await;
        let all: BTreeSet<String> = ports.iter().map(|port| format!("{host}:{port}")).collect();
        let known = |s: &ClusterStatus| {
            s.members
                .iter()
                .map(|m| m.address.clone())
                .collect::<BTreeSet<_>>()
                == all
        };
        status_is(&nodes[0], what, |s| s.health.healthy && known(s)).await;
        let name = format!("t-{n}");
        write(&nodes[1], &name).await;
        assert!(
            has(&nodes[2], &name).await && has(&nodes[0], "t-0").await,
            "{what}"
        );
    }
    stop_all(&nodes).await;
}
