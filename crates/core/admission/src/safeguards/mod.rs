//! Rejects a user's write that would lift a protection as a side effect, or fail calls by editing
//! the CA in use.
//!
//! These rules compare the world before a whole write with the one after it, so they are no rows of
//! [`crate::table`]. They read only specs and generate nothing, so they need no time limit. The API
//! and the webhook of Kubernetes ask them. Whatever copies resources does not, because its source
//! has decided.

mod ca;
mod denials;
mod issuers;
mod permissions;
mod plain_text;
#[cfg(test)]
mod tests;

use crate::{AdmissionError, Context, Settings, applied};
use ikada_ca::mesh_ca::enabled_backend;
use ikada_model::{Key, Kind, Mesh, Timestamp, Violation};
use ikada_world::{Change, Expect, Op, Put, World, versions::mesh_of};
use issuers::MeshChange;
use serde::Deserialize;
use std::collections::BTreeMap;

/// What a write is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Intent {
    /// It changes the mesh, or returns to any earlier version.
    #[default]
    Change,
    /// It takes back the write that has just made calls fail, as that write's author has asked. So
    /// it may turn off the mTLS which that write has turned on.
    UndoOfFailure,
}

/// Why a write is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Harm {
    /// The written or deleted resource that causes it.
    pub key: Key,
    /// The harm and the deliberate way. It names no other resource.
    violation: Violation,
    /// A sentence that names a permission or a proxy of the mesh.
    example: Option<String>,
}

impl Harm {
    fn new(key: &Key, field: &str, reason: impl Into<String>) -> Harm {
        Harm {
            key: key.clone(),
            violation: Violation::new(field, reason.into()),
            example: None,
        }
    }

    fn with_example(self, example: Option<String>) -> Harm {
        Harm { example, ..self }
    }

    /// The mesh that it would harm.
    pub fn mesh(&self) -> &str {
        mesh_of(&self.key)
    }

    /// The error for a writer who may or may not read the mesh's permissions and proxies.
    pub fn into_error(self, reads_mesh: bool) -> AdmissionError {
        let Violation { field, message } = self.violation;
        let message = match self.example.filter(|_| reads_mesh) {
            Some(example) => format!("{message}. {example}"),
            None => message,
        };
        AdmissionError::Invalid(vec![Violation::new(field, message)])
    }
}

/// Any other kind lifts a protection only by saying so.
fn is_concerned(key: &Key) -> bool {
    matches!(key.kind, Kind::Mesh | Kind::MeshIdentity | Kind::Secret)
}

/// Whether [`find_harm`] has to look at a write that has this operation.
pub fn may_harm(op: &Op) -> bool {
    !matches!(op, Op::Require { .. }) && is_concerned(op.key())
}

/// Finds the harm of the admitted operations of one write.
///
/// # Errors
/// The check has not ended, so the write must not be committed.
pub async fn find_harm(
    cx: Context<'_>,
    ops: &[Op],
    intent: Intent,
) -> Result<Option<Harm>, AdmissionError> {
    if !ops.iter().any(may_harm) {
        return Ok(None);
    }

    let ops = ops.to_vec();
    let now = cx.now;
    find_harm_in(cx, move |before| applied(before, ops, now), intent).await
}

/// [`find_harm`] for a write whose result `after` makes of the context's world.
///
/// # Errors
/// As [`find_harm`].
pub async fn find_harm_in(
    cx: Context<'_>,
    after: impl FnOnce(&World) -> World + Send + 'static,
    intent: Intent,
) -> Result<Option<Harm>, AdmissionError> {
    let settings = cx.settings.clone();
    let before = cx.world.clone();
    let now = cx.now;
    let compare = move || harm_between(&settings, &before, &after(&before), intent, now);
    ikada_shares::spawn_blocking(compare)
        .await
        .map_err(|error| AdmissionError::Failed(error.to_string()))
}

/// Preconditions for what [`find_harm`] has relied on. Without them, one write could remove `mtls`
/// because there is an identity, while another deletes that identity because there is `mtls`.
pub fn preconditions(world: &World, ops: &[Op]) -> Vec<Op> {
    let mut read = BTreeMap::new();
    for op in ops.iter().filter(|op| !matches!(op, Op::Require { .. })) {
        let key = op.key();
        match op {
            _ if key.kind == Kind::MeshIdentity => {
                let identities = world.list_in(Kind::MeshIdentity, &key.mesh);
                let others = identities.chain(world.mesh(&key.mesh));
                read.extend(others.map(|it| (&it.key, it.version)));
            }
            Op::Put(put) if key.kind == Kind::Mesh && drops_mtls(world, put) => {
                let identities = world.list_in(Kind::MeshIdentity, &key.name);
                read.extend(identities.map(|it| (&it.key, it.version)));
            }
            _ => {}
        }
    }

    // These have their own.
    for op in ops {
        read.remove(op.key());
    }
    let require = |(key, version): (&Key, u64)| Op::Require {
        key: key.clone(),
        expect: Expect::Version(version),
    };
    read.into_iter().map(require).collect()
}

fn drops_mtls(world: &World, mesh: &Put) -> bool {
    let written = Mesh::deserialize(mesh.spec.value()).unwrap_or_default();
    enabled_backend(world, &mesh.key.name).is_some() && !written.mtls_enabled()
}

/// [`find_harm`] for a write that leads from one world to the other.
pub fn harm_between(
    settings: &Settings,
    before: &World,
    after: &World,
    intent: Intent,
    now: Timestamp,
) -> Option<Harm> {
    let changes = after.changes_since(before).policy;
    let mut by_mesh: BTreeMap<&str, Vec<&Change>> = BTreeMap::new();
    for change in changes.iter().filter(|change| change.is_material()) {
        if let Some(key) = change.key().filter(|key| is_concerned(key)) {
            by_mesh.entry(mesh_of(key)).or_default().push(change);
        }
    }

    by_mesh.into_iter().find_map(|(mesh, changes)| {
        let change = MeshChange::new(settings, before, after, mesh, &changes)?;
        ca::find_harm(&change, &changes, now)
            .or_else(|| denials::of_lost_display_names(&change))
            .or_else(|| {
                let certificates = change.certificates()?;
                let opened = match intent {
                    Intent::Change => plain_text::find_harm(&change, &certificates),
                    Intent::UndoOfFailure => None,
                };
                opened.or_else(|| denials::find_harm(&change, &certificates))
            })
    })
}
