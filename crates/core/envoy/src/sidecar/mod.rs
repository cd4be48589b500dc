//! The order in which a sidecar's resources are made.

mod local;
mod outbound;
pub(crate) mod outbounds;
mod shared_addresses;

use crate::{
    catalogue::manifest,
    context::{GenerateError, Generated, ProxyContext},
    destination::assignments::MadeList,
    first_use::{self, FirstUse},
    gateway, interception, listed,
    partial::DnsTable,
    parts::{
        admin, api_server, direct_access,
        dynamic_config::DynamicConfig,
        identity, isolation, limits,
        outbound::Outbound,
        transparent::{Transparent, limit_wait_of_handoffs},
    },
    policies::{self, Added, legacy, matching, outbound_rules::OutboundPolicies, proxy_patch},
    shares, steps,
    view::{MeshView, ProxyView, Refusal},
    wire::{
        resources::{ResourceSet, SharedResources},
        tls,
    },
    zone_listeners,
};
use ikada_first_use::listed::CallTemplate;
use ikada_model::Kind;
use ikada_policy::MatchOptions;
use outbounds::{Outbounds, Virtual};
use std::{collections::BTreeSet, sync::Arc};

/// The services whose outbounds a transparent proxy is generated with.
#[derive(Clone, Copy)]
pub(crate) enum ServiceChoice<'a> {
    All,
    /// The others are left to the catalogue.
    Reserved(&'a BTreeSet<String>),
    /// An answer asks about these. They are generated as they would be among all others.
    Chosen(&'a BTreeSet<String>, DnsTable),
}

impl<'a> ServiceChoice<'a> {
    /// Whether the proxy's own listeners are cached. If all services come from the catalogue, their
    /// changes do not generate the proxy again, so the entries would rarely be used.
    fn caches_own(self) -> bool {
        !matches!(self, ServiceChoice::Reserved(names) if names.is_empty())
    }

    /// The only services whose policies are matched. Proxies with reserved services share the rules
    /// for all.
    fn matched(self) -> Option<&'a BTreeSet<String>> {
        match self {
            ServiceChoice::All => None,
            ServiceChoice::Reserved(names) => names.is_empty().then_some(names),
            ServiceChoice::Chosen(names, _) => Some(names),
        }
    }

    fn only(self) -> Option<&'a BTreeSet<String>> {
        match self {
            ServiceChoice::All => None,
            ServiceChoice::Reserved(names) | ServiceChoice::Chosen(names, _) => Some(names),
        }
    }
}

