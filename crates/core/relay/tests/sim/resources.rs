//! Reads listeners, routes and filter configurations as Envoy does, without code of the product.
//!
//! Only RBAC filters decide here. The decision at a TCP handshake could only deny more.

use crate::policy::{CLIENT_PREFIX, ClientSet, INVALID_HOST};
use bytes::Bytes;
use ikada_listeners::FILTER_CONFIG;
use ikada_relay::wire::{Any, ROUTES};
use prost::encoding::{WireType, decode_key, decode_varint};
use std::collections::BTreeMap;

/// The fields of an encoded message. A number has no content, and is absent if it is 0.
#[derive(Default)]
pub struct MessageFields(Vec<(u32, Bytes)>);

impl MessageFields {
    pub fn of(mut rest: Bytes) -> MessageFields {
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let (number, wire_type) = decode_key(&mut rest).unwrap();
            let value = decode_varint(&mut rest).unwrap();
            match wire_type {
                WireType::LengthDelimited => fields.push((number, rest.split_to(value as usize))),
                WireType::Varint if value != 0 => fields.push((number, Bytes::new())),
                other => assert_eq!(other, WireType::Varint),
            }
        }
        MessageFields(fields)
    }

    pub fn all(&self, number: u32) -> impl Iterator<Item = &Bytes> {
        let matching = self.0.iter().filter(move |field| field.0 == number);
        matching.map(|field| &field.1)
    }

    fn has(&self, number: u32) -> bool {
        self.all(number).next().is_some()
    }

    fn messages(&self, number: u32) -> impl Iterator<Item = MessageFields> {
        self.all(number).cloned().map(MessageFields::of)
    }

    fn message(&self, number: u32) -> MessageFields {
        self.messages(number).last().unwrap_or_default()
    }

    fn text(&self, number: u32) -> &str {
        let last = self.all(number).last();
        last.map_or("", |bytes| str::from_utf8(bytes).unwrap())
    }
}

// These are the numbers of fields in Envoy's API.
const NAME: u32 = 1;
const ANY_TYPE: u32 = 1;
const ANY_VALUE: u32 = 2;
const MAP_KEY: u32 = 1;
const MAP_VALUE: u32 = 2;
const LISTENER_CHAINS: u32 = 3;
const LISTENER_FILTERS: u32 = 9;
const LISTENER_MATCHER: u32 = 32;
const CHAIN_MATCH: u32 = 1;
const CHAIN_FILTERS: u32 = 3;
const CHAIN_NAME: u32 = 7;
const FILTER_TYPED_CONFIG: u32 = 4;
const FILTER_DISCOVERY: u32 = 5;
const FILTER_DISABLED: u32 = 6;
const MANAGER_RDS: u32 = 3;
const MANAGER_ROUTES: u32 = 4;
const MANAGER_FILTERS: u32 = 5;
const RDS_NAME: u32 = 2;
const ROUTES_HOSTS: u32 = 2;
const ROUTES_FILTER_CONFIGS: u32 = 16;
const EXTENSION_CONFIG: u32 = 2;
const PER_ROUTE_RBAC: u32 = 2;
const RBAC_RULES: u32 = 1;
const RULES_POLICIES: u32 = 2;
const POLICY_PRINCIPALS: u32 = 2;
const PRINCIPAL_AUTHENTICATED: u32 = 4;
const AUTHENTICATED_NAME: u32 = 2;
const STRING_EXACT: u32 = 1;

/// Whom the filter with the configuration in this `Any` lets pass.
fn allowed_by(config: &MessageFields) -> ClientSet {
    let rbac = match config.text(ANY_TYPE).rsplit('.').next() {
        Some("RBAC") => config.message(ANY_VALUE),
        Some("RBACPerRoute") => config.message(ANY_VALUE).message(PER_ROUTE_RBAC),
        _ => return ClientSet::MAX,
    };
    if !rbac.has(RBAC_RULES) {
        return ClientSet::MAX;
    }

    let mut allowed = 0;
    for policy in rbac.message(RBAC_RULES).messages(RULES_POLICIES) {
        for principal in policy.message(MAP_VALUE).messages(POLICY_PRINCIPALS) {
            let authenticated = principal.message(PRINCIPAL_AUTHENTICATED);
            let name = authenticated.message(AUTHENTICATED_NAME);
            let number = name.text(STRING_EXACT).strip_prefix(CLIENT_PREFIX).unwrap();
            allowed |= 1 << number.parse::<u32>().unwrap();
        }
    }
    allowed
}

fn has_invalid_host(routes: &MessageFields) -> bool {
    let mut hosts = routes.messages(ROUTES_HOSTS);
    hosts.any(|host| host.text(NAME) == INVALID_HOST)
}

