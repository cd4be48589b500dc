//! Sends an atomic write, prints what it did, and waits for the proxies. `apply --atomic` and
//! `rollback` share it.

use crate::base::{
    client::{Answer, Client},
    output::{self, warn},
    rollout::RolloutWait,
};
use anyhow::{Context, bail};
use clap::Args;
use ikada_api_types::batch::{BatchItem, BatchResult, ItemOutcome, Rollout, ZoneRolloutState};
use reqwest::{Method, StatusCode};
use serde::{Serialize, de::DeserializeOwned};
use std::time::Duration;

/// The flags of commands that make an atomic write.
#[derive(Debug, Args)]
pub struct WriteFlags {
    /// Give a reason, which `ikadactl history` shows
    #[arg(long, value_name = "TEXT")]
    pub message: Option<String>,
    /// Wait until every affected proxy has acknowledged the change, and fail if one rejects it
    #[arg(long, conflicts_with = "dry_run")]
    pub wait: bool,
    /// With --wait, exit with 3 unless every selected proxy has confirmed the change. One that is
    /// offline, is deleted meanwhile, or cannot close denied connections has not
    #[arg(long, requires = "wait", conflicts_with = "dry_run")]
    pub require_all: bool,
    /// How long --wait waits
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = ikada_cli::duration, requires = "wait")]
    pub timeout: Duration,
}

/// Calls an endpoint that only Ikada has.
///
/// # Errors
/// The call fails, or the control plane does not have the endpoint.
pub async fn call<T: DeserializeOwned>(
    client: &Client,
    method: Method,
    path: &str,
    body: Option<&serde_json::Value>,
) -> anyhow::Result<T> {
    decode(client, path, client.call(method, path, body).await?)
}

fn decode<T: DeserializeOwned>(client: &Client, path: &str, answer: Answer) -> anyhow::Result<T> {
    if answer.status == StatusCode::NOT_FOUND && !answer.is_absent() {
        let endpoint = path.split('?').next().unwrap_or(path);
        bail!(
            "{} has no {endpoint}: it is not an Ikada control plane, or it runs an older version",
            client.address()
        );
    }
    serde_json::from_str(&answer.ok()?.body).context("the control plane's answer cannot be read")
}

/// Posts a batch or a rollback, prints the result, and waits if the flags say so.
///
/// # Errors
/// The write is rejected, or the wait fails. After a failed wait the write stays in effect.
pub async fn write(
    client: &Client,
    path: &str,
    request: &impl Serialize,
    dry_run: bool,
    flags: &WriteFlags,
) -> anyhow::Result<()> {
    let mut since = None;
    if flags.wait {
        since = prepare_wait(client)
            .await
            .context("nothing was written, because --wait cannot work here")?;
    }

    let result: BatchResult = call(
        client,
        Method::POST,
        path,
        Some(&serde_json::to_value(request)?),
    )
    .await?;
    print(&result, dry_run)?;
    if !flags.wait {
        return Ok(());
    }

    if result.written {
        since = Some(result.revision);
    }
    let wait = RolloutWait {
        client,
        result: &result,
        since,
        timeout: flags.timeout,
        requires_all: flags.require_all,
    };
    wait.run().await
}

/// Checks that the control plane can follow a rollout, and returns its revision before the write.
async fn prepare_wait(client: &Client) -> anyhow::Result<Option<u64>> {
    const PATH: &str = "/_rollout?revision=0";
    let answer = client.call(Method::GET, PATH, None).await?;
    let revision = answer.revision;
    let rollout: Rollout = decode(client, PATH, answer)?;

    let mut zones = rollout.zones.iter();
    if let Some(zone) = zones.find(|zone| zone.state == ZoneRolloutState::Unsupported) {
        bail!(
            "zone {} runs Kuma, which does not report what its proxies have acknowledged",
            zone.name
        );
    }
    Ok(revision)
}

/// Prints what a write did, or would do.
///
/// # Errors
/// The output cannot be written.
pub fn print(result: &BatchResult, dry_run: bool) -> anyhow::Result<()> {
    for item in &result.items {
        item.warnings
            .iter()
            .for_each(|text| warn(&format!("{}: {text}", item.id)));
        output::line(&item_line(item, dry_run))?;
    }
    output::line(&summary(result, dry_run))
}

fn item_line(BatchItem { id, outcome, .. }: &BatchItem, dry_run: bool) -> String {
    format!(
        "resource type={:?} mesh={:?} name={:?} {outcome:?}{}",
        id.kind,
        id.mesh,
        id.name,
        if dry_run { " (dry run)" } else { "" }
    )
}

fn summary(result: &BatchResult, dry_run: bool) -> String {
    let changed = result
        .items
        .iter()
        .filter(|item| !matches!(item.outcome, ItemOutcome::Unchanged | ItemOutcome::Skipped))
        .count();
    let resources = counted(changed, "resource", "resources");
    match (changed, dry_run, result.to_revision) {
        (0, ..) => "Nothing had to change.".to_owned(),
        (_, true, None) => format!("{resources} would change. Nothing was written."),
        (_, true, Some(to)) => {
            format!("{resources} would return to revision {to}. Nothing was written.")
        }
        (_, false, None) => format!("Revision {} changed {resources}.", result.revision),
        (_, false, Some(to)) => format!(
            "Revision {} returned {resources} to revision {to}.",
            result.revision
        ),
    }
}

pub(super) fn counted(count: usize, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}
