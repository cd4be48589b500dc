//! What proxies share from round to round changes nothing about what they get.

use crate::{
    common::Filler,
    robust::{dataplane, policy},
};
use ikada_envoy::{
    Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, generate_shared, generate_traced,
};
use ikada_model::Kind;
use ikada_world::World;
use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc};

#[derive(Clone, Debug)]
enum Step {
    Put(Value),
    /// As data that got around every check.
    Raw(Value),
    /// A Dataplane, and another one with its outbounds that differs in this tag and this label.
    Twins(Value, &'static str, &'static str),
    /// A transparent proxy without lists, and a replica of it at this address.
    Replicas(&'static str),
    Delete(Kind, &'static str),
    Status(&'static str, &'static str),
    Host(Option<&'static str>),
    /// An earlier world is looked at again.
    Back(usize),
}

fn service() -> impl Strategy<Value = Value> {
    let selector = select(vec![
        json!({"dataplaneTags": {"kuma.io/service": "web"}}),
        json!({"dataplaneTags": {"kuma.io/service": "db"}}),
        json!({"dataplaneTags": {"version": "web"}}),
        json!({"dataplaneRef": {"name": "db"}}),
        json!({"dataplaneLabels": {"matchLabels": {"app": "a"}}}),
        json!({}),
    ]);
    let ports = select(vec![
        json!([{"port": 80, "targetPort": 80, "appProtocol": "http"}]),
        json!([
            {"port": 80, "targetPort": "in", "appProtocol": "tcp"},
            {"port": 8080, "name": "odd", "appProtocol": "grpc"},
        ]),
        json!([{"port": 80, "appProtocol": "http2"}, {"port": 80, "appProtocol": "http"}]),
    ]);
    let labels = select(vec![
        json!({}),
        json!({"team": "x"}),
        json!({"kuma.io/display-name": "web"}),
        json!({"kuma.io/origin": "global"}),
    ]);
    let ids = select(vec![
        json!([]),
        json!([{"type": "ServiceTag", "value": "web"}]),
    ]);
    let addresses =
        |ip: &str, name: &str| json!({"vips": [{"ip": ip}], "addresses": [{"hostname": name}]});
    let status = select(vec![
        json!({}),
        addresses("241.0.0.1", "web.mesh.local"),
        addresses("241.0.0.2", "other.mesh.local"),
    ]);
    (
        select(vec!["web", "other"]),
        selector,
        ports,
        labels,
        ids,
        status,
    )
        .prop_map(|(name, selector, ports, labels, ids, status)| {
            json!({
                "type": "MeshService",
                "mesh": "default",
                "name": name,
                "labels": labels,
                "status": status,
                "spec": {"selector": selector, "ports": ports, "identities": ids},
            })
        })
}

fn mesh() -> impl Strategy<Value = Value> {
    let mode = select(vec![
        "Exclusive",
        "Everywhere",
        "Disabled",
        "ReachableBackends",
    ]);
    (
        mode,
        select(vec![json!(null), json!("STRICT"), json!("PERMISSIVE")]),
        any::<bool>(),
    )
        .prop_map(|(mode, tls, locality)| {
            let mut mesh = json!({"type": "Mesh", "name": "default", "meshServices": {"mode": mode},
            "routing": {"localityAwareLoadBalancing": locality}});
            if tls.is_string() {
                mesh["mtls"] = json!({
                    "enabledBackend": "ca",
                    "backends": [{"name": "ca", "type": "builtin", "mode": tls}],
                });
            }
            mesh
        })
}

/// A policy that is well formed, about one of a few things.
fn sensible() -> impl Strategy<Value = Value> {
    let target = || {
        select(vec![
            json!({"kind": "Mesh"}),
            json!({"kind": "MeshService", "name": "web"}),
            json!({"kind": "MeshService", "name": "web", "sectionName": "odd"}),
            json!({"kind": "MeshService", "labels": {"team": "x"}}),
            json!({"kind": "MeshService", "name": "other"}),
        ])
    };
    let top = select(vec![
        json!({"kind": "Mesh"}),
        json!({"kind": "MeshSubset", "tags": {"version": "web"}}),
        json!({"kind": "MeshSubset", "tags": {"version": "*"}}),
        json!({"kind": "MeshService", "name": "web"}),
        json!({"kind": "Dataplane", "labels": {"app": "a"}}),
        json!({"kind": "Dataplane", "name": "db"}),
        json!({"kind": "MeshHTTPRoute", "name": "r"}),
    ]);
    let timeout = (1u8..4).prop_map(|s| {
        (
            "MeshTimeout",
            json!({"http": {"requestTimeout": format!("{s}s")}, "idleTimeout": "5s"}),
        )
    });
    let retry = (1u8..4).prop_map(|n| {
        (
            "MeshRetry",
            json!({"http": {"numRetries": n}, "tcp": {"maxConnectAttempt": n}}),
        )
    });
    let breaker = (1u8..4).prop_map(|n| {
        (
            "MeshCircuitBreaker",
            json!({"connectionLimits": {"maxConnections": n}}),
        )
    });
    let check = (1u8..4).prop_map(|s| {
        (
            "MeshHealthCheck",
            json!({"interval": format!("{s}s"), "http": {}}),
        )
    });
    let access = select(vec!["Allow", "Deny"])
        .prop_map(|a| ("MeshTrafficPermission", json!({ "action": a })));
    let route = (target(), 0u8..3).prop_map(|(backend, weight)| {
        let backend = |port: u32, weight: u8| {
            let mut b = backend.clone();
            b["weight"] = weight.into();
            b["port"] = port.into();
            b
        };
        let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"backendRefs": [backend(80, weight), backend(8080, 1)]}});
        ("MeshHTTPRoute", rule)
    });
    let tcp = target().prop_map(|b| ("MeshTCPRoute", json!({"default": {"backendRefs": [b]}})));
    let tls = select(vec!["Strict", "Permissive"]).prop_map(|m| {
        (
            "MeshTLS",
            json!({"mode": m, "tlsVersion": {"min": "TLS12"}}),
        )
    });
    let fault = (1u8..4).prop_map(|n| {
        (
            "MeshFaultInjection",
            json!({"http": [{"abort": {"httpStatus": 500, "percentage": n}}]}),
        )
    });
    let balancer = select(vec!["app", "version"]).prop_map(|tag| {
        let near = json!({"localZone": {"affinityTags": [{"key": tag}]}});
        (
            "MeshLoadBalancingStrategy",
            json!({"loadBalancer": {"type": "Maglev"}, "localityAwareness": near}),
        )
    });
    let patch = (1u8..4).prop_map(|s| {
        let patch = json!([{"op": "add", "path": "/connectTimeout", "value": format!("{s}s")}]);
        let change = |origin: &str| json!({
            "cluster": {"operation": "Patch", "match": {"origin": origin}, "jsonPatches": patch},
        });
        ("MeshProxyPatch", json!({"appendModifications": [change("outbound"), change("inbound")]}))
    });
    let conf = prop_oneof![
        timeout, retry, breaker, check, access, route, tcp, tls, fault, balancer, patch
    ];
    (conf, top, target(), select(vec!["p", "q", "r"])).prop_map(|((kind, conf), top, to, name)| {
        let spec = match kind {
            "MeshHTTPRoute" | "MeshTCPRoute" => json!({
                "targetRef": top,
                "to": [{"targetRef": to, "rules": [conf]}],
            }),
            "MeshProxyPatch" => json!({"targetRef": top, "default": conf}),
            "MeshTrafficPermission" => json!({
                "targetRef": top,
                "from": [{"targetRef": {"kind": "Mesh"}, "default": conf}],
            }),
            _ => json!({
                "targetRef": top,
                "to": [{"targetRef": to, "default": conf}],
                "rules": [{"default": conf}],
            }),
        };
        json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
    })
}

