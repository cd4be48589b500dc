//! Checks the Secrets that list revoked tokens. A write either revokes what it names, is rejected,
//! or is answered with a warning.

use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::{Json, Key, Kind, Labels, Resource, Violation};
use ikada_pki::token::{KeyScope, RevocationEntry, Revocations};
use ikada_world::{Expect, Op, Put, World, secrets};
use serde_json::Value;
use std::collections::BTreeSet;

const DATAPLANE_LIST: &str = "dataplane-token-revocations";
/// The most warnings about the entries of one list.
const MAX_WARNINGS: usize = 5;

/// Why nothing would read a secret that is named like a revocation list.
#[derive(Debug, thiserror::Error)]
enum ListNameError {
    #[error("{name} must be a GlobalSecret: a Secret of that name revokes nothing")]
    NotGlobal { name: String },
    #[error(
        "a list of this name revokes nothing: the revoked dataplane tokens of a mesh are in \
         {DATAPLANE_LIST}-{mesh}"
    )]
    WrongMesh { mesh: String },
}

/// The tokens that a secret revokes, or `None` if it is no revocation list.
///
/// # Errors
/// It is named like a list, but nothing would read it.
fn scope_of(key: &Key) -> Result<Option<KeyScope>, ListNameError> {
    if !matches!(key.kind, Kind::Secret | Kind::GlobalSecret) {
        return Ok(None);
    }
    if let Some(scope) = [KeyScope::User, KeyScope::Zone]
        .into_iter()
        .find(|scope| *key.name == *scope.revocations_name())
    {
        let wrong_kind = || ListNameError::NotGlobal {
            name: key.name.to_string(),
        };
        return if key.kind == Kind::GlobalSecret {
            Ok(Some(scope))
        } else {
            Err(wrong_kind())
        };
    }
    let Some(suffix) = key.name.strip_prefix(DATAPLANE_LIST) else {
        return Ok(None);
    };
    match suffix.strip_prefix('-') {
        Some(mesh) if key.kind == Kind::GlobalSecret || *mesh == *key.mesh => {
            Ok(Some(KeyScope::Dataplane {
                mesh: mesh.to_owned(),
            }))
        }
        _ => {
            let mesh = if key.mesh.is_empty() {
                "<mesh>"
            } else {
                &key.mesh
            };
            Err(ListNameError::WrongMesh {
                mesh: mesh.to_owned(),
            })
        }
    }
}

/// The bytes of a Secret.
pub(crate) fn data(spec: &Value) -> Vec<u8> {
    spec["data"]
        .as_str()
        .and_then(|data| STANDARD.decode(data).ok())
        .unwrap_or_default()
}

/// Adds ids to the GlobalSecret that lists the revoked tokens of a scope. It is `None` if that has
/// them all.
pub(crate) fn revoke(world: &World, scope: &KeyScope, ids: &BTreeSet<String>) -> Option<Op> {
    let key = Key::new(Kind::GlobalSecret, "", &scope.revocations_name());
    let stored = world.get(&key);
    let mut list = stored.and_then(|it| secrets::data(it)).unwrap_or_default();
    let mut revoked = Revocations::default();
    revoked.add(&list);

    let length = list.len();
    for id in ids.iter().filter(|id| !revoked.contains(id)) {
        if !list.is_empty() {
            list.push(b',');
        }
        list.extend(id.as_bytes());
    }
    if list.len() == length {
        return None;
    }

    let labels = stored.map(|it| Labels::clone(&it.labels));
    Some(Op::Put(Put {
        expect: stored.map_or(Expect::Absent, |it| Expect::Version(it.version)),
        ..Put::new(key, labels.unwrap_or_default(), secrets::spec(&list))
    }))
}

