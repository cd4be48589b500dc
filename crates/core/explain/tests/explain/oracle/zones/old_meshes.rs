//! Makes meshes with two zones, `mtls`, tags, `from` permissions and legacy policies.
//!
//! Each zone has at most one instance of a service. An ingress picks an instance once per
//! connection, so a few requests would not reach a second one.

use super::{
    super::meshes::{Dice, MeshLabels, Probe, inbound},
    layout::{Call, Write, ZonePorts, address_of, dataplane, in_mesh, zone_and_name},
    planes::{EAST, GLOBAL, WEST},
};
use ikada_convert::steps::{Step, Writer};
use ikada_model::labels::{TAG_SERVICE, ZONE};
use serde_json::{Value, json};
use std::fmt;

pub const SERVERS: [&str; 3] = ["east/web-1", "west/web-2", "west/web-3"];

pub struct OldMesh {
    pub writes: Vec<Write>,
    pub calls: Vec<Call>,
    pub is_permissive: bool,
}

impl fmt::Display for OldMesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.writes
            .iter()
            .try_for_each(|Write { place, body }| writeln!(f, "{place}: {body}"))
    }
}

fn service(name: &str) -> Value {
    json!({TAG_SERVICE: name})
}

fn subset(tags: Value) -> Value {
    json!({"kind": "MeshSubset", "tags": tags})
}

struct Maker<'a> {
    dice: Dice,
    ports: &'a ZonePorts,
    mesh: OldMesh,
}

