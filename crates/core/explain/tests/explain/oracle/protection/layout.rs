//! A mesh without its protective resources, and what the manual says about its certificates.
//!
//! `client` calls `web` and `api`, which may share a proxy. The gateway `edge` has two hosts on one
//! port, and both lead to `web`.

use crate::oracle::meshes::{CLIENT, Dice, GATEWAY, MeshLabels, Probe, TRUST_DOMAIN, address_of};
use ikada_model::kinds::{mesh_global_rate_limit, mesh_opa};
use ikada_testkit::free_port;
use serde_json::{Value, json};
use std::path::Path;

pub const WEB: &str = "web-1";
const API: &str = "api-1";
pub const LIMITER: &str = "ratelimit-1";
pub const PROXIES: [&str; 5] = [CLIENT, GATEWAY, WEB, API, LIMITER];
/// Each is the first label of a gateway listener's host name, and its tag `site`.
pub const SITES: [&str; 2] = ["login", "shop"];

/// The ports that all meshes of a run share.
#[derive(Clone, Copy, Debug)]
pub struct Listeners {
    application: u16,
    client: u16,
    gateway: u16,
    limiter: u16,
    inbounds: [u16; 2],
    outbounds: [u16; 2],
}

impl Listeners {
    pub fn claim(application: u16) -> Listeners {
        let port = || free_port().unwrap();
        Listeners {
            application,
            client: port(),
            gateway: port(),
            limiter: port(),
            inbounds: [port(), port()],
            outbounds: [port(), port()],
        }
    }
}

