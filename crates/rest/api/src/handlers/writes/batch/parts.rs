//! The size of one atomic write, and the parts of a batch that exceeds it.
//!
//! A batch is split only if its request allows that. Proxies then see the world between two parts,
//! and keep it if a later part fails. So whatever restricts access is written before whatever it
//! restricts, and deletions come last.

use super::TITLE;
use crate::base::{endpoint::Param, error::ApiError};
use http::StatusCode;
use ikada_api_types::batch::ResourceId;
use ikada_model::{Json, Key, Kind};
use ikada_world::{Op, World, has_denial};

/// The parameter of every write that may be split.
pub const IN_PARTS: Param = Param::flag(
    "inParts",
    "Accepts changes that exceed one atomic write. They are checked together, and then written \
     in several commits, with the denials first. If one fails, the earlier ones stay.",
);

/// The size limit of one write. It is below that of a Raft entry, so that a dry run fails when the
/// write would.
const MAX_BYTES: usize = 1_900_000;
/// A part is filled up to this size, which leaves room for its preconditions.
const PART_BYTES: usize = 1_800_000;

/// The order in which the parts of a batch are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Meshes,
    Secrets,
    Denials,
    /// The other security policies, such as the identity that a denial names.
    Protections,
    /// Those that only allow.
    Permissions,
    Others,
    /// They find their policies in place, and their services are not generated.
    Proxies,
    Deletions,
}

impl Stage {
    pub(super) fn of_put(kind: Kind, spec: &Json) -> Stage {
        match kind {
            Kind::Mesh => Stage::Meshes,
            Kind::Secret | Kind::GlobalSecret => Stage::Secrets,
            Kind::MeshTrafficPermission if has_denial(spec) => Stage::Denials,
            Kind::MeshTrafficPermission | Kind::TrafficPermission => Stage::Permissions,
            _ if kind.is_security_policy() => Stage::Protections,
            _ if kind.descriptor().is_proxy() => Stage::Proxies,
            _ => Stage::Others,
        }
    }
}

/// The consecutive operations for one resource, which are never split.
pub(super) struct Step {
    pub stage: Stage,
    pub len: usize,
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

/// Sorts the steps by their stages, and packs them into parts. Operations after the last step are
/// dropped.
pub(super) fn split(ops: Vec<Op>, steps: &[Step]) -> Vec<Vec<Op>> {
    let mut ops = ops.into_iter();
    let mut staged = Vec::new();
    for step in steps {
        staged.push((step.stage, Vec::from_iter(ops.by_ref().take(step.len))));
    }
    staged.sort_by_key(|(stage, _)| *stage);

    let mut parts: Vec<Vec<Op>> = Vec::new();
    let mut last_size = 0;
    for (_, ops) in staged {
        let size = encoded_size(&ops);
        match parts.last_mut() {
            Some(last) if last_size + size <= PART_BYTES => {
                last_size += size;
                last.extend(ops);
            }
            _ => {
                last_size = size;
                parts.push(ops);
            }
        }
    }
    parts
}

/// The security policies that a part writes or deletes.
fn security_policies(part: &[Op]) -> impl Iterator<Item = &Key> {
    let written = part.iter().filter(|op| !matches!(op, Op::Require { .. }));
    written
        .map(Op::key)
        .filter(|key| key.kind.is_security_policy())
}

/// A restriction that changes before the last part with a security policy.
fn early_restriction(parts: &[Vec<Op>], restricts: impl Fn(&Key) -> bool) -> Option<&Key> {
    let last = parts
        .iter()
        .rposition(|part| security_policies(part).next().is_some())?;

    let earlier = parts[..last].iter();
    earlier
        .flat_map(|part| security_policies(part))
        .find(|key| restricts(key))
}

/// Refuses parts that may lift a stored restriction before the rest of the access has changed. With
/// a denial gone and the old permission still there, a client gets in that neither end admits.
pub(super) fn require_restrictions_kept(world: &World, parts: &[Vec<Op>]) -> Result<(), ApiError> {
    let restricts = |key: &Key| {
        let stored = world.get(key);
        stored.is_some_and(|it| Stage::of_put(key.kind, &it.spec) != Stage::Permissions)
    };
    let Some(key) = early_restriction(parts, restricts) else {
        return Ok(());
    };

    let detail = format!(
        "{} would change in an earlier part than other security policies, which could open access \
         in between: change it in a command of its own, with the policies that it depends on",
        ResourceId::from(key)
    );
    Err(ApiError::new(StatusCode::BAD_REQUEST, TITLE, detail))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_world::Expect;

    fn deletion(kind: Kind, name: &str) -> Op {
        Op::Delete {
            key: Key::new(kind, "default", name),
            expect: Expect::Any,
        }
    }

    #[test]
    fn a_restriction_changes_only_in_the_last_part_with_a_security_policy() {
        let deny = || deletion(Kind::MeshTrafficPermission, "deny");
        let allow = || deletion(Kind::MeshTrafficPermission, "allow");
        let proxy = || deletion(Kind::Dataplane, "web");
        let is_early =
            |parts: &[Vec<Op>]| early_restriction(parts, |key| &*key.name == "deny").is_some();

        assert!(is_early(&[vec![deny()], vec![proxy(), allow()]]));
        assert!(!is_early(&[vec![allow()], vec![deny()]]));
        assert!(!is_early(&[vec![deny(), allow()], vec![proxy()]]));
    }
}
