//! The conf of an item of `rules`.
//!
//! A mesh has a permission for each service, and the tree of one takes twenty times the memory of
//! its text. So a permission's confs stay in its stored text, and each reader parses them.

use crate::budget;
use ikada_model::Json;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, value::RawValue};
use std::{ops::Range, sync::Arc};

/// A longer spec keeps its trees, which bounds the work of a reader for each policy.
const MAX_TEXT_BYTES: usize = 16 << 10;

/// A conf that is cheap to keep and to clone.
#[derive(Clone, Debug)]
pub struct InboundConf(StoredForm);

#[derive(Clone, Debug)]
enum StoredForm {
    Tree(Arc<Value>),
    Text(Arc<SpecPart>),
}

#[derive(Debug)]
struct SpecPart {
    spec: Json,
    range: Range<usize>,
}

impl SpecPart {
    fn text(&self) -> &str {
        &self.spec.text()[self.range.clone()]
    }
}

impl InboundConf {
    /// Refers to a conf that was borrowed from the text of `spec`, unless that is too long.
    pub(crate) fn within(spec: &Json, conf: &RawValue) -> Option<InboundConf> {
        let text = conf.get();
        let start = text
            .as_ptr()
            .addr()
            .checked_sub(spec.text().as_ptr().addr())?;
        let range = start..start + text.len();
        if spec.text().len() > MAX_TEXT_BYTES || spec.text().get(range.clone()).is_none() {
            return None;
        }

        let spec = spec.clone();
        Some(InboundConf(StoredForm::Text(Arc::new(SpecPart {
            spec,
            range,
        }))))
    }

    /// Each call may parse the conf, so the caller keeps the result while it needs it.
    pub fn tree(&self) -> Arc<Value> {
        match &self.0 {
            StoredForm::Tree(tree) => tree.clone(),
            StoredForm::Text(part) => {
                budget::steps(part.range.len() / 32);
                Arc::new(serde_json::from_str(part.text()).unwrap_or_default())
            }
        }
    }

    /// The tree, unless the conf is known to have no such word in any key or value.
    pub fn tree_if_mentions(&self, word: &str) -> Option<Arc<Value>> {
        match &self.0 {
            StoredForm::Text(part) if !part.text().contains(word) => None,
            _ => Some(self.tree()),
        }
    }

    /// One holder's share of the bytes that the conf adds to its resource.
    pub fn weight(&self) -> usize {
        match &self.0 {
            StoredForm::Tree(tree) => budget::weight(tree) / Arc::strong_count(tree),
            StoredForm::Text(_) => size_of::<SpecPart>(),
        }
    }
}

impl From<Value> for InboundConf {
    fn from(tree: Value) -> Self {
        Arc::new(tree).into()
    }
}

impl From<Arc<Value>> for InboundConf {
    fn from(tree: Arc<Value>) -> Self {
        InboundConf(StoredForm::Tree(tree))
    }
}

impl Default for InboundConf {
    fn default() -> Self {
        Value::Null.into()
    }
}

impl<'de> Deserialize<'de> for InboundConf {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Value::deserialize(deserializer).map(InboundConf::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PolicySpec;
    use ikada_model::{Key, Kind, Resource};
    use serde_json::json;

    fn confs(rules: Value) -> Vec<InboundConf> {
        let spec = Json::from_value(
            &json!({"targetRef": {"kind": "Dataplane", "name": "web"}, "rules": rules}),
        );
        let policy = Resource::new(Key::new(Kind::MeshTrafficPermission, "m", "p"), spec);
        let rules = &policy.view::<PolicySpec>().unwrap().rules;
        rules.iter().map(|rule| rule.default.clone()).collect()
    }

    fn listing(field: &str, clients: usize) -> Value {
        let client = json!({"spiffeID": {"type": "Exact", "value": "spiffe://m/\"筏\""}});
        json!({field: vec![client; clients]})
    }

    #[test]
    fn a_permission_keeps_no_tree_and_gives_what_was_written() {
        let written = [listing("allow", 20), listing("deny", 1)];
        let read = confs(json!([{"default": written[0]}, {"default": written[1]}]));

        for (conf, written) in read.iter().zip(&written) {
            assert_eq!(*conf.tree(), *written);
            assert_eq!(Arc::strong_count(&conf.tree()), 1);
        }
        assert!(read[0].tree_if_mentions("deny").is_none());
        assert!(read[1].tree_if_mentions("deny").is_some());
    }

    #[test]
    fn a_long_or_unusual_rule_is_parsed_once() {
        let short = listing("deny", 1);
        for rule in [
            json!({"default": listing("deny", 1000)}),
            json!({"default": short, "matches": []}),
            json!({}),
        ] {
            let conf = confs(json!([rule])).remove(0);
            assert_eq!(*conf.tree(), rule["default"]);
            assert!(Arc::ptr_eq(&conf.tree(), &conf.tree()));
        }
    }
}
