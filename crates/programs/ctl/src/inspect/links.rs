//! What an Ikada control plane knows about the links of zones beyond kumactl's columns.

use super::connections;
use crate::base::table;
use ikada_api_types::{
    insights::{HeldChanges, ZoneSync},
    overview::Overview,
};
use ikada_health::zone::ZoneConnection;
use ikada_model::escape::escape;
use std::process::ExitCode;

/// The exit code of `--check` for a zone that does not sync, as `cluster status --check` has it.
const NOT_SYNCING: u8 = 3;

/// Whether a zone is connected, and nothing waits for an operator's decision.
fn is_syncing(zone: &Overview) -> bool {
    let waits = |sync: &ZoneSync| {
        sync.held.is_some() || sync.held_by_peer.is_some() || sync.withheld.is_some()
    };
    ZoneConnection::of_overview(&zone.insight).is_connected()
        && !zone.insight.sync.as_ref().is_some_and(waits)
}

/// The exit code of `--check`. A zone that is disabled does not count.
pub fn check(zones: &[Overview]) -> ExitCode {
    if zones
        .iter()
        .all(|zone| zone.is_disabled() || is_syncing(zone))
    {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(NOT_SYNCING)
    }
}

/// The resources that are not synced: how they are shown, the examples, and their number.
fn unsynced(sync: &ZoneSync) -> [(&'static str, &Vec<String>, u64); 3] {
    [
        ("refused here", &sync.refused, sync.refused_count),
        (
            "refused on the other side",
            &sync.refused_by_peer,
            sync.refused_count_by_peer,
        ),
        ("not sent", &sync.not_sent, sync.not_sent_count),
    ]
}

/// A time of an insight, in whole seconds.
fn time(text: &str) -> String {
    text.split_once('.')
        .map_or_else(|| text.to_owned(), |(seconds, _)| format!("{seconds}Z"))
}

fn row(zone: &Overview, sync: &ZoneSync) -> Vec<String> {
    let connection = ZoneConnection::of_overview(&zone.insight);
    let behind = match (sync.behind, &sync.behind_since) {
        _ if !connection.is_open => "-".to_owned(),
        (count, None) | (count @ 0, _) => count.to_string(),
        (count, Some(since)) => format!("{count} since {}", time(since)),
    };
    vec![
        zone.name.clone(),
        if connection.is_connected() {
            time(
                &connections::last(&zone.insight)
                    .connect_time
                    .unwrap_or_default(),
            )
        } else {
            "-".to_owned()
        },
        behind,
        unsynced(sync)
            .iter()
            .map(|(.., count)| *count)
            .fold(0, u64::saturating_add)
            .to_string(),
        sync.held
            .iter()
            .chain(&sync.held_by_peer)
            .map(|held| held.count)
            .fold(0, u64::saturating_add)
            .to_string(),
    ]
}

fn held_back(zone: &str, held: &HeldChanges, side: &str) -> Vec<String> {
    let count = held.count;
    let reason = &held.reason;
    let examples = &held.examples;
    let frozen = if held.frozen == Some(true) {
        "FROZEN: the zone takes no meshes, keys or policies from the global. "
    } else {
        ""
    };
    let changes = if count == 1 {
        "change is"
    } else {
        "changes are"
    };
    let mut all = vec![format!(
        "{frozen}{count} {changes} held back {side}: {reason}"
    )];
    all.extend(examples.iter().map(|example| format!("  {example}")));
    if held.frozen == Some(true) {
        all.push(
            "to compare both sides, run against the zone: ikadactl zone diff --global GLOBAL"
                .to_owned(),
        );
        all.push(
            "to keep the state of the zone, run against the zone: ikadactl zone restore-global \
             --global GLOBAL"
                .to_owned(),
        );
        all.push(format!(
            "to take the state of the global, run against the zone: ikadactl zone confirm {zone}"
        ));
    } else if held.claimant.is_some() {
        all.push(format!(
            "to move the name to that cluster, whose resources then replace these, run {side}: \
             ikadactl zone confirm {zone}"
        ));
    } else {
        all.push(format!(
            "to let them happen, run {side}: ikadactl zone confirm {zone}"
        ));
    }
    all
}

fn remarks(zone: &Overview, sync: &ZoneSync) -> Vec<String> {
    let mut all = Vec::new();
    if zone.is_disabled() {
        all.push("disabled: other zones do not call it".to_owned());
    }
    let since = sync
        .error_since
        .as_ref()
        .map(|at| format!(" (since {})", time(at)))
        .unwrap_or_default();
    all.extend(sync.error.as_ref().map(|why| format!("link: {why}{since}")));

    let connection = ZoneConnection::of_overview(&zone.insight);
    if connection.is_open
        && let Some(pending) = &connection.pending
    {
        let since = time(&pending.since);
        all.push(format!(
            "link: it is open, but has not synced since {since}"
        ));
        all.extend(connection.lost_messages().map(|it| format!("link: {it}")));
    }

    for (said, what) in [
        (&sync.withheld, "waiting"),
        (&sync.name_conflict, "two clusters have this name"),
        (&sync.former_name, "was called"),
    ] {
        all.extend(said.as_ref().map(|said| format!("{what}: {said}")));
    }
    for (held, side) in [
        (&sync.held, "here"),
        (&sync.held_by_peer, "on the other side"),
    ] {
        all.extend(
            held.iter()
                .flat_map(|held| held_back(&zone.name, held, side)),
        );
    }
    for (what, examples, count) in unsynced(sync) {
        all.extend(examples.iter().map(|why| format!("{what}: {why}")));
        let more = count.saturating_sub(examples.len() as u64);
        all.extend((more > 0).then(|| format!("{what}: {more} more")));
    }
    all
}

/// A table and remarks after an empty line; nothing for overviews that Kuma made.
pub fn links(zones: &[Overview]) -> String {
    let known: Vec<(&Overview, &ZoneSync)> = zones
        .iter()
        .filter_map(|zone| Some((zone, zone.insight.sync.as_ref()?)))
        .collect();
    if known.is_empty() {
        return String::new();
    }
    let rows: Vec<_> = known.iter().map(|(zone, sync)| row(zone, sync)).collect();
    let mut out = format!(
        "\n{}",
        table::render(
            &["NAME", "CONNECTED SINCE", "BEHIND", "REFUSED", "HELD BACK"],
            &rows
        )
    );
    for (zone, remarks) in known
        .iter()
        .map(|(zone, sync)| (zone, remarks(zone, sync)))
        .filter(|(_, remarks)| !remarks.is_empty())
    {
        out.push_str(&format!("\n{}:\n", escape(&zone.name)));
        remarks
            .iter()
            .for_each(|remark| out.push_str(&format!("  {}\n", escape(remark))));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;
    use serde_json::{Value, json};

    #[test]
    fn all_unsynced_resources_are_counted_and_the_error_has_its_time() {
        let sync = json!({
            "refused": ["a"],
            "refusedCount": 30,
            "notSent": ["b"],
            "notSentCount": 1,
            "error": "gone",
            "errorSince": "T2.5Z",
        });
        let shown = links(&[json!({"name": "west", "zoneInsight": {"sync": sync}})].map(example));
        assert!(
            [
                " 31 ",
                "refused here: 29 more",
                "not sent: b",
                "link: gone (since T2Z)"
            ]
            .iter()
            .all(|part| shown.contains(part)),
            "{shown}"
        );
    }

    #[test]
    fn the_check_fails_for_an_enabled_zone_that_is_offline_or_waits() {
        let zone = |connection: Value, sync: Value| {
            json!({
                "zoneInsight": {"subscriptions": [connection], "sync": sync},
            })
        };
        let open = json!({"connectTime": "T1"});
        assert_eq!(
            check(
                &[
                    zone(open.clone(), json!({"refused": ["a"]})),
                    json!({"zone": {"enabled": false}})
                ]
                .map(example)
            ),
            ExitCode::SUCCESS
        );
        for zone in [
            zone(
                json!({"connectTime": "T1", "disconnectTime": "T2"}),
                json!({}),
            ),
            zone(open, json!({"heldByPeer": {"count": 1}})),
            json!({}),
        ] {
            assert_eq!(check(&[example(zone)]), ExitCode::from(NOT_SYNCING));
        }
    }

    #[test]
    fn a_zone_that_has_not_synced_is_not_connected() {
        let pending = json!({"subscription": "a", "since": "T1", "stalledBefore": 2});
        let stream = json!({"id": "a", "connectTime": "T2"});
        let insight = json!({"subscriptions": [stream], "sync": {"pending": pending}});
        let zones = [example(json!({"name": "west", "zoneInsight": insight}))];

        let shown = links(&zones);

        assert_eq!(check(&zones), ExitCode::from(NOT_SYNCING));
        assert!(!shown.contains("T2"), "{shown}");
        assert!(shown.contains("has not synced since T1"), "{shown}");
        assert!(shown.contains("loses large packets"), "{shown}");
    }

    #[test]
    fn sync_problems_are_named_and_a_zone_cannot_forge_lines() {
        let sync = json!({
            "behind": 3,
            "behindSince": "T2",
            "refusedByPeer": ["Secret a\nb"],
            "refusedCountByPeer": 1,
            "held": {"count": 2, "reason": "new", "examples": ["web"]},
        });
        assert_eq!(
            links(
                &[json!({
                    "name": "west",
                    "zoneInsight": {"subscriptions": [{"connectTime": "T1"}], "sync": sync},
                })]
                .map(example)
            ),
            "\nNAME   CONNECTED SINCE   BEHIND       REFUSED   HELD BACK\nwest   T1                3 since T2   1         2\n\nwest:\n  \
             2 changes are held back here: new\n    web\n  to let them happen, run here: ikadactl zone confirm west\n  \
             refused on the other side: Secret a\\nb\n"
        );
    }
}
