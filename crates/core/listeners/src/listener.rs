//! A listener as the control plane has sent it.

use crate::fields::{Fields, put};
use bytes::Bytes;
use envoy_types::pb::envoy::config::core::v3::{
    Address, TrafficDirection, address, socket_address::PortSpecifier,
};
use prost::Message;
use std::collections::HashSet;

// These are fields of `Listener`.
const NAME: u32 = 1;
const ADDRESS: u32 = 2;
const FILTER_CHAINS: u32 = 3;
const USE_ORIGINAL_DST: u32 = 4;
const TRAFFIC_DIRECTION: u32 = 16;
const UDP_LISTENER_CONFIG: u32 = 18;
const ACCESS_LOG: u32 = 22;
const DEFAULT_FILTER_CHAIN: u32 = 25;
const FILTER_CHAIN_MATCHER: u32 = 32;
const FCDS_CONFIG: u32 = 36;

/// The listeners for the admin API, metrics, probes and DNS have such names.
const SYSTEM_PREFIXES: [&str; 4] = ["kuma:", "_kuma:", "system_", "probe:"];

#[derive(Clone, Copy, PartialEq)]
pub enum Role {
    Inbound,
    Outbound,
    /// Its clusters and virtual hosts are the destinations that are allowed.
    OutboundPassthrough,
    /// It takes the incoming connections to an address or a port that has no inbound.
    InboundPassthrough,
}

impl Role {
    pub fn is_passthrough(self) -> bool {
        matches!(self, Role::OutboundPassthrough | Role::InboundPassthrough)
    }
}

#[derive(Default)]
pub struct Listener(Fields);

impl Listener {
    pub fn parse(encoded: &Bytes) -> Option<Listener> {
        Fields::parse(encoded).map(Listener)
    }

    pub fn name(&self) -> &str {
        self.0.text(NAME)
    }

    pub fn port(&self) -> Option<u32> {
        let address = Address::decode(&self.0.one(ADDRESS)?[..]).ok()?;
        let Some(address::Address::SocketAddress(socket)) = address.address else {
            return None;
        };
        match socket.port_specifier? {
            PortSpecifier::PortValue(port) => Some(port),
            _ => None,
        }
    }

    pub fn serves_applications(&self) -> bool {
        let name = self.name();
        !SYSTEM_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
    }

    /// It is `None` for a listener that keeps Kuma's form.
    pub fn role(&self) -> Option<Role> {
        let is_unusual = self.0.has_any(&[
            UDP_LISTENER_CONFIG,
            DEFAULT_FILTER_CHAIN,
            FILTER_CHAIN_MATCHER,
            FCDS_CONFIG,
        ]);
        let direction = self.0.one(TRAFFIC_DIRECTION)?;
        if is_unusual || !self.serves_applications() {
            return None;
        }

        let is_inbound = direction[..] == [TrafficDirection::Inbound as u8];
        Some(match (is_inbound, self.0.has_any(&[USE_ORIGINAL_DST])) {
            (true, false) => Role::Inbound,
            (false, false) => Role::Outbound,
            (true, true) => Role::InboundPassthrough,
            (false, true) => Role::OutboundPassthrough,
        })
    }

    pub fn chains(&self) -> impl Iterator<Item = &Bytes> {
        let default = self.0.all(DEFAULT_FILTER_CHAIN);
        self.0.all(FILTER_CHAINS).chain(default)
    }

    /// Envoy drains all chains if any of this changes.
    pub fn settings(&self) -> Vec<u8> {
        self.0
            .without(&[FILTER_CHAINS, DEFAULT_FILTER_CHAIN, FILTER_CHAIN_MATCHER])
    }

    /// Whether Envoy drains a chain if it gets both listeners as they are.
    pub fn loses_chain(&self, next: &Listener) -> bool {
        let kept: HashSet<&[u8]> = next.chains().map(|chain| &chain[..]).collect();
        self.settings() != next.settings() || self.chains().any(|chain| !kept.contains(&chain[..]))
    }

    /// Encodes the listener with other chains, and with one more access log.
    pub fn with_chains<'a>(
        &self,
        chains: impl Iterator<Item = &'a Bytes>,
        matcher: Option<&Bytes>,
        access_log: Option<Vec<u8>>,
    ) -> Bytes {
        let mut listener = self.settings();
        if let Some(log) = access_log {
            put(&mut listener, ACCESS_LOG, log);
        }
        for chain in chains {
            put(&mut listener, FILTER_CHAINS, chain);
        }
        if let Some(matcher) = matcher {
            put(&mut listener, FILTER_CHAIN_MATCHER, matcher);
        }
        listener.into()
    }
}
