//! The tables of `inspect zones`, `zoneingresses` and `zoneegresses`.

use super::{
    OfflineZones,
    connections::{self, HEADER},
};
use crate::base::{lenient, server_config::ServerConfig, table};
use ikada_api_types::overview::{Overview, Program, Subscription};
use ikada_model::{labels::ORIGIN, tunnel::LinkState};
use ikada_topology::HostPort;
use time::OffsetDateTime;

/// A zone that is turned off is offline.
fn status(overview: &Overview) -> &'static str {
    if overview.insight.is_online() && !overview.is_disabled() {
        "Online"
    } else {
        "Offline"
    }
}

/// A table with these last columns. `cells` gives the status of a row, and its last cells.
fn overviews<const N: usize>(
    items: &[Overview],
    now: OffsetDateTime,
    header: [&str; N],
    cells: impl Fn(&Overview, Subscription) -> (&'static str, [String; N]),
) -> String {
    let header: Vec<&str> = ["NAME", "STATUS"]
        .into_iter()
        .chain(HEADER)
        .chain(header)
        .collect();
    let row = |o: &Overview| {
        let (status, last) = cells(o, connections::last(&o.insight));
        [o.name.clone(), status.to_owned()]
            .into_iter()
            .chain(connections::cells(&o.insight, now))
            .chain(last)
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

fn ikada_version(program: &Program) -> String {
    program.ikada_version().unwrap_or_default().to_owned()
}

/// The table of zones. The column that kumactl lacks comes last.
pub fn zones(items: &[Overview], now: OffsetDateTime) -> String {
    let header = ["ZONE-CP VERSION", "BACKEND", "IKADA VERSION"];
    overviews(items, now, header, |zone, last| {
        let release = ikada_version(&last.version.kuma_cp);
        let cells = [last.version.kuma_cp.version, store(&last.config), release];
        (status(zone), cells)
    })
}

/// What a closed ingress has in place of an address. Only one that is online has a current report.
fn tunnels(proxy: &Overview, is_online: bool) -> String {
    let Some(report) = proxy.insight.tunnels.as_ref().filter(|_| is_online) else {
        return "closed".to_owned();
    };
    let up = report.links.iter().filter(|it| it.state == LinkState::Up);
    format!(
        "closed, {} of {} tunnels up",
        up.count(),
        report.links.len()
    )
}

/// The address that clients dial.
fn address(proxy: &Overview, is_online: bool) -> String {
    if proxy
        .zone_ingress
        .as_ref()
        .is_some_and(|it| it.networking.closed)
    {
        return tunnels(proxy, is_online);
    }
    let of_ingress = proxy.zone_ingress.as_ref().and_then(HostPort::of_ingress);
    let of_egress = proxy.zone_egress.as_ref().map(HostPort::of_egress);
    of_ingress
        .or(of_egress)
        .map_or_else(|| "-".to_owned(), |address| address.to_string())
}

/// The table of zone ingresses or egresses. The columns that kumactl lacks come last.
pub fn proxies(items: &[Overview], offline: &OfflineZones, now: OffsetDateTime) -> String {
    let header = [
        "KUMA-DP VERSION",
        "ENVOY VERSION",
        "ZONE",
        "ADDRESS",
        "IKADA VERSION",
    ];
    overviews(items, now, header, |proxy, last| {
        // A zone gets the ingresses of other zones without their insights.
        let is_remote = proxy.labels.get(ORIGIN).is_some_and(|it| it == "global");
        let status = if is_remote { "Unknown" } else { status(proxy) };
        let status = offline.status(proxy, status);
        let release = ikada_version(&last.version.kuma_dp);
        let cells = [
            last.version.kuma_dp.version,
            last.version.envoy.version,
            proxy.zone_name().to_owned(),
            address(proxy, status == "Online"),
            release,
        ];
        (status, cells)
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
    fn the_version_of_ikada_follows_the_columns_of_kumactl() {
        let version = json!({"kumaCp": {"version": "2.14.3", "gitTag": "ikada-cp-1.2.3-dev"}});
        let subscription = json!({"version": version, "config": r#"{"raft": {}}"#});
        let zone = json!({"name": "east", "zoneInsight": {"subscriptions": [subscription]}});

        let table = zones(&[example(zone)], OffsetDateTime::UNIX_EPOCH);

        let cells = Vec::from_iter(table.split_whitespace());
        assert!(cells.ends_with(&["2.14.3", "raft", "1.2.3-dev"]), "{table}");
    }

    #[test]
    fn a_closed_ingress_shows_its_tunnels_only_while_it_is_online() {
        let time = "2026-07-17T16:05:36Z";
        let link = |state| json!({"zone": "cloud", "key": "", "state": state, "since": time});
        let table = |stream: Value| {
            let tunnels = json!({"links": [link("up"), link("silent")]});
            let ingress = json!({
                "zoneIngress": {"networking": {"closed": true}},
                "zoneIngressInsight": {"subscriptions": [stream], "tunnels": tunnels},
            });
            let now = OffsetDateTime::parse(time, &Rfc3339).unwrap();
            proxies(&[example(ingress)], &OfflineZones::default(), now)
        };

        let online = table(json!({"connectTime": time}));
        let offline = table(json!({"connectTime": time, "disconnectTime": time}));

        assert!(online.ends_with("closed, 1 of 2 tunnels up\n"), "{online}");
        assert!(offline.ends_with(" closed\n"), "{offline}");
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
            "NAME   STATUS    LAST CONNECTED AGO   LAST UPDATED AGO   TOTAL UPDATES   TOTAL ERRORS   ZONE-CP VERSION   BACKEND   IKADA VERSION\n\
             east   Online    2h                   never              40              4              2.14.3            memory\n\
             west   Offline   never                never              0               0\n\
             off    Offline   2h                   never              20              2              2.14.3            memory\n"
        );
        let dp = connection(
            json!({"kumaDp": {"version": "2.14.3"}, "envoy": {"version": "1.36.2"}}),
            json!("2026-07-17T17:00:00Z"),
        );
        let spec = json!({"zone": "east", "networking": {"address": "10.0.0.1", "port": 10002}});
        let egress = json!({"name": "out", "zoneEgress": spec, "zoneEgressInsight": {"subscriptions": [dp]}});
        assert_eq!(
            proxies(&[example(egress)], &OfflineZones::default(), now),
            "NAME   STATUS    LAST CONNECTED AGO   LAST UPDATED AGO   TOTAL UPDATES   TOTAL \
             ERRORS   KUMA-DP VERSION   ENVOY VERSION   ZONE   ADDRESS          IKADA VERSION\n\
             out    Offline   2h                   never              20              \
             2              2.14.3            1.36.2          east   10.0.0.1:10002\n"
        );
    }
}
