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

#[tokio::test]
async fn those_who_register_soon_after_a_slow_write_share_an_entry() {
    let b = Arc::new(Bench::new(Duration::from_secs(3600)).await);
    b.mesh(json!({})).await;
    let before = b.store.world().index();
    let connect = |n: usize| {
        let b = b.clone();
        tokio::spawn(async move { b.connect(&format!("web-{n}")).await })
    };
    tokio::time::pause();

    let held = b.store.stall().await;
    let first = connect(0);
    tokio::time::sleep(Duration::from_millis(50)).await;
    drop(held);
    let mut sessions = vec![first.await.unwrap()];

    let mut connecting = Vec::new();
    for n in 1..=10 {
        connecting.push(connect(n));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for task in connecting {
        sessions.push(task.await.unwrap());
    }

    assert_eq!(b.store.world().index() - before, 2);
    assert!((0..sessions.len()).all(|n| b.dataplane(&format!("web-{n}")).is_some()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_reaches_a_connected_proxy_while_others_wait_and_all_get_their_turn() {
    let b = Arc::new(Bench::new(Duration::from_secs(3600)).await);
    b.mesh(json!({})).await;
    let stop = CancellationToken::new();
    let reconcile = tokio::spawn(b.proxies.clone().run_reconcile(stop.clone()));
    let connected = b.connect("connected").await;
    let digest = || {
        connected
            .snapshots()
            .borrow()
            .as_ref()
            .map(|it| it.digest())
    };
    eventually("its configuration", LIMIT, || digest().is_some()).await;
    let before = digest();

    // The admitted streams send no request until then, so they keep their permits.
    let may_send = CancellationToken::new();
    let arrive = |n: usize| {
        let b = b.clone();
        let may_send = may_send.clone();
        async move {
            let source = ProxySource(b.proxies.clone());
            let permit = b.proxies.wait_for_turn(None).await.unwrap();
            may_send.cancelled().await;

            let name = format!("web-{n}");
            let metadata = json!({"dataplane.resource": resource(&name).to_string()});
            let mut open = b.opening(&name, &metadata, false);
            open.permit = Some(permit);
            source.open(open).await.unwrap()
        }
    };
    let streams = Vec::from_iter((0..MANY).map(|n| tokio::spawn(arrive(n))));
    let arrivals = &b.proxies.connect.arrivals;
    eventually("a line", LIMIT, || arrivals.is_crowded()).await;

    let log = json!({"backends": [{"type": "File", "file": {"path": "/dev/stdout"}}]});
    let spec = json!({"targetRef": {"kind": "Mesh"}, "rules": [{"default": log}]});
    let policy = super::batches::put(Kind::MeshAccessLog, "inbound", &[], &spec);
    b.apply(vec![Op::Put(policy)]).await;
    eventually("the change", LIMIT, || digest() != before).await;
    assert_eq!(b.proxies.count(), 1);

    // Some leave while they wait.
    streams.iter().step_by(3).for_each(|stream| stream.abort());
    may_send.cancel();
    let mut sessions = Vec::new();
    for stream in streams {
        sessions.extend(stream.await);
    }
    assert!(sessions.len() >= MANY * 2 / 3);
    eventually("all have a configuration", LIMIT, || {
        sessions.iter().all(|s| s.snapshots().borrow().is_some())
    })
    .await;
    eventually("no line", LIMIT, || !arrivals.is_crowded()).await;
    stop.cancel();
    reconcile.await.unwrap();
}
