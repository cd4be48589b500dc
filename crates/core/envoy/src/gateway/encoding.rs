//! Encodes the route configuration of a filter chain from pieces, which later generations reuse.
//!
//! A repeated protobuf field is the concatenation of its encoded elements. So an edit encodes and
//! hashes only the routes of its own rules, and copies the bytes of the others.

use super::{
    backends::{Backend, Backends},
    cors,
    legacy::Legacy,
    reuse::{Previous, Priced, Traced},
    route_index::HostRules,
    routes::{self, Routes},
    unrouted::Unrouted,
};
use crate::{
    context::{Generated, type_urls},
    parts::{delivery, resilience},
    policies::{self, global_rate_limit::gateway::PortLimits, route_options},
    view::{ProxyView, Refusal},
    wire::{
        encode::{encode, version},
        naming::SENDER,
        proto::boolv,
    },
};
use envoy_types::pb::envoy::config::route::v3::{Route, RouteConfiguration, VirtualHost};
use foldhash::HashMap;
use ikada_message::message;
use ikada_model::{Kind, kinds::mesh_http_route::Match};
use ikada_policy::{
    Matched, budget,
    gateway::{Entry, Listener, Port, PrefixRoutes, Rule, ordered_with},
    route_options::RuleOptions,
};
use prost::encoding::{WireType, encode_key, encode_varint};
use std::{mem::take, ptr, sync::Arc};

/// The number of the field `RouteConfiguration.virtual_hosts`.
const VIRTUAL_HOSTS: u32 = 2;
/// The most bytes that the key and the length of a field take.
const FIELD_BYTES: usize = 16;
/// A larger route configuration gets its version from the hashes of its pieces, because hashing
/// all of it would take longer than the rest of an edit.
const MAX_HASHED_BYTES: usize = 16 << 10;
/// The bytes that the cache holds around a host, a rule or a backend, about.
const PART_BYTES: usize = 768;

/// Some encoded fields of a message.
struct Piece {
    bytes: Vec<u8>,
    hash: u64,
}

impl Piece {
    fn new(bytes: Vec<u8>) -> Piece {
        Piece {
            hash: version(&bytes),
            bytes,
        }
    }

    /// Concatenates pieces. With a `field`, they become its content.
    fn join<'p>(field: Option<u32>, pieces: impl Iterator<Item = &'p Piece>) -> Piece {
        let pieces: Vec<&Piece> = pieces.collect();
        let length: usize = pieces.iter().map(|piece| piece.bytes.len()).sum();
        budget::bytes(length);
        let mut bytes = Vec::with_capacity(FIELD_BYTES + length);
        let mut hashes = Vec::with_capacity(size_of::<u64>() * pieces.len());
        if let Some(field) = field {
            encode_key(field, WireType::LengthDelimited, &mut bytes);
            encode_varint(length as u64, &mut bytes);
        }
        for piece in pieces {
            bytes.extend_from_slice(&piece.bytes);
            hashes.extend_from_slice(&piece.hash.to_be_bytes());
        }
        Piece {
            bytes,
            hash: version(&hashes),
        }
    }
}

/// What some encoded routes need around them.
#[derive(Default)]
pub(super) struct Summary {
    /// They are in the order of the routes, and may be repeated.
    pub(super) backends: Vec<Arc<Backend>>,
    pub(super) has_cors: bool,
    /// The bytes that the cache holds for them, about.
    pub(super) weight: usize,
}

impl Summary {
    pub(super) fn add(&mut self, part: &Summary) {
        self.backends.extend_from_slice(&part.backends);
        self.has_cors |= part.has_cors;
        self.weight += PART_BYTES + part.weight;
    }
}

/// A virtual host with the listener whose tags select its policies.
pub(super) struct ListenerHost<'l> {
    pub(super) listener: &'l Listener<'l>,
    pub(super) host: Arc<HostRules>,
}

/// The route configuration of a filter chain.
pub(super) struct EncodedTable {
    pub(super) resource: Generated,
    pub(super) summary: Summary,
    hosts: Vec<(Arc<str>, Traced<EncodedHost>)>,
}

