//! `Mesh.metrics` with a Dataplane's `metrics` over it. A MeshMetric takes their place.

use crate::{
    view::ProxyView,
    wire::{
        hcm::{http, manager, prefix_route, static_cluster, to_cluster},
        naming::socket_path,
        proto::{boolv, pipe, socket, u32v},
        resources::{Chain, ListenerItem, ProxyPart, ResourceSet},
        tls,
    },
};
use envoy_types::pb::envoy::config::{
    core::v3::{CidrRange, TrafficDirection},
    listener::v3::{FilterChainMatch, Listener},
};
use ikada_message::message;
use ikada_model::{Dataplane, Resource, labels::METRICS_PORT};
use ikada_world::World;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const LISTENER: &str = "kuma:metrics:prometheus";
pub(crate) const CLUSTER: &str = "kuma:metrics:hijacker";

/// The confs of a Prometheus backend; the first that says something wins.
pub(crate) struct Endpoint {
    layers: Vec<Value>,
}

impl Endpoint {
    /// Of the mesh's enabled backend. Without one a Dataplane's own says nothing.
    pub(crate) fn of_mesh(proxy: &ProxyView<'_>) -> Option<Endpoint> {
        Endpoint::in_mesh(proxy.context.world, proxy.mesh_name)
    }

    /// [`Endpoint::of_mesh`] outside of a generation.
    pub(crate) fn in_mesh(world: &World, mesh: &str) -> Option<Endpoint> {
        let spec = world.mesh(mesh)?.spec.value();
        let metrics = spec.get("metrics")?;
        let backend = metrics["backends"]
            .as_array()?
            .iter()
            .find(|backend| Some(&backend["name"]) == metrics.get("enabledBackend"))?;
        Some(Endpoint {
            layers: vec![conf(backend)?],
        })
    }

    /// With what a Dataplane says.
    pub(crate) fn of(&self, dataplane: &Resource) -> Endpoint {
        Endpoint {
            layers: dataplane
                .spec
                .parsed()
                .get("metrics")
                .and_then(conf)
                .into_iter()
                .chain(labelled_port(dataplane).map(|port| json!({"port": port})))
                .chain(self.layers.iter().cloned())
                .collect(),
        }
    }

    fn field(&self, pointer: &str) -> Option<&Value> {
        self.layers.iter().find_map(|layer| layer.pointer(pointer))
    }

    fn text(&self, pointer: &str) -> Option<&str> {
        self.field(pointer)?.as_str()
    }

    /// `None`: it is no port.
    pub(crate) fn port(&self) -> Option<u32> {
        u16::try_from(self.field("/port").and_then(Value::as_u64).unwrap_or(5670))
            .ok()
            .map(u32::from)
    }

    pub(crate) fn path(&self) -> &str {
        self.text("/path").unwrap_or("/metrics")
    }

    /// The service that direct access knows it by.
    pub(crate) fn service(&self) -> Option<&str> {
        self.text("/tags/kuma.io~1service")
    }

    /// `None`: that of the mesh.
    pub(crate) fn tls_mode(&self) -> Option<&str> {
        self.layers.iter().find_map(|layer| {
            layer["tls"]["mode"]
                .as_str()
                .or((layer["skipMTLS"] == true).then_some("disabled"))
        })
    }

    /// What the sidecar is asked for.
    fn rewrite(&self) -> String {
        let escaped = |b: u8| {
            if b.is_ascii_graphic() && !b"%&#+;\"<>".contains(&b) {
                char::from(b).to_string()
            } else {
                format!("%{b:02X}")
            }
        };
        let filter = self
            .text("/envoy/filterRegex")
            .map(|regex| format!("filter={}&", regex.bytes().map(escaped).collect::<String>()));
        let used_only = if self.field("/envoy/usedOnly") == Some(&Value::Bool(true)) {
            "usedonly"
        } else {
            ""
        };
        let query = filter.unwrap_or_default() + used_only;
        if query.is_empty() {
            "/".to_owned()
        } else {
            format!("/?{query}")
        }
    }
}

fn labelled_port(dataplane: &Resource) -> Option<u16> {
    let port = dataplane.label(METRICS_PORT)?.parse().ok();
    port.filter(|port| *port != 0)
}

/// The port on which a proxy serves a MeshMetric's backend with the port `given`. Under the label
/// [`METRICS_PORT`], `all` ports of its backends become consecutive ones in the same order.
pub(crate) fn served_port(dataplane: &Resource, given: u32, all: impl Iterator<Item = u32>) -> u32 {
    let Some(first) = labelled_port(dataplane) else {
        return given;
    };
    let lower: BTreeSet<u32> = all.filter(|port| *port < given).collect();
    let served = u16::try_from(usize::from(first) + lower.len());
    served.map_or(given, u32::from)
}

