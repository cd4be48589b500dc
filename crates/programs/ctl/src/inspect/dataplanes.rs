//! The table of `inspect dataplanes`.

use super::{OfflineZones, connections, machines::MachineProxies};
use crate::base::table::{self, age, or_dash};
use ikada_api_types::overview::Overview;
use ikada_model::{
    dataplane::{Networking, State},
    labels::TAG_SERVICE,
};
use std::net::IpAddr;
use time::{OffsetDateTime, format_description::well_known::Rfc3339, macros::format_description};

const HEADER: [&str; 17] = [
    "MESH",
    "NAME",
    "TAGS",
    "STATUS",
    "LAST CONNECTED AGO",
    "LAST UPDATED AGO",
    "TOTAL UPDATES",
    "TOTAL ERRORS",
    "CERT REGENERATED AGO",
    "CERT EXPIRATION",
    "CERT REGENERATIONS",
    "CERT BACKEND",
    "SUPPORTED CERT BACKENDS",
    "KUMA-DP VERSION",
    "ENVOY VERSION",
    "DEPENDENCIES VERSIONS",
    "NOTES",
];

/// Status and notes: a gateway is online with its stream; others count their ready inbounds and
/// listeners.
pub(super) fn status(overview: &Overview) -> (&'static str, Vec<String>) {
    let networking = &overview.dataplane.networking;
    let online = overview.insight.is_online();
    if networking.gateway.is_some() {
        return (if online { "Online" } else { "Offline" }, Vec::new());
    }
    let inbounds = &networking.inbound;
    let listeners = &networking.listeners;
    let mut notes = Vec::new();
    for inbound in inbounds.iter().filter(|i| {
        i.state == State::NotReady || i.health.as_ref().is_some_and(|health| !health.ready)
    }) {
        let service = inbound.tags.get(TAG_SERVICE).map_or("", String::as_str);
        notes.push(format!(
            "inbound[port={},svc={service}] is not ready",
            inbound.port
        ));
    }
    for listener in listeners
        .iter()
        .filter(|listener| listener.state == State::NotReady)
    {
        notes.push(format!(
            "listener[port={},type={}] is not ready",
            listener.port, listener.kind
        ));
    }
    let ready = inbounds.len() + listeners.len() - notes.len();
    let status = match ready {
        _ if !online => "Offline",
        0 => "Offline",
        n if n < inbounds.len() + listeners.len() => "Partially degraded",
        _ => "Online",
    };
    (status, notes)
}

/// The table of overviews.
pub fn table(items: &[Overview], offline: &OfflineZones, now: OffsetDateTime) -> String {
    let machines = MachineProxies::of(items);
    let rows = items
        .iter()
        .map(|it| row(it, machines.shared_by(it), offline, now));
    let rows = Vec::from_iter(rows);
    table::render(&HEADER, &rows)
}

/// The tags of all inbounds and of the gateway, each with all its values.
fn tags(networking: &Networking) -> String {
    let of_inbounds = networking.inbound.iter().map(|i| &i.tags);
    table::merged_tags(of_inbounds.chain(networking.gateway.iter().map(|g| &g.tags)))
}

