//! When a proxy gets a new certificate.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_is_renewed_without_any_other_change() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(rotating("4s")).await;
    let stop = CancellationToken::new();
    let reconcile = tokio::spawn(b.proxies.clone().run_reconcile(stop.clone()));
    let session = b.connect("web").await;
    let snapshots = session.snapshots();
    let secret = || {
        snapshots
            .borrow()
            .clone()?
            .typed(type_url::SECRET)?
            .get("identity_cert:secret:default")
            .cloned()
    };
    let certificate = || secret().map(|s| s.body().to_vec());
    // Issue and end, as its version says.
    let times = || {
        let version = secret().unwrap().version_text().to_owned();
        let time = |n| u64::from_str_radix(version.split('-').nth(n).unwrap(), 16).unwrap();
        (time(1), time(2))
    };
    eventually("the first certificate", LIMIT, || certificate().is_some()).await;
    let first = certificate();
    let (issued, end) = times();
    let index = b.store.world().index();
    eventually("another one", LIMIT, || certificate() != first).await;
    assert!(
        (3000..=4000).contains(&(end - issued)),
        "certificates end at a whole second: {issued} {end}"
    );
    let again = times().0;
    assert!(
        again >= issued + (end - issued) * 2 / 5,
        "not before 2/5 of its life: issued {issued}, ends {end}, the next one {again}"
    );
    assert_eq!(b.store.world().index(), index, "nothing else happened");

    // The dataplane goes while the proxy stays: the due certificate cannot be renewed, and that
    // must keep nobody busy.
    b.apply(vec![Op::Delete {
        key: b.id("web").key(),
        expect: Expect::Any,
    }])
    .await;
    let before = certificate();
    eventually("it is due", LIMIT, || {
        b.proxy("web").certificates.is_retrying()
    })
    .await;
    let due = b.proxies.certificates.take_due().1;
    assert!(
        due.is_some_and(|at| at > SystemTime::now() + Duration::from_secs(2)),
        "looked at again after a pause: {due:?}"
    );
    assert_eq!(certificate(), before, "nothing is taken away");
    stop.cancel();
    tokio::time::timeout(Duration::from_secs(2), reconcile)
        .await
        .expect("it stops")
        .unwrap();
}

#[tokio::test]
async fn a_certificate_is_replaced_only_when_its_subject_changes() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(rotating("1h")).await;
    let _session = b.connect("web").await;
    let issued = || {
        b.secrets("web")
            .map(|()| b.proxy("web").certificates.insight().unwrap().regenerations)
            .unwrap()
    };
    assert_eq!([issued(), issued()], [1, 1]);
    let dataplane = |address: &str, service: &str| {
        (
            b.id("web").key(),
            json!({
                "networking": {
                    "address": address,
                    "inbound": [{"port": 80, "tags": {"kuma.io/service": service}}],
                },
            }),
        )
    };
    let mesh = (Key::new(Kind::Mesh, "", "default"), rotating("2h"));
    for ((key, spec), expected) in [
        (dataplane("10.0.0.1", "other"), 2),
        (dataplane("10.0.0.2", "other"), 2),
        (mesh, 3),
    ] {
        b.apply(vec![Op::Put(Put {
            expect: Expect::Any,
            ..Put::new(key, Labels::new(), Json::from_value(&spec))
        })])
        .await;
        assert_eq!(issued(), expected, "{spec}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mtls_off_and_on_again() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(rotating("1h")).await;
    let stop = CancellationToken::new();
    let reconcile = tokio::spawn(b.proxies.clone().run_reconcile(stop.clone()));
    let session = b.connect("web").await;
    let snapshots = session.snapshots();
    let secrets = || {
        snapshots
            .borrow()
            .clone()
            .map(|s| s.typed(type_url::SECRET).map_or(0, |t| t.len()))
    };
    eventually("secrets", LIMIT, || secrets() == Some(2)).await;
    let mesh = |spec: &Value| {
        Op::Put(Put::new(
            Key::new(Kind::Mesh, "", "default"),
            Labels::new(),
            Json::from_value(spec),
        ))
    };
    b.apply(vec![mesh(&json!({}))]).await;
    eventually("no secrets", LIMIT, || secrets() == Some(0)).await;
    assert!(b.proxy("web").certificates.insight().is_none());
    b.apply(vec![mesh(&rotating("1h"))]).await;
    eventually("secrets again", LIMIT, || secrets() == Some(2)).await;
    stop.cancel();
    reconcile.await.unwrap();
}
