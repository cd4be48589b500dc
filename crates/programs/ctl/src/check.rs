//! `check`.

mod upgrade;

use crate::base::{
    args::{Output, Root},
    client::Client,
    config,
    progress::Step,
    table,
    typed::print_report,
};
use clap::Args;
use ikada_api_types::{
    cause::Cause,
    check::{CheckReport, Finding, Severity, Topic},
    zone_paths::{PathState, ZonePath},
};
use ikada_checks::upgrade::{
    NOTES, OTHER_NODES_ID, SKIPPED_RELEASE_ID, UpgradeImpact, VERSIONS_ID,
};
use ikada_model::{Timestamp, escape::escape};
use reqwest::StatusCode;
use std::{fmt::Write, path::PathBuf, process::ExitCode};

/// Seconds by which this machine's clock may differ from the node's.
const MAX_CLOCK_OFFSET: i64 = 60;

/// Further paths between zones are only counted.
const MAX_PATHS: usize = 50;

/// `check`.
#[derive(Debug, Args)]
#[command(
    after_help = "Any node checks the whole cluster, also without a quorum. Each finding comes \
                  with its fix.
The exit code is that of a Nagios plugin: 0 ok, 1 warning, 2 critical, 3 the checks could not run.
With --upgrade it is 0 if nothing was found, 1 for steps, and 3 if something could not be read.

Examples:
  ikadactl check
  ikadactl check --ignore backups,policies
  ikadactl check --upgrade
  ikadactl check --upgrade --backup backup.ikada --ignore role-secrets
  ikadactl check -o json | jq '.checks[].findings[]'"
)]
pub struct Check {
    /// Leave out these checks: quorum, disks, clocks, versions, settings, certificates, tokens,
    /// ports, backups, zones, proxies, policies, kubernetes; with --upgrade, the names of notes
    #[arg(long, value_name = "CHECK[,CHECK]", value_delimiter = ',', value_parser = ignored_check)]
    ignore: Vec<IgnoredCheck>,
    /// List what an upgrade to this release affects in an older cluster, in place of the checks
    #[arg(long)]
    upgrade: bool,
    /// With --upgrade, the node's configuration file, if it is not /etc/ikada/cp.yaml; this
    /// command's IKADA_ and KUMA_ variables count as the node's
    #[arg(
        long,
        value_name = "FILE",
        requires = "upgrade",
        conflicts_with = "backup"
    )]
    node_config: Option<PathBuf>,
    /// With --upgrade, read this backup and not the cluster
    #[arg(long, value_name = "FILE", requires = "upgrade")]
    backup: Option<PathBuf>,
    /// Key file, if the backup is encrypted
    #[arg(long, value_name = "FILE", requires = "backup")]
    encryption_key_file: Option<PathBuf>,
    /// With --upgrade, print what could not be read, but do not fail because of it
    #[arg(long, requires = "upgrade")]
    if_readable: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum IgnoredCheck {
    Topic(Topic),
    UpgradeNote(&'static str),
}

/// The checks that `--ignore` accepts.
fn optional_topics() -> impl Iterator<Item = Topic> {
    Topic::ALL.into_iter().filter(|topic| *topic != Topic::Api)
}

#[derive(Debug, thiserror::Error)]
#[error(
    "use {}, or the name of an upgrade note",
    optional_topics().map(|topic| topic.to_string()).collect::<Vec<_>>().join(", ")
)]
struct UnknownTopic;

fn note_ids() -> impl Iterator<Item = &'static str> {
    NOTES
        .iter()
        .map(|note| note.id)
        .chain([VERSIONS_ID, SKIPPED_RELEASE_ID, OTHER_NODES_ID])
}

fn ignored_check(name: &str) -> Result<IgnoredCheck, UnknownTopic> {
    optional_topics()
        .find(|topic| topic.to_string() == name)
        .map(IgnoredCheck::Topic)
        .or_else(|| {
            note_ids()
                .find(|id| *id == name)
                .map(IgnoredCheck::UpgradeNote)
        })
        .ok_or(UnknownTopic)
}

