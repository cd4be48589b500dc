//! Divides an HTTP connection manager into what stays in the chain and what travels by RDS.
//!
//! A *slot* is an HTTP filter whose real configuration is in the route configuration. An RBAC slot
//! denies every request without it. The other slots are disabled without it, so Envoy does not
//! create them for a request.

use crate::{
    ROUTES_PREFIX,
    fields::{Fields, decode_known, pack, pack_as, put},
    filter::{self, Filter, Kind},
    paths, reports,
};
use bytes::Bytes;
use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::{
                ApiVersion, ConfigSource, DataSource, config_source::ConfigSourceSpecifier,
                data_source::Specifier,
            },
            route::v3::{
                FilterConfig, Route, RouteConfiguration, RouteMatch, route::Action,
                route_action::ClusterSpecifier, route_match::PathSpecifier,
            },
        },
        extensions::filters::{
            http::{
                fault::v3::HttpFault,
                local_ratelimit::v3::LocalRateLimit,
                lua::v3::{Lua, LuaPerRoute, lua_per_route::Override},
                rbac::v3::{Rbac, RbacPerRoute},
            },
            network::http_connection_manager::v3::{
                HttpConnectionManager, HttpFilter, Rds, http_filter::ConfigType,
            },
        },
    },
    google::protobuf::{Any, Duration},
};
use ikada_envoy::DRAIN_AFTER_FAILURE;
use ikada_message::message;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

// These are fields of `HttpConnectionManager`.
const RDS: u32 = 3;
const ROUTE_CONFIG: u32 = 4;
const HTTP_FILTERS: u32 = 5;
const UPGRADE_CONFIGS: u32 = 23;
const PATH_SETTINGS: [u32; 3] = [
    30, // normalize_path
    33, // merge_slashes
    45, // path_with_escaped_slashes_action
];
const HARMLESS: [u32; 10] = [
    2,  // stat_prefix
    7,  // tracing
    8,  // http_protocol_options
    9,  // http2_protocol_options
    13, // access_log
    24, // stream_idle_timeout
    28, // request_timeout
    35, // common_http_protocol_options
    38, // local_reply_config
    41, // request_headers_timeout
];

// These are fields of `RouteConfiguration`.
const ROUTES_NAME: u32 = 1;
const VIRTUAL_HOSTS: u32 = 2;

/// These fields of `RBAC` also work in a route: the rules, the matcher and their shadows.
const RBAC_ENGINES: [u32; 4] = [1, 2, 4, 5];
/// These are the same without the shadows.
const ENFORCING_RBAC_ENGINES: [u32; 2] = [1, 4];
/// The network filter has its rules in the same field, and its matcher in this one.
const RULES: u32 = 1;
const NETWORK_MATCHER: u32 = 6;
/// This is the only field of `RBACPerRoute`.
const PER_ROUTE_RBAC: u32 = 2;

const RBAC_SLOT_PREFIX: &str = "ikada.rbac.";
/// Policies give an inbound at most this many RBAC filters.
pub const SUCCESSOR_SLOTS: usize = 2;
const SUCCESSOR_SLOT_PREFIX: &str = "ikada.successor_rbac.";
/// This slot denies the paths that a successor would normalize.
const SUCCESSOR_PATHS_SLOT: &str = "ikada.successor_rbac.paths";
const FAULT_SLOTS: usize = 4;
const FAULT_SLOT_PREFIX: &str = "ikada.fault.";
const LIMIT_SLOT: &str = "envoy.filters.http.local_ratelimit";
const KEEP_ALIVE_SLOT: &str = "ikada.end_keep_alive";
/// Envoy then sends `connection: close` or GOAWAY. It would log the lack of the second function.
const END_KEEP_ALIVE: &str = "\
function envoy_on_request(handle) handle:streamInfo():drainConnectionUponCompletion() end
function envoy_on_response(handle) end";
/// See [`DRAIN_AFTER_FAILURE`].
const DRAIN_SCRIPT: &str = include_str!("drain_after_failure.lua");

