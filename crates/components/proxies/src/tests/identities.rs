//! Certificates of MeshIdentities: a proxy keeps the one that it has until others know the next.

use super::*;
use crate::authentication::Grant;
use ikada_pki::PemPair;

fn secret(name: &str, pem: &str) -> Op {
    let spec = ikada_world::secrets::spec(pem.as_bytes());
    Op::Put(Put::new(
        Key::new(Kind::Secret, "default", name),
        Labels::new(),
        spec,
    ))
}

fn pair() -> PemPair {
    ikada_pki::identity_ca("t", SystemTime::now()).unwrap()
}

fn ca(pair: &PemPair) -> Vec<Op> {
    vec![
        secret("i-root-ca", &pair.cert_pem),
        secret("i-private-key", &pair.key_pem),
    ]
}

/// In use with this CA.
fn identity(path: &str, ca: &str) -> Op {
    let names = json!({"trustDomain": "t", "path": path});
    let spec = json!({"selector": {"dataplane": {}}, "spiffeID": names,
        "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}}});
    let terms = json!({
        "selector": {"dataplane": {}},
        "spiffeID": names,
        "provider": {"type": "Bundled"},
        "ca": ca,
    });
    let put = Put::new(
        Key::new(Kind::MeshIdentity, "default", "i"),
        Labels::new(),
        Json::from_value(&spec),
    );
    Op::Put(Put {
        status: Some(Json::from_value(&json!({ "inUse": terms }))),
        ..put
    })
}

fn exclusive() -> Value {
    json!({"meshServices": {"mode": "Exclusive"}})
}

fn metadata(name: &str, labels: Value) -> Value {
    let mut dataplane = resource(name);
    dataplane["labels"] = labels;
    json!({"dataplane.type": "dataplane", "dataplane.resource": dataplane.to_string()})
}

impl Bench {
    /// Issues what is due, and returns the SPIFFE ID and the subject of the proxy's certificate.
    fn named(&self, name: &str) -> Result<(String, Vec<u8>), certificates::CertificateError> {
        self.secrets(name)
            .map(|()| self.proxy(name).certificates.issued_for().unwrap())
    }
}

#[tokio::test]
async fn a_replaced_ca_issues_nothing_until_it_is_accepted() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(exclusive()).await;
    let old = pair();
    let new = pair();
    b.apply(ca(&old)).await;
    b.apply(vec![identity("/all", &old.cert_pem)]).await;
    let _web = b.connect_with("web", &metadata("web", json!({}))).await;
    let first = b.named("web").unwrap();
    b.apply(ca(&new)).await;
    assert_eq!(b.named("web").unwrap(), first, "it keeps what it has");
    let _late = b.connect_with("late", &metadata("late", json!({}))).await;
    assert!(
        b.named("late")
            .unwrap_err()
            .to_string()
            .contains("not all proxies trust")
    );
    b.apply(vec![identity("/all", &new.cert_pem)]).await;
    let second = b.named("web").unwrap();
    assert!(second.0 == first.0 && second.1 != first.1 && b.named("late").is_ok());
}

#[tokio::test]
async fn another_label_gives_another_name_when_others_know_it() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(exclusive()).await;
    let pair = pair();
    b.apply(ca(&pair)).await;
    b.apply(vec![identity("/{{ label \"app\" }}", &pair.cert_pem)])
        .await;
    let service = |ids: &[&str]| {
        let ids: Vec<Value> = ids
            .iter()
            .map(|id| json!({"type": "SpiffeID", "value": id}))
            .collect();
        let spec =
            json!({"selector": {"dataplaneTags": {"kuma.io/service": "web"}}, "identities": ids});
        Op::Put(Put::new(
            Key::new(Kind::MeshService, "default", "web"),
            Labels::new(),
            Json::from_value(&spec),
        ))
    };
    b.apply(vec![service(&["spiffe://t/a"])]).await;
    let _web = b
        .connect_with("web", &metadata("web", json!({"app": "a"})))
        .await;
    assert_eq!(b.named("web").unwrap().0, "spiffe://t/a");
    let stored = b.dataplane("web").unwrap();
    let labels = Labels::from([("app".to_owned(), "b".to_owned())]);
    b.apply(vec![Op::Put(Put::new(
        stored.key.clone(),
        labels,
        stored.spec.clone(),
    ))])
    .await;
    assert_eq!(b.named("web").unwrap().0, "spiffe://t/a");
    b.apply(vec![service(&["spiffe://t/a", "spiffe://t/b"])])
        .await;
    eventually("its new name", LIMIT, || {
        b.named("web").unwrap().0 == "spiffe://t/b"
    })
    .await;
}

#[tokio::test]
async fn a_proxy_that_cannot_be_named_stays_with_the_ca_of_the_mesh() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    let mut mesh = rotating("1h");
    mesh["meshServices"] = exclusive()["meshServices"].clone();
    b.mesh(mesh).await;
    let pair = pair();
    b.apply(ca(&pair)).await;
    b.apply(vec![identity("/workload/{{ .Workload }}", &pair.cert_pem)])
        .await;
    let _web = b.connect_with("web", &metadata("web", json!({}))).await;
    b.secrets("web").unwrap();
    assert_eq!(
        b.proxy("web").certificates.insight().unwrap().trust.issuer,
        "ca-1"
    );
}

