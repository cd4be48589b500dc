//! Envoy admin and readiness.

use crate::{
    context::{GenerateError, Generated, type_urls},
    memo::{Remembered, weight},
    view::ProxyView,
    wire::{
        hcm::{http, manager, prefix_route, static_cluster, to_cluster},
        naming::socket_path,
        proto::{boolv, pipe, seconds, socket},
        resources::{Chain, ListenerItem, NetworkFilter, ProxyPart, ResourceSet, encoded},
        tls,
    },
};
use envoy_types::pb::envoy::config::{
    core::v3::TrafficDirection,
    listener::v3::{Filter, FilterChainMatch, Listener},
};
use ikada_message::message;

/// The feature with which `ikada-dp` says that it makes calls for `ikadactl why --send`.
pub const SEND_FEATURE: &str = "feature-send-via-ikada-dp";
/// The path to which the control plane posts such an order, on the admin listener.
pub const SEND_PATH: &str = "/ikada/send";
/// With this feature, a sidecar reports what Envoy cannot count, and an ingress answers probes.
pub const REPORT_FEATURE: &str = "feature-report-via-ikada-dp";
/// The path of that report. It shares the route of [`SEND_PATH`].
pub const REPORT_PATH: &str = "/ikada/send/report";
/// The cluster that leads to `ikada-dp`, which adds it to the bootstrap configuration.
pub const SEND_CLUSTER: &str = "system_send";

/// Where old proxies report readiness.
const READINESS_SOCKET: &str = "kuma-readiness-reporter";

/// Where something on the proxy's own machine listens.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Local {
    Port(&'static str, u32),
    Socket(String),
}

/// The cluster of the admin or of readiness. Most proxies have the same.
#[derive(Clone, PartialEq, Eq, Hash)]
struct LocalCluster {
    name: String,
    at: Local,
    counts: bool,
}

impl Remembered for LocalCluster {
    type Value = Generated;
    const NAME: &'static str = "admin_clusters";
    fn weight(&self, cluster: &Generated) -> usize {
        weight::of_resource(cluster)
    }
}

impl LocalCluster {
    fn encoded(&self) -> Generated {
        let address = match &self.at {
            Local::Port(ip, port) => socket(ip, *port),
            Local::Socket(path) => pipe(path),
        };
        let mut item = static_cluster(&self.name, address, ProxyPart::System);
        if self.counts {
            item.track();
        }
        encoded(type_urls::CLUSTER, &self.name, &item.finish())
    }
}

/// No policy edits the filters of the admin listener: they are encoded once for all proxies.
#[derive(PartialEq, Eq, Hash)]
struct FiltersKey {
    unified: bool,
    ipv6: bool,
    sends: bool,
}

impl Remembered for FiltersKey {
    type Value = [Box<Filter>; 2];
    const NAME: &'static str = "admin_filters";
    fn weight(&self, filters: &Self::Value) -> usize {
        filters
            .iter()
            .map(|filter| size_of::<Filter>() + prost::Message::encoded_len(filter))
            .sum()
    }
}

/// For everybody, and for the control plane.
fn filters(proxy: &ProxyView<'_>) -> [Box<Filter>; 2] {
    let to = |prefix: &str, cluster: &str| {
        let mut action = to_cluster(cluster);
        action.prefix_rewrite = prefix.to_owned();
        prefix_route(prefix, action)
    };
    let admin = proxy.naming.admin();
    let ready = to("/ready", &proxy.naming.readiness());
    let mut secured = vec![ready.clone()];
    if proxy.context.metadata.has_feature(SEND_FEATURE) {
        let mut action = to_cluster(SEND_CLUSTER);
        // Both ends have their own deadlines, which are longer than Envoy's default.
        action.timeout = seconds(0);
        secured.push(prefix_route(SEND_PATH, action));
    }
    secured.push(to("/", &admin));
    [vec![ready], secured].map(|routes| {
        Box::new(http(manager(&admin, &proxy.loopback(), "", &admin, routes)).finish())
    })
}

