use super::{report::DifferenceTopic, *};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_pki::{Ca, PemPair, identity_ca};
use std::time::SystemTime;

const OWN_ID: &str = "spiffe://default/web";

fn new_ca() -> PemPair {
    identity_ca("default", SystemTime::now()).unwrap()
}

fn inline(pem: &str) -> Value {
    json!({"inline_bytes": STANDARD.encode(pem)})
}

fn client(name: &str) -> Value {
    json!({"authenticated": {"principal_name": {"exact": format!("spiffe://default/{name}")}}})
}

/// A proxy with one listener, as either control plane configures it.
#[derive(Clone)]
struct SampleProxy {
    ca: PemPair,
    trusted: String,
    uris: Vec<&'static str>,
    principals: Vec<Value>,
    prefixes: [&'static str; 2],
    cluster: Value,
    addresses: Vec<&'static str>,
}

impl SampleProxy {
    fn new() -> SampleProxy {
        let ca = new_ca();
        SampleProxy {
            trusted: ca.cert_pem.clone(),
            ca,
            uris: vec![OWN_ID],
            principals: vec![client("a"), client("b")],
            prefixes: ["/api", "/"],
            cluster: json!({"@type": "v3.Cluster", "name": "db", "eds_cluster_config": {}}),
            addresses: vec!["10.0.0.1", "10.0.0.2"],
        }
    }

    fn listener(&self) -> Value {
        let policy = json!({"permissions": [{"any": true}], "principals": self.principals});
        let rbac = json!({"@type": "v3.RBAC", "rules": {"policies": {"p": policy}}});
        let action = json!({"cluster": self.cluster["name"]});
        let routes = self
            .prefixes
            .map(|it| json!({"match": {"prefix": it}, "route": action}));
        let manager = json!({
            "http_filters": [{"name": "rbac", "typed_config": rbac}],
            "route_config": {"virtual_hosts": [{"domains": ["*"], "routes": routes}]},
        });
        json!({
            "@type": "v3.Listener",
            "address": {"socket_address": {"address": "10.0.0.9", "port_value": 80}},
            "filter_chains": [{"filters": [{"name": "http", "typed_config": manager}]}],
        })
    }

    fn assignment(&self) -> Value {
        let endpoints = self.addresses.iter().map(|ip| {
            json!({"endpoint": {"address": {"socket_address": {"address": ip, "port_value": 80}}}})
        });
        json!({
            "@type": "v3.ClusterLoadAssignment",
            "cluster_name": self.cluster["name"],
            "endpoints": [{"lb_endpoints": Value::from_iter(endpoints)}],
        })
    }

    fn trust(&self) -> Value {
        let context = json!({"trusted_ca": inline(&self.trusted)});
        json!({"@type": "v3.Secret", "name": "ca", "validation_context": context})
    }

    fn dump(&self) -> Value {
        let ca = Ca::from_pair(&self.ca).unwrap();
        let uris = Vec::from_iter(self.uris.iter().map(|it| it.to_string()));
        let leaf = ca.certificate_of(&uris, Duration::from_secs(60), SystemTime::now());
        let identity = json!({
            "@type": "v3.Secret",
            "name": "identity_cert:secret:default",
            "tls_certificate": {"certificate_chain": inline(&leaf.unwrap().chain_pem)},
        });
        json!({"configs": [
            {"bootstrap": {"node": {"metadata": {}}}},
            {"dynamic_listeners": [{"active_state": {"listener": self.listener()}}]},
            {"dynamic_active_clusters": [{"cluster": self.cluster}]},
            {"dynamic_endpoint_configs": [{"endpoint_config": self.assignment()}]},
            {"dynamic_active_secrets": [{"secret": identity}, {"secret": self.trust()}]},
        ]})
    }