impl EncodedTable {
    pub(super) fn is_of(&self, hosts: &[ListenerHost<'_>]) -> bool {
        let mut pairs = self.hosts.iter().zip(hosts);
        self.hosts.len() == hosts.len() && pairs.all(|((_, old), new)| old.value.is_of(&new.host))
    }
}

/// The name of a rule's policy, and its number among the adjacent rules of that policy.
type RuleId = (Arc<str>, usize);

struct EncodedHost {
    source: Arc<HostRules>,
    rules: Vec<(RuleId, Traced<EncodedRule>)>,
    order: Priced<Order>,
    piece: Piece,
    summary: Summary,
}

impl EncodedHost {
    fn is_of(&self, host: &Arc<HostRules>) -> bool {
        Arc::ptr_eq(&self.source, host) || {
            let mut pairs = self.source.rules.iter().zip(&host.rules);
            self.source.name == host.name
                && self.source.rules.len() == host.rules.len()
                && pairs.all(|(old, new)| is_same(old, new))
        }
    }
}

struct EncodedRule {
    source: Arc<Rule>,
    /// The routes of each entry that the rule may have in a host, by [`slot_of`].
    pieces: Vec<Option<Piece>>,
    /// The number of those entries.
    entries: usize,
    /// Whether each match is a prefix with only one route. Other rules of the host decide that.
    joined: Vec<bool>,
    summary: Summary,
}

impl EncodedRule {
    fn is_of(&self, rule: &Arc<Rule>, prefixes: &PrefixRoutes<'_>) -> bool {
        is_same(&self.source, rule)
            && joined_matches(rule, prefixes).eq(self.joined.iter().copied())
    }
}

fn joined_matches(rule: &Rule, prefixes: &PrefixRoutes<'_>) -> impl Iterator<Item = bool> {
    let matches = rule.matches.iter();
    matches.map(move |matcher| prefixes.joins(rule, matcher))
}

fn is_same(old: &Arc<Rule>, new: &Arc<Rule>) -> bool {
    Arc::ptr_eq(old, new) || {
        // The pattern names every field, so that a new one cannot be forgotten.
        let Rule {
            name,
            route,
            matches,
            filters,
            backends,
            weight,
            options,
            host_rank,
        } = &**old;
        Arc::ptr_eq(route, &new.route)
            && *name == new.name
            && *matches == new.matches
            && *filters == new.filters
            && *backends == new.backends
            && *weight == new.weight
            && *options == new.options
            && *host_rank == new.host_rank
    }
}

/// Each match of a rule has two slots, because a prefix also takes the path without its slash.
fn slot_of(entry: &Entry<'_>) -> usize {
    let offset = ptr::from_ref(entry.matcher).addr() - entry.rule.matches.as_ptr().addr();
    2 * (offset / size_of::<Match>()) + usize::from(entry.is_whole_prefix)
}

/// The order of a host's routes. It stays while only filters and backends change.
struct Order {
    /// The index of a rule, and one of its slots.
    entries: Vec<(usize, usize)>,
    /// The host has one rule twice, and `entries` does not tell the two apart.
    is_ambiguous: bool,
}

impl Order {
    fn of(rules: &[Arc<Rule>], prefixes: &PrefixRoutes<'_>) -> Order {
        let places: HashMap<*const Rule, usize> = rules.iter().map(Arc::as_ptr).zip(0..).collect();
        let place = |entry: &Entry<'_>| {
            let rule = places.get(&ptr::from_ref(entry.rule))?;
            Some((*rule, slot_of(entry)))
        };
        Order {
            entries: ordered_with(rules, prefixes)
                .iter()
                .filter_map(place)
                .collect(),
            is_ambiguous: places.len() < rules.len(),
        }
    }
}

/// Encodes the routes of one port.
pub(super) struct Encoder<'e> {
    pub(super) port: &'e Port<'e>,
    pub(super) matched: &'e Matched,
    pub(super) legacy: &'e Legacy<'e>,
    pub(super) limits: PortLimits,
}