fn unavailable(subject: &str, message: String, fix: &str) -> CheckReport {
    let mut report = CheckReport::new(ikada_model::now().to_string(), false);
    report.add(
        Topic::Api,
        &[Cause::ApiUnreachable.finding(Severity::Critical, subject, message, fix)],
    );
    report
}

/// The control plane's report with what only the client can see, or a report that says why there is
/// none.
#[expect(clippy::result_large_err, reason = "both variants are reports")]
pub async fn report(root: &Root) -> Result<CheckReport, CheckReport> {
    let misconfigured = |e: anyhow::Error| {
        unavailable(
            "ikadactl",
            format!("{e:#}"),
            "Correct the flags, or see `ikadactl config view`.",
        )
    };
    let client = Client::new(root).map_err(misconfigured)?;
    let _step = Step::new("Waiting for the checks");
    let asked = ikada_model::now();
    let answer = client.get("/_check").await.map_err(|e| {
        let fix = "Check another node with --address. On this node's machine, read `journalctl -u \
                   ikada-cp`, and `curl localhost:5680/ready`, which says what a starting node \
                   waits for. Proxies keep their configuration meanwhile.";
        unavailable(client.address(), format!("{e:#}"), fix)
    })?;
    let fix = match answer.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            "Pass an administrator's token with --token-file, or run the command on a node."
        }
        StatusCode::NOT_FOUND => {
            "Check the address. Kuma and earlier versions of Ikada have no checks; for those, run \
             `ikadactl cluster status`."
        }
        _ => "Read the node's log, or check another node with --address.",
    };
    let read = answer
        .ok()
        .and_then(|answer| Ok(serde_json::from_str::<CheckReport>(&answer.body)?));
    let mut report = read.map_err(|e| {
        unavailable(
            client.address(),
            format!("it did not run the checks: {e:#}"),
            fix,
        )
    })?;
    let answered = ikada_model::now().seconds();
    if let Ok(time) = Timestamp::parse(&report.time).map(Timestamp::seconds) {
        let offset = (time - time.clamp(asked.seconds(), answered.max(asked.seconds()))).abs();
        let message = format!("its clock differs from the node's by {offset} s");
        let finding = Cause::ClockOffset.finding(
            Severity::Warning,
            "this machine",
            message,
            "Synchronise both clocks with NTP.",
        );
        report.add(
            Topic::Clocks,
            &Vec::from_iter((offset > MAX_CLOCK_OFFSET).then_some(finding)),
        );
    }
    report.add(Topic::Tokens, &Vec::from_iter(own_token(root, answered)));
    Ok(report)
}

fn own_token(root: &Root, now: i64) -> Option<Finding> {
    let (from, until) =
        ikada_pki::token::unverified_validity(config::target(root).ok()?.auth_conf.get("token")?)?;
    let left = until.saturating_sub(now);
    let message = format!(
        "the token of this command expires at {}",
        Timestamp(until.saturating_mul(1_000_000_000))
    );
    let is_ending = left < (until.saturating_sub(from) / 6).min(30 * 86_400);
    is_ending.then(|| {
        Cause::AdminTokenExpiring.finding(
            Severity::Warning,
            "this machine",
            message,
            "Replace it: `ikadactl generate user-token --name NAME --group GROUP --valid-for \
             720h`.",
        )
    })
}

fn word(severity: Severity) -> &'static str {
    match severity {
        Severity::Ok => "ok",
        Severity::Warning => "WARNING",
        Severity::Critical => "CRITICAL",
    }
}

fn paths_table(paths: &[ZonePath]) -> String {
    if paths.is_empty() {
        return String::new();
    }
    let row = |path: &ZonePath| {
        let state = path.state.to_string();
        vec![
            path.from.clone(),
            path.to.clone(),
            state,
            path.detail.clone(),
        ]
    };
    let rows: Vec<_> = paths.iter().take(MAX_PATHS).map(row).collect();
    let mut out = format!(
        "\n{}",
        table::render(&["FROM", "TO", "PATH", "EVIDENCE"], &rows)
    );
    if paths.len() > MAX_PATHS {
        let more = paths.len() - MAX_PATHS;
        writeln!(out, "and {more} more, which `-o json` lists").ok();
    }
    out
}

