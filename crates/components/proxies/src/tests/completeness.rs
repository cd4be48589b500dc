//! What proxies get while the store is incomplete.

use super::*;
use ikada_api_types::batch::ProxyState;
use ikada_world::restore;

fn marker() -> Key {
    Key::new(Kind::Mesh, "", "complete")
}

pub(super) fn make_incomplete(b: &Bench) {
    b.proxies
        .require_complete_store(|world| world.get(&marker()).is_some());
}

async fn make_complete(b: &Bench) {
    let put = Put::new(marker(), Labels::new(), Json::from_value(&json!({})));
    b.apply(vec![Op::Put(put)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_proxy_without_a_configuration_is_served_until_the_store_is_complete() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    make_incomplete(&b);
    tokio::spawn(b.proxies.clone().run_reconcile(CancellationToken::new()));
    let is_served = |name: &str| b.proxy(name).snapshot.borrow().is_some();
    let has_error = || b.proxy("old").state.lock().error.is_some();

    let metadata = json!({"dataplane.resource": resource("old").to_string()});
    let _old = b.connect_as(&b.proxies, "old", &metadata, true).await;
    let _new = b.connect("new").await;

    eventually("the new proxy is served", LIMIT, || is_served("new")).await;
    eventually("the old proxy shows why it waits", LIMIT, has_error).await;
    assert!(!is_served("old"));
    assert!(!b.proxy("old").handle.is_ended());

    // For a write, that is a wait and no failure.
    let rollout = b.proxies.rollout(1, &[], "here");
    let held = rollout.proxies.iter().find(|it| it.name == "old").unwrap();
    assert_eq!(held.state, ProxyState::Generating);
    assert_eq!(held.reason, b.proxy("old").state.lock().error);

    make_complete(&b).await;

    eventually("the old proxy is served", LIMIT, || is_served("old")).await;
    assert!(!has_error());
}

#[tokio::test]
async fn only_a_complete_store_tells_a_proxy_that_its_dataplane_is_gone() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    make_incomplete(&b);
    let metadata = json!({});

    let early = b.try_connect(&b.proxies, "web", &metadata, true).await;
    make_complete(&b).await;
    let late = b.try_connect(&b.proxies, "web", &metadata, true).await;

    assert_eq!(early.err().unwrap().code(), tonic::Code::Unavailable);
    assert_eq!(late.err().unwrap().code(), tonic::Code::Unauthenticated);
}

#[tokio::test]
async fn proxies_are_not_held_until_their_certificates_expire() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    make_incomplete(&b);
    let world = ikada_world::World::empty();
    assert!(!b.proxies.is_store_complete(&world));

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(601)).await;

    assert!(b.proxies.is_store_complete(&world));
}

/// Writes the record with which a restored cluster begins.
pub(super) async fn mark_restored(b: &Bench) {
    let Op::Delete { key, .. } = restore::end() else {
        panic!("the end of a restore deletes its record");
    };
    let put = Put::new(key, Labels::new(), Json::from_value(&json!({})));
    b.apply(vec![Op::Put(put)]).await;
}

async fn connect_configured(b: &Bench, name: &str) -> session::ProxySession {
    let metadata = json!({"dataplane.resource": resource(name).to_string()});
    b.connect_as(&b.proxies, name, &metadata, true).await
}

#[tokio::test]
async fn only_a_backup_with_proxies_awaits_them() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    let awaits_proxies = || {
        let restored = restore::begin((*b.store.world()).clone(), now());
        restore::pending_since(&restored).is_some()
    };
    assert!(!awaits_proxies());

    let _web = b.connect("web").await;
    b.proxies.flush_insights().await;

    assert!(awaits_proxies());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_proxy_gets_nothing_from_a_backup_until_the_restore_is_complete() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    mark_restored(&b).await;
    tokio::spawn(b.proxies.clone().run_reconcile(CancellationToken::new()));
    let is_served = || b.proxy("old").snapshot.borrow().is_some();
    let error = || b.proxy("old").state.lock().error.clone();

    let _old = connect_configured(&b, "old").await;

    eventually("the proxy shows why it waits", LIMIT, || error().is_some()).await;
    assert!(error().unwrap().contains("was restored"));
    assert!(!is_served());

    b.apply(vec![restore::end()]).await;

    eventually("the proxy is served", LIMIT, is_served).await;
}

#[tokio::test]
async fn a_restore_that_no_leader_completes_holds_proxies_for_three_minutes() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    mark_restored(&b).await;
    let _old = connect_configured(&b, "old").await;
    let world = b.store.world();
    assert!(b.proxies.keeps_configuration(&world, &b.proxy("old")));

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(181)).await;

    assert!(!b.proxies.keeps_configuration(&world, &b.proxy("old")));
}
