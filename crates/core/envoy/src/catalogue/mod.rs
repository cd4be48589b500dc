//! Lets `ikada-dp` generate its own outbounds, so that a node does nothing for each pair of a proxy
//! and a service. [`ikada_first_use::catalogue`] has the format.
//!
//! The catalogue has the inputs of generation and not its results, because those differ for each
//! team's policies and for each proxy that logs. A node's [`Builder`] follows the `World`, and
//! writes the `rows` of each resource that changes. [`generate`] gives a proxy its own resources
//! and its `manifest`. In the sidecar, the [`Expander`] puts the rows of one address into a small
//! `World`, and runs the ordinary generator on it.
//!
//! The node still generates the services that are *reserved* to it: ExternalServices, those whose
//! clusters need a key or another CA, those with a health check, those whose policies exceed their
//! `shares`, and those with a route to any.

mod audiences;
mod builder;
mod directory;
mod expander;
pub(crate) mod manifest;
pub(crate) mod names;
mod patches;
mod rows;
mod shares;
mod units;

pub use audiences::{Changes, Effect};
pub use builder::Builder;
pub use directory::{Directory, Port};
pub use expander::{ExpandError, Expander, Expansion};

use crate::{
    Generation, Memo, ProxyContext,
    generate::{MeshOfProxy, generate_sidecar},
    generate_traced,
};
use audiences::Audiences;
use ikada_first_use::catalogue::{Page, TYPE_URL};
use ikada_model::{Dataplane, Kind, Resource, mesh::MeshServicesMode};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Programs with the same fingerprint generate the same resources.
pub const GENERATOR: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("SOURCE_HASH"));

/// What the rows of a mesh depend on in its proxies. Each edition has a catalogue of its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Edition {
    mesh: Arc<str>,
    has_unified_naming: bool,
    has_identity: bool,
    has_bundle: bool,
}

impl Edition {
    /// It is `None` for a proxy that cannot use a catalogue, such as one that may not know every
    /// service, or whose own resources depend on its outbounds.
    pub fn of(context: &ProxyContext<'_>) -> Option<Edition> {
        let dataplane = context.dataplane.view::<Dataplane>()?;
        let mesh = &context.dataplane.key.mesh;
        let metadata = context.metadata;
        let has_lists = dataplane
            .networking
            .transparent_proxying
            .iter()
            .any(|lists| {
                lists.reachable_backends.is_some()
                    || !lists.reachable_services.is_empty()
                    || !lists.direct_access_services.is_empty()
            });
        let has_obstacle = has_lists
            || context.settings.auto_reachable_services
            || context.include_shadow
            || dataplane.is_builtin_gateway()
            || !dataplane.networking.listeners.is_empty()
            || !metadata.has_feature(ikada_first_use::FEATURE)
            || metadata.has_feature("feature-bind-outbounds")
            || (metadata.dns_port != 0 && !metadata.has_feature("feature-embedded-dns"))
            || context
                .world
                .list_in(Kind::TrafficRoute, mesh)
                .next()
                .is_some();
        if has_obstacle {
            return None;
        }
        let own = MeshOfProxy::of(context).ok()?;
        if own.mesh.mesh_services.mode == MeshServicesMode::ReachableBackends {
            return None;
        }
        Some(Edition {
            mesh: mesh.clone(),
            has_unified_naming: own.naming.unified,
            has_identity: own.membership.has_identity(),
            has_bundle: own.membership.has_bundle(),
        })
    }

    pub fn mesh(&self) -> &Arc<str> {
        &self.mesh
    }
}

/// The catalogue of one edition in one world.
#[derive(Clone, Default)]
pub struct Catalogue {
    pages: Vec<Arc<Page>>,
    /// These are keyed by their audience.
    policy_pages: Arc<BTreeMap<u64, Vec<Arc<Page>>>>,
    audiences: Arc<Audiences>,
    outbounds: usize,
}

impl Catalogue {
    /// The pages that every proxy gets, in the order of their names.
    pub fn pages(&self) -> &[Arc<Page>] {
        &self.pages
    }

    /// The pages with the policies that select a proxy, in the order of their names.
    pub fn policy_pages(&self, world: &World, dataplane: &Resource) -> Vec<Arc<Page>> {
        let audiences = self.audiences.of(world, dataplane).into_iter();
        let mut pages: Vec<Arc<Page>> = audiences
            .filter_map(|audience| self.policy_pages.get(&audience.id))
            .flatten()
            .cloned()
            .collect();
        pages.sort_by(|a, b| a.name().cmp(b.name()));
        pages
    }

    /// The number of ports of all virtual addresses.
    pub fn outbounds(&self) -> usize {
        self.outbounds
    }

    /// The bytes of all its pages.
    pub fn size(&self) -> usize {
        let all = self
            .pages
            .iter()
            .chain(self.policy_pages.values().flatten());
        all.map(|page| page.size()).sum()
    }
}

/// Generates a proxy that has an [`Edition`], with only the reserved and the `pinned` services. The
/// last resource is its manifest. If a policy keeps the proxy from using the catalogue, the result
/// is that of [`generate_traced`].
pub fn generate(
    context: &ProxyContext<'_>,
    memo: &Memo,
    catalogue: &Catalogue,
    pinned: &BTreeSet<String>,
) -> Generation {
    memo.for_proxy(&context.dataplane.key, || {
        with_manifest(context, memo, catalogue, pinned)
            .unwrap_or_else(|| generate_traced(context, memo))
    })
}

fn with_manifest(
    context: &ProxyContext<'_>,
    memo: &Memo,
    catalogue: &Catalogue,
    pinned: &BTreeSet<String>,
) -> Option<Generation> {
    let mut services = catalogue
        .audiences
        .reserved(context.world, context.dataplane)?;
    services.extend(pinned.iter().cloned());
    let mut generation = generate_sidecar(context, memo, Some(&services));
    if let Ok(resources) = &generation.resources
        && resources.last()?.type_url != TYPE_URL
    {
        return None;
    }
    if let Some(first_use) = &mut generation.first_use {
        first_use.listeners = catalogue.outbounds;
    }
    Some(generation)
}
