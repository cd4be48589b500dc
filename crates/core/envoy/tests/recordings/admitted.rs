//! The addresses that permissions admit to an inbound in plain text, or deny.

use crate::{common::Filler, real_envoy, routes::dataplane};
use ikada_envoy::{
    ADMITTED_CHAIN, DENIED_SOURCES, Generated, JOINING_CHAIN, Memo, ProxyContext, ProxyMetadata,
    ProxySecrets, Settings, config_view, generate_shared, interception::ListenerInterception,
    type_urls,
};
use ikada_model::{
    JsonExt, Kind,
    forwarding::MESH_SCOPE_FEATURE,
    labels::{DEFAULTS, JOIN_STAGE},
};
use serde_json::{Value, json};

const HTTP: &str = "inbound:10.0.0.2:80";
const TCP: &str = "inbound:10.0.0.2:5432";
const PASSTHROUGH: [&str; 2] = ["inbound:passthrough:ipv4", "inbound:passthrough:ipv6"];
const MESH_SCOPE: &[&str] = &[MESH_SCOPE_FEATURE];
const STOCK: &[&str] = &["feature-strict-inbound-ports"];

/// A transparent sidecar in a mesh that allows all clients with mTLS.
struct Server {
    stored: Filler,
    features: &'static [&'static str],
    memo: Memo,
}

impl Server {
    fn new(features: &'static [&'static str], mode: &str, stage: &str) -> Server {
        let inbound = |port: u32, protocol: &str| {
            let tags = json!({"kuma.io/service": "web", "kuma.io/protocol": protocol});
            json!({"port": port, "name": protocol, "tags": tags})
        };
        let networking = json!({
            "address": "10.0.0.2",
            "inbound": [inbound(80, "http"), inbound(5432, "tcp")],
            "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
        });
        let mut web = dataplane("web", &networking);
        web["labels"] = json!({JOIN_STAGE: stage});
        let backend = json!({"name": "ca", "type": "builtin", "mode": mode});
        let mtls = json!({"enabledBackend": "ca", "backends": [backend]});
        let labels = json!({DEFAULTS: "ikada"});

        let mut stored = Filler::default();
        stored.put(&json!({"type": "Mesh", "name": "default", "labels": labels, "mtls": mtls}));
        stored.put(&web);
        let everyone = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default"}});
        let server = Server {
            stored,
            features,
            memo: Memo::default(),
        };
        server.with(
            Kind::MeshTrafficPermission,
            "all",
            json!({"allow": [everyone]}),
        )
    }

    fn with(self, kind: Kind, name: &str, conf: Value) -> Server {
        self.with_spec(kind, name, json!({"rules": [{"default": conf}]}))
    }

    fn with_spec(mut self, kind: Kind, name: &str, spec: Value) -> Server {
        let policy = json!({"type": kind.name(), "mesh": "default", "name": name, "spec": spec});
        self.stored.put(&policy);
        self
    }

    fn with_addresses(self, allow: &[&str], deny: &[&str]) -> Server {
        let items =
            |all: &[&str]| Vec::from_iter(all.iter().map(|it| json!({"plainTextFrom": it})));
        let conf = json!({"allow": items(allow), "deny": items(deny)});
        self.with(Kind::MeshTrafficPermission, "addresses", conf)
    }

    fn resources(&self) -> Vec<Generated> {
        let world = &self.stored.world;
        let metadata = json!({"features": self.features, "workdir": "/tmp"});
        let context = ProxyContext {
            world,
            dataplane: world.find(Kind::Dataplane, "default", "web").unwrap(),
            metadata: &ProxyMetadata::from_json(&metadata),
            settings: &Settings::default(),
            secrets: &ProxySecrets::dummy(),
            include_shadow: false,
        };
        generate_shared(&context, &self.memo).unwrap()
    }

    fn xds(&self) -> Value {
        config_view(&self.resources()).unwrap()["xds"].take()
    }

    fn listener(&self, name: &str) -> Value {
        self.xds()[type_urls::LISTENER][name].take()
    }

    fn strict_ports(&self) -> Vec<u16> {
        let all = self.resources();
        let listeners = all.iter().filter(|it| [HTTP, TCP].contains(&&*it.name));
        let needs = listeners.map(|it| ListenerInterception::of(&it.bytes));
        needs.flat_map(|it| it.strict_ports).collect()
    }
}

