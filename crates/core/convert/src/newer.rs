//! Replaces `MeshSubset` in the successors of one kind, where a newer form says the same.
//!
//! The kind of a reference decides the precedence, so either all successors change or none does.
//! Clients stay in `from`, because in a Kuma zone no exact ID matches the mesh's certificates.

use super::draft::{Draft, Input};
use ikada_model::{
    Dataplane, Kind, Tags, TargetRef, TargetRefKind,
    labels::{TAG_SERVICE, WORKLOAD},
};
use ikada_policy::{PolicySpec, legacy::tags_of, select::labels_match};
use serde::Deserialize;
use serde_json::{Value, json};

/// The labels that select the same proxies as the tags, with all of their inbounds.
fn labels_for(input: &Input<'_>, tags: &Tags) -> Option<Tags> {
    let mut labels = tags.clone();
    if let Some(service) = labels.remove(TAG_SERVICE) {
        labels.insert(WORKLOAD.to_owned(), service);
    }
    let mut selects_any = false;
    for proxy in input.of_kind(Kind::Dataplane) {
        let spec = proxy.view::<Dataplane>()?;
        let is_selected = labels_match(&labels, &proxy.labels);
        let agrees = tags_of(spec)
            .iter()
            .all(|own| labels_match(tags, own) == is_selected);
        // A gateway's listeners have tags of their own, and a `Dataplane` never selects them.
        let may_be_gateway = spec.is_gateway() && (is_selected || !tags.contains_key(TAG_SERVICE));
        if !agrees || may_be_gateway {
            return None;
        }
        selects_any |= is_selected;
    }
    selects_any.then_some(labels)
}

/// The references by labels, one for each draft.
fn targets(input: &Input<'_>, drafts: &[&mut Draft]) -> Option<Vec<Value>> {
    let target = |draft: &&mut Draft| {
        let old = TargetRef::deserialize(&draft.spec["targetRef"]).ok()?;
        if old.kind != TargetRefKind::MeshSubset {
            return Some(draft.spec["targetRef"].clone());
        }
        let mut others = input
            .of_kind(draft.kind)
            .filter_map(|it| it.view::<PolicySpec>());
        let has_rival = others.any(|other| other.target_ref.kind != TargetRefKind::Mesh);
        let labels = labels_for(input, &old.tags).filter(|_| !has_rival)?;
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
