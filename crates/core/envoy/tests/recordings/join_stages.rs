//! What the stage of a joining or leaving machine does to its inbounds and to its clients.

use crate::{common::Filler, routes::dataplane};
use ikada_envoy::{
    Generated, JOINING_CHAIN, ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view,
    generate, interception::ListenerInterception, type_urls,
};
use ikada_model::{
    Kind,
    dataplane::addresses::REPORTS_ADDRESSES_FEATURE,
    forwarding::MESH_SCOPE_FEATURE,
    labels::{DEFAULTS, JOIN_STAGE},
};
use serde_json::{Value, json};

const INBOUNDS: [&str; 2] = ["inbound:10.0.0.2:80", "inbound:10.0.0.2:5432"];
const STAGES: [&str; 3] = ["unlisted", "listed", "joined"];

/// The mode of a mesh, and that of a MeshTLS.
type Modes = (&'static str, Option<&'static str>);

const STRICT: [Modes; 2] = [("STRICT", None), ("PERMISSIVE", Some("Strict"))];
const PERMISSIVE: [Modes; 2] = [("PERMISSIVE", None), ("STRICT", Some("Permissive"))];

/// The configuration of `web`, which is in this stage, or of its client `cli`.
fn config(proxy: &str, features: &[&str], modes: Modes, stage: &str) -> Value {
    config_view(&resources(proxy, features, modes, stage)).unwrap()["xds"].take()
}

fn resources(proxy: &str, features: &[&str], modes: Modes, stage: &str) -> Vec<Generated> {
    let (of_mesh, of_policy) = modes;
    let inbound = |port: u32, protocol: &str| json!({"port": port, "tags": {"kuma.io/service": "web", "kuma.io/protocol": protocol}});
    let networking = json!({
        "address": "10.0.0.2",
        "inbound": [inbound(80, "http"), inbound(5432, "tcp")],
        "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
    });
    let mut web = dataplane("web", &networking);
    web["labels"] = json!({JOIN_STAGE: stage});
    let client = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "cli"}}],
        "outbound": [{"port": 1080, "tags": {"kuma.io/service": "web"}}],
    });
    let backend = json!({"name": "ca", "type": "builtin", "mode": of_mesh});
    let mtls = json!({"enabledBackend": "ca", "backends": [backend]});
    let policy = |kind: &str, spec: Value| json!({"type": kind, "mesh": "default", "name": "policy", "spec": spec});
    let allow = json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]});

    let mut filler = Filler::default();
    let mut mesh = json!({"type": "Mesh", "name": "default", "mtls": mtls});
    if features.contains(&REPORTS_ADDRESSES_FEATURE) {
        mesh["labels"] = json!({DEFAULTS: "ikada"});
    }
    filler.put(&mesh);
    filler.put(&web);
    filler.put(&dataplane("cli", &client));
    filler.put(&policy("MeshTrafficPermission", allow));
    if let Some(mode) = of_policy {
        filler.put(&policy(
            "MeshTLS",
            json!({"rules": [{"default": {"mode": mode}}]}),
        ));
    }

    let world = filler.world();
    let context = ProxyContext {
        world: &world,
        dataplane: world.find(Kind::Dataplane, "default", proxy).unwrap(),
        metadata: &ProxyMetadata::from_json(&json!({"features": features})),
        settings: &Settings::default(),
        secrets: &ProxySecrets::dummy(),
        include_shadow: false,
    };
    generate(&context).unwrap()
}

#[test]
fn the_stage_of_one_port_leaves_the_others_strict_and_in_the_mesh() {
    let config_of = |proxy, stage| resources(proxy, &[MESH_SCOPE_FEATURE], STRICT[0], stage);
    let strict_ports = |stage| {
        let all = config_of("web", stage);
        let listeners = all.iter().filter(|it| it.type_url == type_urls::LISTENER);
        Vec::from_iter(listeners.flat_map(|it| ListenerInterception::of(&it.bytes).strict_ports))
    };
    let endpoints = |stage| {
        let client = config("cli", &[], STRICT[0], stage);
        client[type_urls::ENDPOINT].to_string()
    };

    assert_eq!(strict_ports("unlisted.5432"), [80]);
    assert_eq!(strict_ports("listed.80.7"), [5432]);
    assert!(endpoints("listed.5432").contains("5432"));
    assert!(!endpoints("unlisted.5432").contains("5432"));
    assert!(endpoints("unlisted.5432").contains("10.0.0.2"));
}

#[test]
fn the_firewall_learns_that_a_port_is_strict_only_when_its_machine_has_joined() {
    for modes in STRICT.into_iter().chain(PERMISSIVE) {
        for stage in STAGES {
            let all = resources("web", &[MESH_SCOPE_FEATURE], modes, stage);
            let listeners = all.iter().filter(|it| it.type_url == type_urls::LISTENER);
            let ports = listeners.flat_map(|it| ListenerInterception::of(&it.bytes).strict_ports);

            let is_strict = STRICT.contains(&modes) && stage == "joined";
            let expected = if is_strict { 2 } else { 0 };
            assert_eq!(ports.count(), expected, "{modes:?} {stage}");
        }
    }
}

