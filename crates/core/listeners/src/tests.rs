//! The tests of `ikada-explain` try the listeners that real policies give.

mod denials;
mod plain_text;

use crate::{DrainReason, Ids, Layout, Support, drain_reason, fields::put};
use bytes::Bytes;
use ikada_envoy::{json, type_urls};
use proptest::prelude::*;
use serde_json::{Value, json};

fn filter(kind: &str, mut config: Value) -> Value {
    config["@type"] = format!("type.googleapis.com/envoy.extensions.filters.{kind}").into();
    json!({"name": kind, "typedConfig": config})
}

/// An RBAC filter of this layer that allows the clients with these numbers.
fn allow(layer: &str, clients: impl IntoIterator<Item = usize>) -> Value {
    let principal =
        |n| json!({"authenticated": {"principalName": {"exact": format!("client-{n}")}}});
    let principals = Vec::from_iter(clients.into_iter().map(principal));
    let policy = json!({"permissions": [{"any": true}], "principals": principals});
    let rules = json!({"rules": {"policies": {"p": policy}}});
    filter(&format!("{layer}.rbac.v3.RBAC"), rules)
}

fn inbound(filters: &[Value]) -> Value {
    json!({"name": "in", "trafficDirection": "INBOUND", "filterChains": [{"filters": filters}]})
}

fn encode(listener: &Value) -> Bytes {
    json::from_value(type_urls::LISTENER, listener)
        .unwrap()
        .into()
}

fn tcp_proxy(cluster: &str) -> Value {
    filter("network.tcp_proxy.v3.TcpProxy", json!({"cluster": cluster}))
}

fn tcp(clients: impl IntoIterator<Item = usize>) -> Bytes {
    encode(&inbound(&[allow("network", clients), tcp_proxy("db")]))
}

fn manager(filters: &[Value], mut settings: Value) -> Value {
    let route = json!({"match": {"prefix": "/"}, "route": {"cluster": "web"}});
    let host = json!({"domains": ["*"], "routes": [route]});
    let router = filter("http.router.v3.Router", json!({}));
    settings["routeConfig"] = json!({"validateClusters": false, "virtualHosts": [host]});
    settings["httpFilters"] = [filters, &[router]].concat().into();
    let kind = "network.http_connection_manager.v3.HttpConnectionManager";
    filter(kind, settings)
}

fn http(filters: &[Value], settings: Value) -> Bytes {
    encode(&inbound(&[manager(filters, settings)]))
}

fn has(message: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(message).contains(text)
}

struct Proxy {
    layout: Layout,
    ids: Ids,
}

impl Proxy {
    fn with(listener: &Bytes) -> Proxy {
        Proxy::with_support(listener, &Support::default())
    }

    fn with_support(listener: &Bytes, support: &Support) -> Proxy {
        let mut ids = Ids::starting_at(0);
        let layout = Layout::first(listener, support, &mut ids);
        Proxy { layout, ids }
    }

    fn update(&mut self, listener: &Bytes) -> Option<DrainReason> {
        let (layout, reason) = self
            .layout
            .update(listener, &Support::default(), &mut self.ids);
        self.layout = layout;
        reason
    }

    fn chains(&self) -> Vec<Value> {
        let listener = json::to_value(type_urls::LISTENER, &self.layout.listener()).unwrap();
        listener["filterChains"].as_array().unwrap().clone()
    }
}

#[test]
fn a_permission_and_a_first_fault_change_only_the_routes() {
    let mut proxy = Proxy::with(&http(&[allow("http", [1])], json!({})));
    let listener = proxy.layout.listener();
    let fault = filter(
        "http.fault.v3.HTTPFault",
        json!({"abort": {"httpStatus": 503}}),
    );
    assert_eq!(
        proxy.update(&http(&[allow("http", [1, 2]), fault], json!({}))),
        None
    );
    assert_eq!(proxy.layout.listener(), listener);
    let routes = &proxy.layout.routes()[0].body;
    assert!(has(routes, "client-2") && has(routes, "HTTPFault"));
}

#[test]
fn a_fault_for_all_changes_only_the_routes_beside_a_fault_for_some() {
    let fault = |status: u32| {
        let abort = json!({"abort": {"httpStatus": status}});
        filter("http.fault.v3.HTTPFault", abort)
    };
    let for_some = json!({
        "name": "for-some",
        "typedConfig": {
            "@type": "type.googleapis.com/envoy.extensions.common.matching.v3.ExtensionWithMatcher",
            "xdsMatcher": {"onNoMatch": {"action": {"name": "skip"}}},
            "extensionConfig": fault(418),
        },
    });
    let mut proxy = Proxy::with(&http(std::slice::from_ref(&for_some), json!({})));
    let listener = proxy.layout.listener();
    assert_eq!(
        proxy.update(&http(&[for_some, fault(503)], json!({}))),
        None
    );
    assert_eq!(proxy.layout.listener(), listener);
    assert!(has(&proxy.layout.routes()[0].body, "HTTPFault"));
}

