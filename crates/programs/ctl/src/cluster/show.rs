//! The results of `cluster` as tables. What is not known is shown as `-`.

use super::reports::{Backup, Recovered, RecoveryPreview, Restored, Saved};
use crate::base::table::{self, or_dash, until};
use ikada_api_types::cluster_status::{
    ClusterStatus, Measured, MemberInfo, NewToken, TokenInfo, TuneReport, TunedSetting,
};
use std::fmt::Write;
use time::OffsetDateTime;

fn optional(value: Option<impl ToString>) -> String {
    or_dash(&value.map(|value| value.to_string()).unwrap_or_default())
}

/// Milliseconds with a unit that fits.
fn millis(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(ms) if ms < 10.0 => format!("{ms:.2}ms"),
        Some(ms) if ms < 10_000.0 => format!("{ms:.0}ms"),
        Some(ms) => format!("{:.0}s", ms / 1000.0),
    }
}

/// `cluster status`.
pub fn status(s: &ClusterStatus) -> String {
    let leader = match (s.members.iter().find(|m| Some(m.id) == s.leader), s.leader) {
        (Some(m), _) => format!("node {} ({})", m.id, or_dash(&m.name)),
        (None, Some(id)) => format!("node {id}"),
        (None, None) => "none".to_owned(),
    };
    let mut out = String::new();
    for (name, text) in [
        ("Cluster", or_dash(&s.cluster)),
        ("Leader", format!("{leader}, term {}", s.term)),
        (
            "Writes",
            if s.health.writable {
                "accepted".to_owned()
            } else {
                "not accepted".to_owned()
            },
        ),
        ("Health", or_dash(&s.health.summary)),
    ] {
        writeln!(out, "{:<10}{text}", format!("{name}:")).ok();
    }
    for (n, warning) in s.warnings.iter().enumerate() {
        writeln!(
            out,
            "{:<10}{warning}",
            if n == 0 { "Warnings:" } else { "" }
        )
        .ok();
    }
    out.push('\n');
    out + &members(&s.members)
}

const MEMBERS: [&str; 11] = [
    "ID",
    "NAME",
    "ADDRESS",
    "ROLE",
    "VOTER",
    "APPLIED",
    "LAG",
    "LAST CONTACT AGO",
    "ROUND TRIP",
    "VERSION",
    "NOTES",
];

/// `cluster members`.
pub fn members(items: &[MemberInfo]) -> String {
    let row = |m: &MemberInfo| {
        let mut notes = m.alarms.clone();
        if notes.is_empty() {
            notes.extend(m.problems.first().map(|problem| problem.message.clone()));
        }
        notes.extend(m.overload.map(|overload| overload.to_string()));
        if !m.reachable {
            notes.insert(
                0,
                format!("does not answer: {}", optional(m.error.as_ref())),
            );
        }
        let voter = match (m.voter, m.wants_vote) {
            (true, _) => "yes",
            (_, true) => "not yet",
            _ => "never",
        };
        vec![
            m.id.to_string(),
            or_dash(&m.name),
            or_dash(&m.address),
            or_dash(if m.reachable {
                m.role.as_str()
            } else {
                "unreachable"
            }),
            voter.to_owned(),
            optional(m.applied),
            optional(m.lag),
            millis(m.last_contact_ms.map(|ms| ms as f64)),
            millis(m.round_trip_ms),
            optional(m.version.as_ref()),
            notes.join("; "),
        ]
    };
    table::render(&MEMBERS, &items.iter().map(row).collect::<Vec<_>>())
}

/// `cluster join-token list`.
pub fn tokens(items: &[TokenInfo]) -> String {
    let now = OffsetDateTime::now_utc();
    let row = |t: &TokenInfo| {
        let joined: Vec<String> = t.joined.iter().map(u64::to_string).collect();
        let expires = if t.spent {
            "spent".to_owned()
        } else {
            until(Some(t.expires.as_str()), now)
        };
        vec![
            or_dash(&t.id),
            expires,
            or_dash(if t.voter { "yes" } else { "no" }),
            t.uses.to_string(),
            or_dash(&joined.join(",")),
            or_dash(&t.created),
        ]
    };
    table::render(
        &["ID", "EXPIRES IN", "VOTER", "USES", "JOINED", "CREATED"],
        &items.iter().map(row).collect::<Vec<_>>(),
    )
}

