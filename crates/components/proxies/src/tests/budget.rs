//! A proxy whose policies exceed the generation budget.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_over_budget_keeps_its_configuration_and_names_the_policy() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    tokio::spawn(b.proxies.clone().run_reconcile(CancellationToken::new()));
    let session = b.connect("web").await;
    let snapshots = session.snapshots();
    let digest = || {
        snapshots
            .borrow()
            .as_ref()
            .map(|snapshot| snapshot.digest())
    };
    eventually("the first configuration", LIMIT, || digest().is_some()).await;
    let before = digest();
    let has_error = || b.proxy("web").state.lock().error.is_some();

    // It is stored past the checks of a write, as an earlier version would have stored it.
    let key = Key::new(Kind::MeshProxyPatch, "default", "deep");
    let change = json!({
        "operation": "Patch",
        "jsonPatches": [{"op": "add", "path": "/a".repeat(20_000), "value": 1}],
    });
    let spec =
        Json::from_value(&json!({"default": {"appendModifications": [{"listener": change}]}}));
    b.apply(vec![Op::Put(Put::new(key.clone(), Labels::new(), spec))])
        .await;
    eventually("the error", LIMIT, has_error).await;
    b.proxies.flush_insights().await;
    let insight = b
        .store
        .world()
        .get(&b.id("web").insight())
        .unwrap()
        .spec
        .parsed();
    assert!(
        insight["lastError"]
            .as_str()
            .unwrap()
            .contains("MeshProxyPatch \"deep\""),
        "{insight}"
    );
    assert_eq!(digest(), before);

    b.apply(vec![Op::Delete {
        key,
        expect: Expect::Any,
    }])
    .await;
    eventually("the end of the error", LIMIT, || !has_error()).await;
}
