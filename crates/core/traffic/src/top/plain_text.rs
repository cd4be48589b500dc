//! Lists the callers in plain text of the services of a directory, for `top` and the service map.

use super::Focus;
use crate::{
    directory::{Directory, Proxy, inbounds},
    plain_text::{
        CURRENT_SECONDS, PlainTextView, QUIET_SECONDS, is_known, machine_of, sort_by_urgency,
        still_calls,
    },
};
use ikada_api_types::{adoption::PlainTextCall, service_map::MapNode};
use ikada_model::{Timestamp, plain_text::PlainTextCaller};
use ikada_topology::source_ips;
use ikada_world::World;
use std::{collections::HashSet, net::IpAddr};

/// A node of the map lists this many callers.
const MAX_CALLERS_OF_NODE: usize = 10;

/// A directory outlives the insights of its own world, so the reports come from `world`.
fn view<'w>(directory: &'w Directory, world: &'w World, now: Timestamp) -> PlainTextView<'w> {
    PlainTextView::new(world, &directory.mesh, directory.own_zone.as_deref(), now)
}

/// The node of a proxy's inbound on this port.
fn node_at(proxy: &Proxy, port: u16) -> Option<usize> {
    let mut inbounds = inbounds(&proxy.resource).iter();
    let position = inbounds.position(|inbound| inbound.port == u32::from(port))?;
    proxy.inbound_nodes.get(position).copied()
}

/// The addresses of the machines of a focus's clients, if it names a client.
fn client_addresses(directory: &Directory, focus: &Focus) -> Option<HashSet<IpAddr>> {
    if !focus.has_client() {
        return None;
    }

    let proxies = directory.proxies.iter().enumerate();
    let clients = proxies.filter(|(index, _)| focus.is_client(*index));
    let addresses = clients.flat_map(|(_, proxy)| source_ips(&proxy.resource));
    Some(addresses.collect())
}

/// The first `limit` current callers that the focus selects, and the number of the others.
pub fn current_callers(
    directory: &Directory,
    world: &World,
    focus: &Focus,
    limit: usize,
    now: Timestamp,
) -> (Vec<PlainTextCall>, usize) {
    let view = view(directory, world, now);
    let clients = client_addresses(directory, focus);

    let mut calls = Vec::new();
    let mut omitted = 0;
    for proxy in &directory.proxies {
        let is_serving = proxy.inbound_nodes.iter().any(|it| focus.is_serving(*it));
        if !is_serving || !focus.covers(&directory.nodes[proxy.node].zone) {
            continue;
        }
        let is_selected = |caller: &PlainTextCaller| {
            view.seconds_ago(caller) <= CURRENT_SECONDS
                && node_at(proxy, caller.port).is_some_and(|node| focus.is_serving(node))
                && clients
                    .as_ref()
                    .is_none_or(|it| it.contains(&machine_of(&proxy.resource, caller.address)))
        };

        // Once the list is full, the callers of a port scan are only counted.
        let has_room = calls.len() < limit;
        let selected = view
            .callers(&proxy.resource)
            .iter()
            .filter(|it| is_selected(it));
        let (listed, counted): (Vec<_>, Vec<_>) =
            selected.cloned().partition(|it| has_room || is_known(it));
        calls.extend(view.evaluate(&proxy.resource, &listed));
        omitted += counted.len();
    }

    sort_by_urgency(&mut calls);
    omitted += calls.len().saturating_sub(limit);
    calls.truncate(limit);
    (calls, omitted)
}

/// Gives each node the callers that still need plain text. `nodes` are those of the directory.
pub fn add_callers(directory: &Directory, world: &World, nodes: &mut [MapNode], now: Timestamp) {
    let view = view(directory, world, now);
    for proxy in &directory.proxies {
        for call in view.calls_where(&proxy.resource, is_known) {
            if let Some(node) = node_at(proxy, call.port)
                && still_calls(&call, QUIET_SECONDS)
            {
                nodes[node].plain_text.push(call);
            }
        }
    }

    for node in nodes.iter_mut().filter(|it| !it.plain_text.is_empty()) {
        let calls = &mut node.plain_text;
        sort_by_urgency(calls);

        // A caller of several instances is listed once.
        let mut seen = HashSet::new();
        calls.retain(|call| seen.insert((call.address.clone(), call.port)));

        node.omitted_plain_text = calls.len().saturating_sub(MAX_CALLERS_OF_NODE);
        calls.truncate(MAX_CALLERS_OF_NODE);
        calls.shrink_to_fit();
    }
}
