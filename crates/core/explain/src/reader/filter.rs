//! Unpacks network filters and HTTP filters.

use super::{
    CallCondition, CallInput, RbacRules, TextMatcher,
    values::{MetadataTags, duration_text, fingerprint, inline_text, share_of, tags_in},
};
use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::{
                GrpcService, grpc_service::TargetSpecifier,
                http_protocol_options::HeadersWithUnderscoresAction,
                substitution_format_string::Format,
            },
            route::v3::{HeaderMatcher, RouteConfiguration},
        },
        extensions::{
            common::matching::v3::ExtensionWithMatcher,
            filters::{
                common::{
                    fault::v3::fault_delay::FaultDelaySecifier,
                    set_filter_state::v3::{FilterStateValue, filter_state_value},
                },
                http::{
                    ext_authz::v3::{ExtAuthz, ext_authz::Services},
                    fault::v3::{HttpFault, fault_abort::ErrorType},
                    lua::v3::Lua,
                    ratelimit::v3::RateLimit,
                    rbac::v3::Rbac as HttpRbac,
                    set_metadata::v3::Config as SetMetadata,
                },
                network::{
                    http_connection_manager::v3::{
                        HttpConnectionManager,
                        http_connection_manager::{
                            PathWithEscapedSlashesAction, RouteSpecifier, UpgradeConfig,
                        },
                        http_filter::ConfigType,
                    },
                    rbac::v3::Rbac as NetworkRbac,
                    set_filter_state::v3::Config as SetFilterState,
                    tcp_proxy::v3::{TcpProxy, tcp_proxy::ClusterSpecifier},
                },
            },
        },
    },
    google::protobuf::Any,
    xds::r#type::matcher::v3::matcher::{MatcherType, on_match::OnMatch},
};
use ikada_envoy::{OPA_CLUSTER, ROUTE_LOG_SCRIPT, encode::unpack, only_separates_clients};
use ikada_message::message;
use prost::Name;

/// The most filters that may be packed into each other. Prost's own limit ends at each `Any`.
const MAX_NESTING: usize = 8;

pub(crate) struct FilterView {
    pub(crate) name: String,
    pub(crate) is_disabled: bool,
    pub(crate) config: FilterConfig,
    /// Its whole configuration, for comparisons.
    pub(crate) packed: Any,
}

impl PartialEq for FilterView {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
            && self.is_disabled == other.is_disabled
            && self.packed == other.packed
    }
}

impl FilterView {
    /// `depth` is the number of filters around this one.
    pub(super) fn read(name: String, packed: Any, depth: usize) -> Option<FilterView> {
        if depth > MAX_NESTING {
            return None;
        }
        Some(FilterView {
            name,
            is_disabled: false,
            config: FilterConfig::read(&packed, depth)?,
            packed,
        })
    }

    /// A filter whose configuration is missing, or comes by ECDS.
    pub(super) fn without_config(name: &str, filter: &impl Name) -> FilterView {
        FilterView {
            name: name.to_owned(),
            is_disabled: false,
            config: FilterConfig::Unknown,
            packed: message!(Any {
                type_url: String::new(),
                value: fingerprint(filter).into_bytes(),
            }),
        }
    }
}

pub(crate) enum FilterConfig {
    Http(Box<HttpManager>),
    Tcp(TcpFilter),
    Rbac(RbacFilter),
    Opa(OpaFilter),
    Fault(FaultFilter),
    Conditional(Box<ConditionalFilter>),
    /// Stores parts of the TLS handshake in the filter state, under these keys.
    HandshakeState(Vec<(String, CallInput)>),
    HttpLocalRateLimit,
    TcpLocalRateLimit,
    GlobalRateLimit(GlobalRateLimit),
    Cors,
    GrpcWeb,
    /// Ikada's filter that writes metadata for an access log or for a global rate limit.
    OwnMetadata,
    /// Another filter that lets every call pass.
    Harmless,
    Unknown,
}