fn row(
    overview: &Overview,
    shared_machine: Option<IpAddr>,
    offline: &OfflineZones,
    now: OffsetDateTime,
) -> Vec<String> {
    let insight = &overview.insight;
    let mtls = &overview.insight.mtls;
    let version = connections::last(insight).version;
    let [connected, updated, updates, errors] = connections::cells(insight, now);
    let expiration = mtls
        .certificate_expiration_time
        .as_deref()
        .and_then(|t| OffsetDateTime::parse(t, &Rfc3339).ok());
    let day = format_description!("[year]-[month]-[day] [hour]:[minute]:[second]");
    let dependencies: Vec<_> = version
        .dependencies
        .iter()
        .map(|(name, version)| format!("{name}: {version}"))
        .collect();
    let (status, mut notes) = status(overview);
    notes.extend(insight.last_error.iter().chain(&insight.warnings).cloned());
    notes.extend(shared_machine.map(|address| format!("shares the machine {address}")));
    vec![
        overview.mesh.clone(),
        overview.name.clone(),
        tags(&overview.dataplane.networking),
        offline.status(overview, status).to_owned(),
        connected,
        updated,
        updates,
        errors,
        age(mtls.last_certificate_regeneration.as_deref(), now),
        expiration
            .and_then(|t| t.format(day).ok())
            .unwrap_or_else(|| "-".to_owned()),
        mtls.certificate_regenerations.to_string(),
        or_dash(&mtls.issued_backend),
        or_dash(&mtls.supported_backends.join(",")),
        or_dash(&version.kuma_dp.version),
        or_dash(&version.envoy.version),
        or_dash(&dependencies.join(", ")),
        notes.join(" "),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;
    use serde_json::{Value, json};

    #[test]
    fn statuses() {
        let overview = |inbound: Value, online: bool| {
            let disconnect = if online {
                Value::Null
            } else {
                json!("2026-01-01T00:00:00Z")
            };
            example::<Overview>(json!({
                "dataplane": {"networking": {"inbound": inbound}},
                "dataplaneInsight": {
                    "subscriptions": [{
                        "connectTime": "2026-01-01T00:00:00Z",
                        "disconnectTime": disconnect,
                    }],
                },
            }))
        };
        let good = json!({"port": 80, "tags": {"kuma.io/service": "web"}});
        let bad = json!({"port": 81, "state": "NotReady", "tags": {"kuma.io/service": "web"}});
        assert_eq!(status(&overview(json!([good]), true)).0, "Online");
        assert_eq!(status(&overview(json!([good]), false)).0, "Offline");
        let (degraded, notes) = status(&overview(json!([good, bad]), true));
        assert_eq!(
            (degraded, notes.as_slice()),
            (
                "Partially degraded",
                ["inbound[port=81,svc=web] is not ready".to_owned()].as_slice()
            )
        );
        assert_eq!(status(&overview(json!([bad]), true)).0, "Offline");
        assert_eq!(
            status(&example(
                json!({"dataplane": {"networking": {"gateway": {}}}})
            ))
            .0,
            "Offline"
        );
    }

    #[test]
    fn a_row_per_proxy() {
        let now = OffsetDateTime::parse("2026-11-24T02:00:00Z", &Rfc3339).unwrap();
        let overview = json!({
            "mesh": "default",
            "name": "cli",
            "dataplane": {
                "networking": {"inbound": [{"port": 1, "tags": {"kuma.io/service": "cli"}}]},
            },
            "dataplaneInsight": {
                "subscriptions": [{
                    "connectTime": "2026-11-24T01:49:57Z",
                    "status": {
                        "lastUpdateTime": "2026-11-24T01:59:30Z",
                        "total": {"responsesSent": "6", "responsesRejected": "1"},
                    },
                    "version": {"kumaDp": {"version": "2.14.3"}, "envoy": {"version": "1.40.0"}},
                }],
                "mTLS": {
                    "certificateExpirationTime": "2026-11-25T01:49:58Z",
                    "lastCertificateRegeneration": "2026-11-24T01:00:00Z",
                    "certificateRegenerations": 1,
                    "issuedBackend": "ca-1",
                    "supportedBackends": ["ca-1"],
                },
            },
        });
        let offline = OfflineZones(["west".to_owned()].into());
        let mut of_west = overview.clone();
        of_west["labels"] = json!({"kuma.io/zone": "west"});
        assert_eq!(row(&example(of_west), None, &offline, now)[3], "Unknown");
        assert_eq!(
            row(&example(overview), None, &offline, now)[1..],
            [
                "cli",
                "kuma.io/service=cli",
                "Online",
                "10m",
                "30s",
                "6",
                "1",
                "1h",
                "2026-11-25 01:49:58",
                "1",
                "ca-1",
                "ca-1",
                "2.14.3",
                "1.40.0",
                "-",
                ""
            ]
        );
        assert_eq!(
            row(&Overview::default(), None, &offline, now).len(),
            HEADER.len()
        );
    }
}