/// What to do with a new token.
pub fn how_to_join(made: &NewToken) -> String {
    format!(
        "On the new node (until {}):\n  ikada-cp run --join {} --join-token-file FILE\n",
        or_dash(&made.info.expires),
        made.addresses.join(",")
    )
}

/// `cluster tune`.
pub fn tune(report: &TuneReport) -> String {
    let measured = |m: &Measured| {
        let times = [
            m.round_trip_p50_ms,
            m.round_trip_p99_ms,
            m.fsync_p50_ms,
            m.fsync_p99_ms,
        ]
        .map(millis);
        [m.id.to_string(), or_dash(&m.name)]
            .into_iter()
            .chain(times)
            .chain([m.error.clone().unwrap_or_default()])
            .collect::<Vec<_>>()
    };
    let header = [
        "ID",
        "NAME",
        "ROUND TRIP P50",
        "P99",
        "FSYNC P50",
        "P99",
        "NOTES",
    ];
    let mut out = table::render(
        &header,
        &report.measured.iter().map(measured).collect::<Vec<_>>(),
    );
    out.push('\n');
    let setting = |s: &TunedSetting| {
        vec![
            format!("raft.{}", s.name),
            or_dash(&s.current),
            or_dash(&s.proposed),
        ]
    };
    out += &table::render(
        &["SETTING", "NOW", "PROPOSED"],
        &report.settings.iter().map(setting).collect::<Vec<_>>(),
    );
    out.push('\n');
    for reason in &report.reasons {
        writeln!(out, "- {reason}").ok();
    }
    if !report.apply.is_empty() {
        writeln!(out, "\n{}", report.apply).ok();
    }
    out
}

/// `cluster snapshot save`.
pub fn saved(Saved { bytes, backup }: &Saved) -> String {
    format!(
        "saved {} resources as of entry {} to {} ({bytes} bytes)\n",
        backup.resources,
        backup.index,
        backup.file.display()
    )
}

/// `cluster snapshot verify`.
pub fn verified(backup: &Backup) -> String {
    format!(
        "{} is intact: {} resources as of entry {}, written at {}\n",
        backup.file.display(),
        backup.resources,
        backup.index,
        backup.origin.time
    )
}

/// `cluster snapshot restore`.
pub fn restored(report: &Restored) -> String {
    format!(
        "restored {} resources into {}: cluster {}, this node alone; revisions go on after \
         {}\nNext: start ikada-cp on it; on the other nodes move the data directory away and run \
         `ikada-cp join` with a token from `ikadactl enroll --node`\n",
        report.resources,
        report.data_dir.display(),
        report.cluster,
        report.index
    )
}

/// `cluster recover` without `--yes`.
pub fn recovery_preview(report: &RecoveryPreview) -> String {
    format!(
        "{} has node {} of cluster {}: nothing was changed\n\nLast entry:     term {}, index \
         {}\nKnown commits:  up to index {}\nResources:      {}\n\nIf several nodes are left, \
         choose the one whose last entry has the highest term, and among those the highest index. \
         There, --yes makes a new cluster of it alone; writes that it never got are lost\n",
        report.data_dir.display(),
        report.node,
        report.cluster,
        report.last_term,
        report.last_index,
        report.committed,
        report.resources
    )
}

