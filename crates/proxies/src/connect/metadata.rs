//! What proxies say of themselves. Most say the same but for the dataplane that they bring along, so it is kept once.

use ikada_envoy::ProxyMetadata;
use ikada_xds::content_hash;
use parking_lot::Mutex;
use serde_json::Value;
use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

/// What many proxies say.
pub struct SharedMetadata {
    /// As generation reads it, without the dataplane.
    pub metadata: ProxyMetadata,
    /// JSON of all of it, without the dataplane.
    text: Box<str>,
}

/// Metadata of one proxy's node.
pub struct NodeMetadata {
    shared: Arc<SharedMetadata>,
    /// JSON text of the dataplane that it brought along.
    dataplane: Option<Box<str>>,
}

const DATAPLANE: &str = "dataplane.resource";

impl NodeMetadata {
    /// As generation reads it, without the dataplane.
    pub fn shared(&self) -> &Arc<SharedMetadata> {
        &self.shared
    }
    /// JSON text of the dataplane that it brought along.
    pub fn brought(&self) -> Option<&str> {
        self.dataplane.as_deref()
    }
    /// As the node sent it; null when it sent nothing.
    pub fn to_json(&self) -> Value {
        let mut all: Value = serde_json::from_str(&self.shared.text).unwrap_or_default();
        if let (Some(dataplane), Some(fields)) = (&self.dataplane, all.as_object_mut()) {
            fields.insert(DATAPLANE.into(), (**dataplane).into());
        }
        all
    }
}

/// What is not said any more is looked for when there are so many, and twice as many as were alive then.
const SWEEP_FROM: usize = 64;

/// Texts of live proxies.
#[derive(Default)]
pub struct MetadataTable(Mutex<Table>);

#[derive(Default)]
struct Table {
    by_hash: HashMap<u64, Weak<SharedMetadata>>,
    /// Size at which it is swept.
    sweep_at: usize,
}

impl Table {
    fn put(&mut self, hash: u64, said: &Arc<SharedMetadata>) {
        if self.by_hash.len() >= self.sweep_at.max(SWEEP_FROM) {
            self.by_hash.retain(|_, s| s.strong_count() > 0);
            self.sweep_at = 2 * self.by_hash.len();
        }
        self.by_hash.insert(hash, Arc::downgrade(said));
    }
}

impl MetadataTable {
    /// Keeps what a node sent.
    pub fn keep(&self, mut metadata: Value) -> NodeMetadata {
        let dataplane = match metadata.as_object_mut().map(|m| (m.remove(DATAPLANE), m)) {
            Some((Some(Value::String(text)), _)) => Some(text.into_boxed_str()),
            Some((Some(other), m)) => {
                m.insert(DATAPLANE.into(), other);
                None
            }
            _ => None,
        };
        let text = metadata.to_string();
        let hash = content_hash([text.as_bytes()]);
        let mut all = self.0.lock();
        if let Some(said) = all.by_hash.get(&hash).and_then(Weak::upgrade).filter(|s| *s.text == *text) {
            return NodeMetadata { shared: said, dataplane };
        }
        let said = Arc::new(SharedMetadata { metadata: ProxyMetadata::from_json(&metadata), text: text.into() });
        all.put(hash, &said);
        NodeMetadata { shared: said, dataplane }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_same_is_kept_once_and_given_back_whole() {
        let all = MetadataTable::default();
        let sent = |name: &str| json!({"dataplane.admin.port": "9901", "version": {"envoy": {"version": "1.40.0"}}, DATAPLANE: name});
        let (a, b) = (all.keep(sent("a")), all.keep(sent("b")));
        assert!(Arc::ptr_eq(a.shared(), b.shared()) && a.shared().metadata.admin_port == 9901 && a.shared().metadata.dataplane_resource.is_none());
        assert_eq!((a.to_json(), b.to_json()), (sent("a"), sent("b")));
        for odd in [Value::Null, json!({}), json!({DATAPLANE: 1}), json!([1])] {
            assert_eq!(all.keep(odd.clone()).to_json(), odd);
        }
        for i in 0..10_000 {
            all.keep(json!({"i": i}));
            assert!(all.0.lock().by_hash.len() <= SWEEP_FROM);
        }
        let alive: Vec<_> = (0..1000).map(|i| all.keep(json!({"i": i}))).collect();
        assert!((0..1000).zip(&alive).all(|(i, one)| Arc::ptr_eq(one.shared(), all.keep(json!({"i": i})).shared())));
    }
}