#[test]
fn a_denial_drops_every_http_chain_with_its_routes() {
    let traced =
        |clients: &[usize]| http(&[allow("http", clients.to_vec())], json!({"tracing": {}}));
    let mut proxy = Proxy::with(&http(&[allow("http", [1])], json!({})));
    assert_eq!(proxy.update(&traced(&[1, 2])), None);
    let before = proxy.layout.routes();
    assert!(
        has(&before[1].body, "client-2"),
        "the retired chain follows"
    );
    assert_eq!(proxy.update(&traced(&[1])), Some(DrainReason::Denial));
    let after = proxy.layout.routes();
    assert_eq!(after.len(), 1);
    assert!(before.iter().all(|routes| routes.name != after[0].name));
}

#[test]
fn a_denial_spares_the_tcp_chains_that_never_allowed_the_client() {
    let mut proxy = Proxy::with(&tcp([1]));
    let first = proxy.chains().remove(0);
    assert_eq!(proxy.update(&tcp([1, 2])), None);
    assert_eq!(proxy.update(&tcp([1, 2, 3])), None);
    assert_eq!(proxy.chains().len(), 3);
    assert_eq!(proxy.update(&tcp([1, 3])), Some(DrainReason::Denial));
    assert_eq!(proxy.chains()[1..], [first]);
    assert_eq!(proxy.update(&tcp([3])), Some(DrainReason::Denial));
    assert_eq!(proxy.chains().len(), 1);
}

#[test]
fn a_retired_chain_gets_no_permission_that_it_would_enforce_only_in_part() {
    let wider = [allow("http", [1, 2])];
    let guarded = inbound(&[allow("network", [1]), manager(&wider, json!({}))]);
    for next in [
        http(&wider, json!({"normalizePath": true})),
        encode(&guarded),
    ] {
        let mut proxy = Proxy::with(&http(&[allow("http", [1])], json!({})));
        assert_eq!(proxy.update(&next), None);
        let routes = proxy.layout.routes();
        assert!(has(&routes[0].body, "client-2") && !has(&routes[1].body, "client-2"));
    }
}

#[test]
fn a_retired_chain_follows_the_faults_even_where_it_cannot_follow_the_permissions() {
    let abort = json!({"abort": {"httpStatus": 503}});
    let fault = filter("http.fault.v3.HTTPFault", abort);
    let mut proxy = Proxy::with(&http(&[allow("http", [1]), fault], json!({})));
    let next = http(&[allow("http", [1])], json!({"normalizePath": true}));
    assert_eq!(proxy.update(&next), None);
    assert!(!has(&proxy.layout.routes()[1].body, "HTTPFault"));
}

#[test]
fn a_retired_chain_keeps_the_last_permissions_that_it_could_follow() {
    let mut proxy = Proxy::with(&http(&[allow("http", [1])], json!({})));
    for settings in [json!({"tracing": {}}), json!({"normalizePath": true})] {
        assert_eq!(
            proxy.update(&http(&[allow("http", [1, 2])], settings)),
            None
        );
    }
    let routes = proxy.layout.routes();
    assert!(routes.len() == 3 && routes.iter().all(|it| has(&it.body, "client-2")));
}

#[test]
fn retired_chains_are_limited_and_swept() {
    let to = |n: usize| encode(&inbound(&[tcp_proxy(&n.to_string())]));
    let mut proxy = Proxy::with(&to(0));
    for n in 1..=128 {
        assert_eq!(proxy.update(&to(n)), None);
    }
    assert_eq!(proxy.update(&to(5)), None, "a retired chain returns");
    assert_eq!(proxy.update(&to(129)), Some(DrainReason::TooManyRetired));
    let used = proxy.layout.retired().next().unwrap().retirement;
    proxy.layout.sweep(|retirement| retirement != used);
    assert_eq!(proxy.chains().len(), 2);
    proxy.layout.sweep(|_| true);
    assert!(!proxy.layout.has_leftovers());
}

#[test]
fn one_client_among_thousands_is_told_apart() {
    let fewer = tcp(0..3000);
    let more = tcp(0..3001);
    assert_eq!(
        drain_reason(&fewer, Some(&more), Some(&Support::default())),
        None
    );
    assert_eq!(
        drain_reason(&more, Some(&fewer), Some(&Support::default())),
        Some(DrainReason::Denial)
    );
}

