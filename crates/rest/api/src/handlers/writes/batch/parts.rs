//! The size of one atomic write, and the parts of a batch that exceeds it. A batch is split only if
//! its request allows that, and in the [`order`](super::order) that opens no access in between.

use super::{
    TITLE,
    order::{self, WriteStage},
};
use crate::base::{endpoint::Param, error::ApiError};
use http::StatusCode;
use ikada_api_types::batch::ResourceId;
use ikada_model::Key;
use ikada_world::{Op, World};
use std::collections::BTreeMap;

/// The parameter of every write that may be split.
pub const IN_PARTS: Param = Param::flag(
    "inParts",
    "Accepts changes that exceed one atomic write. They are checked together, and then written \
     in several commits, in an order that opens no access in between. If one fails, the earlier \
     ones stay.",
);

/// The size limit of one write. It is below that of a Raft entry, so that a dry run fails when the
/// write would.
const MAX_BYTES: usize = 1_900_000;
/// A part is filled up to this size, which leaves room for its preconditions.
pub(super) const PART_BYTES: usize = 1_800_000;

/// The consecutive operations for one resource, which are never split.
pub(super) struct OpGroup<'a> {
    pub key: &'a Key,
    /// Whether admission has written that resource with an earlier one of the batch.
    pub replaces_companion: bool,
    pub bytes: usize,
    len: usize,
}

impl<'a> OpGroup<'a> {
    pub(super) fn new(key: &'a Key, ops: &[Op], replaces_companion: bool) -> OpGroup<'a> {
        OpGroup {
            key,
            replaces_companion,
            bytes: encoded_size(ops),
            len: ops.len(),
        }
    }

    pub(super) fn has_companions(&self) -> bool {
        self.len > 1
    }
}

/// An upper bound of the operations' size in the log.
fn encoded_size(ops: &[Op]) -> usize {
    let of_key = |key: &Key| key.kind.name().len() + key.mesh.len() + key.name.len() + 24;
    let of_content = |op: &Op| {
        let Op::Put(put) = op else { return 0 };
        let labels = put.labels.iter().map(|(k, v)| k.len() + v.len() + 4);
        put.spec.text().len() + labels.sum::<usize>() + put.owner.as_ref().map_or(0, of_key)
    };
    ops.iter().map(|op| of_key(op.key()) + of_content(op)).sum()
}

pub(super) fn fits_one_write(ops: &[Op]) -> bool {
    encoded_size(ops) <= MAX_BYTES
}

/// Puts preconditions before the operations, unless one write has no room for all of them.
pub(super) fn prepend_if_room(ops: &mut Vec<Op>, guards: impl Iterator<Item = Op>) {
    let mut size = encoded_size(ops);
    let fitting = guards.map(|guard| {
        size += encoded_size(std::slice::from_ref(&guard));
        (size <= MAX_BYTES).then_some(guard)
    });
    if let Some(guards) = fitting.collect::<Option<Vec<Op>>>() {
        ops.splice(..0, guards);
    }
}

/// The error for operations that exceed one write.
pub(super) fn too_large(ops: &[Op], way_out: &str) -> ApiError {
    let detail = format!(
        "the changes have {} bytes, and one atomic write may have {MAX_BYTES}: {way_out}",
        encoded_size(ops)
    );
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, TITLE, detail)
}

fn oversized_switch(ops: &[Op]) -> ApiError {
    let ends = ops.first().into_iter().chain(ops.last());
    let examples = Vec::from_iter(ends.map(|op| ResourceId::from(op.key()).to_string()));
    let way_out = format!(
        "they decide access together, such as {}, so parts could open access in between. Use \
         several commands: first for a new Mesh, then for whatever denies. Any permission counts \
         in a mesh that has TrafficPermissions, or both `rules` and `from`, so first remove one \
         of those forms",
        examples.join(" and ")
    );
    too_large(ops, &way_out)
}

/// Packs the groups of a batch into parts. It leads from one of the worlds to the other.
/// Operations after the last group are dropped.
///
/// # Errors
/// The changes of access that must be written together exceed one write.
pub(super) fn split(
    worlds: [&World; 2],
    ops: Vec<Op>,
    groups: &[OpGroup<'_>],
) -> Result<Vec<Vec<Op>>, ApiError> {
    let mut ops = ops.into_iter();
    let mut by_stage: BTreeMap<WriteStage, Vec<Vec<Op>>> = BTreeMap::new();
    for (group, stage) in groups.iter().zip(order::stages(worlds, groups)) {
        let own = ops.by_ref().take(group.len);
        let units = by_stage.entry(stage).or_default();
        match units.last_mut() {
            Some(switch) if stage == WriteStage::Switch => switch.extend(own),
            _ => units.push(own.collect()),
        }
    }
    let switch = by_stage.get(&WriteStage::Switch).and_then(|it| it.first());
    if let Some(switch) = switch.filter(|ops| !fits_one_write(ops)) {
        return Err(oversized_switch(switch));
    }

    let mut parts: Vec<Vec<Op>> = Vec::new();
    let mut last_size = 0;
    for unit in by_stage.into_values().flatten() {
        let size = encoded_size(&unit);
        match parts.last_mut() {
            Some(last) if last_size + size <= PART_BYTES => {
                last_size += size;
                last.extend(unit);
            }
            _ => {
                last_size = size;
                parts.push(unit);
            }
        }
    }
    Ok(parts)
}
