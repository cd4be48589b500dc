//! Reads the answers of `ikadactl check` and `ikadactl cluster status --check`.
//!
//! The types have only fields that every release has, because a run may mix versions.

use super::STORE_MESHES;
use crate::{
    facts::{HealthCommand, HealthLevel},
    mesh::layout,
};
use serde::Deserialize;
use std::{collections::BTreeSet, process::Output};

/// What a tool printed, and what its exit code means.
#[derive(Debug)]
pub struct ToolAnswer {
    pub level: HealthLevel,
    pub tolerates: Option<u64>,
    pub said: String,
    /// The findings of `check`, without the standing warnings.
    pub findings: Vec<CheckFinding>,
}

#[derive(Debug, Deserialize)]
pub struct CheckFinding {
    #[serde(default)]
    id: String,
    topic: String,
    pub severity: HealthLevel,
    subject: String,
    message: String,
}

impl CheckFinding {
    /// Identifies the finding across answers.
    pub fn key(&self) -> String {
        format!("{} ({})", self.id, self.subject)
    }

    fn is_about_store_clients(&self) -> bool {
        // Their many policies can use up the time of this search. Its message says where.
        let place = match &*self.id {
            "policies-unknown" => &self.message,
            _ => &self.subject,
        };
        STORE_MESHES
            .iter()
            .any(|mesh| place.contains(&format!("mesh {mesh:?}")))
    }

    /// Clients make denied calls on purpose, and which of them are denied changes during a run.
    fn warns_of_denied_calls(&self) -> bool {
        let is_denial = match &*self.id {
            "calls-rejected" => true,
            // A zone cannot see that a server in another zone denies a call.
            "calls-failing" => {
                let mut paths = self.message.split(" From ").skip(1).peekable();
                self.message.contains("Only the global can read")
                    && paths.peek().is_some()
                    && paths.all(names_denied_flow)
            }
            _ => false,
        };
        is_denial && self.severity == HealthLevel::Warning
    }

    /// Returns true if a mesh that has just started may still lose this finding.
    pub fn may_pass(&self) -> bool {
        self.severity != HealthLevel::Warning
            || ["quorum", "zones", "proxies"].contains(&&*self.topic)
    }
}

/// Reads a text such as `db to west/shop, 7 of 7 calls failed`.
fn names_denied_flow(text: &str) -> bool {
    let words: Vec<&str> = text.split([' ', '/', ',']).collect();
    matches!(words[..], [client, "to", _, service, ..] if layout::is_ever_denied(client, service))
}

#[derive(Deserialize)]
struct CheckReport {
    checks: Vec<CheckTopic>,
}

#[derive(Deserialize)]
struct CheckTopic {
    findings: Vec<CheckFinding>,
}

#[derive(Deserialize)]
struct ClusterStatus {
    health: ClusterHealth,
    leader: Option<u64>,
}

#[derive(Deserialize)]
struct ClusterHealth {
    tolerates: u64,
    summary: String,
}

/// Returns the arguments of `ikadactl`.
pub fn arguments(tool: HealthCommand) -> &'static [&'static str] {
    match tool {
        HealthCommand::Check => &["check", "--output=json"],
        HealthCommand::Status => &["cluster", "status", "--check", "--output=json"],
    }
}

impl ToolAnswer {
    /// The answer of a tool that did not work.
    pub fn failed(said: String) -> ToolAnswer {
        ToolAnswer {
            level: HealthLevel::NoAnswer,
            tolerates: None,
            said,
            findings: Vec::new(),
        }
    }

    /// `standing` has the keys of the warnings that preceded all faults. They are left out, because
    /// a warning about backups would otherwise pass for the report of every fault.
    pub fn parse(tool: HealthCommand, output: &Output, standing: &BTreeSet<String>) -> ToolAnswer {
        let parsed = match tool {
            HealthCommand::Check => parse_check(output, standing),
            HealthCommand::Status => parse_status(output),
        };
        parsed.unwrap_or_else(|error| {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let reason = stderr
                .lines()
                .next()
                .map_or_else(|| error.to_string(), str::to_owned);
            ToolAnswer::failed(format!("{}: {reason}", output.status))
        })
    }
}

/// Lists the findings of `check` about the mesh, without the standing warnings.
pub fn new_findings(
    output: &Output,
    standing: &BTreeSet<String>,
) -> serde_json::Result<Vec<CheckFinding>> {
    let report: CheckReport = serde_json::from_slice(&output.stdout)?;
    Ok(report
        .checks
        .into_iter()
        .flat_map(|topic| topic.findings)
        .filter(|finding| !finding.is_about_store_clients())
        .filter(|finding| match finding.severity {
            HealthLevel::Ok => false,
            HealthLevel::Warning => !standing.contains(&finding.key()),
            HealthLevel::Critical | HealthLevel::NoAnswer => true,
        })
        .collect())
}

