//! Lets an application see the address of its client instead of the sidecar's.
//!
//! Envoy's `original_src` filter binds the connection to the application to the client's address.
//! It runs on the inbound passthrough listeners, and its socket options stay with a connection that
//! those hand to an inbound. The firewall routes the application's replies back to Envoy.

use super::inbound::inbounds;
use crate::{
    view::ProxyView,
    wire::{
        inspectors,
        proto::{boolv, listener_filter, socket_address},
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{BindConfig, ExtraSourceAddress, SocketOption, socket_option},
        listener::v3::{Listener, ListenerFilter},
    },
    extensions::filters::listener::{original_dst::v3::OriginalDst, original_src::v3::OriginalSrc},
};
use ikada_message::message;
use ikada_model::{
    dataplane::{Inbound, addresses::AddressRecord},
    forwarding::{SOURCE_V4, SOURCE_V6},
};
use std::net::{IpAddr, Ipv4Addr};

/// The feature of a sidecar with the scope `mesh` whose Envoy may bind the address of another
/// machine.
pub const CLIENT_ADDRESS_FEATURE: &str = "feature-ikada-client-address";

/// The source of an IPv6 client's connection to an IPv4 application. It is the dummy address of
/// RFC 7600, because applications trust [`SOURCE_V4`] as a loopback address.
const SOURCE_FOR_IPV6_CLIENTS: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);

const IPPROTO_IP: i64 = 0;
const IP_TRANSPARENT: i64 = 19;
/// With this option the kernel chooses the port when it knows the destination, so ports last.
const IP_BIND_ADDRESS_NO_PORT: i64 = 24;

/// Whether the proxy keeps the source address of the connections that it forwards.
pub(crate) fn is_kept(proxy: &ProxyView<'_>) -> bool {
    proxy.context.metadata.has_feature(CLIENT_ADDRESS_FEATURE) && proxy.behaviour().is_ikada()
}

/// Whether it does so for this inbound. The replies of an application on another host, such as a
/// container, would go to the client instead of Envoy.
pub(crate) fn is_kept_for(proxy: &ProxyView<'_>, inbound: &Inbound) -> bool {
    if !is_kept(proxy) {
        return false;
    }
    let Some(address) = service_address(proxy, inbound) else {
        return true;
    };

    let record = AddressRecord::read(&proxy.context.dataplane.labels);
    let declared = proxy.dataplane.networking.declared_addresses();
    address.is_loopback()
        || declared.contains(&address)
        || record.entries().any(|(recorded, _)| recorded == address)
}

fn service_address(proxy: &ProxyView<'_>, inbound: &Inbound) -> Option<IpAddr> {
    if inbound.service_address.is_empty() {
        return None;
    }
    proxy.world.resolve(&inbound.service_address)?.parse().ok()
}

/// The listener filter that keeps the source address.
pub(crate) fn filter() -> ListenerFilter {
    listener_filter(
        "envoy.filters.listener.original_src",
        &OriginalSrc::default(),
    )
}

/// Edits the inbound passthrough listener of one address family.
pub(crate) fn keep(proxy: &ProxyView<'_>, listener: &mut Listener, is_ipv6: bool) {
    if !is_kept(proxy) {
        return;
    }

    let all = inbounds(proxy).unwrap_or_default();
    let ports = all
        .iter()
        .map(|it| it.inbound)
        .filter(|it| is_kept_for(proxy, it))
        .filter(|it| service_address(proxy, it).is_none_or(|ip| ip.is_ipv6() == is_ipv6))
        .map(|it| it.port);
    let Some(on_ports) = inspectors::on_ports(ports) else {
        return;
    };

    // Envoy's own filter for `use_original_dst` comes last, too late for a condition on the port.
    let restore_destination = listener_filter(
        "envoy.filters.listener.original_dst",
        &message!(OriginalDst {}),
    );
    let keep_source = message!(ListenerFilter {
        filter_disabled: Some(inspectors::not(on_ports)),
        ..filter()
    });
    listener.listener_filters = vec![restore_destination, keep_source];
}

/// Marks a passthrough listener as one that only a sidecar can have. The answer to a SYN flood has
/// no user, so the firewall could not otherwise tell it from that of a program that took the port.
pub(crate) fn mark_as_sidecars(proxy: &ProxyView<'_>, listener: &mut Listener) {
    if proxy.context.metadata.has_feature(CLIENT_ADDRESS_FEATURE) {
        listener.transparent = boolv(true);
    }
}

/// The source of the connections to an application that do not have their client's address. The
/// firewall does not redirect them. `families` has `true` for IPv6, and must not be empty.
pub(crate) fn own_source(keeps_clients: bool, families: &[bool]) -> BindConfig {
    let mut sources = families.iter().map(|is_ipv6| {
        let address = match (is_ipv6, keeps_clients) {
            (true, _) => IpAddr::from(SOURCE_V6),
            (false, true) => SOURCE_FOR_IPV6_CLIENTS.into(),
            (false, false) => SOURCE_V4.into(),
        };
        socket_address(&address.to_string(), 0)
    });
    let mut binding = message!(BindConfig {
        source_address: sources.next(),
    });
    binding
        .extra_source_addresses
        .extend(sources.map(|address| {
            message!(ExtraSourceAddress {
                address: Some(address),
                socket_options: None,
            })
        }));

    if keeps_clients {
        binding.socket_options = vec![enabled(IP_TRANSPARENT), enabled(IP_BIND_ADDRESS_NO_PORT)];
    }
    binding
}

/// Whether a cluster with this binding may connect from its client's address.
pub(crate) fn is_transparent(binding: &BindConfig) -> bool {
    binding.socket_options.contains(&enabled(IP_TRANSPARENT))
}

/// Linux also applies these options of IPv4 to an IPv6 socket.
fn enabled(name: i64) -> SocketOption {
    message!(SocketOption {
        level: IPPROTO_IP,
        name,
        value: Some(socket_option::Value::IntValue(1)),
    })
}
