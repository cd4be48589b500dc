//! What MeshPassthrough makes of redirected traffic to strangers.

use crate::routes::{configured, dataplane};
use ikada_envoy::type_urls;
use serde_json::{Value, json};

/// Matches of every type and protocol, some of which meet.
pub fn everything() -> Value {
    let to = |kind: &str, value: &str, protocol: &str, port: u32| {
        let mut to = json!({"type": kind, "value": value, "protocol": protocol});
        if port > 0 {
            to["port"] = port.into();
        }
        to
    };
    json!([
        to("Domain", "*.example.com", "tls", 443),
        to("Domain", "api.example.com", "tls", 443),
        to("Domain", "any.example.com", "tls", 0),
        to("Domain", "*", "tls", 8443),
        to("Domain", "one.example.com", "http", 80),
        to("Domain", "*.example.com", "http", 80),
        to("Domain", "two.example.com", "http", 0),
        to("Domain", "*", "http2", 81),
        to("Domain", "calls.example.com", "grpc", 80),
        to("IP", "192.0.2.1", "http", 80),
        to("IP", "192.0.2.2", "tcp", 0),
        to("IP", "192.0.2.3", "mysql", 3306),
        to("CIDR", "198.51.100.0/24", "tcp", 443),
        to("CIDR", "198.51.0.0/16", "tcp", 443),
        to("IP", "2001:db8::1", "tls", 443),
        to("CIDR", "2001:db8::/32", "grpc", 443),
    ])
}

/// Matches that Envoy cannot tell apart, written in different ways.
pub fn the_same_twice() -> Value {
    let to = |kind: &str, value: &str, protocol: &str| {
        json!({
            "type": kind,
            "value": value,
            "protocol": protocol,
            "port": 5000,
        })
    };
    json!([
        to("CIDR", "10.0.0.0/8", "tcp"),
        to("CIDR", "10.1.0.0/8", "tcp"),
        to("IP", "10.0.0.1", "tls"),
        to("CIDR", "10.0.0.1/32", "tls"),
        to("CIDR", "192.0.2.7/32", "http"),
        to("IP", "192.0.2.7", "http"),
        to("IP", "2001:db8::1", "tcp"),
        to("IP", "2001:db8:0::1", "tcp"),
        to("CIDR", "2001:db8::1/128", "tcp"),
        to("CIDR", "2001:db8::/32", "tcp"),
        to("CIDR", "2001:db8:1::/32", "tcp"),
        to("CIDR", "0.0.0.0/0", "tcp"),
        to("CIDR", "10.0.0.0/0", "tcp"),
    ])
}

/// The configuration of a transparent proxy with direct access to a database on port 5432.
fn transparent(passthrough: bool, conf: &Value) -> Value {
    let mesh = json!({
        "type": "Mesh",
        "name": "default",
        "networking": {"outbound": {"passthrough": passthrough}},
    });
    let policy = json!({
        "type": "MeshPassthrough",
        "mesh": "default",
        "name": "p",
        "spec": {"default": conf},
    });
    let cli = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "cli"}}],
        "transparentProxying": {
            "redirectPortInbound": 15006,
            "redirectPortOutbound": 15001,
            "directAccessServices": ["db"],
        },
    });
    let db = json!({
        "address": "10.0.0.2",
        "inbound": [{"port": 5432, "tags": {"kuma.io/service": "db"}}],
    });
    configured(
        &mesh,
        &[policy, dataplane("cli", &cli), dataplane("db", &db)],
        &json!({}),
    )
}

/// Names of listeners, each with its chains, and of the clusters that traffic to strangers takes.
fn outgoing(passthrough: bool, conf: &Value) -> (Value, Vec<String>) {
    let xds = transparent(passthrough, conf);
    let clusters = xds[type_urls::CLUSTER].as_object().unwrap().keys();
    let outgoing = clusters
        .filter(|c| c.starts_with("outbound:passthrough") || c.starts_with("meshpassthrough"))
        .cloned()
        .collect();
    (xds[type_urls::LISTENER].clone(), outgoing)
}

