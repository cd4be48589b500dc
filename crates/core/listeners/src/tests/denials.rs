//! With the support of a sidecar, permissions change while the chains stay.

use super::*;
use crate::{Call, FILTER_CONFIG, with_permissions_of};

fn sidecar(listener: &Bytes) -> Proxy {
    Proxy::with_support(listener, &Support::of_envoy(40, "/reports".to_owned()))
}

fn clients(layer: &str, numbers: impl IntoIterator<Item = usize>) -> Value {
    let text = allow(layer, numbers).to_string();
    serde_json::from_str(&text.replace("client-", "spiffe://m/client-")).unwrap()
}

fn with_tls(filters: &[Value]) -> Bytes {
    let mut listener = inbound(filters);
    listener["filterChains"][0]["transportSocket"] = json!({"name": "tls"});
    encode(&listener)
}

fn tcp(numbers: impl IntoIterator<Item = usize>) -> Bytes {
    with_tls(&[clients("network", numbers), tcp_proxy("db")])
}

fn web(numbers: impl IntoIterator<Item = usize>, settings: Value) -> Bytes {
    with_tls(&[manager(&[clients("http", numbers)], settings)])
}

fn call_of(number: usize) -> Call {
    Call {
        names: Some(format!("kuma://team/a,spiffe://m/client-{number}")),
        ..Call::default()
    }
}

#[test]
fn many_changes_of_permissions_leave_the_listener_as_it_is() {
    let forms: [fn(usize) -> Bytes; 2] = [|n| tcp([0, n]), |n| web([0, n], json!({}))];
    for form in forms {
        let mut proxy = sidecar(&form(1));
        let listener = proxy.layout.listener();

        for other in 2..200 {
            assert_eq!(proxy.update(&form(other)), None);
        }

        assert_eq!(proxy.layout.listener(), listener);
        let routes = proxy.layout.routes();
        assert!(routes.iter().all(|it| has(&it.body, "client-199")));
    }
}

#[test]
fn only_a_tcp_inbound_that_connects_after_the_handshake_follows_its_closed_port() {
    for (listener, minor_version, follows) in [
        (tcp([1]), 39, true),
        (tcp([1]), 38, false),
        (web([1], json!({})), 40, false),
    ] {
        let support = Support::of_envoy(minor_version, String::new());
        let rendered = Proxy::with_support(&listener, &support).layout.listener();

        assert_eq!(has(&rendered, "ikada.closed_port.db"), follows);
    }
}

#[test]
fn a_denial_drains_where_no_connection_can_be_closed() {
    let mut proxy = Proxy::with_support(&tcp([1, 2]), &Support::of_envoy(40, String::new()));

    assert_eq!(proxy.update(&tcp([1])), Some(DrainReason::Denial));
}

#[test]
fn a_denial_that_is_not_understood_drains() {
    let by_address = json!({"directRemoteIp": {"addressPrefix": "10.0.0.0", "prefixLen": 8}});
    let mut rbac = clients("network", [1]);
    rbac["typedConfig"]["rules"]["policies"]["p"]["principals"] = json!([by_address]);
    let mut proxy = sidecar(&tcp([1]));

    let reason = proxy.update(&with_tls(&[rbac, tcp_proxy("db")]));

    assert_eq!(reason, Some(DrainReason::Denial));
}

#[test]
fn the_permissions_deny_only_the_client_that_they_lack() {
    let (key, permissions) = sidecar(&tcp([1, 12])).layout.permissions().remove(0);

    assert!(has(&sidecar(&tcp([5])).layout.listener(), &key));
    assert!(permissions.deny(&call_of(2)));
    assert!(!permissions.deny(&call_of(12)));
    assert!(!permissions.deny(&Call::default()));
}

