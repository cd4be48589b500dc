//! The mesh, the services and the proxies of a case.
//!
//! Both zones have a `client`, an ingress and an egress, unless a case leaves them out. `web` and
//! the TCP service `db` run in both. West also has the Pod `api-1` in the namespace `shop`, whose
//! MeshService `cart` gets producer policies. The server `outside` is called through an egress.

use super::{
    super::meshes::{self, Dice, EGRESS, MeshLabels, Ports, Probe, Shape, Style, inbound},
    planes::{EAST, GLOBAL, WEST},
};
use ikada_model::labels::{DISPLAY_NAME, KUBERNETES_UID, NAMESPACE, ORIGIN, TAG_SERVICE, ZONE};
use ikada_testkit::free_port;
use serde_json::{Value, json};

/// The Envoys of a run, each with the zone and the name of its proxy.
pub const SLOTS: [&str; 10] = [
    "east/client-1",
    "east/web-1",
    "east/ingress-1",
    "east/egress-1",
    "west/client-2",
    "west/web-2",
    "west/web-3",
    "west/api-1.shop",
    "west/ingress-1",
    "west/egress-1",
];
/// Each has the name of its proxy. The last one is a server outside of the mesh.
pub const APPLICATIONS: [&str; 5] = ["web-1", "web-2", "web-3", "api-1.shop", "outside"];
/// The DNS names of the ingresses of east and west.
pub const INGRESS_NAMES: [&str; 2] = ["ingress.east.test", "ingress.west.test"];
const OUTBOUNDS: usize = 13;
const PATHS: [&str; 8] = [
    "/",
    "/",
    "/a",
    "/a/b",
    "/admin/keys",
    "/items/7",
    "/v2/a",
    "/a?q=1",
];

pub fn zone_and_name(slot: &'static str) -> (&'static str, &'static str) {
    slot.split_once('/').unwrap()
}

pub fn address_of(slot: &str) -> String {
    let position = SLOTS.iter().position(|known| *known == slot).unwrap();
    format!("127.0.1.{}", position + 1)
}

/// The ports that all cases of a run share.
pub struct ZonePorts {
    /// The ports of inbounds and zone proxies.
    pub shared: Ports,
    /// Those of the clients in east and west.
    pub outbounds: [[u16; OUTBOUNDS]; 2],
    pub applications: [u16; APPLICATIONS.len()],
}

impl ZonePorts {
    pub fn claim() -> ZonePorts {
        let port = |_| free_port().unwrap();
        ZonePorts {
            shared: Ports::claim(),
            outbounds: std::array::from_fn(|_| std::array::from_fn(port)),
            applications: std::array::from_fn(port),
        }
    }
}

/// A resource, and the control plane on which it is written.
#[derive(Clone, Debug)]
pub struct Write {
    pub place: &'static str,
    pub body: Value,
}

impl Write {
    pub fn new(place: &'static str, mut body: Value) -> Write {
        if place != GLOBAL {
            body["labels"][ORIGIN] = "zone".into();
        }
        Write { place, body }
    }
}

/// A request of the client in a zone.
#[derive(Clone, Debug)]
pub struct Call {
    pub zone: &'static str,
    pub probe: Probe,
}

pub fn in_mesh(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
}

/// Moves a resource into the namespace `shop`.
pub fn in_namespace(mut body: Value) -> Value {
    let name = body["name"].as_str().unwrap().to_owned();
    body["name"] = format!("{name}.shop").into();
    body["labels"][DISPLAY_NAME] = name.into();
    body["labels"][NAMESPACE] = "shop".into();
    body["labels"][KUBERNETES_UID] = "8c1d2f6e-3b0a-4c57-9e42-5a7d1b9f0c33".into();
    body
}

/// Makes the resources that policies refer to.
pub struct Layout<'a> {
    pub dice: Dice,
    pub shape: Shape,
    pub ports: &'a ZonePorts,
}

