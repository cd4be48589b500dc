//! One MeshTrafficPermission or TrafficPermission, as items about the names in a client's
//! certificate.
//!
//! An allowing item may match more clients than Envoy's filter does, and a denying item fewer.

use crate::{
    legacy::sources,
    permission::denies,
    plain_text::is_address_item,
    spec::{PolicySpec, tags_of},
};
use ikada_model::{Dataplane, JsonExt, Kind, Resource, Tags, labels::TAG_SERVICE};
use serde_json::Value;
use std::sync::Arc;

pub const SPIFFE: &str = "spiffe://";
/// How a certificate of the mesh's CA names a tag.
pub const TAG: &str = "kuma://";

/// The names in the certificate that the mesh's CA issues to a Dataplane.
pub fn certificate_names(resource: &Resource, dataplane: &Dataplane) -> Vec<String> {
    let services = dataplane
        .identities(&resource.labels)
        .into_iter()
        .map(|service| format!("{SPIFFE}{}/{service}", resource.mesh()));
    let tags = dataplane.tag_set().into_iter().flat_map(|(tag, values)| {
        values
            .into_iter()
            .map(move |value| format!("{TAG}{tag}/{value}"))
    });
    services.chain(tags).collect()
}

/// The clients that an item of a permission is about.
#[derive(Debug)]
pub enum ItemClients {
    /// Those that have all these names. Without names, that is every client.
    Named(Vec<String>),
    /// Those that have a name with this prefix.
    Prefix(String),
}

impl ItemClients {
    pub fn with_tags(mesh: &str, tags: &Tags) -> ItemClients {
        let name = |(tag, value): (&String, &String)| match tag.as_str() {
            TAG_SERVICE => format!("{SPIFFE}{mesh}/{value}"),
            _ => format!("{TAG}{tag}/{value}"),
        };
        let named = tags.iter().filter(|(_, value)| *value != "*");
        ItemClients::Named(named.map(name).collect())
    }

    pub fn includes(&self, names: &[String]) -> bool {
        match self {
            ItemClients::Named(wanted) => wanted.iter().all(|name| names.contains(name)),
            ItemClients::Prefix(prefix) => names.iter().any(|name| name.starts_with(prefix)),
        }
    }

    /// The names, or the prefix.
    pub fn texts(&self) -> &[String] {
        match self {
            ItemClients::Named(names) => names,
            ItemClients::Prefix(prefix) => std::slice::from_ref(prefix),
        }
    }

    /// Each of the clients has a name that begins with this. A SPIFFE ID goes before a tag.
    pub fn prefix(&self) -> &str {
        self.texts().iter().max().map_or(SPIFFE, String::as_str)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Effect {
    /// An item of `from`, or a source of a TrafficPermission. The last one that matches decides.
    From { allows: bool },
    /// An item of `rules`. Any denial wins.
    Rule { allows: bool },
}

#[derive(Debug)]
pub(super) struct Permission {
    pub(super) source: Arc<Resource>,
    pub(super) items: Vec<(ItemClients, Effect)>,
    pub(super) has_rules: bool,
    /// Whether it takes the decision away from TrafficPermissions.
    pub(super) decides: bool,
}

impl Permission {
    pub(super) fn new(source: &Arc<Resource>) -> Permission {
        let mesh = source.mesh();
        let mut items = Vec::new();
        if source.kind() == Kind::TrafficPermission {
            items.extend(sources(source).map(|tags| {
                (
                    ItemClients::with_tags(mesh, tags),
                    Effect::From { allows: true },
                )
            }));
        }
        let spec = source.view::<PolicySpec>();
        let has_rules = spec.is_some_and(|spec| !spec.rules.is_empty());
        let mut decides = has_rules;
        for item in spec.into_iter().flat_map(|spec| &spec.from) {
            let Some(tags) = tags_of(&item.target_ref) else {
                continue;
            };
            let allows = !denies(&item.conf);
            decides = true;
            if allows || tags.values().all(|value| value != "*") {
                items.push((ItemClients::with_tags(mesh, &tags), Effect::From { allows }));
            }
        }
        for rule in spec.into_iter().flat_map(|spec| &spec.rules) {
            let conf = rule.default.tree();
            let list = |field: &'static str| conf[field].items().iter();
            let allowed = list("allow")
                .chain(list("allowWithShadowDeny"))
                .filter(|item| !is_address_item(item))
                .map(|item| by_id(item).unwrap_or(ItemClients::Named(Vec::new())));
            items.extend(allowed.map(|clients| (clients, Effect::Rule { allows: true })));
            items.extend(
                list("deny")
                    .filter(|item| denies_every_call(item))
                    .filter_map(by_id)
                    .map(|c| (c, Effect::Rule { allows: false })),
            );
        }
        Permission {
            source: source.clone(),
            items,
            has_rules,
            decides,
        }
    }
}

/// The clients of an item of `rules`. Envoy joins a certificate's names with commas, so a value
/// that has one is not about a single name.
fn by_id(item: &Value) -> Option<ItemClients> {
    let value = item["spiffeID"]["value"]
        .as_str()
        .filter(|value| value.starts_with(SPIFFE) && !value.contains(','))?
        .to_owned();
    match item["spiffeID"]["type"].as_str()? {
        "Exact" => Some(ItemClients::Named(vec![value])),
        "Prefix" => Some(ItemClients::Prefix(value)),
        _ => None,
    }
}

/// A denial with any other condition, such as a path, leaves its client some calls.
fn denies_every_call(item: &Value) -> bool {
    item.as_object().is_some_and(|fields| {
        fields
            .iter()
            .all(|(field, value)| field == "spiffeID" || value.is_null())
    })
}
