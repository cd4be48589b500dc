//! Policies as edits of the resources made so far, in the order of their kinds.
//!
//! Each kind is a row of [`POLICIES`], from which everything else follows: what is matched, which
//! rules proxies share, and what the planner looks at. A new one takes its module and its row.

mod access_log;
mod by_client;
pub(crate) mod circuit_breaker;
mod collector;
pub(crate) mod conf;
pub(crate) mod egress;
mod fault_injection;
pub(crate) mod gateway;
pub(crate) mod global_rate_limit;
mod health_check;
pub(crate) mod http_route;
pub(crate) mod legacy;
mod load_balancing;
pub(crate) mod matching;
mod metric;
mod opa;
pub(crate) mod outbound_rules;
mod passthrough;
pub(crate) mod proxy_patch;
mod rate_limit;
mod reporter;
mod retry;
pub(crate) mod route_options;
mod routed;
pub(crate) mod sections;
mod split;
pub(crate) mod tcp_route;
mod timeout;
pub(crate) mod tls;
mod trace;
pub(crate) mod traffic_permission;
pub(crate) mod zone_listener;

pub use access_log::SCRIPT as ROUTE_LOG_SCRIPT;
pub use opa::CLUSTER as OPA_CLUSTER;

use crate::{
    destination::Destination,
    parts::dynamic_config::DynamicConfig,
    policies::outbound_rules::{Effective, Lookup},
    view::{MeshView, ProxyView},
    wire::resources::{Chain, ClusterItem, ResourceSet},
};
use gateway::{OnGateways, Scope};
use http_route::service_of;
use ikada_model::{Kind, Kri, mesh::MeshBehaviour};
use ikada_policy::{InboundKey, Matched, TypedMatch, budget};
pub(crate) use rate_limit::request_counter;
pub(crate) use reporter::Reporter;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::borrow::Cow;
pub(crate) use timeout::{is_omissible_timeout, omit_default_http_timeouts};

/// A kind of policies, and what it does to a proxy.
pub struct Policy {
    /// The kind.
    pub kind: Kind,
    /// The legacy kind that it replaces, whose edits come first.
    predecessor: Option<&'static legacy::Legacy>,
    /// They close something. While one cannot be read, the proxies of its mesh keep what they have:
    /// it may close what others open.
    pub guards: bool,
    /// They have no effect in a mesh without mTLS.
    pub needs_mtls: bool,
    /// While there is one in a mesh, requests there say who sends them, whomever it selects:
    /// servers tell clients apart by it.
    pub marks_requests: bool,
    /// Edits what a proxy has beside its outbounds.
    own: Option<fn(&ProxyView<'_>, &mut ResourceSet, &TypedMatch)>,
    /// Adds what no other policy edits.
    adds: Option<fn(&ProxyView<'_>, &mut Added<'_>, &TypedMatch)>,
    /// What is made for a proxy says which one it is, see [`Reporter`].
    reports: bool,
    /// What `to` items do.
    outbound: OnOutbounds,
    /// What it does on the listener of a Dataplane that is a zone proxy.
    zone_listener: OnZoneListeners,
    /// What it does on a builtin gateway.
    gateway: OnGateways,
    /// JSON pointers to the fields of a conf that no listener depends on, if the kind edits both.
    cluster_fields: &'static [&'static str],
    /// The same for the fields that no cluster depends on.
    chain_fields: &'static [&'static str],
    /// Whether a conf has destinations told who the client is: what is made for them is not the
    /// same for all proxies.
    names_client: Option<fn(&Value) -> bool>,
}

/// What policies add to.
pub(crate) struct Added<'a> {
    pub(crate) set: &'a mut ResourceSet,
    /// What the sidecar reads.
    pub(crate) dynamic: &'a mut DynamicConfig,
}

