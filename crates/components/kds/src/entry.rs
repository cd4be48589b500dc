//! A resource in the catalog.

use crate::{export::Audience, item::Item, kuma::codec::EncodeError, rules::attribute};
use bytes::Bytes;
use ikada_model::{Json, Kind};
use serde_json::Value;
use std::sync::OnceLock;

/// A resource as all receivers get it.
pub(crate) struct Entry {
    pub item: Item,
    /// Of what the receiver stores.
    pub fingerprint: u64,
    /// The entry of the log that wrote it.
    pub version: u64,
    pub audience: Audience,
    /// Encoded when the first receiver of that protocol needs it.
    pub for_kuma: OnceLock<Result<Bytes, EncodeError>>,
    pub for_ikada: OnceLock<Bytes>,
}

impl Entry {
    /// `spec` is the item's spec as a tree. `from_zone` is the zone that sends it to the global,
    /// which writes that name into the specs of proxies.
    pub fn new(
        item: Item,
        mut spec: Value,
        version: u64,
        audience: Audience,
        from_zone: Option<&str>,
    ) -> Entry {
        let kind = item.key.kind;
        let is_rewritten = from_zone.is_some_and(|zone| {
            attribute(kind, &mut spec, zone) || matches!(kind, Kind::ZoneIngress | Kind::ZoneEgress)
        });
        let fingerprint = if is_rewritten {
            Item {
                spec: Json::from_value(&spec),
                ..item.clone()
            }
            .fingerprint()
        } else {
            item.fingerprint()
        };
        Entry {
            item,
            fingerprint,
            version,
            audience,
            for_kuma: OnceLock::new(),
            for_ikada: OnceLock::new(),
        }
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.item == other.item && self.audience == other.audience
    }
}

impl Eq for Entry {}
