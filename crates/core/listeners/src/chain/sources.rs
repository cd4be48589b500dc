//! The chains for plain text, and the client addresses that they admit.
//!
//! Those addresses are a part of the match. A chain with other addresses is a successor all the
//! same, and the change is harmless if it excludes nobody, or `ikada-dp` can close their
//! connections.

use super::{
    Chain, FILTER_CHAIN_MATCH, METADATA, TRANSPORT_SOCKET, TRANSPORT_SOCKET_CONNECT_TIMEOUT,
};
use crate::{
    Support,
    fields::{Fields, put},
    listener::Role,
    selection,
};
use bytes::Bytes;
use envoy_types::pb::{
    envoy::{
        config::core::v3::{Metadata, TransportSocket, transport_socket::ConfigType},
        extensions::transport_sockets::tls::v3::DownstreamTlsContext,
    },
    google::protobuf::value::Kind,
};
use ikada_envoy::{DENIED_SOURCES, JOINING_CHAIN, encode::version};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use prost::Message;
use std::net::IpAddr;

/// The transport of a connection without TLS. A chain for those that names addresses leaves it out.
const RAW_BUFFER: &str = "raw_buffer";

/// A set of client addresses.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SourceRanges(Vec<IpNet>);

impl SourceRanges {
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|range| range.contains(&address))
    }

    pub(crate) fn add(&mut self, other: SourceRanges) {
        self.0.extend(other.0);
    }

    fn covers(&self, other: &SourceRanges) -> bool {
        let merged = IpNet::aggregate(&self.0);
        let is_covered = |range: &IpNet| merged.iter().any(|it| it.contains(range));
        other.0.iter().all(is_covered)
    }

    fn overlaps(&self, other: &SourceRanges) -> bool {
        let overlaps = |a: &IpNet| other.0.iter().any(|b| a.contains(b) || b.contains(a));
        self.0.iter().any(overlaps)
    }

    /// The addresses that the permissions of a listener with these chains deny.
    pub(crate) fn denied_by<'a>(chains: impl IntoIterator<Item = &'a Chain>) -> SourceRanges {
        let ranges = chains.into_iter().flat_map(|it| &it.denied_sources.0);
        SourceRanges(ranges.copied().collect())
    }
}

/// Takes the [`DENIED_SOURCES`] out of a chain, so that Envoy sees no change when they change. They
/// stay if a patch has added other metadata.
pub(super) fn take_denied_sources(chain: &mut Fields) -> Option<SourceRanges> {
    let mut metadata = Metadata::decode(&chain.one(METADATA)?[..]).ok()?;
    let entries = metadata.filter_metadata.remove(DENIED_SOURCES)?.fields;
    if metadata == Metadata::default() {
        chain.remove(METADATA);
    }

    let Kind::StringValue(text) = entries.into_values().next()?.kind? else {
        return None;
    };
    let ranges = text.split(',').filter_map(|range| range.parse().ok());
    Some(SourceRanges(ranges.collect()))
}

/// What the rendered form of a chain does about plain text.
#[derive(Default)]
pub struct PlainTextAbilities {
    /// It is for plain text, and a chain with other addresses can succeed it.
    has_successors: bool,
    /// The file to which it reports the calls that it accepts in plain text.
    pub call_reports: Option<String>,
    /// `ikada-dp` closes its connections from the addresses that its successor excludes.
    pub closes_excluded: bool,
    /// It is for mTLS, and its reports show a client that has not begun a handshake.
    pub reports_silence: bool,
}

impl Chain {
    pub(super) fn plain_text_abilities_with(&self, support: &Support) -> PlainTextAbilities {
        if support.plain_text_reports.is_empty() {
            return PlainTextAbilities::default();
        }
        let can_report = self.can_report();
        let call_reports = can_report.then(|| support.plain_text_reports.clone());
        if self.role == Role::InboundPassthrough {
            return PlainTextAbilities {
                call_reports,
                ..PlainTextAbilities::default()
            };
        }
        if !self.is_for_plain_text() {
            return PlainTextAbilities {
                reports_silence: self.manager.is_none() && self.requires_client_certificate(),
                ..PlainTextAbilities::default()
            };
        }

        let can_close = self.manager.is_none() && !support.stream_reports.is_empty();
        PlainTextAbilities {
            has_successors: true,
            call_reports,
            closes_excluded: can_report && can_close,
            reports_silence: false,
        }
    }