/// Adds the admin and readiness clusters, and the admin listener when the proxy's address is not
/// that of the admin itself. `counts`: the clusters count what is left of their limits, as all of a
/// sidecar do.
pub(crate) fn generate(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    counts: bool,
) -> Result<(), GenerateError> {
    let context = proxy.context;
    let meta = proxy.context.metadata;
    let naming = proxy.naming;
    if meta.admin_port == 0 {
        return Ok(());
    }
    // Envoy itself must reach the admin, so an unspecified address is its loopback.
    let admin_address = match meta.admin_address.as_str() {
        "" | "127.0.0.1" | "0.0.0.0" => "127.0.0.1",
        "::1" | "::" => "::1",
        other => {
            return Err(proxy.invalid(format!(
                "admin address {other:?} must be one of 127.0.0.1, 0.0.0.0, ::1, ::"
            )));
        }
    };
    let admin = if meta.admin_socket_path.is_empty() {
        Local::Port(admin_address, meta.admin_port)
    } else {
        Local::Socket(meta.admin_socket_path.clone())
    };
    let networking = &proxy.dataplane.networking;
    let address = proxy.world.resolve(&networking.address).ok_or_else(|| {
        proxy.invalid(format!(
            "address {:?} is not an IP address and could not be resolved",
            networking.address
        ))
    })?;
    let readiness = if meta.has_feature("feature-readiness-unix-socket") {
        Local::Socket(socket_path(&meta.workdir, READINESS_SOCKET))
    } else {
        let port = if meta.readiness_port == 0 {
            context.settings.readiness_port
        } else {
            meta.readiness_port
        };
        if port == 0 || port > 65535 {
            return Err(proxy.invalid("ReadinessPort has to be in (0, 65535] range"));
        }
        // With the admin on a socket the reporter listens on the loopback of the proxy's address
        // family.
        let on_socket = !meta.admin_socket_path.is_empty() && meta.admin_address.is_empty();
        Local::Port(
            if on_socket && address.contains(':') {
                "::1"
            } else {
                admin_address
            },
            port,
        )
    };
    for (name, at) in [(naming.admin(), admin), (naming.readiness(), readiness)] {
        let cluster = LocalCluster { name, at, counts };
        set.put_ready_cluster(proxy.memo.intern(cluster.clone(), || cluster.encoded()));
    }
    if address == admin_address {
        return Ok(());
    }
    let server = context
        .secrets
        .admin_server
        .as_ref()
        .ok_or_else(|| GenerateError::NoSecret("Envoy admin server certificate".into()))?;
    let ca = context
        .secrets
        .admin_ca
        .as_ref()
        .ok_or_else(|| GenerateError::NoSecret("envoy-admin-ca".into()))?;
    let filters = proxy.memo.intern(
        FiltersKey {
            unified: naming.unified,
            ipv6: proxy.ipv6,
            sends: meta.has_feature(SEND_FEATURE),
        },
        || filters(proxy),
    );
    let [plain, mut secured] = filters.map(|filter| Chain {
        filters: vec![NetworkFilter::Other(filter)],
        ..Default::default()
    });
    secured.filter_chain_match = Some(message!(FilterChainMatch {
        transport_protocol: "tls".into(),
    }));
    secured.transport_socket = Some(tls::admin(&server.0, &server.1, ca));
    let mut item = ListenerItem {
        listener: message!(Listener {
            name: naming.admin(),
            address: socket(address, meta.admin_port),
            traffic_direction: TrafficDirection::Inbound as i32,
            bypass_overload_manager: meta.sheds_load,
            enable_reuse_port: boolv(meta.has_feature("feature-reuse-port")),
        }),
        chains: vec![plain, secured],
        part: ProxyPart::System,
    };
    item.inspect_tls();
    set.add_listener(item);
    Ok(())
}
