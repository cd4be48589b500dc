//! Generates parts of a sidecar, for answers whose cost must not grow with the mesh.
//!
//! A proxy that can use the [catalogue](crate::catalogue) has its own resources, and for each
//! service a part that depends on no other one. Proxies of one [`ClientClass`] get the same part
//! for a service, apart from their own names in logs, traces and headers.
//!
//! Each function returns `None` for a proxy that must be generated whole. So it does after an
//! error, which whole generation then reports. The context must lack the feature of first use, so
//! that no resource is marked.

mod class;
mod overrides;
mod rules;
mod services;

pub use class::{ClientClass, KindRules, TUNING_KINDS};
pub use overrides::ClientOverrides;
pub use rules::{RuleSummary, ServiceRules};
pub use services::{
    ServiceNames, ServiceTraits, service_names, service_traits, services_by_address,
};

use crate::{
    Generated, Memo, ProxyContext,
    catalogue::{Edition, patches},
    generate::{finish, with_view},
    parts::transparent::Transparent,
    policies::{conf, matching, proxy_patch},
    sidecar::{self, ServiceChoice},
    view::ProxyView,
};
use ikada_model::{Key, Kind, kinds::mesh_proxy_patch::Conf};
use ikada_policy::{MatchOptions, Matched};
use std::{
    collections::BTreeSet,
    hash::{BuildHasher, Hash, RandomState},
    sync::LazyLock,
};

/// Whether the names of all services are generated too. Their size grows with the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsTable {
    Included,
    Omitted,
}

/// A proxy's own resources: all but the outbounds and the DNS table.
pub fn own_resources(context: &ProxyContext<'_>, memo: &Memo) -> Option<Vec<Generated>> {
    let none = BTreeSet::new();
    if sidecar::inspects_all_ports(context) {
        return with_services(context, memo, &none, DnsTable::Omitted);
    }

    with_sidecar(context, memo, "own", |proxy, _| {
        generate(proxy, ServiceChoice::Reserved(&none))
    })
}

/// A proxy's own resources, the listeners of these services, and the clusters that they lead to.
pub fn with_services(
    context: &ProxyContext<'_>,
    memo: &Memo,
    services: &BTreeSet<String>,
    dns: DnsTable,
) -> Option<Vec<Generated>> {
    with_sidecar(context, memo, "services", |proxy, _| {
        generate(proxy, ServiceChoice::Chosen(services, dns))
    })
}

/// What policies say about a proxy that has only the outbounds of these services.
pub fn match_services(
    context: &ProxyContext<'_>,
    memo: &Memo,
    services: &BTreeSet<String>,
) -> Option<Matched> {
    with_sidecar(context, memo, "match", |proxy, _| {
        let options = MatchOptions::default();
        Some(matching::for_services(
            proxy,
            context.dataplane,
            &options,
            services,
        ))
    })
}

/// One side of a proxy, for an answer which knows that nothing else changes.
#[derive(Clone, Copy)]
pub enum ProxySide<'a> {
    Inbounds,
    /// The outbounds of these services.
    Outbounds(&'a BTreeSet<String>),
}

/// At least the resources of one side.
pub fn one_side(
    context: &ProxyContext<'_>,
    memo: &Memo,
    side: ProxySide<'_>,
) -> Option<Vec<Generated>> {
    // A patch is applied to both sides together.
    let mut patches = context
        .world
        .list_in(Kind::MeshProxyPatch, context.dataplane.mesh());
    if patches.next().is_some() {
        return match side {
            ProxySide::Inbounds => own_resources(context, memo),
            ProxySide::Outbounds(services) => {
                with_services(context, memo, services, DnsTable::Omitted)
            }
        };
    }

    with_sidecar(context, memo, "side", |proxy, _| {
        let resources = match side {
            ProxySide::Inbounds => sidecar::only_inbounds(proxy),
            ProxySide::Outbounds(services) => sidecar::only_outbounds(proxy, services),
        };
        finish(context, memo, resources.ok()?, &mut Vec::new()).ok()
    })
}

fn generate(proxy: &ProxyView<'_>, services: ServiceChoice<'_>) -> Option<Vec<Generated>> {
    let resources =
        sidecar::generate(proxy, services, &mut None, &mut None, &mut None, &mut None).ok()?;

    let matched = matching::of_some_kinds(proxy, |policy| policy.kind == Kind::MeshProxyPatch);
    if let Some(patch) = &matched.of(Kind::MeshProxyPatch).single {
        let modifications = conf::read::<Conf>(&patch.conf).append_modifications;
        patches::for_sidecar(modifications.unwrap_or_default(), &resources)?;
    }

    finish(proxy.context, proxy.memo, resources, &mut Vec::new()).ok()
}

/// Does some work with a sidecar that has parts, within the budget of a generation. The memo keeps
/// what the latest work of each `purpose` has used, so it does not grow with the proxies.
fn with_sidecar<T>(
    context: &ProxyContext<'_>,
    memo: &Memo,
    purpose: &str,
    work: impl FnOnce(&ProxyView<'_>, Edition) -> Option<T>,
) -> Option<T> {
    let edition = edition_on_first_use(context)?;

    let result = memo.for_proxy(&Key::new(Kind::Dataplane, "", purpose), || {
        with_view(context, memo, |proxy| {
            if Transparent::of(proxy)?.is_none() || proxy_patch::has_template(proxy) {
                return Ok(None);
            }
            Ok(work(proxy, edition))
        })
    });
    result.ok()?
}

fn edition_on_first_use(context: &ProxyContext<'_>) -> Option<Edition> {
    let mut metadata = context.metadata.clone();
    metadata
        .features
        .insert(ikada_first_use::FEATURE.to_owned());

    let on_first_use = ProxyContext {
        metadata: &metadata,
        ..*context
    };
    Edition::for_proxy(&on_first_use).ok()
}

/// A hash with a random key, so that nobody can write two resources that look the same.
pub fn fingerprint(value: impl Hash) -> u64 {
    static STATE: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    STATE.hash_one(value)
}