/// What policies do to an outbound.
enum OnOutbounds {
    Nothing,
    /// They say where its traffic goes, see [`http_route::make`] and [`tcp_route::make`].
    Routes,
    /// They edit what was made for its destination.
    Edits {
        found: Lookup,
        chain: Option<fn(&mut Chain, &Outgoing<'_>)>,
        cluster: Option<fn(&mut ClusterItem, &Outgoing<'_>)>,
    },
}

/// What policies do to the listener of a Dataplane that is a zone proxy.
enum OnZoneListeners {
    Nothing,
    /// They edit its chains.
    Edits(fn(&ProxyView<'_>, &mut [Chain], &InboundKey, &TypedMatch)),
    /// They treat each chain as an inbound, with the rules that this function selects for it.
    AsInbounds(for<'m> fn(&'m TypedMatch, &InboundKey, &Chain) -> Option<Cow<'m, TypedMatch>>),
}

const fn policy(kind: Kind) -> Policy {
    Policy {
        kind,
        predecessor: None,
        guards: false,
        needs_mtls: false,
        marks_requests: false,
        own: None,
        adds: None,
        reports: false,
        outbound: OnOutbounds::Nothing,
        zone_listener: OnZoneListeners::Nothing,
        gateway: OnGateways::NOTHING,
        cluster_fields: &[],
        chain_fields: &[],
        names_client: None,
    }
}

/// Kinds that a generation applies, in the order of their edits. Others are not looked at.
pub const POLICIES: &[Policy] = &[
    Policy {
        guards: true,
        needs_mtls: true,
        own: Some(tls::own),
        ..policy(Kind::MeshTLS)
    },
    Policy {
        outbound: load_balancing::OUTBOUND,
        gateway: OnGateways::NOTHING
            .routes(load_balancing::gateway_routes)
            .backends(Scope::Port),
        ..policy(Kind::MeshLoadBalancingStrategy)
    },
    Policy {
        guards: true,
        own: Some(passthrough::own),
        ..policy(Kind::MeshPassthrough)
    },
    Policy {
        outbound: OnOutbounds::Routes,
        predecessor: Some(&legacy::route::LEGACY),
        ..policy(Kind::MeshHTTPRoute)
    },
    Policy {
        outbound: OnOutbounds::Routes,
        ..policy(Kind::MeshTCPRoute)
    },
    Policy {
        own: Some(access_log::own),
        adds: Some(access_log::clusters),
        reports: true,
        outbound: access_log::OUTBOUND,
        zone_listener: OnZoneListeners::Edits(access_log::zone_listener),
        gateway: OnGateways::listener(access_log::gateway),
        predecessor: Some(&legacy::log::LEGACY),
        ..policy(Kind::MeshAccessLog)
    },
    Policy {
        own: Some(trace::own),
        adds: Some(trace::clusters),
        reports: true,
        outbound: trace::OUTBOUND,
        zone_listener: OnZoneListeners::Edits(trace::zone_listener),
        gateway: OnGateways::listener(trace::gateway),
        predecessor: Some(&legacy::trace::LEGACY),
        ..policy(Kind::MeshTrace)
    },
    Policy {
        marks_requests: true,
        own: Some(fault_injection::own),
        zone_listener: OnZoneListeners::AsInbounds(zone_listener::rules_if_terminated),
        gateway: OnGateways::listener(fault_injection::gateway),
        predecessor: Some(&legacy::fault_injection::LEGACY),
        ..policy(Kind::MeshFaultInjection)
    },
    Policy {
        own: Some(rate_limit::own),
        zone_listener: OnZoneListeners::AsInbounds(zone_listener::of_chain),
        gateway: OnGateways::listener(rate_limit::gateway).routes(rate_limit::gateway_routes),
        predecessor: Some(&legacy::rate_limit::LEGACY),
        ..policy(Kind::MeshRateLimit)
    },
    Policy {
        own: Some(global_rate_limit::own),
        gateway: OnGateways::listener(global_rate_limit::gateway::edit_listener),
        ..policy(Kind::MeshGlobalRateLimit)
    },
    Policy {
        own: Some(timeout::own),
        outbound: timeout::OUTBOUND,
        cluster_fields: timeout::CLUSTER_FIELDS,
        chain_fields: timeout::CHAIN_FIELDS,
        zone_listener: OnZoneListeners::AsInbounds(zone_listener::of_chain),
        gateway: OnGateways::listener(timeout::gateway)
            .routes(timeout::gateway_routes)
            .backends(Scope::PortOrProxy),
        predecessor: Some(&legacy::timeout::LEGACY),
        ..policy(Kind::MeshTimeout)
    },
    Policy {
        guards: true,
        needs_mtls: true,
        own: Some(traffic_permission::own),
        zone_listener: OnZoneListeners::AsInbounds(zone_listener::if_terminated),
        predecessor: Some(&legacy::traffic_permission::LEGACY),
        ..policy(Kind::MeshTrafficPermission)
    },
    Policy {
        guards: true,
        own: Some(opa::own),
        adds: Some(opa::add),
        gateway: OnGateways::listener(opa::gateway),
        predecessor: Some(&opa::LEGACY),
        ..policy(Kind::MeshOPA)
    },
    Policy {
        outbound: health_check::OUTBOUND,
        names_client: Some(health_check::names_client),
        gateway: OnGateways::NOTHING.backends(Scope::HostOrProxy),
        predecessor: Some(&legacy::health_check::LEGACY),
        ..policy(Kind::MeshHealthCheck)
    },
    Policy {
        own: Some(circuit_breaker::own),
        outbound: circuit_breaker::OUTBOUND,
        gateway: OnGateways::NOTHING.backends(Scope::PortOrProxy),
        predecessor: Some(&legacy::circuit_breaker::LEGACY),
        ..policy(Kind::MeshCircuitBreaker)
    },
    Policy {
        outbound: retry::OUTBOUND,
        gateway: OnGateways::listener(retry::gateway).routes(retry::gateway_routes),
        predecessor: Some(&legacy::retry::LEGACY),
        ..policy(Kind::MeshRetry)
    },
    Policy {
        adds: Some(metric::add),
        ..policy(Kind::MeshMetric)
    },
    // Has the last word, see `proxy_patch::patch`.
    Policy {
        predecessor: Some(&proxy_patch::template::LEGACY),
        ..policy(Kind::MeshProxyPatch)
    },
];

impl Policy {
    /// The row of a kind; `None` for all that is no policy, or has no effect yet.
    pub fn of(kind: Kind) -> Option<&'static Policy> {
        POLICIES.iter().find(|p| p.kind == kind)
    }
    /// Its rules for inbounds are enforced.
    pub(crate) fn edits_own(&self) -> bool {
        self.own.is_some()
    }
    /// What it says of any destination adds something to a proxy, also to one that does not reach
    /// the destination.
    pub fn adds(&self) -> bool {
        self.adds.is_some()
    }
    /// What is made for a proxy is for it alone.
    pub(crate) fn reports(&self) -> bool {
        self.reports
    }
    /// Some of its confs tell destinations who the client is.
    pub(crate) fn may_name_client(&self) -> bool {
        self.names_client.is_some()
    }
    /// This conf tells a destination who the client is.
    pub(crate) fn names_client(&self, conf: &Value) -> bool {
        self.names_client.is_some_and(|names| names(conf))
    }
    /// Its `to` items have an effect.
    pub(crate) fn edits_outbounds(&self) -> bool {
        !matches!(self.outbound, OnOutbounds::Nothing)
    }
    /// On a sidecar, its `to` items change outbounds and nothing else.
    pub fn is_to_only_for_outbounds(&self) -> bool {
        self.edits_outbounds() && !self.adds()
    }

    /// Its `to` items say where traffic goes.
    pub(crate) fn routes(&self) -> bool {
        matches!(self.outbound, OnOutbounds::Routes)
    }
    /// The listeners of outbounds depend on it.
    fn shapes_chains(&self) -> bool {
        matches!(
            self.outbound,
            OnOutbounds::Routes | OnOutbounds::Edits { chain: Some(_), .. }
        )
    }
    /// The clusters of destinations depend on it.
    pub(crate) fn shapes_clusters(&self) -> bool {
        matches!(
            self.outbound,
            OnOutbounds::Edits {
                cluster: Some(_),
                ..
            }
        )
    }
    /// How its conf for a destination is found, where it edits one.
    pub(crate) fn lookup(&self) -> Option<Lookup> {
        match self.outbound {
            OnOutbounds::Edits { found, .. } => Some(found),
            OnOutbounds::Nothing | OnOutbounds::Routes => None,
        }
    }
}

/// An outbound as a kind of policies sees it.
pub(crate) struct Outgoing<'a> {
    /// Index of the kind in [`POLICIES`].
    kind: usize,
    destination: &'a Destination,
    rules: &'a Effective,
    mesh: &'a str,
    behaviour: MeshBehaviour,
    /// Tags of the proxy as headers have them; empty where no policy needs them.
    client: &'a str,
    /// The proxy, where a policy needs it.
    reporter: Option<&'a Reporter>,
}

impl<'a> Outgoing<'a> {
    /// What the kind says about the destination.
    fn conf<C: DeserializeOwned + Default>(&self) -> Option<C> {
        self.rules.confs[self.kind].as_deref().map(conf::read)
    }
    /// What it says about one route, where MeshHTTPRoutes speak about the destination: policies may
    /// be attached to them.
    fn conf_of_route<C: DeserializeOwned + Default>(&self, route: &str) -> Option<C> {
        let rules = self.rules.routes.as_ref()?.at(self.kind);
        match &self.destination.section_kri {
            Some(service) => {
                let route = Kri::parse_existing(route, |kri| {
                    rules.resource.contains_key(&kri.without_section())
                })
                .ok()?;
                match rules.resource_context(Some(&route), Some(service), self.mesh) {
                    Some(rule) => Some(conf::read(rule.first())),
                    // These rules lack the one for the whole mesh.
                    None => self.conf(),
                }
            }
            None => rules
                .for_route(service_of(self.destination)?, route)
                .map(|rule| conf::read(&rule.conf)),
        }
    }
}

/// Edits what a proxy has beside its outbounds.
pub(crate) fn edit_own(proxy: &ProxyView<'_>, set: &mut ResourceSet, matched: &Matched) {
    // The rate limit service gets the questions of all services. If a policy for the whole mesh
    // denied some, their requests would pass uncounted.
    let is_limiter = proxy
        .context
        .metadata
        .has_feature(ikada_model::kinds::mesh_global_rate_limit::FEATURE);
    for policy in POLICIES.iter().filter(|policy| {
        !is_limiter || !matches!(policy.kind, Kind::MeshRateLimit | Kind::MeshFaultInjection)
    }) {
        if let Some(edit) = policy.own {
            budget::for_kind(policy.kind, || edit(proxy, set, matched.of(policy.kind)));
        }
        // The later kinds have to edit the chains for admitted addresses too.
        if policy.kind == Kind::MeshTLS {
            tls::admit_addresses(proxy, set, matched);
            tls::deny_at_other_addresses(proxy, set, matched);
        }
    }
}

/// Adds what policies need beside what they edit.
pub(crate) fn add_own(proxy: &ProxyView<'_>, to: &mut Added<'_>, matched: &Matched) {
    for policy in POLICIES {
        if let Some(add) = policy.adds {
            budget::for_kind(policy.kind, || add(proxy, to, matched.of(policy.kind)));
        }
    }
}

fn outgoing<'a>(
    mesh_view: &MeshView<'a>,
    destination: &'a Destination,
    rules: &'a Effective,
    client: &'a str,
    reporter: Option<&'a Reporter>,
) -> impl Iterator<Item = (&'static Policy, Outgoing<'a>)> {
    let mesh = mesh_view.mesh_name;
    let behaviour = mesh_view.behaviour();
    POLICIES.iter().enumerate().map(move |(kind, policy)| {
        (
            policy,
            Outgoing {
                kind,
                destination,
                rules,
                mesh,
                behaviour,
                client,
                reporter,
            },
        )
    })
}

/// Edits the filter chain of an outbound. `reporter`: see
/// [`outbound_rules::OutboundPolicies::reporter`]. The kind `skipped` edits nothing.
pub(crate) fn edit_chain(
    mesh_view: &MeshView<'_>,
    chain: &mut Chain,
    destination: &Destination,
    rules: &Effective,
    reporter: Option<&Reporter>,
    skipped: Option<Kind>,
) {
    for (policy, outgoing) in outgoing(mesh_view, destination, rules, "", reporter)
        .filter(|(policy, _)| Some(policy.kind) != skipped)
    {
        if let OnOutbounds::Edits {
            chain: Some(edit), ..
        } = policy.outbound
        {
            budget::for_kind(policy.kind, || edit(chain, &outgoing));
        }
    }
}

/// Edits the cluster of a destination. `client`: who this is for, see [`Policy::names_client`].
pub(crate) fn edit_cluster(
    mesh_view: &MeshView<'_>,
    item: &mut ClusterItem,
    destination: &Destination,
    rules: &Effective,
    client: &str,
) {
    for (policy, outgoing) in outgoing(mesh_view, destination, rules, client, None) {
        if let OnOutbounds::Edits {
            cluster: Some(edit),
            ..
        } = policy.outbound
        {
            budget::for_kind(policy.kind, || edit(item, &outgoing));
        }
    }
}