fn plain_chains(listener: &Value) -> Vec<&Value> {
    let chains = listener["filterChains"].items().iter();
    chains
        .filter(|it| it["transportSocket"].is_null())
        .collect()
}

fn without_plain_chains(mut listener: Value) -> Value {
    let chains = listener["filterChains"].as_array_mut().unwrap();
    chains.retain(|it| it["transportSocket"].is_object());
    listener
}

/// Removes what `ikada-dp` reads and does not pass to Envoy.
fn take_denied_sources(listener: &mut Value) -> Option<String> {
    let chains = listener.get_mut("filterChains")?.as_array_mut()?;
    let metadata = chains.last_mut()?.as_object_mut()?.remove("metadata")?;
    let ranges = &metadata["filterMetadata"][DENIED_SOURCES]["ranges"];
    Some(ranges.text().to_owned())
}

/// Both chains for plain text must have this name, and these ranges.
#[track_caller]
fn assert_sources(listener: &Value, name: &str, expected: &[&str]) {
    let text = |it: &Value| format!("{}/{}", it["addressPrefix"].text(), it["prefixLen"]);
    let chains = plain_chains(listener);

    assert_eq!(chains.len(), 2, "{listener}");
    for chain in chains {
        let ranges = chain["filterChainMatch"]["sourcePrefixRanges"].items();
        assert_eq!(Vec::from_iter(ranges.iter().map(text)), expected);
        assert_eq!(chain["name"].text(), name);
    }
}

#[test]
fn a_strict_inbound_takes_plain_text_from_the_allowed_addresses_without_the_denied() {
    for features in [MESH_SCOPE, STOCK] {
        let of_mesh = Server::new(features, "STRICT", "joined");
        let strict = json!({"mode": "Strict"});
        let of_policy = Server::new(features, "PERMISSIVE", "joined");

        for server in [of_mesh, of_policy.with(Kind::MeshTLS, "strict", strict)] {
            assert!(plain_chains(&server.listener(TCP)).is_empty());

            let server = server.with_addresses(&["10.0.9.0/30"], &["10.0.9.1"]);

            for name in [HTTP, TCP] {
                let expected = ["10.0.9.0/32", "10.0.9.2/31"];
                assert_sources(&server.listener(name), ADMITTED_CHAIN, &expected);
            }
            assert_eq!(server.strict_ports().len(), 2);
        }
    }
}

#[test]
fn addresses_change_nothing_that_serves_mtls_with_the_scope_mesh() {
    let before = Server::new(MESH_SCOPE, "STRICT", "joined");
    let listeners = [HTTP, TCP].map(|name| before.listener(name));

    let after = before.with_addresses(&["10.0.9.0/24"], &["10.0.9.1"]);

    for (name, before) in [HTTP, TCP].into_iter().zip(listeners) {
        let mut listener = after.listener(name);
        take_denied_sources(&mut listener);
        assert_eq!(without_plain_chains(listener), before);
    }
}

#[test]
fn a_tcp_inbound_that_may_have_connections_of_a_join_names_the_denied_ranges() {
    let denied = ["10.0.9.1", "10.0.8.0/24", "10.0.8.7", "fd00::1"];

    for (mode, stage) in [
        ("STRICT", "listed"),
        ("STRICT", "joined"),
        ("PERMISSIVE", "joined"),
    ] {
        let server = Server::new(MESH_SCOPE, mode, stage).with_addresses(&[], &denied);

        let ranges = take_denied_sources(&mut server.listener(TCP));
        assert_eq!(ranges.unwrap(), "10.0.8.0/24,10.0.9.1/32");
        assert_eq!(take_denied_sources(&mut server.listener(HTTP)), None);
    }
}