impl Maker<'_> {
    fn write(&mut self, place: &'static str, body: Value) {
        self.mesh.writes.push(Write::new(place, body));
    }

    fn name(&mut self) -> String {
        format!(
            "{}-{}",
            self.dice.one(&["a", "m", "z"]),
            self.mesh.writes.len()
        )
    }

    fn policy(&mut self, kind: &str, spec: Value) {
        let place = self.dice.one(&[GLOBAL, GLOBAL, EAST, WEST]);
        let name = self.name();
        self.write(place, in_mesh(kind, &name, spec));
    }

    fn legacy(&mut self, kind: &str, source: Value, destination: &str, conf: Value) {
        let mut body = json!({
            "type": kind,
            "mesh": "default",
            "name": self.name(),
            "sources": [{"match": source}],
            "destinations": [{"match": service(destination)}],
        });
        if !conf.is_null() {
            body["conf"] = conf;
        }
        self.write(GLOBAL, body);
    }

    fn servers(&mut self) {
        let http = self.ports.shared.http;
        let with_db = self.dice.below(SERVERS.len());
        for (at, (name, version)) in [("web", "v1"), ("web", "v2"), ("api", "v1")]
            .into_iter()
            .enumerate()
        {
            let application = self.ports.applications[at];
            let mut inbounds = vec![inbound(http, application, name, "http", version)];
            if at == with_db {
                inbounds.push(inbound(
                    self.ports.shared.tcp,
                    application,
                    "db",
                    "tcp",
                    version,
                ));
            }
            self.mesh
                .writes
                .push(dataplane(SERVERS[at], json!({"inbound": inbounds})));
        }
        for zone in [EAST, WEST] {
            let address = address_of(&format!("{zone}/ingress-1"));
            let networking = json!({
                "address": address,
                "port": http,
                "advertisedAddress": address,
                "advertisedPort": http,
            });
            self.write(
                zone,
                json!({"type": "ZoneIngress", "name": "ingress-1", "networking": networking}),
            );
        }
    }

    fn client(&mut self, slot: &'static str, ports: &[u16]) {
        let (zone, client) = zone_and_name(slot);
        let mut outbounds = Vec::new();
        let called = [("web", "/"), ("web", "/a/b"), ("api", "/"), ("db", "/")];
        for ((name, path), &port) in called.into_iter().zip(ports) {
            outbounds.push(json!({"port": port, "tags": service(name)}));
            let probe = Probe {
                client,
                port,
                virtual_ip: None,
                has_tls: false,
                service: name,
                method: "GET",
                path: path.to_owned(),
                headers: vec![("host".to_owned(), "service:80".to_owned())],
            };
            self.mesh.calls.push(Call { zone, probe });
        }
        let name = self.dice.one(&["client", "client", "batch"]);
        let version = self.dice.one(&["v1", "v2"]);
        let own = inbound(
            self.ports.shared.http,
            self.ports.applications[4],
            name,
            "http",
            version,
        );
        self.mesh.writes.push(dataplane(
            slot,
            json!({"inbound": [own], "outbound": outbounds}),
        ));
    }

    fn client_tags(&mut self) -> Value {
        let mut tags = service(self.dice.one(&["client", "client", "batch"]));
        match self.dice.below(5) {
            0 | 1 => tags["version"] = self.dice.one(&["v1", "v2"]).into(),
            2 => tags[ZONE] = self.dice.one(&[EAST, WEST]).into(),
            _ => {}
        }
        tags
    }

    fn clients(&mut self) -> Value {
        match self.dice.below(8) {
            0 | 1 => json!({"kind": "Mesh"}),
            2 => subset(json!({"version": self.dice.one(&["v1", "v2"])})),
            3 => json!({"kind": "MeshService", "name": "client"}),
            _ => subset(self.client_tags()),
        }
    }

    fn permissions(&mut self) {
        for destination in ["*", "api", "db"] {
            let source = if destination == "*" {
                service("*")
            } else {
                self.client_tags()
            };
            if self.dice.percent(60) {
                self.legacy("TrafficPermission", source, destination, Value::Null);
            }
        }
        if self.dice.percent(40) {
            let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]);
            self.write(
                GLOBAL,
                in_mesh("MeshTrafficPermission", "all", json!({"from": from})),
            );
        }
        let has_rules = self.dice.percent(25);
        // `convert` refuses most denials in `from` beside `rules`.
        for _ in 0..=self.dice.below(if has_rules { 1 } else { 4 }) {
            let name = self.dice.one(&["web", "web", "api", "db"]);
            let servers = self.dice.one(&[
                json!({"kind": "Mesh"}),
                subset(service(name)),
                subset(json!({"version": "v2"})),
                json!({"kind": "MeshService", "name": name}),
                json!({"kind": "Dataplane", "labels": {"app": "web"}}),
            ]);
            let mut from = Vec::new();
            for _ in 0..=self.dice.below(3) {
                let action =
                    self.dice
                        .one(&["Allow", "Allow", "AllowWithShadowDeny", "Deny", "Deny"]);
                from.push(json!({"targetRef": self.clients(), "default": {"action": action}}));
            }
            self.policy(
                "MeshTrafficPermission",
                json!({"targetRef": servers, "from": from}),
            );
        }
        if has_rules {
            let id = |form: &str, path: &str| {
                let value = format!("spiffe://default{path}");
                json!({"type": form, "value": value})
            };
            let allowed = self.dice.one(&[id("Prefix", ""), id("Prefix", "/cli")]);
            let path = json!({"type": "PathPrefix", "value": "/a"});
            let conf = json!({
                "allow": [{"spiffeID": allowed}],
                "deny": [{"spiffeID": id("Exact", "/client"), "path": path}],
            });
            let spec = json!({"targetRef": subset(service("web")), "rules": [{"default": conf}]});
            self.policy("MeshTrafficPermission", spec);
        }
    }

    /// Every timeout has a value of its own, which the application sees.
    fn timeout(&self) -> Value {
        json!({"http": {"requestTimeout": format!("{}s", 100 + 5 * self.mesh.writes.len())}})
    }

    fn legacy_traffic(&mut self) {
        self.legacy(
            "TrafficRoute",
            service("*"),
            "*",
            json!({"destination": service("*")}),
        );
        let version = json!({TAG_SERVICE: "web", "version": self.dice.one(&["v1", "v2"])});
        let elsewhere = self.dice.one(&[version, service("api")]);
        let rule = json!({"match": {"path": {"prefix": "/a"}}, "destination": elsewhere});
        let source = self.client_tags();
        self.legacy(
            "TrafficRoute",
            source,
            "web",
            json!({"http": [rule], "destination": service("web")}),
        );
        self.legacy("Timeout", service("*"), "*", self.timeout());
        let source = self.client_tags();
        let destination = self.dice.one(&["*", "web", "api"]);
        self.legacy("Timeout", source, destination, self.timeout());
    }

    fn newer_traffic(&mut self) {
        let named = |name: &str| json!({"kind": "MeshService", "name": name});
        for _ in 0..=self.dice.below(4) {
            let target = self
                .dice
                .one(&[json!({"kind": "Mesh"}), named("web"), named("api")]);
            let to = json!([{"targetRef": target, "default": self.timeout()}]);
            let spec = json!({"targetRef": self.clients(), "to": to});
            self.policy("MeshTimeout", spec);
        }
        let tags = json!({"version": self.dice.one(&["v1", "v2"])});
        let version = json!({"kind": "MeshServiceSubset", "name": "web", "tags": tags});
        let backends = self
            .dice
            .one(&[json!([version]), json!([version, named("api")])]);
        let rule = json!({
            "matches": [{"path": {"type": "PathPrefix", "value": "/a"}}],
            "default": {"backendRefs": backends},
        });
        let to = json!([{"targetRef": named("web"), "rules": [rule]}]);
        let spec = json!({"targetRef": self.clients(), "to": to});
        self.write(GLOBAL, in_mesh("MeshHTTPRoute", "canary", spec));
    }
}

