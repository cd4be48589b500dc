//! What a proxy that loads services at their first use gets, compared with one that loads all.

use crate::{common::Filler, real_envoy};
use ikada_envoy::{
    FirstUse, Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view,
    generate_traced, json, type_urls,
};
use ikada_first_use::{FEATURE, HOLD_CLUSTER, NAME, Needs, RETURN_CLUSTER, unmark};
use ikada_model::Kind;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

fn generated(w: &Filler, memo: &Memo, features: &[&str]) -> (Vec<Generated>, Option<FirstUse>) {
    let features = [
        features,
        &["feature-transparent-proxy-in-dataplane-metadata"],
    ]
    .concat();
    let metadata = ProxyMetadata::from_json(
        &json!({"features": features, "dataplane.dns.port": "15054", "workdir": "/tmp"}),
    );
    let world = &w.world;
    let settings = Settings::default();
    let secrets = ProxySecrets::dummy();
    let dataplane = world.find(Kind::Dataplane, "default", "web").unwrap();
    let context = ProxyContext {
        world,
        dataplane,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    let generation = generate_traced(&context, memo);
    (generation.resources.unwrap(), generation.first_use)
}

fn strings(value: &Value, out: &mut BTreeSet<String>) {
    match value {
        Value::String(text) => drop(out.insert(text.clone())),
        Value::Array(items) => items.iter().for_each(|item| strings(item, out)),
        Value::Object(fields) => fields.values().for_each(|field| strings(field, out)),
        _ => {}
    }
}

/// The marks of a proxy.
struct Marks {
    /// By their addresses.
    listeners: BTreeMap<String, Needs>,
    clusters: BTreeMap<String, Needs>,
    obstacle: Option<String>,
    resources: Vec<Generated>,
}

/// Also checks that Envoy would get the bytes that it gets without the feature, and that no
/// resource lacks a cluster that its JSON names.
fn marks(w: &Filler, memo: &Memo) -> Marks {
    let (all, none) = generated(w, memo, &[]);
    let (resources, summary) = generated(w, memo, &[FEATURE]);
    assert!(none.is_none() && all.iter().all(|r| unmark(&r.bytes).is_none()));
    assert_eq!(resources, generated(w, &Memo::default(), &[FEATURE]).0);
    assert_eq!(all.len(), resources.len());
    let of_type = |type_url: &'static str| {
        resources
            .iter()
            .filter(move |r| r.type_url == type_url)
            .filter_map(|r| Some((r, unmark(&r.bytes)?.1)))
    };
    let clusters: BTreeMap<String, Needs> = of_type(type_urls::CLUSTER)
        .map(|(r, needs)| (r.name.to_string(), needs))
        .collect();
    let listeners: BTreeMap<String, Needs> = of_type(type_urls::LISTENER)
        .map(|(_, needs)| (needs.addresses.join(" "), needs))
        .collect();
    for (plain, resource) in all.iter().zip(&resources) {
        let (body, needs) =
            unmark(&resource.bytes).unwrap_or((&resource.bytes[..], Needs::default()));
        let is_passthrough = resource.type_url == type_urls::LISTENER
            && &*resource.name == "outbound:passthrough:ipv4";
        assert!(
            plain.name == resource.name
                && (plain.bytes == body || is_passthrough && body.starts_with(&plain.bytes)),
            "{}",
            plain.name
        );
        if resource.type_url == type_urls::LISTENER {
            let mut named = BTreeSet::new();
            strings(
                &json::to_value(resource.type_url, body).unwrap()["filterChains"],
                &mut named,
            );
            // The legacy cluster `web` has the name of the proxy's own service.
            named.retain(|name| {
                name != "web" && clusters.contains_key(name) && !needs.clusters.contains(name)
            });
            assert!(named.is_empty(), "{} needs {named:?}", resource.name);
        }
    }
    let summary = summary.unwrap();
    assert_eq!(summary.listeners, listeners.len());
    Marks {
        listeners,
        clusters,
        obstacle: summary.obstacle,
        resources,
    }
}

fn policy(w: &mut Filler, kind: &str, spec: &Value) {
    w.put(&json!({"type": kind, "mesh": "default", "name": "p", "spec": spec}));
}