impl Encoder<'_> {
    /// The route configuration of the filter chain with these listeners.
    pub(super) fn table(
        &self,
        proxy: &ProxyView<'_>,
        name: &str,
        listeners: &[Listener<'_>],
        hosts: &[ListenerHost<'_>],
        old: Option<EncodedTable>,
    ) -> Result<EncodedTable, Refusal> {
        let mut previous = Previous::new(old.map(|old| old.hosts).unwrap_or_default());
        let mut summary = Summary::default();
        let mut encoded = Vec::with_capacity(hosts.len());
        for ListenerHost { listener, host } in hosts {
            let made = Traced::renew(
                proxy,
                previous.take(&host.name),
                |old| old.is_of(host),
                |proxy, old| self.host(proxy, listener, host, old),
            )?;
            summary.add(&made.value.summary);
            encoded.push((host.name.clone(), made));
        }
        let unrouted = listeners.first().into_iter().flat_map(|first| {
            Unrouted::of(self.port, listeners, hosts).virtual_hosts(
                self.port,
                first,
                proxy.behaviour(),
            )
        });
        let unrouted: Vec<Piece> = unrouted.map(|host| self.wrap(proxy, host, &[])).collect();
        let head = Piece::new(encode(&message!(RouteConfiguration {
            name: name.to_owned(),
        })));
        let mut settings = message!(RouteConfiguration {
            validate_clusters: boolv(false),
            ignore_port_in_host_matching: true,
            request_headers_to_remove: vec![SENDER.to_owned()],
        });
        delivery::remove_marks(proxy, &mut settings);
        let tail = Piece::new(encode(&settings));
        let routed = encoded.iter().map(|(_, host)| &host.value.piece);
        let pieces = [&head].into_iter().chain(routed).chain(&unrouted);
        let Piece { bytes, hash } = Piece::join(None, pieces.chain([&tail]));
        let is_large = bytes.len() > MAX_HASHED_BYTES;
        summary.weight += bytes.len();
        Ok(EncodedTable {
            resource: Generated {
                name: name.into(),
                type_url: type_urls::ROUTE,
                version: if is_large { hash } else { version(&bytes) },
                bytes: bytes.into(),
            },
            summary,
            hosts: encoded,
        })
    }

    #[expect(deprecated, reason = "the successors of `rate_limits` have no stages")]
    fn host(
        &self,
        proxy: &ProxyView<'_>,
        listener: &Listener<'_>,
        host: &Arc<HostRules>,
        mut old: Option<EncodedHost>,
    ) -> Result<EncodedHost, Refusal> {
        let previous = old
            .as_mut()
            .map(|old| take(&mut old.rules))
            .unwrap_or_default();
        let entries_of = |(_, rule): &(RuleId, Traced<EncodedRule>)| rule.value.entries;
        let old_entries: Vec<usize> = previous.iter().map(entries_of).collect();
        let prefixes = if proxy.behaviour().is_ikada() {
            PrefixRoutes::joined(&host.rules)
        } else {
            PrefixRoutes::Separate
        };
        let rules = self.rules(
            proxy,
            listener,
            &host.rules,
            &prefixes,
            Previous::new(previous),
        )?;
        let has_same_entries = |old: &EncodedHost| {
            let mut pairs = old.source.rules.iter().zip(&host.rules);
            !old.order.value.is_ambiguous
                && rules.iter().map(entries_of).eq(old_entries)
                && pairs.all(|(old, new)| Arc::ptr_eq(old, new) || old.sorts_like(new))
        };
        let order = old.filter(has_same_entries).map(|old| old.order);
        let order = Priced::reuse_or(order, || Order::of(&host.rules, &prefixes));
        let mut summary = Summary::default();
        let mut is_added = vec![false; rules.len()];
        let mut pieces = Vec::with_capacity(order.value.entries.len());
        for &(at, slot) in &order.value.entries {
            let rule = &rules[at].1.value;
            pieces.extend(&rule.pieces[slot]);
            if !std::mem::replace(&mut is_added[at], true) {
                summary.add(&rule.summary);
            }
        }
        let mut empty = routes::virtual_host(&host.name, self.port, listener, proxy.behaviour());
        empty.rate_limits = budget::for_kind(Kind::MeshGlobalRateLimit, || {
            budget::temporary(|| self.limits.of_listener(&listener.key))
        });
        let piece = self.wrap(proxy, empty, &pieces);
        summary.weight += piece.bytes.len();
        Ok(EncodedHost {
            source: host.clone(),
            rules,
            order,
            piece,
            summary,
        })
    }

    fn rules(
        &self,
        proxy: &ProxyView<'_>,
        listener: &Listener<'_>,
        rules: &[Arc<Rule>],
        prefixes: &PrefixRoutes<'_>,
        mut previous: Previous<RuleId, Traced<EncodedRule>>,
    ) -> Result<Vec<(RuleId, Traced<EncodedRule>)>, Refusal> {
        let mut encoded = Vec::with_capacity(rules.len());
        let by_policy = rules.chunk_by(|a, b| Arc::ptr_eq(&a.route, &b.route));
        for (number, rule) in by_policy.flat_map(|rules| rules.iter().enumerate()) {
            let id = (rule.route.key.name.clone(), number);
            let made = Traced::renew(
                proxy,
                previous.take(&id),
                |old| old.is_of(rule, prefixes),
                |proxy, _| self.rule(proxy, listener, rule, prefixes),
            )?;
            encoded.push((id, made));
        }
        Ok(encoded)
    }

    fn rule(
        &self,
        proxy: &ProxyView<'_>,
        listener: &Listener<'_>,
        rule: &Arc<Rule>,
        prefixes: &PrefixRoutes<'_>,
    ) -> Result<EncodedRule, Refusal> {
        let mut backends = Backends::new(self.legacy);
        backends.have_http2 = rule.options.has_http2();
        let mut builder = Routes::new(proxy, &mut backends);
        let entries = ordered_with(std::slice::from_ref(rule), prefixes);
        let mut pieces = Vec::new();
        pieces.resize_with(2 * rule.matches.len(), || None);
        let mut summary = Summary::default();
        for entry in &entries {
            let routes = builder.of_entry(listener, entry)?;
            summary.has_cors |= routes.iter().any(cors::needs_filter);
            let piece = self.routes(proxy, routes, &rule.options);
            summary.weight += size_of::<Match>() + piece.bytes.len();
            pieces[slot_of(entry)] = Some(piece);
        }
        summary.backends = backends.into_list();
        summary.weight += rule.weight + PART_BYTES * summary.backends.len();
        Ok(EncodedRule {
            source: rule.clone(),
            pieces,
            entries: entries.len(),
            joined: joined_matches(rule, prefixes).collect(),
            summary,
        })
    }

    /// Applies the policies to some routes, and encodes them as fields of a virtual host.
    fn routes(
        &self,
        proxy: &ProxyView<'_>,
        mut routes: Vec<Route>,
        options: &RuleOptions,
    ) -> Piece {
        budget::temporary(|| {
            policies::gateway::edit_routes(proxy, &mut routes, &self.port.key, self.matched);
            for route in &mut routes {
                route_options::override_policies(route, options);
                if options.gateway_api.is_some() {
                    routes::compact(route);
                } else if proxy.behaviour().is_ikada() {
                    if let Some(policy) = resilience::retries_of(route) {
                        resilience::select_other_hosts(policy, true);
                    }
                    routes::compact(route);
                }
            }
            delivery::split_by_method(&mut routes);
        });
        Piece::new(encode(&message!(VirtualHost { routes })))
    }

    /// Encodes a host as a field of a route configuration. Any `routes` replace its own.
    fn wrap(&self, proxy: &ProxyView<'_>, mut host: VirtualHost, routes: &[&Piece]) -> Piece {
        let own = take(&mut host.routes);
        let own = routes
            .is_empty()
            .then(|| self.routes(proxy, own, &RuleOptions::default()));
        // Only these two fields have lower numbers than the routes.
        let head = Piece::new(encode(&message!(VirtualHost {
            name: take(&mut host.name),
            domains: take(&mut host.domains),
        })));
        let tail = Piece::new(encode(&host));
        let pieces = [&head]
            .into_iter()
            .chain(&own)
            .chain(routes.iter().copied());
        Piece::join(Some(VIRTUAL_HOSTS), pieces.chain([&tail]))
    }
}