#[test]
fn a_late_handshake_from_any_other_address_reaches_the_chain_for_mtls() {
    for features in [MESH_SCOPE, STOCK] {
        let server = Server::new(features, "STRICT", "joined").with_addresses(&["10.0.9.1"], &[]);

        let listener = server.listener(TCP);

        let last = listener["filterChains"].items().last().unwrap();
        assert!(last["filterChainMatch"].is_null());
        assert!(last["transportSocket"].is_object());
        assert!(!listener.to_string().contains("raw_buffer"), "{listener}");
    }
}

#[test]
fn addresses_that_decide_nothing_leave_the_configuration_as_it_is() {
    let cases: [(_, &[&str], &[&str]); 3] = [
        ("PERMISSIVE", &["10.0.9.1"], &[]),
        ("STRICT", &[], &["10.0.9.1"]),
        ("STRICT", &["10.0.9.1"], &["10.0.0.0/8"]),
    ];
    for features in [MESH_SCOPE, STOCK] {
        for (mode, allow, deny) in cases {
            let server = Server::new(features, mode, "joined");
            let before = server.xds();

            let mut after = server.with_addresses(allow, deny).xds();

            // These proxies leave a strict port open at other addresses, so a denial decides there.
            if !deny.is_empty() {
                let name = PASSTHROUGH[0];
                after[type_urls::LISTENER][name] = before[type_urls::LISTENER][name].clone();
            }
            if features == MESH_SCOPE {
                let listeners = after[type_urls::LISTENER].as_object_mut().unwrap();
                for listener in listeners.values_mut() {
                    take_denied_sources(listener);
                }
            }
            assert_eq!(after, before, "{mode}");
        }
    }
}

#[test]
fn an_address_of_a_family_that_cannot_call_adds_no_inspector() {
    let server = Server::new(STOCK, "STRICT", "joined");
    let before = server.xds();

    assert_eq!(server.with_addresses(&["fd00::1"], &[]).xds(), before);
}

#[test]
fn a_denial_holds_on_a_permissive_inbound_and_while_a_machine_joins() {
    for (features, mode, stage, name) in [
        (STOCK, "PERMISSIVE", "joined", ""),
        (MESH_SCOPE, "PERMISSIVE", "joined", ""),
        (MESH_SCOPE, "STRICT", "listed", JOINING_CHAIN),
    ] {
        let server = Server::new(features, mode, stage).with_addresses(&[], &["64.0.0.0/2"]);

        assert_sources(&server.listener(TCP), name, &["0.0.0.0/2", "128.0.0.0/1"]);
        assert!(server.strict_ports().is_empty());

        let server = server.with_addresses(&[], &["0.0.0.0/0"]);
        assert!(plain_chains(&server.listener(TCP)).is_empty());
    }
}

/// Each chain of a passthrough listener: its port, its sources, and whether it has filters.
fn passing_chains(listener: &Value) -> Vec<String> {
    let describe = |chain: &Value| {
        let conditions = &chain["filterChainMatch"];
        let mut words = vec![conditions["destinationPort"].to_string()];
        for range in conditions["sourcePrefixRanges"].items() {
            words.push(format!(
                "{}/{}",
                range["addressPrefix"].text(),
                range["prefixLen"]
            ));
        }
        let is_closed = chain["filters"].items().is_empty();
        words.push(if is_closed { "closed" } else { "passes" }.to_owned());
        words.join(" ")
    };
    listener["filterChains"]
        .items()
        .iter()
        .map(describe)
        .collect()
}

#[test]
fn a_denial_holds_at_the_addresses_that_have_no_inbound() {
    let denial = |ranges: &[&str]| {
        let items = Vec::from_iter(ranges.iter().map(|it| json!({"plainTextFrom": it})));
        json!({
            "targetRef": {"kind": "Dataplane", "sectionName": "tcp"},
            "rules": [{"default": {"deny": items}}],
        })
    };

    for (features, mode, stage) in [
        (STOCK, "PERMISSIVE", "joined"),
        (MESH_SCOPE, "PERMISSIVE", "joined"),
        (MESH_SCOPE, "STRICT", "listed"),
    ] {
        let server = Server::new(features, mode, stage);
        let ranges = denial(&["10.0.8.0/24", "10.0.8.7", "::/0"]);

        let server = server.with_spec(Kind::MeshTrafficPermission, "denial", ranges);

        let [ipv4, ipv6] = PASSTHROUGH.map(|name| passing_chains(&server.listener(name)));
        assert_eq!(
            ipv4,
            ["null passes", "5432 passes", "5432 10.0.8.0/24 closed"]
        );
        assert_eq!(ipv6, ["null passes", "5432 closed"]);
    }
}

