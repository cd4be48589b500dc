//! Limits the sources from which an inbound accepts plain text, without a change of what serves
//! its mTLS connections.
//!
//! Envoy drains a filter chain if its match or the listener's inspectors change. So the inbounds
//! of a sidecar with the scope `mesh` are always generated as permissive ones. At the end, a strict
//! inbound loses its chains for plain text, unless the machine or the port is joining or leaving,
//! or a permission admits an address.
//!
//! Any other sidecar gets that form only for those reasons, and drains anyway.
//!
//! The match of a chain decides about an address. An RBAC filter would wait for the client's first
//! byte, and so let it hear a server that speaks first.

use crate::{
    interception::socket_of,
    parts::transparent::NO_DESTINATION,
    view::ProxyView,
    wire::{
        proto::{string_struct, u32v},
        resources::{Chain, ListenerItem},
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{CidrRange, Metadata},
        listener::v3::FilterChainMatch,
    },
    extensions::filters::network::tcp_proxy::v3::{TcpProxy, tcp_proxy::ClusterSpecifier},
};
use ikada_message::message;
use ikada_model::{
    dataplane::{
        JoinStage,
        addresses::{REPORTS_ADDRESSES_FEATURE, second_addresses},
    },
    mesh::TlsMode,
};
use ikada_policy::{budget, plain_text::AddressRules};
use ipnet::IpNet;

/// The name of a chain for plain text that only the [`JoinStage`] allows. `ikada-dp` keeps its TCP
/// connections when it goes, unless they come from the [`DENIED_SOURCES`].
pub const JOINING_CHAIN: &str = "ikada_joining";

/// The metadata of a TCP inbound's chain for late handshakes. Its one value has the ranges that
/// permissions deny, with commas between them. No match shows those on a strict inbound.
pub const DENIED_SOURCES: &str = "ikada.denied_sources";

/// The name of a chain for the plain text that permissions admit to a strict inbound.
pub const ADMITTED_CHAIN: &str = "ikada_admitted";

/// The transport of a connection in which the TLS inspector finds no handshake.
pub(crate) const RAW_BUFFER: &str = "raw_buffer";

/// Whether the proxy's inbounds have the permissive form under every policy.
pub(crate) fn has_permissive_form(proxy: &ProxyView<'_>) -> bool {
    proxy.context.metadata.has_mesh_scope() || is_allowed_by_stage(proxy)
}

/// Whether the proxy accepts plain text because its machine is joining or leaving.
pub(crate) fn is_allowed_by_stage(proxy: &ProxyView<'_>) -> bool {
    let metadata = proxy.context.metadata;
    JoinStage::of(&proxy.context.dataplane.labels).accepts_plain_text()
        && (metadata.has_mesh_scope()
            || (metadata.has_feature(REPORTS_ADDRESSES_FEATURE) && proxy.behaviour().is_ikada()))
}

/// A listener gets connections only from the family of its own address.
fn is_ipv6(inbound: &ListenerItem) -> bool {
    let own = inbound.listener.address.as_ref().and_then(socket_of);
    own.is_some_and(|it| it.is_ipv6())
}

/// Whether permissions admit a caller to a strict inbound, at its own address or at a second one.
pub(crate) fn admits_callers(
    proxy: &ProxyView<'_>,
    inbound: &ListenerItem,
    rules: &AddressRules,
) -> bool {
    let ranges = rules.accepted_ranges(TlsMode::Strict);
    let has_family = |is_ipv6| ranges.iter().any(|it| it.addr().is_ipv6() == is_ipv6);
    if ranges.is_empty() {
        return false;
    }

    let others = second_addresses(proxy.context.dataplane);
    has_family(is_ipv6(inbound)) || others.iter().any(|(it, _)| has_family(it.is_ipv6()))
}

