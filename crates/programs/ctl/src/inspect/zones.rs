//! The tables of `inspect zones`, `zoneingresses` and `zoneegresses`.

use super::connections::{self, HEADER};
use crate::base::{lenient, server_config::ServerConfig, table};
use ikada_api_types::overview::{Overview, Subscription};
use time::OffsetDateTime;

/// A table whose two last columns come from the last connection. A zone that is turned off is
/// offline.
fn overviews(
    items: &[Overview],
    now: OffsetDateTime,
    header: [&str; 2],
    last: fn(Subscription) -> [String; 2],
) -> String {
    let header: Vec<&str> = ["NAME", "STATUS"]
        .into_iter()
        .chain(HEADER)
        .chain(header)
        .collect();
    let row = |o: &Overview| {
        let status = if o.insight.is_online() && !o.is_disabled() {
            "Online"
        } else {
            "Offline"
        };
        [o.name.clone(), status.to_owned()]
            .into_iter()
            .chain(connections::cells(&o.insight, now))
            .chain(last(connections::last(&o.insight)))
            .collect()
    };
    table::render(
        &header,
        &items.iter().map(row).collect::<Vec<Vec<String>>>(),
    )
}

/// Where a zone keeps its state, from the settings that it reported.
fn store(config: &str) -> String {
    let config: ServerConfig = lenient::read(&serde_json::from_str(config).unwrap_or_default());
    // An Ikada zone tells its global "postgres", because Kuma rejects store types that it does not
    // know.
    if config.raft.is_some() {
        "raft".to_owned()
    } else {
        config.store.r#type
    }
}

/// The table of zones.
pub fn zones(items: &[Overview], now: OffsetDateTime) -> String {
    overviews(items, now, ["ZONE-CP VERSION", "BACKEND"], |last| {
        [last.version.kuma_cp.version, store(&last.config)]
    })
}

/// The table of zone ingresses or egresses.
pub fn proxies(items: &[Overview], now: OffsetDateTime) -> String {
    overviews(items, now, ["KUMA-DP VERSION", "ENVOY VERSION"], |last| {
        [last.version.kuma_dp.version, last.version.envoy.version]
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;
    use serde_json::{Value, json};
    use time::format_description::well_known::Rfc3339;

    #[test]
    fn an_ikada_zone_has_the_backend_raft_also_on_a_kuma_global() {
        let shown = |config: Value| store(&config.to_string());
        assert_eq!(
            shown(json!({"store": {"type": "postgres"}, "raft": {"profile": "lan"}})),
            "raft"
        );
        assert_eq!(shown(json!({"store": {"type": "postgres"}})), "postgres");
    }

    #[test]
    fn tables_have_kumactls_columns() {
        let now = OffsetDateTime::parse("2026-07-17T18:08:41Z", &Rfc3339).unwrap();
        let connection = |version: Value, disconnect: Value| {
            json!({
                "connectTime": "2026-07-17T16:05:36Z",
                "disconnectTime": disconnect,
                "version": version,
                "config": "{\"store\":{\"type\":\"memory\"}}",
                "status": {"total": {"responsesSent": "20", "responsesRejected": "2"}},
            })
        };
        let cp = connection(json!({"kumaCp": {"version": "2.14.3"}}), Value::Null);
        let zone = |name: &str, enabled: bool, connections: Vec<Value>| {
            json!({
                "name": name,
                "zone": {"enabled": enabled},
                "zoneInsight": {"subscriptions": connections},
            })
        };
        let items = [
            zone("east", true, vec![cp.clone(), cp.clone()]),
            zone("west", true, vec![]),
            zone("off", false, vec![cp]),
        ];
        assert_eq!(
            zones(&items.map(example), now),
            "NAME   STATUS    LAST CONNECTED AGO   LAST UPDATED AGO   TOTAL UPDATES   TOTAL ERRORS   ZONE-CP VERSION   BACKEND\n\
             east   Online    2h                   never              40              4              2.14.3            memory\n\
             west   Offline   never                never              0               0\n\
             off    Offline   2h                   never              20              2              2.14.3            memory\n"
        );
        let dp = connection(
            json!({"kumaDp": {"version": "2.14.3"}, "envoy": {"version": "1.36.2"}}),
            json!("2026-07-17T17:00:00Z"),
        );
        let egress =
            json!({"name": "out", "zoneEgress": {}, "zoneEgressInsight": {"subscriptions": [dp]}});
        assert_eq!(
            proxies(&[example(egress)], now),
            "NAME   STATUS    LAST CONNECTED AGO   LAST UPDATED AGO   TOTAL UPDATES   TOTAL \
             ERRORS   KUMA-DP VERSION   ENVOY VERSION\nout    Offline   2h                   \
             never              20              2              2.14.3            1.36.2\n"
        );
    }
}
