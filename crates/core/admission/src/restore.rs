//! Restores the meshes, keys and policies of a global from the copies that a frozen zone has of
//! them.
//!
//! Both sides list these resources in one form, so that they can be compared. The global then
//! stores the zone's versions as they are: it made their defaults, labels and keys itself when they
//! were first written, and must not make new ones.

use crate::{
    AdmissionError, Context, Origin, WriteRequest, admit_blocking, admit_deletion, hidden,
};
use ikada_api_types::zone::{RestoreChange, SyncedResource};
use ikada_model::{Key, Kind, Labels, Resource, kind::kds, kri, labels};
use ikada_world::{Expect, Op, Put, World};
use ikada_zone_state::sync::canonical::canonical;
use ikada_zone_state::{
    holds::Authority,
    zones::{keeps_name, may_cross},
};
use serde_json::json;

/// Zones get only the public half of these keys, which cannot bring back the private one.
const ZONE_TOKEN_KEYS: &str = "zone-token-signing-";

/// Whether a global writes such a resource, and zones get the whole of it.
fn is_restorable(key: &Key, all: &Labels) -> bool {
    let label = |name| all.get(name).map(String::as_str);
    key.kind.descriptor().kds & kds::G2Z == kds::G2Z
        && Authority::of(key.kind, all) == Authority::Global
        && may_cross(key)
        && !(key.kind == Kind::GlobalSecret && key.name.starts_with(ZONE_TOKEN_KEYS))
        && label(labels::ORIGIN).is_none_or(|origin| origin == "global")
        && label("kuma.io/kds-sync") != Some("disabled")
        && label(ikada_model::own_fields::STAND_IN_LABEL).is_none()
}

fn is_skipped(label: &str, skip_prefixes: &[String]) -> bool {
    skip_prefixes.iter().any(|prefix| label.starts_with(prefix))
}

fn listed(r: &Resource, is_global: bool, skip_prefixes: &[String]) -> SyncedResource {
    let mut all = Labels::clone(&r.labels);
    all.retain(|label, _| label != labels::ORIGIN && !is_skipped(label, skip_prefixes));
    let mut name = r.name().to_owned();
    let mut name_in_zones = r.name().to_owned();
    if !keeps_name(r.kind()) {
        let shown = r
            .label(labels::DISPLAY_NAME)
            .filter(|shown| !shown.is_empty())
            .unwrap_or(r.name());
        if is_global {
            name_in_zones = kri::synced_name(
                &r.key.mesh,
                shown,
                all.get(labels::ZONE).map(String::as_str),
                all.get(labels::NAMESPACE).map(String::as_str),
            );
        } else {
            shown.clone_into(&mut name);
        }
        all.insert(labels::DISPLAY_NAME.to_owned(), shown.to_owned());
    }
    let spec = r.spec.parsed();
    let spec = canonical(r.kind(), &spec).unwrap_or(spec);
    let mut shown = if r.kind().descriptor().admin_only {
        json!({})
    } else {
        spec.clone()
    };
    hidden::hide(r.kind(), r.spec.text(), &mut shown);
    SyncedResource {
        kind: r.kind().name().to_owned(),
        mesh: r.mesh().to_owned(),
        name,
        name_in_zones,
        own: false,
        version: Some(r.version),
        labels: Some(all),
        without_keys: (shown != spec).then_some(shown),
        spec,
    }
}

/// What is written on the global, as this control plane has it. A zone lists its own secrets with
/// `own: true` and without their contents: it has no copy of the global's secrets of these names.
/// `skip_prefixes`: of labels that a global does not send.
pub fn list(world: &World, is_global: bool, skip_prefixes: &[String]) -> Vec<SyncedResource> {
    let item = |r: &Resource| {
        let is_own = !is_global
            && r.kind().descriptor().has(kds::PROVIDED_BY_ZONE)
            && r.label(labels::ORIGIN) != Some("global");
        if is_own {
            keeps_name(r.kind()).then(|| SyncedResource {
                kind: r.kind().name().to_owned(),
                mesh: r.mesh().to_owned(),
                name: r.name().to_owned(),
                name_in_zones: r.name().to_owned(),
                own: true,
                ..SyncedResource::default()
            })
        } else {
            is_restorable(&r.key, &r.labels).then(|| listed(r, is_global, skip_prefixes))
        }
    };
    let kinds = Kind::all().filter(|kind| {
        kind.descriptor().has(kds::PROVIDED_BY_GLOBAL)
            && *kind != Kind::Config
            && !kind.is_access_control()
    });
    kinds
        .flat_map(|kind| world.list(kind))
        .filter_map(|r| item(r))
        .collect()
}

/// Why a change cannot be written on the global.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Its type is unknown.
    #[error("there is no resource type {0:?}")]
    UnknownKind(String),
    /// It is not a resource that is written on a global.
    #[error("{0} is not among what a global sends to its zones")]
    NotSynced(Key),
    /// It deletes a mesh that has proxies.
    #[error("{0} cannot be deleted: {1}")]
    InUse(Key, AdmissionError),
    /// Its spec or labels are invalid.
    #[error("{0}: {1}")]
    Invalid(Key, AdmissionError),
}

/// The operations of a change. It may block for a while.
pub fn operations(
    cx: Context<'_>,
    change: RestoreChange,
    skip_prefixes: &[String],
) -> Result<Vec<Op>, RestoreError> {
    let kind = Kind::by_name(&change.kind)
        .ok_or_else(|| RestoreError::UnknownKind(change.kind.clone()))?;
    let key = Key::new(
        kind,
        if kind.is_mesh_scoped() {
            &change.mesh
        } else {
            ""
        },
        &change.name,
    );
    let stored = cx.world.get(&key);
    let mut all = change.labels;
    if !is_restorable(&key, &all) || stored.is_some_and(|r| !is_restorable(&key, &r.labels)) {
        return Err(RestoreError::NotSynced(key));
    }
    let expect = change.version.map_or(Expect::Absent, Expect::Version);
    let Some(spec) = change.spec else {
        let rest = stored.map_or(Ok(Vec::new()), |stored| {
            admit_deletion(cx, Origin::Restore, stored).map(|deletion| deletion.ops)
        });
        let rest = rest.map_err(|e| RestoreError::InUse(key.clone(), e))?;
        return Ok([Op::Delete { key, expect }]
            .into_iter()
            .chain(rest.into_iter().skip(1))
            .collect());
    };
    // Sync adds these two labels. No later write could remove them, so the files that the resource
    // came from could not be applied again.
    all.retain(|label, value| {
        label != labels::ORIGIN
            && (label != labels::DISPLAY_NAME || *value != change.name || keeps_name(kind))
    });
    let is_kept = |label: &str| {
        label == labels::ORIGIN || label == labels::DISPLAY_NAME || is_skipped(label, skip_prefixes)
    };
    let kept = stored
        .iter()
        .flat_map(|r| r.labels.iter())
        .filter(|(label, _)| is_kept(label));
    all.extend(kept.map(|(label, value)| (label.clone(), value.clone())));
    let admitted = admit_blocking(cx, WriteRequest::copied(Origin::Restore, &key, &all, &spec));
    let put = admitted
        .map_err(|e| RestoreError::Invalid(key.clone(), e))?
        .put;
    Ok(vec![Op::Put(Put {
        owner: put.owner.filter(|_| stored.is_none()),
        expect,
        ..put
    })])
}
