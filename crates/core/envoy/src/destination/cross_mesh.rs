//! Gateways of other meshes as destinations. An outbound names the mesh with the tag
//! `kuma.io/mesh`.

use crate::{
    destination::{
        Destination, Target,
        endpoints::{Localities, add_dialled},
    },
    memo::{inputs::Input, reach::Read},
    view::MeshView,
};
use ikada_model::{Kind, Mesh, Tags, labels, labels::TAG_SERVICE};
use ikada_policy::{gateway::cross_mesh::listeners_of, select::tags_match};
use ikada_topology::{DialAddress, gateway_host};

/// The mesh that the tags of a destination name.
pub(crate) fn mesh_of(tags: &Tags) -> Option<&str> {
    tags.get(labels::MESH).map(String::as_str)
}

/// The tags that the gateway itself has.
pub(super) fn without_mesh(tags: &Tags) -> Tags {
    tags.iter()
        .filter(|(key, _)| *key != labels::MESH)
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

impl Destination {
    /// The mesh that it names, which may be the client's own.
    pub(crate) fn named_mesh(&self) -> Option<&str> {
        match &self.target {
            Target::Legacy { tags } => mesh_of(tags),
            Target::Resource { .. } => None,
        }
    }
}

/// Looks into a mesh on behalf of a client. `None` unless both meshes have mTLS, which cross-mesh
/// traffic needs.
pub(super) fn in_mesh<T>(
    client: &MeshView<'_>,
    name: &str,
    look: impl FnOnce(&MeshView<'_>) -> T,
) -> Option<T> {
    client.world.reader.read(Read::OtherMeshes);
    let mesh = client
        .world
        .mesh(name)?
        .view::<Mesh>()
        .filter(|mesh| mesh.mtls_enabled() && client.mtls().is_some())?;
    let other = MeshView {
        mesh_name: name,
        mesh,
        ..client.again()
    };
    let found = look(&other);
    client.world.note_all(other.world.trace(client.tick));
    Some(found)
}

/// Adds the cross-mesh listeners in this zone that have these tags.
pub(crate) fn add_listeners(
    out: &mut Localities,
    mesh_view: &MeshView<'_>,
    tags: &Tags,
    share: u32,
) {
    let Some(service) = tags.get(TAG_SERVICE) else {
        return;
    };
    let world = &mesh_view.world;
    for resource in world.dataplanes_of_service(mesh_view.mesh_name, service) {
        let Some(dataplane) = resource
            .view::<ikada_model::Dataplane>()
            .filter(|dataplane| dataplane.is_builtin_gateway())
        else {
            continue;
        };
        world.note(Input::All(Kind::MeshGateway, mesh_view.mesh_name.into()));
        let Some(address) = world.resolve(gateway_host(dataplane)) else {
            continue;
        };
        for listener in listeners_of(world.unrecorded(), resource)
            .into_iter()
            .filter(|listener| tags_match(tags, &listener.tags))
        {
            add_dialled(
                out,
                mesh_view,
                DialAddress::at(address, listener.spec.port),
                &listener.tags,
                share,
            );
        }
    }
}
