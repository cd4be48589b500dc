//! MeshGlobalRateLimit: a proxy asks a rate limit service about each request. The limit travels in
//! the question, so the service has no configuration.

mod cluster;
mod descriptors;
pub(crate) mod gateway;

pub(crate) use cluster::add_clusters;

use super::{
    conf::{self, duration},
    rate_limit::answer,
};
use crate::{
    view::ProxyView,
    wire::{
        encode::pack,
        proto::u32v,
        resources::{ListenerItem, ProxyPart, ResourceSet, http_filter},
    },
};
use envoy_types::pb::envoy::{
    config::{
        core::v3::{
            ApiVersion, BackoffStrategy, GrpcService, RetryPolicy, RuntimeFractionalPercent,
            grpc_service, retry_policy,
        },
        ratelimit::v3::RateLimitServiceConfig,
    },
    extensions::{
        filters::http::ratelimit::v3::{RateLimit, rate_limit::XRateLimitHeadersRfcVersion},
        retry::priority::previous_priorities::v3::PreviousPrioritiesConfig,
    },
    r#type::v3::FractionalPercent,
};
use ikada_message::message;
use ikada_model::{
    GoDuration,
    kinds::mesh_global_rate_limit::{CLUSTER, Conf, FEATURE, Http, Mode, Server, Service},
};
use ikada_policy::{InboundKey, InboundRule, TypedMatch, budget};
use serde_json::Value;

const FILTER: &str = "envoy.filters.http.ratelimit";
/// Envoy's own 20 ms do not suffice for a first question, which waits for a TLS handshake.
const DEFAULT_TIMEOUT: GoDuration = GoDuration::from_millis(250);

/// The limits of one inbound, or of one listener of a gateway.
#[derive(Clone)]
struct Limited {
    http: Http,
    is_shadow: bool,
    backend: Service,
    server: Server,
    /// The service whose instances share the counters.
    service: String,
    /// Each port of a gateway has its own counters.
    port: Option<u32>,
    /// The listeners that this policy selects by their tags have counters of their own.
    policy: Option<String>,
    /// It tells the filters of one port apart.
    stage: u32,
}

impl Limited {
    fn new(conf: &Value, service: String, port: Option<u32>) -> Option<Limited> {
        let conf: Conf = conf::read(conf);
        let backend = conf.service();
        let has_limit = |http: &Http| {
            http.request_rate.is_some()
                || http
                    .ratelimit_on_request
                    .iter()
                    .flatten()
                    .any(|on| !on.limits.is_empty())
        };
        let http = conf
            .http
            .filter(|http| http.disabled != Some(true) && has_limit(http))?;
        Some(Limited {
            http,
            is_shadow: conf.mode == Some(Mode::Shadow),
            server: backend.server()?,
            backend,
            service,
            port,
            policy: None,
            stage: 0,
        })
    }

    fn of_inbound(proxy: &ProxyView<'_>, rules: &TypedMatch, key: &InboundKey) -> Option<Limited> {
        // The rate limit service would ask itself about each question.
        let rules = rules
            .inbound
            .get(key)
            .filter(|_| !proxy.context.metadata.has_feature(FEATURE))?;
        let networking = &proxy.dataplane.networking;
        budget::steps(networking.inbound.len() / 4);
        let inbound = networking.inbound.iter().find(|inbound| {
            inbound.port == key.port && networking.inbound_address(inbound) == key.address
        })?;
        if !inbound
            .protocol()
            .is_some_and(|protocol| crate::wire::resources::Protocol::parse(protocol).is_http())
        {
            return None;
        }
        let workload = || {
            proxy
                .dataplane
                .identities(&proxy.context.dataplane.labels)
                .pop_first()
        };
        let service = inbound
            .service()
            .map(str::to_owned)
            .or_else(workload)
            .unwrap_or_else(|| proxy.dataplane.identifying_service());
        Limited::new(&*InboundRule::all_traffic(rules)?, service, None)
    }

    /// Each limited service has its own order of the instances of Ikada's rate limit service.
    fn cluster(&self) -> String {
        match &self.server {
            Server::Mesh(name) => format!("{CLUSTER}:{name}:{}", self.service),
            Server::External { host, port, tls } => format!(
                "{CLUSTER}:{}:{host}:{port}",
                if *tls { "https" } else { "http" }
            ),
        }
    }

