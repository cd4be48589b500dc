//! Estimates the memory that the resources of a world take.
//!
//! The length of the JSON says little. A Secret is one string, whereas each object of a policy
//! becomes a node of a B-tree. The estimate is not stored, and no command's effect depends on it.

use crate::{World, quota::is_protective};
use ikada_model::{Json, Kind, Labels, Resource};
use serde::de::IgnoredAny;
use serde_json::Deserializer;

/// The record of a resource, and its entries in the indexes.
const RESOURCE_BYTES: usize = 768;
/// An object in a parsed tree, and one in the typed view of a Dataplane.
const OBJECT_BYTES: usize = 512;
const TYPED_OBJECT_BYTES: usize = 192;
/// What an object of an untyped field adds, and a list or an item there. Nothing bounds their
/// density, and the typed view holds them as a tree.
const UNTYPED_OBJECT_BYTES: usize = 640;
const UNTYPED_ITEM_BYTES: usize = 128;
/// A label, a field, or an item of a list.
const ITEM_BYTES: usize = 32;
/// A string is held in the text, and again once that is parsed.
const COPIES: usize = 2;

fn json_size(kind: Kind, json: &Json) -> usize {
    let text = json.text();
    let strings = COPIES * text.len();
    let object_bytes = match kind {
        Kind::Secret | Kind::GlobalSecret => return strings,
        _ if kind.descriptor().insight => return strings,
        Kind::Dataplane => TYPED_OBJECT_BYTES,
        _ => OBJECT_BYTES,
    };
    let typed = object_bytes * text.matches('{').count() + ITEM_BYTES * text.matches(',').count();
    strings + typed + untyped_size(kind, text)
}

/// The trees of the fields that may hold any JSON.
fn untyped_size(kind: Kind, text: &str) -> usize {
    let names: &[&str] = match kind {
        Kind::Mesh | Kind::Dataplane => &[r#""conf":"#],
        Kind::MeshProxyPatch => &[r#""value":"#],
        _ => &[r#""config":"#, r#""body":"#],
    };

    let mut bytes = 0;
    for name in names {
        let mut rest = text;
        while let Some((_, after)) = rest.split_once(name) {
            let mut values = Deserializer::from_str(after).into_iter::<IgnoredAny>();
            let is_tree = after.starts_with(['{', '[']) && matches!(values.next(), Some(Ok(_)));
            let (tree, tail) = after.split_at(if is_tree { values.byte_offset() } else { 0 });
            bytes += UNTYPED_OBJECT_BYTES * tree.matches('{').count();
            bytes += UNTYPED_ITEM_BYTES * tree.matches(['[', ',']).count();
            rest = tail;
        }
    }
    bytes
}

pub(crate) fn estimate(kind: Kind, labels: &Labels, spec: &Json, status: Option<&Json>) -> u64 {
    let labels: usize = labels
        .iter()
        .map(|(key, value)| ITEM_BYTES + key.len() + value.len())
        .sum();
    let status = status
        .filter(|status| !status.is_empty())
        .map_or(0, |status| json_size(kind, status));
    (RESOURCE_BYTES + labels + json_size(kind, spec) + status) as u64
}

pub(crate) fn resource_size(r: &Resource) -> u64 {
    estimate(r.kind(), &r.labels, &r.spec, Some(&r.status))
}

/// The sums over a world's resources, in bytes.
#[derive(Clone, Copy, Default)]
pub(crate) struct StoreSize {
    pub total: u64,
    /// The part of the resources that may use the quota's reserve.
    pub protective: u64,
}

impl StoreSize {
    pub(crate) fn add(&mut self, resource: &Resource) {
        let bytes = resource_size(resource);
        self.total += bytes;
        if is_protective(&resource.key) {
            self.protective += bytes;
        }
    }

    pub(crate) fn remove(&mut self, resource: &Resource) {
        let bytes = resource_size(resource);
        self.total = self.total.saturating_sub(bytes);
        if is_protective(&resource.key) {
            self.protective = self.protective.saturating_sub(bytes);
        }
    }
}

impl World {
    /// The estimated memory of all resources, in bytes. The [`crate::Quota`] limits it.
    pub fn size(&self) -> u64 {
        self.size.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_tree_of_an_untyped_field_adds_to_the_size() {
        let text = r#"{"extension":{"config":{"config":[[1,2]]}},"match":{"body":"{[,"}}"#;

        assert_eq!(
            untyped_size(Kind::MeshExternalService, text),
            UNTYPED_OBJECT_BYTES + 3 * UNTYPED_ITEM_BYTES
        );
        assert_eq!(untyped_size(Kind::Dataplane, text), 0);
    }
}