impl FilterConfig {
    /// It is `None` if a filter of a known type cannot be decoded.
    fn read(packed: &Any, depth: usize) -> Option<FilterConfig> {
        let full_name = packed.type_url.rsplit('/').next()?;

        Some(
            match full_name.trim_start_matches("envoy.extensions.filters.") {
                "network.http_connection_manager.v3.HttpConnectionManager" => {
                    Self::Http(Box::new(HttpManager::read(unpack(packed)?, depth)?))
                }
                "network.tcp_proxy.v3.TcpProxy" => Self::Tcp(TcpFilter::read(unpack(packed)?)),
                "network.rbac.v3.RBAC" => {
                    let rbac: NetworkRbac = unpack(packed)?;
                    Self::Rbac(RbacFilter {
                        rules: RbacRules::read(rbac.matcher, rbac.rules),
                        stat_prefix: rbac.stat_prefix,
                    })
                }
                "http.rbac.v3.RBAC" => {
                    let rbac: HttpRbac = unpack(packed)?;
                    Self::Rbac(RbacFilter {
                        rules: RbacRules::read(rbac.matcher, rbac.rules),
                        stat_prefix: rbac.rules_stat_prefix,
                    })
                }
                "http.ext_authz.v3.ExtAuthz" => {
                    OpaFilter::read(&unpack(packed)?).map_or(Self::Unknown, Self::Opa)
                }
                "http.fault.v3.HTTPFault" => Self::Fault(FaultFilter::read(unpack(packed)?)),
                "envoy.extensions.common.matching.v3.ExtensionWithMatcher" => {
                    Self::Conditional(Box::new(ConditionalFilter::read(unpack(packed)?, depth)?))
                }
                "network.set_filter_state.v3.Config" => {
                    let values = unpack::<SetFilterState>(packed)?.on_downstream_tls_handshake;
                    Self::HandshakeState(values.into_iter().filter_map(stored_input).collect())
                }
                "http.local_ratelimit.v3.LocalRateLimit" => Self::HttpLocalRateLimit,
                "network.local_ratelimit.v3.LocalRateLimit" => Self::TcpLocalRateLimit,
                "http.ratelimit.v3.RateLimit" => {
                    Self::GlobalRateLimit(GlobalRateLimit::read(unpack(packed)?))
                }
                "http.cors.v3.Cors" => Self::Cors,
                "http.grpc_web.v3.GrpcWeb" => Self::GrpcWeb,
                "http.lua.v3.Lua" => match unpack::<Lua>(packed)?.default_source_code {
                    Some(code) if inline_text(&code) == Some(ROUTE_LOG_SCRIPT) => Self::OwnMetadata,
                    _ => Self::Unknown,
                },
                "http.set_metadata.v3.Config" => {
                    match unpack::<SetMetadata>(packed)?.metadata.first() {
                        Some(it) if it.metadata_namespace == "ikada.global_rate_limit" => {
                            Self::OwnMetadata
                        }
                        _ => Self::Harmless,
                    }
                }
                "http.set_filter_state.v3.Config" if only_separates_clients(&packed.value) => {
                    Self::Harmless
                }
                "network.kafka_broker.v3.KafkaBroker"
                | "http.grpc_stats.v3.FilterConfig"
                | "http.compressor.v3.Compressor"
                | "http.router.v3.Router" => Self::Harmless,
                _ => Self::Unknown,
            },
        )
    }
}

fn stored_input(state: FilterStateValue) -> Option<(String, CallInput)> {
    let filter_state_value::Key::ObjectKey(key) = state.key? else {
        return None;
    };
    let filter_state_value::Value::FormatString(value) = state.value? else {
        return None;
    };
    let Format::TextFormatSource(source) = value.format? else {
        return None;
    };

    match inline_text(&source)? {
        "%DOWNSTREAM_PEER_URI_SAN%" => Some((key, CallInput::Names)),
        "%REQUESTED_SERVER_NAME%" => Some((key, CallInput::ServerName)),
        _ => None,
    }
}

fn cluster_of(service: &GrpcService) -> &str {
    match &service.target_specifier {
        Some(TargetSpecifier::EnvoyGrpc(target)) => &target.cluster_name,
        _ => "",
    }
}