    fn filter(&self, mesh: &str) -> RateLimit {
        let timeout = duration(
            self.backend
                .timeout
                .filter(|timeout| timeout.nanos() >= 1_000_000)
                .or(Some(DEFAULT_TIMEOUT)),
        );
        // A question that finds its instance gone goes to the next one, before a health check has
        // noticed.
        let next = retry_policy::retry_priority::ConfigType::TypedConfig(pack(&message!(
            PreviousPrioritiesConfig {
                update_frequency: 1,
            }
        )));
        let retries = message!(RetryPolicy {
            retry_on: "reset,connect-failure,refused-stream,unavailable".to_owned(),
            num_retries: u32v(1),
            retry_back_off: Some(message!(BackoffStrategy {
                base_interval: duration(Some(GoDuration::from_millis(1))),
                max_interval: timeout,
            })),
            retry_priority: Some(message!(retry_policy::RetryPriority {
                name: "envoy.retry_priorities.previous_priorities".to_owned(),
                config_type: Some(next),
            })),
        });
        let authority = match &self.server {
            Server::Mesh(name) => name.clone(),
            Server::External { host, port, .. } => ikada_model::url::join_host_port(host, port),
        };
        let envoy = message!(grpc_service::EnvoyGrpc {
            cluster_name: self.cluster(),
            authority,
        });
        let service = message!(GrpcService {
            target_specifier: Some(grpc_service::TargetSpecifier::EnvoyGrpc(envoy)),
            retry_policy: Some(retries),
        });
        let (status, headers) = answer(self.http.on_rate_limit.as_ref());
        let never = message!(RuntimeFractionalPercent {
            default_value: Some(FractionalPercent::default()),
            runtime_key: "global_rate_limit_shadow".to_owned(),
        });
        let shows_limits = self.http.rate_limit_headers == Some(true) && !self.is_shadow;
        message!(RateLimit {
            domain: mesh.to_owned(),
            timeout,
            failure_mode_deny: self.backend.limit_on_service_fail == Some(true) && !self.is_shadow,
            rate_limit_service: Some(message!(RateLimitServiceConfig {
                grpc_service: Some(service),
                transport_api_version: ApiVersion::V3 as i32,
            })),
            enable_x_ratelimit_headers: if shows_limits {
                XRateLimitHeadersRfcVersion::DraftVersion03 as i32
            } else {
                0
            },
            rate_limited_status: status.filter(|status| status.code >= 400),
            response_headers_to_add: if self.is_shadow { Vec::new() } else { headers },
            filter_enforced: self.is_shadow.then_some(never),
        })
    }

    #[expect(deprecated, reason = "the successors of `rate_limits` have no stages")]
    fn apply(&self, mesh: &str, item: &mut ListenerItem) {
        add_filters(item, [self], [self.filter(mesh)]);
        for hcm in item.chains.iter_mut().flat_map(|chain| chain.hcms_mut()) {
            hcm.routes
                .virtual_hosts
                .iter_mut()
                .for_each(|host| host.rate_limits = descriptors::all(self));
        }
    }
}

/// The filters come after permissions and local limits, so what those deny is not counted. An OPA
/// policy comes after them.
fn add_filters<'l>(
    item: &mut ListenerItem,
    limits: impl IntoIterator<Item = &'l Limited>,
    filters: impl IntoIterator<Item = RateLimit>,
) {
    let mut added = Vec::from_iter(descriptors::overrides(limits));
    added.extend(filters.into_iter().map(|one| http_filter(FILTER, &one)));
    for hcm in item.chains.iter_mut().flat_map(|chain| chain.hcms_mut()) {
        added.iter().for_each(crate::budget::copy_packed);
        let filters = &mut hcm.manager.http_filters;
        let router = filters.len().saturating_sub(1);
        filters.splice(router..router, added.iter().cloned());
    }
}

/// Edits the listeners of inbounds.
pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    for item in set.listeners.values_mut() {
        if let ProxyPart::Inbound(key, _) = &item.part
            && let Some(limited) = Limited::of_inbound(proxy, rules, key)
        {
            limited.apply(proxy.mesh_name, item);
        }
    }
}