#[test]
fn a_denial_opens_no_port_that_is_closed_at_other_addresses() {
    const CLOSING: &[&str] = &[
        "feature-strict-inbound-ports",
        "feature-strict-inbound-addresses",
    ];
    let server = Server::new(CLOSING, "STRICT", "joined");
    let before = server.listener(PASSTHROUGH[0]);

    let server = server.with_addresses(&[], &["10.0.9.1"]);

    assert_eq!(server.listener(PASSTHROUGH[0]), before);
}

#[test]
fn only_the_selected_port_is_opened() {
    let spec = json!({
        "targetRef": {"kind": "Dataplane", "sectionName": "http"},
        "rules": [{"default": {"allow": [{"plainTextFrom": "10.0.9.1"}]}}],
    });
    let server = Server::new(STOCK, "STRICT", "joined");
    let before = server.xds();

    let server = server.with_spec(Kind::MeshTrafficPermission, "scrape", spec);

    let mut after = server.xds();
    assert_sources(&server.listener(HTTP), ADMITTED_CHAIN, &["10.0.9.1/32"]);
    after[type_urls::LISTENER][HTTP] = before[type_urls::LISTENER][HTTP].clone();
    assert_eq!(after, before);
}

#[test]
fn each_address_of_an_inbound_has_the_ranges_of_its_own_family() {
    let server = Server::new(MESH_SCOPE, "STRICT", "joined");
    let xds = server.with_addresses(&["127.0.0.1", "::1"], &[]).xds();
    let at = |address: &str| {
        let mut all = xds[type_urls::LISTENER].entries().map(|(_, it)| it);
        let socket = json!({"address": address, "portValue": 5432});
        all.find(|it| it["address"]["socketAddress"] == socket)
            .unwrap()
    };

    assert_sources(at("127.0.0.1"), ADMITTED_CHAIN, &["127.0.0.1/32"]);
    assert_sources(at("::1"), ADMITTED_CHAIN, &["::1/128"]);
}

#[test]
fn other_policies_treat_an_admitted_caller_as_on_a_permissive_inbound() {
    let limit = json!({"local": {"http": {"requestRate": {"num": 5, "interval": "1s"}}}});
    let filters = |mode: &str| {
        let server = Server::new(STOCK, mode, "joined")
            .with(Kind::MeshRateLimit, "limit", limit.clone())
            .with_addresses(&["10.0.9.1"], &[]);
        plain_chains(&server.listener(HTTP))[0]["filters"].to_string()
    };

    assert!(filters("STRICT").contains("local_ratelimit"));
    assert_eq!(filters("STRICT"), filters("PERMISSIVE"));
}

#[test]
fn envoy_accepts_the_chains_for_addresses() {
    let envoy = ikada_testkit::envoy();
    let dir = tempfile::tempdir().unwrap();
    for (features, mode, stage, allowed) in [
        (MESH_SCOPE, "STRICT", "joined", "10.0.9.0/24"),
        (MESH_SCOPE, "STRICT", "joined", "0.0.0.0/0"),
        (MESH_SCOPE, "STRICT", "listed", "10.0.9.0/24"),
        (STOCK, "PERMISSIVE", "joined", "10.0.9.0/24"),
    ] {
        let server = Server::new(features, mode, stage);
        let server = server.with_addresses(&[allowed, "fd00::/8"], &["10.0.9.1"]);

        real_envoy::validate(&envoy, &dir.path().join("envoy.json"), &server.xds());
    }
}
