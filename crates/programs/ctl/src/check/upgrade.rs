//! `check --upgrade`: reads an older cluster or its backup, and prints what the upgrade affects.
//!
//! A running cluster is read through its backup too. That is one consistent state with all Secrets,
//! and no role can hide a part of it.

use crate::{
    base::{args::Root, client::Client, exit},
    cluster,
};
use anyhow::{Context, Result};
use ikada_api_types::common::Items;
use ikada_checks::upgrade::{UpgradeImpact, UpgradeReport};
use ikada_model::escape::escape;
use serde::Deserialize;
use std::{fmt::Write, path::Path};

/// The fields of a member that every release reports.
#[derive(Deserialize)]
struct MemberVersion {
    id: u64,
    name: String,
    version: Option<String>,
}

pub async fn check_cluster(root: &Root) -> UpgradeReport {
    read_cluster(root).await.unwrap_or_else(|error| {
        let fix = "The check needs an Ikada cluster with a quorum, and an administrator's token. \
                   Or check a backup with --backup.";
        UpgradeReport::unreadable("the cluster", &format!("{error:#}"), fix)
    })
}

async fn read_cluster(root: &Root) -> Result<UpgradeReport> {
    let client = Client::new(root)?;
    let members: Items<MemberVersion> = client.get("/cluster/members").await?.ok()?.decode()?;
    let versions = Vec::from_iter(members.items.into_iter().map(|member| {
        (
            format!("member {} ({})", member.id, member.name),
            member.version,
        )
    }));

    let mut response = client.stream("/cluster/snapshot").await?;
    let mut backup = Vec::new();
    while let Some(part) = tokio::time::timeout(root.api_timeout, response.chunk())
        .await
        .context("the control plane has stopped sending (--api-timeout)")??
    {
        backup.extend_from_slice(&part);
    }

    let (_, world) = ikada_raft::read_world(&mut backup.as_slice())?;
    Ok(UpgradeReport::of_cluster(&world, &versions))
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
        0 => format!("OK: no stored resource needs a step for the upgrade from {version}"),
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
