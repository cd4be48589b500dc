//! MeshOPA and OPAPolicy: Envoy asks the evaluator in `ikada-dp` about each HTTP request that comes
//! in.
//!
//! The filter depends only on `authConfig`. The modules travel in the dynamic configuration, so
//! that a change of them drains no connection.

use super::{Added, conf, gateway::Listening, legacy::Legacy};
use crate::{
    memo::{ByPtr, Remembered, reach::Read},
    parts::dynamic_config::Body,
    view::{MeshView, ProxyView},
    wire::{
        hcm::static_cluster,
        naming::socket_path,
        proto::{boolv, duration, pipe, seconds},
        resources::{HttpVersion, ListenerItem, ProxyPart, ROUTER, ResourceSet, http_filter},
    },
};
use envoy_types::pb::envoy::{
    config::core::v3::{
        ApiVersion, GrpcService,
        grpc_service::{EnvoyGrpc, TargetSpecifier},
    },
    extensions::filters::http::ext_authz::v3::{BufferSettings, ExtAuthz, ext_authz::Services},
    r#type::v3::HttpStatus,
};
use ikada_model::{
    Kind, Resource, hidden,
    kinds::{
        mesh_opa::{Conf, Document, FEATURE, Item, MAX_BODY_BYTES, PATH, SOCKET, is_known_status},
        opa_policy::OpaPolicy,
    },
};
use ikada_policy::{TypedMatch, budget, legacy::for_proxy};
use std::sync::Arc;

/// The cluster that leads to the evaluator.
pub const CLUSTER: &str = "ikada_opa";
const FILTER: &str = "envoy.filters.http.ext_authz";
/// The default of `timeout`. It leaves a new `ikada-dp` the time to compile.
const TIMEOUT_SECONDS: i64 = 2;

pub(super) const LEGACY: Legacy = Legacy::of(Kind::OPAPolicy);

/// The policies of a proxy, and what they say together.
struct Applied<'a> {
    kind: Kind,
    conf: Conf,
    legacy: Option<&'a Arc<Resource>>,
}

/// A MeshOPA replaces the OPAPolicy, unless it only observes. A trial must not switch off what is
/// enforced.
fn applied<'a>(proxy: &ProxyView<'a>, rules: &TypedMatch) -> Option<Applied<'a>> {
    let own = (!rules.policies.is_empty()).then(|| {
        rules
            .single
            .as_ref()
            .map(|rule| conf::read::<Conf>(&rule.conf))
            .unwrap_or_default()
    });
    let legacy = for_proxy(
        proxy.world.list_in(Kind::OPAPolicy, proxy.mesh_name),
        proxy.dataplane,
    );
    let Some(legacy) = legacy.filter(|_| !own.as_ref().is_some_and(Conf::enforces)) else {
        let has_effect = |conf: &Conf| conf.enforces() || conf.items().iter().any(Item::decides);
        return own.filter(has_effect).map(|conf| Applied {
            kind: Kind::MeshOPA,
            conf,
            legacy: None,
        });
    };
    budget::bytes(2 * legacy.spec.text().len());
    // One that cannot be read has no modules, and so denies everything.
    let mut conf = legacy
        .view::<OpaPolicy>()
        .map(|policy| policy.conf.successor())
        .unwrap_or_default();
    let observers = own
        .and_then(|own| own.append_policies)
        .into_iter()
        .flatten()
        .map(|item| Item {
            shadow: Some(true),
            ..item
        });
    if let Some(items) = conf
        .append_policies
        .as_mut()
        .filter(|items| !items.is_empty())
    {
        items.extend(observers);
    }
    Some(Applied {
        kind: Kind::OPAPolicy,
        conf,
        legacy: Some(legacy),
    })
}

/// Without an evaluator nobody answers. The proxy then denies every request, whatever
/// `onAgentFailure` says.
fn filter(proxy: &ProxyView<'_>, conf: &Conf) -> Option<ExtAuthz> {
    let has_evaluator = proxy.context.metadata.has_feature(FEATURE);
    let auth = conf.auth_config.clone().unwrap_or_default();
    let body = auth.request_body.clone().unwrap_or_default();
    let target = EnvoyGrpc {
        cluster_name: CLUSTER.to_owned(),
        ..Default::default()
    };
    let timeout =
        duration(auth.timeout.filter(|timeout| timeout.nanos() > 0)).or(seconds(TIMEOUT_SECONDS));
    (has_evaluator || conf.enforces()).then(|| ExtAuthz {
        services: Some(Services::GrpcService(GrpcService {
            target_specifier: Some(TargetSpecifier::EnvoyGrpc(target)),
            timeout,
            ..Default::default()
        })),
        transport_api_version: ApiVersion::V3 as i32,
        failure_mode_allow: has_evaluator && (auth.fails_open() || !conf.enforces()),
        status_on_error: auth
            .status_on_error
            .filter(|status| is_known_status(*status))
            .map(|status| HttpStatus {
                code: status as i32,
            }),
        with_request_body: body
            .max_size
            .filter(|size| *size > 0)
            .map(|size| BufferSettings {
                max_request_bytes: size.min(MAX_BODY_BYTES),
                allow_partial_message: true,
                pack_as_bytes: body.send_raw_body == Some(true),
            }),
        ..Default::default()
    })
}

/// The filter comes last, so that permissions and rate limits protect the evaluator.
fn guard<'i>(
    proxy: &ProxyView<'_>,
    rules: &TypedMatch,
    items: impl Iterator<Item = &'i mut ListenerItem>,
) {
    let mut managers = items
        .flat_map(|item| &mut item.chains)
        .flat_map(|chain| chain.hcms_mut())
        .map(|hcm| &mut hcm.manager)
        .peekable();
    let Some(Applied { conf, .. }) = managers.peek().and_then(|_| applied(proxy, rules)) else {
        return;
    };
    let Some(filter) = filter(proxy, &conf).map(|filter| http_filter(FILTER, &filter)) else {
        return;
    };
    for manager in managers {
        let at = manager
            .http_filters
            .iter()
            .position(|filter| filter.name == ROUTER)
            .unwrap_or(manager.http_filters.len());
        manager.http_filters.insert(at, filter.clone());
        // Otherwise `/public/../admin` would pass a rule about the first segment.
        if conf.enforces() {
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
    let Some(Applied { kind, conf, legacy }) =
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
        conf.secrets()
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
                kind,
                conf,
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
    /// The kind and the conf follow from them.
    policies: Vec<ByPtr<Resource>>,
    kind: Kind,
    conf: Conf,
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
    let mut document = Document::of(key.kind, &key.conf, |name| {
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
