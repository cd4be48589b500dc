//! What is a proxy's own and no other's: the admin listener and its inbounds, with what policies
//! say about them.

use crate::{
    context::{GenerateError, Generated},
    memo::{ByPtr, Remembered, weight},
    parts::{admin, inbound, isolation, limits, probes},
    policies::{self, POLICIES},
    view::{ProxyView, Refusal},
    wire::{resources::ResourceSet, tls::Membership},
};
use ikada_model::{Key, Kind, Resource};
use ikada_policy::{ClientRules, InboundKey, InboundRule, Matched, budget};
use std::{
    hash::{BuildHasher, Hash, Hasher, RandomState},
    sync::{Arc, LazyLock},
};

/// Ready to be sent.
pub(crate) struct LocalResources {
    clusters: Vec<Generated>,
    listeners: Vec<Generated>,
    uses_mesh_secrets: bool,
}

/// Everything but inputs that it is made from.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct LocalResourcesKey {
    dataplane: Key,
    /// Of the Dataplane's content, of what the proxy said about itself and of the certificates of
    /// the admin listener. The key is random, so that nobody can choose two contents of one proxy
    /// that look the same.
    content: u64,
    transparent: bool,
    unified: bool,
    membership: Arc<Membership>,
    inbound: Vec<(usize, InboundKey, ByPtr<Vec<InboundRule>>)>,
    from: Vec<(usize, InboundKey, ByPtr<ClientRules>)>,
    /// Of kinds whose rules are not all that is read.
    policies: Vec<ByPtr<Resource>>,
}

impl Remembered for LocalResourcesKey {
    type Value = Arc<LocalResources>;
    const NAME: &'static str = "inbounds";
    fn weight(&self, own: &Arc<LocalResources>) -> usize {
        weight::of_resources(own.clusters.iter().chain(&own.listeners))
            + weight::of_slice(&self.inbound)
            + weight::of_slice(&self.from)
    }
}

fn content(proxy: &ProxyView<'_>) -> u64 {
    static STATE: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    let mut h = STATE.build_hasher();
    let dataplane = proxy.context.dataplane;
    let meta = proxy.context.metadata;
    let secrets = proxy.context.secrets;
    (dataplane.spec.text(), &dataplane.labels).hash(&mut h);
    (
        &meta.features,
        meta.admin_port,
        &meta.admin_address,
        &meta.admin_socket_path,
    )
        .hash(&mut h);
    (
        meta.readiness_port,
        &meta.workdir,
        meta.ipv6_enabled,
        meta.app_probe_proxy,
        meta.sheds_load,
        meta.transparent_proxy.as_ref().map(|it| &it.ip_family_mode),
    )
        .hash(&mut h);
    (&secrets.admin_server, &secrets.admin_ca).hash(&mut h);
    h.finish()
}

fn key(proxy: &ProxyView<'_>, transparent: bool, matched: &Matched) -> LocalResourcesKey {
    let mut inbound = Vec::new();
    let mut from = Vec::new();
    for (i, policy) in POLICIES.iter().enumerate().filter(|(_, p)| p.edits_own()) {
        let rules = matched.of(policy.kind);
        inbound.extend(
            rules
                .inbound
                .iter()
                .map(|(k, r)| (i, k.clone(), ByPtr(r.clone()))),
        );
        from.extend(
            rules
                .from
                .iter()
                .map(|(k, r)| (i, k.clone(), ByPtr(r.clone()))),
        );
    }
    let reporting = POLICIES
        .iter()
        .filter(|p| p.reports() || p.kind == Kind::MeshOPA)
        .flat_map(|p| matched.of(p.kind).policies.iter());
    LocalResourcesKey {
        dataplane: proxy.context.dataplane.key.clone(),
        content: content(proxy),
        transparent,
        unified: proxy.naming.unified,
        membership: proxy.membership.clone(),
        inbound,
        from,
        policies: reporting.cloned().map(ByPtr).collect(),
    }
}

/// Adds probes and inbounds, without targetRef policies.
pub(crate) fn generate(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    transparent: bool,
) -> Result<(), GenerateError> {
    probes::generate(proxy, set, transparent)?;
    inbound::generate(proxy, set, transparent)?;
    policies::legacy::edit_inbounds(proxy, set);
    Ok(())
}

/// Adds admin and inbounds as policies want them.
pub(crate) fn add(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    transparent: bool,
    matched: &Matched,
    is_cached: bool,
) -> Result<(), GenerateError> {
    let generate = |proxy: &ProxyView<'_>| {
        budget::temporary(|| make(proxy, transparent, matched))
            .map(Arc::new)
            .map_err(Refusal::Other)
    };
    let own = if is_cached {
        proxy.remembered_for_proxy(key(proxy, transparent, matched), generate)
    } else {
        generate(proxy)
    };
    let own = own.map_err(|r| proxy.refused(r))?;
    own.clusters
        .iter()
        .for_each(|c| set.put_ready_cluster(c.clone()));
    own.listeners
        .iter()
        .for_each(|l| set.add_ready_listener(l.clone()));
    set.uses_mesh_secrets |= own.uses_mesh_secrets;
    Ok(())
}

fn make(
    proxy: &ProxyView<'_>,
    transparent: bool,
    matched: &Matched,
) -> Result<LocalResources, GenerateError> {
    let mut set = ResourceSet::default();
    admin::generate(proxy, &mut set, true)?;
    generate(proxy, &mut set, transparent)?;
    policies::edit_own(proxy, &mut set, matched);
    limits::raise_own(proxy, &mut set);
    isolation::edit_own(proxy, &mut set);
    if transparent {
        inbound::copy_to_second_addresses(proxy, &mut set)?;
    }
    policies::tls::finish_inbounds(proxy, &mut set, matched);

    let uses_mesh_secrets = set.uses_mesh_secrets;
    let (clusters, listeners) = set
        .finish()?
        .into_iter()
        .partition(|g| g.type_url == crate::type_urls::CLUSTER);
    Ok(LocalResources {
        clusters,
        listeners,
        uses_mesh_secrets,
    })
}
