//! A filter chain as the control plane has sent it, and whether its connections may outlive it.

mod permissions;
mod sources;

pub use sources::SourceRanges;

use crate::{
    DrainReason, Support,
    access::{Budget, Guard},
    closed_port,
    fields::{Fields, decode_known, pack, pack_as, put},
    filter::{self, Filter, Kind},
    listener::Role,
    manager::{FilterConfigs, Manager},
    plain_text, reports, tcp,
};
use bytes::Bytes;
use envoy_types::pb::{
    envoy::{
        config::listener::v3::FilterChainMatch,
        extensions::filters::network::{
            connection_limit::v3::ConnectionLimit,
            http_connection_manager::v3::HttpConnectionManager, tcp_proxy::v3::TcpProxy,
        },
    },
    google::protobuf::UInt64Value,
};
use ikada_envoy::JOINING_CHAIN;
use ikada_message::message;
use permissions::Abilities;
use prost::Message;
use sources::PlainTextAbilities;
use std::collections::HashSet;

// These are fields of `FilterChain`.
const FILTER_CHAIN_MATCH: u32 = 1;
const FILTERS: u32 = 3;
const METADATA: u32 = 5;
const TRANSPORT_SOCKET: u32 = 6;
const NAME: u32 = 7;
const TRANSPORT_SOCKET_CONNECT_TIMEOUT: u32 = 9;

// These are fields of `TcpProxy`.
const TCP_DESTINATIONS: [u32; 2] = [
    2,  // cluster
    10, // weighted_clusters
];
const TCP_HARMLESS: [u32; 7] = [
    1,  // stat_prefix
    5,  // access_log
    7,  // max_connect_attempts
    8,  // idle_timeout
    9,  // metadata_match
    11, // hash_policy
    18, // backoff_options
];

/// What one version of a chain is called in Envoy.
pub struct Names {
    pub chain: String,
    pub routes: String,
    /// The `stat_prefix` of the gauge of its connections.
    pub gauge: String,
    pub listener: String,
}

pub struct Chain {
    pub encoded: Bytes,
    fields: Fields,
    role: Role,
    /// It is `None` if it has unknown fields.
    pub conditions: Option<FilterChainMatch>,
    filters: Vec<Filter>,
    pub manager: Option<Manager>,
    abilities: Abilities,
    plain_text: PlainTextAbilities,
    /// See [`ikada_envoy::DENIED_SOURCES`].
    pub denied_sources: SourceRanges,
}

impl Chain {
    pub fn parse(encoded: &Bytes, role: Role, support: &Support) -> Option<Chain> {
        let mut fields = Fields::parse(encoded)?;
        let denied_sources = sources::take_denied_sources(&mut fields).unwrap_or_default();
        let conditions = fields.all(FILTER_CHAIN_MATCH).flatten().copied();
        let conditions: Option<FilterChainMatch> = decode_known(&Vec::from_iter(conditions));
        let filters = fields.all(FILTERS).map(Filter::parse);
        let mut filters: Vec<Filter> = filters.collect::<Option<_>>()?;
        let mut manager = None;
        for filter in filters.iter_mut().filter(|f| f.kind == Kind::Manager) {
            match Manager::parse(&filter.config, role == Role::Inbound) {
                Some(parsed) if manager.is_none() => manager = Some(parsed),
                _ => filter.kind = Kind::Unknown,
            }
        }
        let mut chain = Chain {
            encoded: encoded.clone(),
            fields,
            role,
            conditions,
            filters,
            manager,
            abilities: Abilities::default(),
            plain_text: PlainTextAbilities::default(),
            denied_sources,
        };
        chain.abilities = chain.abilities_with(support);
        chain.plain_text = chain.plain_text_abilities_with(support);
        Some(chain)
    }

    /// A chain succeeds the one that has the same key. See also [`Chain::is_succeeded_by`].
    pub fn key(&self) -> Vec<u8> {
        self.fields.only(&[FILTER_CHAIN_MATCH])
    }

    /// Envoy closes each connection of a chain without filters.
    pub fn takes_connections(&self) -> bool {
        !self.filters.is_empty()
    }

