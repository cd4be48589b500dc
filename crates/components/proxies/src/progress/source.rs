//! Records in an insight from where its proxy connects, and whether that shows its registered
//! address to be out of date.
//!
//! A source that differs from `networking.address` is normal behind NAT or a load balancer. It is a
//! sign only if the two were equal before.

use ikada_model::{Key, Kind};
use ikada_world::Change;
use parking_lot::Mutex;
use serde_json::Value;
use std::{collections::HashMap, net::IpAddr};

const SOURCE: &str = "sourceAddress";
const STALE: &str = "staleAddress";
/// The most deleted insights that are remembered.
const MAX_DEPARTED: usize = 10_000;

/// The address that a proxy last had, by its insight.
pub(crate) fn earlier(insight: &Value) -> Option<IpAddr> {
    [STALE, SOURCE]
        .into_iter()
        .find_map(|field| insight[field].as_str()?.parse().ok())
}

/// The addresses in deleted insights. A machine that loses its address looks dead, so its proxy is
/// often deregistered before it connects again.
#[derive(Default)]
pub(crate) struct Departed(Mutex<HashMap<Key, IpAddr>>);

impl Departed {
    /// Every node follows the changes of insights, because the proxy may return to any of them.
    pub fn follow(&self, change: &Change) {
        match (&change.before, &change.after) {
            (Some(deleted), None) if deleted.kind() == Kind::DataplaneInsight => {
                let mut all = self.0.lock();
                if all.len() >= MAX_DEPARTED {
                    all.clear();
                }
                all.extend(
                    earlier(&deleted.spec.parsed()).map(|address| (deleted.key.clone(), address)),
                );
            }
            (None, Some(created)) => _ = self.0.lock().remove(&created.key),
            _ => {}
        }
    }

    pub fn address(&self, insight: &Key) -> Option<IpAddr> {
        self.0.lock().get(insight).copied()
    }
}

/// Sets the fields of `spec`. `registered` reads `networking.address`.
pub(crate) fn record(
    spec: &mut Value,
    earlier: Option<IpAddr>,
    source: IpAddr,
    registered: impl FnOnce() -> Option<IpAddr>,
) {
    spec[SOURCE] = source.to_string().into();
    let Some(earlier) = earlier else { return };
    // A node on the proxy's own machine, or one of the other address family, sees another source of
    // a proxy that has not changed.
    let has_moved = earlier != source
        && earlier.is_ipv4() == source.is_ipv4()
        && !source.is_loopback()
        && !earlier.is_loopback();
    if has_moved && registered() == Some(earlier) {
        spec[STALE] = earlier.to_string().into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Whether the address is stale after each of these streams, given as `registered<source`.
    fn stale(streams: &str) -> Vec<bool> {
        let mut stored = json!({});
        let step = |stream: &str| {
            let (registered, source) = stream.split_once('<').unwrap();
            let mut spec = json!({});
            record(&mut spec, earlier(&stored), source.parse().unwrap(), || {
                registered.parse().ok()
            });
            stored = spec;
            stored.get(STALE).is_some()
        };
        streams.split(' ').map(step).collect()
    }

    #[test]
    fn an_address_is_stale_only_after_the_proxy_has_left_it() {
        let moved = "10.0.0.1<10.0.0.1 10.0.0.1<10.0.0.2 10.0.0.1<10.0.0.2";
        assert_eq!(
            stale(&format!("{moved} 10.0.0.2<10.0.0.2")),
            [false, true, true, false]
        );
        assert_eq!(
            stale(&format!("{moved} 10.0.0.1<10.0.0.1")),
            [false, true, true, false]
        );
        for unchanged in [
            "10.0.0.1<192.0.2.1 10.0.0.1<192.0.2.2",
            "10.0.0.1<10.0.0.1 10.0.0.1<fd00::1",
            "10.0.0.1<10.0.0.1 10.0.0.1<127.0.0.1",
        ] {
            assert_eq!(stale(unchanged), [false, false], "{unchanged}");
        }
    }
}