/// The per-route configurations of filters, by their names.
pub type FilterConfigs = BTreeMap<String, Any>;

pub struct Manager {
    fields: Fields,
    routes: Fields,
    /// The filters as the control plane has sent them.
    pub filters: Vec<Filter>,
    slots: Slots,
    /// It is an inbound's, and a patch has made its routes turn some requests away.
    denies_by_route: bool,
    /// No filter and no route changes the method or the path of a request.
    pub keeps_requests: bool,
}

#[derive(Default)]
struct Slots {
    /// The filters that Envoy gets.
    rendered: Vec<Bytes>,
    configs: FilterConfigs,
    /// The indexes of the original filters that have not become slots.
    inline: Vec<usize>,
    rbac_slots: usize,
}

impl Manager {
    /// It is `None` unless the routes can move. The filters of an inbound move with them.
    pub fn parse(config: &Bytes, is_inbound: bool) -> Option<Manager> {
        let fields = Fields::parse(config)?;
        let encoded = fields.one(ROUTE_CONFIG)?;
        let routes = RouteConfiguration::decode(&encoded[..]).ok()?;
        let configured = configured_filters(&routes);
        // `validate_clusters` has another default in RDS, and a patch's filter may deny by route.
        if routes.validate_clusters.is_none() || configured.iter().any(|name| *name != LIMIT_SLOT) {
            return None;
        }
        let filters = fields.all(HTTP_FILTERS).map(Filter::parse);
        let filters: Vec<Filter> = filters.collect::<Option<_>>()?;
        let mut slots = Slots::default();
        let script_runner = message!(Lua {
            stat_prefix: ROUTES_PREFIX.to_owned(),
        });
        slots.add_disabled(KEEP_ALIVE_SLOT, pack(&script_runner));
        if let Some(metadata) = &routes.metadata
            && metadata.filter_metadata.contains_key(DRAIN_AFTER_FAILURE)
        {
            set_script(&mut slots.configs, DRAIN_SCRIPT);
        }
        let denies_by_route = is_inbound && !forwards_everything(&routes);
        // Slots work only for a request that has a route, and keeps it.
        let is_plain = filters.iter().all(|filter| filter.kind != Kind::Unknown);
        if is_inbound && is_plain && !denies_by_route {
            slots.fill(&filters, !configured.is_empty());
        } else {
            for (index, filter) in filters.iter().enumerate() {
                slots.add_inline(index, filter);
            }
        }
        Some(Manager {
            keeps_requests: is_plain && !rewrites_paths(&routes),
            routes: Fields::parse(encoded)?,
            fields,
            filters,
            slots,
            denies_by_route,
        })
    }

    /// The settings whose change drains.
    pub fn fixed_settings(&self) -> Vec<u8> {
        let compared_elsewhere = [ROUTE_CONFIG, HTTP_FILTERS, UPGRADE_CONFIGS];
        let others = [&HARMLESS[..], &PATH_SETTINGS, &compared_elsewhere].concat();
        let mut settings = self.fields.without(&others);
        if self.denies_by_route {
            settings.extend(self.fields.only(&[ROUTE_CONFIG]));
        }
        settings
    }

    /// The settings that decide which path a filter sees.
    pub fn path_settings(&self) -> Vec<u8> {
        self.fields.only(&PATH_SETTINGS)
    }

    /// Whether the `successor`'s rules about paths mean the same here.
    pub fn sees_paths_of(&self, successor: &Manager) -> bool {
        let paths = successor.path_settings();
        paths.is_empty() || paths == self.path_settings()
    }

    pub fn upgrades(&self) -> impl Iterator<Item = &Bytes> {
        self.fields.all(UPGRADE_CONFIGS)
    }

    pub fn virtual_hosts(&self) -> impl Iterator<Item = &Bytes> {
        self.routes.all(VIRTUAL_HOSTS)
    }