fn labelled(name: &'static str) -> impl Strategy<Value = Value> {
    (
        dataplane(name),
        select(vec![json!({}), json!({"app": "a"}), json!({"app": "b"})]),
        0u8..4,
    )
        .prop_map(|(mut dp, labels, lists)| {
            dp["labels"] = labels;
            let n = &mut dp["networking"];
            if n["transparentProxying"].is_object() && lists == 1 {
                n["transparentProxying"]["reachableServices"] = json!(["web"]);
                n["transparentProxying"]["directAccessServices"] = json!(["db"]);
            }
            // Outbounds that lead somewhere.
            if let Some(outbound) = n["outbound"].as_array_mut() {
                outbound.push(json!({
                    "port": 9000,
                    "backendRef": {"kind": "MeshService", "name": "web", "port": 80},
                }));
                outbound.push(json!({
                    "port": 9001,
                    "backendRef": {"kind": "MeshService", "labels": {"team": "x"}, "port": 80},
                }));
                outbound.push(json!({"port": 9002, "tags": {"kuma.io/service": "db"}}));
            }
            dp
        })
}

fn legacy_addresses(service: &str) -> Value {
    let table = json!({format!("0:{service}"): {"address": "240.0.0.1"}});
    json!({"type": "Config", "name": "kuma-default-dns-vips", "config": table.to_string()})
}

fn replica(name: &str, address: &str) -> Value {
    json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "labels": {"kuma.io/workload": name},
        "networking": {
            "address": address,
            "inbound": [{
                "port": 80,
                "tags": {"kuma.io/service": "web", "kuma.io/protocol": "http"},
            }],
            "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
        },
    })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => prop_oneof![labelled("web"), labelled("db"), labelled("third")].prop_map(Step::Put),
        4 => (labelled("web"), select(vec!["web", "db"]), select(vec!["a", "b"])).prop_map(|(dp, version, app)| Step::Twins(dp, version, app)),
        3 => select(vec!["10.0.0.2", "241.0.0.1", "240.0.0.1"]).prop_map(Step::Replicas),
        2 => select(vec!["web", "db"]).prop_map(legacy_addresses).prop_map(Step::Put),
        4 => service().prop_map(Step::Put),
        6 => sensible().prop_map(Step::Put),
        1 => policy().prop_map(Step::Raw),
        1 => mesh().prop_map(Step::Put),
        2 => select(vec![(Kind::Dataplane, "third"), (Kind::MeshService, "web"), (Kind::MeshTimeout, "p"), (Kind::MeshHTTPRoute, "r"),
            (Kind::MeshTrafficPermission, "p")]).prop_map(|(kind, name)| Step::Delete(kind, name)),
        1 => (select(vec!["web", "other"]), select(vec!["Ready", "NotReady"])).prop_map(|(name, tls)| Step::Status(name, tls)),
        1 => prop::option::of(select(vec!["10.1.1.1", "10.1.1.2"])).prop_map(Step::Host),
        1 => (0usize..8).prop_map(Step::Back),
    ]
}