/// `protocols` and `assigned`: what those of legacy outbounds and the endpoints are made from; to
/// be noted, also after an error.
pub(crate) fn generate(
    proxy: &ProxyView<'_>,
    services: ServiceChoice<'_>,
    protocols: &mut Option<MadeList>,
    assigned: &mut Option<MadeList>,
    deferred: &mut Option<FirstUse>,
    call_template: &mut Option<CallTemplate>,
) -> Result<Vec<Generated>, GenerateError> {
    let context = proxy.context;
    let Base {
        mut set,
        outbounds,
        mut dynamic,
        transparent,
        reachable,
    } = base(proxy, services)?;
    steps::count_proxy(outbounds.all.len());

    let only = services.only();
    set.has_catalogue = only.is_some();
    set.uses_mesh_secrets |= set.has_catalogue && proxy.inbound_tls().is_some();
    identity::add_agent(proxy, &mut set);
    listed::template::add(proxy, &mut set);
    *protocols = Some(outbounds.protocols.clone());
    let options = MatchOptions {
        include_shadow: context.include_shadow,
        ..Default::default()
    };
    let is_only_gateway = proxy.dataplane.is_builtin_gateway()
        && outbounds.all.is_empty()
        && proxy.dataplane.networking.listeners.is_empty();
    let matched = if is_only_gateway {
        matching::without_http_routes(proxy, context.dataplane, &options)
    } else if let Some(services) = services.matched() {
        matching::for_services(proxy, context.dataplane, &options, services)
    } else {
        matching::matched(proxy, context.dataplane, &options)
    };
    ensure_readable(proxy)?;
    if proxy.shares.is_some() {
        shares::policies::merge_deferred(&matched);
    }
    legacy::trace::add_cluster(proxy, &mut set);
    policies::edit_own(proxy, &mut set, &matched);
    limits::raise_own(proxy, &mut set);
    isolation::edit_own(proxy, &mut set);
    limit_wait_of_handoffs(proxy, &mut set, &reachable);
    local::add(
        proxy,
        &mut set,
        transparent,
        &matched,
        services.caches_own(),
    )?;
    *call_template = listed::template::take(proxy, &mut set, &matched)?;
    let said = OutboundPolicies::of(proxy, &matched).with_legacy(proxy, &matched);
    *assigned = Some(
        outbounds
            .add(proxy, &mut set, &said)
            .map_err(|r| proxy.refused(r))?,
    );
    if proxy.dataplane.is_builtin_gateway() {
        let reached = gateway::add(proxy, &mut set, &matched)?;
        *protocols = protocols
            .take()
            .map(|made| made.and(proxy.tick, reached.protocols));
        *assigned = assigned
            .take()
            .map(|made| made.and(proxy.tick, reached.endpoints));
    }
    policies::global_rate_limit::add_clusters(proxy, &mut set, &matched);
    zone_listeners::add(proxy, &mut set, &matched, &said)?;
    policies::add_own(
        proxy,
        &mut Added {
            set: &mut set,
            dynamic: &mut dynamic,
        },
        &matched,
    );
    dynamic.generate(proxy, &mut set, services.caches_own());
    tls::add_secrets(&mut set, proxy.membership, context.secrets, || {
        identity::trusted(proxy, context.secrets.mesh_ca.as_ref())
    })?;
    identity::trust_other_meshes(
        proxy,
        &mut set,
        assigned.iter().flat_map(|made| made.named_meshes.iter()),
    );
    interception::describe(proxy, &mut set);
    let patches = matched.of(Kind::MeshProxyPatch);
    if !context.metadata.has_feature(ikada_first_use::FEATURE) {
        return proxy_patch::patch(proxy, patches, &outbounds.all, set);
    }
    // A sidecar with a catalogue adds the chains for ClusterIPs itself.
    let cluster_ips = only.map_or(outbounds.cluster_ips, |_| Arc::default());
    let (mut resources, summary, around) =
        first_use::finish(proxy, patches, (&outbounds.all[..], &cluster_ips), set)?;
    if only.is_some() && summary.obstacle.is_none() {
        resources.extend(manifest::of(proxy, (&matched, &said), &around, &resources));
    }
    *deferred = Some(summary);
    Ok(resources)
}

/// Matching leaves out the policies that it cannot read.
fn ensure_readable(proxy: &ProxyView<'_>) -> Result<(), GenerateError> {
    let context = proxy.context;
    match matching::unreadable(proxy, context.dataplane.namespace(), context.include_shadow) {
        Some(lost) => Err(GenerateError::unreadable(&lost)),
        None => Ok(()),
    }
}

/// The admin listener and the inbounds of a transparent proxy, before any patch.
pub(crate) fn only_inbounds(proxy: &ProxyView<'_>) -> Result<Vec<Generated>, GenerateError> {
    steps::count_proxy(0);
    ensure_readable(proxy)?;
    let matched = matching::for_services(
        proxy,
        proxy.context.dataplane,
        &MatchOptions::default(),
        &BTreeSet::new(),
    );

    let mut set = ResourceSet::default();
    local::add(proxy, &mut set, true, &matched, false)?;
    set.finish()
}

/// The outbounds of a transparent proxy to these services, before any patch.
pub(crate) fn only_outbounds(
    proxy: &ProxyView<'_>,
    services: &BTreeSet<String>,
) -> Result<Vec<Generated>, GenerateError> {
    let outbounds = Outbounds::of_services(proxy, services);
    steps::count_proxy(outbounds.all.len());
    ensure_readable(proxy)?;
    let matched = matching::for_services(
        proxy,
        proxy.context.dataplane,
        &MatchOptions::default(),
        services,
    );

    let mut set = ResourceSet::default();
    let said = OutboundPolicies::of(proxy, &matched).with_legacy(proxy, &matched);
    let assigned = outbounds
        .add(proxy, &mut set, &said)
        .map_err(|r| proxy.refused(r))?;
    identity::trust_other_meshes(proxy, &mut set, assigned.named_meshes.iter());
    set.finish()
}

