//! Who gets how much of a pool, and in which order.

use futures::FutureExt;
use ikada_shares::{Full, Holder, Permit, Pool, spawn_blocking};

fn tenant(name: &str) -> Holder {
    Holder::Tenant(name.into())
}

fn administrator(name: &str) -> Holder {
    Holder::Administrator(name.into())
}

fn fill(pool: &Pool, holder: Holder) -> Vec<Permit> {
    std::iter::from_fn(|| pool.try_acquire(holder.clone()).ok()).collect()
}

fn granted(request: &mut (impl Future<Output = Permit> + Unpin)) -> Option<Permit> {
    request.now_or_never()
}

#[test]
fn a_lone_caller_that_is_no_tenant_has_the_whole_capacity() {
    let pool = Pool::new(8);
    for holder in [
        Holder::Node,
        administrator("a"),
        Holder::Unconfined("a".into()),
    ] {
        assert_eq!(fill(&pool, holder).len(), 8);
    }
}

#[test]
fn tenants_get_shares_and_cannot_take_the_reserves() {
    let pool = Pool::new(8);
    let held = ["a", "b", "c", "d"].map(|name| fill(&pool, tenant(name)));
    assert!(held.iter().all(|permits| permits.len() == 2));
    assert_eq!(pool.try_acquire(tenant("a")).err(), Some(Full::Share(2)));
    assert_eq!(pool.try_acquire(tenant("e")).err(), Some(Full::Pool(8)));
    let reserved = [Holder::Node, administrator("a"), administrator("b")];
    let reserved = reserved.map(|holder| fill(&pool, holder));
    assert_eq!(reserved.each_ref().map(Vec::len), [2, 2, 0]);
}

#[test]
fn holders_take_turns() {
    let pool = Pool::new(1);
    let first = pool.try_acquire(tenant("eve")).unwrap();
    let mut eve = Box::pin(pool.acquire(tenant("eve")));
    let mut jane = Box::pin(pool.acquire(tenant("jane")));
    assert!(granted(&mut eve).is_none());
    assert!(granted(&mut jane).is_none());
    drop(first);
    assert!(granted(&mut eve).is_none());
    assert!(granted(&mut jane).is_some());
    assert!(granted(&mut eve).is_some());
}

#[test]
fn a_tenant_that_waits_for_its_share_delays_nobody() {
    let pool = Pool::new(2);
    let _held = fill(&pool, tenant("eve"));
    let mut eve = Box::pin(pool.acquire(tenant("eve")));
    assert!(granted(&mut eve).is_none());
    assert!(pool.try_acquire(tenant("jane")).is_ok());
}

#[test]
fn only_a_reserve_overtakes_a_large_request() {
    let pool = Pool::new(8);
    let mut small = pool.try_acquire(tenant("a")).unwrap();
    assert!(small.try_raise_to(2));
    assert!(!small.try_raise_to(3));
    let mut large = Box::pin(pool.acquire_many(tenant("b"), 100));
    assert!(granted(&mut large).is_none());
    assert!(pool.try_acquire(tenant("c")).is_err());
    assert!(pool.try_acquire(administrator("a")).is_ok());
    drop(small);
    assert!(granted(&mut large).is_some());
}

#[test]
fn an_abandoned_request_keeps_nothing_even_if_it_was_granted() {
    let pool = Pool::new(1);
    let first = pool.try_acquire(tenant("a")).unwrap();
    let mut early = Box::pin(pool.acquire(tenant("b")));
    let mut late = Box::pin(pool.acquire(tenant("b")));
    assert!(granted(&mut early).is_none());
    assert!(granted(&mut late).is_none());
    assert_eq!(pool.demand(&tenant("b")), 2);
    drop(early);
    drop(first);
    drop(late);
    assert_eq!(pool.demand(&tenant("b")), 0);
    assert_eq!(fill(&pool, tenant("c")).len(), 1);
}

#[tokio::test]
async fn blocking_work_keeps_its_holder() {
    let ask = || async { spawn_blocking(Holder::current).await.unwrap() };
    assert_eq!(tenant("a").scope(ask()).await, tenant("a"));
    assert_eq!(ask().await, Holder::Node);
}

#[test]
fn the_addresses_of_one_machine_have_one_name() {
    let name = |address: &str| Holder::name_of(address.parse().unwrap());
    assert_eq!(name("2001:db8::1"), name("2001:db8::2"));
    assert_ne!(name("::ffff:192.0.2.1"), name("::ffff:192.0.2.2"));
}
