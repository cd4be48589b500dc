//! Marks the listeners and clusters of outbounds that `ikada-dp` can give to Envoy at their first
//! use. [`ikada_first_use`] has the protocol.
//!
//! This reads the finished resources. A listener needs each cluster whose name is one of its
//! strings, so no route, mirror, logger or patch has to declare it. Nothing is marked unless that
//! is certain to find everything ([`patches`]), and a listener only if its connections are certain
//! to be held ([`detour`]).

mod detour;
pub(crate) mod marks;
pub(crate) mod patches;
mod references;

pub(crate) use marks::Surroundings;

use crate::{
    context::{GenerateError, Generated, type_urls},
    parts::{outbound::Outbound, transparent::Transparent},
    policies::proxy_patch,
    view::ProxyView,
    wire::resources::{ResourceSet, SharedResources, find, merge},
};
use detour::Detour;
use ikada_policy::TypedMatch;
use references::NameIndex;
use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

/// What of a proxy's configuration waits for a first use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FirstUse {
    /// The number of listeners that wait.
    pub listeners: usize,
    /// Why none can.
    pub obstacle: Option<String>,
}

/// Does what [`proxy_patch::patch`] does, and then adds the detour and the marks.
pub(crate) fn finish(
    proxy: &ProxyView<'_>,
    rules: &TypedMatch,
    (outbounds, cluster_ips): (&[Outbound], &Arc<BTreeSet<SocketAddr>>),
    mut set: ResourceSet,
) -> Result<(Vec<Generated>, FirstUse, Surroundings), GenerateError> {
    let is_patched = proxy_patch::applies(proxy, rules);
    // Otherwise only the listeners of outbounds lead to their clusters, and the proxy's own
    // resources need not be searched.
    let is_mixed = is_patched
        || proxy.dataplane.is_builtin_gateway()
        || !proxy.dataplane.networking.listeners.is_empty();
    let generated = set.shared();
    let (shared, mut own) = if is_mixed {
        split(
            &generated,
            proxy_patch::patch(proxy, rules, outbounds, set)?,
        )
    } else {
        (set.take_shared(), set.finish()?)
    };
    let changed = changed(&shared.clusters, &generated.clusters)
        .chain(changed(&shared.listeners, &generated.listeners));
    let obstacle = if matches!(Transparent::of(proxy), Ok(None)) {
        Some(ikada_first_use::NOT_TRANSPARENT.to_owned())
    } else if is_patched {
        patches::obstacle(proxy.memo, own.iter().chain(changed))
    } else {
        None
    };
    let detour = Detour::add(proxy, &mut own, cluster_ips);
    let obstacle = obstacle.or_else(|| {
        detour.is_empty().then(|| {
            "no outbound passthrough listener can hold a connection to a virtual IP".to_owned()
        })
    });
    if obstacle.is_some() {
        return Ok((
            join(own, &shared),
            FirstUse {
                listeners: 0,
                obstacle,
            },
            Surroundings::default(),
        ));
    }
    let secrets = own
        .iter()
        .filter(|r| r.type_url == type_urls::SECRET)
        .map(|r| r.name.clone())
        .collect();
    let around = Surroundings { detour, secrets };
    let marked = if is_mixed {
        marks::mark(proxy.memo, &shared, &around)
    } else {
        marks::mark_shared(proxy.memo, &shared, &around)
    };
    if is_mixed {
        // The proxy's own resource wins over the marked one with its name.
        let names = NameIndex::new(&shared.clusters, &[]);
        let mut used: Vec<Generated> = own
            .iter()
            .flat_map(|resource| names.references_of(resource).clusters)
            .cloned()
            .collect();
        used.sort_by(|a, b| a.name.cmp(&b.name));
        used.dedup_by(|a, b| a.name == b.name);
        own.extend(used);
    }
    Ok((
        join(own, &marked.resources),
        FirstUse {
            listeners: marked.listeners,
            obstacle: None,
        },
        around,
    ))
}

/// The resources that a patch has changed.
fn changed<'r>(
    after: &'r [Generated],
    before: &'r [Generated],
) -> impl Iterator<Item = &'r Generated> {
    after.iter().filter(move |resource| {
        find(before, resource.name.as_bytes()).is_none_or(|old| old.version != resource.version)
    })
}

/// Separates the clusters and listeners that were generated for outbounds from the rest.
fn split(
    generated: &SharedResources,
    all: Vec<Generated>,
) -> (Arc<SharedResources>, Vec<Generated>) {
    let mut clusters = Vec::new();
    let mut listeners = Vec::new();
    let mut own = Vec::new();
    for resource in all {
        match resource.type_url {
            type_urls::CLUSTER if find(&generated.clusters, resource.name.as_bytes()).is_some() => {
                clusters.push(resource)
            }
            type_urls::LISTENER
                if find(&generated.listeners, resource.name.as_bytes()).is_some() =>
            {
                listeners.push(resource)
            }
            _ => own.push(resource),
        }
    }
    (
        Arc::new(SharedResources {
            clusters: clusters.into(),
            listeners: listeners.into(),
            ..SharedResources::default()
        }),
        own,
    )
}

/// Orders both by type and name.
fn join(mut own: Vec<Generated>, shared: &SharedResources) -> Vec<Generated> {
    let mut all = Vec::with_capacity(
        own.len() + shared.clusters.len() + shared.endpoints.len() + shared.listeners.len(),
    );
    for (type_url, shared) in [
        (type_urls::CLUSTER, &shared.clusters),
        (type_urls::ENDPOINT, &shared.endpoints),
        (type_urls::LISTENER, &shared.listeners),
    ] {
        merge(
            own.extract_if(.., |resource| resource.type_url == type_url)
                .collect(),
            shared,
            &mut all,
        );
    }
    all.extend(own);
    all
}