    pub fn inline_filters(&self) -> impl Iterator<Item = &Filter> {
        let indexes = self.slots.inline.iter();
        indexes.filter_map(|index| self.filters.get(*index))
    }

    pub fn configs(&self) -> FilterConfigs {
        self.slots.configs.clone()
    }

    /// The configurations that make this manager act like its `successor`, as far as they can. It
    /// is `None` if the successor's permissions would not mean the same here.
    pub fn configs_like(&self, successor: &Manager) -> Option<FilterConfigs> {
        if !self.sees_paths_of(successor) || self.slots.rbac_slots != successor.slots.rbac_slots {
            return None;
        }
        let kept: BTreeSet<&str> = successor.inline_filters().map(|f| &*f.name).collect();
        let disabled = message!(FilterConfig { disabled: true });
        let mut configs = successor.configs();
        for filter in self.inline_filters() {
            if !kept.contains(&*filter.name) {
                let entry = configs.entry(filter.name.clone());
                entry.or_insert_with(|| pack(&disabled));
            }
        }
        Some(configs)
    }

    /// Gives a retired chain this manager's faults. Unlike permissions, they mean the same in every
    /// chain.
    pub fn replace_faults_in(&self, configs: &mut FilterConfigs) {
        configs.retain(|name, _| !name.starts_with(FAULT_SLOT_PREFIX));
        let mut faults = self.configs();
        faults.retain(|name, _| name.starts_with(FAULT_SLOT_PREFIX));
        configs.extend(faults);
    }

    /// Encodes the manager with slots, and with a reference in place of its routes.
    pub fn render(&self, routes_name: &str, has_successor_slots: bool) -> Bytes {
        let rds = message!(Rds {
            config_source: Some(over_ads()),
            route_config_name: routes_name.to_owned(),
        });
        let mut manager = self.fields.without(&[ROUTE_CONFIG, HTTP_FILTERS]);
        put(&mut manager, RDS, rds.encode_to_vec());
        if has_successor_slots {
            let names = (0..SUCCESSOR_SLOTS).map(|it| format!("{SUCCESSOR_SLOT_PREFIX}{it}"));
            for name in names.chain([SUCCESSOR_PATHS_SLOT.to_owned()]) {
                let slot = disabled_filter(&name, pack(&Rbac::default()));
                put(&mut manager, HTTP_FILTERS, slot);
            }
        }
        for filter in &self.slots.rendered {
            put(&mut manager, HTTP_FILTERS, filter);
        }
        manager.into()
    }

    pub fn can_report(&self) -> bool {
        reports::OF_MANAGER.can_report(&self.fields)
    }

    /// Encodes the manager in Kuma's form, with the RBAC filters of a `successor` before its own.
    pub fn with_permissions_of(&self, successor: &Manager) -> Any {
        let mut manager = self.fields.without(&[HTTP_FILTERS]);
        if !self.sees_paths_of(successor) {
            manager.extend(successor.path_settings());
        }

        let first = successor.filters.iter();
        let first = first.filter(|filter| filter.kind == Kind::HttpRbac);
        for filter in first.chain(&self.filters) {
            put(&mut manager, HTTP_FILTERS, &filter.encoded);
        }
        pack_as::<HttpConnectionManager>(manager)
    }

    pub fn render_routes(&self, name: &str, configs: FilterConfigs) -> Bytes {
        let mut routes = self.routes.without(&[ROUTES_NAME]);
        put(&mut routes, ROUTES_NAME, name);
        // A map with several entries would be encoded in a random order.
        for entry in configs {
            let addition = message!(RouteConfiguration {
                typed_per_filter_config: [entry].into(),
            });
            routes.extend(addition.encode_to_vec());
        }
        routes.into()
    }
}

/// A chain waits for such a resource without a timeout, because it must never serve without it.
pub fn over_ads() -> ConfigSource {
    message!(ConfigSource {
        config_source_specifier: Some(ConfigSourceSpecifier::Ads(Default::default())),
        resource_api_version: ApiVersion::V3 as i32,
        initial_fetch_timeout: Some(Duration::default()),
    })
}

