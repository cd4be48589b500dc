//! Finds the few conditions of a long list that a client can meet.
//!
//! A permission may name thousands of clients, and an answer asks about each of them. Most
//! conditions hold only if one text is among the client's names, when those are joined and split at
//! commas. That text is the condition's *item*.

use crate::reader::TextComparison;
use ikada_envoy::partial::fingerprint;
use std::{fmt, sync::OnceLock};

/// A client must have one of these items. It is `None` if no item is needed.
pub(crate) type RequiredItems<'a> = Option<Vec<&'a str>>;

impl TextComparison {
    /// An item that every list with commas has for which the comparison with this text holds.
    pub(crate) fn required_item(self, text: &str) -> Option<&str> {
        match self {
            Self::Exact => text.split(',').next(),
            Self::Prefix => Some(text.split_once(',')?.0),
            Self::Suffix => Some(text.rsplit_once(',')?.1),
            Self::Contains => Some(text.split_once(',')?.1.split_once(',')?.0),
            Self::Regex | Self::Unknown => None,
        }
    }
}

/// The items for meeting any one of some conditions.
pub(crate) fn items_for_any<'a>(
    parts: impl Iterator<Item = RequiredItems<'a>>,
) -> RequiredItems<'a> {
    let mut all = Vec::new();
    for items in parts {
        all.extend(items?);
    }
    all.dedup();
    Some(all)
}

#[derive(Default)]
pub(crate) struct NameIndex {
    /// The positions of the conditions that need no item.
    for_anyone: Vec<usize>,
    /// The fingerprint of each item with the position of its condition, sorted.
    by_item: Vec<(u64, usize)>,
}

impl NameIndex {
    pub(crate) fn new<'a>(conditions: impl Iterator<Item = RequiredItems<'a>>) -> NameIndex {
        let mut index = NameIndex::default();
        for (position, items) in conditions.enumerate() {
            match items {
                Some(items) => {
                    let entries = items.into_iter().map(|item| (fingerprint(item), position));
                    index.by_item.extend(entries);
                }
                None => index.for_anyone.push(position),
            }
        }
        index.by_item.sort_unstable();
        index
    }

    /// At least the positions that were given with this item, in order.
    pub(crate) fn with_item(&self, item: &str) -> impl Iterator<Item = usize> + use<'_> {
        let item = fingerprint(item);
        let first = self.by_item.partition_point(|(other, _)| *other < item);
        let rest = self.by_item[first..].iter();
        rest.map_while(move |(other, position)| (*other == item).then_some(*position))
    }

    /// The positions of at least the conditions that a client with these names can meet, in order.
    pub(crate) fn candidates(&self, names: &[String]) -> Vec<usize> {
        // Without names, the joined text is empty.
        let items = names.iter().flat_map(|name| name.split(',')).chain([""]);

        let mut positions = self.for_anyone.clone();
        positions.extend(items.flat_map(|item| self.with_item(item)));
        positions.sort_unstable();
        positions.dedup();
        positions
    }
}

/// An index that is built at its first use.
#[derive(Default)]
pub(crate) struct LazyNameIndex(pub(crate) OnceLock<NameIndex>);

/// Conditions are compared by their debug form, which must not tell whether they have been used.
impl fmt::Debug for LazyNameIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}