#[test]
fn what_is_not_understood_drains() {
    let script = filter(
        "http.lua.v3.Lua",
        json!({"defaultSourceCode": {"inlineString": "--"}}),
    );
    let by_source = |cluster| {
        let mut listener = inbound(&[tcp_proxy(cluster)]);
        listener["filterChains"][0]["filterChainMatch"] = json!({"sourcePorts": [1]});
        encode(&listener)
    };
    let mut forbidding = manager(&[], json!({}));
    forbidding["typedConfig"]["routeConfig"]["virtualHosts"][0]["routes"][0] =
        json!({"match": {"prefix": "/"}, "directResponse": {"status": 403}});
    for (old, new) in [
        (http(&[], json!({})), encode(&inbound(&[forbidding]))),
        (http(&[], json!({})), http(&[script], json!({}))),
        (
            http(&[], json!({})),
            http(&[], json!({"xffNumTrustedHops": 1})),
        ),
        (by_source("a"), by_source("b")),
    ] {
        assert_eq!(
            drain_reason(&old, Some(&new), Some(&Support::default())),
            Some(DrainReason::Filters)
        );
    }
}

#[test]
fn a_chain_without_filters_gets_none() {
    let proxy = Proxy::with(&encode(&inbound(&[])));
    assert_eq!(proxy.chains()[0]["filters"], Value::Null);
}

#[test]
fn unknown_fields_survive() {
    let mut chain = Vec::new();
    put(&mut chain, 999, "of the chain");
    let mut listener = tcp([1]).to_vec();
    put(&mut listener, 3, chain);
    put(&mut listener, 999, "of the listener");
    let rewritten = Proxy::with(&listener.into()).layout.listener();
    for text in ["of the chain", "of the listener", "ConnectionLimit"] {
        assert!(has(&rewritten, text), "{text}");
    }
}

proptest! {
    #[test]
    fn a_layout_recovers_from_a_damaged_listener(at: prop::sample::Index, byte: u8) {
        let intact = http(&[allow("http", [1, 2])], json!({}));
        let mut damaged = intact.to_vec();
        *at.get_mut(&mut damaged) = byte;
        let mut proxy = Proxy::with(&intact);
        proxy.update(&damaged.into());
        prop_assert!(!proxy.layout.listener().is_empty() && proxy.layout.routes().len() <= 2);
        proxy.update(&intact);
        prop_assert!(has(&proxy.layout.routes()[0].body, "client-2"));
    }
}

/// An inbound with a chain for mTLS, and one for plain text that has this name and filter.
fn with_plain_chain(plain: Option<(&str, Value)>) -> Bytes {
    let secured = json!({
        "filterChainMatch": {"transportProtocol": "tls"},
        "filters": [allow("network", [1]), tcp_proxy("db")],
    });
    let plain = plain.map(|(name, filter)| {
        let conditions = json!({"transportProtocol": "raw_buffer"});
        json!({"name": name, "filterChainMatch": conditions, "filters": [filter]})
    });
    let chains = Vec::from_iter([secured].into_iter().chain(plain));
    encode(&json!({"name": "in", "trafficDirection": "INBOUND", "filterChains": chains}))
}

#[test]
fn plain_tcp_connections_of_a_join_stay_open_and_no_new_one_reaches_their_chain() {
    let joining = with_plain_chain(Some((ikada_envoy::JOINING_CHAIN, tcp_proxy("db"))));
    let mut proxy = Proxy::with(&joining);
    let before = proxy.chains();

    assert_eq!(proxy.update(&with_plain_chain(None)), None);

    let listener = json::to_value(type_urls::LISTENER, &proxy.layout.listener()).unwrap();
    let matcher = listener["filterChainMatcher"].to_string();
    assert_eq!(proxy.chains(), before);
    assert!(matcher.contains("tls") && !matcher.contains("raw_buffer"));

    // A leave opens the inbound again.
    assert_eq!(proxy.update(&joining), None);
    assert!(proxy.chains().contains(&before[1]));

    proxy.update(&with_plain_chain(None));
    assert_eq!(proxy.layout.retired().count(), 2);
    proxy.layout.sweep(|_| true);
    assert_eq!(proxy.chains(), before[..1]);
    assert!(!proxy.layout.has_leftovers());
}

#[test]
fn other_plain_chains_drain_without_the_chain_for_mtls() {
    for plain in [
        ("", tcp_proxy("db")),
        (ikada_envoy::JOINING_CHAIN, manager(&[], json!({}))),
    ] {
        let mut proxy = Proxy::with(&with_plain_chain(Some(plain)));
        let before = proxy.chains();

        let reason = proxy.update(&with_plain_chain(None));

        assert_eq!(reason, Some(DrainReason::DestinationRemoved));
        assert_eq!(proxy.chains(), before[..1]);
    }
}