fn service(w: &mut Filler, name: &str, ip: &str, port: u32) {
    w.put(&json!({
        "type": "MeshService",
        "mesh": "default",
        "name": name,
        "status": {"vips": [{"ip": ip}]},
        "spec": {
            "selector": {"dataplaneTags": {"kuma.io/service": name}},
            "identities": [{"type": "ServiceTag", "value": name}],
            "ports": [{"port": port, "targetPort": port, "appProtocol": "http"}],
        },
    }));
}

/// The services `a` to `d`, at 241.0.0.1 to 241.0.0.4.
fn four_services() -> Filler {
    let mut w = Filler::default();
    w.put(
        &json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}}),
    );
    w.put(&json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "web",
        "networking": {
            "address": "10.0.0.1",
            "inbound": [{
                "port": 80,
                "tags": {"kuma.io/service": "web", "kuma.io/protocol": "http"},
            }],
        },
    }));
    (1..)
        .zip(["a", "b", "c", "d"])
        .for_each(|(n, name)| service(&mut w, name, &format!("241.0.0.{n}"), 80));
    w
}

fn cluster(service: &str) -> String {
    format!("default_{service}___msvc_80")
}

fn clusters<const N: usize>(services: [&str; N]) -> Vec<String> {
    services.map(cluster).into()
}

#[test]
fn each_cluster_ip_is_held_by_a_chain_of_its_own_and_the_address_of_a_pod_is_not() {
    let mut w = four_services();
    let memo = Memo::default();
    let mut derived = |name: &str, ip: &str, selector: Value| {
        let labels =
            json!({"kuma.io/managed-by": "k8s-controller", "ikada.io/kubernetes-uid": "1"});
        w.put(&json!({
            "type": "MeshService",
            "mesh": "default",
            "name": name,
            "labels": labels,
            "status": {"vips": [{"ip": ip}]},
            "spec": {
                "selector": selector,
                "identities": [{"type": "ServiceTag", "value": name}],
                "ports": [{"port": 80, "targetPort": 80}],
            },
        }));
        let marks = marks(&w, &memo);
        let passthrough = marks
            .resources
            .iter()
            .find(|r| r.type_url == type_urls::LISTENER && &*r.name == "outbound:passthrough:ipv4")
            .unwrap();
        (
            marks.listeners,
            json::to_value(passthrough.type_url, &passthrough.bytes).unwrap()["filterChains"]
                .as_array()
                .unwrap()
                .clone(),
        )
    };
    let (_, before) = derived("x", "10.96.0.2", json!({"dataplaneTags": {"app": "x"}}));
    derived(
        "db-0",
        "10.1.0.9",
        json!({"dataplaneRef": {"name": "db-0"}}),
    );
    let (listeners, after) = derived("y", "10.96.0.1", json!({"dataplaneTags": {"app": "y"}}));
    assert_eq!(
        Vec::from_iter(
            listeners
                .keys()
                .filter(|address| address.starts_with("10."))
        ),
        ["10.96.0.1:80", "10.96.0.2:80"]
    );
    // Envoy drains only the chains that change.
    assert!(after.len() == before.len() + 1 && before.iter().all(|chain| after.contains(chain)));
}

