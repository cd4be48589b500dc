//! Tells which policy each value of a merged conf comes from.

use crate::{
    budget,
    http_route::item_conf,
    merge::{is_appended, merge},
    rules::{ClientRules, ResourceRule, SubsetRule},
    spec::{PolicySpec, tags_of},
};
use ikada_model::{JsonExt, Resource, Tags, TargetRefKind};
use serde_json::Value;
use std::sync::Arc;

/// What sets a value.
#[derive(Clone, Debug)]
pub enum Source {
    /// Nothing does, so the control plane's or Envoy's default applies.
    Default,
    /// A policy, or the Mesh.
    Resource(Arc<Resource>),
}

/// One of the confs that are merged.
#[derive(Clone, Debug)]
pub struct Layer {
    /// Where it is written.
    pub source: Source,
    /// The conf.
    pub conf: Arc<Value>,
}

impl Layer {
    /// A conf that a policy or the Mesh sets.
    pub fn of(resource: &Arc<Resource>, conf: impl Into<Arc<Value>>) -> Layer {
        Layer {
            source: Source::Resource(resource.clone()),
            conf: conf.into(),
        }
    }

    /// The values that apply where no other layer sets them.
    pub fn defaults(conf: Value) -> Layer {
        Layer {
            source: Source::Default,
            conf: Arc::new(conf),
        }
    }
}

/// One value of a merged conf. A list is one value, unless the lists of all layers are
/// concatenated.
#[derive(Clone, Debug)]
pub struct Attributed {
    /// Its JSON Pointer.
    pub path: String,
    /// The value.
    pub value: Value,
    /// The strongest layer that sets it.
    pub source: Source,
    /// The other values that weaker layers set there, strongest first.
    pub overridden: Vec<(Source, Value)>,
}

/// Merges layers, weakest first, and lists the values of the result.
pub fn attribute(layers: &[Layer]) -> Vec<Attributed> {
    let confs: Vec<Arc<Value>> = layers.iter().map(|layer| layer.conf.clone()).collect();
    let setters: Vec<(&Source, &Value)> = layers
        .iter()
        .map(|layer| (&layer.source, &*layer.conf))
        .collect();
    let mut all = Vec::new();
    add_fields(&merge(&confs), "", &setters, &mut all);
    all
}

/// `setters` are the layers that have a value at `path`, with that value.
fn add_fields(
    merged: &Value,
    path: &str,
    setters: &[(&Source, &Value)],
    all: &mut Vec<Attributed>,
) {
    for (name, value) in merged.entries().filter(|(_, value)| !value.is_null()) {
        budget::steps(1 + setters.len() / 4);
        let path = format!("{path}/{}", name.replace('~', "~0").replace('/', "~1"));
        let mut below: Vec<(&Source, &Value)> = setters
            .iter()
            .filter_map(|(source, conf)| Some((*source, conf.get(name)?)))
            .collect();
        // A null removes what the weaker layers have set.
        let removed = below
            .iter()
            .rposition(|(_, set)| set.is_null())
            .map_or(0, |at| at + 1);
        below.drain(..removed);
        match value {
            Value::Object(fields) if !fields.is_empty() => add_fields(value, &path, &below, all),
            Value::Array(_) if is_appended(name) => {
                let items = below.iter().flat_map(|(source, list)| {
                    list.items().iter().map(move |item| (*source, item))
                });
                all.extend(items.enumerate().map(|(at, (source, item))| {
                    attributed(format!("{path}/{at}"), item, source, &[])
                }));
            }
            _ => all.extend(
                below
                    .split_last()
                    .map(|((source, _), weaker)| attributed(path, value, source, weaker)),
            ),
        }
    }
}

fn attributed(
    path: String,
    value: &Value,
    source: &Source,
    weaker: &[(&Source, &Value)],
) -> Attributed {
    let copy = |value: &Value| {
        budget::bytes(size_of::<Attributed>() + path.len());
        budget::copy(value);
        value.clone()
    };
    let overridden = weaker
        .iter()
        .rev()
        .filter(|(_, other)| *other != value)
        .map(|(source, other)| (Source::clone(source), copy(other)))
        .collect();
    let value = copy(value);
    Attributed {
        path,
        value,
        source: source.clone(),
        overridden,
    }
}

fn applies_to(selector: &Tags, tags: &Tags) -> bool {
    selector
        .iter()
        .all(|(key, value)| tags.get(key) == Some(value))
}

impl ResourceRule {
    /// The `to` items that it was merged from, weakest first.
    pub fn layers(&self) -> Vec<Layer> {
        let layers = self.origins.iter().filter_map(|origin| {
            let item = origin.policy.view::<PolicySpec>()?.to.get(origin.index)?;
            Some(Layer::of(
                &origin.policy,
                item_conf(origin.policy.kind(), item),
            ))
        });
        layers.collect()
    }
}

