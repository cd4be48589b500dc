//! Who a proxy is to others, and whom it takes for a member of its mesh.

use crate::{
    Read,
    context::{GenerateError, ProxyContext},
    view::ProxyView,
    wire::{
        hcm::static_cluster,
        naming::Naming,
        proto::{duration, pipe, seconds},
        resources::{HttpVersion, ProxyPart, ResourceSet},
        tls::{self, Issuer, Membership, SPIRE_AGENT},
    },
};
use ikada_model::{
    Kri, Mesh, Resource,
    kinds::mesh_identity::{MeshIdentity, ProviderType, Terms},
};
use ikada_policy::identity::{
    Selected, add_pem, has_identities, selected_identity, shown_identity, trust_bundles,
};
use std::{collections::BTreeMap, sync::Arc};

/// The CAs of everybody who may be a member, by trust domain. `mesh_ca`: of the backend in use.
pub(crate) fn trusted(proxy: &ProxyView<'_>, mesh_ca: Option<&String>) -> BTreeMap<String, String> {
    let mut all = if has_identities(proxy.mesh) {
        trust_bundles(proxy.context.world, proxy.mesh_name)
    } else {
        BTreeMap::new()
    };
    if let Some(pem) = mesh_ca.filter(|_| proxy.mesh.mtls_enabled()) {
        add_pem(all.entry(proxy.mesh_name.to_owned()).or_default(), pem);
    }
    all
}

/// How a proxy takes part in its mesh. Whom a change of identities and trusts concerns follows from
/// the mesh and the labels of the proxy, so nothing is noted of what is read here.
pub(crate) fn membership(
    context: &ProxyContext<'_>,
    mesh: &Mesh,
    naming: Naming,
) -> Result<Membership, GenerateError> {
    let world = context.world;
    let dataplane = context.dataplane;
    let name = dataplane.mesh();
    let bundles = if has_identities(mesh) {
        trust_bundles(world, name)
    } else {
        BTreeMap::new()
    };
    let shares_domain = bundles.contains_key(name);
    let select = if context.secrets.redacted {
        shown_identity
    } else {
        selected_identity
    };
    let found = match select(
        world,
        mesh,
        dataplane,
        &context.settings.zone,
        !context.secrets.unbound,
    ) {
        Selected::None => Ok(Membership::of_mesh(naming, name, bundles.keys())),
        Selected::Identity(resource, terms) if is_of_agent(&terms.spec) => {
            of_agent(context, resource, &terms)
        }
        Selected::Identity(resource, _) => {
            let mut domains: Vec<String> = bundles.into_keys().collect();
            if mesh.mtls_enabled() && domains.iter().all(|d| d != name) {
                domains.push(name.to_owned());
                domains.sort_unstable();
            }
            Ok(Membership::of_identity(&Kri::of(resource), domains))
        }
        Selected::Awaited(resource) => Err(invalid(
            resource,
            "it is for this proxy and not ready, see its status".to_owned(),
        )),
    };
    found.map(|mut membership| {
        membership.shares_domain = shares_domain;
        membership
    })
}

fn invalid(resource: &Resource, error: impl std::fmt::Display) -> GenerateError {
    GenerateError::Invalid {
        resource: resource.key.to_string(),
        message: error.to_string(),
    }
}

fn is_of_agent(identity: &MeshIdentity) -> bool {
    identity
        .provider
        .as_ref()
        .is_some_and(|p| p.kind == ProviderType::Spire)
}

fn of_agent(
    context: &ProxyContext<'_>,
    resource: &Arc<Resource>,
    terms: &Terms,
) -> Result<Membership, GenerateError> {
    if !context.metadata.has_feature("feature-spire") {
        let message = "its certificates come from a SPIRE agent, and this proxy was started \
                       without one (KUMA_DATAPLANE_RUNTIME_SPIRE_SUPPORTED)";
        return Err(invalid(resource, message.to_owned()));
    }
    let zone = &context.settings.zone;
    let identity = &terms.spec;
    let id = identity
        .spiffe_id(resource, context.dataplane, zone)
        .map_err(|e| invalid(resource, e))?;
    Ok(Membership::of_agent(
        id,
        identity
            .trust_domain(resource, zone)
            .map_err(|e| invalid(resource, e))?,
    ))
}

/// Adds the way to the SPIRE agent, for a proxy that has its certificate from there.
pub(crate) fn add_agent(proxy: &ProxyView<'_>, set: &mut ResourceSet) {
    if proxy.membership.issuer != Issuer::Agent {
        return;
    }
    let context = proxy.context;
    let mesh = proxy.mesh;
    let is_bound = !context.secrets.unbound;
    let Selected::Identity(_, terms) = selected_identity(
        context.world,
        mesh,
        context.dataplane,
        &context.settings.zone,
        is_bound,
    ) else {
        return;
    };
    let timeout = terms
        .spec
        .provider
        .as_ref()
        .and_then(|p| p.spire.as_ref()?.agent.as_ref()?.timeout);
    let path = if context.metadata.spire_socket.is_empty() {
        &context.settings.spire_socket
    } else {
        &context.metadata.spire_socket
    };
    let mut item = static_cluster(SPIRE_AGENT, pipe(path), ProxyPart::System);
    item.cluster.connect_timeout = duration(timeout.filter(|t| !t.is_zero())).or(seconds(1));
    item.speak(HttpVersion::Two);
    set.add_cluster(item);
}

/// Adds the CAs of the meshes whose gateways the proxy calls. Where one is missing, the proxy's own
/// stands in, by which no server of that mesh can be verified. Envoy would otherwise hold back all
/// clusters while it waits for the secret.
pub(crate) fn trust_other_meshes<'m>(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    meshes: impl Iterator<Item = &'m String>,
) {
    let secrets = proxy.context.secrets;
    for mesh in meshes.filter(|mesh| *mesh != proxy.mesh_name && proxy.mtls().is_some()) {
        proxy.world.reader.read(Read::OtherMeshes);
        let has_mtls = proxy
            .world
            .mesh(mesh)
            .and_then(|other| other.view::<Mesh>())
            .is_some_and(Mesh::mtls_enabled);
        let pem = secrets
            .meshes
            .get(mesh)
            .and_then(|of_mesh| of_mesh.mesh_ca.as_ref())
            .or(secrets.mesh_ca.as_ref());
        pem.filter(|_| has_mtls)
            .into_iter()
            .for_each(|pem| tls::add_authority(set, &proxy.naming.ca_secret(mesh), pem));
    }
}
