//! Calls by address: a connection to a listed address and port reaches exactly that instance, as
//! opaque TCP over mTLS. [`ikada_first_use::listed`] has the format.
//!
//! A node's [`ListedTable`] follows the `World`, and is the same for all proxies of a mesh. The
//! `template` is part of each proxy's generation. The sidecar joins both with [`expand_call`].
//!
//! Every proxy gets every address, whatever its reachable services. An address that it lacked would
//! be called in plain text, so the server's permissions could not decide.

mod expansion;
mod table;
pub(crate) mod template;

pub use expansion::{AddressCall, connections_gauge, expand_call, expand_withdrawn, is_excluded};
pub use table::{ListedTable, OutdatedRows};
pub use template::template_resource;

use crate::{Generated, Memo, ProxyContext, generate::generate_sidecar};
use ikada_model::{Mesh, mesh::MeshBehaviour};
use ikada_policy::identity::issues_certificates;
use ikada_topology::ServiceInstance;
use ikada_world::World;
use std::{collections::BTreeSet, net::SocketAddr};
use table::ListingMesh;

/// Whether a mesh has calls by address, which need mTLS and Ikada's mode.
pub fn is_enabled(world: &World, mesh_name: &str) -> bool {
    world.mesh(mesh_name).is_some_and(|stored| {
        let has_mtls = |mesh| issues_certificates(world, mesh_name, mesh);
        MeshBehaviour::of(&stored.labels).is_ikada() && stored.view::<Mesh>().is_some_and(has_mtls)
    })
}

/// Whether a cluster is that of a MeshService of this zone, under either scheme of names.
pub fn is_service_in_zone(cluster: &str, zone: &str) -> bool {
    let of_service = match Vec::from_iter(cluster.split('_'))[..] {
        ["kri", "msvc", _, zone, _, _, ..] | [_, _, _, zone, "msvc", _] => zone,
        _ => return false,
    };
    of_service == zone || of_service.is_empty()
}

/// The cluster and the listener that a sidecar generates for an address which these `instances`
/// list. It is `None` if the call stays plain text. An ordinary listener at the address would win.
pub fn generate_call(
    context: &ProxyContext<'_>,
    memo: &Memo,
    address: SocketAddr,
    instances: &[ServiceInstance<'_>],
) -> Option<Vec<Generated>> {
    let mesh_name = context.dataplane.mesh();
    let mesh = ListingMesh::of(context.world, mesh_name, &context.settings.zone)?;
    let owners: Vec<_> = instances.iter().filter_map(|it| mesh.owner(it)).collect();
    if owners.is_empty() {
        return None;
    }

    let template = generate_sidecar(context, memo, Some(&BTreeSet::new())).call_template?;
    let is_own = template.own_addresses.contains(&address.to_string());
    if is_own
        || (address.is_ipv6() && !template.has_ipv6)
        || is_excluded(&template, address, &owners)
    {
        return None;
    }

    let call = expand_call(&template, address, &owners)?;
    Some(vec![call.cluster, call.listener])
}