/// What a connection manager does to a path before any filter sees it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct PathSettings {
    pub(crate) normalizes: bool,
    pub(crate) merges_slashes: bool,
    pub(crate) on_escaped_slashes: PathWithEscapedSlashesAction,
}

pub(crate) struct HttpManager {
    pub(crate) stat_prefix: String,
    pub(crate) filters: Vec<FilterView>,
    pub(crate) rds_name: Option<String>,
    pub(crate) inline_routes: Option<RouteConfiguration>,
    pub(crate) paths: PathSettings,
    pub(crate) stream_idle_timeout: Option<String>,
    pub(crate) upgrades: Vec<UpgradeConfig>,
    pub(crate) ignored_upgrades: Vec<TextMatcher>,
    pub(crate) on_underscores: HeadersWithUnderscoresAction,
    /// It does not believe the client's `x-forwarded-proto`.
    pub(crate) replaces_scheme: bool,
}

impl HttpManager {
    fn read(manager: HttpConnectionManager, depth: usize) -> Option<HttpManager> {
        let paths = PathSettings {
            normalizes: manager.normalize_path.is_some_and(|it| it.value),
            merges_slashes: manager.merge_slashes,
            on_escaped_slashes: manager.path_with_escaped_slashes_action(),
        };
        let (rds_name, inline_routes) = match manager.route_specifier {
            Some(RouteSpecifier::Rds(rds)) => (Some(rds.route_config_name), None),
            Some(RouteSpecifier::RouteConfig(routes)) => (None, Some(routes)),
            _ => (None, None),
        };

        let mut filters = Vec::new();
        for it in manager.http_filters {
            let mut filter = match it.config_type {
                Some(ConfigType::TypedConfig(packed)) => {
                    FilterView::read(it.name, packed, depth + 1)?
                }
                _ => FilterView::without_config(&it.name, &it),
            };
            filter.is_disabled = it.disabled;
            filters.push(filter);
        }

        let http1 = manager.http_protocol_options.unwrap_or_default();
        let common = manager.common_http_protocol_options.unwrap_or_default();
        Some(HttpManager {
            stat_prefix: manager.stat_prefix,
            filters,
            rds_name,
            inline_routes,
            paths,
            stream_idle_timeout: manager.stream_idle_timeout.map(duration_text),
            upgrades: manager.upgrade_configs,
            ignored_upgrades: Vec::from_iter(
                http1.ignore_http_11_upgrade.iter().map(TextMatcher::read),
            ),
            on_underscores: common.headers_with_underscores_action(),
            replaces_scheme: manager.use_remote_address.is_some_and(|it| it.value)
                && manager.xff_num_trusted_hops == 0,
        })
    }
}

pub(crate) struct TcpFilter {
    pub(crate) stat_prefix: String,
    /// Each has its weight, which may be 0.
    pub(crate) clusters: Vec<(String, u32)>,
    /// The tags that their endpoints must have.
    pub(crate) subset: MetadataTags,
    pub(crate) idle_timeout: Option<String>,
    pub(crate) retries: u32,
}

impl TcpFilter {
    fn read(proxy: TcpProxy) -> TcpFilter {
        TcpFilter {
            stat_prefix: proxy.stat_prefix,
            clusters: match proxy.cluster_specifier {
                Some(ClusterSpecifier::Cluster(name)) => vec![(name, 1)],
                Some(ClusterSpecifier::WeightedClusters(all)) => {
                    Vec::from_iter(all.clusters.into_iter().map(|it| (it.name, it.weight)))
                }
                _ => Vec::new(),
            },
            subset: tags_in(&proxy.metadata_match, "envoy.lb").unwrap_or_default(),
            idle_timeout: proxy.idle_timeout.map(duration_text),
            retries: proxy
                .max_connect_attempts
                .map_or(0, |it| it.value.saturating_sub(1)),
        }
    }
}

