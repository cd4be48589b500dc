//! Closes connections that are addressed to the outbound redirect port itself, such as those of a
//! port scanner. Passthrough would send each to that port again, until its cluster is full.
//!
//! Envoy hands them to this listener, so the passthrough listener needs no change and no drain.

use super::{
    limits,
    transparent::{NO_DESTINATION, to},
};
use crate::{
    view::ProxyView,
    wire::{
        proto::{boolv, socket},
        resources::{ListenerItem, ProxyPart, ResourceSet},
    },
};
use envoy_types::pb::envoy::config::listener::v3::{AdditionalAddress, Listener};
use std::net::IpAddr;

const NAME: &str = "system_loop_guard";

pub(super) fn add(proxy: &ProxyView<'_>, set: &mut ResourceSet, port: u32, has_ipv6: bool) {
    let networking = &proxy.dataplane.networking;
    // Envoy rejects a second listener at the address of an inbound.
    let is_taken = networking.inbound.iter().any(|it| it.port == port);
    if is_taken || !limits::are_raised_for_own_clusters(proxy) {
        return;
    }

    let own = proxy.world.resolve(&networking.address).filter(|address| {
        let ip = address.parse::<IpAddr>();
        ip.is_ok_and(|ip| !ip.is_loopback() && !ip.is_unspecified())
    });
    let others = own.into_iter().chain(has_ipv6.then_some("::1"));
    let listener = Listener {
        name: NAME.to_owned(),
        stat_prefix: NAME.to_owned(),
        address: socket("127.0.0.1", port),
        additional_addresses: others
            .map(|address| AdditionalAddress {
                address: socket(address, port),
                ..Default::default()
            })
            .collect(),
        bind_to_port: boolv(false),
        ..Default::default()
    };

    set.add_listener(ListenerItem {
        listener,
        chains: vec![to(NO_DESTINATION)],
        part: ProxyPart::System,
    });
}
