//! An inbound with mTLS reports its callers in plain text, and keeps those that it still admits.

use super::*;
use crate::{plain_text::PlainTextEnd, with_permissions_of};

const REPORTS: &str = "/reports";
const EVERYBODY: Option<&[&str]> = Some(&[]);

fn support(can_close: bool) -> Support {
    let stream_reports = if can_close { REPORTS } else { "" };
    Support {
        plain_text_reports: REPORTS.to_owned(),
        ..Support::of_envoy(40, stream_reports.to_owned())
    }
}

fn on_port(chains: &[Value]) -> Bytes {
    encode(&json!({
        "name": "in",
        "address": {"socketAddress": {"address": "10.0.0.1", "portValue": 5432}},
        "trafficDirection": "INBOUND",
        "filterChains": chains,
    }))
}

fn secured(application: &Value) -> Value {
    let kind = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext";
    let tls = json!({"@type": kind, "requireClientCertificate": true});
    json!({
        "filterChainMatch": {"transportProtocol": "tls", "applicationProtocols": ["kuma"]},
        "transportSocket": {"name": "tls", "typedConfig": tls},
        "filters": [allow("network", [1]), application],
    })
}

fn plain(name: &str, application: &Value, networks: &[&str]) -> Value {
    let ranges = networks.iter().map(|network| {
        let (address, length) = network.split_once('/').unwrap();
        json!({"addressPrefix": address, "prefixLen": length.parse::<u8>().unwrap()})
    });
    let ranges = Vec::from_iter(ranges);
    let conditions = match networks {
        [] => json!({"transportProtocol": "raw_buffer"}),
        _ => json!({"sourcePrefixRanges": ranges}),
    };
    json!({"name": name, "filterChainMatch": conditions, "filters": [application]})
}

/// Without `networks` it is strict.
fn admitting(application: &Value, networks: Option<&[&str]>) -> Bytes {
    let mut chains = vec![secured(application)];
    chains.extend(networks.map(|it| plain("", application, it)));
    on_port(&chains)
}

fn db(networks: Option<&[&str]>) -> Bytes {
    admitting(&tcp_proxy("db"), networks)
}

fn web(networks: Option<&[&str]>) -> Bytes {
    admitting(&manager(&[], json!({})), networks)
}

/// The chain for late handshakes, which names the `denied` ranges if there are any.
fn catch_all(application: &Value, denied: &str) -> Value {
    let mut chain = secured(application);
    chain.as_object_mut().unwrap().remove("filterChainMatch");
    if !denied.is_empty() {
        let entries = json!({ikada_envoy::DENIED_SOURCES: {"ranges": denied}});
        chain["metadata"] = json!({"filterMetadata": entries});
    }
    chain
}

fn strict_db(denied: &str) -> Bytes {
    let application = tcp_proxy("db");
    on_port(&[secured(&application), catch_all(&application, denied)])
}

/// A strict inbound that has accepted plain text from these `networks` during its join.
fn joined(networks: &[&str], can_close: bool) -> Proxy {
    let application = tcp_proxy("db");
    let joining = on_port(&[
        secured(&application),
        catch_all(&application, ""),
        plain(ikada_envoy::JOINING_CHAIN, &application, networks),
    ]);

    let mut proxy = Proxy::with_support(&joining, &support(can_close));
    assert_eq!(proxy.update(&strict_db("")), None);
    proxy
}

fn handshake_timeouts(proxy: &Proxy) -> Value {
    let chains = proxy.chains().into_iter();
    Value::from_iter(chains.map(|mut it| it["transportSocketConnectTimeout"].take()))
}

#[test]
fn only_the_chain_that_a_silent_client_reaches_limits_the_handshake() {
    let proxy = Proxy::with_support(&strict_db(""), &support(true));
    assert_eq!(handshake_timeouts(&proxy), json!([null, "15s"]));

    let mut patched = catch_all(&tcp_proxy("db"), "");
    patched["transportSocketConnectTimeout"] = "60s".into();
    let proxy = Proxy::with_support(&on_port(&[patched]), &support(true));
    assert_eq!(handshake_timeouts(&proxy), json!(["60s"]));
}

