//! References to destinations in confs.

use crate::select::{kri_of_ref, labels_match};
use ikada_model::{
    BackendRef, Kind, Kri, Resource, Tags, TargetRefKind,
    labels::{ORIGIN, TAG_SERVICE},
    mesh::MeshBehaviour,
};
use ikada_world::World;
use serde::Deserialize;
use serde_json::Value;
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

/// Where a reference by labels is used. It decides among the services that have them.
#[derive(Clone, Copy)]
pub struct CallSite<'a> {
    /// The client's zone.
    pub zone: &'a str,
    /// The service whose route has the reference.
    pub called: Option<&'a Resource>,
}

/// How far a service is from a [`CallSite`], nearest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceDistance {
    Called,
    CalledZone,
    OwnZone,
    Elsewhere,
}

impl<'a> CallSite<'a> {
    /// The site of an outbound. It is `None` in a mesh where labels mean the oldest service.
    pub fn of_outbound(behaviour: MeshBehaviour, zone: &'a str) -> Option<Self> {
        behaviour
            .is_ikada()
            .then_some(CallSite { zone, called: None })
    }

    /// A service without the port is never preferred, or its arrival would fail the calls.
    pub fn distance(self, service: &Resource, section: &str) -> ServiceDistance {
        let is_in = |zone: &str| service.kind() == Kind::MeshService && service.zone() == zone;
        match self.called {
            _ if resolve_port(service, section).is_none() => ServiceDistance::Elsewhere,
            Some(called) if called.key == service.key => ServiceDistance::Called,
            Some(called) if called.kind() == Kind::MeshService && is_in(called.zone()) => {
                ServiceDistance::CalledZone
            }
            _ if is_in(self.zone) => ServiceDistance::OwnZone,
            _ => ServiceDistance::Elsewhere,
        }
    }
}

/// The `sectionName` of a reference, or else its port as text.
pub fn section_of_ref(r: &BackendRef) -> String {
    match r.port {
        Some(port) if r.target_ref.section_name.is_empty() => port.to_string(),
        _ => r.target_ref.section_name.clone(),
    }
}

/// Resolves a reference in a conf that `origin` contributed. `None`: nothing has the labels, or the
/// kind is no destination.
pub fn resolve_backend_ref(world: &World, origin: &Resource, r: &BackendRef) -> Option<Backend> {
    resolve_backend_ref_at(world, origin, r, None)
}

/// The same, with labels meaning [`nearest_with_labels`].
pub fn resolve_backend_ref_at(
    world: &World,
    origin: &Resource,
    r: &BackendRef,
    site: Option<CallSite<'_>>,
) -> Option<Backend> {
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
    let section = section_of_ref(r);
    let kri = if t.labels.is_empty() {
        kri_of_ref(origin, kind, &t.name, &t.namespace)
    } else {
        let all = world.candidates(kind, origin.mesh(), &t.labels);
        Kri::of(nearest_with_labels(all, &t.labels, &section, site)?)
    };
    Some(Backend::Real(kri.with_section(section)))
}

/// What a reference by labels to a port means: the called service, one of its zone, or one of the
/// client's zone. Among equals and without a site, it is the oldest, and then the first name.
pub fn nearest_with_labels<'w>(
    all: impl Iterator<Item = &'w Arc<Resource>>,
    wanted: &Tags,
    section: &str,
    site: Option<CallSite<'_>>,
) -> Option<&'w Arc<Resource>> {
    all.filter(|r| !wanted.is_empty() && labels_match(wanted, &r.labels))
        .min_by_key(|&r| {
            let distance = site.map(|site| site.distance(r, section));
            (distance, r.creation_time, r.name())
        })
}

/// The oldest resource that has all the labels, then the first name. Without labels, nothing.
pub fn oldest_with_labels<'w>(
    all: impl Iterator<Item = &'w Arc<Resource>>,
    wanted: &Tags,
) -> Option<&'w Arc<Resource>> {
    nearest_with_labels(all, wanted, "", None)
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
    hex::encode(&hash.finalize()[..8])
}

/// Port (number, section name) of a destination that a section means: a port name or a decimal
/// number.
pub fn resolve_port(destination: &Resource, section: &str) -> Option<(u32, String)> {
    let ports = crate::resource::ports(destination);
    let by_name = ports.iter().position(|(_, name)| name == section);
    let at = by_name.or_else(|| ports.iter().position(|(n, _)| n.to_string() == section))?;
    ports.into_iter().nth(at)
}

/// Visits the references of a route's conf at any depth, so that no filter has to declare its own.
pub fn each_backend_ref(conf: &Value, visit: &mut dyn FnMut(&BackendRef)) {
    match conf {
        Value::Object(fields) if fields.contains_key("kind") => {
            BackendRef::deserialize(conf).iter().for_each(visit);
        }
        Value::Object(fields) => fields
            .values()
            .for_each(|field| each_backend_ref(field, visit)),
        Value::Array(items) => items.iter().for_each(|item| each_backend_ref(item, visit)),
        _ => {}
    }
}
