//! `POST /zone/confirm`: an operator accepts the other side of a link as it is. Not in Kuma.
//!
//! The link deletes and replaces resources once it reads the decision. What those are, it has
//! written into the ZoneInsight.

use crate::{
    base::{error::ApiError, state::ApiState},
    handlers::{
        writes::batch::preview_id,
        zone::errors::{conflict, invalid},
    },
};
use ikada_api_types::{
    batch::{BatchItem, BatchResult, ItemOutcome, ResourceId},
    zone::ConfirmRequest,
};
use ikada_model::{Key, Kind, Mode};
use ikada_world::{Op, World};
use ikada_zone_state::{
    holds::{HELD_RESOURCES, HeldResources, NAME_CLAIMED},
    sync::rules::Direction,
    zone_online,
    zones::{self, Peer},
};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeSet;

const RELEASES: &str = "connected Kuma control planes receive the state of this one, and delete \
                        the resources that are missing here";
const MOVES_NAME: &str = "the name belongs to the new cluster, whose resources replace those of \
                          the former one, and the former one is refused";
const ACCEPTS_GLOBAL: &str = "the zone follows another global, and keeps a listed resource only if \
                              that has one of the same name, which replaces it";
const APPLIES_HELD: &str = "the held deletions and changes are applied";

/// The operations of a confirmation, and what follows from them. Both are empty if nothing waits.
#[derive(Default)]
pub struct Decision {
    pub ops: Vec<Op>,
    /// The first item is the Zone, whose warnings say what kind of decision this is.
    pub preview: BatchResult,
}

/// What a confirmation does to the link.
struct LinkChange {
    op: Op,
    effect: &'static str,
    resources: HeldResources,
    /// The cluster or the global that it accepts.
    accepted: String,
}

/// The zone that a request to a global names. It is `None` in a zone.
fn peer_zone<'r>(
    state: &ApiState,
    request: &'r ConfirmRequest,
) -> Result<Option<&'r str>, ApiError> {
    let own = &state.options.zone;
    match (state.options.mode, request.zone.as_deref()) {
        (Mode::Global, None) => Err(invalid(
            "on a global control plane the zone has to be named",
        )),
        (Mode::Global, zone) => Ok(zone),
        (_, Some(other)) if other != own => Err(invalid(format!("this is the zone {own:?}"))),
        _ => Ok(None),
    }
}

/// A new sender has not said what it has, so any copy may be deleted.
fn all_copies(world: &World, direction: Direction, zone: &str) -> HeldResources {
    let kinds = direction
        .kinds()
        .filter(|kind| *kind != Kind::Config && !kind.descriptor().insight);
    let copies = kinds.flat_map(|kind| direction.copies(zone, world, kind));
    HeldResources {
        deleted: copies.map(|copy| ResourceId::from(&copy.key)).collect(),
        ..HeldResources::default()
    }
}

/// `sync` is that of the ZoneInsight.
fn link_change(
    world: &World,
    zone: Option<&str>,
    is_connected: bool,
    sync: &Value,
) -> Result<Option<LinkChange>, ApiError> {
    let held = &sync["held"];
    let claimant = held["claimant"].as_str();
    if let Some((zone, claimant)) = zone.zip(claimant).filter(|_| held["cause"] == NAME_CLAIMED) {
        if is_connected {
            return Err(conflict(
                "the cluster that has this name is connected: stop it first",
            ));
        }
        return Ok(Some(LinkChange {
            op: zones::move_name(world, zone, claimant),
            effect: MOVES_NAME,
            resources: all_copies(world, Direction::ToGlobal, zone),
            accepted: claimant.to_owned(),
        }));
    }

    let Some((peer, op)) = Peer::read(world, zone).zip(zones::confirm(world, zone)) else {
        return Ok(None);
    };
    let (effect, resources) = if peer.stranger.is_empty() {
        // Until the first sync after a join, the insight may be about an earlier global. A link
        // that is down would also apply what changes until it is back.
        let is_unsynced = !is_connected || (peer.keeps_own && peer.heard_by.is_empty());
        let listed = HeldResources::deserialize(&sync[HELD_RESOURCES]).ok();
        let listed = listed.filter(|_| !is_unsynced).ok_or_else(|| {
            conflict(
                "what is held back is not known: try again when the link is up and has synced, and \
                 all nodes here run this version",
            )
        })?;
        (APPLIES_HELD, listed)
    } else {
        (ACCEPTS_GLOBAL, all_copies(world, Direction::ToZone, ""))
    };
    Ok(Some(LinkChange {
        op,
        effect,
        resources,
        accepted: peer.stranger,
    }))
}

