//! What an Ikada control plane knows about the links of zones beyond kumactl's columns.

use super::connections::{Connections, list, number};
use crate::table;
use ikada_model::escape::escape;
use serde_json::Value;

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
        (list(sync, "refused").len() + list(sync, "refusedByPeer").len()).to_string(),
        number(&sync["held"]["count"]).saturating_add(number(&sync["heldByPeer"]["count"])).to_string(),
    ]
}

fn remarks(zone: &Value) -> Vec<String> {
    let sync = &zone["zoneInsight"]["sync"];
    let mut all = Vec::new();
    if zone["zone"]["enabled"] == false {
        all.push("disabled: other zones do not call it".to_owned());
    }
    for (field, what) in [("error", "link"), ("withheld", "waiting"), ("namesake", "two clusters have this name"), ("formerName", "was called")] {
        all.extend(sync[field].as_str().map(|said| format!("{what}: {said}")));
    }
    for (refused, held, side) in [("refused", "held", "here"), ("refusedByPeer", "heldByPeer", "on the other side")] {
        all.extend(list(sync, refused).iter().map(|why| format!("refused {side}: {}", text(why))));
        if let Some(held) = sync.get(held) {
            all.push(format!("{} deletions or older versions are held back {side}: {}", number(&held["count"]), text(&held["reason"])));
            all.extend(list(held, "examples").iter().map(|example| format!("  {}", text(example))));
            all.push(format!("to let them happen, run {side}: ikadactl zone confirm {}", text(&zone["name"])));
        }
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
    fn trouble_is_named_and_a_zone_cannot_forge_lines() {
        let sync =
            json!({"behind": 3, "behindSince": "T2", "refusedByPeer": ["Secret a\nb"], "held": {"count": 2, "reason": "new", "examples": ["web"]}});
        assert_eq!(
            links(&[json!({"name": "west", "zoneInsight": {"subscriptions": [{"connectTime": "T1"}], "sync": sync}})]),
            "\nNAME   CONNECTED SINCE   BEHIND       REFUSED   HELD BACK\nwest   T1                3 since T2   1         2\n\nwest:\n  \
             2 deletions or older versions are held back here: new\n    web\n  to let them happen, run here: ikadactl zone confirm west\n  \
             refused on the other side: Secret a\\nb\n"
        );
    }
}
