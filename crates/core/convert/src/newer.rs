//! Replaces `MeshSubset` in the successors of one kind, where a newer form says the same.
//!
//! The kind of a reference decides the precedence, so either all successors change or none does.
//! Clients stay in `from`, because in a Kuma zone no exact ID matches the mesh's certificates.

use super::{draft::Draft, input::Input};
use ikada_model::{
    Kind, Tags, TargetRef, TargetRefKind,
    labels::{TAG_SERVICE, WORKLOAD},
};
use ikada_policy::{PolicySpec, legacy::tags_of, select::labels_match};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The labels that select the same proxies as the tags, with all of their inbounds.
fn labels_for(input: &Input<'_>, tags: &Tags) -> Option<Tags> {
    let mut labels = tags.clone();
    if let Some(service) = labels.remove(TAG_SERVICE) {
        labels.insert(WORKLOAD.to_owned(), service);
    }

    // A gateway's listeners have tags of their own, and a `Dataplane` never selects them.
    let proxies = input.proxies();
    if proxies.has_unreadable || proxies.has_gateways && !tags.contains_key(TAG_SERVICE) {
        return None;
    }

    let mut selects_any = false;
    for (proxy, spec) in proxies.candidates(&labels, tags) {
        let is_selected = labels_match(&labels, &proxy.labels);
        let agrees = tags_of(spec)
            .iter()
            .all(|own| labels_match(tags, own) == is_selected);
        if !agrees || is_selected && spec.is_gateway() {
            return None;
        }
        selects_any |= is_selected;
    }
    selects_any.then_some(labels)
}

fn has_narrow_policy(input: &Input<'_>, kind: Kind) -> bool {
    let mut specs = input.of_kind(kind).filter_map(|it| it.view::<PolicySpec>());
    specs.any(|spec| spec.target_ref.kind != TargetRefKind::Mesh)
}

/// The references by labels, one for each draft.
fn targets(input: &Input<'_>, drafts: &[&mut Draft]) -> Option<Vec<Value>> {
    let mut kinds_with_rivals = BTreeSet::from_iter(drafts.iter().map(|draft| draft.kind));
    kinds_with_rivals.retain(|kind| has_narrow_policy(input, *kind));

    let target = |draft: &&mut Draft| {
        let old = TargetRef::deserialize(&draft.spec["targetRef"]).ok()?;
        if old.kind != TargetRefKind::MeshSubset {
            return Some(draft.spec["targetRef"].clone());
        }
        if kinds_with_rivals.contains(&draft.kind) {
            return None;
        }
        let labels = labels_for(input, &old.tags)?;
        Some(json!(TargetRef {
            labels,
            ..TargetRef::of(TargetRefKind::Dataplane)
        }))
    };
    drafts.iter().map(target).collect()
}

/// Returns whether some successor now selects by labels.
pub(super) fn prefer(input: &Input<'_>, drafts: &mut [&mut Draft]) -> bool {
    let mut uses_labels = false;
    let targets = targets(input, drafts).unwrap_or_default();
    for (draft, target) in drafts.iter_mut().zip(targets) {
        uses_labels |= draft.spec["targetRef"] != target;
        draft.spec["targetRef"] = target;
    }
    uses_labels
}
