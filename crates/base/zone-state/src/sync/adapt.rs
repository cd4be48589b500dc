//! Adapts a resource to a peer that lacks kinds or fields, so that the peer never allows more
//! traffic than was written.

use super::{
    item::{Item, hash_of},
    rules::Direction,
};
use ikada_model::{
    Json, Key, Kind, Resource, labels,
    own_fields::{self, Fallback},
};
use ikada_world::{Capabilities, Capability};

/// What a peer gets for an entry that it cannot read.
#[derive(Default)]
pub struct Adapted {
    /// It replaces the entry, or has a key of its own if the peer lacks the kind and so does not
    /// ask for the entry.
    pub item: Option<Item>,
    /// What the operator is told.
    pub note: Option<String>,
}

/// What the zone of a ZoneInsight read when it last connected.
pub fn capabilities(insight: &Resource) -> Option<Capabilities> {
    let insight = insight.spec.value();
    let settings = || {
        insight["subscriptions"]
            .as_array()?
            .iter()
            .rev()
            .find_map(|subscription| subscription["config"].as_str())
    };
    Capabilities::from_json(&insight["sync"]["capabilities"])
        .or_else(|| settings().map(Capabilities::of_silent_zone))
}

fn stand_in(policy: &Item) -> Item {
    let name = format!("unsupported-policy-{:016x}", hash_of(&policy.key));
    let mut all = policy.labels.clone();
    all.insert(labels::DISPLAY_NAME.to_owned(), name.clone());
    all.insert(
        own_fields::STAND_IN_LABEL.to_owned(),
        policy.key.kind.name().to_owned(),
    );
    let spec = Json::from_value(&own_fields::deny_all(&policy.key.mesh, &all, &policy.spec));
    Item {
        key: Key::new(Kind::MeshProxyPatch, &policy.key.mesh, &name),
        labels: all,
        spec,
        status: None,
    }
}

/// What a peer with these capabilities gets in place of an item.
pub fn adapt(direction: Direction, peer: &Capabilities, item: &Item) -> Adapted {
    let key = &item.key;
    let to_zone = direction == Direction::ToZone;
    if !peer.has(Capability::Kind(key.kind)) {
        let spec = if key.kind.guards_inbounds() {
            item.spec.parsed()
        } else {
            serde_json::Value::Null
        };
        // A global configures no proxies, so it needs no stand-in.
        let note = if to_zone {
            format!(
                "{key}: the zone does not know the kind, so {}; upgrade the zone",
                own_fields::without_kind(key.kind, &spec)
            )
        } else {
            format!("{key}: the global does not know the kind; upgrade the global")
        };
        return Adapted {
            item: (to_zone && own_fields::needs_stand_in(key.kind, &spec)).then(|| stand_in(item)),
            note: Some(note),
        };
    }
    if peer.missing_fields(key.kind).next().is_none() {
        return Adapted::default();
    }
    let mut spec = item.spec.parsed();
    let used: Vec<_> = peer
        .missing_fields(key.kind)
        .filter(|field| field.is_set(&spec))
        .collect();
    used.iter().for_each(|field| field.fall_back(&mut spec));
    // Nothing can stand in for a field that is still set, such as the type of a CA.
    let denying = used
        .iter()
        .find(|field| to_zone && (field.fallback != Fallback::Omit || field.is_set(&spec)));
    Adapted {
        item: (!used.is_empty()).then(|| Item {
            spec: Json::from_value(&spec),
            ..item.clone()
        }),
        note: denying.map(|field| {
            format!(
                "{key}: the zone does not know {}, so {}; upgrade the zone",
                field.name, field.without
            )
        }),
    }
}