/// Replaces the permissions in `configs` by those in `newer`.
pub fn replace_permissions(configs: &mut FilterConfigs, mut newer: FilterConfigs) {
    configs.retain(|name, _| !name.starts_with(SUCCESSOR_SLOT_PREFIX));
    newer.retain(|name, _| name.starts_with(RBAC_SLOT_PREFIX));
    configs.extend(newer);
}

/// The fields with which an HTTP filter enforces what this RBAC filter does.
pub fn as_http_rbac(filter: &Filter) -> Option<Vec<u8>> {
    let fields = Fields::parse(&filter.config)?;
    match filter.kind {
        Kind::HttpRbac => Some(fields.only(&ENFORCING_RBAC_ENGINES)),
        Kind::NetworkRbac if !fields.has_any(&[NETWORK_MATCHER]) => Some(fields.only(&[RULES])),
        _ => None,
    }
}

/// Makes a chain deny the paths that its successor's permissions would see in another form.
pub fn deny_paths_that_are_not_normal(configs: &mut FilterConfigs) {
    let config = message!(Rbac {
        rules: Some(paths::deny_not_normal()),
    });
    let config = per_route_rbac(&config.encode_to_vec());
    configs.insert(SUCCESSOR_PATHS_SLOT.to_owned(), config);
}

/// Puts the RBAC filters of a successor into the slots for those.
pub fn add_successor<'a>(configs: &mut FilterConfigs, filters: impl Iterator<Item = &'a Filter>) {
    configs.retain(|name, _| !name.starts_with(SUCCESSOR_SLOT_PREFIX));
    let engines = filters.filter_map(as_http_rbac).take(SUCCESSOR_SLOTS);
    for (number, engines) in engines.enumerate() {
        let config = per_route_rbac(&engines);
        configs.insert(format!("{SUCCESSOR_SLOT_PREFIX}{number}"), config);
    }
}

fn per_route_rbac(config: &[u8]) -> Any {
    let mut per_route = Vec::new();
    put(&mut per_route, PER_ROUTE_RBAC, config);
    pack_as::<RbacPerRoute>(per_route)
}

fn disabled_filter(name: &str, config: Any) -> Bytes {
    let filter = message!(HttpFilter {
        name: name.to_owned(),
        disabled: true,
        config_type: Some(ConfigType::TypedConfig(config)),
    });
    filter.encode_to_vec().into()
}

/// Makes the next request of each connection its last. Streams that run are not affected.
pub fn end_keep_alive(configs: &mut FilterConfigs) {
    set_script(configs, END_KEEP_ALIVE);
}

fn set_script(configs: &mut FilterConfigs, source: &str) {
    let script = message!(DataSource {
        specifier: Some(Specifier::InlineString(source.to_owned())),
    });
    let config = message!(LuaPerRoute {
        r#override: Some(Override::SourceCode(script)),
    });
    configs.insert(KEEP_ALIVE_SLOT.to_owned(), pack(&config));
}

