//! `inspect propagation`: how recent changes have reached the proxies.

use crate::base::{args::Format, client::Client, output::and_more, table, typed};
use anyhow::bail;
use ikada_api_types::propagation::{ChangeReport, Figures, PropagationReport};
use serde_json::json;
use std::fmt::Write;

/// Most changes that a control plane remembers.
const MOST: u32 = 128;

/// `ikadactl inspect propagation`.
///
/// # Errors
/// The call fails, or the revision is no longer tracked.
pub async fn run(
    client: &Client,
    last: u32,
    revision: Option<u64>,
    format: Format,
) -> anyhow::Result<()> {
    let last = if revision.is_some() { MOST } else { last };
    let answer = client.get(&format!("/_propagation?last={last}")).await?;
    let answer = answer.ok_from_ikada(client, "/_propagation")?;
    let Some(revision) = revision else {
        return typed::print(format, &answer.json()?, changes);
    };
    let mut report: PropagationReport = answer.decode()?;
    report.changes.retain(|change| change.revision == revision);
    if report.changes.is_empty() {
        bail!(
            "revision {revision} is not among the latest changes of policy state that this \
             control plane keeps ({MOST} at most)"
        );
    }
    typed::print(format, &json!(report), |report: &PropagationReport| {
        report.changes.iter().map(detail).collect()
    })
}

/// Milliseconds in few digits.
fn millis(ms: f64) -> String {
    match ms {
        ms if ms < 10.0 => format!("{ms:.2}"),
        ms if ms < 100.0 => format!("{ms:.1}"),
        ms => format!("{ms:.0}"),
    }
}

/// The median, the 99th percentile and the maximum.
fn cells(stage: Option<Figures>) -> [String; 3] {
    stage.map_or_else(
        || ["-"; 3].map(str::to_owned),
        |stage| [stage.p50_ms, stage.p99_ms, stage.max_ms].map(millis),
    )
}

/// `p50/p99/max`, one number where all are the same.
fn figures(stage: Option<Figures>) -> String {
    let [p50, p99, max] = cells(stage);
    if p50 == max {
        max
    } else {
        format!("{p50}/{p99}/{max}")
    }
}

/// The resources of a change, in a cell.
fn what(change: &ChangeReport) -> String {
    let Some(first) = change.resources.first() else {
        return "-".to_owned();
    };
    let name = if first.mesh.is_empty() {
        first.name.clone()
    } else {
        format!("{}/{}", first.mesh, first.name)
    };
    let more = (change.resources.len() - 1).saturating_add(change.more_resources);
    format!("{} {} {name}{}", first.change, first.kind, and_more(more))
}