    fn generated(&self) -> GeneratedConfig {
        let resources = [
            self.listener(),
            self.cluster.clone(),
            self.assignment(),
            self.trust(),
        ];
        let xds = resources.map(|it| (it["@type"].text().to_owned(), json!({"only": it})));
        typed::example(json!({
            "xds": Value::from_iter(xds),
            "certificates": [{"mesh": "default", "uris": self.uris, "ca": self.ca.cert_pem}],
        }))
    }
}

/// The differences if Ikada's side has this change.
fn differences(change: impl FnOnce(&mut SampleProxy)) -> Vec<ConfigDifference> {
    let kumas = SampleProxy::new();
    let mut ikadas = kumas.clone();
    change(&mut ikadas);
    compare_configs(
        &EnvoyConfig::of_dump(kumas.dump()).unwrap(),
        ikadas.generated(),
        &mut NamedNamespaces::default(),
    )
}

#[track_caller]
fn assert_only(found: &[ConfigDifference], topic: DifferenceTopic, words: &str) {
    assert!(found.iter().all(|it| it.topic == topic), "{found:?}");
    assert!(
        found.iter().any(|it| it.message.contains(words)),
        "{found:?}"
    );
}

#[test]
fn names_order_nesting_and_statistics_are_no_difference() {
    let found = differences(|proxy| {
        proxy.cluster["name"] = "renamed".into();
        proxy.cluster["alt_stat_name"] = "other".into();
        proxy.cluster["circuit_breakers"] = json!({"thresholds": [{"max_retries": 3}]});
        proxy.addresses.reverse();
        proxy.principals = vec![json!({"or_ids": {"ids": [client("b"), client("a")]}})];
    });
    assert!(found.is_empty(), "{found:?}");
}

#[test]
fn an_issuer_with_the_same_name_and_another_key_is_reported() {
    let found = differences(|proxy| proxy.ca = new_ca());
    assert_only(&found, DifferenceTopic::Authorities, "not trusted yet");
}

#[test]
fn a_further_trusted_ca_is_reported() {
    let found = differences(|proxy| proxy.trusted += &new_ca().cert_pem);
    assert_only(&found, DifferenceTopic::Authorities, "only Ikada has");
}

#[test]
fn another_spiffe_id_is_reported() {
    let found = differences(|proxy| proxy.uris[0] = "spiffe://default/other");
    assert_only(&found, DifferenceTopic::Identities, OWN_ID);
}

#[test]
fn a_client_that_loses_its_permission_is_named() {
    let found = differences(|proxy| proxy.principals.truncate(1));
    assert_only(
        &found,
        DifferenceTopic::Permissions,
        "only Kuma has ALLOW spiffe://default/b",
    );
}

#[test]
fn a_conjunction_of_clients_differs_from_their_list() {
    let found = differences(|it| it.principals = vec![json!({"and_ids": {"ids": it.principals}})]);
    assert_only(&found, DifferenceTopic::Permissions, "default/a and spiffe");
}

#[test]
fn a_missing_endpoint_of_a_renamed_cluster_is_named() {
    let found = differences(|proxy| {
        proxy.cluster["name"] = "renamed".into();
        proxy.addresses.truncate(1);
    });
    assert_only(&found, DifferenceTopic::Clusters, "10.0.0.2:80: only Kuma");
}

#[test]
fn the_order_of_routes_counts() {
    let found = differences(|proxy| proxy.prefixes.reverse());
    assert_only(&found, DifferenceTopic::Routes, "the order differs");
}

#[test]
fn an_unknown_field_is_reported_without_its_private_key() {
    let found = differences(|it| it.cluster["new_field"] = it.ca.key_pem.as_str().into());
    assert_only(
        &found,
        DifferenceTopic::Clusters,
        "newField: only Ikada has [redacted]",
    );
}

#[test]
fn an_answer_that_is_no_dump_is_rejected() {
    for answer in [
        json!(null),
        json!({"configs": [7, {"dynamic_listeners": [1]}]}),
    ] {
        assert!(EnvoyConfig::of_dump(answer).is_err());
    }
}

#[test]
fn a_report_passes_only_if_every_proxy_was_compared() {
    let mut report = ComparisonReport::default();
    assert!(report.verdict().is_err());

    report.add("web", Vec::new());
    assert!(report.verdict().is_ok());

    report.add_unknown("db", "its Envoy does not answer");
    assert!(report.verdict().is_err());
}

#[test]
fn a_new_namespace_tag_counts_only_if_a_permission_names_it() {
    let uri = "kuma://k8s.kuma.io/namespace/shop";
    let by_namespace = json!({"not_id": {"authenticated": {"principal_name": {"exact": uri}}}});
    for (principal, is_intended) in [(client("a"), true), (by_namespace, false)] {
        let mut proxy = SampleProxy::new();
        proxy.principals = vec![principal];
        let kumas = EnvoyConfig::of_dump(proxy.dump()).unwrap();
        proxy.uris.push(uri);
        let mut namespaces = NamedNamespaces {
            is_complete: true,
            ..NamedNamespaces::default()
        };

        let found = compare_configs(&kumas, proxy.generated(), &mut namespaces);

        assert_eq!(found[0].is_intended(), is_intended);
    }
}

#[test]
fn only_the_load_balancer_settings_of_the_ejection_are_intended() {
    let is_intended =
        |ikadas: Value| intended::explanation("commonLbConfig", &Value::Null, &ikadas).is_some();
    let across_zones = json!({"healthyPanicThreshold": {"value": 1}, "updateMergeWindow": "0s"});
    let with_weights = json!({"localityWeightedLbConfig": {}, "updateMergeWindow": "0s"});

    assert!(is_intended(json!({"updateMergeWindow": "0s"})));
    assert!(is_intended(across_zones));
    assert!(!is_intended(with_weights));
}

#[test]
fn only_the_sni_of_the_same_local_service_is_intended() {
    let kumas = json!("a1.web.shop.80.default.ms");
    let explain = |ikadas: &str| intended::explanation("sni", &kumas, &ikadas.into());
    assert!(explain("a2.web.shop.shop.80.default.ms").is_some());
    assert!(explain("a2.web.shop.80.default.ms").is_none());
    assert!(explain("a2.db.shop.shop.80.default.ms").is_none());
}