struct Inbound {
    settings: Value,
    secured: Vec<Value>,
    plain: Vec<Value>,
}

fn inbound(name: &str, features: &[&str], modes: Modes, stage: &str) -> Inbound {
    let mut settings = config("web", features, modes, stage)[type_urls::LISTENER][name].take();
    let chains: Vec<Value> = serde_json::from_value(settings["filterChains"].take()).unwrap();
    let (secured, plain) = chains
        .into_iter()
        .partition(|chain| chain["transportSocket"].is_object());
    Inbound {
        settings,
        secured,
        plain,
    }
}

fn staged(name: &str, modes: Modes, stage: &str) -> Inbound {
    inbound(name, &[MESH_SCOPE_FEATURE], modes, stage)
}

#[test]
fn a_strict_inbound_accepts_plain_text_only_until_the_machine_has_joined() {
    for (name, modes) in INBOUNDS
        .into_iter()
        .flat_map(|it| STRICT.map(|modes| (it, modes)))
    {
        for stage in ["unlisted", "listed"] {
            let plain = staged(name, modes, stage).plain;
            assert_eq!(plain.len(), 2, "{name} {modes:?} {stage}");
            assert!(plain.iter().all(|chain| chain["name"] == JOINING_CHAIN));
        }
        for stage in ["joined", "unknown"] {
            assert!(
                staged(name, modes, stage).plain.is_empty(),
                "{name} {modes:?}"
            );
        }
    }
}

#[test]
fn a_stage_changes_nothing_of_a_permissive_inbound() {
    for name in INBOUNDS {
        let joined = staged(name, PERMISSIVE[0], "joined").plain;
        assert_eq!(joined.len(), 2);

        for (modes, stage) in PERMISSIVE
            .into_iter()
            .flat_map(|it| STAGES.map(|stage| (it, stage)))
        {
            assert_eq!(staged(name, modes, stage).plain, joined);
        }
    }
}

#[test]
fn neither_a_stage_nor_a_mode_changes_what_serves_mtls_connections() {
    for name in INBOUNDS {
        let first = staged(name, PERMISSIVE[0], "joined");
        for modes in PERMISSIVE.into_iter().chain(STRICT) {
            for stage in STAGES {
                let other = staged(name, modes, stage);
                assert_eq!(other.settings, first.settings, "{name} {modes:?} {stage}");
                assert_eq!(
                    other.secured[0], first.secured[0],
                    "{name} {modes:?} {stage}"
                );
            }
        }
    }
}

#[test]
fn a_strict_tcp_inbound_takes_a_handshake_that_begins_late() {
    for stage in STAGES {
        let mut secured = staged(INBOUNDS[1], STRICT[0], stage).secured;

        assert!(secured[1]["filterChainMatch"].is_null());
        assert_eq!(secured[1]["filters"].take(), secured[0]["filters"]);
    }
}

#[test]
fn a_machine_with_the_scope_all_opens_only_its_inbounds_when_it_leaves() {
    let features = [REPORTS_ADDRESSES_FEATURE, "feature-strict-inbound-ports"];

    for modes in STRICT {
        for name in INBOUNDS {
            assert!(inbound(name, &features, modes, "none").plain.is_empty());
            assert!(!inbound(name, &features, modes, "unlisted").plain.is_empty());
        }
    }
    let others = inbound("inbound:passthrough:ipv4", &features, STRICT[0], "unlisted").plain;
    let ports = others
        .iter()
        .map(|it| &it["filterChainMatch"]["destinationPort"]);
    assert_eq!(Vec::from_iter(ports), [80, 5432]);
}

#[test]
fn the_label_opens_no_proxy_that_cannot_leave() {
    for name in INBOUNDS {
        assert!(inbound(name, &[], STRICT[0], "listed").plain.is_empty());
    }
}

#[test]
fn the_machines_other_addresses_are_closed_only_once_it_has_joined() {
    let features = [
        MESH_SCOPE_FEATURE,
        "feature-strict-inbound-ports",
        "feature-strict-inbound-addresses",
    ];
    for stage in STAGES {
        let config = config("web", &features, STRICT[0], stage);
        let passthrough = &config[type_urls::LISTENER]["inbound:passthrough:ipv4"];

        let is_closed = passthrough.to_string().contains("no_destination");
        assert_eq!(is_closed, stage == "joined", "{passthrough}");
    }
}

#[test]
fn an_unlisted_instance_is_no_endpoint() {
    for stage in STAGES {
        let endpoints = config("cli", &[], STRICT[0], stage)[type_urls::ENDPOINT].to_string();

        assert!(!endpoints.contains(JOIN_STAGE));
        assert_eq!(
            endpoints.contains("10.0.0.2"),
            stage != "unlisted",
            "{stage}"
        );
    }
}