/// The listeners of some outbounds with their clusters and endpoints, before any patch.
pub(crate) fn some_outbounds(
    mesh_view: &MeshView<'_>,
    said: &OutboundPolicies,
    outbounds: &[&Outbound],
) -> Result<SharedResources, Refusal> {
    let mut set = ResourceSet::default();
    let taken = BTreeSet::new();
    outbound::add_all(
        mesh_view,
        &mut set,
        (said, &taken),
        outbounds,
        &mut Vec::new(),
    )?;
    Ok(set.into_shared())
}

/// What the generators make before any policy.
pub(crate) fn base_only(proxy: &ProxyView<'_>) -> Result<Vec<Generated>, GenerateError> {
    let Base {
        mut set,
        transparent,
        ..
    } = base(proxy, ServiceChoice::All)?;
    admin::generate(proxy, &mut set, false)?;
    local::generate(proxy, &mut set, transparent)?;
    set.finish()
}

/// The outbounds of a proxy, and whether traffic is redirected to it.
pub(crate) fn outbounds_of(
    proxy: &ProxyView<'_>,
) -> Result<(Arc<[Outbound]>, bool), GenerateError> {
    base(proxy, ServiceChoice::All).map(|base| (base.outbounds.all, base.transparent))
}

struct Base {
    set: ResourceSet,
    outbounds: Outbounds,
    /// The same with those that an answer has left out, if anything depends on them.
    reachable: Arc<[Outbound]>,
    dynamic: DynamicConfig,
    /// Traffic is redirected to the proxy.
    transparent: bool,
}

/// What a proxy's own resources need of the services that an answer has left out.
fn around_chosen(proxy: &ProxyView<'_>, dns: DnsTable) -> Virtual {
    match dns {
        DnsTable::Included => Virtual::of_edition(proxy),
        DnsTable::Omitted if inspects_all_ports(proxy.context) => {
            let mut all = Virtual::of_edition(proxy);
            all.domains = Arc::default();
            all
        }
        DnsTable::Omitted => Virtual::of(proxy, false, Some(&BTreeSet::new())),
    }
}

/// The inspectors of a MeshPassthrough depend on the ports of all outbounds.
pub(crate) fn inspects_all_ports(context: &ProxyContext<'_>) -> bool {
    let mesh = context.dataplane.mesh();
    context.world.has_any(Kind::MeshPassthrough, mesh)
}

/// Outbounds, and what redirected traffic needs.
fn base(proxy: &ProxyView<'_>, services: ServiceChoice<'_>) -> Result<Base, GenerateError> {
    let mut set = ResourceSet::default();
    let mut dynamic = DynamicConfig::default();
    let transparent = Transparent::of(proxy)?;
    let mut chosen = None;
    let outbounds = match transparent {
        // Virtual addresses are the machine's own, and nothing is redirected to get there.
        _ if proxy.context.metadata.has_feature("feature-bind-outbounds") => {
            Virtual::of(proxy, true, None).outbounds
        }
        None => Outbounds::listed(proxy)?,
        Some(t) => {
            let Virtual {
                outbounds, domains, ..
            } = match services {
                ServiceChoice::Chosen(names, dns) => {
                    chosen = Some(Outbounds::of_services(proxy, names));
                    around_chosen(proxy, dns)
                }
                _ => Virtual::of(proxy, false, services.only()),
            };
            t.generate(proxy, &mut set);
            api_server::add_bypass(proxy, &mut set);
            direct_access::generate(proxy, &mut set, &outbounds.all);
            legacy::log::pass_through(proxy, &mut set);
            t.dns(proxy, &mut set, &mut dynamic, &domains);
            outbounds
        }
    };
    Ok(Base {
        set,
        reachable: outbounds.all.clone(),
        outbounds: chosen.unwrap_or(outbounds),
        dynamic,
        transparent: transparent.is_some(),
    })
}
