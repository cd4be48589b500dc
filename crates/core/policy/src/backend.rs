//! References to destinations in confs.

use crate::select::{kri_of_ref, labels_match};
use ikada_model::{
    BackendRef, Kind, Kri, Resource, Tags, TargetRefKind,
    labels::{ORIGIN, TAG_SERVICE},
};
use ikada_world::World;
use sha2::{Digest, Sha256};
use std::{borrow::Borrow, sync::Arc};

/// What a backendRef means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Backend {
    /// A resource. By name it is not looked up: it may be missing. The section is the reference's
    /// sectionName or port as text, see [`resolve_port`].
    Real(Kri),
    /// A destination known by tags, `kuma.io/service` among them.
    Legacy(Tags),
}

/// Resolves a reference in a conf that `origin` contributed. `None`: nothing has the labels, or the
/// kind is no destination.
pub fn resolve_backend_ref(world: &World, origin: &Resource, r: &BackendRef) -> Option<Backend> {
    let t = &r.target_ref;
    if !r.is_real() {
        let mut tags = t.tags.clone();
        tags.insert(TAG_SERVICE.to_owned(), t.name.clone());
        return matches!(
            t.kind,
            TargetRefKind::MeshService | TargetRefKind::MeshServiceSubset
        )
        .then_some(Backend::Legacy(tags));
    }
    let kind = t.kind.resource()?;
    let section = match r.port {
        _ if !t.section_name.is_empty() => t.section_name.clone(),
        Some(port) => port.to_string(),
        None => String::new(),
    };
    let kri = if t.labels.is_empty() {
        kri_of_ref(origin, kind, &t.name, &t.namespace)
    } else {
        Kri::of(oldest_with_labels(
            world.list_in(kind, origin.mesh()),
            &t.labels,
        )?)
    };
    Some(Backend::Real(kri.with_section(section)))
}

/// What a reference by labels means: the oldest that has them all, then the first name. Without
/// labels, nothing.
pub fn oldest_with_labels<'w>(
    all: impl Iterator<Item = &'w Arc<Resource>>,
    wanted: &Tags,
) -> Option<&'w Arc<Resource>> {
    all.filter(|r| !wanted.is_empty() && labels_match(wanted, &r.labels))
        .min_by_key(|r| (r.creation_time, &r.key.name))
}

/// The MeshExternalService or MeshMultiZoneService of the global that has this name there. A zone
/// stores it under a hashed name, and a `backendRef` means it if the zone has none of its own.
/// MeshServices of other zones do not count: several zones may use one name.
pub fn of_global<'w>(
    mut all: impl Iterator<Item = &'w Arc<Resource>>,
    name: &str,
) -> Option<&'w Arc<Resource>> {
    all.find(|r| {
        r.kind() != Kind::MeshService
            && r.display_name() == name
            && r.label(ORIGIN) == Some("global")
    })
}

/// The MeshService that an outbound of a v3 mesh means by a name that its own zone lacks. It is the
/// oldest with that display name. Those of Kubernetes come last, because any namespace can choose
/// the name.
pub fn of_any_zone<'w, R: Borrow<Resource>>(
    all: impl Iterator<Item = &'w R>,
    name: &str,
) -> Option<&'w R> {
    all.map(|found| (found, Borrow::<Resource>::borrow(found)))
        .filter(|(_, r)| r.kind() == Kind::MeshService && r.display_name() == name)
        .min_by_key(|&(_, r)| (!r.namespace().is_empty(), r.creation_time, r.name()))
        .map(|(found, _)| found)
}

/// Name of the cluster of a destination that is known by tags: the service, and a hash when other
/// tags narrow it down.
pub fn cluster_of_tags(tags: &Tags) -> String {
    let service = tags.get(TAG_SERVICE).map_or("", String::as_str);
    if tags.len() <= 1 {
        return service.to_owned();
    }
    format!("{service}-{}", hash_of_tags(tags))
}

/// The 16 hexadecimal digits that stand for tags in the name of a cluster.
pub fn hash_of_tags<'t>(tags: impl IntoIterator<Item = (&'t String, &'t String)>) -> String {
    let mut hash = Sha256::new();
    for (k, v) in tags {
        hash.update(k.as_bytes());
        hash.update(v.as_bytes());
    }
    hash.finalize()
        .iter()
        .take(8)
        .map(|b| format!("{b:02x}"))
        .collect()
}

/// Port (number, section name) of a destination that a section means: a port name or a decimal
/// number.
pub fn resolve_port(destination: &Resource, section: &str) -> Option<(u32, String)> {
    let ports = crate::resource::ports(destination);
    let by_name = ports.iter().position(|(_, name)| name == section);
    let at = by_name.or_else(|| ports.iter().position(|(n, _)| n.to_string() == section))?;
    ports.into_iter().nth(at)
}
