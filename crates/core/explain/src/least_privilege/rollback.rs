//! Finds the enforcement in the history, and undoes it. It does not matter whether `ikadactl tune`
//! or a pipeline made that write.

use super::{Edits, KINDS, Refusal, Subject, is_proposed, with_spec};
use ikada_api_types::batch::ResourceId;
use ikada_model::{Key, Resource};
use ikada_policy::spec::is_shadow;
use ikada_traffic::permissions::{Remainder, without_allow_all};
use ikada_world::versions::Edit;
use std::collections::BTreeSet;

pub(super) fn edits(
    subject: &Subject<'_>,
    trust_domains: &BTreeSet<String>,
    notes: &mut Vec<String>,
) -> Result<Edits, Refusal> {
    let world = subject.world;
    let history = || {
        world
            .versions()
            .edits()
            .rev()
            .map(|edit| &**edit)
            .filter(|edit| KINDS.contains(&edit.key.kind) && *edit.key.mesh == *subject.mesh)
    };
    let allows_all = |permission: &Resource| {
        !is_shadow(permission)
            && without_allow_all(permission, trust_domains) != Remainder::Unchanged
    };
    let has_closed = |edit: &&Edit| {
        edit.before.as_deref().is_some_and(allows_all)
            && !world.get(&edit.key).is_some_and(|now| allows_all(now))
    };
    let touches_proposal = |edit: &Edit| {
        edit.before.as_deref().is_some_and(is_proposed)
            || world.get(&edit.key).is_some_and(|now| is_proposed(now))
    };
    let with_proposals: BTreeSet<u64> = history()
        .filter(|edit| touches_proposal(edit))
        .map(|edit| edit.revision)
        .collect();
    // A pipeline may have put the proposals in force first, and removed the other permission later.
    // An older removal is unrelated.
    let closings = || history().filter(has_closed).map(|edit| edit.revision);
    let revision = closings().find(|revision| with_proposals.contains(revision));
    let revision = revision.or_else(|| {
        closings()
            .next()
            .filter(|revision| with_proposals.last().is_some_and(|last| last < revision))
    });
    let revision = revision.ok_or(Refusal::NotEnforced)?;

    let changed_since: BTreeSet<&Key> = history()
        .take_while(|edit| edit.revision > revision)
        .map(|edit| &edit.key)
        .collect();
    let mut edits = Edits::new();
    for edit in history().filter(|edit| edit.revision == revision) {
        let id = ResourceId::from(&edit.key);
        match (changed_since.contains(&edit.key), touches_proposal(edit)) {
            (false, _) => drop(
                edits.insert(
                    edit.key.clone(),
                    edit.before
                        .as_deref()
                        .map(|before| with_spec(before, &before.spec.parsed())),
                ),
            ),
            (true, true) => notes.push(format!(
                "{id} has changed since revision {revision}, and stays as it is."
            )),
            (true, false) => return Err(Refusal::ChangedSince(id, revision)),
        }
    }
    notes.push(format!(
        "The rollback undoes what revision {revision} did to permissions."
    ));
    Ok(edits)
}
