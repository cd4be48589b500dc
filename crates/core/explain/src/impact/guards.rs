//! Finds the places in a proxy's configuration that decide who may call what.

use super::formula::{Formula, IndexedFormula, Input};
use crate::{
    path::{Normalized, normalized},
    reader::{
        ChainView, FilterConfig, FilterView, ListenerView, PathSettings, ProxyConfig, forwards,
    },
    zone::listeners,
};
use envoy_types::pb::envoy::config::listener::v3::FilterChainMatch;
use ikada_envoy::{Generated, type_urls};
use ikada_model::kinds::mesh_global_rate_limit;
use std::collections::{BTreeMap, BTreeSet};

/// The filters that Ikada generates, by the last part of their names. None of them but `rbac`
/// decides about permissions.
const OWN_FILTERS: [&str; 14] = [
    "http_connection_manager",
    "tcp_proxy",
    "router",
    "fault",
    "local_ratelimit",
    "LocalRateLimit",
    "grpc_stats",
    "kafka_broker",
    "set_filter_state",
    "dynamic_forward_proxy",
    "sni_dynamic_forward_proxy",
    "direct_response",
    "gzip-compress",
    "rbac",
];

/// One path for each way in which normalization stops a request, whoever sends it.
pub(super) const ODD_PATHS: [&str; 2] = ["/a%2Fb", "/a%00"];

/// The requests that a filter chain allows.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Access {
    pub(super) allows: Formula,
    /// The settings that change a path before the formula sees it.
    normalization: PathSettings,
}

impl Access {
    pub(super) fn of(chain: &ChainView) -> Access {
        Access {
            allows: Formula::of(chain),
            normalization: path_settings(chain),
        }
    }
}

/// An [`Access`] that is asked about many clients.
struct IndexedAccess<'g> {
    allows: IndexedFormula<'g>,
    normalization: PathSettings,
}

impl<'g> IndexedAccess<'g> {
    fn new(access: &'g Access) -> Self {
        IndexedAccess {
            allows: IndexedFormula::new(&access.allows),
            normalization: access.normalization,
        }
    }

    fn of_client(&self, names: &[String], server_name: Option<&str>) -> Access {
        let joined = names.join(",");
        let allows = self.allows.given(names, &|test| match test.input {
            Input::Name => crate::matchers::any(names.iter().map(|name| test.holds_for(name))),
            Input::Names => test.holds_for(&joined),
            Input::ServerName => test.holds_for(server_name?),
            Input::Header(_) | Input::Other => None,
        });
        let mut reads_paths = false;
        allows.visit(&mut |tests| {
            reads_paths |= tests
                .iter()
                .any(|test| matches!(&test.input, Input::Header(name) if name == ":path"))
        });
        Access {
            allows,
            normalization: if reads_paths {
                self.normalization
            } else {
                PathSettings::default()
            },
        }
    }
}

/// What an inbound, or an egress for one external service, does with clients.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Guard {
    pub(super) with_certificate: Option<Access>,
    pub(super) without: Option<Access>,
    server_name: Option<String>,
    /// Whether each of [`ODD_PATHS`] gets as far as the permissions.
    pub(super) passes: [bool; 2],
}

fn path_settings(chain: &ChainView) -> PathSettings {
    chain.manager().map(|it| it.paths).unwrap_or_default()
}

fn passes(chain: &ChainView) -> [bool; 2] {
    ODD_PATHS.map(|path| matches!(normalized(path_settings(chain), path), Normalized::Path(_)))
}

impl Guard {
    pub(super) fn of_inbound(listener: &ListenerView) -> Guard {
        let tls = listener.tls_chain();
        let plain = listener.plain_chain();
        Guard {
            with_certificate: tls.map(Access::of),
            without: plain.map(Access::of),
            server_name: None,
            passes: tls.or(plain).map_or([true; 2], passes),
        }
    }

    /// The guards of the external services that a listener serves, by TLS server name, each with
    /// the name of its service.
    pub(super) fn of_egress(listener: &ListenerView) -> BTreeMap<&str, (&str, Guard)> {
        let chains = listener.chains.iter().filter(|chain| chain.tls.is_some());
        let guards = chains.filter_map(|chain| {
            let name = chain.server_name()?;
            let service = match chain.filters.last().map(|filter| &filter.config) {
                Some(FilterConfig::Http(manager)) => manager.stat_prefix.as_str(),
                Some(FilterConfig::Tcp(proxy)) => &proxy.stat_prefix,
                _ => name,
            };
            let guard = Guard {
                with_certificate: Some(Access::of(chain)),
                without: None,
                server_name: Some(name.to_owned()),
                passes: passes(chain),
            };
            Some((name, (service, guard)))
        });
        guards.collect()
    }
}

/// A guard that is asked about many clients.
pub(super) struct IndexedGuard<'g> {
    pub(super) guard: &'g Guard,
    with_certificate: Option<IndexedAccess<'g>>,
    without: Option<IndexedAccess<'g>>,
}

