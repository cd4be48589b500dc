//! Links between members that fail while all nodes run.

use super::{cluster::stop_all, *};
use crate::{Accept, collect_status::count_as_voters};
use ikada_raft::connection::Io;
use std::{io, net::SocketAddr};

/// TCP on which one address can refuse new connections.
#[derive(Default)]
struct FirewalledTcp(parking_lot::Mutex<Option<String>>);

#[async_trait::async_trait]
impl Wire for FirewalledTcp {
    async fn connect(&self, address: &str) -> io::Result<Io> {
        if self.0.lock().as_deref() == Some(address) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Tcp.connect(address).await
    }

    async fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Accept>> {
        Tcp.bind(address).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_that_one_follower_cannot_call_the_other() {
    let mut lab = Lab::new();
    let a = lab.start("a").await;
    let made = token(&a, 2).await;
    let b = lab.join("b", &made).await;
    let firewall = Arc::new(FirewalledTcp::default());
    let mut options = lab.options("c");
    options.wire = firewall.clone();
    options.join = Some(Join {
        addresses: made.addresses.clone(),
        token: made.token.clone(),
        learner: false,
    });
    let c = start(options).await.unwrap();
    let followers = [b.shared.node(), c.shared.node()];
    let nodes = [a.clone(), b.clone(), c];
    status_is(&a, "three voters", |s| s.health.tolerates == 1).await;

    *firewall.0.lock() = Some(b.listening().to_string());

    let names_the_link = |status: &ClusterStatus| {
        let problems = &status.members[1].problems;
        problems
            .iter()
            .any(|problem| problem.peer == Some(followers[1]))
    };
    for node in &nodes {
        let status = status_is(node, "a broken link", names_the_link).await;
        assert!(!status.health.healthy);
        assert_eq!(status.health.tolerates, 0);
    }
    eventually("a broken link in the metrics' status", || async {
        names_the_link(&a.latest_status())
    })
    .await;
    assert!(count_as_voters(&a.shared, &followers.into()).await < 2);

    *firewall.0.lock() = None;

    status_is(&a, "a healthy cluster", |s| s.health.healthy).await;
    stop_all(&nodes).await;
}