impl SubsetRule {
    /// For the rule of a destination with these tags, the `to` items that it was merged from,
    /// weakest first.
    pub fn layers_to(&self, destination: &Tags) -> Vec<Layer> {
        let mut layers = Vec::new();
        for (policy, spec) in self
            .origins
            .iter()
            .filter_map(|policy| Some((policy, policy.view::<PolicySpec>()?)))
        {
            budget::steps(spec.to.len());
            let is_of_route = spec.target_ref.kind == TargetRefKind::MeshHTTPRoute;
            let items = spec.to.iter().filter(|item| {
                is_of_route
                    || tags_of(&item.target_ref).is_some_and(|tags| applies_to(&tags, destination))
            });
            layers.extend(items.map(|item| Layer::of(policy, item_conf(policy.kind(), item))));
        }
        layers
    }

    /// For the rule of a whole proxy, the confs that it was merged from, weakest first.
    pub fn layers_of_proxy(&self) -> Vec<Layer> {
        self.origins
            .iter()
            .filter_map(|policy| {
                Some(Layer::of(
                    policy,
                    policy.view::<PolicySpec>()?.default.clone()?,
                ))
            })
            .collect()
    }
}

impl ClientRules {
    /// Each set of tags that an item names, with the items that apply to a client that has just
    /// those tags. The most specific set comes first.
    pub fn layers_by_client(&self) -> Vec<(Tags, Vec<Layer>)> {
        let mut items: Vec<(Tags, Layer)> = Vec::new();
        for policy in &self.policies {
            let from = policy
                .view::<PolicySpec>()
                .into_iter()
                .flat_map(|spec| &spec.from);
            items.extend(from.filter_map(|item| {
                Some((
                    tags_of(&item.target_ref)?,
                    Layer::of(policy, item.conf.clone()),
                ))
            }));
        }
        let mut clients: Vec<&Tags> = items.iter().map(|(tags, _)| tags).collect();
        clients.sort_by(|a, b| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
        clients.dedup();
        let layers = |client: &Tags| {
            budget::steps(1 + items.len() / 8);
            let layers: Vec<Layer> = items
                .iter()
                .filter(|(tags, _)| applies_to(tags, client))
                .map(|(_, layer)| layer.clone())
                .collect();
            budget::bytes(size_of_val(layers.as_slice()));
            layers
        };
        clients
            .into_iter()
            .map(|client| (client.clone(), layers(client)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Kind};
    use serde_json::json;

    fn layer(name: &str, conf: Value) -> Layer {
        Layer::of(
            &Arc::new(Resource::new(
                Key::new(Kind::MeshTimeout, "m", name),
                Json::default(),
            )),
            conf,
        )
    }

    fn name(source: &Source) -> &str {
        match source {
            Source::Default => "default",
            Source::Resource(resource) => resource.name(),
        }
    }

    #[test]
    fn each_value_names_its_strongest_layer_and_what_it_overrides() {
        let layers = [
            Layer::defaults(json!({"http": {"timeout": "15s", "idle": "30m"}})),
            layer(
                "weak",
                json!({
                    "http": {"timeout": "5s"},
                    "list": [1, 2],
                    "appendMatch": ["a"],
                    "gone": 1,
                    "a/b": {},
                }),
            ),
            layer(
                "strong",
                json!({
                    "http": {"timeout": "1s"},
                    "list": [1, 2],
                    "appendMatch": ["b", "c"],
                    "gone": null,
                }),
            ),
        ];
        let line = |found: &Attributed| {
            let overridden: String = found
                .overridden
                .iter()
                .map(|(source, value)| format!(" over {} {value}", name(source)))
                .collect();
            format!(
                "{} {} {}{overridden}",
                found.path,
                found.value,
                name(&found.source)
            )
        };
        let expected = [
            "/a~1b {} weak",
            r#"/appendMatch/0 "a" weak"#,
            r#"/appendMatch/1 "b" strong"#,
            r#"/appendMatch/2 "c" strong"#,
            r#"/http/idle "30m" default"#,
            r#"/http/timeout "1s" strong over weak "5s" over default "15s""#,
            "/list [1,2] strong",
        ];
        let found = attribute(&layers);
        assert_eq!(found.iter().map(line).collect::<Vec<_>>(), expected);
        let merged = merge(&layers.map(|layer| layer.conf));
        assert!(
            found
                .iter()
                .all(|one| merged.pointer(&one.path) == Some(&one.value))
        );
    }
}
