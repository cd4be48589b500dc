//! Many proxies at once.

use super::*;
use ikada_world::ProposeError;

const MANY: usize = 300;

async fn all_connect(b: &Arc<Bench>) -> Vec<session::ProxySession> {
    let tasks: Vec<_> = (0..MANY)
        .map(|n| {
            let b = b.clone();
            tokio::spawn(async move { b.connect(&format!("web-{n}")).await })
        })
        .collect();
    let mut all = Vec::new();
    for t in tasks {
        all.push(t.await.unwrap());
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn those_who_register_at_once_share_entries_and_one_that_does_not_fit_harms_nobody() {
    let b = Arc::new(Bench::new(Duration::from_secs(3600)).await);
    b.mesh(json!({})).await;
    let before = b.store.world().index();
    // The first one is on its way before the others start, so all of those gather.
    let held = b.store.stall().await;
    let proposals = b.store.proposals();
    let first = tokio::spawn({
        let b = b.clone();
        async move { b.connect("first").await }
    });
    eventually("the first is proposed", LIMIT, || {
        b.store.proposals() > proposals
    })
    .await;
    let connecting = tokio::spawn({
        let b = b.clone();
        async move { all_connect(&b).await }
    });
    let bad = tokio::spawn({
        let b = b.clone();
        async move {
            // It builds on a version that is not there.
            let put = Put {
                expect: Expect::Version(12345),
                ..Put::new(
                    b.id("bad").key(),
                    Labels::new(),
                    Json::from_value(&resource("bad")),
                )
            };
            let store: Arc<dyn Replicator> = b.store.clone();
            b.proxies.connect.registrations.put(&store, put).await
        }
    });
    eventually("all wait", LIMIT, || {
        b.proxies.connect.registrations.waiting() > MANY
    })
    .await;
    drop(held);
    let _first = first.await.unwrap();
    let sessions = connecting.await.unwrap();
    assert!(matches!(bad.await.unwrap(), Err(ProposeError::Rejected(_))));
    assert_eq!(sessions.len(), MANY);
    assert!(
        (0..MANY).all(|n| b.dataplane(&format!("web-{n}")).is_some())
            && b.dataplane("bad").is_none()
    );
    let entries = b.store.world().index() - before;
    assert!(entries < 30, "{entries} entries for {MANY} proxies");
    // Who comes again with the same dataplane writes nothing.
    let index = b.store.world().index();
    let again = all_connect(&b).await;
    assert_eq!(b.store.world().index(), index);
    drop(again);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_generations_are_limited_and_all_proxies_get_one() {
    let b = Arc::new(Bench::new(Duration::from_secs(3600)).await);
    b.mesh(json!({})).await;
    let sessions = all_connect(&b).await;
    let marked = b.proxies.configure.inbox.lock().marked.len();
    assert!(marked > 0 && marked < MANY / 2, "{marked} marked at once");
    // Some leave while they wait.
    let (gone, here): (Vec<_>, Vec<_>) = sessions
        .into_iter()
        .enumerate()
        .partition(|(n, _)| n % 3 == 0);
    gone.iter().for_each(|(_, s)| s.closed(&client_left()));
    let stop = CancellationToken::new();
    let reconcile = tokio::spawn(b.proxies.clone().run_reconcile(stop.clone()));
    eventually("all have a configuration", LIMIT, || {
        here.iter().all(|(_, s)| s.snapshots().borrow().is_some())
    })
    .await;
    stop.cancel();
    reconcile.await.unwrap();
}
