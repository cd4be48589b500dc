//! The tables of `inspect zones`, `zoneingresses` and `zoneegresses`.

use super::connections::{Connections, HEADER};
use crate::table;
use serde_json::Value;
use time::OffsetDateTime;

fn text(value: &Value, pointer: &str) -> String {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or("").to_owned()
}

/// Columns before and after those about connections, the same for all rows. `last` has the cells that come from the last connection.
fn overviews<const N: usize>(
    items: &[Value],
    insight: &str,
    now: OffsetDateTime,
    header: [&str; N],
    online: fn(&Value) -> bool,
    last: fn(&Value) -> [String; N],
) -> String {
    let header: Vec<&str> = ["NAME", "STATUS"].into_iter().chain(HEADER).chain(header).collect();
    let row = |o: &Value| {
        let connections = Connections::of(&o[insight]);
        let status = if connections.online() && online(o) { "Online" } else { "Offline" };
        [text(o, "/name"), status.to_owned()].into_iter().chain(connections.cells(now)).chain(last(connections.last())).collect()
    };
    table::render(&header, &items.iter().map(row).collect::<Vec<Vec<String>>>())
}

/// Where a zone keeps its state, from the configuration that it reported.
fn store(last: &Value) -> String {
    let config: Option<Value> = last["config"].as_str().and_then(|c| serde_json::from_str(c).ok());
    // An Ikada zone tells its global "postgres", because Kuma rejects store types that it does not know.
    config.map(|c| if c["raft"].is_object() { "raft".to_owned() } else { text(&c, "/store/type") }).unwrap_or_default()
}

/// Zones; one that is switched off is offline.
pub fn zones(items: &[Value], now: OffsetDateTime) -> String {
    let last = |last: &Value| [text(last, "/version/kumaCp/version"), store(last)];
    overviews(items, "zoneInsight", now, ["ZONE-CP VERSION", "BACKEND"], |o| o["zone"]["enabled"] != false, last)
}

/// Zone ingresses or egresses, by the field that has their insight.
pub fn proxies(items: &[Value], insight: &str, now: OffsetDateTime) -> String {
    let last = |last: &Value| [text(last, "/version/kumaDp/version"), text(last, "/version/envoy/version")];
    overviews(items, insight, now, ["KUMA-DP VERSION", "ENVOY VERSION"], |_| true, last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use time::format_description::well_known::Rfc3339;

    #[test]
    fn an_ikada_zone_has_the_backend_raft_also_on_a_kuma_global() {
        let shown = |config: Value| store(&json!({"config": config.to_string()}));
        assert_eq!(shown(json!({"store": {"type": "postgres"}, "raft": {"profile": "lan"}})), "raft");
        assert_eq!(shown(json!({"store": {"type": "postgres"}})), "postgres");
    }

    #[test]
    fn tables_have_kumactls_columns() {
        let now = OffsetDateTime::parse("2026-07-17T18:08:41Z", &Rfc3339).unwrap();
        let connection = |version: Value, disconnect: Value| {
            json!({"connectTime": "2026-07-17T16:05:36Z", "disconnectTime": disconnect, "version": version,
                "config": "{\"store\":{\"type\":\"memory\"}}", "status": {"total": {"responsesSent": "20", "responsesRejected": "2"}}})
        };
        let cp = connection(json!({"kumaCp": {"version": "2.14.3"}}), Value::Null);
        let zone = |name: &str, enabled: bool, connections: Vec<Value>| json!({"name": name, "zone": {"enabled": enabled}, "zoneInsight": {"subscriptions": connections}});
        let items = [zone("east", true, vec![cp.clone(), cp.clone()]), zone("west", true, vec![]), zone("off", false, vec![cp])];
        assert_eq!(
            zones(&items, now),
            "NAME   STATUS    LAST CONNECTED AGO   LAST UPDATED AGO   TOTAL UPDATES   TOTAL ERRORS   ZONE-CP VERSION   BACKEND\n\
             east   Online    2h                   never              40              4              2.14.3            memory\n\
             west   Offline   never                never              0               0\n\
             off    Offline   2h                   never              20              2              2.14.3            memory\n"
        );
        let dp = connection(json!({"kumaDp": {"version": "2.14.3"}, "envoy": {"version": "1.36.2"}}), json!("2026-07-17T17:00:00Z"));
        let egress = json!({"name": "out", "zoneEgress": {}, "zoneEgressInsight": {"subscriptions": [dp]}});
        assert_eq!(
            proxies(&[egress], "zoneEgressInsight", now),
            "NAME   STATUS    LAST CONNECTED AGO   LAST UPDATED AGO   TOTAL UPDATES   TOTAL ERRORS   KUMA-DP VERSION   ENVOY VERSION\n\
             out    Offline   2h                   never              20              2              2.14.3            1.36.2\n"
        );
    }
}
