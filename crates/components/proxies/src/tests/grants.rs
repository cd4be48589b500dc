//! What a proxy may claim about itself, and what happens to its stream when its token is withdrawn.

use super::*;
use envoy_types::pb::{
    envoy::config::core::v3::Node,
    google::protobuf::{Struct, Value as Pb, value},
};
use ikada_message::message;
use ikada_pki::token::{DataplaneClaims, KeyScope, SigningKey, issue, unverified_claims};
use ikada_world::secrets;
use tonic::Code;

/// A control plane that requires tokens.
pub(super) async fn bench() -> Bench {
    let mut b = Bench::new(Duration::from_secs(3600)).await;
    let mut options = ProxiesOptions {
        require_token: true,
        ..b.proxies.options.clone()
    };
    options.zone_proxies.require_token = true;
    b.proxies = Proxies::new(b.store.clone(), options, Arc::new(Metrics::default()));
    b.mesh(json!({"meshServices": {"mode": "Exclusive"}})).await;
    b
}

pub(super) fn token(b: &Bench, claims: Value) -> String {
    let scope = KeyScope::Dataplane {
        mesh: "default".into(),
    };
    let all = secrets::all(&b.store.world(), "default");
    let key = SigningKey::latest(
        &scope,
        all.iter()
            .map(|(name, data)| (name.as_str(), data.as_slice())),
    )
    .unwrap()
    .unwrap();
    issue(
        &serde_json::from_value::<DataplaneClaims>(claims).unwrap(),
        &key,
        Duration::from_secs(3600),
        SystemTime::now(),
    )
    .unwrap()
}

pub(super) async fn connect(
    b: &Bench,
    dataplane: &Value,
    token: &str,
) -> Result<session::ProxySession, Status> {
    let fields = [(
        "dataplane.resource".to_owned(),
        message!(Pb {
            kind: Some(value::Kind::StringValue(dataplane.to_string())),
        }),
    )];
    let node = message!(Node {
        id: format!("default.{}", dataplane["name"].as_str().unwrap()),
        metadata: Some(message!(Struct {
            fields: fields.into(),
        })),
    });
    let stream_id = b.streams.fetch_add(1, Ordering::Relaxed) as u64 + 1;
    let credential = Some(token.to_owned());
    let open = StreamOpen {
        stream_id,
        extensions: ikada_xds::Extensions::default(),
        node,
        credential,
        delta: true,
        resumes: false,
        returns: false,
        report: None,
        revision: None,
        stage: None,
        peer: None,
        handle: StreamHandle::default(),
        permit: None,
    };
    ProxySource(b.proxies.clone()).open(open).await
}

fn with_listener(name: &str, kind: &str) -> Value {
    let mut dataplane = resource(name);
    dataplane["networking"]["listeners"] =
        json!([{"type": kind, "name": "zone", "address": "127.0.0.1", "port": 10002}]);
    dataplane
}

fn with_labels(name: &str, labels: Value) -> Value {
    let mut dataplane = resource(name);
    dataplane["labels"] = labels;
    dataplane
}

async fn store(b: &Bench, dataplane: &Value) {
    let key = b.id(dataplane["name"].as_str().unwrap()).key();
    let labels = serde_json::from_value(dataplane["labels"].clone()).unwrap_or_default();
    b.apply(vec![Op::Put(Put::new(
        key,
        labels,
        Json::from_value(&json!({"networking": dataplane["networking"]})),
    ))])
    .await;
}

