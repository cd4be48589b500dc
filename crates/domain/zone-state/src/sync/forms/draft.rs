//! A resource while it is translated for one peer.

use super::{MeshFacts, mesh_of, selection};
use crate::sync::{
    item::{Item, hash_of},
    reader::Reader,
    rules::Direction,
};
use ikada_model::{Json, Key, Kind, Labels, labels, own_fields};
use serde_json::{Value, json};

pub(in crate::sync) struct Draft<'a> {
    direction: Direction,
    pub reader: &'a Reader,
    pub facts: &'a MeshFacts,
    /// The resource as it was written.
    pub item: &'a Item,
    pub spec: Value,
    pub labels: Labels,
    /// It restricts proxies that the resource does not select.
    pub is_widened: bool,
    is_withheld: bool,
    stand_ins: Vec<Item>,
}

impl<'a> Draft<'a> {
    pub fn new(
        direction: Direction,
        reader: &'a Reader,
        facts: &'a MeshFacts,
        item: &'a Item,
    ) -> Self {
        // A spec that is no object cannot be edited.
        let spec = Some(item.spec.parsed()).filter(Value::is_object);
        Draft {
            direction,
            reader,
            facts,
            item,
            spec: spec.unwrap_or_else(|| json!({})),
            labels: item.labels.clone(),
            is_widened: false,
            is_withheld: false,
            stand_ins: Vec::new(),
        }
    }

    pub fn kind(&self) -> Kind {
        self.item.key.kind
    }

    pub fn label(&self, name: &str) -> &'a str {
        self.item.labels.get(name).map_or("", String::as_str)
    }

    pub fn is_for_zone(&self) -> bool {
        self.direction == Direction::ToZone
    }

    pub fn is_withheld(&self) -> bool {
        self.is_withheld
    }

    /// The peer does not get the resource, and so deletes an earlier version of it.
    pub fn withhold(&mut self) {
        self.is_withheld = true;
    }

    /// Keeps the items of `to`, `from` or `rules` that pass a test, and withholds a policy that has
    /// none left. Returns whether it has removed any.
    pub fn retain(&mut self, list: &str, test: impl FnMut(&mut Value) -> bool) -> bool {
        let Some(Value::Array(items)) = self.spec.get_mut(list) else {
            return false;
        };
        let before = items.len();
        items.retain_mut(test);
        let has_removed = items.len() < before;
        let lists = ["to", "from", "rules"];
        if has_removed && !lists.iter().any(|list| is_set(&self.spec[list])) {
            self.withhold();
        }
        has_removed
    }

    /// The name of the stand-in with this purpose.
    pub fn stand_in_name(&self, purpose: &str) -> String {
        format!("{purpose}-{:016x}", hash_of(&self.item.key))
    }

    /// Sends a further resource, which follows this one. One of the same kind keeps the display
    /// name, because that decides its precedence.
    pub fn add_stand_in(&mut self, kind: Kind, purpose: &str, spec: &Value) {
        let name = self.stand_in_name(purpose);
        let mesh = mesh_of(&self.item.key);
        let mut all = self.item.labels.clone();
        if !self.kind().is_target_ref_policy() {
            // No other label of such a resource must be read as the scope of a policy.
            all.retain(|label, _| label == labels::ORIGIN);
            all.insert(labels::MESH.to_owned(), mesh.to_owned());
        }
        if kind != self.kind() {
            all.insert(labels::DISPLAY_NAME.to_owned(), name.clone());
        }
        all.insert(
            own_fields::STAND_IN_LABEL.to_owned(),
            self.kind().name().to_owned(),
        );
        let key = Key::new(kind, mesh, &name);
        self.stand_ins.retain(|earlier| earlier.key != key);
        self.stand_ins.push(Item {
            key,
            labels: all,
            spec: Json::from_value(spec),
            status: self.direction.carries_status(kind).then(Json::default),
        });
    }

    /// Closes the inbounds of all proxies that the resource may select. A global configures no
    /// proxies, so it needs no such patch.
    pub fn close_selected(&mut self) {
        if !self.is_for_zone() {
            return;
        }
        let mut written = self.spec.clone();
        if self.kind() == Kind::MeshIdentity {
            written["targetRef"] = selection::written_target(self);
        }
        let mesh = mesh_of(&self.item.key);
        let mut patch = own_fields::deny_all(mesh, &self.item.labels, &Json::from_value(&written));
        patch["targetRef"] = selection::widen(self, &patch["targetRef"]);
        // Without a certificate, a proxy would also send its own calls as plain text.
        if self.kind() == Kind::MeshIdentity
            && let Value::Array(all) = &mut patch["default"]["appendModifications"]
            && let Some(mut outbound) = all.first().cloned()
        {
            outbound["networkFilter"]["match"]["origin"] = "outbound".into();
            all.push(outbound);
        }
        self.add_stand_in(Kind::MeshProxyPatch, "unsupported-policy", &patch);
    }

    /// What the peer gets, unless that is just the resource as it was written.
    pub fn finish(mut self) -> Option<Vec<Item>> {
        if !self.is_withheld {
            let item = Item {
                key: self.item.key.clone(),
                labels: self.labels,
                spec: Json::from_value(&self.spec),
                status: self.item.status.clone(),
            };
            if self.stand_ins.is_empty() && item == *self.item {
                return None;
            }
            self.stand_ins.push(item);
        }
        Some(self.stand_ins)
    }
}

/// Whether a value has more than what Go reads from an absent one.
pub(super) fn is_set(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => fields.values().any(is_set),
        Value::Bool(true) | Value::Number(_) => true,
    }
}

/// Removes a field, and returns it if it [is set](is_set).
pub(super) fn take(object: &mut Value, field: &str) -> Option<Value> {
    object.as_object_mut()?.remove(field).filter(is_set)
}

/// The objects at a path. `*` is any item of a list, and `|` separates alternatives.
pub(super) fn objects<'v>(value: &'v mut Value, path: &str) -> Vec<&'v mut Value> {
    let mut found = vec![value];
    for step in path.split('/') {
        let mut next = Vec::new();
        for parent in found {
            match parent {
                Value::Array(items) if step == "*" => next.extend(items.iter_mut()),
                Value::Object(fields) => {
                    let named = fields
                        .iter_mut()
                        .filter(|(name, _)| step.split('|').any(|wanted| wanted == *name));
                    next.extend(named.map(|(_, field)| field));
                }
                _ => {}
            }
        }
        found = next;
    }
    found.retain(|value| value.is_object());
    found
}