/// The report for people. The first line is the summary, because monitoring systems show only that
/// one.
pub fn text(report: &CheckReport) -> String {
    let topics = |severity| {
        let topics: Vec<String> = report
            .checks
            .iter()
            .filter(|check| check.status == severity)
            .map(|check| check.topic.to_string())
            .collect();
        (!topics.is_empty()).then(|| format!("{}: {}", word(severity), topics.join(", ")))
    };
    let failed: Vec<String> = [Severity::Critical, Severity::Warning]
        .into_iter()
        .filter_map(topics)
        .collect();
    let mut out = match report.status {
        Severity::Ok => format!("OK: all {} checks passed", report.checks.len()),
        _ => failed.join("; "),
    };
    let is_open =
        |path: &&ZonePath| matches!(path.state, PathState::Unknown | PathState::NoTraffic);
    let open = report.zone_paths.iter().filter(is_open).count();
    if open > 0 {
        let all = report.zone_paths.len();
        write!(out, "; not confirmed: {open} of {all} paths between zones").ok();
    }
    out.push_str("\n\n");
    for check in &report.checks {
        writeln!(out, "{:<14}{}", check.topic, word(check.status)).ok();
        for (i, finding) in check.findings.iter().enumerate() {
            writeln!(
                out,
                "  {}: {}",
                escape(&finding.subject),
                escape(&finding.message)
            )
            .ok();
            if check
                .findings
                .get(i + 1)
                .is_none_or(|next| next.fix != finding.fix)
            {
                writeln!(out, "    Fix: {}", escape(&finding.fix)).ok();
            }
        }
        if check.omitted > 0 {
            writeln!(out, "  and {} more", check.omitted).ok();
        }
    }
    out.push_str(&paths_table(&report.zone_paths));
    for note in &report.notes {
        writeln!(out, "\nNote: {}", escape(note)).ok();
    }
    if report.stale {
        out.push_str(
            "\nThis node has no quorum, so it checked zones, proxies and policies as it last knew \
             them.\n",
        );
    }
    out
}

/// `ikadactl check`.
///
/// # Errors
/// The report cannot be printed.
pub async fn run(root: &Root, args: &Check) -> anyhow::Result<ExitCode> {
    if args.upgrade {
        return check_upgrade(root, args).await;
    }

    let ignored =
        optional_topics().filter(|topic| args.ignore.contains(&IgnoredCheck::Topic(*topic)));
    let (report, code) = match report(root).await {
        Ok(mut report) => {
            report.ignore(&Vec::from_iter(ignored));
            let code = match report.status {
                Severity::Ok => 0,
                Severity::Warning => 1,
                Severity::Critical => 2,
            };
            (report, code)
        }
        Err(report) => (report, 3),
    };

    print_report(args.output.output, &report, text)?;
    Ok(ExitCode::from(code))
}

async fn check_upgrade(root: &Root, args: &Check) -> anyhow::Result<ExitCode> {
    let mut report = match &args.backup {
        Some(file) => upgrade::check_backup(file, args.encryption_key_file.as_deref()),
        None => upgrade::check_cluster(root, args.node_config.as_deref()).await,
    };
    let ignored = note_ids().filter(|id| args.ignore.contains(&IgnoredCheck::UpgradeNote(id)));
    report.ignore(&Vec::from_iter(ignored));
    print_report(args.output.output, &report, upgrade::text)?;

    if args.if_readable {
        report
            .findings
            .retain(|finding| finding.item.impact != UpgradeImpact::Unknown);
    }
    Ok(ExitCode::from(upgrade::exit_code(&report)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_gives_each_topic_its_own_severity() {
        let mut report = unavailable("cp-1", "it does not answer".to_owned(), "Start it.");
        assert_eq!(text(&report).lines().next(), Some("CRITICAL: api"));
        report.add(
            Topic::Clocks,
            &[Cause::ClockOffset.finding(
                Severity::Warning,
                "cp-2",
                "it is late".to_owned(),
                "Use NTP.",
            )],
        );
        assert_eq!(
            text(&report).lines().next(),
            Some("CRITICAL: api; WARNING: clocks")
        );
    }
}