#[tokio::test]
async fn a_token_binds_the_type_and_the_labels_of_its_proxy() {
    let b = bench().await;
    let dataplane = |n: usize, is_gateway: bool, labels: &Value, more: &Value| {
        let mut dataplane = with_labels(&format!("proxy-{n}"), labels.clone());
        let mut tags = more.clone();
        tags["kuma.io/service"] = "web".into();
        dataplane["networking"] = match is_gateway {
            true => json!({"address": "192.0.2.1", "gateway": {"type": "BUILTIN", "tags": tags}}),
            false => json!({"address": "192.0.2.1", "inbound": [{"port": 80, "tags": tags}]}),
        };
        dataplane
    };
    let none = json!({});
    let web = json!({"app": "web"});
    let bound = json!({"app": ["web"], "rack": ["*"]});
    let cases = [
        (
            "dataplane",
            Value::Null,
            true,
            json!({"app": "payments"}),
            json!({"tier": "db"}),
            "",
        ),
        (
            "gateway",
            bound.clone(),
            true,
            web.clone(),
            none.clone(),
            "",
        ),
        (
            "sidecar",
            bound.clone(),
            false,
            json!({"app": "web", "rack": "7"}),
            json!({"rack": "8", "kuma.io/protocol": "http"}),
            "",
        ),
        (
            "sidecar",
            Value::Null,
            true,
            web.clone(),
            none.clone(),
            "is a gateway",
        ),
        (
            "gateway",
            Value::Null,
            false,
            web.clone(),
            none.clone(),
            "is a sidecar",
        ),
        (
            "sidecar",
            bound.clone(),
            false,
            json!({"app": "payments"}),
            none.clone(),
            "needs the label",
        ),
        (
            "sidecar",
            bound.clone(),
            false,
            none.clone(),
            none.clone(),
            "needs the label",
        ),
        (
            "sidecar",
            bound.clone(),
            false,
            json!({"app": "web", "team": "payments"}),
            none.clone(),
            "does not list",
        ),
        (
            "sidecar",
            bound.clone(),
            false,
            json!({"app": "web", "kuma.io/display-name": "payments"}),
            none.clone(),
            "does not list",
        ),
        (
            "sidecar",
            bound.clone(),
            false,
            web,
            json!({"app": "payments"}),
            "does not list",
        ),
        (
            "sidecar",
            none.clone(),
            false,
            json!({"kuma.io/workload": "payments"}),
            none,
            "does not list",
        ),
    ];
    for (n, (proxy_type, bound, is_gateway, labels, tags, reason)) in cases.into_iter().enumerate()
    {
        let token = token(
            &b,
            json!({"Tags": {"kuma.io/service": ["web"]}, "Type": proxy_type, "Labels": bound}),
        );
        let refusal = connect(&b, &dataplane(n, is_gateway, &labels, &tags), &token)
            .await
            .err();
        assert!(
            refusal
                .as_ref()
                .map_or(reason.is_empty(), |status| !reason.is_empty()
                    && status.message().contains(reason)),
            "{n}: {refusal:?}"
        );
        assert_eq!(
            b.dataplane(&format!("proxy-{n}")).is_some(),
            reason.is_empty()
        );
    }
    // The first case has stored a Dataplane with app=payments.
    let id = b.id("proxy-0");
    let token = token(&b, json!({"Labels": bound}));
    let principal = b.proxies.authenticate(&id, Some(&token)).await.unwrap();
    assert!(
        b.proxies
            .authorize(&id, &principal, None)
            .unwrap_err()
            .message()
            .contains("needs the label")
    );
}