fn parse_check(output: &Output, standing: &BTreeSet<String>) -> serde_json::Result<ToolAnswer> {
    let mut findings = new_findings(output, standing)?;
    findings.retain(|found| !found.warns_of_denied_calls());

    let level = match output.status.code() {
        Some(0) => HealthLevel::Ok,
        Some(1 | 2) if findings.is_empty() => HealthLevel::Ok,
        Some(2)
            if findings
                .iter()
                .any(|found| found.severity == HealthLevel::Critical) =>
        {
            HealthLevel::Critical
        }
        Some(1 | 2) => HealthLevel::Warning,
        _ => HealthLevel::NoAnswer,
    };
    let lines: Vec<String> = findings
        .iter()
        .map(|finding| format!("{}: {}", finding.key(), finding.message))
        .collect();
    Ok(ToolAnswer {
        level,
        tolerates: None,
        said: if lines.is_empty() {
            "no new finding".to_owned()
        } else {
            lines.join("; ")
        },
        findings,
    })
}

fn parse_status(output: &Output) -> serde_json::Result<ToolAnswer> {
    let ClusterStatus { health, leader } = serde_json::from_slice(&output.stdout)?;
    let says_healthy = output.status.success() || health.summary.starts_with("healthy");
    Ok(ToolAnswer {
        level: if health.summary.starts_with("unknown") && output.status.success() {
            HealthLevel::Warning
        } else if says_healthy {
            HealthLevel::Ok
        } else {
            HealthLevel::Critical
        },
        tolerates: Some(health.tolerates),
        said: match leader {
            Some(leader) => format!("{} (member {leader} leads)", health.summary),
            None => health.summary,
        },
        findings: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

    fn level(tool: HealthCommand, code: i32, printed: &Value) -> HealthLevel {
        let output = Output {
            status: ExitStatus::from_raw(code << 8),
            stdout: printed.to_string().into_bytes(),
            stderr: Vec::new(),
        };
        ToolAnswer::parse(tool, &output, &BTreeSet::from(["disk-low (n1)".to_owned()])).level
    }

    fn report(subject: &str, severity: &str) -> Value {
        json!({"checks": [{"findings": [{
            "id": "disk-low",
            "topic": "disks",
            "severity": severity,
            "subject": subject,
            "message": "",
        }]}]})
    }

    #[test]
    fn a_standing_warning_does_not_pass_for_the_report_of_a_fault() {
        assert_eq!(
            level(HealthCommand::Check, 1, &report("n1", "warning")),
            HealthLevel::Ok
        );
        assert_eq!(
            level(HealthCommand::Check, 1, &report("n2", "warning")),
            HealthLevel::Warning
        );
        assert_eq!(
            level(HealthCommand::Check, 2, &report("n1", "critical")),
            HealthLevel::Critical
        );
    }

    #[test]
    fn the_warning_about_denied_calls_is_no_finding() {
        let level_of = |id: &str, severity, code| {
            let mut report = report("web", severity);
            report["checks"][0]["findings"][0]["id"] = json!(id);
            level(HealthCommand::Check, code, &report)
        };

        assert_eq!(level_of("calls-rejected", "warning", 1), HealthLevel::Ok);
        assert_eq!(
            level_of("calls-rejected", "critical", 2),
            HealthLevel::Critical
        );
        assert_eq!(
            level_of("calls-failing", "warning", 1),
            HealthLevel::Warning
        );
    }

    #[test]
    fn a_zones_warning_about_calls_that_another_zone_denies_is_no_finding() {
        let level_of = |clients: &[&str]| {
            let mut message = "Only the global can read the instances in other zones.".to_owned();
            for client in clients {
                message.extend([
                    " From ",
                    client,
                    " to west/shop, 7 of 7 calls in 5 s failed.",
                ]);
            }
            let mut report = report("mesh", "warning");
            let finding = &mut report["checks"][0]["findings"][0];
            finding["id"] = json!("calls-failing");
            finding["message"] = json!(message);
            level(HealthCommand::Check, 1, &report)
        };

        assert_eq!(level_of(&["db", "web"]), HealthLevel::Ok);
        assert_eq!(level_of(&["db", "api"]), HealthLevel::Warning);
        assert_eq!(level_of(&[]), HealthLevel::Warning);
    }

    #[test]
    fn a_search_that_ends_among_the_runs_own_policies_is_no_finding() {
        let stopped_in = |mesh: &str| {
            let mut report = report("cluster", "warning");
            let finding = &mut report["checks"][0]["findings"][0];
            finding["id"] = json!("policies-unknown");
            finding["message"] = json!(format!("the search stopped in mesh {mesh:?}"));
            level(HealthCommand::Check, 1, &report)
        };

        assert_eq!(stopped_in("chaos-set"), HealthLevel::Ok);
        assert_eq!(stopped_in("default"), HealthLevel::Warning);
    }

    #[test]
    fn the_status_is_ok_if_its_exit_code_or_its_summary_says_so() {
        let status = |summary| json!({"health": {"tolerates": 0, "summary": summary}});

        assert_eq!(
            level(HealthCommand::Status, 0, &status("degraded")),
            HealthLevel::Ok
        );
        assert_eq!(
            level(HealthCommand::Status, 3, &status("healthy")),
            HealthLevel::Ok
        );
        assert_eq!(
            level(HealthCommand::Status, 0, &status("unknown")),
            HealthLevel::Warning
        );
        assert_eq!(
            level(HealthCommand::Status, 3, &status("degraded")),
            HealthLevel::Critical
        );
        assert_eq!(
            level(HealthCommand::Status, 0, &json!("a banner")),
            HealthLevel::NoAnswer
        );
    }
}