#[test]
fn a_layout_of_the_last_release_keeps_its_chain_without_a_handshake_timeout() {
    let allowing = |clients: &[usize]| {
        let mut chain = catch_all(&tcp_proxy("db"), "");
        chain["filters"][0] = allow("network", clients.iter().copied());
        on_port(&[chain])
    };
    let released = Support::of_envoy(40, REPORTS.into());
    let mut proxy = Proxy::with_support(&allowing(&[1]), &released);

    let wider = allowing(&[1, 2]);
    let (layout, reason) = (proxy.layout).update(&wider, &support(true), &mut proxy.ids);

    assert_eq!(reason, None);
    assert_eq!(layout.listener(), proxy.layout.listener());
    assert_eq!(handshake_timeouts(&proxy), json!([null]));
}

#[test]
fn a_denial_for_the_connections_of_a_join_is_confirmed_and_changes_nothing_in_envoy() {
    let mut proxy = joined(&[], true);
    let before = proxy.layout.listener();
    let denying = strict_db("10.0.0.5/32,10.1.0.0/16");
    assert!(proxy.layout.has_other_guards(&denying));
    assert!(!proxy.layout.cannot_follow(&denying));

    assert_eq!(proxy.update(&denying), None);

    let denied = proxy.layout.denied_sources();
    assert_eq!(proxy.layout.listener(), before);
    assert!(denied.contains("10.1.2.3".parse().unwrap()));
    assert!(!denied.contains("10.0.0.6".parse().unwrap()));
}

#[test]
fn a_denial_drains_the_chain_of_a_join_where_no_connection_can_be_closed() {
    let mut proxy = joined(&["10.0.0.0/24"], false);

    assert_eq!(proxy.update(&strict_db("10.1.0.0/16")), None);
    assert_eq!(proxy.layout.removed_chains().count(), 1);

    let denying = strict_db("10.0.0.5/32");
    assert!(proxy.layout.cannot_follow(&denying));
    assert_eq!(proxy.update(&denying), Some(DrainReason::Denial));
    assert_eq!(proxy.layout.removed_chains().count(), 0);
}

#[test]
fn only_an_inbound_with_mtls_is_observed() {
    for listener in [db(EVERYBODY), web(EVERYBODY), db(None)] {
        let layout = Proxy::with_support(&listener, &support(false)).layout;

        assert_eq!(layout.observed_port(), Some(5432));
        assert!(has(&layout.listener(), "ikada.report_attempts"));
    }

    let without_mtls = on_port(&[json!({"filters": [manager(&[], json!({}))]})]);
    let layout = Proxy::with_support(&without_mtls, &support(true)).layout;
    assert_eq!(layout.observed_port(), None);
    assert!(!has(&layout.listener(), REPORTS));
}

#[test]
fn a_port_is_not_observed_if_a_patch_chooses_when_its_chain_logs() {
    let options = json!({"accessLogOptions": {"flushAccessLogOnNewRequest": true}});
    let listener = admitting(&manager(&[], options), EVERYBODY);

    let layout = Proxy::with_support(&listener, &support(true)).layout;

    assert_eq!(layout.observed_port(), None);
}

#[test]
fn a_layout_that_was_made_without_the_reports_never_gets_them() {
    let mut proxy = Proxy::with_support(&db(EVERYBODY), &Support::of_envoy(40, REPORTS.into()));
    let changed = admitting(&tcp_proxy("other"), EVERYBODY);

    let (layout, reason) = (proxy.layout).update(&changed, &support(true), &mut proxy.ids);

    assert_eq!(reason, None);
    assert!(!has(&layout.listener(), "dialled"));
}

#[test]
fn other_addresses_keep_the_tcp_chain_where_connections_can_be_closed() {
    let mut proxy = Proxy::with_support(&db(EVERYBODY), &support(true));
    let permissive = proxy.layout.listener();

    assert_eq!(proxy.update(&db(Some(&["10.0.0.5/32"]))), None);

    let (key, sources) = proxy.layout.plain_text_sources().pop_first().unwrap();
    assert_eq!(proxy.layout.retired().count(), 1);
    assert!(has(&proxy.layout.listener(), "SourceIPInput"));
    assert!(has(&permissive, &key));
    assert!(sources.contains("::ffff:10.0.0.5".parse().unwrap()));
    assert!(!sources.contains("10.0.0.6".parse().unwrap()));
}

