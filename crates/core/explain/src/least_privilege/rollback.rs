//! Finds the enforcement in the history, and undoes it. It does not matter whether `ikadactl tune`
//! or a pipeline made that write.

use super::{Edits, KINDS, Refusal, Subject, is_proposed, with_spec};
use ikada_api_types::batch::ResourceId;
use ikada_model::{Key, Resource};
use ikada_policy::spec::is_shadow;
use ikada_traffic::permissions::{Remainder, without_allow_all};
use ikada_world::versions::Edit;
use std::collections::{BTreeMap, BTreeSet};

/// An edit of a permission, with the version that it wrote.
struct Step<'w> {
    edit: &'w Edit,
    after: Option<&'w Resource>,
}

impl Step<'_> {
    fn touches_proposal(&self) -> bool {
        self.edit.before.as_deref().is_some_and(is_proposed) || self.after.is_some_and(is_proposed)
    }

    /// Whether the permission had a property before, and lacks it afterwards.
    fn ends(&self, has: impl Fn(&Resource) -> bool) -> bool {
        self.edit.before.as_deref().is_some_and(&has) && !self.after.is_some_and(&has)
    }
}

/// The edits of the mesh's permissions, newest first.
fn history<'w>(subject: &Subject<'w>) -> Vec<Step<'w>> {
    let world = subject.world;
    let mut later: BTreeMap<&Key, Option<&Resource>> = BTreeMap::new();
    world
        .versions()
        .edits()
        .rev()
        .map(|edit| &**edit)
        .filter(|edit| KINDS.contains(&edit.key.kind) && *edit.key.mesh == *subject.mesh)
        .map(|edit| {
            let after = later.insert(&edit.key, edit.before.as_deref());
            let after = after.unwrap_or_else(|| world.get(&edit.key).map(|now| &**now));
            Step { edit, after }
        })
        .collect()
}

/// The newest revision that removed what allowed every client in favour of the proposals.
fn last_closing(history: &[Step<'_>], allows_all: impl Fn(&Resource) -> bool) -> Option<u64> {
    let with_proposals: BTreeSet<u64> = history
        .iter()
        .filter(|step| step.touches_proposal())
        .map(|step| step.edit.revision)
        .collect();
    let first_written: BTreeMap<&Key, u64> = history
        .iter()
        .filter_map(|step| Some((&step.edit.key, step.edit.before.as_ref()?.version)))
        .collect();
    let closings = || {
        let steps = history.iter().filter(|step| step.ends(&allows_all));
        steps.map(|step| step.edit)
    };

    // The proposals may have been put in force first, and the other permission removed later. One
    // that came and went after them is likely unrelated, and a removal before them certainly is.
    let follows_proposals = |edit: &&Edit| {
        let proposed = with_proposals.range(..=edit.revision).next_back();
        proposed.is_some_and(|proposed| first_written.get(&edit.key) <= Some(proposed))
    };
    let is_last = |edit: &&Edit| with_proposals.last().is_some_and(|it| *it < edit.revision);
    let closing = closings().find(follows_proposals);
    let closing = closing.or_else(|| closings().find(is_last));
    closing.map(|edit| edit.revision)
}

/// The revision to undo. Once it is undone there is none, so that a repeated rollback does not go
/// on to an older one.
fn enforcement(
    subject: &Subject<'_>,
    history: &[Step<'_>],
    trust_domains: &BTreeSet<String>,
) -> Option<u64> {
    let allows_all = |permission: &Resource| {
        !is_shadow(permission)
            && without_allow_all(permission, trust_domains) != Remainder::Unchanged
    };
    let now = |step: &Step<'_>| subject.world.get(&step.edit.key).map(|now| &**now);
    let closing = last_closing(history, allows_all);
    let is_closed = history.iter().any(|step| {
        Some(step.edit.revision) == closing
            && step.ends(allows_all)
            && !now(step).is_some_and(allows_all)
    });
    if is_closed {
        return closing;
    }

    // An enforcement that kept what allows every client has only put the proposals in force.
    let promotion = history
        .iter()
        .take_while(|step| Some(step.edit.revision) > closing)
        .find(|step| step.after.is_some_and(is_proposed) && step.ends(is_shadow))?;
    let is_in_force = now(promotion).is_some_and(|now| !is_shadow(now));
    (is_in_force && subject.permissions().any(allows_all)).then_some(promotion.edit.revision)
}

pub(super) fn edits(
    subject: &Subject<'_>,
    trust_domains: &BTreeSet<String>,
    notes: &mut Vec<String>,
) -> Result<Edits, Refusal> {
    let history = history(subject);
    let revision = enforcement(subject, &history, trust_domains).ok_or(Refusal::NotEnforced)?;

    let changed_since: BTreeSet<&Key> = history
        .iter()
        .take_while(|step| step.edit.revision > revision)
        .map(|step| &step.edit.key)
        .collect();
    let mut edits = Edits::new();
    for step in history.iter().filter(|it| it.edit.revision == revision) {
        let edit = step.edit;
        let id = ResourceId::from(&edit.key);
        match (changed_since.contains(&edit.key), step.touches_proposal()) {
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