impl Slots {
    /// Puts the slots where policies put their filters, and keeps the order of all that run.
    fn fill(&mut self, filters: &[Filter], routes_have_limits: bool) {
        let mut rest = filters.iter().enumerate().peekable();
        while let Some((index, filter)) =
            rest.next_if(|(_, filter)| matches!(filter.kind, Kind::HttpRbac | Kind::Passive))
        {
            let config = Fields::parse(&filter.config);
            if filter.kind == Kind::HttpRbac && config.is_some_and(|c| c.has_only(&RBAC_ENGINES)) {
                self.add_rbac(filter);
            } else {
                self.add_inline(index, filter);
            }
        }

        // Faults for some clients precede those for all, and only the latter fit into a slot.
        let last_conditional = rest
            .clone()
            .take_while(|(_, filter)| filter.kind == Kind::Fault)
            .filter(|(_, filter)| filter.unconditional_fault().is_none())
            .last()
            .map(|(index, _)| index);
        while let Some((index, filter)) = rest.next_if(|(at, _)| Some(*at) <= last_conditional) {
            self.add_inline(index, filter);
        }
        for number in 0..FAULT_SLOTS {
            let name = format!("{FAULT_SLOT_PREFIX}{number}");
            self.add_disabled(&name, pack(&HttpFault::default()));
            if let Some(fault) = rest.peek().and_then(|(_, next)| next.unconditional_fault()) {
                self.configs.insert(name, pack_as::<HttpFault>(fault));
                rest.next();
            }
        }
        while let Some((index, filter)) = rest.next_if(|(_, filter)| filter.kind == Kind::Fault) {
            self.add_inline(index, filter);
        }

        // The limits are in the routes already, where they enable the slot.
        let limiter = message!(LocalRateLimit {
            stat_prefix: "rate_limit".to_owned(),
        });
        let is_limiter = |filter: &Filter| {
            filter.name == LIMIT_SLOT
                && filter.kind == Kind::LocalLimit
                && decode_known(&filter.config).as_ref() == Some(&limiter)
        };
        let is_unused = !routes_have_limits && filters.iter().all(|f| f.name != LIMIT_SLOT);
        if is_unused || rest.next_if(|(_, filter)| is_limiter(filter)).is_some() {
            self.add_disabled(LIMIT_SLOT, pack(&limiter));
        }
        for (index, filter) in rest {
            self.add_inline(index, filter);
        }
    }

    fn add_inline(&mut self, index: usize, filter: &Filter) {
        self.rendered.push(filter.encoded.clone());
        self.inline.push(index);
    }

    fn add_disabled(&mut self, name: &str, config: Any) {
        self.rendered.push(disabled_filter(name, config));
    }

    fn add_rbac(&mut self, filter: &Filter) {
        let name = format!("{RBAC_SLOT_PREFIX}{}", self.rbac_slots);
        self.rbac_slots += 1;
        let deny_all = message!(Rbac {
            rules: Some(Default::default()),
        });
        self.rendered.push(filter::encode(&name, &pack(&deny_all)));
        self.configs.insert(name, per_route_rbac(&filter.config));
    }
}

/// The names of the filters that have a configuration somewhere in the routes.
fn configured_filters(routes: &RouteConfiguration) -> BTreeSet<&String> {
    let mut names = BTreeSet::from_iter(routes.typed_per_filter_config.keys());
    for host in &routes.virtual_hosts {
        names.extend(host.typed_per_filter_config.keys());
        for route in &host.routes {
            names.extend(route.typed_per_filter_config.keys());
            if let Some(Action::Route(action)) = &route.action
                && let Some(ClusterSpecifier::WeightedClusters(split)) = &action.cluster_specifier
            {
                let clusters = split.clusters.iter();
                names.extend(clusters.flat_map(|cluster| cluster.typed_per_filter_config.keys()));
            }
        }
    }
    names
}

fn rewrites_paths(routes: &RouteConfiguration) -> bool {
    let mut all = routes.virtual_hosts.iter().flat_map(|host| &host.routes);
    all.any(|route| match &route.action {
        Some(Action::Route(action)) => {
            !action.prefix_rewrite.is_empty()
                || !action.path_rewrite.is_empty()
                || action.regex_rewrite.is_some()
                || action.path_rewrite_policy.is_some()
        }
        _ => false,
    })
}

fn forwards_everything(routes: &RouteConfiguration) -> bool {
    let everything = Some(message!(RouteMatch {
        path_specifier: Some(PathSpecifier::Prefix("/".to_owned())),
    }));
    let [host] = &routes.virtual_hosts[..] else {
        return false;
    };
    let forwards = |route: &Route| matches!(&route.action, Some(Action::Route(action)) if action.upgrade_configs.is_empty());
    host.domains == ["*"]
        && host.routes.iter().all(forwards)
        && host.require_tls == 0
        && host.routes.iter().any(|route| route.r#match == everything)
}
