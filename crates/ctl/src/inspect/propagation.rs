//! `inspect propagation`: shapes as `GET /_propagation` has them; a field that is missing is shown as `-`.

use crate::{cli::Format, client::Client, output, table};
use anyhow::bail;
use reqwest::StatusCode;
use serde_json::Value;
use std::fmt::Write;

/// Most changes that a control plane remembers.
const MOST: u32 = 128;

/// `ikadactl inspect propagation`.
///
/// # Errors
/// The call fails, or the revision is not among what is remembered.
pub async fn run(client: &Client, last: u32, revision: Option<u64>, format: Format) -> anyhow::Result<()> {
    let last = if revision.is_some() { MOST } else { last };
    let answer = client.get(&format!("/_propagation?last={last}")).await?;
    if answer.status == StatusCode::NOT_FOUND && !answer.is_absent() {
        bail!("{} has no /_propagation: it is not an Ikada control plane, or it runs an older version", client.address());
    }
    let mut report = answer.ok()?.json()?;
    if let Some(revision) = revision {
        let Some(change) = list(&report["changes"]).iter().find(|c| c["revision"] == revision).cloned() else {
            bail!("revision {revision} is not among the latest changes of policy state that this control plane keeps ({MOST} at most)");
        };
        if let Some(report) = report.as_object_mut() {
            report.insert("changes".into(), Value::Array(vec![change]));
        }
    }
    match format {
        Format::Table if revision.is_some() => output::write(detail(&report["changes"][0]).as_bytes()),
        Format::Table => output::write(changes(&report).as_bytes()),
        Format::Yaml => output::write(output::yaml(&report)?.as_bytes()),
        Format::Json => output::line(&output::pretty_json(&report.to_string())),
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("-")
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

/// Milliseconds in few digits.
fn millis(ms: f64) -> String {
    match ms {
        ms if ms < 10.0 => format!("{ms:.2}"),
        ms if ms < 100.0 => format!("{ms:.1}"),
        ms => format!("{ms:.0}"),
    }
}

/// `p50/p99/max`, one number where all are the same.
fn figures(stage: &Value) -> String {
    let of = |name: &str| stage[name].as_f64().map_or_else(|| "-".to_owned(), millis);
    let (p50, p99, max) = (of("p50Ms"), of("p99Ms"), of("maxMs"));
    if p50 == max { max } else { format!("{p50}/{p99}/{max}") }
}

/// The resources of a change, in a cell.
fn what(change: &Value) -> String {
    let resources = list(&change["resources"]);
    let Some(first) = resources.first() else { return "-".to_owned() };
    let name = match first["mesh"].as_str() {
        Some(mesh) if !mesh.is_empty() => format!("{mesh}/{}", text(&first["name"])),
        _ => text(&first["name"]).to_owned(),
    };
    let more = (resources.len() as u64 - 1).saturating_add(number(&change["moreResources"]));
    let more = if more == 0 { String::new() } else { format!(" and {more} more") };
    format!("{} {} {name}{more}", text(&first["change"]), text(&first["type"]))
}

const STAGES: [&str; 5] = ["plan", "generate", "send", "ack", "total"];

const HEADER: [&str; 12] =
    ["REVISION", "COMMITTED", "WOKEN", "HAVE", "UNCHANGED", "LEFT", "PENDING", "PLAN MS", "GENERATE MS", "SEND MS", "ACK MS", "TOTAL MS"];

/// The latest changes.
fn changes(report: &Value) -> String {
    let row = |c: &Value| {
        let mut row = vec![c["revision"].to_string(), text(&c["committed"]).to_owned()];
        row.extend(["woken", "acknowledged", "unchanged", "left", "pending"].map(|f| number(&c[f]).to_string()));
        row.extend(STAGES.map(|s| figures(&c["stages"][s])));
        row.push(what(c));
        row
    };
    let header: Vec<&str> = HEADER.into_iter().chain(["CHANGE"]).collect();
    table::render(&header, &list(&report["changes"]).iter().map(row).collect::<Vec<_>>())
}

/// One change.
fn detail(change: &Value) -> String {
    let mut out = String::new();
    let counts: Vec<String> = [("have it", "acknowledged"), ("unchanged", "unchanged"), ("left", "left"), ("pending", "pending")]
        .map(|(name, field)| format!("{} {name}", number(&change[field])))
        .to_vec();
    for (name, value) in [
        ("Revision", change["revision"].to_string()),
        ("Committed", text(&change["committed"]).to_owned()),
        ("Change", what(change)),
        ("Woken", format!("{} proxies: {}", number(&change["woken"]), counts.join(", "))),
    ] {
        writeln!(out, "{:<11}{value}", format!("{name}:")).ok();
    }
    out.push('\n');
    let row = |stage: &str| {
        let figures = &change["stages"][stage];
        let mut row = vec![stage.to_uppercase()];
        row.extend(["p50Ms", "p99Ms", "maxMs"].map(|f| figures[f].as_f64().map_or_else(|| "-".to_owned(), millis)));
        row
    };
    out += &table::render(&["STAGE", "P50 MS", "P99 MS", "MAX MS"], &STAGES.map(row));
    let slowest: Vec<_> = list(&change["slowest"])
        .iter()
        .map(|p| vec![text(&p["mesh"]).to_owned(), text(&p["name"]).to_owned(), p["ms"].as_f64().map_or_else(|| "-".to_owned(), millis)])
        .collect();
    if !slowest.is_empty() {
        out.push('\n');
        out += &table::render(&["MESH", "SLOWEST", "MS"], &slowest);
    }
    let waiting = list(&change["waiting"]["proxies"]);
    if !waiting.is_empty() {
        let rows: Vec<_> = waiting
            .iter()
            .map(|p| vec![text(&p["mesh"]).to_owned(), text(&p["name"]).to_owned(), text(&p["for"]).to_owned(), text(&p["reason"]).to_owned()])
            .collect();
        out.push('\n');
        out += &table::render(&["MESH", "PENDING", "WAITS FOR", "REASON"], &rows);
        let more = ["generate", "failed", "send", "ack", "rejected"]
            .map(|f| number(&change["waiting"][f]))
            .iter()
            .sum::<u64>()
            .saturating_sub(waiting.len() as u64);
        if more > 0 {
            writeln!(out, "... and {more} more").ok();
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn report() -> Value {
        let stage = |p50, p99, max| json!({"p50Ms": p50, "p99Ms": p99, "maxMs": max});
        json!({"instance": "cp-1", "proxies": 4, "changes": [
            {"revision": 12, "committed": "2026-11-24T11:00:00Z", "resources": [{"change": "updated", "type": "MeshTimeout", "mesh": "default", "name": "slow"},
                {"change": "deleted", "type": "MeshTimeout", "mesh": "default", "name": "old"}], "moreResources": 3,
             "woken": 4, "acknowledged": 2, "unchanged": 0, "left": 1, "pending": 1,
             "waiting": {"generate": 0, "failed": 0, "send": 0, "ack": 0, "rejected": 2, "proxies": [
                {"mesh": "default", "name": "web-2", "for": "rejected", "reason": "no such cluster"}]},
             "stages": {"plan": stage(0.05, 0.05, 0.05), "generate": stage(1.0, 2.5, 2.5), "send": stage(0.1, 0.2, 0.2), "ack": stage(12.3, 120.4, 1204.0),
                "total": stage(13.5, 123.1, 1206.8)},
             "slowest": [{"mesh": "default", "name": "web-1", "ms": 1206.8}]},
            {"revision": 11, "committed": "2026-11-24T10:00:00Z", "resources": [{"change": "created", "type": "Mesh", "name": "m"}], "moreResources": 0,
             "woken": 0, "acknowledged": 0, "unchanged": 0, "left": 0, "pending": 0, "waiting": {"proxies": []},
             "stages": {"plan": stage(0.02, 0.02, 0.02), "generate": null, "send": null, "ack": null, "total": null}, "slowest": []}]})
    }

    #[test]
    fn a_row_per_change() {
        let text = changes(&report());
        let rows: Vec<Vec<&str>> = text.lines().map(|l| l.split("   ").map(str::trim).filter(|c| !c.is_empty()).collect()).collect();
        assert_eq!(rows[0].len(), 13);
        assert_eq!(
            rows[1],
            [
                "12",
                "2026-11-24T11:00:00Z",
                "4",
                "2",
                "0",
                "1",
                "1",
                "0.05",
                "1.00/2.50/2.50",
                "0.10/0.20/0.20",
                "12.3/120/1204",
                "13.5/123/1207",
                "updated MeshTimeout default/slow and 4 more"
            ]
        );
        assert_eq!(rows[2], ["11", "2026-11-24T10:00:00Z", "0", "0", "0", "0", "0", "0.02", "-", "-", "-", "-", "created Mesh m"]);
    }

    #[test]
    fn details_of_a_change() {
        let text = detail(&report()["changes"][0]);
        assert_eq!(
            text,
            "Revision:  12\nCommitted: 2026-11-24T11:00:00Z\nChange:    updated MeshTimeout default/slow and 4 more\n\
             Woken:     4 proxies: 2 have it, 0 unchanged, 1 left, 1 pending\n\n\
             STAGE      P50 MS   P99 MS   MAX MS\nPLAN       0.05     0.05     0.05\nGENERATE   1.00     2.50     2.50\nSEND       0.10     0.20     0.20\n\
             ACK        12.3     120      1204\nTOTAL      13.5     123      1207\n\n\
             MESH      SLOWEST   MS\ndefault   web-1     1207\n\n\
             MESH      PENDING   WAITS FOR   REASON\ndefault   web-2     rejected    no such cluster\n... and 1 more\n"
        );
        assert!(detail(&Value::Null).contains("-"));
        assert!(changes(&json!({"changes": [{}]})).contains("-"));
    }
}