#[test]
fn a_listener_needs_the_clusters_of_its_splits_and_mirrors() {
    let mut w = four_services();
    let memo = Memo::default();
    let to = |name: &str| json!({"kind": "MeshService", "name": name, "port": 80});
    let default = json!({
        "backendRefs": [to("a"), to("b")],
        "filters": [{"type": "RequestMirror", "requestMirror": {"backendRef": to("c")}}],
    });
    let rules =
        json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": default}]);
    policy(
        &mut w,
        "MeshHTTPRoute",
        &json!({"to": [{"targetRef": {"kind": "MeshService", "name": "a"}, "rules": rules}]}),
    );
    let before = marks(&w, &memo);
    assert_eq!(
        before.listeners["241.0.0.1:80"].clusters,
        clusters(["a", "b", "c"])
    );
    assert_eq!(before.listeners["241.0.0.4:80"].clusters, clusters(["d"]));
    assert_eq!(
        before.clusters[&cluster("d")].secrets,
        ["identity_cert:secret:default", "mesh_ca:secret:default"]
    );

    // Another service changes neither the listener that holds connections nor the bytes that
    // proxies share.
    service(&mut w, "e", "243.0.0.1", 80);
    let after = marks(&w, &memo);
    assert_eq!((before.listeners.len(), after.listeners.len()), (4, 5));
    for old in before
        .resources
        .iter()
        .filter(|r| r.name.starts_with("outbound:") || r.name.starts_with("default_"))
    {
        let new = after
            .resources
            .iter()
            .find(|new| *new == old)
            .unwrap_or_else(|| panic!("{} has changed", old.name));
        assert!(
            unmark(&old.bytes).is_none() || new.bytes.as_ptr() == old.bytes.as_ptr(),
            "{}",
            old.name
        );
    }

    // The first health check of `c` would delay the first request to `a`.
    policy(
        &mut w,
        "MeshHealthCheck",
        &json!({
            "to": [{
                "targetRef": {"kind": "MeshService", "name": "c"},
                "default": {"http": {"path": "/"}},
            }],
        }),
    );
    let checked = marks(&w, &memo);
    assert!(
        checked
            .listeners
            .keys()
            .eq(["241.0.0.2:80", "241.0.0.4:80", "243.0.0.1:80"])
    );
    assert!(checked.clusters.into_keys().eq(clusters(["d", "e"])));
}

#[test]
fn a_listener_whose_connections_may_go_elsewhere_is_loaded_at_once() {
    let mut w = four_services();
    let memo = Memo::default();
    service(&mut w, "outside-the-pools", "10.96.0.1", 80);
    service(&mut w, "like-the-metrics", "241.0.0.9", 5670);
    policy(
        &mut w,
        "MeshProxyPatch",
        &json!({
            "default": {
                "appendModifications": [{
                    "listener": {
                        "operation": "Add",
                        "value": "{name: metrics, address: {socketAddress: {address: 0.0.0.0, \
                                  portValue: 5670}}}",
                    },
                }],
            },
        }),
    );
    let allow = |range: &str| {
        json!({
            "default": {
                "appendMatch": [{"type": "CIDR", "value": range, "protocol": "tcp", "port": 80}],
            },
        })
    };
    for (range, lazy) in [
        ("241.0.0.2/31", &[1, 4][..]),
        ("0.0.0.0/0", &[1, 2, 3, 4]),
        ("240.0.0.0/4", &[]),
    ] {
        policy(&mut w, "MeshPassthrough", &allow(range));
        let found = marks(&w, &memo);
        assert!(
            found
                .listeners
                .into_keys()
                .eq(lazy.iter().map(|n| format!("241.0.0.{n}:80"))),
            "{range}"
        );
        assert_eq!(
            (found.clusters.len(), found.obstacle.is_some()),
            (lazy.len(), lazy.is_empty()),
            "{range}"
        );
    }
}