/// The outbounds that replicas share have a listener at the address of one replica's inbound, and
/// that replica must not get it.
#[test]
fn a_shared_outbound_never_takes_the_address_of_an_inbound() {
    let mut filler = Filler::default();
    filler.put(&json!({"type": "Mesh", "name": "default"}));
    [
        legacy_addresses("db"),
        replica("first", "10.0.0.1"),
        replica("second", "240.0.0.1"),
    ]
    .iter()
    .for_each(|body| filler.put(body));
    let world = filler.world();
    let memo = Memo::default();
    let metadata = ProxyMetadata::default();
    let settings = Settings::default();
    let secrets = ProxySecrets::dummy();
    let has_outbound = |name: &str| {
        let dataplane = world.find(Kind::Dataplane, "default", name).unwrap();
        let context = ProxyContext {
            world: &world,
            dataplane,
            metadata: &metadata,
            settings: &settings,
            secrets: &secrets,
            include_shadow: false,
        };
        generate_shared(&context, &memo)
            .unwrap()
            .iter()
            .any(|resource| &*resource.name == "outbound:240.0.0.1:80")
    };
    assert_eq!(
        ["first", "second", "first"].map(has_outbound),
        [true, false, true]
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    /// In every world of a history, also when it goes back, each proxy gets what it would get
    /// alone; and leaves the same trace.
    #[test]
    #[ignore = "long"]
    fn shared_is_as_alone(start in mesh(), steps in vec(step(), 1..24)) {
        let features = json!(["feature-unified-resource-naming"]);
        let dns = |workdir: &str| json!({
            "dataplane.dns.port": "15053",
            "features": ["feature-embedded-dns"],
            "workdir": workdir,
        });
        let metadata = [json!({}), json!({
            "dataplane.admin.port": "9901",
            "dataplane.readinessReporter.port": 9902,
            "dataplane.dns.port": "15053",
            "features": features,
            "ipv6Enabled": false,
        }), dns("/a"), dns("/b"),
            json!({"features": ["feature-bind-outbounds"]})].map(|m| ProxyMetadata::from_json(&m));
        let secrets = ProxySecrets::dummy();
        let shared = Memo::default();
        let mut filler = Filler::default();
        filler.put(&start);
        let mut settings = Settings::default();
        let mut history = Vec::<World>::new();
        for step in steps {
            let mut world = None;
            match step {
                Step::Put(body) => filler.put(&body),
                Step::Twins(mut body, version, app) => {
                    filler.put(&body);
                    body["name"] = json!("twin");
                    body["labels"] = json!({ "app": app });
                    body["networking"]["inbound"] = json!([{
                        "port": 80,
                        "tags": {"kuma.io/service": "web", "version": version},
                    }]);
                    filler.put(&body);
                }
                Step::Replicas(address) => [replica("first", "10.0.0.1"), replica("second", address)].iter().for_each(|body| filler.put(body)),
                Step::Raw(body) => filler.put_raw(&body),
                Step::Delete(kind, name) => filler.delete(kind, name),
                Step::Status(name, tls) => filler.status(Kind::MeshService, name, &json!({"tls": {"status": tls}})),
                Step::Host(ip) => settings.hosts = Arc::new(ip.and_then(|ip| ikada_topology::HostAddresses::of(ip.parse())).map(|found| ("host.known".to_owned(), found)).into_iter().collect::<BTreeMap<_, _>>()),
                Step::Back(n) => world = history.iter().rev().nth(n).cloned(),
            }
            let world = world.unwrap_or_else(|| filler.world.clone());
            for dataplane in world.list(Kind::Dataplane) {
                let variants = if dataplane.label("kuma.io/workload").is_some() { &metadata[1..] } else { &metadata[..2] };
                for (metadata, include_shadow) in variants.iter().zip([true, false, false, false]) {
                    let context = ProxyContext { world: &world, dataplane, metadata, settings: &settings, secrets: &secrets, include_shadow };
                    let fresh = generate_traced(&context, &Memo::default());
                    let traced = generate_traced(&context, &shared);
                    prop_assert_eq!(&fresh.resources, &traced.resources);
                    prop_assert_eq!(fresh.reach.unknown, traced.reach.unknown);
                    if !fresh.reach.unknown {
                        prop_assert_eq!(fresh.reach, traced.reach);
                    }
                }
            }
            history.push(world);
        }
    }
}