fn denying_path(regex: &str) -> Bytes {
    let input = "type.googleapis.com/envoy.type.matcher.v3.HttpRequestHeaderMatchInput";
    let predicate = json!({"singlePredicate": {
        "input": {"name": "i", "typedConfig": {"@type": input, "headerName": ":path"}},
        "valueMatch": {"safeRegex": {"regex": regex}},
    }});
    let action = |action| {
        let named = "type.googleapis.com/envoy.config.rbac.v3.Action";
        json!({"action": {"name": "a", "typedConfig": {"@type": named, "action": action}}})
    };
    let rule = json!({"predicate": predicate, "onMatch": action("DENY")});
    let matcher = json!({"matcherList": {"matchers": [rule]}, "onNoMatch": action("ALLOW")});
    let rbac = filter("http.rbac.v3.RBAC", json!({"matcher": matcher}));
    with_tls(&[manager(&[rbac], json!({}))])
}

#[test]
fn a_pattern_that_reads_the_query_drains() {
    let reason = |regex| sidecar(&web([1], json!({}))).update(&denying_path(regex));

    assert_eq!(reason(r"/a\.b(?:\?\C*)?|[^?]*(?://|/\.\.?;)\C*"), None);
    for regex in [r"/a\?debug\C*", r".*debug\C*", "/a"] {
        assert_eq!(reason(regex), Some(DrainReason::Denial), "{regex}");
    }
}

#[test]
fn a_long_url_is_denied_if_its_path_may_be() {
    let proxy = sidecar(&denying_path(r"/admin(?:[/?]\C*)?"));
    let (_, permissions) = proxy.layout.permissions().remove(0);
    let denies = |path: &str| {
        permissions.deny(&Call {
            path: Some(path.to_owned()),
            ..call_of(1)
        })
    };

    assert!(denies("/admin/events"));
    assert!(!denies("/administration"));
    assert!(denies("/x/../admin") && denies("/%61dmin"));
    assert!(!denies("/a.b/..c/%20"));
    assert!(denies(&format!("{:x<5000}", "/admin/")));
    assert!(!denies(&format!("{:x<5000}", "/public/")));
    assert!(!denies(&format!("{:x<4096}", "/public/")));

    let (_, by_name) = sidecar(&web([1], json!({}))).layout.permissions().remove(0);
    for unknown in ["/".repeat(64 << 10), "/\u{ff}".to_owned()] {
        assert!(denies(&unknown));
        assert!(!by_name.deny(&Call {
            path: Some(unknown),
            ..call_of(1)
        }));
    }
}

#[test]
fn a_retired_chain_that_sees_other_paths_needs_both_permissions() {
    let mut proxy = sidecar(&web([1, 2], json!({})));

    let reason = proxy.update(&web([1, 3], json!({"normalizePath": true})));

    assert_eq!(reason, None);
    let retired = &proxy.layout.routes()[1].body;
    assert!(has(retired, "client-2"));
    assert!(has(retired, "ikada.successor_rbac.0") && has(retired, "client-3"));
}

#[test]
fn a_chain_that_does_not_normalize_denies_such_paths_only_after_a_denial() {
    let retired_after = |clients: &[usize]| {
        let mut proxy = sidecar(&web([1, 2], json!({})));
        proxy.update(&web(clients.to_vec(), json!({"normalizePath": true})));
        proxy.layout.routes()[1].body.clone()
    };

    assert!(has(&retired_after(&[1]), "path_is_not_normal"));
    assert!(!has(&retired_after(&[1, 2, 3]), "path_is_not_normal"));
}

#[test]
fn a_prefix_of_names_is_understood() {
    let by_prefix = json!({"authenticated": {"principalName": {"prefix": "spiffe://m/client-1"}}});
    let mut rbac = clients("network", [1]);
    rbac["typedConfig"]["rules"]["policies"]["p"]["principals"] = json!([by_prefix]);
    let mut proxy = sidecar(&tcp([1, 2]));

    assert_eq!(proxy.update(&with_tls(&[rbac, tcp_proxy("db")])), None);

    let (_, permissions) = proxy.layout.permissions().remove(0);
    assert!(permissions.deny(&call_of(2)) && !permissions.deny(&call_of(12)));
    let decision = proxy.layout.routes().pop().unwrap();
    assert!(has(&decision.body, "contains(',spiffe://m/client-1')"));
}

