//! What the catalogue spares a node, what it keeps from a sidecar, and who cannot use it.

use super::{
    Bed,
    changes::{ask, http_filter},
};
use crate::node::{delete, id, labelled, put};
use ikada_first_use::catalogue::{Manifest, Update};
use ikada_model::Kind;
use ikada_world::{Op, Put};
use prost::Message;
use serde_json::{Value, json};

const MESH: &str = "default";

fn instance(service: &str, number: u8) -> Op {
    let networking = json!({
        "address": format!("10.0.0.{number}"),
        "inbound": [{"port": 80, "tags": {"kuma.io/service": service, "kuma.io/protocol": "http"}}],
        "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
    });
    let name = format!("{service}-{number}");
    labelled(
        Kind::Dataplane,
        MESH,
        &name,
        &[("team", service)],
        json!({"networking": networking}),
    )
}

pub(super) fn with_address(operation: Op, number: u8) -> Op {
    let Op::Put(put) = operation else {
        unreachable!()
    };
    let status = Some(json!({"vips": [{"ip": format!("241.0.0.{number}")}]}).into());
    Op::Put(Put { status, ..put })
}

pub(super) fn service(name: &str, number: u8) -> Op {
    let spec = json!({
        "selector": {"dataplaneTags": {"kuma.io/service": name}},
        "ports": [{"port": 80, "targetPort": 80, "appProtocol": "http"}],
    });
    with_address(put(Kind::MeshService, MESH, name, spec), number)
}

fn timeout(name: &str, proxies: Value, destination: Value) -> Op {
    let item = json!({"targetRef": destination, "default": {"connectionTimeout": "7s"}});
    put(
        Kind::MeshTimeout,
        MESH,
        name,
        json!({"targetRef": proxies, "to": [item]}),
    )
}

pub(super) fn bed() -> Bed {
    let backend = json!({"name": "ca", "type": "builtin", "conf": {"token": "hidden"}});
    let mesh = json!({
        "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca", "backends": [backend]},
    });
    let mut bed = Bed::new();
    bed.node.apply(vec![
        put(Kind::Mesh, "", MESH, mesh),
        put(
            Kind::Secret,
            MESH,
            "default.ca-builtin-cert-ca",
            json!({"data": "0"}),
        ),
        instance("web", 1),
        instance("db", 2),
        service("db", 1),
    ]);
    bed.connect("web-1", false, false);
    assert_eq!(bed.compare("at first"), 1);
    bed
}

fn manifest(bed: &Bed) -> Option<&Manifest> {
    bed.proxies[&id(MESH, "web-1")].sidecar.manifest.as_ref()
}

#[test]
fn services_instances_and_outbound_policies_regenerate_no_proxy() {
    let mut bed = bed();
    let mesh = json!({"kind": "Mesh"});
    for change in [
        service("api", 2),
        instance("db", 3),
        timeout(
            "one",
            mesh.clone(),
            json!({"kind": "MeshService", "name": "db"}),
        ),
        timeout("all", mesh.clone(), mesh),
    ] {
        bed.node.apply(vec![change]);
        assert_eq!(bed.settle(), 0);
        assert_eq!(bed.compare("after a change"), 2);
    }
}

#[test]
fn a_producers_health_check_waits_for_the_first_use_and_writes_no_file() {
    let mut bed = bed();
    let conf = json!({"eventLogPath": "/tmp/checks", "http": {"path": "/health"}});
    let to = json!([{"targetRef": {"kind": "MeshService", "name": "db"}, "default": conf}]);
    for (role, is_confined) in [("producer", true), ("system", false)] {
        let labels = [("kuma.io/policy-role", role)];
        let check = labelled(
            Kind::MeshHealthCheck,
            MESH,
            "db",
            &labels,
            json!({"to": to}),
        );
        bed.node.apply(vec![check]);
        bed.settle();
        assert_eq!(bed.compare(role), usize::from(is_confined));
        let proxy = bed.proxies.get_mut(&id(MESH, "web-1")).unwrap();
        let (configuration, _) = proxy.sidecar.configuration();
        let has = |text: &str| {
            let mut bodies = configuration.values();
            bodies.any(|body| String::from_utf8_lossy(body).contains(text))
        };
        assert!(has("/health"));
        assert_eq!(has("/tmp/checks"), !is_confined);
    }
}