/// A resource of RDS or ECDS.
pub struct FilterConfigs {
    pub version: String,
    /// Whom the filters of these names let pass with it.
    allowed: BTreeMap<String, ClientSet>,
}

impl FilterConfigs {
    /// It is `None` if Envoy rejects the resource.
    pub fn parse(version: &str, resource: &Any) -> Option<FilterConfigs> {
        let fields = MessageFields::of(resource.value.clone());
        let mut allowed = BTreeMap::new();
        if resource.type_url == FILTER_CONFIG {
            let config = fields.message(EXTENSION_CONFIG);
            allowed.insert(fields.text(NAME).to_owned(), allowed_by(&config));
        } else if has_invalid_host(&fields) {
            return None;
        }
        for entry in fields.messages(ROUTES_FILTER_CONFIGS) {
            let config = entry.message(MAP_VALUE);
            allowed.insert(entry.text(MAP_KEY).to_owned(), allowed_by(&config));
        }
        let version = version.to_owned();
        Some(FilterConfigs { version, allowed })
    }
}

pub struct FilterChain {
    pub encoded: Bytes,
    pub is_http: bool,
    /// The type and the name of each resource that it subscribes to.
    pub needs: Vec<(&'static str, String)>,
    /// The name of each filter, and whom it lets pass unless such a resource configures it.
    filters: Vec<(String, ClientSet)>,
    /// A request on a connection of this chain may still arrive.
    pub has_connections: bool,
}

impl FilterChain {
    fn parse(encoded: &Bytes, fields: &MessageFields) -> Option<FilterChain> {
        let mut chain = FilterChain {
            encoded: encoded.clone(),
            is_http: false,
            needs: Vec::new(),
            filters: Vec::new(),
            has_connections: false,
        };
        for filter in fields.messages(CHAIN_FILTERS) {
            let config = filter.message(FILTER_TYPED_CONFIG);
            if filter.has(FILTER_DISCOVERY) {
                let name = filter.text(NAME).to_owned();
                chain.needs.push((FILTER_CONFIG, name));
            }
            chain.add(&filter, &config);
            if !config.text(ANY_TYPE).ends_with("HttpConnectionManager") {
                continue;
            }

            chain.is_http = true;
            let manager = config.message(ANY_VALUE);
            if has_invalid_host(&manager.message(MANAGER_ROUTES)) {
                return None;
            }
            for rds in manager.messages(MANAGER_RDS) {
                chain.needs.push((ROUTES, rds.text(RDS_NAME).to_owned()));
            }
            for filter in manager.messages(MANAGER_FILTERS) {
                chain.add(&filter, &filter.message(FILTER_TYPED_CONFIG));
            }
        }
        Some(chain)
    }

    fn add(&mut self, filter: &MessageFields, config: &MessageFields) {
        let allowed = match filter.has(FILTER_DISABLED) {
            true => ClientSet::MAX,
            false => allowed_by(config),
        };
        self.filters.push((filter.text(NAME).to_owned(), allowed));
    }

    /// Whose calls reach the application. None does while a resource is missing.
    pub fn allowed(&self, held: &BTreeMap<String, FilterConfigs>) -> ClientSet {
        let configs = self.needs.iter().map(|(_, name)| held.get(name));
        let Some(configs) = configs.collect::<Option<Vec<_>>>() else {
            return 0;
        };
        let mut allowed = ClientSet::MAX;
        for (name, own) in &self.filters {
            let configured = configs.iter().find_map(|it| it.allowed.get(name));
            allowed &= configured.unwrap_or(own);
        }
        allowed
    }
}

pub struct ParsedListener {
    /// The first one gets new connections.
    pub chains: Vec<FilterChain>,
}

impl ParsedListener {
    /// It is `None` if Envoy rejects the listener.
    pub fn parse(resource: &Any) -> Option<ParsedListener> {
        let listener = MessageFields::of(resource.value.clone());
        if listener.has(LISTENER_FILTERS) {
            return None;
        }

        let matcher = listener.all(LISTENER_MATCHER).last();
        let mut chosen = Vec::new();
        let mut others = Vec::new();
        for encoded in listener.all(LISTENER_CHAINS) {
            let fields = MessageFields::of(encoded.clone());
            let chain = FilterChain::parse(encoded, &fields)?;
            let is_chosen = match matcher {
                Some(matcher) => String::from_utf8_lossy(matcher).contains(fields.text(CHAIN_NAME)),
                None => !fields.has(CHAIN_MATCH),
            };
            if is_chosen {
                chosen.push(chain)
            } else {
                others.push(chain)
            }
        }
        assert_eq!(chosen.len(), 1, "one chain must get new connections");
        chosen.extend(others);
        Some(ParsedListener { chains: chosen })
    }
}