    /// Whether its connections stay open when the listener loses it. An HTTP client is told to
    /// close its connection after a response, so it loses no call in a drain.
    pub fn outlives_removal(&self) -> bool {
        self.name() == JOINING_CHAIN && self.manager.is_none()
    }

    fn all_filters(&self) -> impl Iterator<Item = &Filter> {
        let http = self.manager.iter().flat_map(|manager| &manager.filters);
        self.filters.iter().chain(http)
    }

    /// All whose change drains.
    fn fixed_parts(&self) -> Vec<Vec<u8>> {
        let mut harmless = TCP_HARMLESS.to_vec();
        if !self.role.is_passthrough() {
            harmless.extend(TCP_DESTINATIONS);
        }
        let mut parts = vec![self.fields.without(&[FILTER_CHAIN_MATCH, FILTERS, NAME])];
        parts.extend(self.all_filters().filter_map(|filter| match filter.kind {
            Kind::Unknown | Kind::Router => Some(filter.encoded.to_vec()),
            Kind::Manager => self.manager.as_ref().map(Manager::fixed_settings),
            Kind::TcpProxy => Some(Fields::parse(&filter.config)?.without(&harmless)),
            _ => None,
        }));
        parts
    }

    /// All whose removal drains.
    fn grants(&self) -> HashSet<&[u8]> {
        let upgrades = self.manager.iter().flat_map(Manager::upgrades);
        let hosts = self.manager.iter().flat_map(Manager::virtual_hosts);
        let hosts = hosts.filter(|_| self.role.is_passthrough());
        upgrades.chain(hosts).map(|grant| &grant[..]).collect()
    }

