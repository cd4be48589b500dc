//! Direct access to instances by their own addresses under transparent proxying.

use crate::{
    memo::reach::Read,
    parts::{outbound::Outbound, prometheus::Endpoint, transparent::original_dst},
    view::ProxyView,
    wire::{
        hcm::tcp_proxy,
        proto::{boolv, socket},
        resources::{Chain, ListenerItem, NetworkFilter, ProxyPart, ResourceSet},
        tls,
    },
};
use envoy_types::pb::envoy::config::{core::v3::TrafficDirection, listener::v3::Listener};
use ikada_message::message;
use ikada_model::{Dataplane, Kind, Resource, url::join_host_port};
use ikada_policy::budget;
use std::{collections::BTreeSet, sync::Arc};

const CLUSTER: &str = "direct_access";

/// Adds a listener per inbound of the services that the proxy wants to reach directly, and the
/// cluster behind them. Instances that are not healthy are reachable too; addresses of outbounds,
/// virtual or listed in the Dataplane, are left out.
pub(crate) fn generate(proxy: &ProxyView<'_>, set: &mut ResourceSet, outbounds: &[Outbound]) {
    let Some(services) = proxy
        .dataplane
        .networking
        .transparent_proxying
        .as_ref()
        .map(|t| &t.direct_access_services)
    else {
        return;
    };
    if services.is_empty() {
        return;
    }
    let listed = proxy.dataplane.networking.outbound.iter();
    let listed = listed.filter_map(|o| {
        Some((
            if o.address.is_empty() {
                "127.0.0.1"
            } else {
                proxy.world.resolve(&o.address)?
            },
            o.port,
        ))
    });
    let taken: BTreeSet<(&str, u32)> = outbounds
        .iter()
        .map(|o| (o.address.as_str(), o.port))
        .chain(listed)
        .collect();
    let wanted = |service: Option<&str>| {
        services
            .iter()
            .any(|w| w == "*" || Some(w.as_str()) == service)
    };
    // The listener of `Mesh.metrics` counts as an inbound that every proxy has.
    let metrics = Endpoint::of_mesh(proxy).filter(|endpoint| wanted(endpoint.service()));
    let every = wanted(None) || metrics.is_some();
    let world = &proxy.world;
    if every {
        world.reader.read(Read::EveryDataplane);
    } else {
        services.iter().for_each(|s| world.reader.service(s));
    }
    let candidates: Vec<&Arc<Resource>> = if every {
        world.list_in(Kind::Dataplane, proxy.mesh_name).collect()
    } else {
        services
            .iter()
            .flat_map(|s| world.dataplanes_of_service(proxy.mesh_name, s))
            .inspect(|_| budget::bytes(8))
            .collect()
    };
    let mut any = false;
    for r in candidates {
        let Some(dp) = r
            .view::<Dataplane>()
            .filter(|_| r.key != proxy.context.dataplane.key)
        else {
            continue;
        };
        budget::steps(dp.networking.inbound.len() * (1 + services.len() / 8));
        let inbounds = dp
            .networking
            .inbound
            .iter()
            .filter(|i| wanted(i.service()))
            .map(|i| (dp.networking.inbound_address(i), i.port));
        let scraped = metrics
            .as_ref()
            .and_then(|of_mesh| Some((dp.networking.address.as_str(), of_mesh.of(r).port()?)));
        for (address, port) in inbounds.chain(scraped) {
            let Some(address) = proxy.world.resolve(address) else {
                continue;
            };
            if !taken.contains(&(address, port)) {
                set.add_listener(listener(address, port));
                any = true;
            }
        }
    }
    if any {
        let mut cluster = original_dst(CLUSTER);
        if proxy.inbound_tls().is_some() {
            cluster.cluster.transport_socket =
                Some(tls::upstream(proxy.membership, &tls::Servers::Members, ""));
            set.uses_mesh_secrets = true;
        }
        set.add_cluster(cluster);
    }
}

fn listener(address: &str, port: u32) -> ListenerItem {
    let name = format!("{CLUSTER}_{}", join_host_port(address, port));
    ListenerItem {
        chains: vec![Chain {
            filters: vec![NetworkFilter::TcpProxy(Box::new(tcp_proxy(&name, CLUSTER)))],
            ..Default::default()
        }],
        listener: message!(Listener {
            name,
            address: socket(address, port),
            traffic_direction: TrafficDirection::Outbound as i32,
            bind_to_port: boolv(false),
        }),
        part: ProxyPart::System,
    }
}
