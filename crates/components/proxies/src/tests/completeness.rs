//! What proxies get while the store is incomplete.

use super::*;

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
