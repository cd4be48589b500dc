//! The node metadata of proxies. It is the same for most of them, except for their Dataplane, so it
//! is stored once.

use ikada_envoy::ProxyMetadata;
use ikada_xds::content_hash;
use parking_lot::Mutex;
use serde_json::Value;
use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

/// The metadata that several proxies have in common.
pub struct SharedMetadata {
    /// The form that generation reads, without the Dataplane.
    pub metadata: ProxyMetadata,
    /// The whole metadata as JSON, without the Dataplane.
    text: Box<str>,
}

/// The node metadata of one proxy.
pub struct NodeMetadata {
    shared: Arc<SharedMetadata>,
    /// The Dataplane that the proxy has sent, as JSON.
    dataplane: Option<Box<str>>,
}

/// The key of the Dataplane that a proxy sends.
pub const DATAPLANE: &str = "dataplane.resource";

impl NodeMetadata {
    /// The form that generation reads, without the Dataplane.
    pub fn shared(&self) -> &Arc<SharedMetadata> {
        &self.shared
    }
    /// The Dataplane that the proxy has sent, as JSON.
    pub fn dataplane(&self) -> Option<&str> {
        self.dataplane.as_deref()
    }
    /// The metadata as the proxy has sent it, or null if it has sent none.
    pub fn to_json(&self) -> Value {
        let mut all: Value = serde_json::from_str(&self.shared.text).unwrap_or_default();
        if let (Some(dataplane), Some(fields)) = (&self.dataplane, all.as_object_mut()) {
            fields.insert(DATAPLANE.into(), (**dataplane).into());
        }
        all
    }
}

/// Unused entries are removed when the table has this size, and has doubled since the last sweep.
const SWEEP_FROM: usize = 64;

/// The distinct metadata of the connected proxies.
#[derive(Default)]
pub struct MetadataTable(Mutex<Table>);

#[derive(Default)]
struct Table {
    by_hash: HashMap<u64, Weak<SharedMetadata>>,
    /// The size at which unused entries are removed next.
    sweep_at: usize,
}

impl Table {
    fn put(&mut self, hash: u64, shared: &Arc<SharedMetadata>) {
        if self.by_hash.len() >= self.sweep_at.max(SWEEP_FROM) {
            self.by_hash.retain(|_, s| s.strong_count() > 0);
            self.sweep_at = 2 * self.by_hash.len();
        }
        self.by_hash.insert(hash, Arc::downgrade(shared));
    }
}

impl MetadataTable {
    /// Stores the metadata that a proxy has sent.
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
        if let Some(shared) = all
            .by_hash
            .get(&hash)
            .and_then(Weak::upgrade)
            .filter(|s| *s.text == *text)
        {
            return NodeMetadata { shared, dataplane };
        }
        let shared = Arc::new(SharedMetadata {
            metadata: ProxyMetadata::from_json(&metadata),
            text: text.into(),
        });
        all.put(hash, &shared);
        NodeMetadata { shared, dataplane }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_same_is_kept_once_and_given_back_whole() {
        let all = MetadataTable::default();
        let sent = |name: &str| {
            json!({
                "dataplane.admin.port": "9901",
                "version": {"envoy": {"version": "1.40.0"}},
                DATAPLANE: name,
            })
        };
        let a = all.keep(sent("a"));
        let b = all.keep(sent("b"));
        assert!(
            Arc::ptr_eq(a.shared(), b.shared())
                && a.shared().metadata.admin_port == 9901
                && a.shared().metadata.dataplane_resource.is_none()
        );
        assert_eq!((a.to_json(), b.to_json()), (sent("a"), sent("b")));
        for odd in [Value::Null, json!({}), json!({DATAPLANE: 1}), json!([1])] {
            assert_eq!(all.keep(odd.clone()).to_json(), odd);
        }
        for i in 0..10_000 {
            all.keep(json!({"i": i}));
            assert!(all.0.lock().by_hash.len() <= SWEEP_FROM);
        }
        let alive: Vec<_> = (0..1000).map(|i| all.keep(json!({"i": i}))).collect();
        assert!(
            (0..1000)
                .zip(&alive)
                .all(|(i, one)| Arc::ptr_eq(one.shared(), all.keep(json!({"i": i})).shared()))
        );
    }
}
