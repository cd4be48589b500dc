//! What a namespace can do to the proxies of other namespaces.

use super::*;
use ikada_admission::{WarningKind, stored_warnings};
use ikada_policy::PolicySpec;

fn health_check(namespace: &str, target: &str, fields: &str) -> Value {
    let conf = format!("{{{fields}, http: {{path: /health}}}}");
    let spec = format!("{{to: [{{targetRef: {target}, default: {conf}}}]}}");
    object("MeshHealthCheck", namespace, &spec)
}

async fn review(object: &Value) -> Value {
    validation(&Zone::default(), &world(), &request("CREATE", object)).await
}

#[tokio::test]
async fn a_namespace_names_a_file_only_for_its_own_sidecars() {
    let file = "eventLogPath: /tmp/checks";
    for (object, is_allowed) in [
        (health_check("shop", OWN, file), false),
        (health_check("shop", OWN, "interval: 10s"), true),
        (health_check("shop", OTHER, file), true),
        (health_check("kuma-system", OWN, file), true),
    ] {
        let response = review(&object).await;
        assert_eq!(response["allowed"], is_allowed, "{object}: {response}");
        assert_eq!(read(&Zone::default(), &object).is_ok(), is_allowed);
    }
}

#[tokio::test]
async fn a_copy_of_a_producer_policy_is_admitted_confined_and_reported() {
    let zone = Zone::default();
    let world = world();
    let object = health_check("shop", OWN, "eventLogPath: /tmp/checks, interval: 5ms");
    let mut wanted = read_derived(&zone, &object, "u").unwrap();
    wanted.labels.remove(labels::KUBERNETES_UID);
    let admit_from = |origin| {
        let write = WriteRequest::new(origin, &wanted.key, &wanted.labels, &wanted.spec);
        admit(context(&zone, &world), write)
    };
    assert!(admit_from(Origin::Sync).await.is_ok());
    let rejection = admit_from(Origin::Rest).await.map(drop).unwrap_err();
    assert_eq!(
        rejection.into_violations()[0].field,
        "spec.to[0].default.eventLogPath"
    );

    let stored = wanted.resource();
    let conf = &stored.view::<PolicySpec>().unwrap().to[0].conf;
    assert_eq!(
        **conf,
        json!({"interval": "1s", "http": {"path": "/health"}})
    );
    let mut warnings = stored_warnings(&world, zone.admission.mode, &stored);
    warnings.retain(|warning| warning.message.contains("eventLogPath"));
    assert_eq!(warnings[0].kind, WarningKind::NoEffect);
}

#[test]
fn a_service_of_a_namespace_selects_only_there() {
    for (written, confined) in [
        (
            "{dataplaneTags: {k8s.kuma.io/namespace: bank}}",
            "{dataplaneTags: {k8s.kuma.io/namespace: shop}}",
        ),
        (
            "{dataplaneLabels: {matchLabels: {app: db}}}",
            "{dataplaneLabels: {matchLabels: {app: db, k8s.kuma.io/namespace: shop}}}",
        ),
        (
            "{dataplaneRef: {name: db.bank}}",
            "{dataplaneRef: {name: db.bank.shop}}",
        ),
    ] {
        let spec = format!("{{selector: {written}, ports: [{{port: 80}}]}}");
        for (namespace, expected, warnings) in [("shop", confined, 1), ("kuma-system", written, 0)]
        {
            let wanted = read(&Zone::default(), &object("MeshService", namespace, &spec)).unwrap();
            assert_eq!(
                wanted.spec.value()["selector"],
                yaml::parse(expected).unwrap()
            );
            assert_eq!(wanted.ignored_fields.len(), warnings);
        }
    }
}

#[tokio::test]
async fn the_webhook_warns_of_tags_that_any_namespace_can_choose() {
    for (tags, action, is_warned) in [
        ("app: client", "Allow", true),
        (
            "k8s.kuma.io/service-name: client, kuma.io/zone: east",
            "AllowWithShadowDeny",
            true,
        ),
        ("app: client, k8s.kuma.io/namespace: shop", "Allow", false),
        ("kuma.io/service: client_shop_svc", "Allow", false),
        ("kuma.io/zone: east", "Allow", false),
        ("app: client", "Deny", false),
    ] {
        let clients = format!("{{kind: MeshSubset, tags: {{{tags}}}}}");
        let spec = format!("{{from: [{{targetRef: {clients}, default: {{action: {action}}}}}]}}");
        let response = review(&object("MeshTrafficPermission", "shop", &spec)).await;
        assert_eq!(response["allowed"], true, "{response}");
        let warnings = response["warnings"].to_string();
        assert_eq!(warnings.contains("any namespace"), is_warned, "{spec}");
    }
}

#[tokio::test]
async fn the_example_allows_one_identity_of_its_namespace_without_a_warning() {
    let permission = include_str!("../../../../../deploy/kubernetes/shop.yaml")
        .split("---\n")
        .map(|document| yaml::parse(document).unwrap())
        .find(|object| object["kind"] == "MeshTrafficPermission")
        .unwrap();
    let client = json!({"type": "Exact", "value": "spiffe://default/client_shop_svc"});
    assert_eq!(
        permission["spec"]["rules"][0]["default"]["allow"],
        json!([{"spiffeID": client}])
    );
    let response = review(&permission).await;
    assert_eq!(response["allowed"], true, "{response}");
    assert!(response["warnings"][0].is_null(), "{response}");
}
