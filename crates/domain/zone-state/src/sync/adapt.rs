//! Adapts a resource to a peer that lacks kinds, fields or forms, so that the peer never allows
//! more traffic than was written.

use super::{
    forms::{self, Draft, MeshFacts, Outcome},
    item::Item,
    reader::Reader,
    rules::Direction,
};
use ikada_model::{
    Key, Kind,
    own_fields::{self, Fallback},
};
use ikada_world::Capability;

/// One way in which a peer does not act on a resource as it was written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Difference {
    /// What the peer does not know.
    pub unknown: String,
    /// What follows from that, as a clause.
    pub consequence: &'static str,
    /// Only the writer is told.
    pub is_minor: bool,
}

/// What a peer gets for a resource.
#[derive(Default)]
pub struct Adapted {
    /// What it gets in place of the resource: a translation under the same key, stand-ins under
    /// keys of their own, or nothing. It is `None` if it gets the resource as it is.
    pub items: Option<Vec<Item>>,
    /// It is empty if the peer reads them as the resource was written.
    pub differences: Vec<Difference>,
    /// They restrict proxies that the resource does not select.
    pub is_widened: bool,
}

impl Adapted {
    /// What the operator is told about the resource with this key.
    pub fn note(&self, direction: Direction, key: &Key) -> Option<String> {
        let peer = match direction {
            Direction::ToZone => "zone",
            Direction::ToGlobal => "global",
        };
        let major = self.differences.iter().filter(|it| !it.is_minor);
        let clauses: Vec<String> = major
            .map(|it| {
                format!(
                    "the {peer} does not know {}, so {}",
                    it.unknown, it.consequence
                )
            })
            .collect();
        (!clauses.is_empty()).then(|| format!("{key}: {}", clauses.join("; ")))
    }
}

fn without_kind(draft: &mut Draft<'_>) -> Difference {
    let kind = draft.kind();
    draft.withhold();
    let consequence = if own_fields::needs_stand_in(kind, &draft.spec) {
        draft.close_selected();
        forms::CLOSED
    } else {
        own_fields::without_kind(kind, &draft.spec)
    };
    Difference {
        unknown: Capability::Kind(kind).to_string(),
        consequence,
        // A policy gets the address of its collector, or reports that it did not.
        is_minor: kind == Kind::MeshOpenTelemetryBackend && draft.is_for_zone(),
    }
}

fn without_own_fields(draft: &mut Draft<'_>) -> Vec<Difference> {
    let missing = draft.reader.capabilities.missing_fields(draft.kind());
    let used: Vec<_> = missing.filter(|field| field.is_set(&draft.spec)).collect();
    used.iter()
        .for_each(|field| field.fall_back(&mut draft.spec));
    used.iter()
        .map(|field| Difference {
            unknown: field.name.to_owned(),
            consequence: field.without,
            is_minor: if draft.is_for_zone() {
                // Nothing can stand in for a field that is still set, such as the type of a CA.
                field.fallback == Fallback::Omit && !field.is_set(&draft.spec)
            } else {
                // A closed ingress is of use only through the global.
                field.id != own_fields::CLOSED_INGRESS
            },
        })
        .collect()
}

/// Whether [`adapt`] may change a resource of this kind.
pub fn may_change(reader: &Reader, kind: Kind) -> bool {
    !reader.capabilities.has(Capability::Kind(kind))
        || reader.capabilities.missing_fields(kind).next().is_some()
        || forms::lacked_by(reader, kind).next().is_some()
}

/// What a peer gets in place of an item. `facts` are about the item's mesh.
pub fn adapt(direction: Direction, reader: &Reader, facts: &MeshFacts, item: &Item) -> Adapted {
    let kind = item.key.kind;
    if !may_change(reader, kind) {
        return Adapted::default();
    }
    let mut draft = Draft::new(direction, reader, facts, item);
    let mut differences = if reader.capabilities.has(Capability::Kind(kind)) {
        without_own_fields(&mut draft)
    } else {
        vec![without_kind(&mut draft)]
    };
    for form in forms::lacked_by(reader, kind) {
        if !draft.is_withheld()
            && let Outcome::Differs(consequence) = (form.translate)(&mut draft)
        {
            differences.push(Difference {
                unknown: form.name.to_owned(),
                consequence,
                is_minor: false,
            });
        }
    }
    if direction == Direction::ToGlobal {
        let consequence = if draft.is_withheld() {
            "it would reject this resource, which works only in this zone"
        } else if kind == Kind::ZoneIngress {
            "no other zone can reach this ingress until the global runs Ikada 0.7.0 or later"
        } else {
            "its copy differs from the one that applies in this zone"
        };
        for difference in &mut differences {
            difference.consequence = consequence;
        }
    }
    Adapted {
        is_widened: draft.is_widened,
        items: draft.finish(),
        differences,
    }
}