fn stages(change: &ChangeReport) -> [(&'static str, Option<Figures>); 5] {
    let stages = &change.stages;
    [
        ("PLAN", stages.plan),
        ("GENERATE", stages.generate),
        ("SEND", stages.send),
        ("ACK", stages.ack),
        ("TOTAL", stages.total),
    ]
}

const HEADER: [&str; 12] = [
    "REVISION",
    "COMMITTED",
    "WOKEN",
    "HAVE",
    "UNCHANGED",
    "LEFT",
    "PENDING",
    "PLAN MS",
    "GENERATE MS",
    "SEND MS",
    "ACK MS",
    "TOTAL MS",
];

/// The latest changes.
fn changes(report: &PropagationReport) -> String {
    let row = |c: &ChangeReport| {
        let mut row = vec![c.revision.to_string(), c.committed.clone()];
        row.extend(
            [c.woken, c.acknowledged, c.unchanged, c.left, c.pending]
                .map(|count| count.to_string()),
        );
        row.extend(stages(c).map(|(_, stage)| figures(stage)));
        row.push(what(c));
        row
    };
    let header: Vec<&str> = HEADER.into_iter().chain(["CHANGE"]).collect();
    table::render(&header, &report.changes.iter().map(row).collect::<Vec<_>>())
}

/// One change.
fn detail(change: &ChangeReport) -> String {
    let mut out = String::new();
    let ChangeReport {
        woken,
        acknowledged,
        unchanged,
        left,
        pending,
        waiting,
        ..
    } = change;
    for (name, value) in [
        ("Revision", change.revision.to_string()),
        ("Committed", change.committed.clone()),
        ("Change", what(change)),
        (
            "Woken",
            format!(
                "{woken} proxies: {acknowledged} have it, {unchanged} unchanged, {left} left, \
                 {pending} pending"
            ),
        ),
    ] {
        writeln!(out, "{:<11}{value}", format!("{name}:")).ok();
    }
    out.push('\n');
    let rows = stages(change).map(|(name, stage)| {
        [name.to_owned()]
            .into_iter()
            .chain(cells(stage))
            .collect::<Vec<_>>()
    });
    out += &table::render(&["STAGE", "P50 MS", "P99 MS", "MAX MS"], &rows);
    let slowest: Vec<_> = change
        .slowest
        .iter()
        .map(|p| vec![p.mesh.clone(), p.name.clone(), millis(p.ms)])
        .collect();
    if !slowest.is_empty() {
        out.push('\n');
        out += &table::render(&["MESH", "SLOWEST", "MS"], &slowest);
    }
    if !waiting.proxies.is_empty() {
        let reason = |reason: &Option<String>| reason.as_deref().unwrap_or("-").to_owned();
        let rows: Vec<_> = waiting
            .proxies
            .iter()
            .map(|p| {
                vec![
                    p.mesh.clone(),
                    p.name.clone(),
                    p.waiting.name().to_owned(),
                    reason(&p.reason),
                ]
            })
            .collect();
        out.push('\n');
        out += &table::render(&["MESH", "PENDING", "WAITS FOR", "REASON"], &rows);
        let more = waiting.total().saturating_sub(rows.len());
        if more > 0 {
            writeln!(out, "... and {more} more").ok();
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;

    fn report() -> PropagationReport {
        let stage = |p50, p99, max| json!({"p50Ms": p50, "p99Ms": p99, "maxMs": max});
        example(json!({
            "instance": "cp-1",
            "proxies": 4,
            "changes": [
                {
                    "revision": 12,
                    "committed": "2026-11-24T11:00:00Z",
                    "resources": [
                        {
                            "change": "updated",
                            "type": "MeshTimeout",
                            "mesh": "default",
                            "name": "slow",
                        },
                        {
                            "change": "deleted",
                            "type": "MeshTimeout",
                            "mesh": "default",
                            "name": "old",
                        },
                    ],
                    "moreResources": 3,
                    "woken": 4,
                    "acknowledged": 2,
                    "unchanged": 0,
                    "left": 1,
                    "pending": 1,
                    "waiting": {
                        "generate": 0,
                        "failed": 0,
                        "send": 0,
                        "ack": 0,
                        "rejected": 2,
                        "proxies": [{
                            "mesh": "default",
                            "name": "web-2",
                            "for": "rejected",
                            "reason": "no such cluster",
                        }],
                    },
                    "stages": {
                        "plan": stage(0.05, 0.05, 0.05),
                        "generate": stage(1.0, 2.5, 2.5),
                        "send": stage(0.1, 0.2, 0.2),
                        "ack": stage(12.3, 120.4, 1204.0),
                        "total": stage(13.5, 123.1, 1206.8),
                    },
                    "slowest": [{"mesh": "default", "name": "web-1", "ms": 1206.8}],
                },
                {
                    "revision": 11,
                    "committed": "2026-11-24T10:00:00Z",
                    "resources": [{"change": "created", "type": "Mesh", "name": "m"}],
                    "moreResources": 0,
                    "woken": 0,
                    "acknowledged": 0,
                    "unchanged": 0,
                    "left": 0,
                    "pending": 0,
                    "waiting": {"proxies": []},
                    "stages": {
                        "plan": stage(0.02, 0.02, 0.02),
                        "generate": null,
                        "send": null,
                        "ack": null,
                        "total": null,
                    },
                    "slowest": [],
                },
            ],
        }))
    }

    #[test]
    fn a_row_per_change() {
        let text = changes(&report());
        let rows: Vec<Vec<&str>> = text
            .lines()
            .map(|l| {
                l.split("   ")
                    .map(str::trim)
                    .filter(|c| !c.is_empty())
                    .collect()
            })
            .collect();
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
        assert_eq!(
            rows[2],
            [
                "11",
                "2026-11-24T10:00:00Z",
                "0",
                "0",
                "0",
                "0",
                "0",
                "0.02",
                "-",
                "-",
                "-",
                "-",
                "created Mesh m"
            ]
        );
    }

    #[test]
    fn details_of_a_change() {
        let text = detail(&report().changes[0]);
        assert_eq!(
            text,
            "Revision:  12\nCommitted: 2026-11-24T11:00:00Z\nChange:    updated MeshTimeout default/slow and 4 more\n\
             Woken:     4 proxies: 2 have it, 0 unchanged, 1 left, 1 pending\n\n\
             STAGE      P50 MS   P99 MS   MAX MS\nPLAN       0.05     0.05     0.05\nGENERATE   1.00     2.50     2.50\nSEND       0.10     0.20     0.20\n\
             ACK        12.3     120      1204\nTOTAL      13.5     123      1207\n\n\
             MESH      SLOWEST   MS\ndefault   web-1     1207\n\n\
             MESH      PENDING   WAITS FOR   REASON\ndefault   web-2     rejected    no such cluster\n... and 1 more\n"
        );
        assert!(detail(&ChangeReport::default()).contains("-"));
        assert!(changes(&example(json!({"changes": [{}]}))).contains("-"));
    }
}
