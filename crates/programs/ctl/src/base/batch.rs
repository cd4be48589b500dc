//! Sends an atomic write, prints what it did, and waits for the proxies.
//!
//! On a terminal, a write that reaches beyond what its command names is shown and confirmed first.

use crate::base::{
    client::{Answer, Client},
    confirmed,
    consent::ConsentFlags,
    output::{self, warn},
    rollout::RolloutWait,
};
use anyhow::{Context, bail};
use clap::Args;
use ikada_api_types::batch::{
    BatchItem, BatchRequest, BatchResult, ItemOutcome, RollbackRequest, Rollout, ZoneRolloutState,
};
use ikada_model::Kind;
use reqwest::{Method, StatusCode};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::time::Duration;

/// The flags of commands that make an atomic write.
#[derive(Clone, Debug, Args)]
pub struct WriteFlags {
    /// Give a reason, which `ikadactl history` shows
    #[arg(long, value_name = "TEXT")]
    pub message: Option<String>,
    /// Write only if the changes are still those of the dry run that printed this ID
    #[arg(long, value_name = "ID", conflicts_with = "dry_run")]
    pub preview_id: Option<String>,
    /// Wait until every affected proxy has acknowledged the change. Fail if one rejects it, or if
    /// it takes access away and a selected proxy lacks it or cannot enforce it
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

/// A batch or a rollback.
pub trait AtomicWrite: Serialize {
    /// Whether it changes resources that the control plane has selected.
    fn reaches_unnamed(&self, preview: &BatchResult) -> bool;
}

impl AtomicWrite for BatchRequest {
    fn reaches_unnamed(&self, preview: &BatchResult) -> bool {
        let is_deleted = |item: &BatchItem| item.outcome == ItemOutcome::Deleted;
        let may_delete_more = self.prune.is_some() || preview.unlisted_companions > 0;
        let mut deleted = preview.items.iter().filter(|item| is_deleted(item));
        preview.companions.iter().any(is_deleted)
            || deleted.any(|item| may_delete_more || item.id.kind == Kind::Mesh.name())
    }
}

impl AtomicWrite for RollbackRequest {
    fn reaches_unnamed(&self, preview: &BatchResult) -> bool {
        (self.mesh.is_some() && preview.has_changes()) || !preview.companions.is_empty()
    }
}

/// Whether the control plane has `POST /_batch`, which Kuma's lacks. Then a GET gets 405.
///
/// # Errors
/// The control plane cannot be reached.
pub async fn is_supported(client: &Client) -> anyhow::Result<bool> {
    Ok(client.get("/_batch").await?.status != StatusCode::NOT_FOUND)
}

/// Calls an endpoint that only Ikada has.
///
/// # Errors
/// The call fails, or the control plane does not have the endpoint.
pub async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> anyhow::Result<T> {
    decode(client, path, client.get(path).await?)
}

/// As [`get`], for a POST.
pub async fn post<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    body: &Value,
) -> anyhow::Result<T> {
    let answer = client.call(Method::POST, path, Some(body)).await?;
    decode(client, path, answer)
}

fn decode<T: DeserializeOwned>(client: &Client, path: &str, answer: Answer) -> anyhow::Result<T> {
    let endpoint = path.split('?').next().unwrap_or(path);
    let answer = answer.ok_from_ikada(client, endpoint)?;
    serde_json::from_str(&answer.body).context("the control plane's answer cannot be read")
}

/// The preview that a write is held to: that of `--preview-id`, or the one for a person at a
/// terminal.
async fn binding_preview(
    client: &Client,
    path: &str,
    request: &impl AtomicWrite,
    consent: ConsentFlags,
    flags: &WriteFlags,
) -> anyhow::Result<Option<BatchResult>> {
    if consent.dry_run || (flags.preview_id.is_none() && !consent.can_ask()) {
        return Ok(None);
    }

    let mut body = serde_json::to_value(request)?;
    body["dryRun"] = true.into();
    let preview: BatchResult = post(client, path, &body).await?;
    match (&flags.preview_id, &preview.preview_id) {
        (Some(wanted), Some(id)) if wanted != id && preview.has_changes() => {
            confirmed::refuse_outdated(&preview)
        }
        // There is no question, and the control plane has no use for the preview.
        (None, None) if !request.reaches_unnamed(&preview) => Ok(None),
        _ => Ok(Some(preview)),
    }
}

