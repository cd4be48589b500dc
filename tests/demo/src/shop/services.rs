//! The services of the shop, and the resources that describe them.

use anyhow::Result;
use ikada_harness::free_port;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Where a call goes.
#[derive(Clone, Copy)]
pub enum Target {
    /// The MeshService in the first zone of this service.
    Service(&'static str),
    /// The MeshMultiZoneService over all zones of this service.
    MultiZone(&'static str),
    /// A MeshExternalService.
    External(&'static str),
}

impl Target {
    pub fn name(self) -> &'static str {
        let (Target::Service(name) | Target::MultiZone(name) | Target::External(name)) = self;
        name
    }
}

pub struct Service {
    pub name: &'static str,
    /// It has one instance in each. An external service has none.
    pub zones: &'static [&'static str],
    pub protocol: &'static str,
    /// The usual time of its own work, in milliseconds.
    pub latency: u64,
    /// The percentage of requests that it answers with 500.
    pub failures: u64,
    /// What it calls, and for which percentage of its requests.
    pub calls: &'static [(Target, u64)],
}

const fn http(
    name: &'static str,
    zones: &'static [&'static str],
    latency: u64,
    calls: &'static [(Target, u64)],
) -> Service {
    Service {
        name,
        zones,
        protocol: "http",
        latency,
        failures: 0,
        calls,
    }
}

pub const ZONES: [&str; 2] = ["east", "west"];
/// The client and the service of the call that no permission allows.
pub const DENIED: (&str, &str) = ("recommendations", "catalog");
/// The address of the gateway's proxy.
pub const GATEWAY_ADDRESS: &str = "127.0.1.3";

pub static SERVICES: [Service; 8] = [
    http(
        "frontend",
        &["east"],
        3,
        &[
            (Target::Service("catalog"), 80),
            (Target::Service("checkout"), 45),
            (Target::Service("recommendations"), 40),
        ],
    ),
    http(
        "catalog",
        &["east"],
        8,
        &[(Target::MultiZone("inventory"), 60)],
    ),
    http(
        "checkout",
        &["east"],
        15,
        &[
            (Target::Service("payments"), 100),
            (Target::Service("inventory"), 100),
        ],
    ),
    Service {
        failures: 15,
        ..http(
            "payments",
            &["west"],
            40,
            &[
                (Target::External("card-network"), 100),
                (Target::Service("postgres"), 100),
            ],
        )
    },
    http("inventory", &["west", "east"], 20, &[]),
    http(
        "recommendations",
        &["west"],
        35,
        &[(Target::Service("catalog"), 100)],
    ),
    Service {
        protocol: "tcp",
        ..http("postgres", &["west"], 2, &[])
    },
    http("card-network", &[], 120, &[]),
];

/// The ports of one shop, all chosen when it starts.
pub struct Ports {
    /// The inbound of each service. An external service listens there itself.
    pub inbound: BTreeMap<&'static str, u16>,
    /// The outbound on 127.0.0.1, by client and service.
    pub outbound: BTreeMap<(&'static str, &'static str), u16>,
    /// The gateway's listener.
    pub gateway: u16,
    /// Each proxy serves Prometheus on this port of its own address.
    pub metrics: u16,
}

impl Ports {
    pub(super) fn find() -> Result<Ports> {
        let inbound = SERVICES
            .iter()
            .map(|service| Ok((service.name, free_port()?)))
            .collect::<Result<_>>()?;
        let calls = SERVICES.iter().flat_map(|service| {
            service
                .calls
                .iter()
                .map(|(target, _)| (service.name, target.name()))
        });
        let outbound = calls
            .map(|call| Ok((call, free_port()?)))
            .collect::<Result<_>>()?;
        Ok(Ports {
            inbound,
            outbound,
            gateway: free_port()?,
            metrics: free_port()?,
        })
    }

    fn backend(&self, target: Target) -> Value {
        let mut backend = reference(target);
        backend["port"] = self.inbound[target.name()].into();
        backend
    }
}

fn reference(target: Target) -> Value {
    let mut labels = json!({"kuma.io/display-name": target.name()});
    let kind = match target {
        Target::Service(name) => {
            labels["kuma.io/zone"] = json!(
                SERVICES
                    .iter()
                    .find(|service| service.name == name)
                    .and_then(|service| service.zones.first())
            );
            "MeshService"
        }
        Target::MultiZone(_) => "MeshMultiZoneService",
        Target::External(_) => "MeshExternalService",
    };
    json!({"kind": kind, "labels": labels})
}

fn resource(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
}

fn proxies_of(app: &str) -> Value {
    json!({"kind": "Dataplane", "labels": {"app": app}})
}

