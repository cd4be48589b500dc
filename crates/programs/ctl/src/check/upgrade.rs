//! `check --upgrade`: reads an older cluster or its backup, and prints what the upgrade affects.
//!
//! A running cluster is read through its backup too. That is one consistent state with all Secrets,
//! and no role can hide a part of it.

mod node_settings;

use crate::{
    base::{args::Root, client::Client, exit, output, progress::Step},
    cluster,
};
use anyhow::{Context, Result};
use ikada_api_types::common::Items;
use ikada_checks::upgrade::{KeepingSetting, UpgradeImpact, UpgradeReport};
use ikada_model::escape::escape;
use serde::Deserialize;
use serde_json::Value;
use std::{collections::BTreeSet, fmt::Write, path::Path};

/// The fields of a member that every release reports.
#[derive(Deserialize)]
struct MemberVersion {
    id: u64,
    name: String,
    version: Option<String>,
}

pub async fn check_cluster(root: &Root, node_config: Option<&Path>) -> UpgradeReport {
    read_cluster(root, node_config).await.unwrap_or_else(|error| {
        let fix = "The check needs an Ikada cluster with a quorum, and an administrator's token. \
                   Or check a backup with --backup.";
        UpgradeReport::unreadable("the cluster", &format!("{error:#}"), fix)
    })
}

async fn read_cluster(root: &Root, node_config: Option<&Path>) -> Result<UpgradeReport> {
    let client = Client::new(root)?;
    let members: Items<MemberVersion> = client.read("/cluster/members").await?;
    let versions = Vec::from_iter(members.items.into_iter().map(|member| {
        (
            format!("member {} ({})", member.id, member.name),
            member.version,
        )
    }));

    let running = client.get("/config").await?.ok()?.json()?;
    let settings = node_settings::change(&running, node_config);

    let mut response = client.stream("/cluster/snapshot").await?;
    let step = Step::bytes("Receiving the resources", response.content_length());
    let mut backup = Vec::new();
    while let Some(part) = tokio::time::timeout(root.api_timeout, response.chunk())
        .await
        .context("the control plane has stopped sending (--api-timeout)")??
    {
        backup.extend_from_slice(&part);
        step.advance(part.len());
    }
    drop(step);

    let (_, world) = ikada_raft::read_world(&mut backup.as_slice())?;
    let mut report = UpgradeReport::of_cluster(&world, &versions, settings.as_ref().ok());
    if let Err(error) = settings {
        let fix = "Run the check as root, or name the node's file with --node-config.";
        let unread = UpgradeReport::unreadable("the node's settings", &format!("{error:#}"), fix);
        report.findings.extend(unread.findings);
    }
    Ok(report)
}

pub fn check_backup(file: &Path, key_file: Option<&Path>) -> UpgradeReport {
    let name = file.display().to_string();
    match cluster::open_backup(file, key_file) {
        Ok((contents, world)) => UpgradeReport::of_backup(&world, name, contents.program),
        Err(error) => {
            let fix = "Name an intact backup, and pass --encryption-key-file if it is encrypted.";
            UpgradeReport::unreadable(&name, &format!("{error:#}"), fix)
        }
    }
}

pub fn exit_code(report: &UpgradeReport) -> u8 {
    if report.count(UpgradeImpact::Unknown) > 0 {
        exit::UNKNOWN
    } else {
        u8::from(!report.findings.is_empty())
    }
}

fn summary(report: &UpgradeReport) -> String {
    let version = escape(report.version.as_deref().unwrap_or("an unknown version"));
    let mut line = match exit_code(report) {
        0 if report.ignored > 0 => format!("OK: no finding is left for the upgrade from {version}"),
        0 if report.pages.is_empty() => format!("OK: no upgrade note is newer than {version}"),
        0 => format!("OK: no resource or setting needs a step for the upgrade from {version}"),
        exit::UNKNOWN => "UNKNOWN: the upgrade check could not read everything".to_owned(),
        _ => format!("WARNING: the upgrade from {version} needs steps"),
    };

    let unread = report.count(UpgradeImpact::Unknown);
    let steps = report.findings.len() - unread;
    if unread > 0 && steps > 0 {
        write!(line, "; findings that need a step: {steps}").ok();
    }
    if report.ignored > 0 {
        write!(line, "; ignored findings: {}", report.ignored).ok();
    }
    if !report.unchecked.is_empty() {
        write!(line, "; notes not checked: {}", report.unchecked.len()).ok();
    }
    line
}

/// The settings that keep all findings as they are, ready to be pasted.
fn keeping_settings(report: &UpgradeReport) -> String {
    let mut file = Value::Null;
    let mut variables = BTreeSet::new();
    for finding in &report.findings {
        match &finding.item.keep {
            Some(KeepingSetting::File { key, value }) => {
                let setting = key.split('.').fold(&mut file, |at, name| &mut at[name]);
                *setting = value.as_str().into();
            }
            Some(KeepingSetting::Variable { name, value }) => {
                variables.insert(format!("{name}={value}"));
            }
            None => {}
        }
    }

    let mut out = String::new();
    if !file.is_null() {
        out.push_str(
            "\nTo keep the settings, write this into /etc/ikada/cp.d/upgrade.yaml on every node, \
             or into the chart's controlPlane.config:\n",
        );
        for line in output::yaml(&file).unwrap_or_default().lines() {
            writeln!(out, "  {line}").ok();
        }
    }
    if !variables.is_empty() {
        out.push_str(
            "\nTo keep the settings, add this to /etc/ikada/cp.env on every node, or to the \
             chart's controlPlane.envVars:\n",
        );
        for variable in variables {
            writeln!(out, "  {variable}").ok();
        }
    }
    if !out.is_empty() {
        out.push_str(
            "\nThey need no restart. The check finds them only on a node, or with --node-config.\n",
        );
    }
    out
}

/// The report for people. Its first line is the summary.
pub fn text(report: &UpgradeReport) -> String {
    let mut out = summary(report) + "\n";

    for findings in report
        .findings
        .chunk_by(|a, b| a.id == b.id && a.fix == b.fix)
    {
        writeln!(out, "\n{}", findings[0].id).ok();
        for item in findings.iter().map(|finding| &finding.item) {
            writeln!(
                out,
                "  {}: {}",
                escape(&item.subject),
                escape(&item.message)
            )
            .ok();
        }
        writeln!(out, "    Fix: {}", findings[0].fix).ok();
    }
    out.push_str(&keeping_settings(report));
    if report.count(UpgradeImpact::Changed) > 0 {
        out.push_str("\nTo accept the findings of a note, pass its name to --ignore.\n");
    }

    if !report.unchecked.is_empty() {
        out.push_str("\nNot checked:\n");
    }
    for note in &report.unchecked {
        writeln!(out, "  {}: {}\n    {}", note.id, note.reason, note.fix).ok();
    }

    if !report.pages.is_empty() {
        writeln!(out, "\nThe notes are in {}.", report.pages.join(" and ")).ok();
        out.push_str("The global and each zone need a check of their own.\n");
    } else if report.findings.is_empty() {
        out.push_str("\nOnly the ikadactl of a later release can check the upgrade to it.\n");
    }
    out
}
