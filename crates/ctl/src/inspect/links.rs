//! What an Ikada control plane knows about the links of zones beyond kumactl's columns.

use super::connections::{Connections, list, number};
use crate::table;
use ikada_model::escape::escape;
use serde_json::Value;
use std::process::ExitCode;

/// The exit code of `--check` for a zone that does not sync, as `cluster status --check` has it.
const NOT_SYNCING: u8 = 3;

/// Whether a zone is connected, and nothing waits for an operator's decision.
fn is_syncing(zone: &Value) -> bool {
    let insight = &zone["zoneInsight"];
    is_connected(insight) && ["held", "heldByPeer", "withheld"].iter().all(|field| insight["sync"][field].is_null())
}

/// The exit code of `--check`. A zone that is disabled does not count.
pub fn check(zones: &[Value]) -> ExitCode {
    if zones.iter().all(|zone| zone["zone"]["enabled"] == false || is_syncing(zone)) { ExitCode::SUCCESS } else { ExitCode::from(NOT_SYNCING) }
}

/// The fields of `sync` with resources that are not synced: the examples, their number, and how they are shown.
const UNSYNCED: [(&str, &str, &str); 3] = [
    ("refused", "refusedCount", "refused here"),
    ("refusedByPeer", "refusedCountByPeer", "refused on the other side"),
    ("notSent", "notSentCount", "not sent"),
];

/// Earlier versions list examples and do not count.
fn unsynced(sync: &Value, examples: &str, count: &str) -> u64 {
    number(&sync[count]).max(list(sync, examples).len() as u64)
}

/// Whether a ZoneInsight has an open connection.
pub fn is_connected(insight: &Value) -> bool {
    Connections::of(insight).online()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("")
}

/// A time of an insight, in whole seconds.
fn time(text: &str) -> String {
    text.split_once('.').map_or_else(|| text.to_owned(), |(seconds, _)| format!("{seconds}Z"))
}

fn row(zone: &Value) -> Vec<String> {
    let (connections, sync) = (Connections::of(&zone["zoneInsight"]), &zone["zoneInsight"]["sync"]);
    let behind = match (number(&sync["behind"]), text(&sync["behindSince"])) {
        _ if !connections.online() => "-".to_owned(),
        (count, "") | (count @ 0, _) => count.to_string(),
        (count, since) => format!("{count} since {}", time(since)),
    };
    vec![
        text(&zone["name"]).to_owned(),
        if connections.online() { time(text(&connections.last()["connectTime"])) } else { "-".to_owned() },
        behind,
        UNSYNCED.iter().map(|(examples, count, _)| unsynced(sync, examples, count)).fold(0, u64::saturating_add).to_string(),
        number(&sync["held"]["count"]).saturating_add(number(&sync["heldByPeer"]["count"])).to_string(),
    ]
}

fn held_back(zone: &str, held: &Value, side: &str) -> Vec<String> {
    let (count, reason, examples) = (number(&held["count"]), text(&held["reason"]), list(held, "examples"));
    let frozen = if held["frozen"] == true { "FROZEN: the zone takes no meshes, keys or policies from the global. " } else { "" };
    let changes = if count == 1 { "change is" } else { "changes are" };
    let mut all = vec![format!("{frozen}{count} {changes} held back {side}: {reason}")];
    all.extend(examples.iter().map(|example| format!("  {}", text(example))));
    if held["frozen"] == true {
        all.push("to compare both sides, run against the zone: ikadactl zone diff --global GLOBAL".to_owned());
        all.push("to keep the state of the zone, run against the zone: ikadactl zone restore-global --global GLOBAL".to_owned());
        all.push(format!("to take the state of the global, run against the zone: ikadactl zone confirm {zone}"));
    } else if held["claimant"].is_string() {
        all.push(format!("to move the name to that cluster, whose resources then replace these, run {side}: ikadactl zone confirm {zone}"));
    } else {
        all.push(format!("to let them happen, run {side}: ikadactl zone confirm {zone}"));
    }
    all
}

