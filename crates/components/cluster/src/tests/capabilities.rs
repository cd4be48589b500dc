//! Members that lack a kind or a field. MeshTLS stands in for a kind of a later release.

use super::*;
use ikada_world::{Capabilities, Capability, Expect, ProposeError};

fn without_fields() -> Capabilities {
    Capabilities::default()
        .without(Capability::all().filter(|it| matches!(it, Capability::Field(_))))
}

fn older() -> Capabilities {
    without_fields().without([Capability::Kind(Kind::MeshTLS)])
}

fn new_kind() -> Op {
    Op::Put(Put::new(
        Key::new(Kind::MeshTLS, "default", "strict"),
        Labels::new(),
        Json::default(),
    ))
}

fn mesh(spec: &str) -> Op {
    Op::Put(Put::new(
        Key::new(Kind::Mesh, "", "default"),
        Labels::new(),
        Json::from_text(spec).unwrap(),
    ))
}

fn new_field() -> Op {
    mesh(r#"{"networking": {"webSockets": true}}"#)
}

async fn propose(node: &ClusterNode, op: Op) -> Result<(), ProposeError> {
    node.store()
        .propose(Command {
            id: node.store().new_id(),
            ops: vec![op],
        })
        .await
        .map(drop)
}

/// Joins as a learner, or restarts if the node is a member.
async fn run(
    lab: &mut Lab,
    name: &str,
    token: &NewToken,
    capabilities: Capabilities,
) -> Result<Arc<ClusterNode>, StartError> {
    let mut options = lab.options(name);
    options.raft.capabilities = capabilities;
    options.join = Some(Join {
        addresses: token.addresses.clone(),
        token: token.token.clone(),
        learner: true,
    });
    start(options).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_a_member_cannot_read_is_rejected_until_it_restarts_with_a_newer_program() {
    let mut lab = Lab::new();
    let a = lab.start("a").await;
    let token = token(&a, 2).await;
    let b = run(&mut lab, "b", &token, Capabilities::default())
        .await
        .unwrap();
    let old = run(&mut lab, "old", &token, older()).await.unwrap();
    let id = old.store().node_id();
    let kind = Key::new(Kind::MeshTLS, "default", "strict");
    eventually("b is ready", || async {
        b.store().linearizable().await.is_ok()
    })
    .await;
    for (node, op) in [
        (&a, new_kind()),
        (&b, new_kind()),
        (&a, new_field()),
        (&b, new_field()),
    ] {
        let rejected = propose(node, op).await;
        assert!(
            matches!(
                &rejected,
                Err(
                    ProposeError::Unreadable(why)
                ) if why.member.starts_with(&format!("node {id} (old,"))
            ),
            "{rejected:?}"
        );
    }
    assert_eq!(
        b.store().member_capabilities().common(),
        older(),
        "a zone announces this"
    );
    write(&b, "other").await;
    eventually("the old member goes on", || async {
        old.store().world().get(&key("other")).is_some()
    })
    .await;
    assert!(old.store().world().get(&kind).is_none());

    old.shutdown().await.unwrap();
    drop(old);
    assert!(
        propose(&a, new_kind()).await.is_err(),
        "a member that is down still counts"
    );
    let upgraded = run(&mut lab, "old", &token, Capabilities::default())
        .await
        .unwrap();
    eventually("the upgrade is noticed", || async {
        propose(&b, new_field()).await.is_ok()
    })
    .await;
    upgraded.shutdown().await.unwrap();
    drop(upgraded);

    let downgraded = run(&mut lab, "old", &token, older()).await.unwrap();
    status_is(&a, "the downgrade is noticed", |status| {
        status
            .warnings
            .iter()
            .any(|w| w.contains("does not know networking.webSockets"))
    })
    .await;
    assert!(matches!(
        propose(&a, new_kind()).await,
        Err(ProposeError::Unreadable(_))
    ));
    a.remove(id, false).await.unwrap();
    propose(&a, new_kind()).await.unwrap();
    for node in [downgraded, b, a] {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_read_the_state_or_the_log_is_refused() {
    let mut lab = Lab::new();
    let mut options = lab.options("a");
    // Without a history, only the log names a resource that was deleted.
    options.raft.history.max_bytes = 0;
    let a = start(options).await.unwrap();
    let token = token(&a, 1).await;
    let delete = Op::Delete {
        key: new_kind().key().clone(),
        expect: Expect::Exists,
    };
    for (ops, reason) in [
        (
            vec![new_field()],
            "networking.webSockets of a Mesh, which the cluster has in Mesh",
        ),
        (
            vec![mesh("{}"), new_kind()],
            "the kind MeshTLS, which the cluster has in MeshTLS",
        ),
        (
            vec![delete],
            "the kind MeshTLS, which the cluster has in the log",
        ),
    ] {
        for op in ops {
            propose(&a, op).await.unwrap();
        }
        let refused = one_line(&run(&mut lab, "old", &token, older()).await.err().unwrap());
        assert!(refused.contains(reason), "{refused}");
    }
    assert_eq!(a.store().status().members.len(), 1);

    // Between the check and the change of the membership, the node counts as a member.
    let store = a.store();
    let joining = store.begin_join("old", &without_fields()).await.unwrap();
    assert!(matches!(
        propose(&a, new_field()).await,
        Err(ProposeError::Unreadable(why)) if why.member == "the joining node old"
    ));
    drop(joining);
    propose(&a, new_field()).await.unwrap();

    let new = run(&mut lab, "old", &token, Capabilities::default())
        .await
        .expect("the token is not used up");
    new.shutdown().await.unwrap();
    a.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_baseline_cannot_join_and_is_reported_as_a_member() {
    const REASON: &str = "does not know the protocols of Ikada";
    let too_old = || Capabilities::default().without([Capability::Baseline]);
    let mut lab = Lab::new();
    let a = lab.start("a").await;
    let token = token(&a, 1).await;

    let refused = one_line(&run(&mut lab, "b", &token, too_old()).await.err().unwrap());
    assert!(refused.contains(REASON), "{refused}");

    propose(&a, mesh("{}")).await.unwrap();
    let b = run(&mut lab, "b", &token, Capabilities::default())
        .await
        .unwrap();
    b.shutdown().await.unwrap();
    drop(b);
    let b = run(&mut lab, "b", &token, too_old()).await.unwrap();
    status_is(&a, "the downgrade is noticed", |status| {
        status
            .warnings
            .iter()
            .any(|warning| warning.contains(REASON))
    })
    .await;

    b.shutdown().await.unwrap();
    a.shutdown().await.unwrap();
}