/// Without the fields that have their empty value.
fn conf(backend: &Value) -> Option<Value> {
    ikada_model::mesh::prometheus_conf(backend.get("conf"))
        .ok()
        .filter(|_| backend["type"] == "prometheus")
}

/// The tags of a proxy as Prometheus labels. Each tag gives its first value, and under its name
/// with an `s` all values, as `,a,b,`.
pub(crate) fn tag_labels(dataplane: &Dataplane) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    for (tag, values) in dataplane.tag_set() {
        let name: String = tag
            .chars()
            .map(|c| {
                if c.is_ascii_alphanumeric() || c == '_' {
                    c
                } else {
                    '_'
                }
            })
            .collect();
        labels.extend(
            values
                .first()
                .filter(|first| !first.is_empty())
                .map(|first| (name.clone(), first.clone())),
        );
        labels.insert(
            format!("{name}s"),
            format!(",{},", values.into_iter().collect::<Vec<_>>().join(",")),
        );
    }
    labels
}

/// Whether the proxy or its application has the port on the proxy's address.
pub(crate) fn is_taken(dataplane: &Dataplane, port: u32) -> bool {
    let networking = &dataplane.networking;
    let inbounds = networking.inbound.iter().flat_map(|i| {
        [
            (networking.inbound_address(i), i.port),
            (networking.workload_address(i), i.workload_port()),
        ]
    });
    let outbounds = networking.outbound.iter().map(|o| {
        (
            if o.address.is_empty() {
                "127.0.0.1"
            } else {
                &o.address
            },
            o.port,
        )
    });
    inbounds.chain(outbounds).any(|(address, used)| {
        used == port && [networking.address.as_str(), "0.0.0.0", "::"].contains(&address)
    })
}

/// Adds the listener that Prometheus asks, and the way to the sidecar behind it.
pub(crate) fn generate(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    let meta = proxy.context.metadata;
    let resource = proxy.context.dataplane;
    let Some(endpoint) = Endpoint::of_mesh(proxy).map(|of_mesh| of_mesh.of(resource)) else {
        return;
    };
    let Some(port) = endpoint
        .port()
        .filter(|port| ![0, *port].contains(&meta.admin_port) && !is_taken(proxy.dataplane, *port))
    else {
        return;
    };
    let Some(address) = proxy.world.resolve(&proxy.dataplane.networking.address) else {
        return;
    };
    let sidecar_socket = socket_path(
        &meta.workdir,
        &format!("kuma-mh-{}-{}", resource.name(), proxy.mesh_name),
    );
    let mut cluster = static_cluster(CLUSTER, pipe(&sidecar_socket), ProxyPart::System);
    cluster.track();
    set.add_cluster(cluster);
    let mut action = to_cluster(CLUSTER);
    action.prefix_rewrite = endpoint.rewrite();
    let route = prefix_route(endpoint.path(), action);
    let plain = Chain {
        filters: vec![http(manager(
            LISTENER,
            &proxy.loopback(),
            "",
            LISTENER,
            vec![route],
        ))],
        ..Default::default()
    };
    let chains = match endpoint.tls_mode() {
        Some("providedTLS") if !meta.metrics_cert.is_empty() && !meta.metrics_key.is_empty() => {
            vec![Chain {
                transport_socket: Some(tls::from_files(&meta.metrics_cert, &meta.metrics_key)),
                ..plain
            }]
        }
        None if proxy.inbound_tls().is_some() => {
            set.uses_mesh_secrets = true;
            // A Prometheus beside the proxy does not go through the mesh.
            let own = message!(CidrRange {
                address_prefix: address.to_owned(),
                prefix_len: u32v(if address.contains(':') { 128 } else { 32 }),
            });
            let filter_chain_match = Some(message!(FilterChainMatch {
                source_prefix_ranges: vec![own],
            }));
            vec![
                Chain {
                    filter_chain_match,
                    ..plain.clone()
                },
                Chain {
                    transport_socket: Some(tls::downstream(proxy.membership)),
                    ..plain
                },
            ]
        }
        _ => vec![plain],
    };
    let listener = message!(Listener {
        name: LISTENER.to_owned(),
        address: socket(address, port),
        traffic_direction: TrafficDirection::Inbound as i32,
        bypass_overload_manager: meta.sheds_load,
        enable_reuse_port: boolv(meta.has_feature("feature-reuse-port")),
    });
    set.add_listener(ListenerItem {
        listener,
        chains,
        part: ProxyPart::System,
    });
}