#[test]
fn modes_open_and_close_what_the_mesh_says() {
    let default = ["outbound:passthrough:ipv4", "outbound:passthrough:ipv6"];
    for mesh in [true, false] {
        assert_eq!(
            outgoing(mesh, &json!({"passthroughMode": "All"})).1,
            default
        );
        for closed in [
            json!({"passthroughMode": "None", "appendMatch": everything()}),
            json!({"passthroughMode": "Matched"}),
            json!({}),
        ] {
            assert!(outgoing(mesh, &closed).1.is_empty(), "{closed}");
        }
    }
}

#[test]
fn chains_come_in_the_order_of_a_stock_control_plane() {
    let (listeners, clusters) = outgoing(true, &json!({"appendMatch": everything()}));
    let chains = |family: &str| {
        let all = listeners[format!("outbound:passthrough:{family}")]["filterChains"]
            .as_array()
            .unwrap();
        let name = |c: &Value| {
            c["name"]
                .as_str()
                .unwrap()
                .trim_start_matches("meshpassthrough_")
                .to_owned()
        };
        all.iter().map(name).collect::<Vec<_>>()
    };
    let any = ["8443", "3306", "443", "81", "80", "*"];
    let without_443 = ["8443", "3306", "81", "80", "*"];
    let names = |port: &str| format!("tls_any.example.com_{port}");
    let tls: Vec<String> = ["8443", "3306"]
        .map(names)
        .into_iter()
        .chain(["tls_any.example.com_443", "tls_api.example.com_443"].map(str::to_owned))
        .collect();
    let rest = ["81", "80", "*"].map(names);
    let suffixes = ["tls_*_8443", "tls_*.example.com_443"].map(str::to_owned);
    let v4: Vec<String> = ["tcp_192.0.2.3_3306".to_owned()]
        .into_iter()
        .chain(tls.clone())
        .chain(rest.clone())
        .chain(suffixes.clone())
        .chain(any.map(|port| format!("tcp_192.0.2.2_{port}")))
        .chain(
            [
                "tcp_198.51.100.0/24_443",
                "tcp_198.51.0.0/16_443",
                "http_192.0.2.1_80",
            ]
            .map(str::to_owned),
        )
        .collect();
    let got = chains("ipv4");
    assert_eq!(got[..v4.len()], v4, "{got:#?}");
    // Requests by name: one chain per port, whatever is spoken there.
    let mut by_name = got[v4.len()..].to_vec();
    by_name.sort();
    let mut expected = without_443.map(|port| format!("http_{port}")).to_vec();
    expected.push("http_443".to_owned());
    expected.retain(|c| c != "http_80");
    expected.push("grpc_80".to_owned());
    expected.sort();
    assert_eq!(by_name, expected);
    let v6 = chains("ipv6");
    assert_eq!(v6[0], "tls_2001:db8::1_443");
    assert!(
        v6.iter().all(|c| !c.contains("192.0.2"))
            && v6.contains(&"grpc_2001:db8::/32_443".to_owned()),
        "{v6:#?}"
    );
    assert!(
        clusters.contains(&"meshpassthrough_http_one.example.com_80".to_owned())
            && !clusters.contains(&"outbound:passthrough:ipv4".to_owned())
    );
}

#[test]
fn what_envoy_cannot_tell_apart_is_one_chain() {
    let (listeners, _) = outgoing(true, &json!({"appendMatch": the_same_twice()}));
    let names = |family: &str| {
        let chains = listeners[format!("outbound:passthrough:{family}")]["filterChains"]
            .as_array()
            .unwrap();
        let mut names: Vec<_> = chains
            .iter()
            .map(|c| {
                c["name"]
                    .as_str()
                    .unwrap()
                    .trim_start_matches("meshpassthrough_")
                    .to_owned()
            })
            .collect();
        names.sort();
        names
    };
    assert_eq!(
        names("ipv4"),
        [
            "http_192.0.2.7_5000",
            "tcp_10.0.0.0/0_5000",
            "tcp_10.1.0.0/8_5000",
            "tls_10.0.0.1/32_5000"
        ]
    );
    assert_eq!(
        names("ipv6"),
        ["tcp_2001:db8:1::/32_5000", "tcp_2001:db8::1/128_5000"]
    );
}