impl<'a> Layout<'a> {
    pub fn new(seed: u64, ports: &'a ZonePorts) -> Layout<'a> {
        let mut dice = Dice::new(seed);
        let (style, services) = dice.one(&[
            (Style::Legacy, "Disabled"),
            (Style::TargetRef, "Disabled"),
            (Style::Mixed, "Everywhere"),
            (Style::TargetRef, "Everywhere"),
            (Style::TargetRef, "Exclusive"),
            (Style::TargetRef, "Exclusive"),
            (Style::TargetRef, "Exclusive"),
            (Style::TargetRef, "Exclusive"),
        ]);
        let external = match services {
            _ if dice.percent(75) => "",
            "Disabled" => "ExternalService",
            _ => "MeshExternalService",
        };
        let shape = Shape {
            labels: MeshLabels::alternating(seed),
            style,
            services,
            has_identity: services == "Exclusive" && dice.percent(50),
            has_gateway: false,
            external,
            has_egress: !external.is_empty() || services != "Exclusive" && dice.percent(50),
        };
        Layout { dice, shape, ports }
    }

    pub fn mesh(&mut self) -> Value {
        let without_ca = if self.shape.has_identity { 60 } else { 8 };
        let mode = match self.dice.below(100) {
            roll if roll < without_ca => "",
            roll if roll < 90 => "STRICT",
            _ => "PERMISSIVE",
        };
        let mut mesh = meshes::mesh(self.shape, mode);
        if self.dice.percent(20) {
            mesh["routing"]["zoneEgress"] = (!mode.is_empty() && self.dice.percent(50)).into();
        }
        mesh["routing"]["localityAwareLoadBalancing"] = self.dice.percent(40).into();
        mesh
    }

    /// Either all zones share a CA and a trust domain, or each makes its own.
    pub fn identity(&mut self) -> Value {
        let selector = match self.dice.below(10) {
            0 => json!({"app": "web"}),
            1 => json!({ZONE: self.dice.one(&[EAST, WEST])}),
            _ => json!({}),
        };
        let mut identity = meshes::identity(selector);
        if self.dice.percent(60) {
            identity["spec"]["spiffeID"] = json!({"path": "/{{ label \"app\" }}"});
            identity["spec"]["provider"]["bundled"] = json!({
                "autogenerate": {"enabled": true},
                "insecureAllowSelfSigned": true,
                "meshTrustCreation": "Enabled",
            });
        }
        identity
    }

    /// The MeshMultiZoneService of `web` or `db`. A few select one zone, or a port that none has.
    pub fn multi_zone_service(&mut self, service: &str) -> Value {
        let Ports { http, tcp, .. } = self.ports.shared;
        let (port, protocol) = match service {
            "db" => (tcp, "tcp"),
            _ => (http, "http"),
        };
        let mut labels = json!({DISPLAY_NAME: service});
        match self.dice.below(20) {
            0..=2 => labels[ZONE] = self.dice.one(&[EAST, WEST]).into(),
            3 => labels[DISPLAY_NAME] = "client".into(),
            4 => labels[DISPLAY_NAME] = "gone".into(),
            _ => {}
        }
        let spec = json!({
            "selector": {"meshService": {"matchLabels": labels}},
            "ports": [{"port": port, "appProtocol": protocol}],
        });
        in_mesh("MeshMultiZoneService", &format!("{service}-all"), spec)
    }

    /// It may be bound to the egress of one zone.
    pub fn external_service(&mut self) -> Value {
        let port = self.ports.applications[APPLICATIONS.len() - 1];
        let zone = self.dice.one(&[None, Some(EAST), Some(WEST), Some(WEST)]);
        let mut service =
            json!({"type": self.shape.external, "mesh": "default", "name": "outside"});
        let field = if self.shape.external == "ExternalService" {
            service["networking"] = json!({"address": format!("127.0.0.1:{port}")});
            service["tags"] = json!({TAG_SERVICE: "outside", "kuma.io/protocol": "http"});
            "tags"
        } else {
            service["spec"] = json!({
                "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
                "endpoints": [{"address": "127.0.0.1", "port": port}],
            });
            "labels"
        };
        if let Some(zone) = zone {
            service[field][ZONE] = zone.into();
        }
        service
    }

    /// What the global has before any policy.
    pub fn of_global(&mut self) -> Vec<Value> {
        let mut all = vec![self.mesh()];
        if self.shape.has_identity {
            all.push(self.identity());
        }
        if self.shape.services != "Disabled" {
            all.extend(["web", "db"].map(|service| self.multi_zone_service(service)));
        }
        if !self.shape.external.is_empty() {
            all.push(self.external_service());
        }
        all
    }

    /// A ZoneIngress, or an ingress of the mesh with its address. A few have no address.
    fn ingress(&mut self, zone: &'static str, dns_name: &str) -> Vec<Value> {
        let address = address_of(&format!("{zone}/ingress-1"));
        let port = self.ports.shared.http;
        let advertised = self.dice.one(&[address.as_str(), dns_name]).to_owned();
        if self.shape.services == "Exclusive" && self.dice.percent(15) {
            let listener =
                json!({"type": "ZoneIngress", "name": "in", "address": address, "port": port});
            let dataplane = json!({
                "type": "Dataplane",
                "mesh": "default",
                "name": "ingress-1",
                "labels": {"app": "ingress", "kuma.io/workload": "ingress"},
                "networking": {"address": address, "listeners": [listener]},
            });
            let spec = json!({"address": advertised, "port": port});
            return vec![dataplane, in_mesh("MeshZoneAddress", "ingress-1", spec)];
        }
        let mut networking = json!({"address": address, "port": port});
        if self.dice.percent(97) {
            networking["advertisedAddress"] = advertised.into();
            networking["advertisedPort"] = port.into();
        }
        vec![json!({"type": "ZoneIngress", "name": "ingress-1", "networking": networking})]
    }

    pub fn zone_proxies(&mut self) -> Vec<Write> {
        let mut all = Vec::new();
        for (zone, dns_name) in [EAST, WEST].into_iter().zip(INGRESS_NAMES) {
            let mut own = Vec::new();
            if self.dice.percent(93) {
                own = self.ingress(zone, dns_name);
            }
            if self.shape.has_egress && self.dice.percent(90) {
                let address = address_of(&format!("{zone}/{EGRESS}"));
                let networking = json!({"address": address, "port": self.ports.shared.http});
                own.push(json!({"type": "ZoneEgress", "name": EGRESS, "networking": networking}));
            }
            all.extend(own.into_iter().map(|body| Write::new(zone, body)));
        }
        all
    }

    pub fn servers(&mut self) -> Vec<Write> {
        let Ports { http, tcp, .. } = self.ports.shared;
        let [web_1, web_2, web_3, api, _] = self.ports.applications;
        let mut all = Vec::new();
        for (slot, chance, application, version, has_db) in [
            ("east/web-1", 85, web_1, "v1", true),
            ("west/web-2", 95, web_2, "v2", true),
            ("west/web-3", 15, web_3, "v1", false),
        ] {
            let mut inbounds = vec![inbound(http, application, "web", "http", version)];
            inbounds.extend(has_db.then(|| inbound(tcp, application, "db", "tcp", version)));
            for inbound in &mut inbounds {
                if self.dice.percent(12) {
                    inbound["state"] = "NotReady".into();
                }
            }
            if self.dice.percent(chance) {
                all.push(dataplane(slot, json!({"inbound": inbounds})));
            }
        }
        let mut inbound = inbound(http, api, "api", "http", "v1");
        inbound["tags"][NAMESPACE] = "shop".into();
        inbound["tags"][ZONE] = WEST.into();
        let mut pod = dataplane("west/api-1.shop", json!({"inbound": [inbound]})).body;
        pod["name"] = "api-1".into();
        all.push(Write::new(WEST, in_namespace(pod)));
        if self.shape.services != "Disabled" {
            let spec = json!({
                "selector": {"dataplaneTags": {TAG_SERVICE: "api", NAMESPACE: "shop"}},
                "ports": [{"port": http, "targetPort": http, "appProtocol": "http"}],
            });
            let cart = in_namespace(in_mesh("MeshService", "cart", spec));
            all.push(Write::new(WEST, cart));
        }
        all
    }

    /// Each outbound that a client may have, with its chance and its service.
    fn outbounds(&self, other_zone: &str) -> [(usize, &'static str, Value); OUTBOUNDS] {
        let Ports { http, tcp, .. } = self.ports.shared;
        let (legacy, real) = match self.shape.services {
            "Disabled" => (100, 0),
            "Everywhere" => (50, 50),
            _ => (0, 100),
        };
        let tags = |chance, service: &'static str, mut tags: Value| {
            tags[TAG_SERVICE] = service.into();
            (chance, service, json!({"tags": tags}))
        };
        let reference = |chance, kind, service: &'static str, zone: Option<&str>, port: u16| {
            let mut labels = json!({DISPLAY_NAME: service});
            if let Some(zone) = zone {
                labels[ZONE] = zone.into();
            }
            let backend = json!({"kind": kind, "labels": labels, "port": port});
            (chance, service, json!({"backendRef": backend}))
        };
        let external = |kind| if self.shape.external == kind { 100 } else { 0 };
        let other = Some(other_zone);
        [
            tags(legacy, "web", json!({})),
            tags(legacy / 3, "web", json!({"version": "v2"})),
            tags(legacy / 2, "web", json!({ZONE: other_zone})),
            tags(legacy * 2 / 3, "api", json!({})),
            tags(legacy / 2, "db", json!({})),
            tags(external("ExternalService"), "outside", json!({})),
            reference(real, "MeshService", "web", other, http),
            reference(real / 5, "MeshService", "web", Some(EAST), http),
            reference(real / 3, "MeshService", "db", other, tcp),
            reference(real * 2 / 3, "MeshService", "cart", Some(WEST), http),
            reference(real, "MeshMultiZoneService", "web-all", None, http),
            reference(real / 3, "MeshMultiZoneService", "db-all", None, tcp),
            reference(
                external("MeshExternalService"),
                "MeshExternalService",
                "outside",
                None,
                80,
            ),
        ]
    }