#[test]
fn a_permission_for_connections_reaches_the_requests_of_an_older_http_chain() {
    let legacy = |numbers: &[usize]| {
        with_tls(&[
            clients("network", numbers.to_vec()),
            manager(&[], json!({})),
        ])
    };
    let mut proxy = sidecar(&legacy(&[1, 2]));

    assert_eq!(proxy.update(&legacy(&[1])), None);

    let retired = &proxy.layout.routes()[1].body;
    assert!(has(retired, "ikada.successor_rbac.0") && has(retired, "client-1"));
    assert!(!has(retired, "client-2"));
}

#[test]
fn a_chain_follows_after_a_change_of_the_mtls_mode() {
    let mut permissive = inbound(&[manager(&[clients("http", [1, 2])], json!({}))]);
    permissive["filterChains"][0]["transportSocket"] = json!({"name": "tls"});
    permissive["filterChains"][0]["filterChainMatch"] = json!({"transportProtocol": "tls"});
    let old = sidecar(&encode(&permissive)).layout;
    let strict = web([1], json!({}));

    let routes = old.routes_following(&strict);

    assert!(!has(&routes[0].body, "client-2"));
    let (key, _) = sidecar(&strict).layout.permissions().remove(0);
    assert!(has(&old.listener(), &key));
}

#[test]
fn a_draining_chain_follows_a_later_denial() {
    let mut proxy = sidecar(&web([1, 2], json!({})));
    let first = proxy.layout.clone();
    let reason = proxy.update(&web([1, 2], json!({"xffNumTrustedHops": 1})));
    assert_eq!(reason, Some(DrainReason::Filters));

    let draining = first.drained_by(&proxy.layout).unwrap();
    let routes = draining.routes_following(&web([1], json!({"xffNumTrustedHops": 1})));

    assert_eq!(routes[0].name, first.routes()[0].name);
    assert!(!has(&routes[0].body, "client-2"));
}

#[test]
fn a_tcp_chain_follows_a_listener_that_envoy_never_gets() {
    let layout = sidecar(&tcp([1, 2])).layout;

    let configs = layout.routes_following(&tcp([1]));

    assert_eq!(configs.len(), 2);
    assert!(configs.iter().all(|it| it.type_url == FILTER_CONFIG));
    assert!(configs.iter().all(|it| !has(&it.body, "client-2")));
    assert!(!layout.cannot_follow(&tcp([1])));
}

#[test]
fn a_chain_of_the_last_release_cannot_follow_a_denial() {
    let layout = Proxy::with(&tcp([1, 2])).layout;

    assert!(layout.cannot_follow(&tcp([1])));
    assert!(!layout.cannot_follow(&tcp([1, 2, 3])));
}

#[test]
fn an_old_listener_gets_only_permissions_that_deny_more() {
    let old = web([1, 2], json!({}));

    let restricted = with_permissions_of(&old, &web([1], json!({}))).unwrap();

    let (_, permissions) = sidecar(&restricted).layout.permissions().remove(0);
    assert!(permissions.deny(&call_of(2)));
    assert_eq!(with_permissions_of(&old, &web([1, 2, 3], json!({}))), None);
}

#[test]
fn the_decision_about_thousands_of_clients_is_divided_into_parts_that_envoy_parses() {
    let decision = sidecar(&tcp(0..5000)).layout.routes().pop().unwrap();

    let config = json::to_value(FILTER_CONFIG, &decision.body).unwrap();
    let values = config["typedConfig"]["onDownstreamTlsHandshake"].as_array();
    let sizes = Vec::from_iter(values.unwrap().iter().map(|it| it.to_string().len()));
    assert!(sizes.len() > 10);
    assert!(sizes.iter().all(|size| *size < 100_000));
}
