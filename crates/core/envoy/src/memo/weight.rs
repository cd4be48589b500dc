//! Estimates the bytes that cached keys and values take on the heap.

use crate::context::Generated;
use ikada_model::Kri;
use ikada_policy::{ResourceRule, SubsetRule, budget};
use serde_json::Value;
use std::{
    hash::{Hash, Hasher},
    sync::Arc,
};

/// What an allocation takes besides its content: a pointer to it, counters and rounding.
pub(crate) const ALLOCATION: usize = 32;
/// The smallest node of a `BTreeMap` of strings, which has room for eleven entries.
pub(crate) const TREE_NODE: usize = 544;
/// A parsed policy takes about this many bytes for each byte of its text.
pub(crate) const PER_BYTE_OF_JSON: usize = 16;

/// Adds up what a value would hash.
struct Scale(usize);

impl Hasher for Scale {
    fn write(&mut self, bytes: &[u8]) {
        // Numbers are written as bytes too, and have no allocation of their own.
        let is_allocated = bytes.len() > size_of::<u64>();
        self.0 += bytes.len() + if is_allocated { ALLOCATION } else { 0 };
    }

    fn finish(&self) -> u64 {
        self.0 as u64
    }
}

/// The strings and lists that a value hashes. A field that is added later is counted too. Of a
/// [`super::ByPtr`] only the pointer counts.
pub(crate) fn of_hashed(value: &(impl Hash + ?Sized)) -> usize {
    let mut scale = Scale(0);
    value.hash(&mut scale);
    scale.0
}

/// A list, without what its items point to.
pub(crate) fn of_slice<T>(items: &[T]) -> usize {
    ALLOCATION + size_of_val(items)
}

/// An encoded resource with its name.
pub(crate) fn of_resource(resource: &Generated) -> usize {
    size_of::<Generated>() + 2 * ALLOCATION + resource.name.len() + resource.bytes.len()
}

/// Encoded resources that no other entry has made.
pub(crate) fn of_resources<'r>(all: impl IntoIterator<Item = &'r Generated>) -> usize {
    all.into_iter().map(of_resource).sum()
}

/// One holder's share of a conf.
pub(crate) fn of_conf(conf: &Arc<Value>) -> usize {
    budget::weight(conf) / Arc::strong_count(conf)
}

/// A rule with its share of its conf and origins.
pub(crate) fn of_subset_rule(rule: &SubsetRule) -> usize {
    size_of::<SubsetRule>()
        + of_slice(&rule.subset)
        + of_hashed(&rule.subset)
        + of_conf(&rule.conf)
        + of_slice(&rule.origins) / Arc::strong_count(&rule.origins)
}

/// A rule with its key in a map, and its share of its confs.
pub(crate) fn of_resource_rule(rule: &ResourceRule) -> usize {
    2 * size_of::<(Kri, ResourceRule)>()
        + rule.conf.iter().map(of_conf).sum::<usize>()
        + of_slice(&rule.origins)
        + TREE_NODE * rule.origin_by_matches.len().div_ceil(4)
}
