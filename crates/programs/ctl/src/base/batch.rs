//! Sends an atomic write, prints what it did, and waits for the proxies. `apply --atomic` and
//! `rollback` share it.

use crate::base::{
    client::{Client, encode},
    output::{self, warn},
};
use anyhow::{Context, bail};
use clap::Args;
use ikada_api_types::batch::{
    BatchItem, BatchResult, ItemOutcome, PendingProxy, ProxyState, Rollout, ZoneRollout,
    ZoneRolloutState,
};
use ikada_model::Kind;
use ikada_net::backoff::Backoff;
use ikada_world::versions::is_versioned_kind;
use reqwest::{Method, StatusCode};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// A rollout is polled at least this often.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);
/// How often a wait says how many proxies are left.
const PROGRESS: Duration = Duration::from_secs(5);
/// The proxies that an error names.
const NAMED: usize = 20;
/// The meshes that a request for a rollout names. With more, it asks about all.
const MAX_MESHES: usize = 16;

/// The flags of commands that make an atomic write.
#[derive(Debug, Args)]
pub struct WriteFlags {
    /// Give a reason, which `ikadactl history` shows
    #[arg(long, value_name = "TEXT")]
    pub message: Option<String>,
    /// Wait until every affected proxy has acknowledged the change, and fail if one rejects it
    #[arg(long, conflicts_with = "dry_run")]
    pub wait: bool,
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
    let answer = client.call(method, path, body).await?;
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
    if flags.wait {
        const CANNOT_WAIT: &str = "nothing was written, because --wait cannot work here";
        let rollout = call::<Rollout>(client, Method::GET, "/_rollout?revision=0", None)
            .await
            .context(CANNOT_WAIT)?;
        if let Some(zone) = rollout
            .zones
            .iter()
            .find(|zone| zone.state == ZoneRolloutState::Unsupported)
        {
            bail!(
                "{CANNOT_WAIT}: zone {} runs Kuma, which does not report what its proxies have \
                 acknowledged",
                zone.name
            );
        }
    }
    let result: BatchResult = call(
        client,
        Method::POST,
        path,
        Some(&serde_json::to_value(request)?),
    )
    .await?;
    print(&result, dry_run)?;
    if flags.wait {
        wait(client, &result, flags.timeout).await
    } else {
        Ok(())
    }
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

fn counted(count: usize, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

/// The path that asks about the rollout of a write.
fn rollout_path(result: &BatchResult) -> String {
    let meshes: BTreeSet<&str> = result
        .items
        .iter()
        .map(|item| {
            if item.id.kind == "Mesh" {
                item.id.name.as_str()
            } else {
                item.id.mesh.as_str()
            }
        })
        .collect();
    // A global resource may affect any mesh.
    if meshes.is_empty() || meshes.contains("") || meshes.len() > MAX_MESHES {
        return format!("/_rollout?revision={}", result.revision);
    }
    format!(
        "/_rollout?revision={}&meshes={}",
        result.revision,
        encode(&Vec::from_iter(meshes).join(","))
    )
}

/// The zones and proxies that lack a revision, each on a new line.
pub fn pending_list(rollout: &Rollout) -> String {
    let line = |PendingProxy {
                    state,
                    mesh,
                    name,
                    node,
                    zone,
                    reason,
                }: &PendingProxy| {
        let what = match state {
            ProxyState::Rejected => "rejected it",
            ProxyState::Failed => "its configuration cannot be generated",
            ProxyState::Unreachable => "its node does not answer",
            ProxyState::Generating => "its configuration is not generated yet",
            ProxyState::Unacknowledged => "has not acknowledged it",
        };
        let separator = if mesh.is_empty() { "" } else { "/" };
        let zone = if zone.is_empty() {
            String::new()
        } else {
            format!(" in zone {zone}")
        };
        format!(
            "\n* {mesh}{separator}{name} (on {node}{zone}): {what}{}",
            after_colon(reason.as_deref())
        )
    };
    let more = rollout.pending.saturating_sub(NAMED);
    let proxies = rollout
        .proxies
        .iter()
        .take(NAMED)
        .map(line)
        .chain((more > 0).then(|| format!("\n* and {more} more")));
    pending_zones(rollout)
        .map(|zone| {
            format!(
                "\n* zone {}{}",
                zone.name,
                after_colon(zone.reason.as_deref())
            )
        })
        .chain(proxies)
        .collect()
}

fn after_colon(reason: Option<&str>) -> String {
    reason
        .map(|reason| format!(": {reason}"))
        .unwrap_or_default()
}

fn pending_zones(rollout: &Rollout) -> impl Iterator<Item = &ZoneRollout> {
    rollout
        .zones
        .iter()
        .filter(|zone| zone.state != ZoneRolloutState::Applied)
}

/// What a rollout still waits for, such as `1 zone and 3 proxies`.
fn outstanding(rollout: &Rollout) -> String {
    let parts = [
        (pending_zones(rollout).count(), "zone", "zones"),
        (rollout.pending, "proxy", "proxies"),
    ];
    parts
        .into_iter()
        .filter(|(count, ..)| *count > 0)
        .map(|(count, one, many)| counted(count, one, many))
        .collect::<Vec<_>>()
        .join(" and ")
}

async fn wait(client: &Client, result: &BatchResult, timeout: Duration) -> anyhow::Result<()> {
    let path = rollout_path(result);
    let revision = result.revision;
    let start = Instant::now();
    let mut backoff = Backoff::new(Duration::from_millis(20), LONGEST_PAUSE);
    let mut next_note = PROGRESS;
    loop {
        let answer = call::<Rollout>(client, Method::GET, &path, None).await;
        let is_late = start.elapsed() >= timeout;
        match answer {
            Ok(rollout) if rollout.is_complete() => {
                for zone in rollout.zones.iter().filter(|zone| zone.reason.is_some()) {
                    warn(&format!(
                        "zone {}{}",
                        zone.name,
                        after_colon(zone.reason.as_deref())
                    ));
                }
                rollout.warnings.iter().for_each(|text| warn(text));
                let exception = match rollout.warnings.is_empty() {
                    true => "",
                    false => " The warnings name the exceptions.",
                };
                return output::line(&format!(
                    "All affected proxies have revision {revision} ({} acknowledged a \
                     change).{exception}",
                    rollout.acknowledged
                ));
            }
            Ok(rollout)
                if rollout.proxies.iter().any(|proxy| {
                    matches!(proxy.state, ProxyState::Rejected | ProxyState::Failed)
                }) =>
            {
                let has_history = |item: &BatchItem| {
                    Kind::by_name(&item.id.kind).is_some_and(is_versioned_kind)
                        && item.outcome != ItemOutcome::Created
                };
                let mut changed = result
                    .items
                    .iter()
                    .filter(|item| item.outcome != ItemOutcome::Unchanged);
                let advice = if changed.all(has_history) {
                    "`ikadactl rollback` undoes it"
                } else {
                    "correct the resources, or delete the new ones"
                };
                bail!(
                    "revision {revision} is stored, but not every proxy can use it; {advice}:{}",
                    pending_list(&rollout)
                );
            }
            Ok(rollout) if is_late => {
                let verb = if rollout
                    .pending
                    .saturating_add(pending_zones(&rollout).count())
                    == 1
                {
                    "does"
                } else {
                    "do"
                };
                bail!(
                    "revision {revision} is stored, but after {timeout:?} {} {verb} not have it:{}",
                    outstanding(&rollout),
                    pending_list(&rollout)
                );
            }
            Ok(rollout) if start.elapsed() >= next_note => {
                next_note += PROGRESS;
                output::note(format_args!("Waiting for {}.\n", outstanding(&rollout)));
            }
            Err(e) if is_late => {
                return Err(e.context(format!(
                    "revision {revision} is stored, but it is not known whether the proxies have \
                     it"
                )));
            }
            // The node may be restarting.
            Ok(_) | Err(_) => {}
        }
        backoff.wait().await;
    }
}