#[test]
fn the_last_permission_takes_the_earlier_chains_with_it() {
    let mut proxy = Proxy::with_support(&db(EVERYBODY), &support(true));
    proxy.update(&db(Some(&["10.0.0.5/32"])));

    let reason = proxy.update(&db(None));

    assert_eq!(reason, Some(DrainReason::DestinationRemoved));
    assert!(!has(&proxy.layout.listener(), "plain_chain"));
}

#[test]
fn only_an_exclusion_drains_where_no_connection_can_be_closed() {
    type Form = fn(Option<&[&str]>) -> Bytes;

    for (form, can_close) in [(db as Form, false), (web as Form, true)] {
        let mut proxy = Proxy::with_support(&form(Some(&["10.0.0.0/24"])), &support(can_close));

        let wider = form(Some(&["10.0.0.0/25", "10.0.0.128/25", "10.1.0.1/32"]));
        assert!(!proxy.layout.cannot_follow(&wider));
        assert_eq!(proxy.update(&wider), None);

        let narrower = form(Some(&["10.1.0.1/32"]));
        assert!(proxy.layout.cannot_follow(&narrower));
        assert_eq!(proxy.update(&narrower), Some(DrainReason::Denial));
        assert_eq!(proxy.layout.retired().count(), 0);
    }
}

#[test]
fn other_addresses_drain_a_proxy_without_the_feature() {
    let support = Support::of_features(|feature| feature != crate::plain_text::FEATURE);
    let wider = db(Some(&["10.0.0.0/8"]));

    let reason = drain_reason(&db(Some(&["10.0.0.5/32"])), Some(&wider), support.as_ref());

    assert_eq!(reason, Some(DrainReason::DestinationRemoved));
}

#[test]
fn the_connections_of_a_join_outlive_it_beside_an_admitted_address() {
    let application = tcp_proxy("db");
    let joining = plain(ikada_envoy::JOINING_CHAIN, &application, &[]);
    let joining = on_port(&[secured(&application), joining]);
    let mut proxy = Proxy::with_support(&joining, &support(true));

    assert_eq!(proxy.update(&db(Some(&["10.0.0.5/32"]))), None);

    assert_eq!(proxy.layout.removed_chains().count(), 1);
}

#[test]
fn a_saved_listener_loses_the_addresses_that_a_newer_one_excludes() {
    let old = db(Some(&["10.0.0.5/32", "10.0.0.6/32"]));

    let narrowed = with_permissions_of(&old, &db(Some(&["10.0.0.5/32"]))).unwrap();
    assert!(has(&narrowed, "10.0.0.5") && !has(&narrowed, "10.0.0.6"));

    let closed = with_permissions_of(&old, &db(None)).unwrap();
    assert!(!has(&closed, "10.0.0.5"));

    assert_eq!(with_permissions_of(&old, &db(EVERYBODY)), None);
}

#[test]
fn a_connect_check_and_a_proxys_failed_handshake_are_no_callers() {
    let reset = "TLS_error:|33554536:system_library:OPENSSL_internal:Connection_reset_by_peer";
    let no_tls = "TLS_error:|268435703:SSL_routines:OPENSSL_internal:WRONG_VERSION_NUMBER";

    for (mut line, is_caller) in [
        (json!({"flags": "NR"}), true),
        (json!({"failure": no_tls}), true),
        (json!({"age_millis": 1400}), true),
        (json!({"age_millis": 3, "failure": reset}), false),
        (json!({"age_millis": 1400, "cipher": "AES"}), false),
    ] {
        line["ended"] = "attempt".into();
        line["peer"] = "10.0.0.5:40000".into();
        line["dialled"] = "10.0.0.1:5432".into();

        let attempt: PlainTextEnd = serde_json::from_value(line).unwrap();

        assert_eq!(attempt.is_rejected_caller(), is_caller, "{attempt:?}");
    }
}
