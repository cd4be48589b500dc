//! Remembers the proxies whose Dataplane was deleted while they may still run.
//!
//! A rotation names them and does not wait, because most are machines that are gone, or that were
//! deleted to shut them out. Each node remembers what it has seen since its start. Those that may
//! start again, and then need the cluster's keys, are [stored](super::absent).

use super::KeyReceipt;
use ikada_api_types::ca::Awaited;
use ikada_model::{Key, Kind, Resource, Timestamp};
use ikada_pki::DEFAULT_WORKLOAD_EXPIRY;
use ikada_world::Change;
use std::collections::BTreeMap;

/// Beyond this number, the proxy whose certificate ends first is forgotten.
const MAX_PROXIES: usize = 1000;

struct DeletedProxy {
    name: String,
    /// It can take part in calls until then. Without mTLS, it is named for as long as usual.
    certificate_end: Timestamp,
}

/// By the keys of their insights.
#[derive(Default)]
pub struct DeletedProxies(BTreeMap<Key, DeletedProxy>);

fn may_still_run(insight: &Resource) -> Option<DeletedProxy> {
    if KeyReceipt::of(insight).is_some_and(|receipt| receipt.ends_with_resource) {
        return None;
    }

    let spec = insight.spec.parsed();
    let end = spec["mTLS"]["certificateExpirationTime"].as_str();
    let end = end.and_then(|end| Timestamp::parse(end).ok());
    let usual_end = insight.modification_time.system_time() + DEFAULT_WORKLOAD_EXPIRY;
    Some(DeletedProxy {
        name: insight.display_name().to_owned(),
        certificate_end: end.unwrap_or(usual_end.into()),
    })
}

impl DeletedProxies {
    /// Takes note of a change of any resource.
    pub fn follow(&mut self, change: &Change) {
        match (&change.before, &change.after) {
            (Some(deleted), None) if deleted.kind() == Kind::DataplaneInsight => {
                if let Some(proxy) = may_still_run(deleted) {
                    self.insert(deleted.key.clone(), proxy);
                }
            }
            (None, Some(created)) => _ = self.0.remove(&created.key),
            _ => {}
        }
    }

    fn insert(&mut self, key: Key, proxy: DeletedProxy) {
        self.0.insert(key, proxy);
        if self.0.len() > MAX_PROXIES {
            let first = self.0.iter().min_by_key(|(_, it)| it.certificate_end);
            if let Some(key) = first.map(|(key, _)| key.clone()) {
                self.0.remove(&key);
            }
        }
    }

    /// Those whose certificates are still valid, and whose insight had a key that `counts`.
    pub fn with_certificate(&self, counts: impl Fn(&Key) -> bool, now: Timestamp) -> Awaited {
        let mut all = Awaited::default();
        for (key, proxy) in &self.0 {
            if proxy.certificate_end > now && counts(key) {
                all.add(|| proxy.name.clone());
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rotation::KEY_RECEIPT;
    use ikada_model::Json;
    use serde_json::json;
    use std::sync::Arc;

    const END: Timestamp = Timestamp(1_700_000_000_000_000_000);

    fn insight(name: &str, ends_with_resource: bool) -> Option<Arc<Resource>> {
        let receipt = KeyReceipt {
            ends_with_resource,
            ..KeyReceipt::default()
        };
        let spec = json!({
            "mTLS": {"certificateExpirationTime": END.to_string()},
            "metadata": {KEY_RECEIPT: receipt},
        });
        let key = Key::new(Kind::DataplaneInsight, "m", name);
        Some(Arc::new(Resource::new(key, Json::from_value(&spec))))
    }

    #[test]
    fn a_deleted_proxy_is_named_until_it_returns_or_its_certificate_ends() {
        let mut deleted = DeletedProxies::default();
        for (name, has_stopped) in [("silent", false), ("stopped", true), ("back", false)] {
            deleted.follow(&Change {
                before: insight(name, has_stopped),
                after: None,
            });
        }
        deleted.follow(&Change {
            before: None,
            after: insight("back", false),
        });

        let earlier = Timestamp(END.0 - 1);
        assert_eq!(
            deleted.with_certificate(|_| true, earlier).names,
            ["silent"]
        );
        assert_eq!(deleted.with_certificate(|_| false, earlier).count, 0);
        assert_eq!(deleted.with_certificate(|_| true, END).count, 0);
    }
}
