//! What comes back to a global after a change has reached its zones.
//!
//! A zone derives MeshServices and MeshTrusts from the change and syncs them, and the global passes
//! them on. Without that second round, the other zones would seem to reject a new identity.

use crate::zone::Zone;
use ikada_model::{
    Key, Kind, Labels, Mesh, Resource, Tags, Timestamp,
    kinds::external_service::ExternalService,
    labels::{ORIGIN, TAG_SERVICE, TRUST_OF_ZONE, ZONE},
    mesh::MeshServicesMode,
};
use ikada_world::{Command, EntryMeta, Expect, Op, Put, World};
use ikada_zone_state::{
    sync::{export::Exporter, rules::Direction},
    trust::ZoneTrust,
};

fn delete(key: Key) -> Op {
    let expect = Expect::Any;
    Op::Delete { key, expect }
}

/// The resources that `zone` has derived or was given itself, and that `other` has differently.
fn differing<'z>(
    zone: &'z Zone,
    other: &'z Zone,
    kind: Kind,
) -> impl Iterator<Item = &'z Resource> {
    let all = zone.world.list(kind).map(|resource| &**resource);
    all.filter(|resource| {
        let counterpart = other.world.get(&resource.key);
        resource.label(ORIGIN) != Some("global")
            && counterpart.is_none_or(|counterpart| counterpart.spec != resource.spec)
    })
}

/// The global's writes for what one zone derives from the change.
fn of_zone(global: &World, [before, after]: &[Zone; 2]) -> Vec<Op> {
    let exporter = Exporter {
        direction: Direction::ToGlobal,
        zone: after.name().to_owned(),
        ..Exporter::of_global(&[])
    };
    let sent =
        |zone: &Zone, resource: &Resource| Some(exporter.export(&zone.world, resource)?.item);
    let mut ops = Vec::new();
    for service in differing(before, after, Kind::MeshService) {
        let is_gone = after.world.get(&service.key).is_none();
        let item = sent(before, service).filter(|item| is_gone && global.get(&item.key).is_some());
        ops.extend(item.map(|item| delete(item.key)));
    }
    for item in differing(after, before, Kind::MeshService).filter_map(|it| sent(after, it)) {
        ops.push(Op::Put(Put {
            status: item.status,
            ..Put::new(item.key, item.labels, item.spec)
        }));
    }
    // Only a MeshIdentity of the global makes a zone derive a MeshTrust here, and that gives the
    // zone the right to have it distributed.
    let trusts = differing(after, before, Kind::MeshTrust).filter_map(|it| sent(after, it));
    for item in trusts {
        if ZoneTrust::of(global, after.name()) != ZoneTrust::Published {
            continue;
        }
        let name = format!("copy-of-{}", item.key.name);
        let key = Key::new(Kind::MeshTrust, &item.key.mesh, &name);
        ops.push(Op::Put(Put::new(key, Labels::new(), item.spec)));
    }
    ops
}

/// The global after its zones have answered a change, if that differs. `zones` are its views before
/// and after the change.
pub(super) fn answered(global: &World, zones: &[[Zone; 2]]) -> Option<World> {
    let is_withdrawn = |copy: &Resource| {
        let zone = copy.label(TRUST_OF_ZONE);
        zone.is_some_and(|zone| ZoneTrust::of(global, zone) == ZoneTrust::Withdrawn)
    };
    let withdrawn = global.list(Kind::MeshTrust).filter(|it| is_withdrawn(it));
    let mut ops: Vec<Op> = withdrawn.map(|copy| delete(copy.key.clone())).collect();
    ops.extend(zones.iter().flat_map(|pair| of_zone(global, pair)));
    if ops.is_empty() {
        return None;
    }
    let entry = EntryMeta {
        index: global.index() + 1,
        time: Timestamp::ZERO,
    };
    let id = (u128::MAX - u128::from(entry.index)).to_be_bytes();
    Some(global.apply(entry, &Command { id, ops }).0)
}

/// What decides the `availableServices` of a zone's ingresses, besides its Dataplanes.
fn offer_inputs(zone: &Zone) -> Vec<(String, Vec<Tags>)> {
    let of_mesh = |resource: &Resource| {
        let mesh = resource.view::<Mesh>()?;
        let external = zone.world.list_in(Kind::ExternalService, resource.name());
        let bound: Vec<_> = external
            .filter_map(|service| Some(service.view::<ExternalService>()?.tags.clone()))
            .filter(|tags| tags.get(ZONE).is_some_and(|name| name == zone.name()))
            .filter(|_| mesh.routing.zone_egress)
            .collect();
        let mut dataplanes = zone.world.list_in(Kind::Dataplane, resource.name());
        let has_services = !bound.is_empty() || dataplanes.next().is_some();
        let is_offered = mesh.mesh_services.mode != MeshServicesMode::Exclusive;
        (is_offered && has_services).then(|| (resource.name().to_owned(), bound))
    };
    let meshes = zone.world.list(Kind::Mesh);
    Vec::from_iter(meshes.filter_map(|mesh| of_mesh(mesh)))
}

fn has_ingress(zone: &Zone) -> bool {
    let mut ingresses = zone.world.list(Kind::ZoneIngress);
    ingresses.any(|ingress| ingress.zone() == zone.name())
}

/// The meshes and names of the external services that a zone's ingress would begin to offer. Other
/// zones have no endpoint for them until it does, which does not make them unreachable.
pub(super) fn new_offers([before, after]: &[Zone; 2]) -> Vec<(String, String)> {
    let offers = |zone: &Zone| -> Vec<(String, Tags)> {
        let meshes = offer_inputs(zone).into_iter();
        meshes
            .flat_map(|(mesh, bound)| bound.into_iter().map(move |tags| (mesh.clone(), tags)))
            .collect()
    };
    if !has_ingress(after) {
        return Vec::new();
    }
    let old = offers(before);
    let new = offers(after).into_iter().filter(|it| !old.contains(it));
    new.filter_map(|(mesh, tags)| Some((mesh, tags.get(TAG_SERVICE)?.to_string())))
        .collect()
}

/// Says so if the ingress of a zone would offer other legacy services, which is not simulated.
pub(super) fn doubt_about_offers([before, after]: &[Zone; 2]) -> Option<String> {
    let zone = after.name();
    (has_ingress(after) && offer_inputs(before) != offer_inputs(after)).then(|| {
        format!(
            "The ingress of zone {zone} would offer other services. What that changes in other \
             zones was not compared."
        )
    })
}