    /// The client in a slot, and one or two requests for each of its outbounds.
    pub fn client(&mut self, slot: &'static str) -> (Write, Vec<Call>) {
        let (zone, client) = zone_and_name(slot);
        let (ports, other_zone) = match zone {
            EAST => (self.ports.outbounds[0], WEST),
            _ => (self.ports.outbounds[1], EAST),
        };
        let mut outbounds = Vec::new();
        let mut calls = Vec::new();
        let all = self.outbounds(other_zone).into_iter().zip(ports);
        for ((chance, service, mut outbound), port) in all {
            if !self.dice.percent(chance) {
                continue;
            }
            outbound["port"] = port.into();
            outbounds.push(outbound);
            for _ in 0..=usize::from(self.dice.percent(30)) {
                let mut headers = vec![("host".to_owned(), "service:80".to_owned())];
                if self.dice.percent(30) {
                    headers.push(("x-canary".to_owned(), "yes".to_owned()));
                }
                let probe = Probe {
                    client,
                    port,
                    virtual_ip: None,
                    has_tls: false,
                    service,
                    method: self.dice.one(&["GET", "GET", "POST"]),
                    path: self.dice.one(&PATHS).to_owned(),
                    headers,
                };
                calls.push(Call { zone, probe });
            }
        }
        let outside = self.ports.applications[APPLICATIONS.len() - 1];
        let version = self.dice.one(&["v1", "v2"]);
        let own = inbound(self.ports.shared.http, outside, "client", "http", version);
        let networking = json!({"inbound": [own], "outbound": outbounds});
        (dataplane(slot, networking), calls)
    }
}

pub fn dataplane(slot: &'static str, mut networking: Value) -> Write {
    let (zone, name) = zone_and_name(slot);
    networking["address"] = address_of(slot).into();
    let body = json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "labels": {"app": name.split('-').next()},
        "networking": networking,
    });
    Write::new(zone, body)
}