/// `cluster recover --yes`.
pub fn recovered(report: &Recovered) -> String {
    format!(
        "{} is now cluster {} of this node alone, with {} resources; revisions go on after {}; \
         the old data is in {}\nNext: start ikada-cp on it; on the other nodes move the data \
         directory away and run `ikada-cp join` with a token from `ikadactl enroll --node`. On \
         Kubernetes, delete the other members' data claims and scale the StatefulSet up instead\n",
        report.data_dir.display(),
        report.cluster,
        report.resources,
        report.index,
        report.kept.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;
    use serde_json::{Value, json};

    fn member(id: u64, role: &str) -> Value {
        json!({
            "id": id,
            "name": format!("cp-{id}"),
            "address": format!("192.0.2.{id}:5690"),
            "role": role,
            "voter": true,
            "wantsVote": true,
            "reachable": true,
            "applied": 41,
            "lag": 0,
            "lastContactMs": 31,
            "roundTripMs": 0.4,
            "version": "0.1.0",
            "format": 2,
            "alarms": [],
        })
    }

    #[test]
    fn a_status_for_people() {
        let mut third = member(3, "follower");
        third["reachable"] = false.into();
        third["error"] = "connection refused".into();
        third["alarms"] = json!(["no space left"]);
        let status_of = json!({
            "cluster": "c-1",
            "node": 2,
            "leader": 1,
            "term": 7,
            "warnings": ["w1", "w2"],
            "members": [member(1, "leader"), third],
            "health": {"healthy": false, "writable": true, "summary": "2 of 3 voters answer"},
        });
        assert_eq!(
            status(&example(status_of)),
            "Cluster:  c-1\nLeader:   node 1 (cp-1), term 7\nWrites:   accepted\nHealth:   2 of 3 voters answer\nWarnings: w1\n          w2\n\n\
             ID   NAME   ADDRESS          ROLE          VOTER   APPLIED   LAG   LAST CONTACT AGO   ROUND TRIP   VERSION   NOTES\n\
             1    cp-1   192.0.2.1:5690   leader        yes     41        0     31ms               0.40ms       0.1.0\n\
             3    cp-3   192.0.2.3:5690   unreachable   yes     41        0     31ms               0.40ms       0.1.0     does not answer: connection refused; no space left\n"
        );
        let none = status(&example(json!({"leader": null, "members": []})));
        assert!(
            none.contains("Leader:   none, term 0") && none.contains("Writes:   not accepted"),
            "{none}"
        );
    }

    #[test]
    fn who_votes() {
        let mut m = member(4, "learner");
        m["voter"] = false.into();
        assert!(members(&[example(m.clone())]).contains("not yet"));
        m["wantsVote"] = false.into();
        assert!(members(&[example(m.clone())]).contains("never"));
    }

    #[test]
    fn tokens_and_how_to_use_one() {
        let t = json!({
            "id": "a1",
            "voter": true,
            "uses": 2,
            "joined": [4, 5],
            "spent": true,
            "created": "2026-01-01T00:00:00Z",
            "expires": "2026-01-01T01:00:00Z",
        });
        assert_eq!(
            tokens(&[example(t)]),
            "ID   EXPIRES IN   VOTER   USES   JOINED   CREATED\na1   spent        yes     2      \
             4,5      2026-01-01T00:00:00Z\n"
        );
        let text = how_to_join(&example(json!({
            "addresses": ["a:1", "b:2"],
            "expires": "2026-01-01T01:00:00Z",
            "token": "secret",
        })));
        assert!(
            text.contains("--join a:1,b:2") && !text.contains("secret"),
            "{text}"
        );
    }

    #[test]
    fn a_proposal() {
        let report = json!({
            "measured": [{
                "id": 1,
                "name": "cp-1",
                "roundTripP50Ms": 35.2,
                "roundTripP99Ms": 40.0,
                "fsyncP50Ms": 1.5,
                "fsyncP99Ms": 12345.0,
                "error": null,
            }],
            "settings": [{"name": "heartbeat", "current": "100ms", "proposed": "250ms"}],
            "reasons": ["slow disk"],
            "apply": "put it into cp.yaml",
        });
        assert_eq!(
            tune(&example(report)),
            "ID   NAME   ROUND TRIP P50   P99    FSYNC P50   P99   NOTES\n1    cp-1   35ms             40ms   1.50ms      12s\n\n\
             SETTING          NOW     PROPOSED\nraft.heartbeat   100ms   250ms\n\n- slow disk\n\nput it into cp.yaml\n"
        );
    }
}
