//! Random changes of builtin gateways, their routes, and their clients in other meshes.

use crate::{
    node::{delete, put},
    random::{HOSTS, MESHES, PROXIES, Random},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::Kind;
use ikada_world::Op;
use serde_json::{Value, json};
use std::{sync::LazyLock, time::SystemTime};

static BUNDLES: LazyLock<[String; 2]> = LazyLock::new(|| {
    ["a", "b"].map(|host| {
        STANDARD.encode(
            ikada_pki::self_signed_server(&[host.into()], &[], SystemTime::now())
                .unwrap()
                .bundle(),
        )
    })
});

impl Random<'_> {
    /// The number of a proxy, and the mesh that it stays in.
    fn place(&mut self) -> (String, &'static str) {
        let n = self.number(PROXIES);
        (format!("d{n}"), MESHES[usize::from(n >= PROXIES - 2)])
    }

    fn builtin(&mut self) -> Op {
        let (name, mesh) = self.place();
        let address = self.one(&["10.2.0.1", "10.2.0.2", "10.2.0.3", HOSTS[0]]);
        put(
            Kind::Dataplane,
            mesh,
            &name,
            json!({
                "networking": {
                    "address": address,
                    "gateway": {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}},
                },
            }),
        )
    }

    fn cross_mesh_client(&mut self) -> Op {
        let (name, mesh) = self.place();
        let outbound = |r: &mut Self| {
            json!({
                "port": 10_000 + r.number(9),
                "tags": {"kuma.io/service": "edge", "kuma.io/mesh": r.one(&MESHES)},
            })
        };
        let networking = json!({
            "address": "10.2.1.1",
            "inbound": [{"port": 8080, "tags": self.tags()}],
            "outbound": self.several(2, outbound),
        });
        put(
            Kind::Dataplane,
            mesh,
            &name,
            json!({ "networking": networking }),
        )
    }

    fn listeners(&mut self, mesh: &str) -> Op {
        let listener = |r: &mut Self| {
            let n = r.number(4);
            let tls = json!({"mode": "TERMINATE", "certificates": [{"secret": "listener"}]});
            let protocol = ["HTTP", "TCP", "HTTPS", "HTTP"][n];
            json!({
                "port": 80 + n,
                "protocol": protocol,
                "crossMesh": n == 3,
                "tls": (n == 2).then_some(tls),
                "hostname": r.one(&["", "a.example", "*.example"]),
                "tags": {"version": r.one(&["v1", "v2"])},
            })
        };
        let listeners = [listener(self), listener(self), listener(self)];
        put(
            Kind::MeshGateway,
            mesh,
            "edge",
            json!({
                "selectors": [{"match": {"kuma.io/service": "edge"}}],
                "conf": {"listeners": listeners},
            }),
        )
    }

    fn gateway_route(&mut self, mesh: &str) -> Op {
        let backends = self.several(
            2,
            |r| json!({"weight": r.number(3), "destination": r.tags()}),
        );
        let rule = json!({
            "matches": [{"path": {"match": "PREFIX", "value": self.one(&["/", "/a"])}}],
            "backends": backends,
        });
        let hostnames = self.several(1, |r| r.one(&["a.example", "*.example"]).into());
        let conf = if self.chance(70) {
            json!({"http": {"hostnames": hostnames, "rules": [rule]}})
        } else {
            json!({"tcp": {"rules": [rule]}})
        };
        let selector =
            json!({"match": {"kuma.io/service": "edge", "version": self.one(&["v1", "*"])}});
        put(
            Kind::MeshGatewayRoute,
            mesh,
            self.one(&["g0", "g1"]),
            json!({"selectors": [selector], "conf": conf}),
        )
    }

    fn mesh_route(&mut self, mesh: &str) -> Op {
        let (kind, name) = if self.chance(70) {
            (Kind::MeshHTTPRoute, "r0")
        } else {
            (Kind::MeshTCPRoute, "p0")
        };
        if self.chance(30) {
            return delete(kind, mesh, name);
        }
        let rule = json!({
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"backendRefs": self.several(3, Self::backend)},
        });
        put(
            kind,
            mesh,
            name,
            json!({
                "targetRef": {"kind": "MeshGateway", "name": "edge"},
                "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
            }),
        )
    }

    fn remote_gateway(&mut self, mesh: &str) -> Op {
        let offer = json!({
            "tags": {"kuma.io/service": "edge", "kuma.io/mesh": mesh, "kuma.io/zone": "far"},
            "instances": self.number(3),
            "mesh": mesh,
        });
        let offers: Vec<Value> = self.chance(70).then_some(offer).into_iter().collect();
        let networking = json!({
            "address": "10.3.0.1",
            "port": 1,
            "advertisedAddress": self.one(&["10.3.0.1", HOSTS[1]]),
            "advertisedPort": 1,
        });
        put(
            Kind::ZoneIngress,
            "",
            "far",
            json!({"zone": "far", "networking": networking, "availableServices": offers}),
        )
    }

    /// One operation on something that concerns gateways.
    pub fn gateway_operation(&mut self) -> Op {
        let mesh = self.mesh_name();
        match self.number(20) {
            0..3 => self.builtin(),
            3..5 => self.cross_mesh_client(),
            5..9 => self.listeners(mesh),
            9..13 => self.gateway_route(mesh),
            13 => delete(Kind::MeshGatewayRoute, mesh, "g0"),
            14..17 => self.mesh_route(mesh),
            17 => self.remote_gateway(mesh),
            _ if self.chance(10) => delete(Kind::Secret, mesh, "listener"),
            _ => put(
                Kind::Secret,
                mesh,
                "listener",
                json!({"data": BUNDLES[self.number(2)]}),
            ),
        }
    }
}