/// `--preview-id` is the consent to that preview, and to no other.
fn with_flags(consent: ConsentFlags, flags: &WriteFlags) -> ConsentFlags {
    ConsentFlags {
        yes: consent.yes || flags.preview_id.is_some(),
        ..consent
    }
}

fn agree(
    request: &impl AtomicWrite,
    preview: &BatchResult,
    consent: ConsentFlags,
) -> anyhow::Result<()> {
    if !consent.can_ask() || !request.reaches_unnamed(preview) {
        return Ok(());
    }
    print(preview, true)?;
    consent.ask("Make these changes?")
}

/// Gets the consent that [`write`] would, and returns the query for another endpoint of batches. It
/// is empty if there was no preview.
///
/// # Errors
/// The write would be rejected, or is not what the user has agreed to.
pub async fn agreed_query(
    client: &Client,
    request: &BatchRequest,
    consent: ConsentFlags,
    flags: &WriteFlags,
) -> anyhow::Result<String> {
    let Some(preview) = binding_preview(client, "/_batch", request, consent, flags).await? else {
        return Ok(String::new());
    };
    let query = confirmed::query(&preview)?;
    agree(request, &preview, with_flags(consent, flags))?;
    Ok(query)
}

/// Posts a batch or a rollback with its user's consent.
///
/// # Errors
/// The write is rejected, or is not what the user has agreed to.
pub async fn send(
    client: &Client,
    path: &str,
    request: &impl AtomicWrite,
    consent: ConsentFlags,
    flags: &WriteFlags,
) -> anyhow::Result<BatchResult> {
    let mut body = serde_json::to_value(request)?;
    body["dryRun"] = consent.dry_run.into();
    let Some(preview) = binding_preview(client, path, request, consent, flags).await? else {
        return post(client, path, &body).await;
    };

    let consent = with_flags(consent, flags);
    let ask = |preview: &BatchResult| agree(request, preview, consent);
    let answer = confirmed::send(client, path, &body, preview, consent, ask).await?;
    let result: BatchResult = decode(client, path, answer)?;
    if result.preview_id.is_none() {
        warn(
            "a node of an earlier version took the write, and did not compare it with the \
             preview: check the changes below",
        );
    }
    Ok(result)
}

/// Posts a batch or a rollback, prints the result, and waits if the flags say so.
///
/// # Errors
/// The write is rejected, or the wait fails. After a failed wait the write stays in effect.
pub async fn write(
    client: &Client,
    path: &str,
    request: &impl AtomicWrite,
    consent: ConsentFlags,
    flags: &WriteFlags,
) -> anyhow::Result<()> {
    let mut since = None;
    if flags.wait {
        since = prepare_wait(client)
            .await
            .context("nothing was written, because --wait cannot work here")?;
    }

    let result = send(client, path, request, consent, flags).await?;
    if consent.dry_run {
        return print_preview(&result);
    }

    print(&result, false)?;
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
    let answer = client.get(PATH).await?;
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

    // What a new mesh was given is of no interest afterwards, and what was lost is.
    let is_shown = |item: &&BatchItem| dry_run || item.outcome != ItemOutcome::Created;
    for item in result.companions.iter().filter(is_shown) {
        output::line(&format!("  and {}", item_line(item, dry_run)))?;
    }
    if dry_run && result.unlisted_companions > 0 {
        let more = counted(result.unlisted_companions, "resource", "resources");
        output::line(&format!(
            "  and {more} that you may not read, or that do not fit here"
        ))?;
    }
    output::line(&summary(result, dry_run))
}

/// Prints a dry run, with the ID that holds the write to it.
///
/// # Errors
/// The output cannot be written.
pub fn print_preview(preview: &BatchResult) -> anyhow::Result<()> {
    print(preview, true)?;
    match preview
        .preview_id
        .as_ref()
        .filter(|_| preview.has_changes())
    {
        Some(id) => output::line(&format!("To make exactly these changes: --preview-id {id}")),
        None => Ok(()),
    }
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
        .filter(|item| item.outcome.is_change())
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