pub fn of_seed(seed: u64, ports: &ZonePorts) -> OldMesh {
    let mut dice = Dice::new(seed);
    let is_permissive = dice.percent(15);
    let mode = if is_permissive {
        "PERMISSIVE"
    } else {
        "STRICT"
    };
    let backend = json!({"name": "ca", "type": "builtin", "mode": mode});
    let mut body = MeshLabels::alternating(seed).mesh();
    body["mtls"] = json!({"enabledBackend": "ca", "backends": [backend]});
    body["meshServices"] = json!({"mode": dice.one(&["Disabled", "Disabled", "Everywhere"])});
    body["routing"] = json!({"localityAwareLoadBalancing": dice.percent(30)});
    // As in a new mesh, inbounds have no timeout. The application then sees that of the client.
    let from =
        json!({"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "0s"}}});
    let inbounds = in_mesh("MeshTimeout", "inbounds", json!({"from": [from]}));
    let mesh = OldMesh {
        writes: vec![Write::new(GLOBAL, body), Write::new(GLOBAL, inbounds)],
        calls: Vec::new(),
        is_permissive,
    };
    let mut maker = Maker { dice, ports, mesh };
    maker.servers();
    maker.client("east/client-1", &ports.outbounds[0]);
    maker.client("west/client-2", &ports.outbounds[1]);
    maker.permissions();
    if maker.dice.percent(50) {
        maker.legacy_traffic();
    } else {
        maker.newer_traffic();
    }
    maker.mesh
}

/// Steps that take all tags from the converted proxies, to show that nothing reads them.
pub fn without_tags(steps: &[Step]) -> Vec<Step> {
    let of_proxies = steps
        .iter()
        .rev()
        .filter(|step| step.writer == Writer::Proxy);
    let mut all = Vec::from_iter(of_proxies.cloned());
    let mut seen = std::collections::BTreeSet::new();
    for step in &mut all {
        step.title = "Remove the tags".to_owned();
        step.changes.retain(|change| seen.insert(change.id.clone()));
        for change in &mut step.changes {
            change.before.clone_from(&change.after);
            let mut body = change.after.as_ref().unwrap().parsed();
            for inbound in body["networking"]["inbound"].as_array_mut().unwrap() {
                inbound["tags"] = json!({});
            }
            change.after = Some(body.into());
        }
    }
    all
}
