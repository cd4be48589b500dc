//! MeshOPA and OPAPolicy: Envoy asks the evaluator in `ikada-dp` about each HTTP request that comes
//! in.
//!
//! The filter depends only on `authConfig`. The modules travel in the dynamic configuration, so
//! that a change of them drains no connection.

use super::by_client::{remember, state_value};
use super::{Added, conf, gateway::Listening, legacy::Legacy};
use crate::{
    memo::{ByPtr, Remembered, reach::Read},
    parts::dynamic_config::Body,
    view::{MeshView, ProxyView},
    wire::{
        hcm::static_cluster,
        naming::socket_path,
        proto::{boolv, duration, pipe, transport_socket},
        resources::{
            Chain, HttpVersion, ListenerItem, ProxyPart, ROUTER, ResourceSet, TLS, http_filter,
        },
    },
};
use envoy_types::pb::envoy::{
    config::core::v3::{
        ApiVersion, GrpcService, HeaderValue,
        grpc_service::{EnvoyGrpc, TargetSpecifier},
        transport_socket::ConfigType,
    },
    extensions::filters::http::ext_authz::v3::{BufferSettings, ExtAuthz, ext_authz::Services},
    extensions::transport_sockets::tls::v3::{
        DownstreamTlsContext, downstream_tls_context::SessionTicketKeysType,
    },
    r#type::v3::HttpStatus,
};
use ikada_message::message;
use ikada_model::{
    Kind, Resource, hidden,
    kinds::mesh_opa::{
        Conf, DEFAULT_TIMEOUT, FEATURE, MAX_BODY_BYTES, MAX_BODY_HEADER, PATH, Policies, SOCKET,
        VERIFIED_HEADER, is_known_status,
    },
};
use ikada_policy::{PolicySpec, TypedMatch, budget, legacy::for_proxy};
use prost::Message;
use std::sync::Arc;

/// The filter state that says whether the client's certificate is verified.
const VERIFIED_KEY: &str = "ikada.peer_certificate_valid";
/// The cluster that leads to the evaluator.
pub const CLUSTER: &str = "ikada_opa";
const FILTER: &str = "envoy.filters.http.ext_authz";

pub(super) const LEGACY: Legacy = Legacy::of(Kind::OPAPolicy);

/// The policies of a proxy, and what they say together.
struct Applied<'a> {
    combined: Policies,
    legacy: Option<&'a Arc<Resource>>,
}

fn conf_of(policy: &Resource) -> Conf {
    let given = policy
        .view::<PolicySpec>()
        .and_then(|spec| spec.default.as_deref());
    given.map(conf::read::<Conf>).unwrap_or_default()
}

/// The merged conf of the rules is not used, because it does not say which policy a module is from.
fn applied<'a>(proxy: &ProxyView<'a>, rules: &TypedMatch) -> Option<Applied<'a>> {
    let legacy: Option<&'a Arc<Resource>> = for_proxy(
        proxy.world.list_in(Kind::OPAPolicy, proxy.mesh_name),
        proxy.dataplane,
    );
    budget::bytes(legacy.map_or(0, |legacy| 2 * legacy.spec.text().len()));
    let policies = rules
        .policies
        .iter()
        .map(|policy| (&**policy, conf_of(policy)));
    let combined = Policies::new(policies.collect(), legacy.map(|legacy| &**legacy));
    combined
        .has_effect()
        .then_some(Applied { combined, legacy })
}