#[tokio::test]
async fn a_zone_proxy_role_comes_from_the_token_or_the_stored_dataplane() {
    let b = bench().await;
    let cases = [
        ("", "ZoneEgress", false),
        ("dataplane", "ZoneIngress", false),
        ("ingress", "ZoneEgress", false),
        ("ingress", "ZoneIngress", true),
        ("egress", "ZoneEgress", true),
    ];
    for (n, (proxy_type, listener, is_allowed)) in cases.into_iter().enumerate() {
        let name = format!("proxy-{n}");
        let rejected = connect(
            &b,
            &with_listener(&name, listener),
            &token(&b, json!({"Name": name, "Type": proxy_type})),
        )
        .await
        .err();
        assert_eq!(
            (rejected.is_none(), b.dataplane(&name).is_some()),
            (is_allowed, is_allowed),
            "{proxy_type} as {listener}: {rejected:?}"
        );
        assert!(
            rejected.is_none_or(|status| status.code() == Code::Unauthenticated
                && status.message().contains("--proxy-type"))
        );
    }
    let egress = with_listener("out", "ZoneEgress");
    store(&b, &egress).await;
    let of_whole_mesh = token(&b, json!({"Mesh": "default"}));
    assert!(
        connect(&b, &egress, &of_whole_mesh).await.is_err()
            && connect(&b, &resource("out"), &of_whole_mesh).await.is_err()
    );
    assert!(
        connect(&b, &egress, &token(&b, json!({"Name": "out"})))
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn a_proxy_cannot_choose_computed_labels_and_is_validated_as_on_rest() {
    let b = bench().await;
    let any = token(&b, json!({"Mesh": "default"}));
    let claimed = json!({
        "kuma.io/origin": "global",
        "kuma.io/display-name": "bank",
        "kuma.io/env": "kubernetes",
        "kuma.io/listener-zoneegress": "enabled",
        "team": "a",
    });
    connect(&b, &with_labels("web", claimed), &any)
        .await
        .unwrap();
    let stored = json!({
        "kuma.io/origin": "zone",
        "kuma.io/zone": "default",
        "kuma.io/mesh": "default",
        "kuma.io/env": "universal",
        "kuma.io/proxy-type": "sidecar",
        "team": "a",
    });
    assert_eq!(json!(*b.dataplane("web").unwrap().labels), stored);
    for labels in [
        json!({"kuma.io/zone": "east"}),
        json!({"kuma.io/zone": "east", "kuma.io/origin": "global"}),
        json!({"kuma.io/mesh": "other"}),
        json!({"kuma.io/workload": "1"}),
        json!({"k8s.kuma.io/service-account": "bank"}),
        json!({"team": "a b"}),
    ] {
        assert!(
            connect(&b, &with_labels("new", labels.clone()), &any)
                .await
                .is_err()
                && b.dataplane("new").is_none(),
            "{labels}"
        );
    }
    let mut upper_case = resource("new");
    upper_case["name"] = "New".into();
    assert!(connect(&b, &upper_case, &any).await.is_err());
    // An earlier version stored this one while its proxy was running.
    let running = with_labels(
        "old",
        json!({"team": "a b", "k8s.kuma.io/namespace": "shop"}),
    );
    store(&b, &running).await;
    assert!(connect(&b, &running, &any).await.is_ok());
}

#[tokio::test]
async fn open_streams_end_when_their_grant_is_withdrawn() {
    let b = bench().await;
    let tokens =
        ["revoked", "promoted", "other"].map(|name| (name, token(&b, json!({"Mesh": "default"}))));
    for (name, token) in &tokens {
        connect(&b, &resource(name), token).await.unwrap();
    }
    let stop = CancellationToken::new();
    let task = tokio::spawn(b.proxies.clone().run_revocations(stop.clone()));
    let is_ended = |name| b.proxy(name).handle.is_ended();

    let id = unverified_claims(&tokens[0].1).unwrap()["jti"]
        .as_str()
        .unwrap()
        .to_uppercase();
    let list = Key::new(
        Kind::GlobalSecret,
        "",
        "dataplane-token-revocations-default",
    );
    b.apply(vec![Op::Put(Put::new(
        list,
        Labels::new(),
        secrets::spec(id.as_bytes()),
    ))])
    .await;
    eventually("the revoked token's stream ends", LIMIT, || {
        is_ended("revoked")
    })
    .await;
    assert!(!is_ended("promoted"));
    store(&b, &with_listener("promoted", "ZoneEgress")).await;
    eventually(
        "a token of the whole mesh does not become an egress",
        LIMIT,
        || is_ended("promoted"),
    )
    .await;
    assert!(!is_ended("other"));
    b.apply(vec![Op::Delete {
        key: Key::new(
            Kind::Secret,
            "default",
            "dataplane-token-signing-key-default-1",
        ),
        expect: Expect::Any,
    }])
    .await;
    eventually("the deleted key's stream ends", LIMIT, || is_ended("other")).await;
    stop.cancel();
    task.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_replaced_signing_key_does_not_delete_the_last_instance() {
    let b = bench().await;
    let token = token(&b, json!({"Mesh": "default"}));
    let session = connect(&b, &resource("web"), &token).await.unwrap();

    let key = Key::new(
        Kind::Secret,
        "default",
        "dataplane-token-signing-key-default-1",
    );
    b.apply(vec![Op::Delete {
        key,
        expect: Expect::Any,
    }])
    .await;
    session.closed(&client_left());
    b.proxies.flush_insights().await;
    tokio::time::sleep(2 * b.proxies.options.insights.deregistration_delay).await;

    assert!(b.dataplane("web").is_some());
}

#[tokio::test]
async fn open_streams_end_when_the_cluster_gets_stricter() {
    let config = |env: &[(&str, &str)]| {
        let env = env
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        ikada_config::Config::load(None, env, &ikada_config::Flags::default())
            .unwrap()
            .0
    };
    let b = bench().await;
    b.proxies
        .require(&config(&[("KUMA_DP_SERVER_AUTHN_DP_PROXY_TYPE", "none")]));
    connect(&b, &resource("unchecked"), "").await.unwrap();
    b.proxies.require(&config(&[]));
    connect(
        &b,
        &resource("checked"),
        &token(&b, json!({"Mesh": "default"})),
    )
    .await
    .unwrap();
    assert!(b.proxy("unchecked").handle.is_ended() && !b.proxy("checked").handle.is_ended());

    let valid = token(&b, json!({"Mesh": "default"}));
    b.proxies.require(&config(&[(
        "KUMA_DP_SERVER_AUTHN_DP_PROXY_DP_TOKEN_VALIDATOR_USE_SECRETS",
        "false",
    )]));
    assert!(b.proxy("checked").handle.is_ended());
    assert!(connect(&b, &resource("late"), &valid).await.is_err());
}

#[tokio::test]
async fn a_credential_is_checked_from_the_headers_alone() {
    let b = bench().await;
    for claims in [json!({"Mesh": "default", "Name": "web"}), json!({})] {
        assert!(
            b.proxies
                .check_credential(Some(&token(&b, claims)))
                .await
                .is_ok()
        );
    }
    for bad in [
        None,
        Some("a.b.c"),
        Some(&*token(&b, json!({"Mesh": "other"}))),
    ] {
        assert_eq!(
            b.proxies.check_credential(bad).await.unwrap_err().code(),
            Code::Unauthenticated
        );
    }
}

#[tokio::test]
async fn a_token_without_a_port_neither_adds_one_nor_takes_one_away() {
    let b = bench().await;
    let token = token(&b, json!({"Mesh": "default", "OnlyCalls": true}));
    let without_port = |name: &str| {
        let mut dataplane = resource(name);
        dataplane["networking"]["inbound"][0]["port"] = 49151.into();
        dataplane
    };
    let mut with_probes = without_port("probed");
    with_probes["probes"] = json!({"port": 9000});
    store(&b, &resource("stored")).await;

    connect(&b, &without_port("batch"), &token).await.unwrap();

    for (dataplane, port) in [
        (resource("adds"), 8080),
        (with_probes, 9000),
        (without_port("stored"), 8080),
    ] {
        let status = connect(&b, &dataplane, &token).await.err().unwrap();
        let wanted = format!("has the port {port}, and its token is for a service without a port");
        assert!(status.message().contains(&wanted), "{status}");
    }
}
