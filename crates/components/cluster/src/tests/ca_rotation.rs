//! The peer CA is replaced while the cluster runs.

use super::*;
use crate::{
    client::Peer,
    tls::{Tls, TlsNet},
};
use ikada_ca::node_ca::{NodeCa, NodeCaRole};

async fn change_ca(nodes: &[Arc<ClusterNode>], change: impl FnOnce(&mut NodeCa)) {
    let store = nodes[0].store();
    let world = store.linearizable().await.unwrap();
    let mut ca = NodeCa::read(&world, NodeCaRole::Peers).unwrap();
    change(&mut ca);
    let ops = vec![ca.write(&world, NodeCaRole::Peers)];
    let id = store.new_id();
    store.propose(Command { id, ops }).await.unwrap();

    let revision = store.world().revision();
    for node in nodes {
        eventually("the change", || async {
            node.store().world().revision() >= revision
        })
        .await;
    }
    for node in nodes {
        assert!(node.adopt_stored_ca().await);
    }
}

/// Connects as a member, with a certificate of the `old` CA. It trusts the `new` one too.
async fn connect_with(old: &PemPair, new: &PemPair, node: &ClusterNode) -> Option<Peer> {
    let mut stolen = credentials(old, node.store().cluster_id(), node.store().node_id());
    stolen.idle_ca = ikada_pki::certificates_der(&new.cert_pem).unwrap().pop();
    let tls = Arc::new(Tls::new(Arc::new(SystemClock)));
    tls.set(&stolen).unwrap();

    let wire = Arc::new(Tcp);
    let address = node.listening().to_string();
    let shown = TlsNet { tls, wire }.connect_any(&address).await.ok()?;
    let mut peer = Peer::over(shown.io).await.ok()?;
    peer.lineage().await.is_ok().then_some(peer)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_peer_ca_opens_nothing_after_a_rotation_and_all_nodes_go_on() {
    let mut lab = Lab::new();
    let first = lab.start("a").await;
    let invitation = token(&first, 1).await;
    let mut nodes = vec![first, lab.join("b", &invitation).await];
    let lineage = nodes[0].incarnation().unwrap().lineage;
    let old = own_ca(&nodes[0]);
    let new = foreign_ca();

    change_ca(&nodes, |ca| ca.start(new.clone())).await;
    change_ca(&nodes, NodeCa::switch).await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    nodes.push(lab.start("b").await);
    let mut open = connect_with(&old, &new, &nodes[0]).await.unwrap();
    change_ca(&nodes, NodeCa::withdraw_idle).await;

    assert!(connect_with(&old, &new, &nodes[0]).await.is_none());
    assert!(open.lineage().await.is_err());

    // This node applies a log that begins with the old CA.
    let invitation = token(&nodes[0], 1).await;
    nodes.push(lab.join("c", &invitation).await);
    status_is(&nodes[0], "three voters", |status| {
        status.health.summary.contains("3 of 3 voters")
    })
    .await;
    write(&nodes[2], "after").await;
    for node in nodes {
        assert_eq!(node.incarnation().unwrap().lineage, lineage);
        node.shutdown().await.unwrap();
    }
}