#[test]
fn requests_are_told_apart_by_the_name_that_they_say() {
    let (listeners, _) = outgoing(true, &json!({"appendMatch": everything()}));
    let chains = listeners["outbound:passthrough:ipv4"]["filterChains"]
        .as_array()
        .unwrap();
    let of_port = |port: u32| {
        let by_name = |c: &&Value| {
            c["filterChainMatch"]["destinationPort"] == port
                && c["filterChainMatch"]["transportProtocol"] == "raw_buffer"
        };
        let chain = chains
            .iter()
            .find(|c| by_name(c) && c["filterChainMatch"]["prefixRanges"].is_null())
            .unwrap();
        let hosts = chain["filters"].as_array().unwrap().last().unwrap()["typedConfig"]
            ["routeConfig"]["virtualHosts"]
            .as_array()
            .unwrap();
        hosts
            .iter()
            .map(|h| {
                (
                    h["domains"].clone(),
                    h["routes"][0]["route"]["cluster"].clone(),
                )
            })
            .collect::<Vec<_>>()
    };
    let host = |name: &str, protocol: &str| {
        (
            json!([name, format!("{name}:80")]),
            json!(format!("meshpassthrough_{protocol}_{name}_80")),
        )
    };
    let nobody = (json!(["*"]), Value::Null);
    assert_eq!(
        of_port(80),
        [
            host("calls.example.com", "grpc"),
            host("one.example.com", "http"),
            host("two.example.com", "http"),
            host("*.example.com", "http"),
            nobody
        ]
    );
    assert_eq!(
        of_port(81).last().unwrap().1,
        "meshpassthrough_http2_*_81",
        "every name is allowed"
    );
}

#[test]
fn only_addresses_and_the_lone_wildcard_go_where_the_client_dialled() {
    let xds = transparent(true, &json!({"appendMatch": everything()}));
    let cluster = |name: &str| &xds[type_urls::CLUSTER][format!("meshpassthrough_{name}")];
    for (name, host, port) in [
        ("tls_api.example.com_443", "api.example.com", 443),
        ("http_two.example.com_81", "two.example.com", 81),
    ] {
        let endpoint = &cluster(name)["loadAssignment"]["endpoints"][0]["lbEndpoints"][0]["endpoint"]
            ["address"]["socketAddress"];
        assert_eq!(
            (&cluster(name)["type"], endpoint),
            (
                &json!("LOGICAL_DNS"),
                &json!({"address": host, "portValue": port})
            )
        );
    }
    for name in [
        "tls_*.example.com_443",
        "tls_any.example.com_*",
        "http_*.example.com_80",
        "http_two.example.com_*",
    ] {
        assert_eq!(
            cluster(name)["clusterType"]["name"],
            "envoy.clusters.dynamic_forward_proxy",
            "{name}"
        );
    }
    for name in [
        "tls_*_8443",
        "http2_*_81",
        "http_192.0.2.1_80",
        "tcp_192.0.2.2_*",
    ] {
        assert_eq!(cluster(name)["type"], "ORIGINAL_DST", "{name}");
    }
}

#[test]
fn inspectors_run_only_where_a_match_needs_them_and_do_not_block_silent_clients() {
    let to = |value: &str, protocol: &str, port: Option<u32>| {
        let mut to = json!({
            "type": if value.ends_with("example") {"Domain"} else {"IP"},
            "value": value,
            "protocol": protocol,
        });
        port.into_iter().for_each(|port| to["port"] = port.into());
        to
    };
    let smtp = to("192.0.2.1", "tcp", Some(25));
    let https = to("a.example", "tls", Some(443));
    for (matches, inspectors, gives_up) in [
        (json!([smtp, to("a.example", "http", Some(80))]), 0, false),
        (json!([smtp, https]), 1, false),
        (json!([to("192.0.2.1", "tcp", None), https]), 1, true),
        (json!([smtp, to("192.0.2.1", "http", None)]), 1, true),
        // The database of the mesh shares the port.
        (json!([to("a.example", "tls", Some(5432))]), 1, true),
        (json!([to("a.example", "tls", None)]), 1, true),
        (
            json!([
                to("a.example", "tls", None),
                to("192.0.2.1", "mysql", Some(5432))
            ]),
            1,
            false,
        ),
    ] {
        let listener =
            outgoing(true, &json!({"appendMatch": matches})).0["outbound:passthrough:ipv4"].take();
        let found = (
            listener["listenerFilters"].as_array().unwrap().len() - 1,
            listener["continueOnListenerFiltersTimeout"] == true,
        );
        assert_eq!(found, (inspectors, gives_up), "{matches}");
    }
}