/// An inbound in front of an HTTP application.
#[derive(Clone, Copy, Debug)]
pub struct Server {
    pub proxy: &'static str,
    pub service: &'static str,
    /// Without `kuma.io/protocol`, the proxy forwards the requests as TCP.
    pub has_protocol: bool,
    port: u16,
    outbound: u16,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Caller {
    /// The application behind the sidecar `client`.
    Client,
    /// A machine without a sidecar, which sends plain text to the inbound.
    Stranger,
    /// A visitor of one of the gateway's [`SITES`].
    Visitor(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Mtls {
    Off,
    Permissive,
    Strict,
}

/// The proxies that have a certificate from the MeshIdentity.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Identified {
    Nobody,
    Only(&'static str),
    Everybody,
}

#[derive(Debug)]
pub struct Layout {
    labels: MeshLabels,
    /// `meshServices.mode`.
    pub services: &'static str,
    pub mtls: Mtls,
    pub identified: Identified,
    /// The first is `web`.
    pub servers: Vec<Server>,
    pub has_gateway: bool,
    pub has_limiter: bool,
    has_unified_names: bool,
    listeners: Listeners,
}

/// The label `app` of a proxy.
pub fn app_of(proxy: &str) -> &str {
    proxy.trim_end_matches("-1")
}

pub fn policy(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
}

impl Layout {
    pub fn random(dice: &mut Dice, labels: MeshLabels, listeners: Listeners) -> Layout {
        let mut places = vec![(WEB, "web")];
        places.extend(dice.one(&[None, None, Some((WEB, "api")), Some((API, "api"))]));
        let mut servers = Vec::new();
        for (at, (proxy, service)) in places.into_iter().enumerate() {
            servers.push(Server {
                proxy,
                service,
                has_protocol: dice.percent(88),
                port: listeners.inbounds[at],
                outbound: listeners.outbounds[at],
            });
        }
        Layout {
            labels,
            services: dice.one(&[
                "Disabled",
                "Everywhere",
                "Exclusive",
                "Exclusive",
                "Exclusive",
            ]),
            mtls: match dice.below(8) {
                0 | 1 => Mtls::Off,
                2 => Mtls::Permissive,
                _ => Mtls::Strict,
            },
            identified: Identified::Nobody,
            servers,
            has_gateway: dice.percent(40),
            has_limiter: false,
            has_unified_names: dice.percent(50),
            listeners,
        }
    }

    /// Whether every proxy has a certificate.
    pub fn is_certified(&self) -> bool {
        self.mtls != Mtls::Off || self.identified == Identified::Everybody
    }

    /// The trust domain of a proxy's certificate.
    pub fn domain_of(&self, proxy: &'static str) -> &'static str {
        if [Identified::Everybody, Identified::Only(proxy)].contains(&self.identified) {
            TRUST_DOMAIN
        } else {
            "default"
        }
    }

    pub fn probe(&self, caller: Caller, server: &Server) -> Probe {
        let (client, port, host) = match caller {
            Caller::Client => (CLIENT, server.outbound, server.service),
            Caller::Stranger => ("stranger", server.port, server.service),
            Caller::Visitor(site) => (GATEWAY, self.listeners.gateway, site),
        };
        Probe {
            client,
            port,
            virtual_ip: None,
            has_tls: false,
            service: server.service,
            method: "GET",
            path: "/".to_owned(),
            headers: vec![("host".to_owned(), format!("{host}.test"))],
        }
    }

    fn mesh(&self) -> Value {
        let mut mesh = self.labels.mesh();
        mesh["meshServices"] = json!({"mode": self.services});
        let mode = match self.mtls {
            Mtls::Off => return mesh,
            Mtls::Permissive => "PERMISSIVE",
            Mtls::Strict => "STRICT",
        };
        let backend = json!({"name": "ca", "type": "builtin", "mode": mode});
        mesh["mtls"] = json!({"enabledBackend": "ca", "backends": [backend]});
        mesh
    }

    fn inbound(&self, port: u16, service: &str, protocol: Option<&str>) -> Value {
        let mut tags = json!({"kuma.io/service": service});
        if let Some(protocol) = protocol {
            tags["kuma.io/protocol"] = protocol.into();
        }
        json!({"port": port, "servicePort": self.listeners.application, "tags": tags})
    }

    fn backend(&self, server: &Server) -> Value {
        let mut backend = json!({"kind": "MeshService", "name": server.service});
        if self.services != "Disabled" {
            backend["port"] = server.port.into();
        }
        backend
    }

    fn outbound(&self, server: &Server) -> Value {
        if self.services == "Disabled" {
            json!({"port": server.outbound, "tags": {"kuma.io/service": server.service}})
        } else {
            json!({"port": server.outbound, "backendRef": self.backend(server)})
        }
    }

    /// The `networking` of a proxy, if the mesh has that proxy.
    fn networking(&self, proxy: &str) -> Option<Value> {
        let mut inbounds = Vec::new();
        let mut outbounds = Vec::new();
        match proxy {
            GATEWAY if self.has_gateway => {
                let gateway = json!({"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}});
                return Some(json!({"address": address_of(GATEWAY), "gateway": gateway}));
            }
            LIMITER if self.has_limiter => {
                inbounds.push(self.inbound(self.listeners.limiter, "ratelimit", Some("grpc")));
            }
            CLIENT => {
                inbounds.push(self.inbound(self.listeners.client, "client", Some("http")));
                outbounds.extend(self.servers.iter().map(|server| self.outbound(server)));
            }
            _ => {
                for server in self.servers.iter().filter(|server| server.proxy == proxy) {
                    let protocol = server.has_protocol.then_some("http");
                    inbounds.push(self.inbound(server.port, server.service, protocol));
                }
            }
        }
        let networking =
            json!({"address": "127.0.0.1", "inbound": inbounds, "outbound": outbounds});
        (!inbounds.is_empty()).then_some(networking)
    }

    fn insight(&self, proxy: &str, dir: &Path) -> Value {
        let mut features = vec![mesh_opa::FEATURE];
        features.extend((proxy == LIMITER).then_some(mesh_global_rate_limit::FEATURE));
        features.extend(
            self.has_unified_names
                .then_some("feature-unified-resource-naming"),
        );
        let spec = json!({
            "subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}],
            "mTLS": {"issuedBackend": if self.mtls == Mtls::Off { "" } else { "ca" }},
            "metadata": {"features": features, "workdir": dir.join(proxy)},
        });
        policy("DataplaneInsight", proxy, spec)
    }

    fn gateway(&self) -> [Value; 2] {
        let listeners = SITES.map(|site| {
            json!({
                "port": self.listeners.gateway,
                "protocol": "HTTP",
                "hostname": format!("{site}.test"),
                "tags": {"site": site},
            })
        });
        let gateway = json!({
            "type": "MeshGateway",
            "mesh": "default",
            "name": "edge",
            "selectors": [{"match": {"kuma.io/service": "edge"}}],
            "conf": {"listeners": listeners},
        });
        let rule = json!({
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"backendRefs": [self.backend(&self.servers[0])]},
        });
        let route = json!({
            "targetRef": {"kind": "MeshGateway", "name": "edge"},
            "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
        });
        [gateway, policy("MeshHTTPRoute", "edge", route)]
    }

    /// The Mesh, its proxies with their insights, and the gateway's route.
    pub fn resources(&self, dir: &Path) -> Vec<Value> {
        let mut all = vec![self.mesh()];
        for proxy in PROXIES {
            let Some(networking) = self.networking(proxy) else {
                continue;
            };
            let tier = if [WEB, API].contains(&proxy) {
                "back"
            } else {
                "front"
            };
            all.push(json!({
                "type": "Dataplane",
                "mesh": "default",
                "name": proxy,
                "labels": {"app": app_of(proxy), "tier": tier},
                "networking": networking,
            }));
            all.push(self.insight(proxy, dir));
        }
        if self.has_gateway {
            all.extend(self.gateway());
        }
        all
    }
}
