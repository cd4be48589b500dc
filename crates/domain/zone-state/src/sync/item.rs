//! A resource on its way.

use super::rules::Direction;
use ikada_model::{Json, Key, Labels, Resource};
use sha2::{Digest, Sha256};

/// The parts of a resource that are the sender's.
#[derive(Clone, PartialEq, Eq)]
pub struct Item {
    /// With the name that it has at the receiver.
    pub key: Key,
    /// Labels.
    pub labels: Labels,
    /// Canonical spec.
    pub spec: Json,
    /// Where the status goes along.
    pub status: Option<Json>,
}

fn fingerprint(key: &Key, labels: &Labels, spec: &Json, status: Option<&Json>) -> u64 {
    let mut digest = Sha256::new();
    let fixed = [
        key.kind.name(),
        &key.mesh,
        &key.name,
        spec.text(),
        status.map_or("", Json::text),
    ];
    for part in fixed.into_iter().chain(
        labels
            .iter()
            .flat_map(|(name, value)| [name.as_str(), value.as_str()]),
    ) {
        digest.update((part.len() as u64).to_le_bytes());
        digest.update(part);
    }
    digest
        .finalize()
        .first_chunk()
        .copied()
        .map_or(0, u64::from_le_bytes)
}

/// That of the item which a stored copy came from.
pub fn fingerprint_of(r: &Resource, direction: Direction) -> u64 {
    fingerprint(
        &r.key,
        &r.labels,
        &r.spec,
        direction.carries_status(r.kind()).then_some(&r.status),
    )
}

/// The [`size`] of the item which a stored copy came from.
pub fn size_of(r: &Resource, direction: Direction) -> usize {
    size(
        &r.key,
        &r.labels,
        &r.spec,
        direction.carries_status(r.kind()).then_some(&r.status),
    )
}

impl Item {
    /// A hash of all its parts.
    pub fn fingerprint(&self) -> u64 {
        fingerprint(&self.key, &self.labels, &self.spec, self.status.as_ref())
    }

    /// Its [`size`].
    pub fn size(&self) -> usize {
        size(&self.key, &self.labels, &self.spec, self.status.as_ref())
    }

    /// Whether a stored copy has all its parts.
    pub fn is_stored_as(&self, r: &Resource) -> bool {
        r.labels == self.labels
            && self.spec == r.spec
            && self
                .status
                .as_ref()
                .is_none_or(|status| *status == r.status)
    }
}

/// Stands for a key in an offer.
pub fn hash_of(key: &Key) -> u64 {
    ikada_model::kri::fnv1a64(&[key.kind.name(), "/", &key.mesh, "/", &key.name])
}

/// What a key is counted as: more than it takes in a command, with its owner and the lengths around
/// it.
pub fn key_size(key: &Key) -> usize {
    key.mesh.len() + key.name.len() + 200
}

/// What a resource is counted as.
pub fn size(key: &Key, labels: &Labels, spec: &Json, status: Option<&Json>) -> usize {
    let labels: usize = labels
        .iter()
        .map(|(name, value)| name.len() + value.len() + 16)
        .sum();
    key_size(key) + labels + spec.text().len() + status.map_or(0, |s| s.text().len())
}