fn remarks(zone: &Value) -> Vec<String> {
    let sync = &zone["zoneInsight"]["sync"];
    let mut all = Vec::new();
    if zone["zone"]["enabled"] == false {
        all.push("disabled: other zones do not call it".to_owned());
    }
    let since = sync["errorSince"].as_str().map(|at| format!(" (since {})", time(at))).unwrap_or_default();
    all.extend(sync["error"].as_str().map(|why| format!("link: {why}{since}")));
    for (field, what) in [("withheld", "waiting"), ("namesake", "two clusters have this name"), ("formerName", "was called")] {
        all.extend(sync[field].as_str().map(|said| format!("{what}: {said}")));
    }
    for (held, side) in [("held", "here"), ("heldByPeer", "on the other side")] {
        if let Some(held) = sync.get(held) {
            all.extend(held_back(text(&zone["name"]), held, side));
        }
    }
    for (examples, count, what) in UNSYNCED {
        all.extend(list(sync, examples).iter().map(|why| format!("{what}: {}", text(why))));
        let more = unsynced(sync, examples, count) - list(sync, examples).len() as u64;
        all.extend((more > 0).then(|| format!("{what}: {more} more")));
    }
    all
}

/// A table and remarks after an empty line; nothing for overviews that Kuma made.
pub fn links(zones: &[Value]) -> String {
    let known: Vec<&Value> = zones.iter().filter(|zone| zone["zoneInsight"]["sync"].is_object()).collect();
    if known.is_empty() {
        return String::new();
    }
    let rows: Vec<_> = known.iter().map(|zone| row(zone)).collect();
    let mut out = format!("\n{}", table::render(&["NAME", "CONNECTED SINCE", "BEHIND", "REFUSED", "HELD BACK"], &rows));
    for (zone, remarks) in known.iter().map(|zone| (zone, remarks(zone))).filter(|(_, remarks)| !remarks.is_empty()) {
        out.push_str(&format!("\n{}:\n", escape(text(&zone["name"]))));
        remarks.iter().for_each(|remark| out.push_str(&format!("  {}\n", escape(remark))));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn all_unsynced_resources_are_counted_and_the_error_has_its_time() {
        let sync = json!({"refused": ["a"], "refusedCount": 30, "notSent": ["b"], "notSentCount": 1, "error": "gone", "errorSince": "T2.5Z"});
        let shown = links(&[json!({"name": "west", "zoneInsight": {"sync": sync}})]);
        assert!([" 31 ", "refused here: 29 more", "not sent: b", "link: gone (since T2Z)"].iter().all(|part| shown.contains(part)), "{shown}");
    }

    #[test]
    fn the_check_fails_for_an_enabled_zone_that_is_offline_or_waits() {
        let zone = |connection: Value, sync: Value| json!({"zoneInsight": {"subscriptions": [connection], "sync": sync}});
        let open = json!({"connectTime": "T1"});
        assert_eq!(check(&[zone(open.clone(), json!({"refused": ["a"]})), json!({"zone": {"enabled": false}})]), ExitCode::SUCCESS);
        for zone in
            [zone(json!({"connectTime": "T1", "disconnectTime": "T2"}), json!({})), zone(open, json!({"heldByPeer": {"count": 1}})), json!({})]
        {
            assert_eq!(check(&[zone]), ExitCode::from(NOT_SYNCING));
        }
    }

    #[test]
    fn trouble_is_named_and_a_zone_cannot_forge_lines() {
        let sync =
            json!({"behind": 3, "behindSince": "T2", "refusedByPeer": ["Secret a\nb"], "held": {"count": 2, "reason": "new", "examples": ["web"]}});
        assert_eq!(
            links(&[json!({"name": "west", "zoneInsight": {"subscriptions": [{"connectTime": "T1"}], "sync": sync}})]),
            "\nNAME   CONNECTED SINCE   BEHIND       REFUSED   HELD BACK\nwest   T1                3 since T2   1         2\n\nwest:\n  \
             2 changes are held back here: new\n    web\n  to let them happen, run here: ikadactl zone confirm west\n  \
             refused on the other side: Secret a\\nb\n"
        );
    }
}