fn permission(service: &Service) -> Value {
    let callers = SERVICES
        .iter()
        .filter(|client| {
            client
                .calls
                .iter()
                .any(|(target, _)| target.name() == service.name)
        })
        .map(|client| client.name);
    let callers = callers
        .filter(|client| (*client, service.name) != DENIED)
        .chain((service.name == "frontend").then_some("edge"));
    let allow: Vec<_> = callers
        .map(|client| {
            json!({
                "spiffeID": {"type": "Exact", "value": format!("spiffe://default/{client}")},
            })
        })
        .collect();
    resource(
        "MeshTrafficPermission",
        service.name,
        json!({"targetRef": proxies_of(service.name), "rules": [{"default": {"allow": allow}}]}),
    )
}

/// What operators have written on the global, oldest first, each with its message for the history.
pub fn changes(ports: &Ports) -> Vec<(&'static str, Vec<Value>)> {
    let listener = json!({"port": ports.gateway, "protocol": "HTTP"});
    let gateway = json!({"type": "MeshGateway", "mesh": "default", "name": "edge",
        "selectors": [{"match": {"kuma.io/service": "edge"}}], "conf": {"listeners": [listener]}});
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [ports.backend(Target::Service("frontend"))]}});
    let route = json!({
        "targetRef": {"kind": "MeshGateway", "name": "edge"},
        "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
    });
    let inventory = json!({
        "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "inventory"}}},
        "ports": [{"port": ports.inbound["inventory"], "appProtocol": "http"}],
    });
    let cards = ports.inbound["card-network"];
    let cards = json!({
        "direct": true,
        "match": {"port": cards, "protocol": "http"},
        "endpoints": [{"address": "127.0.0.1", "port": cards}],
    });
    let metrics = json!({
        "default": {
            "backends": [{
                "type": "Prometheus",
                "prometheus": {"port": ports.metrics, "path": "/metrics"},
            }],
        },
    });
    let timeout = |limit: &str| {
        let to = json!({
            "targetRef": reference(Target::Service("payments")),
            "default": {"http": {"requestTimeout": limit}},
        });
        vec![resource(
            "MeshTimeout",
            "payments",
            json!({"targetRef": proxies_of("checkout"), "to": [to]}),
        )]
    };
    // No proxy has this label, so the policy has no effect.
    let rate = json!({"local": {"http": {"requestRate": {"num": 100, "interval": "1s"}}}});
    let limit = json!({"targetRef": proxies_of("search"), "rules": [{"default": rate}]});
    vec![
        (
            "Allow the calls of the shop",
            SERVICES
                .iter()
                .filter(|service| !service.zones.is_empty())
                .map(permission)
                .collect(),
        ),
        (
            "Open the shop to customers",
            vec![gateway, resource("MeshHTTPRoute", "storefront", route)],
        ),
        (
            "Serve the inventory from both zones",
            vec![resource("MeshMultiZoneService", "inventory", inventory)],
        ),
        (
            "Accept cards",
            vec![resource("MeshExternalService", "card-network", cards)],
        ),
        (
            "Expose metrics to Prometheus",
            vec![resource("MeshMetric", "prometheus", metrics)],
        ),
        ("Give up on a payment after 10s", timeout("10s")),
        ("Give up on a payment sooner", timeout("5s")),
        (
            "Limit the rate of searches",
            vec![resource("MeshRateLimit", "search", limit)],
        ),
    ]
}

fn proxy(name: &str, app: &str, address: &str, mut networking: Value) -> Result<Value> {
    networking["address"] = address.into();
    networking["admin"] = json!({"port": free_port()?});
    Ok(json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "labels": {"app": app, "kuma.io/workload": app},
        "networking": networking,
    }))
}

/// The Dataplanes of a zone, each on an address of its own. `apps` has the port of each service's
/// application.
pub fn dataplanes(zone: &str, ports: &Ports, apps: &BTreeMap<&str, u16>) -> Result<Vec<Value>> {
    let network = if zone == ZONES[0] {
        "127.0.1"
    } else {
        "127.0.2"
    };
    let mut all = Vec::new();
    for (host, service) in (10_u8..).zip(&SERVICES) {
        let Some(instance) = service.zones.iter().position(|own| *own == zone) else {
            continue;
        };
        let name = service.name;
        let tags = json!({"kuma.io/service": name, "kuma.io/protocol": service.protocol});
        let inbound = json!({
            "port": ports.inbound[name],
            "servicePort": apps[name],
            "serviceAddress": "127.0.0.1",
            "tags": tags,
        });
        let outbound = |(target, _): &(Target, u64)| {
            json!({
                "port": ports.outbound[&(name, target.name())],
                "backendRef": ports.backend(*target),
            })
        };
        let networking = json!({
            "inbound": [inbound],
            "outbound": service.calls.iter().map(outbound).collect::<Vec<_>>(),
        });
        all.push(proxy(
            &format!("{name}-{}", instance + 1),
            name,
            &format!("{network}.{host}"),
            networking,
        )?);
    }
    if zone == ZONES[0] {
        all.push(proxy(
            "edge-1",
            "edge",
            GATEWAY_ADDRESS,
            json!({"gateway": {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}}}),
        )?);
    }
    Ok(all)
}
