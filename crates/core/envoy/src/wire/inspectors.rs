//! Keeps listener inspectors from blocking protocols in which the server speaks first, such as
//! SMTP, FTP and MySQL.
//!
//! An inspector waits for the client's first bytes, and Envoy closes the connection if none arrive
//! in 15 s. Every listener passes through [`limit_wait`] when it is finished, so a generator or
//! policy that adds an inspector needs no code for this.

use crate::wire::{
    proto::seconds,
    resources::{HCM, TLS_INSPECTOR},
};
use envoy_types::pb::envoy::{
    config::listener::v3::{
        FilterChain, Listener, ListenerFilter, ListenerFilterChainMatchPredicate as Predicate,
        listener_filter_chain_match_predicate::{MatchSet, Rule},
    },
    r#type::v3::Int32Range,
};
use ikada_message::message;

pub(crate) const HTTP_INSPECTOR: &str = "envoy.filters.listener.http_inspector";
/// Seconds after which a silent client is treated as plain TCP, unless the listener has a timeout.
/// A first packet that is lost twice still arrives in time.
const WAIT: i64 = 1;
/// The destination port of a filter chain that matches every port.
const UNLISTED_PORT: u32 = 0;

/// Shortens the wait of the inspectors if a client that sends nothing has a filter chain to go to.
pub(crate) fn limit_wait(listener: &mut Listener) {
    let port = |chain: &FilterChain| {
        chain
            .filter_chain_match
            .as_ref()
            .and_then(|m| m.destination_port)
            .map_or(UNLISTED_PORT, |port| port.value)
    };
    if listener
        .filter_chains
        .iter()
        .any(|chain| inspects(listener, port(chain)) && takes_silent_clients(chain))
    {
        continue_after_wait(listener);
    }
}

/// Does the same for a listener that hands connections to TCP listeners on these ports. Envoy runs
/// its inspectors before the handoff.
pub(crate) fn limit_wait_for_handoff(
    listener: &mut Listener,
    mut ports: impl Iterator<Item = u32>,
) {
    if ports.any(|port| inspects(listener, port)) {
        continue_after_wait(listener);
    }
}

/// Does the same for a listener that may hand connections to a TCP listener on any port.
pub(crate) fn limit_wait_for_any_handoff(listener: &mut Listener) {
    if listener.listener_filters.iter().any(is_inspector) {
        continue_after_wait(listener);
    }
}

fn continue_after_wait(listener: &mut Listener) {
    listener.listener_filters_timeout = listener.listener_filters_timeout.or(seconds(WAIT));
    listener.continue_on_listener_filters_timeout = true;
}

/// In TLS and HTTP the client speaks first. Any other chain may lead to a server that does.
fn takes_silent_clients(chain: &FilterChain) -> bool {
    let needs_first_bytes = chain.filter_chain_match.as_ref().is_some_and(|m| {
        m.transport_protocol == "tls"
            || !m.server_names.is_empty()
            || !m.application_protocols.is_empty()
    });
    !needs_first_bytes
        && chain.transport_socket.is_none()
        && chain
            .filters
            .last()
            .is_some_and(|filter| filter.name != HCM)
}

fn is_inspector(filter: &ListenerFilter) -> bool {
    filter.name == TLS_INSPECTOR || filter.name == HTTP_INSPECTOR
}

fn inspects(listener: &Listener, port: u32) -> bool {
    let mut inspectors = listener.listener_filters.iter().filter(|f| is_inspector(f));
    inspectors.any(|f| {
        !f.filter_disabled
            .as_ref()
            .is_some_and(|disabled| holds(disabled, port))
    })
}

fn holds(predicate: &Predicate, port: u32) -> bool {
    match &predicate.rule {
        Some(Rule::OrMatch(set)) => set.rules.iter().any(|rule| holds(rule, port)),
        Some(Rule::AndMatch(set)) => set.rules.iter().all(|rule| holds(rule, port)),
        Some(Rule::NotMatch(rule)) => !holds(rule, port),
        Some(Rule::AnyMatch(any)) => *any,
        Some(Rule::DestinationPortRange(range)) => {
            i32::try_from(port).is_ok_and(|port| (range.start..range.end).contains(&port))
        }
        _ => false,
    }
}

/// Holds for connections to these ports. `None` if there are no ports.
pub(crate) fn on_ports(ports: impl Iterator<Item = u32>) -> Option<Predicate> {
    let on_port = |start: i32| {
        message!(Predicate {
            rule: Some(Rule::DestinationPortRange(message!(Int32Range {
                start,
                end: start.saturating_add(1),
            }))),
        })
    };
    let mut rules: Vec<Predicate> = ports
        .filter_map(|port| i32::try_from(port).ok())
        .map(on_port)
        .collect();
    // Envoy rejects a set of fewer than two rules.
    if rules.len() < 2 {
        rules.pop()
    } else {
        Some(message!(Predicate {
            rule: Some(Rule::OrMatch(message!(MatchSet { rules }))),
        }))
    }
}

/// Holds for the connections for which `predicate` does not.
pub(crate) fn not(predicate: Predicate) -> Predicate {
    message!(Predicate {
        rule: Some(Rule::NotMatch(Box::new(predicate))),
    })
}
