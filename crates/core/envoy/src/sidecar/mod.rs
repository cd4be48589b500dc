//! The order in which a sidecar's resources are made.

mod local;
mod outbound;
mod outbounds;

use crate::{
    context::{GenerateError, Generated},
    destination::assignments::MadeList,
    first_use::{self, FirstUse},
    gateway,
    parts::{
        admin, api_server, direct_access,
        dynamic_config::DynamicConfig,
        identity,
        outbound::Outbound,
        transparent::{Transparent, limit_wait_of_handoffs},
    },
    policies::{self, Added, legacy, matching, outbound_rules::OutboundPolicies, proxy_patch},
    view::ProxyView,
    wire::{resources::ResourceSet, tls},
    zone_listeners,
};
use ikada_model::Kind;
use ikada_policy::MatchOptions;
use outbounds::{Outbounds, Virtual};

/// `protocols` and `assigned`: what those of legacy outbounds and the endpoints are made from; to
/// be noted, also after an error.
pub(crate) fn generate(
    proxy: &ProxyView<'_>,
    protocols: &mut Option<MadeList>,
    assigned: &mut Option<MadeList>,
    deferred: &mut Option<FirstUse>,
) -> Result<Vec<Generated>, GenerateError> {
    let context = proxy.context;
    let Base {
        mut set,
        outbounds,
        mut dynamic,
        transparent,
    } = base(proxy)?;
    identity::add_agent(proxy, &mut set);
    *protocols = Some(outbounds.protocols.clone());
    let options = MatchOptions {
        include_shadow: context.include_shadow,
        ..Default::default()
    };
    let matched = matching::matched(proxy, context.dataplane, &options);
    // Matching leaves out what it cannot read.
    if let Some(lost) = matching::unreadable(proxy, context.include_shadow) {
        return Err(GenerateError::unreadable(&lost));
    }
    legacy::trace::add_cluster(proxy, &mut set);
    policies::edit_own(proxy, &mut set, &matched);
    limit_wait_of_handoffs(proxy, &mut set, &outbounds.all);
    local::add(proxy, &mut set, transparent, &matched)?;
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
    dynamic.generate(proxy, &mut set);
    tls::add_secrets(&mut set, proxy.membership, context.secrets, || {
        identity::trusted(proxy, context.secrets.mesh_ca.as_ref())
    })?;
    identity::trust_other_meshes(
        proxy,
        &mut set,
        assigned.iter().flat_map(|made| made.named_meshes.iter()),
    );
    let patches = matched.of(Kind::MeshProxyPatch);
    if !context.metadata.has_feature(ikada_first_use::FEATURE) {
        return proxy_patch::patch(proxy, patches, &outbounds.all, set);
    }
    let (resources, summary) = first_use::finish(
        proxy,
        patches,
        (&outbounds.all[..], &outbounds.cluster_ips),
        set,
    )?;
    *deferred = Some(summary);
    Ok(resources)
}

/// What the generators make before any policy.
pub(crate) fn base_only(proxy: &ProxyView<'_>) -> Result<Vec<Generated>, GenerateError> {
    let Base {
        mut set,
        transparent,
        ..
    } = base(proxy)?;
    admin::generate(proxy, &mut set, false)?;
    local::generate(proxy, &mut set, transparent)?;
    set.finish()
}

/// The outbounds of a proxy, and whether traffic is redirected to it.
pub(crate) fn outbounds_of(
    proxy: &ProxyView<'_>,
) -> Result<(std::sync::Arc<[Outbound]>, bool), GenerateError> {
    base(proxy).map(|base| (base.outbounds.all, base.transparent))
}

struct Base {
    set: ResourceSet,
    outbounds: Outbounds,
    dynamic: DynamicConfig,
    /// Traffic is redirected to the proxy.
    transparent: bool,
}

/// Outbounds, and what redirected traffic needs.
fn base(proxy: &ProxyView<'_>) -> Result<Base, GenerateError> {
    let mut set = ResourceSet::default();
    let mut dynamic = DynamicConfig::default();
    let transparent = Transparent::of(proxy)?;
    let outbounds = match transparent {
        // Virtual addresses are the machine's own, and nothing is redirected to get there.
        _ if proxy.context.metadata.has_feature("feature-bind-outbounds") => {
            Virtual::of(proxy, true).outbounds
        }
        None => Outbounds::listed(proxy)?,
        Some(t) => {
            let Virtual {
                outbounds, domains, ..
            } = Virtual::of(proxy, false);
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
        outbounds,
        dynamic,
        transparent: transparent.is_some(),
    })
}
