//! Which changes of real policies drain a listener.

use crate::{permission, policy, shop, with};
use ikada_explain::{Explainer, Scope};
use ikada_listeners::DrainReason;
use ikada_world::World;
use serde_json::{Value, json};

const ALL: Scope<'_> = Scope {
    includes: &|_| true,
    shows_content: &|_| true,
};

fn client(name: &str) -> Value {
    json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://default/{name}")}})
}

fn everybody() -> Value {
    json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default"}})
}

fn rules(kind: &str, conf: Value) -> Value {
    policy(
        kind,
        "p",
        json!({"targetRef": {"kind": "Dataplane"}, "rules": [{"default": conf}]}),
    )
}

fn to(kind: &str, conf: Value) -> Value {
    policy(
        kind,
        "p",
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}),
    )
}

fn allow(clients: &[Value]) -> Value {
    rules("MeshTrafficPermission", json!({"allow": clients}))
}

/// Checks why `backend-1` drains at a change, and at its rollback.
#[track_caller]
fn check(before: &[Value], change: &Value, expected: [Option<DrainReason>; 2]) {
    let old = with(&shop(true), before.to_vec());
    let new = with(&old, [change.clone()]);
    for ([from, to], expected) in [[&old, &new], [&new, &old]].into_iter().zip(expected) {
        let impact = Explainer::default().impact(from, to, &ALL);
        let proxy = &impact.proxies[0];
        assert_eq!(proxy.id.name, "backend-1");
        let reasons = Vec::from_iter(proxy.drains.iter().map(|drain| drain.reason.clone()));
        assert_eq!(
            reasons,
            Vec::from_iter(expected.map(|it| it.to_string())),
            "{change}"
        );
        let quick = Explainer::default().drains(from, to, &ALL);
        let drains = quick.proxies.first().map(|proxy| proxy.drains.clone());
        assert_eq!(drains.unwrap_or_default(), proxy.drains);
    }
}

#[test]
fn the_first_and_the_last_policy_of_a_kind_drain_nothing() {
    let log = json!({"backends": [{"type": "File", "file": {"path": "/dev/null"}}]});
    let rate = json!({"num": 5, "interval": "1s"});
    let limit = json!({"local": {"http": {"requestRate": rate}, "tcp": {"connectionRate": rate}}});
    let fault = json!({"http": [{"abort": {"httpStatus": 503, "percentage": 5}}]});
    let timeout = json!({"http": {"requestTimeout": "3s", "requestHeadersTimeout": "3s"}});
    let zipkin = json!({"type": "Zipkin", "zipkin": {"url": "http://192.0.2.1:9411/spans"}});
    let for_cron = |kind, conf: &Value| {
        let mut policy = rules(kind, conf.clone());
        policy["spec"]["rules"][0]["matches"] = json!([client("cron")]);
        policy
    };
    for change in [
        for_cron("MeshFaultInjection", &fault),
        for_cron(
            "MeshRateLimit",
            &json!({"local": {"http": {"requestRate": rate}}}),
        ),
        rules("MeshFaultInjection", fault),
        rules("MeshRateLimit", limit),
        rules("MeshAccessLog", log.clone()),
        to("MeshAccessLog", log),
        rules("MeshTimeout", timeout.clone()),
        to("MeshTimeout", timeout),
        to("MeshRetry", json!({"http": {"numRetries": 2}})),
        policy("MeshTrace", "p", json!({"default": {"backends": [zipkin]}})),
    ] {
        check(&[allow(&[client("web")])], &change, [None, None]);
    }
}

#[test]
fn a_narrower_permission_drains_only_in_the_last_release() {
    let metadata = json!({"features": [ikada_listeners::FEATURE]});
    let released = json!({"type": "DataplaneInsight", "name": "backend-1", "metadata": metadata});
    let mut by_path = client("cron");
    by_path["path"] = json!({"type": "PathPrefix", "value": "/jobs"});
    let but_cron = json!({"allow": [everybody()], "deny": [client("cron")]});
    let web = allow(&[client("web")]);
    for (narrow, wide) in [
        (web.clone(), allow(&[client("cron"), client("web")])),
        (web.clone(), allow(&[client("web"), by_path.clone()])),
        (web, allow(&[everybody()])),
        (allow(&[by_path]), allow(&[client("cron")])),
        (
            rules("MeshTrafficPermission", but_cron),
            allow(&[everybody()]),
        ),
        (
            permission("p", &[("web", "Allow")]),
            permission("q", &[("cron", "Allow")]),
        ),
        (
            permission("p", &[("", "Allow"), ("cron", "Deny")]),
            permission("p", &[("", "Allow")]),
        ),
    ] {
        check(std::slice::from_ref(&narrow), &wide, [None, None]);
        check(
            &[released.clone(), narrow],
            &wide,
            [None, Some(DrainReason::Denial)],
        );
    }
    check(
        &[allow(&[everybody()])],
        &allow(&[everybody(), client("web")]),
        [None, None],
    );
}

#[test]
fn a_first_opa_policy_and_tls_settings_drain() {
    let before = [allow(&[everybody()])];
    let module = json!({"rego": {"inlineString": "package envoy.authz\nallow := true"}});
    let opa = policy(
        "MeshOPA",
        "p",
        json!({"default": {"appendPolicies": [module]}}),
    );
    check(&before, &opa, [Some(DrainReason::Denial), None]);
    let tls = |min: &str| {
        let conf = json!({"tlsVersion": {"min": min, "max": "TLS13"}});
        policy("MeshTLS", "p", json!({"rules": [{"default": conf}]}))
    };
    check(&[tls("TLS12")], &tls("TLS13"), [Some(DrainReason::Tls); 2]);
}

#[test]
fn a_proxy_without_the_feature_drains_at_every_change() {
    let insight = json!({"type": "DataplaneInsight", "name": "backend-1"});
    let retry = to("MeshRetry", json!({"http": {"numRetries": 2}}));
    check(&[insight], &retry, [Some(DrainReason::Program); 2]);
}

#[test]
fn the_first_proxies_drain_nothing_and_are_not_generated() {
    let before = World::empty();
    let after = with(&shop(true), [allow(&[client("web")])]);

    let full = Explainer::default().impact(&before, &after, &ALL);
    let quick = Explainer::default().drains(&before, &after, &ALL);

    assert_eq!(full.proxies.len(), 4);
    assert!(full.proxies.iter().all(|proxy| proxy.drains.is_empty()));
    assert!(quick.proxies.is_empty());
    assert!(quick.changed_proxies().is_complete());
    assert_eq!(quick.evaluated, 0);
}