/// Without an evaluator nobody answers. The proxy then denies every request, whatever
/// `onAgentFailure` says.
fn filter(proxy: &ProxyView<'_>, combined: &Policies) -> Option<ExtAuthz> {
    let has_evaluator = proxy.context.metadata.has_feature(FEATURE);
    let auth = combined.auth_config();
    let body = auth.request_body.clone().unwrap_or_default();
    let max_body = body
        .max_size
        .filter(|size| *size > 0)
        .map(|size| size.min(MAX_BODY_BYTES));
    let max_body_header = max_body.map(|size| {
        message!(HeaderValue {
            key: MAX_BODY_HEADER.to_owned(),
            value: size.to_string(),
        })
    });
    let target = message!(EnvoyGrpc {
        cluster_name: CLUSTER.to_owned(),
    });
    let timeout = duration(
        auth.timeout
            .filter(|timeout| timeout.nanos() > 0)
            .or(Some(DEFAULT_TIMEOUT)),
    );
    (has_evaluator || combined.enforces()).then(|| {
        message!(ExtAuthz {
            services: Some(Services::GrpcService(message!(GrpcService {
                target_specifier: Some(TargetSpecifier::EnvoyGrpc(target)),
                timeout,
                initial_metadata: max_body_header.into_iter().collect(),
            }))),
            transport_api_version: ApiVersion::V3 as i32,
            failure_mode_allow: has_evaluator && (auth.fails_open() || !combined.enforces()),
            status_on_error: auth
                .status_on_error
                .filter(|status| is_known_status(*status))
                .map(|status| message!(HttpStatus {
                    code: status as i32,
                })),
            with_request_body: max_body.map(|size| message!(BufferSettings {
                max_request_bytes: size,
                allow_partial_message: true,
                pack_as_bytes: body.send_raw_body == Some(true),
            })),
        })
    })
}

/// Returns the metadata that says whether a client's certificate is verified, if the chain accepts
/// one that is not. Envoy passes the name in any certificate as the principal.
fn report_verification(chain: &mut Chain) -> Option<HeaderValue> {
    let ConfigType::TypedConfig(config) = chain.transport_socket.as_ref()?.config_type.as_ref()?
    else {
        return None;
    };
    let mut tls = DownstreamTlsContext::decode(&config.value[..]).ok()?;
    let asks_for_certificate = tls
        .common_tls_context
        .as_ref()?
        .validation_context_type
        .is_some();
    if !asks_for_certificate || tls.require_client_certificate.is_some_and(|it| it.value) {
        return None;
    }

    // Envoy does not know whether the certificate of a resumed session was verified.
    tls.disable_stateful_session_resumption = true;
    tls.session_ticket_keys_type = Some(SessionTicketKeysType::DisableStatelessSessionResumption(
        true,
    ));
    chain.transport_socket = Some(transport_socket(TLS, &tls));

    // CEL in the metadata itself aborts Envoy, which parses that on a worker thread.
    let is_verified = "%CEL(connection.peer_certificate_valid)%";
    remember(chain, &[state_value(VERIFIED_KEY, is_verified)]);
    Some(message!(HeaderValue {
        key: VERIFIED_HEADER.to_owned(),
        // The prefix keeps Envoy from leaving out an empty value.
        value: format!("is-%FILTER_STATE({VERIFIED_KEY}:PLAIN)%"),
    }))
}

fn with_metadata(mut filter: ExtAuthz, header: HeaderValue) -> ExtAuthz {
    if let Some(Services::GrpcService(service)) = &mut filter.services {
        service.initial_metadata.push(header);
    }
    filter
}

/// The filter comes last, so that permissions and rate limits protect the evaluator.
fn guard<'i>(
    proxy: &ProxyView<'_>,
    rules: &TypedMatch,
    items: impl Iterator<Item = &'i mut ListenerItem>,
) {
    let mut chains = items
        .flat_map(|item| &mut item.chains)
        .filter_map(|chain| {
            let is_http = chain.hcms_mut().next().is_some();
            is_http.then_some(chain)
        })
        .peekable();
    let Some(Applied { combined, .. }) = chains.peek().and_then(|_| applied(proxy, rules)) else {
        return;
    };
    let Some(filter) = filter(proxy, &combined) else {
        return;
    };
    let reads_body = filter.with_request_body.is_some();
    let usual = http_filter(FILTER, &filter);
    let managers = chains.flat_map(|chain| {
        let filter = match report_verification(chain) {
            Some(header) => http_filter(FILTER, &with_metadata(filter.clone(), header)),
            None => usual.clone(),
        };
        chain
            .hcms_mut()
            .map(move |hcm| (&mut hcm.manager, filter.clone()))
    });
    for (manager, filter) in managers {
        let at = manager
            .http_filters
            .iter()
            .position(|filter| filter.name == ROUTER)
            .unwrap_or(manager.http_filters.len());
        manager.http_filters.insert(at, filter);
        // A client that expects 100 holds back the body for which the filter waits.
        if reads_body {
            manager.proxy_100_continue = false;
        }
        // Otherwise `/public/../admin` would pass a rule about the first segment.
        if combined.enforces() {
            manager.normalize_path = boolv(true);
        }
    }
}

pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    // The questions to the rate limit service carry no credentials, and denying them would switch
    // off every limit.
    if proxy
        .context
        .metadata
        .has_feature(ikada_model::kinds::mesh_global_rate_limit::FEATURE)
    {
        return;
    }
    guard(
        proxy,
        rules,
        set.listeners
            .values_mut()
            .filter(|item| matches!(item.part, ProxyPart::Inbound(..)))
            .map(|item| &mut **item),
    );
}

pub(super) fn gateway(item: &mut ListenerItem, listening: &Listening<'_>) {
    guard(listening.proxy, listening.rules, std::iter::once(item));
}

/// Adds the way to the evaluator, and its modules.
pub(super) fn add(proxy: &ProxyView<'_>, to: &mut Added<'_>, rules: &TypedMatch) {
    let Some(Applied { combined, legacy }) =
        applied(proxy, rules).filter(|_| to.set.listeners_mention(CLUSTER))
    else {
        return;
    };
    let mut cluster = static_cluster(
        CLUSTER,
        pipe(&socket_path(&proxy.context.metadata.workdir, SOCKET)),
        ProxyPart::System,
    );
    cluster.speak(HttpVersion::Two);
    to.set.add_cluster(cluster);
    if proxy.context.metadata.has_feature(FEATURE) {
        combined
            .secrets()
            .for_each(|name| proxy.world.reader.read(Read::Secret(name.into())));
        let policies = rules
            .policies
            .iter()
            .chain(legacy)
            .cloned()
            .map(ByPtr)
            .collect();
        let text = proxy.derived(
            DocumentKey {
                policies,
                combined,
                is_redacted: proxy.context.secrets.redacted,
            },
            |_| true,
            document,
        );
        to.dynamic.add(
            PATH,
            Body {
                shared: Some(ByPtr(text)),
                own: String::new(),
            },
        );
    }
}

struct DocumentKey {
    /// `combined` follows from them.
    policies: Vec<ByPtr<Resource>>,
    combined: Policies,
    is_redacted: bool,
}

impl PartialEq for DocumentKey {
    fn eq(&self, other: &Self) -> bool {
        (&self.policies, self.is_redacted) == (&other.policies, other.is_redacted)
    }
}

impl Eq for DocumentKey {}

impl std::hash::Hash for DocumentKey {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (&self.policies, self.is_redacted).hash(state);
    }
}

impl Remembered for DocumentKey {
    type Value = Arc<str>;
    const NAME: &'static str = "opa_documents";
    /// The key holds the modules too, and does not hash them.
    fn weight(&self, text: &Arc<str>) -> usize {
        2 * text.len()
    }
}

fn document(mesh_view: &MeshView<'_>, key: &DocumentKey) -> Arc<str> {
    let mut document = key.combined.document(|name| {
        mesh_view
            .world
            .find(Kind::Secret, mesh_view.mesh_name, name)
            .map(|r| &**r)
    });
    budget::bytes(
        document
            .modules
            .iter()
            .map(|module| 3 * module.source().len())
            .sum(),
    );
    for secret in document
        .modules
        .iter_mut()
        .filter(|_| key.is_redacted)
        .filter_map(|module| module.secret.as_mut())
    {
        secret.inline_string = hidden::stand_in(&secret.inline_string);
    }
    serde_json::to_string(&document).unwrap_or_default().into()
}
