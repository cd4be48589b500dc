//! Tries the external CAs that a write affects. The writer must be authorized.

use ikada_admission::{AdmissionError, Settings};
use ikada_issuers::{ConfiguredCa, ReplacedSecret, Site};
use ikada_model::{Key, Violation};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use std::collections::BTreeSet;

pub fn site(settings: &Settings) -> Site<'_> {
    Site {
        mode: settings.mode,
        zone: &settings.zone,
    }
}

pub fn invalid(violation: Violation) -> AdmissionError {
    AdmissionError::Invalid(vec![violation])
}

fn puts(ops: &[Op]) -> impl Iterator<Item = &Put> + Send {
    ops.iter().filter_map(|op| match op {
        Op::Put(put) => Some(put),
        _ => None,
    })
}

fn world_after(world: &World, ops: Vec<Op>) -> World {
    let entry = EntryMeta {
        index: world.index() + 1,
        time: ikada_model::now(),
    };
    let id = ikada_pki::random();
    world.apply(entry, &Command { id, ops }).0
}

/// Tries the CA that one write sets or changes, or whose Secret it replaces.
///
/// # Errors
/// The CA could not issue after the write.
pub async fn try_out(world: &World, settings: &Settings, put: &Put) -> Result<(), AdmissionError> {
    if let Some(secret) = ReplacedSecret::of(world, world, site(settings), put) {
        let after = world_after(world, vec![Op::Put(put.clone())]);
        secret.try_out(world, &after).await.map_err(invalid)?;
    }
    if let Some(ca) = ConfiguredCa::changed_by(world, site(settings), put) {
        ca.try_out(world).await.map_err(invalid)?;
    }
    Ok(())
}

/// Tries each CA once whose Secrets a batch replaces, with all of them in place.
///
/// # Errors
/// A CA could not issue after the batch. The key is that of one of its Secrets.
pub async fn try_secrets(
    before: &World,
    after: &World,
    settings: &Settings,
    ops: &[Op],
) -> Result<(), (Key, AdmissionError)> {
    let mut tried = BTreeSet::new();
    for put in puts(ops) {
        if let Some(secret) = ReplacedSecret::of(before, after, site(settings), put)
            && tried.insert(secret.user().clone())
        {
            let outcome = secret.try_out(before, after).await;
            outcome.map_err(|violation| (put.key.clone(), invalid(violation)))?;
        }
    }
    Ok(())
}

/// Tries the CAs that a part of an import sets. One whose Secrets come in a later part cannot be
/// tried, and `ikadactl check` reports on it.
///
/// # Errors
/// The CA of this resource cannot issue.
pub async fn try_imported(
    world: &World,
    settings: &Settings,
    ops: &[Op],
) -> Result<(), (Key, Violation)> {
    let mut after = None;
    for put in puts(ops) {
        let Some(ca) = ConfiguredCa::changed_by(world, site(settings), put) else {
            continue;
        };
        let after = after.get_or_insert_with(|| world_after(world, ops.to_vec()));
        if ca.missing_secret(after).is_none() && !ca.is_exempt(after) {
            let outcome = ca.try_out(after).await;
            outcome.map_err(|violation| (put.key.clone(), violation))?;
        }
    }
    Ok(())
}