impl<'g> IndexedGuard<'g> {
    pub(super) fn new(guard: &'g Guard) -> Self {
        IndexedGuard {
            guard,
            with_certificate: guard.with_certificate.as_ref().map(IndexedAccess::new),
            without: guard.without.as_ref().map(IndexedAccess::new),
        }
    }

    /// The requests that a client with these names in its certificate may send.
    pub(super) fn access(&self, names: &[String]) -> Access {
        match self
            .with_certificate
            .as_ref()
            .filter(|_| !names.is_empty())
            .or(self.without.as_ref())
        {
            Some(access) => access.of_client(names, self.guard.server_name.as_deref()),
            None => Access {
                allows: Formula::Known(false),
                normalization: PathSettings::default(),
            },
        }
    }
}

fn is_own(filter: &FilterView) -> bool {
    let name = match &filter.config {
        FilterConfig::Opa(_) | FilterConfig::OwnMetadata => return true,
        // A global rate limit that denies requests while its service fails is foreign too.
        FilterConfig::GlobalRateLimit(limit) => {
            return limit.cluster.starts_with(mesh_global_rate_limit::CLUSTER)
                && !limit.denies_on_failure;
        }
        FilterConfig::Conditional(conditional) => &conditional.filter.name,
        _ => &filter.name,
    };
    OWN_FILTERS.contains(&name.rsplit('.').next().unwrap_or_default())
}

/// The filters of a listener that only a patch adds, such as Lua. Any of them may allow or deny a
/// call.
pub(super) fn foreign_filters(listener: &ListenerView) -> Vec<&FilterView> {
    let all = listener.chains.iter().flat_map(ChainView::all_filters);
    all.filter(|filter| !is_own(filter)).collect()
}

/// Whether a client has endpoints for an ExternalService. It has none if it calls the service
/// itself and no TrafficPermission allows that. The result is `None` if the client does not call
/// the service.
pub(super) fn reaches(resources: &[Generated], service: &str) -> Option<bool> {
    let named = resources
        .iter()
        .filter(|it| service_of(&it.name) == service);
    let config = ProxyConfig::new(named.clone().cloned().collect());

    named
        .filter(|it| config.cluster(&it.name).is_ok())
        .map(|it| config.endpoints(&it.name).is_ok_and(|all| !all.is_empty()))
        .max()
}

/// The name of a cluster without the hash of its subset.
pub(super) fn service_of(cluster: &str) -> &str {
    cluster
        .rsplit_once('-')
        .filter(|(_, hash)| hash.len() == 16 && hash.bytes().all(|b| b.is_ascii_hexdigit()))
        .map_or(cluster, |(name, _)| name)
}

pub(crate) fn is_passthrough(name: &str) -> bool {
    name.starts_with("outbound:passthrough") || name.contains("passthrough_outbound")
}

/// Which calls to the outside a transparent proxy passes on.
pub(crate) enum PassthroughReach {
    Nothing,
    Some,
    Everything,
}

impl PassthroughReach {
    pub(crate) fn of(resources: &[Generated]) -> PassthroughReach {
        let listeners = passthrough_listeners(resources);
        let mut chains = listeners.iter().flat_map(ListenerView::all_chains);

        if chains.any(|it| it.matcher == FilterChainMatch::default() && passes_tcp(it, resources)) {
            PassthroughReach::Everything
        } else if passed_through(resources).is_empty() {
            PassthroughReach::Nothing
        } else {
            PassthroughReach::Some
        }
    }
}

fn passthrough_listeners(resources: &[Generated]) -> Vec<ListenerView> {
    let passthrough = listeners(resources).filter(|listener| is_passthrough(&listener.name));
    passthrough.filter_map(ListenerView::read).collect()
}

/// Whether a chain hands its connections to a cluster that exists.
fn passes_tcp(chain: &ChainView, resources: &[Generated]) -> bool {
    let mut clusters = chain.tcp_proxy().into_iter().flat_map(|it| &it.clusters);
    clusters.any(|(name, _)| {
        let mut all = resources.iter();
        all.any(|it| it.type_url == type_urls::CLUSTER && *it.name == **name)
    })
}

/// The addresses, ports and domains outside of the mesh that a transparent proxy passes calls to.
pub(super) fn passed_through(resources: &[Generated]) -> BTreeSet<String> {
    let passthrough = passthrough_listeners(resources);

    let mut open = BTreeSet::new();
    for chain in passthrough.iter().flat_map(ListenerView::all_chains) {
        if let Some(routes) = chain.manager().and_then(|it| it.inline_routes.as_ref()) {
            let hosts = routes.virtual_hosts.iter().filter(|host| forwards(host));
            open.extend(hosts.map(|host| format!("{:?} {:?}", chain.matcher, host.domains)));
        }
        if passes_tcp(chain, resources) {
            open.insert(format!("{:?}", chain.matcher));
        }
    }
    open
}
