//! Records in an insight from where its proxy connects, and whether that shows its registered address to be out of date.
//!
//! A source that differs from `networking.address` is normal behind NAT or a load balancer. It is a sign only if the two were equal before.

use serde_json::Value;
use std::net::IpAddr;

const SOURCE: &str = "sourceAddress";
const STALE: &str = "staleAddress";

/// Sets the fields of `spec` from those of the `stored` insight. `registered` reads `networking.address`.
pub(crate) fn record(spec: &mut Value, stored: &Value, source: IpAddr, registered: impl FnOnce() -> Option<IpAddr>) {
    spec[SOURCE] = source.to_string().into();
    let address = |field: &str| stored[field].as_str()?.parse::<IpAddr>().ok();
    let Some(earlier) = address(STALE).or(address(SOURCE)) else { return };
    // A node on the proxy's own machine, or one of the other address family, sees another source of a proxy that has not changed.
    let has_moved = earlier != source && earlier.is_ipv4() == source.is_ipv4() && !source.is_loopback() && !earlier.is_loopback();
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
            let ((registered, source), mut spec) = (stream.split_once('<').unwrap(), json!({}));
            record(&mut spec, &stored, source.parse().unwrap(), || registered.parse().ok());
            stored = spec;
            stored.get(STALE).is_some()
        };
        streams.split(' ').map(step).collect()
    }

    #[test]
    fn an_address_is_stale_only_after_the_proxy_has_left_it() {
        let moved = "10.0.0.1<10.0.0.1 10.0.0.1<10.0.0.2 10.0.0.1<10.0.0.2";
        assert_eq!(stale(&format!("{moved} 10.0.0.2<10.0.0.2")), [false, true, true, false]);
        assert_eq!(stale(&format!("{moved} 10.0.0.1<10.0.0.1")), [false, true, true, false]);
        for unchanged in ["10.0.0.1<192.0.2.1 10.0.0.1<192.0.2.2", "10.0.0.1<10.0.0.1 10.0.0.1<fd00::1", "10.0.0.1<10.0.0.1 10.0.0.1<127.0.0.1"] {
            assert_eq!(stale(unchanged), [false, false], "{unchanged}");
        }
    }
}