#[test]
fn a_sidecar_follows_the_labels_of_its_mesh_and_the_extensions_of_its_envoy() {
    let mut bed = bed();
    let labels = [
        (ikada_model::labels::HTTP10, ikada_model::labels::ENABLED),
        (ikada_model::labels::DEFAULTS, "0.5.0"),
    ];
    let mesh = bed.node.world.mesh(MESH).unwrap().spec.parsed();
    let broker = json!({"ports": [{"port": 9092, "appProtocol": "kafka"}]});
    bed.node.apply(vec![
        labelled(Kind::Mesh, "", MESH, &labels, mesh),
        with_address(put(Kind::MeshService, MESH, "broker", broker), 2),
    ]);
    assert_eq!(bed.settle(), 1);
    assert_eq!(bed.compare("after the change"), 2);
}

#[test]
fn a_sidecar_gets_no_backend_no_server_behind_an_egress_and_no_policy_of_others() {
    let mut bed = bed();
    let team = |name: &str| json!({"kind": "Dataplane", "labels": {"team": name}});
    let external = json!({
        "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
        "endpoints": [{"address": "hidden.example", "port": 80}],
    });
    bed.node.apply(vec![
        timeout("hidden", team("db"), json!({"kind": "Mesh"})),
        timeout("visible", team("web"), json!({"kind": "Mesh"})),
        with_address(put(Kind::MeshExternalService, MESH, "bank", external), 9),
    ]);
    bed.settle();
    let world = &bed.node.world;
    let catalogue = bed.builders.values().next().unwrap().catalogue();
    let own = catalogue.policy_pages(world, world.find(Kind::Dataplane, MESH, "web-1").unwrap());
    let mut sent = manifest(&bed).unwrap().encode_to_vec();
    for page in own.iter().chain(catalogue.pages()) {
        let rows = Update::decode(page.whole().clone())
            .unwrap()
            .rows()
            .unwrap();
        sent.extend(rows.iter().flat_map(Message::encode_to_vec));
    }
    let sent = String::from_utf8_lossy(&sent);
    assert!(sent.contains("visible") && sent.contains("bank"));
    assert!(!sent.contains("hidden"));
}

#[test]
fn a_patch_that_ties_outbounds_together_takes_the_catalogue_away() {
    let change = |part: &str, operation: &str, origin: &str, value: Value| {
        let matching = json!({"origin": origin});
        json!({part: {"operation": operation, "match": matching, "value": value.to_string()}})
    };
    let filter = |origin, value| change("httpFilter", "AddFirst", origin, value);
    let auth = change("cluster", "Add", "", json!({"name": "auth"}));
    let binding = json!({"op": "replace", "path": "/bindToPort", "value": true});
    let binding =
        json!({"operation": "Patch", "match": {"origin": "outbound"}, "jsonPatches": [binding]});
    let checks = json!({"health_checks": [{"timeout": "1s"}]});
    let mut bed = bed();
    for (modification, has_catalogue) in [
        (filter("outbound", ask("auth")), true),
        (filter("outbound", ask("default_db___msvc_80")), false),
        (filter("inbound", ask("default_db___msvc_80")), false),
        (
            filter("outbound", http_filter("cors.v3.Cors", json!({}))),
            true,
        ),
        (
            filter("outbound", http_filter("lua.v3.Lua", json!({}))),
            false,
        ),
        (
            filter("inbound", http_filter("lua.v3.Lua", json!({}))),
            false,
        ),
        (change("cluster", "Patch", "inbound", checks.clone()), true),
        (change("cluster", "Patch", "outbound", checks), false),
        (json!({"listener": binding}), false),
    ] {
        let spec = json!({"default": {"appendModifications": [auth, modification]}});
        bed.node
            .apply(vec![put(Kind::MeshProxyPatch, MESH, "patch", spec)]);
        bed.settle();
        assert_eq!(manifest(&bed).is_some(), has_catalogue, "{modification}");
        assert_eq!(bed.compare("with a patch"), usize::from(has_catalogue));
    }
}