    /// Whether it takes the callers without mTLS of an inbound that has mTLS. The only chain of an
    /// inbound without mTLS has no match.
    pub fn is_for_plain_text(&self) -> bool {
        let conditions = self.conditions.as_ref();
        let names_transport = conditions.is_some_and(|it| !it.transport_protocol.is_empty());
        self.role == Role::Inbound
            && (names_transport || self.names_sources())
            && !self.matches_server_name()
            && !self.fields.has_any(&[TRANSPORT_SOCKET])
    }

    pub fn requires_client_certificate(&self) -> bool {
        let required = self.tls().and_then(|it| it.require_client_certificate);
        required.is_some_and(|it| it.value)
    }

    fn tls(&self) -> Option<DownstreamTlsContext> {
        let socket = TransportSocket::decode(&self.fields.one(TRANSPORT_SOCKET)?[..]).ok()?;
        let Some(ConfigType::TypedConfig(config)) = socket.config_type else {
            return None;
        };
        DownstreamTlsContext::decode(&config.value[..]).ok()
    }

    /// Whether a client that waits for a server's greeting would stay on it for ever. The control
    /// plane cannot add the timeout, because that would drain the chain in a running Envoy.
    pub(super) fn needs_handshake_timeout(&self) -> bool {
        let exempting = [FILTER_CHAIN_MATCH, TRANSPORT_SOCKET_CONNECT_TIMEOUT];
        self.plain_text.reports_silence && !self.fields.has_any(&exempting)
    }

    pub fn reports_plain_calls(&self) -> bool {
        self.plain_text.call_reports.is_some()
    }

    /// Whether no call without mTLS passes it unnoticed.
    pub fn is_observed(&self) -> bool {
        !self.matches_server_name()
            && (!self.takes_connections()
                || self.reports_plain_calls()
                || self.requires_client_certificate())
    }

    pub fn names_sources(&self) -> bool {
        let conditions = self.conditions.as_ref();
        conditions.is_some_and(|it| !it.source_prefix_ranges.is_empty())
    }

    /// The addresses that it admits. Envoy rejects a range that is left out here.
    pub fn sources(&self) -> SourceRanges {
        if !self.names_sources() {
            return SourceRanges(vec![Ipv4Net::default().into(), Ipv6Net::default().into()]);
        }
        let conditions = self.conditions.iter();
        let ranges = conditions.flat_map(|it| &it.source_prefix_ranges);
        SourceRanges(ranges.filter_map(selection::network).collect())
    }

    fn match_without_sources(&self) -> Option<Vec<u8>> {
        let mut conditions = self.conditions.clone()?;
        conditions.source_prefix_ranges.clear();
        if conditions.transport_protocol == RAW_BUFFER {
            conditions.transport_protocol.clear();
        }
        Some(conditions.encode_to_vec())
    }

    /// A chain for plain text and its successors report their streams under this key.
    pub fn sources_key(&self, listener: &str) -> String {
        let conditions = self.match_without_sources().unwrap_or_default();
        let both = [listener.as_bytes(), &conditions].concat();
        format!("{:x}", version(&both))
    }

    /// Whether both are for plain text, and only the addresses in their matches may differ.
    pub fn has_match_like(&self, other: &Chain) -> bool {
        self.is_for_plain_text()
            && other.is_for_plain_text()
            && self.match_without_sources() == other.match_without_sources()
    }

    /// Whether `next` takes its place although it has another key. The connections of a join
    /// outlive their chain, whichever addresses are admitted afterwards.
    pub fn is_succeeded_by(&self, next: &Chain) -> bool {
        let ends_join = self.outlives_removal() && next.name() != JOINING_CHAIN;
        self.plain_text.has_successors && self.has_match_like(next) && !ends_join
    }

    /// Whether `next` excludes an address that this chain would go on serving.
    pub fn misses_exclusion(&self, next: &Chain) -> bool {
        self.key() != next.key()
            && !self.plain_text.closes_excluded
            && !next.sources().covers(&self.sources())
    }

    /// Whether this chain for plain text would go on serving one of the `denied` addresses.
    pub fn misses_denied(&self, denied: &SourceRanges) -> bool {
        !self.plain_text.closes_excluded && denied.overlaps(&self.sources())
    }

    /// Encodes this chain in Kuma's form, with the match of `newest`.
    pub fn with_sources_of(&self, newest: &Chain) -> Bytes {
        let mut chain = Vec::new();
        for conditions in newest.fields.all(FILTER_CHAIN_MATCH) {
            put(&mut chain, FILTER_CHAIN_MATCH, conditions);
        }
        chain.extend(self.fields.without(&[FILTER_CHAIN_MATCH]));
        chain.into()
    }
}