    pub fn guards(&self) -> Vec<Guard<'_>> {
        let paths = self.manager.as_ref().map(Manager::path_settings);
        let mut unknown_before = 0;
        let mut guards = Vec::new();
        for filter in self.all_filters() {
            unknown_before += usize::from(filter.kind == Kind::Unknown);
            if filter.kind.is_guard() {
                guards.push(Guard {
                    kind: filter.kind,
                    config: &filter.config,
                    paths: paths.clone().filter(|_| filter.kind != Kind::NetworkRbac),
                    unknown_before,
                });
            }
        }
        guards
    }

    /// Says why the connections of this chain must end when `next` replaces it.
    pub fn drain_reason(&self, next: &Chain, budget: &mut Budget) -> Option<DrainReason> {
        if !next.takes_connections() || !self.grants().is_subset(&next.grants()) {
            Some(DrainReason::DestinationRemoved)
        } else if self.fields.one(TRANSPORT_SOCKET) != next.fields.one(TRANSPORT_SOCKET) {
            Some(DrainReason::Tls)
        } else if self.fixed_parts() != next.fixed_parts() {
            Some(DrainReason::Filters)
        } else if self.misses_exclusion(next) || self.misses_denial(next, budget) {
            Some(DrainReason::Denial)
        } else {
            None
        }
    }

    fn inline_guards(&self) -> HashSet<&[u8]> {
        let http = self.manager.iter().flat_map(Manager::inline_filters);
        let filters = self.filters.iter().chain(http);
        let guards = filters.filter(|filter| filter.kind.is_guard());
        guards.map(|filter| &filter.encoded[..]).collect()
    }

    /// What the slots of this chain get to follow a `successor`. It is `None` unless this chain can
    /// enforce all the successor's permissions, because a mixture could allow what neither does.
    pub fn configs_like(&self, successor: &Chain) -> Option<FilterConfigs> {
        let configs = self
            .manager
            .as_ref()?
            .configs_like(successor.manager.as_ref()?);
        configs.filter(|_| successor.inline_guards().is_subset(&self.inline_guards()))
    }

    pub fn name(&self) -> &str {
        self.fields.text(NAME)
    }

    /// Encodes the chain for Envoy.
    pub fn render(&self, names: &Names) -> Bytes {
        let mut chain = self.fields.without(&[FILTERS, NAME]);
        put(&mut chain, NAME, &names.chain);
        if self.needs_handshake_timeout() {
            let timeout = plain_text::handshake_timeout();
            put(&mut chain, TRANSPORT_SOCKET_CONNECT_TIMEOUT, timeout);
        }
        if self.takes_connections() {
            // No other statistic of Envoy counts the connections of one chain.
            let counter = message!(ConnectionLimit {
                stat_prefix: names.gauge.clone(),
                max_connections: Some(message!(UInt64Value { value: u64::MAX })),
            });
            let counter = filter::encode("ikada.count_connections", &pack(&counter));
            put(&mut chain, FILTERS, counter);
        }
        if let Some(cluster) = &self.abilities.followed_cluster {
            put(&mut chain, FILTERS, closed_port::render_filter(cluster));
        }
        let slots = tcp::Slots {
            routes_name: &names.routes,
        };
        if self.abilities.decides_before_connecting {
            put(&mut chain, FILTERS, slots.render_decision());
        }

        let mut rbac_slots = 0;
        for filter in &self.filters {
            if filter.kind == Kind::NetworkRbac && self.abilities.has_tcp_slots {
                put(&mut chain, FILTERS, slots.render_rbac(rbac_slots));
                rbac_slots += 1;
            } else {
                put(&mut chain, FILTERS, self.render_filter(filter, names));
            }
        }
        chain.into_boxed_slice().into()
    }

    fn render_filter(&self, filter: &Filter, names: &Names) -> Bytes {
        let has_reports = self.abilities.stream_reports.is_some() || self.reports_plain_calls();
        let with_reports = |fields: &reports::LogFields, config: Bytes| {
            let changed = has_reports.then(|| fields.add_logs(&config, &self.logs(fields, names)));
            changed.flatten().unwrap_or_else(|| config.into())
        };
        let is_changed = self.abilities.has_tcp_slots || has_reports;
        let config = match (filter.kind, &self.manager) {
            (Kind::Manager, Some(manager)) => {
                let config = manager.render(&names.routes, self.abilities.has_successor_slots);
                pack_as::<HttpConnectionManager>(with_reports(&reports::OF_MANAGER, config))
            }
            (Kind::TcpProxy, None) if is_changed => {
                let mut config = with_reports(&reports::OF_TCP_PROXY, filter.config.clone());
                if self.abilities.has_tcp_slots {
                    config.extend(tcp::connect_after_handshake());
                }
                pack_as::<TcpProxy>(config)
            }
            _ => return filter.encoded.clone(),
        };
        filter::encode(&filter.name, &config)
    }

    /// The encoded access logs that `ikada-dp` reads.
    fn logs(&self, fields: &reports::LogFields, names: &Names) -> Vec<Vec<u8>> {
        let mut logs = Vec::new();
        if let Some(file) = &self.abilities.stream_reports {
            let key = self.report_key(&names.listener);
            logs.push(fields.report_log(&key, file, self.plain_text.reports_silence));
        }

        if let Some(file) = &self.plain_text.call_reports {
            let key = match self.plain_text.closes_excluded {
                true => self.sources_key(&names.listener),
                false => String::new(),
            };
            logs.push(reports::plain_report_log(&key, &names.chain, file));
            logs.push(plain_text::call_log(file, self.role));
        }
        logs
    }

    /// Encodes a chain that no connection reaches, and that has the routes inline. If those are
    /// invalid, Envoy rejects the listener and keeps the previous one. After a rejection by RDS it
    /// would serve without routes.
    pub fn render_trial(&self, names: &Names) -> Option<Bytes> {
        let manager = self.filters.iter().find(|f| f.kind == Kind::Manager)?;
        let name = format!("{}_trial", names.chain);
        let never = message!(FilterChainMatch {
            transport_protocol: name.clone(),
            ..self.conditions.clone().unwrap_or_default()
        });
        let mut chain = Vec::new();
        put(&mut chain, FILTER_CHAIN_MATCH, never.encode_to_vec());
        put(&mut chain, FILTERS, &manager.encoded);
        put(&mut chain, NAME, name);
        Some(chain.into())
    }
}
