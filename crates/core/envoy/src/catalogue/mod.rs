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
pub(crate) mod patches;
mod rows;
mod shares;
mod units;

pub use audiences::{Changes, Effect};
pub use builder::Builder;
pub use directory::{Directory, Port};
pub use expander::{ExpandError, Expander, Expansion};

use crate::{
    Generation, Memo, ProxyContext, ProxyMetadata,
    generate::{MeshOfProxy, generate_sidecar},
    generate_traced,
};
use audiences::Audiences;
use ikada_first_use::catalogue::{Page, TYPE_URL};
use ikada_model::{Dataplane, Key, Kind, Resource, mesh::MeshServicesMode};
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

/// Why a proxy cannot use a catalogue. Each text completes a sentence after "because".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoCatalogue {
    #[error("its Dataplane or its Mesh is not valid")]
    InvalidResource,
    #[error("it does not load services at their first use")]
    NoFirstUse,
    #[error("it binds its outbounds")]
    BoundOutbounds,
    #[error("Envoy answers its DNS queries")]
    EnvoyDns,
    #[error("it is a builtin gateway")]
    BuiltinGateway,
    #[error("its Dataplane has zone listeners")]
    ZoneListeners,
    #[error("its Dataplane has reachableBackends")]
    ReachableBackends,
    #[error("its Dataplane has reachableServices")]
    ReachableServices,
    #[error("its Dataplane has directAccessServices")]
    DirectAccess,
    #[error("experimental.autoReachableServices is on")]
    AutoReachableServices,
    #[error("shadow policies are included")]
    ShadowPolicies,
    #[error("the mesh has the TrafficRoute {:?}", .0.name)]
    TrafficRoute(Key),
    #[error("meshServices.mode of the Mesh is ReachableBackends")]
    ReachableBackendsMode,
    #[error(
        "it has a MeshHealthCheck for all services, the catalogue's policies or pages are too \
         large, or its policies select Dataplanes by name, by labels and with neither"
    )]
    Policies,
    #[error("a ProxyTemplate or a MeshProxyPatch needs all of its outbounds at once")]
    Patches,
}

impl NoCatalogue {
    /// The obstacle in what the proxy has reported about itself.
    fn in_metadata(metadata: &ProxyMetadata) -> Option<Self> {
        if !metadata.has_feature(ikada_first_use::FEATURE) {
            Some(Self::NoFirstUse)
        } else if metadata.has_feature("feature-bind-outbounds") {
            Some(Self::BoundOutbounds)
        } else if metadata.dns_port != 0 && !metadata.has_feature("feature-embedded-dns") {
            Some(Self::EnvoyDns)
        } else {
            None
        }
    }

    fn in_dataplane(dataplane: &Dataplane) -> Option<Self> {
        if dataplane.is_builtin_gateway() {
            return Some(Self::BuiltinGateway);
        }
        if !dataplane.networking.listeners.is_empty() {
            return Some(Self::ZoneListeners);
        }

        let lists = dataplane.networking.transparent_proxying.as_ref()?;
        if lists.reachable_backends.is_some() {
            Some(Self::ReachableBackends)
        } else if !lists.reachable_services.is_empty() {
            Some(Self::ReachableServices)
        } else if !lists.direct_access_services.is_empty() {
            Some(Self::DirectAccess)
        } else {
            None
        }
    }

    /// The obstacle that all proxies of the mesh have.
    fn in_mesh(context: &ProxyContext<'_>) -> Option<Self> {
        if context.settings.auto_reachable_services {
            return Some(Self::AutoReachableServices);
        }
        if context.include_shadow {
            return Some(Self::ShadowPolicies);
        }

        let mesh = context.dataplane.mesh();
        let route = context.world.list_in(Kind::TrafficRoute, mesh).next()?;
        Some(Self::TrafficRoute(route.key.clone()))
    }
}

impl Edition {
    /// Fails for a proxy that may not know every service, or whose own resources depend on its
    /// outbounds.
    pub fn for_proxy(context: &ProxyContext<'_>) -> Result<Edition, NoCatalogue> {
        let dataplane = context.dataplane.view::<Dataplane>();
        let dataplane = dataplane.ok_or(NoCatalogue::InvalidResource)?;
        let obstacle = NoCatalogue::in_metadata(context.metadata)
            .or_else(|| NoCatalogue::in_dataplane(dataplane))
            .or_else(|| NoCatalogue::in_mesh(context));
        if let Some(obstacle) = obstacle {
            return Err(obstacle);
        }

        let own = MeshOfProxy::of(context).map_err(|_| NoCatalogue::InvalidResource)?;
        if own.mesh.mesh_services.mode == MeshServicesMode::ReachableBackends {
            return Err(NoCatalogue::ReachableBackendsMode);
        }

        Ok(Edition {
            mesh: context.dataplane.key.mesh.clone(),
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
    /// The bytes of all its pages.
    size: usize,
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
        self.size
    }
}

/// Generates a proxy that has an [`Edition`], with only the reserved and the `pinned` services. The
/// last resource is its manifest. If a policy keeps the proxy from using the catalogue, the result
/// is that of [`generate_traced`], with the reason.
pub fn generate(
    context: &ProxyContext<'_>,
    memo: &Memo,
    catalogue: &Catalogue,
    pinned: &BTreeSet<String>,
) -> (Generation, Option<NoCatalogue>) {
    memo.for_proxy(&context.dataplane.key, || {
        match with_manifest(context, memo, catalogue, pinned) {
            Ok(generation) => (generation, None),
            Err(reason) => (generate_traced(context, memo), Some(reason)),
        }
    })
}

fn with_manifest(
    context: &ProxyContext<'_>,
    memo: &Memo,
    catalogue: &Catalogue,
    pinned: &BTreeSet<String>,
) -> Result<Generation, NoCatalogue> {
    let mut services = catalogue
        .audiences
        .reserved(context.world, context.dataplane)
        .ok_or(NoCatalogue::Policies)?;
    services.extend(pinned.iter().cloned());
    let mut generation = generate_sidecar(context, memo, Some(&services));
    if let Ok(resources) = &generation.resources
        && resources
            .last()
            .is_none_or(|last| last.type_url != TYPE_URL)
    {
        return Err(match generation.first_use.and_then(|it| it.obstacle) {
            Some(_) => NoCatalogue::NoFirstUse,
            None => NoCatalogue::Patches,
        });
    }
    if let Some(first_use) = &mut generation.first_use {
        first_use.listeners = catalogue.outbounds;
    }
    Ok(generation)
}