/// Rejects a list of revoked tokens that would not do what it looks like.
///
/// # Errors
/// The list has the wrong name or kind, an entry that can revoke nothing, or a token that belongs
/// into another list.
pub(crate) fn check(key: &Key, spec: &Value) -> Result<(), Violation> {
    let Some(scope) = scope_of(key).map_err(|reason| Violation::new("name", reason))? else {
        return Ok(());
    };
    let data = data(spec);
    Revocations::check(&data).map_err(|reason| Violation::new("data", reason))?;
    for (entry, number) in Revocations::entries(&String::from_utf8_lossy(&data)).zip(1..) {
        let RevocationEntry::Token { claims, .. } = entry else {
            continue;
        };
        // A dataplane token without a mesh is valid in every mesh.
        let fits_any_mesh = |own: &KeyScope| {
            matches!(
                (own, &scope),
                (KeyScope::Dataplane { mesh }, KeyScope::Dataplane { .. }) if mesh.is_empty()
            )
        };
        if let Some(own) =
            KeyScope::of_claims(&claims).filter(|own| *own != scope && !fits_any_mesh(own))
        {
            return Err(Violation::new(
                "data",
                format!(
                    "entry {number} is a token that only the list {:?} can revoke",
                    own.revocations_name()
                ),
            ));
        }
    }
    Ok(())
}

/// The spec of the list `own` with the entries of `other` appended that it lacks. It is `None` if
/// `own` is no revocation list, lacks nothing, or would become too large.
pub fn merged(own: &Resource, other: &Json) -> Option<Json> {
    scope_of(&own.key).ok()??;
    let mut all = data(&own.spec.parsed());
    let added = data(&other.parsed());
    let entries = |list: &[u8]| -> BTreeSet<Vec<u8>> {
        list.split(|byte| *byte == b',' || byte.is_ascii_whitespace())
            .filter(|entry| !entry.is_empty())
            .map(<[u8]>::to_vec)
            .collect()
    };
    let known = entries(&all);
    let before = all.len();
    for entry in entries(&added).difference(&known) {
        all.push(b',');
        all.extend(entry);
    }
    let spec = (all.len() > before).then(|| secrets::spec(&all))?;
    (crate::limits::size(&own.key, &own.labels, &spec, None) <= crate::limits::MAX_SYNCED_BYTES)
        .then_some(spec)
}

/// The warnings for the writer of a list that passed [`check`]. Without a world, every mesh may
/// exist.
pub(crate) fn warnings(world: Option<&World>, key: &Key, spec: &Value) -> Vec<String> {
    let Ok(Some(scope)) = scope_of(key) else {
        let is_misnamed = matches!(key.kind, Kind::Secret | Kind::GlobalSecret)
            && key.name.contains("token")
            && key.name.contains("revo");
        let lists =
            format!("user-token-revocations, zone-token-revocations and {DATAPLANE_LIST}-<mesh>");
        return Vec::from_iter(is_misnamed.then(|| {
            format!(
                "{} revokes nothing: revoked tokens are read only from {lists}",
                key.name
            )
        }));
    };
    let mut warnings = Vec::new();
    if let KeyScope::Dataplane { mesh } = &scope
        && world.is_some_and(|world| world.mesh(mesh).is_none())
    {
        warnings.push(format!(
            "{} revokes nothing, because there is no mesh {mesh:?}",
            key.name
        ));
    }
    let of_entry = |(entry, number): (RevocationEntry, usize)| match entry {
        RevocationEntry::Id => None,
        RevocationEntry::Reformatted { id } | RevocationEntry::Token { id: Some(id), .. } => {
            Some(format!(
                "data: entry {number} revokes the token with the id {id:.64}, but Kuma needs \
                 exactly that id"
            ))
        }
        _ => Some(format!(
            "data: entry {number} is not a UUID, so it revokes no token that Ikada or Kuma has \
             issued; write the token's `jti` claim"
        )),
    };
    warnings.extend(
        Revocations::entries(&String::from_utf8_lossy(&data(spec)))
            .zip(1..)
            .filter_map(of_entry)
            .take(MAX_WARNINGS),
    );
    warnings
}