#[test]
fn a_patch_adds_the_clusters_that_it_names_or_prevents_all_marks() {
    let mut w = four_services();
    let memo = Memo::default();
    let mut patched = |modification: Value| {
        policy(
            &mut w,
            "MeshProxyPatch",
            &json!({"default": {"appendModifications": [modification]}}),
        );
        marks(&w, &memo)
    };
    let filter = |matching: Value, kind: &str, mut config: Value| {
        config["@type"] =
            format!("type.googleapis.com/envoy.extensions.filters.http.{kind}").into();
        json!({
            "httpFilter": {
                "operation": "AddFirst",
                "match": matching,
                "value": json!({"name": "f", "typedConfig": config}).to_string(),
            },
        })
    };
    let authorize = |matching| {
        filter(
            matching,
            "ext_authz.v3.ExtAuthz",
            json!({"grpcService": {"envoyGrpc": {"clusterName": cluster("d")}}}),
        )
    };
    let outbound = patched(authorize(json!({"listenerName": "outbound:241.0.0.1:80"})));
    assert_eq!(
        (
            &outbound.listeners["241.0.0.1:80"].clusters,
            outbound.clusters.len()
        ),
        (&clusters(["a", "d"]), 4)
    );
    let inbound = patched(authorize(json!({"origin": "inbound"})));
    assert!(
        inbound.listeners.len() == 4 && inbound.clusters.into_keys().eq(clusters(["a", "b", "c"]))
    );

    let route = json!({"routes": [{"match": {"prefix": "/x"}, "route": {"clusterHeader": "to"}}]})
        .to_string();
    for (modification, reason) in [
        (
            filter(
                json!({"origin": "inbound"}),
                "lua.v3.Lua",
                json!({"inlineCode": "-- calls any cluster"}),
            ),
            "lua.v3.Lua",
        ),
        (
            json!({
                "virtualHost": {
                    "operation": "Patch",
                    "match": {"origin": "outbound"},
                    "value": route,
                },
            }),
            "clusterHeader",
        ),
        (
            json!({
                "listener": {"operation": "Remove", "match": {"name": "outbound:passthrough:ipv4"}},
            }),
            "passthrough",
        ),
    ] {
        let found = patched(modification);
        assert!(
            found.listeners.is_empty() && found.clusters.is_empty(),
            "{reason}"
        );
        assert!(
            found
                .obstacle
                .as_ref()
                .is_some_and(|obstacle| obstacle.contains(reason)),
            "{:?}",
            found.obstacle
        );
    }
}

#[test]
fn envoy_accepts_the_detour_beside_every_policy() {
    let mut w = real_envoy::world("STRICT");
    let memo = Memo::default();
    let file = json!({"backends": [{"type": "File", "file": {"path": "/dev/null"}}]});
    policy(
        &mut w,
        "MeshAccessLog",
        &json!({
            "to": [{
                "targetRef": {"kind": "MeshHTTPRoute", "name": "meshhttproute"},
                "default": file,
            }],
        }),
    );
    policy(
        &mut w,
        "MeshTrace",
        &json!({
            "default": {
                "backends": [{"type": "Zipkin", "zipkin": {"url": "http://zipkin:9411/api"}}],
            },
        }),
    );
    let found = marks(&w, &memo);
    assert_eq!((found.obstacle, found.listeners.len()), (None, 4));
    let mut xds = config_view(&found.resources).unwrap()["xds"].take();
    let chains = xds[type_urls::LISTENER]["outbound:passthrough:ipv4"]["filterChains"]
        .as_array()
        .unwrap();
    let is_detour = |chain: &&Value| chain["name"].as_str().unwrap().starts_with(NAME);
    let ports = |held: bool| {
        let port = |chain: &Value| chain["filterChainMatch"]["destinationPort"].as_u64();
        chains
            .iter()
            .filter(|chain| is_detour(chain) == held)
            .map(port)
            .collect::<BTreeSet<_>>()
    };
    assert!(ports(true) == ports(false) && ports(true).len() > 5);
    for name in [HOLD_CLUSTER, RETURN_CLUSTER] {
        xds[type_urls::CLUSTER][name] = json!({"name": name, "type": "STATIC"});
    }
    let dir = tempfile::tempdir().unwrap();
    real_envoy::validate(
        &ikada_testkit::envoy(),
        &dir.path().join("bootstrap.json"),
        &xds,
    );

    w.delete(Kind::MeshProxyPatch, "meshproxypatch");
    assert_eq!(marks(&w, &memo).listeners.len(), 4);
}

#[test]
fn a_listener_that_logs_shares_its_bytes_with_its_marked_form() {
    let mut w = four_services();
    let conf = json!({"backends": [{"type": "File", "file": {"path": "/dev/stdout"}}]});
    let item = json!({"targetRef": {"kind": "Mesh"}, "default": conf});
    policy(&mut w, "MeshAccessLog", &json!({"to": [item]}));
    let memo = Memo::default();
    let address_of_listener = |features| {
        let (all, _) = generated(&w, &memo, features);
        let listener = all.iter().find(|it| &*it.name == "outbound:241.0.0.1:80");
        listener.unwrap().bytes.as_ptr()
    };

    let marked = address_of_listener(&[FEATURE]);
    let unmarked = address_of_listener(&[]);

    assert_eq!(marked, unmarked);
    assert_eq!(marks(&w, &memo).listeners.len(), 4);
}