#[tokio::test]
async fn tokens_are_checked_against_the_identity_that_a_proxy_has() {
    let b = grants::bench().await;
    let token = grants::token(&b, json!({"Name": "web", "Mesh": "default"}));
    let principal = b
        .proxies
        .authenticate(&b.id("web"), Some(&token))
        .await
        .unwrap();
    assert!(!principal.grant.is_bound);
    let labels = Labels::from([("kuma.io/workload".to_owned(), "web".to_owned())]);
    let dataplane = Resource::new(b.id("web").key(), Json::default()).with_labels(labels);
    let check = || {
        b.proxies
            .authorize(&b.id("web"), &principal, Some(&dataplane))
    };
    let Op::Put(of_workload) = identity("/workload/{{ .Workload }}", "") else {
        panic!("it is put")
    };
    // It is not in use yet.
    b.apply(vec![Op::Put(Put {
        status: None,
        ..of_workload.clone()
    })])
    .await;
    check().unwrap();
    b.apply(vec![Op::Put(of_workload)]).await;
    assert!(check().unwrap_err().message().contains("workload-bound"));
    // A narrower one is the proxy's.
    let Op::Put(narrow) = identity("/all", "") else {
        panic!("it is put")
    };
    let mut status = narrow.status.as_ref().unwrap().value().clone();
    status["inUse"]["selector"] =
        json!({"dataplane": {"matchLabels": {"kuma.io/workload": "web"}}});
    let key = Key::new(Kind::MeshIdentity, "default", "narrow");
    b.apply(vec![Op::Put(Put {
        key,
        status: Some(Json::from_value(&status)),
        ..narrow
    })])
    .await;
    check().unwrap();
}

#[tokio::test]
async fn a_proxy_registers_only_the_identity_that_its_token_proves() {
    let b = grants::bench().await;
    let token = json!({"Mesh": "default", "Workload": "web"});
    let token = grants::token(&b, token);
    let with_app = |name: &str, app: &str| {
        let mut dataplane = resource(name);
        dataplane["labels"] =
            json!({"app": app, "kuma.io/workload": "web", "kuma.io/kds-sync": "disabled"});
        dataplane
    };
    let _early = grants::connect(&b, &with_app("early", "bank"), &token)
        .await
        .unwrap();
    let pair = pair();
    b.apply(ca(&pair)).await;
    b.apply(vec![identity(r#"/{{ label "app" }}"#, &pair.cert_pem)])
        .await;
    let error = b.named("early").unwrap_err().to_string();
    assert!(error.contains(r#"app="bank""#), "{error}");

    let mut tagged = with_app("late", "web");
    tagged["networking"]["inbound"][0]["tags"]["k8s.kuma.io/service-account"] = json!("bank");
    for forged in [with_app("late", "bank"), tagged] {
        let status = grants::connect(&b, &forged, &token).await.err().unwrap();
        assert!(status.message().contains(r#"="bank""#), "{status}");
        assert!(b.dataplane("late").is_none());
    }

    let _web = grants::connect(&b, &with_app("web", "web"), &token)
        .await
        .unwrap();
    assert_eq!(b.named("web").unwrap().0, "spiffe://t/web");
    assert_eq!(b.dataplane("web").unwrap().label("kuma.io/kds-sync"), None);
}

/// Whether an identity may name a Dataplane that has the labels of a Pod.
fn is_proved(grant: &Grant, selector: Value, path: Option<&str>) -> bool {
    let identity = json!({
        "selector": {"dataplane": {"matchLabels": selector}},
        "spiffeID": {"path": path},
        "provider": {"type": "Bundled"},
    });
    let labels = json!({
        "app": "payments",
        "kuma.io/env": "kubernetes",
        "kuma.io/workload": "web",
        "k8s.kuma.io/namespace": "bank",
        "k8s.kuma.io/service-account": "payments",
    });
    let identity = serde_json::from_value(identity).unwrap();
    let labels = serde_json::from_value(labels).unwrap();
    grant
        .proof(false)
        .check(&identity, &labels, "default")
        .is_ok()
}

#[test]
fn stored_labels_give_no_identity_to_a_token_that_binds_other_labels() {
    let of_pod = json!({"k8s.kuma.io/namespace": ["bank"], "k8s.kuma.io/service-account": ["*"]});
    for (labels, expected) in [(json!({}), false), (of_pod, true), (Value::Null, true)] {
        let claims = serde_json::from_value(json!({"Workload": "web", "Labels": labels})).unwrap();
        let grant = Grant::of_dataplane("id", None, &claims);
        assert_eq!(is_proved(&grant, json!({}), None), expected, "{labels}");
    }
}

#[test]
fn the_labels_of_a_pod_decide_an_identity_only_within_its_namespace() {
    let by_app = Some(r#"/{{ label "app" }}"#);
    for (selector, path, expected) in [
        (json!({}), by_app, false),
        (json!({}), Some("/{{ .Workload }}"), false),
        (json!({}), Some("/{{ .Namespace }}-{{ .Workload }}"), false),
        (json!({"app": "payments"}), Some("/payments"), false),
        (json!({"app": "payments"}), None, true),
        (json!({}), Some("/{{ .Namespace }}/{{ .Workload }}"), true),
        (json!({"k8s.kuma.io/namespace": "bank"}), by_app, false),
        (
            json!({"k8s.kuma.io/namespace": "bank", "app": "payments"}),
            Some("/payments"),
            true,
        ),
        (json!({}), Some("/{{ .ServiceAccount }}"), false),
    ] {
        assert_eq!(
            is_proved(&Grant::of_pod("uid"), selector, path),
            expected,
            "{path:?}"
        );
    }
}