#[test]
fn a_lost_or_first_instance_is_pressing_and_a_further_one_is_not() {
    let mut bed = bed();
    let builder = bed.builders.values_mut().next().unwrap();
    for (change, is_pressing) in [
        (instance("db", 3), false),
        (delete(Kind::Dataplane, MESH, "db-2"), true),
        (delete(Kind::Dataplane, MESH, "db-3"), true),
        (instance("db", 4), true),
        (instance("db", 5), false),
    ] {
        bed.node.apply(vec![change]);
        let changes = builder.follow(&bed.node.world, &bed.node.settings);
        assert_eq!(Vec::from_iter(changes.services), ["db"]);
        assert_eq!(changes.pressing.contains("db"), is_pressing);
    }
}

#[test]
fn a_manifest_of_the_first_release_with_a_catalogue_stays_readable() {
    let profile = json!({
        "mesh_name": MESH,
        "mesh": {},
        "zone": "default",
        "known_internal_cidrs": [],
        "budget_bytes": 1 << 28,
        "budget_steps": 1 << 26,
        "has_unified_naming": false,
        "has_ipv6": true,
        "membership": {
            "issuer": "Mesh",
            "certificate": "own",
            "authorities": "ca",
            "domains": [MESH],
            "shares_domain": false,
        },
        "client": {
            "whereabouts": {},
            "tags": "",
            "sender": "",
            "tls": {"ciphers": []},
            "reporter": {
                "mesh": MESH,
                "zone": "",
                "workload": "",
                "service": "web",
                "address": "10.0.0.1",
                "socket": "log.sock",
                "collectors": {},
            },
            "caller": {"has_ipv6_address": false, "system_ca": "", "redacted": false},
        },
        "modifications": [],
    });
    let mut bed = bed();
    bed.node.apply(vec![instance("db", 3)]);
    bed.settle();
    let sidecar = &mut bed.proxies.values_mut().next().unwrap().sidecar;
    sidecar.manifest.as_mut().unwrap().client = profile.to_string().into_bytes();
    let (_, listeners) = sidecar.configuration();
    assert_eq!(listeners, 1);
}

#[test]
fn a_service_over_the_budget_fails_alone_and_names_its_route() {
    let mut bed = bed();
    bed.node.settings.budget.steps = 1 << 18;
    let ports = (1..=50).map(|port| json!({"port": port, "appProtocol": "http"}));
    let media = json!({"ports": Vec::from_iter(ports)});
    let matches = (0..200).map(|n| json!({"path": {"type": "Exact", "value": format!("/{n}")}}));
    let to = json!([{
        "targetRef": {"kind": "MeshService", "name": "media"},
        "rules": [{"matches": Vec::from_iter(matches), "default": {}}],
    }]);
    bed.node.apply(vec![
        with_address(put(Kind::MeshService, MESH, "media", media), 2),
        put(Kind::MeshHTTPRoute, MESH, "large", json!({"to": to})),
    ]);
    bed.connect("web-1", false, false);
    let sidecar = &bed.proxies[&id(MESH, "web-1")].sidecar;
    assert!(!sidecar.expand("241.0.0.1").resources.unwrap().is_empty());
    let why = sidecar.expand("241.0.0.2").resources.unwrap_err();
    assert!(why.to_string().contains("MeshHTTPRoute \"large\""), "{why}");
}