/// A mesh with Dataplanes is not deleted, as by `DELETE /meshes/NAME`.
fn require_unused(world: &World, deleted: &[ResourceId]) -> Result<(), ApiError> {
    let mut meshes = deleted.iter().filter(|id| id.kind == Kind::Mesh.name());
    let Some(mesh) = meshes.find(|id| world.has_any(Kind::Dataplane, &id.name)) else {
        return Ok(());
    };
    Err(conflict(&format!(
        "this could delete the mesh {:?} and its CA, although it has Dataplanes. Give the mesh to \
         the global, with `ikadactl zone restore-global`, or with `ikadactl zone leave` and \
         `ikadactl zone join` if that is a new one. To drop the mesh, first delete its Dataplanes",
        mesh.name
    )))
}

/// A Kuma deletes each mesh that its global lacks.
fn require_meshes(world: &World) -> Result<(), ApiError> {
    let mut dataplanes = world.list(Kind::Dataplane);
    let Some(orphan) = dataplanes.find(|it| world.mesh(it.mesh()).is_none()) else {
        return Ok(());
    };
    Err(conflict(&format!(
        "Kuma zones would delete the mesh {:?}, although it has Dataplanes. First apply it here \
         with its Secrets, or delete its Dataplanes",
        orphan.mesh()
    )))
}

fn item(id: ResourceId, outcome: ItemOutcome) -> BatchItem {
    BatchItem {
        id,
        outcome,
        warnings: Vec::new(),
    }
}

/// What the store deletes together with these, such as the CA of a MeshIdentity. The zone's own
/// resources outlive a Mesh.
fn companions(world: &World, deleted: &[ResourceId]) -> Vec<BatchItem> {
    let keys: BTreeSet<Key> = deleted.iter().filter_map(ResourceId::key).collect();
    keys.iter()
        .filter(|owner| owner.kind != Kind::Mesh)
        .flat_map(|owner| world.owned_by(owner))
        .filter(|key| key.kind != Kind::Config && !key.kind.descriptor().insight)
        .filter(|key| !keys.contains(key))
        .map(|key| item(ResourceId::from(key), ItemOutcome::Deleted))
        .collect()
}

fn preview(world: &World, zone: BatchItem, link: Option<&LinkChange>) -> BatchResult {
    let mut result = BatchResult {
        revision: world.revision(),
        items: vec![zone],
        ..BatchResult::default()
    };
    if let Some(LinkChange { resources, .. }) = link {
        for (ids, outcome) in [
            (&resources.deleted, ItemOutcome::Deleted),
            (&resources.replaced, ItemOutcome::Updated),
        ] {
            let items = ids.iter().map(|id| item(id.clone(), outcome));
            result.items.extend(items);
        }
        result.companions = companions(world, &resources.deleted);
        result.unlisted_companions = resources.unlisted;
    }

    result.preview_id = Some(preview_id(&(
        &result.items,
        &result.companions,
        result.unlisted_companions,
        link.map(|link| &link.accepted),
    )));
    result
}

/// `is_previewed` says that the request is a dry run, or names one.
pub fn decide(
    state: &ApiState,
    world: &World,
    request: &ConfirmRequest,
    is_previewed: bool,
) -> Result<Decision, ApiError> {
    let zone = peer_zone(state, request)?;
    let name = zone.unwrap_or(&state.options.zone);
    let insight = world.find(Kind::ZoneInsight, "", name);
    let sync = insight.map_or(&Value::Null, |it| &it.spec.value()["sync"]);
    let held = &sync["held"];
    if request.held.as_ref().is_some_and(|seen| seen != held) {
        return Err(conflict(
            "what is held back has changed since it was shown: look again",
        ));
    }

    let release = zones::release(world).filter(|_| request.release);
    // Who releases has been asked about a hold only if it was shown.
    let has_seen_hold = !held.is_null() && (is_previewed || request.held.is_some());
    let link = if !request.release || has_seen_hold {
        link_change(world, zone, zone_online(world, name), sync)?
    } else {
        None
    };
    if release.is_none() && link.is_none() {
        if sync["withheld"].is_string() && !request.release {
            return Err(conflict(
                "this control plane was restored: \"release\": true lets every Kuma delete what is \
                 missing here",
            ));
        }
        return Ok(Decision::default());
    }

    if !state.options.admission().unsafe_delete {
        if let Some(link) = &link {
            require_unused(world, &link.resources.deleted)?;
        }
        if release.is_some() {
            require_meshes(world)?;
        }
    }

    let effects = [
        release.as_ref().map(|_| RELEASES),
        link.as_ref().map(|link| link.effect),
    ];
    let zone = BatchItem {
        id: ResourceId::from(&Key::new(Kind::Zone, "", name)),
        outcome: ItemOutcome::Updated,
        warnings: effects.into_iter().flatten().map(str::to_owned).collect(),
    };
    Ok(Decision {
        preview: preview(world, zone, link.as_ref()),
        ops: release.into_iter().chain(link.map(|it| it.op)).collect(),
    })
}