/// Leaves an inbound of the permissive form the plain text that its mode, its stage and its
/// permissions allow.
pub(crate) fn limit_sources(
    proxy: &ProxyView<'_>,
    inbound: &mut ListenerItem,
    port: u32,
    mode: TlsMode,
    rules: &AddressRules,
) {
    let stage = JoinStage::of_port(&proxy.context.dataplane.labels, port);
    let is_joining = has_permissive_form(proxy) && stage.accepts_plain_text();
    let (name, mut ranges) = match mode {
        TlsMode::Permissive => ("", rules.accepted_ranges(mode)),
        TlsMode::Strict if is_joining => {
            (JOINING_CHAIN, rules.accepted_ranges(TlsMode::Permissive))
        }
        TlsMode::Strict => (ADMITTED_CHAIN, rules.accepted_ranges(mode)),
    };

    // On a machine without IPv6, Envoy rejects a listener that has a range of that family.
    let is_ipv6 = is_ipv6(inbound);
    ranges.retain(|range| range.addr().is_ipv6() == is_ipv6);
    let is_for_all = ranges.iter().any(|range| range.prefix_len() == 0);
    if is_for_all && mode == TlsMode::Permissive {
        return;
    }

    // How long the inspectors wait follows from the chains, and has to stay.
    inbound.listener = inbound.clone().finish();
    inbound.listener.filter_chains.clear();

    if ranges.is_empty() {
        inbound.chains.retain(Chain::is_tls);
    }
    for chain in inbound.chains.iter_mut().filter(|chain| !chain.is_tls()) {
        name.clone_into(&mut chain.name);
        if !is_for_all {
            match_sources(chain, &ranges);
        }
    }

    // A client whose handshake begins after that wait counts as plain text.
    if inbound.listener.continue_on_listener_filters_timeout
        && let Some(secured) = inbound.chains.iter().find(|chain| chain.is_tls())
    {
        inbound.chains.push(Chain {
            filter_chain_match: None,
            metadata: denied_sources(proxy, rules, is_ipv6),
            ..secured.clone()
        });
    }
}

/// Makes an inbound passthrough listener close the connections to a port from the `denied` ranges.
///
/// Their chain has no filters, so it has no connections that a change of the ranges could drain.
pub(crate) fn deny_passing(passthrough: &mut ListenerItem, port: u32, denied: &[IpNet]) {
    let is_ipv6 = is_ipv6(passthrough);
    let mut denied = denied.to_vec();
    denied.retain(|range| range.addr().is_ipv6() == is_ipv6);
    let denied = IpNet::aggregate(&denied);

    let of_port = Some(message!(FilterChainMatch {
        destination_port: u32v(port),
    }));
    let chains = &mut passthrough.chains;
    let having = |conditions: Option<FilterChainMatch>| {
        chains.iter().find(|it| it.filter_chain_match == conditions)
    };
    let Some(mut passing) = having(of_port.clone()).or_else(|| having(None)).cloned() else {
        return;
    };
    let is_closed = passing.tcp_proxies_mut().any(|it| leads_nowhere(it));
    if denied.is_empty() || is_closed {
        return;
    }

    chains.retain(|it| it.filter_chain_match != of_port);
    let mut closing = Chain {
        filter_chain_match: of_port.clone(),
        ..Chain::default()
    };
    if denied.iter().all(|range| range.prefix_len() > 0) {
        match_sources(&mut closing, &denied);
        // Once a chain names the port, Envoy no longer looks at those that name none.
        passing.filter_chain_match = of_port;
        chains.push(passing);
    }
    chains.push(closing);
}

fn leads_nowhere(proxy: &TcpProxy) -> bool {
    matches!(&proxy.cluster_specifier, Some(ClusterSpecifier::Cluster(name)) if name == NO_DESTINATION)
}

/// See [`DENIED_SOURCES`]. Only a proxy that can have a [`JOINING_CHAIN`] needs them.
fn denied_sources(proxy: &ProxyView<'_>, rules: &AddressRules, is_ipv6: bool) -> Option<Metadata> {
    let mut ranges = Vec::from_iter(rules.denied.iter().map(|(range, _)| *range));
    ranges.retain(|range| range.addr().is_ipv6() == is_ipv6);
    if ranges.is_empty() || !has_permissive_form(proxy) {
        return None;
    }

    let texts = Vec::from_iter(IpNet::aggregate(&ranges).iter().map(IpNet::to_string));
    let value = string_struct(&[("ranges".to_owned(), texts.join(","))].into());
    Some(message!(Metadata {
        filter_metadata: [(DENIED_SOURCES.to_owned(), value)].into(),
    }))
}

fn match_sources(chain: &mut Chain, ranges: &[IpNet]) {
    let conditions = chain.filter_chain_match.get_or_insert_default();
    // Envoy chooses by the transport before the source, and never goes back. So a chain that named
    // this transport would hide the one for late handshakes from all other sources.
    if conditions.transport_protocol == RAW_BUFFER {
        conditions.transport_protocol.clear();
    }

    budget::bytes(ranges.len() * 2 * size_of::<CidrRange>());
    let range = |range: &IpNet| {
        message!(CidrRange {
            address_prefix: range.addr().to_string(),
            prefix_len: u32v(range.prefix_len().into()),
        })
    };
    conditions.source_prefix_ranges = ranges.iter().map(range).collect();
}