pub(crate) struct RbacFilter {
    pub(crate) stat_prefix: String,
    /// It is `None` if the filter has only shadow rules.
    pub(crate) rules: Option<RbacRules>,
}

/// The filter that asks `ikada-dp` to evaluate OPA policies.
pub(crate) struct OpaFilter {
    pub(crate) allows_on_failure: bool,
    /// The status of a request if the evaluation fails. It is `None` if a policy sets it.
    pub(crate) default_failure_status: Option<u16>,
    pub(crate) reads_body: bool,
}

impl OpaFilter {
    /// It is `None` if the filter asks another service.
    fn read(filter: &ExtAuthz) -> Option<OpaFilter> {
        let Some(Services::GrpcService(service)) = &filter.services else {
            return None;
        };
        (cluster_of(service) == OPA_CLUSTER).then(|| OpaFilter {
            allows_on_failure: filter.failure_mode_allow,
            default_failure_status: filter.status_on_error.is_none().then_some(403),
            reads_body: filter.with_request_body.is_some(),
        })
    }
}

/// Injects faults. The shares of the requests are from 0 to 1.
pub(crate) struct FaultFilter {
    pub(crate) headers: Vec<HeaderMatcher>,
    pub(crate) delay: Option<String>,
    pub(crate) delayed_share: f64,
    pub(crate) abort_status: Option<u16>,
    pub(crate) aborted_share: f64,
}

impl FaultFilter {
    fn read(fault: HttpFault) -> FaultFilter {
        let delay = fault.delay.unwrap_or_default();
        let abort = fault.abort.unwrap_or_default();

        FaultFilter {
            headers: fault.headers,
            delay: match delay.fault_delay_secifier {
                Some(FaultDelaySecifier::FixedDelay(time)) => Some(duration_text(time)),
                _ => None,
            },
            delayed_share: share_of(delay.percentage),
            abort_status: match abort.error_type {
                Some(ErrorType::HttpStatus(status)) => u16::try_from(status).ok(),
                _ => None,
            },
            aborted_share: share_of(abort.percentage),
        }
    }
}

/// A filter that some calls skip.
pub(crate) struct ConditionalFilter {
    pub(crate) skipped_if: Vec<CallCondition>,
    pub(crate) filter: FilterView,
}

impl ConditionalFilter {
    fn read(wrapper: ExtensionWithMatcher, depth: usize) -> Option<ConditionalFilter> {
        let matcher = wrapper.xds_matcher.unwrap_or_default();
        let skipped_if = match &matcher.matcher_type {
            Some(MatcherType::MatcherList(list)) => {
                Vec::from_iter(list.matchers.iter().map(|entry| {
                    match entry.on_match.as_ref().and_then(|it| it.on_match.as_ref()) {
                        Some(OnMatch::Action(action)) if is_skip(&action.typed_config) => {
                            CallCondition::of_entry(entry)
                        }
                        _ => CallCondition::unknown(entry),
                    }
                }))
            }
            Some(_) => vec![CallCondition::unknown(&matcher)],
            None => Vec::new(),
        };

        let inner = wrapper.extension_config.unwrap_or_default();
        let packed = inner.typed_config.unwrap_or_default();
        Some(ConditionalFilter {
            skipped_if,
            filter: FilterView::read(inner.name, packed, depth + 1)?,
        })
    }
}

fn is_skip(action: &Option<Any>) -> bool {
    action.iter().any(|it| it.type_url.ends_with(".SkipFilter"))
}

pub(crate) struct GlobalRateLimit {
    /// The cluster of the rate limit service.
    pub(crate) cluster: String,
    pub(crate) denies_on_failure: bool,
    pub(crate) only_counts: bool,
}

impl GlobalRateLimit {
    fn read(limit: RateLimit) -> GlobalRateLimit {
        let service = limit.rate_limit_service.and_then(|it| it.grpc_service);
        GlobalRateLimit {
            cluster: service.as_ref().map_or("", cluster_of).to_owned(),
            denies_on_failure: limit.failure_mode_deny,
            only_counts: limit.filter_enforced.is_some(),
        }
    }
}
