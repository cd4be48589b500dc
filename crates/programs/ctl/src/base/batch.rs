//! Sends an atomic write, prints what it did, and waits for the proxies.
//!
//! On a terminal, a write that reaches beyond what its command names is shown and confirmed first.

use crate::base::{
    client::{Answer, Client},
    confirmed,
    consent::ConsentFlags,
    drains,
    output::{self, warn},
    progress::Step,
    rollout::RolloutWait,
};
use anyhow::{Context, bail};
use clap::Args;
use ikada_api_types::batch::{
    BatchItem, BatchRequest, BatchResult, ItemOutcome, RollbackRequest, Rollout, ZoneRolloutState,
};
use ikada_model::Kind;
use reqwest::StatusCode;
use serde::{Serialize, de::DeserializeOwned};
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

/// The flag of commands whose changes may exceed one atomic write.
#[derive(Clone, Copy, Debug, Args)]
pub struct PartsFlag {
    /// If the changes exceed one atomic write, check them together and write them in parts, in an
    /// order that opens no access. If a part fails, the earlier ones stay
    #[arg(long, conflicts_with = "wait")]
    pub in_parts: bool,
}

impl PartsFlag {
    pub fn route(self, path: &'static str) -> WriteRoute {
        WriteRoute {
            in_parts: self.in_parts,
            ..path.into()
        }
    }
}

/// The endpoint of a batch or a rollback, and its parameters.
#[derive(Clone, Copy)]
pub struct WriteRoute {
    pub path: &'static str,
    pub in_parts: bool,
    /// Whether it asks which connections the write closes.
    pub forecasts: bool,
}

impl From<&'static str> for WriteRoute {
    fn from(path: &'static str) -> WriteRoute {
        WriteRoute {
            path,
            in_parts: false,
            forecasts: false,
        }
    }
}

impl WriteRoute {
    fn path_and_query(self) -> String {
        let query = match (self.in_parts, self.forecasts) {
            (false, false) => "",
            (true, false) => "?inParts=true",
            (false, true) => "?forecast=true",
            (true, true) => "?inParts=true&forecast=true",
        };
        format!("{}{query}", self.path)
    }

    fn warn_of_forecast(self, result: &BatchResult) {
        if self.forecasts {
            drains::warn_of_forecast(result);
        }
    }
}

/// A batch or a rollback.
pub trait AtomicWrite: Serialize {
    /// A copy with this value of `dryRun`.
    fn with_dry_run(&self, dry_run: bool) -> Self;
    /// Whether it changes resources that the control plane has selected.
    fn reaches_unnamed(&self, preview: &BatchResult) -> bool;
}

impl<R: Clone + Serialize> AtomicWrite for BatchRequest<R> {
    fn with_dry_run(&self, dry_run: bool) -> Self {
        BatchRequest {
            dry_run,
            ..self.clone()
        }
    }

    fn reaches_unnamed(&self, preview: &BatchResult) -> bool {
        let is_deleted = |item: &BatchItem| item.outcome == ItemOutcome::Deleted;
        let may_delete_more = self.prune.is_some() || preview.unlisted_companions > 0;
        let mut deleted = preview.items.iter().filter(|item| is_deleted(item));
        preview.companions.iter().any(is_deleted)
            || deleted.any(|item| may_delete_more || item.id.kind == Kind::Mesh.name())
    }
}

impl AtomicWrite for RollbackRequest {
    fn with_dry_run(&self, dry_run: bool) -> Self {
        RollbackRequest {
            dry_run,
            ..self.clone()
        }
    }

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
    body: &impl Serialize,
) -> anyhow::Result<T> {
    decode(client, path, client.post(path, body).await?)
}

fn decode<T: DeserializeOwned>(client: &Client, path: &str, answer: Answer) -> anyhow::Result<T> {
    let endpoint = path.split('?').next().unwrap_or(path);
    let answer = answer.ok_from_ikada(client, endpoint)?;
    serde_json::from_str(&answer.body).context("the control plane's answer cannot be read")
}

/// Asks what a batch or a rollback would do.
///
/// # Errors
/// The write would be rejected.
pub async fn dry_run(
    client: &Client,
    route: WriteRoute,
    request: &impl AtomicWrite,
) -> anyhow::Result<BatchResult> {
    let _step = Step::new("Waiting for the dry run");
    post(client, &route.path_and_query(), &request.with_dry_run(true)).await
}

/// Whether a write is held to a preview: that of `--preview-id`, or the one for a person at a
/// terminal.
fn needs_preview(consent: ConsentFlags, flags: &WriteFlags) -> bool {
    flags.preview_id.is_some() || consent.can_ask()
}

/// Whether a write that needs a preview can be held to this one.
fn is_binding(
    request: &impl AtomicWrite,
    preview: &BatchResult,
    flags: &WriteFlags,
) -> anyhow::Result<bool> {
    match (&flags.preview_id, &preview.preview_id) {
        (Some(wanted), Some(id)) if wanted != id && preview.has_changes() => {
            confirmed::refuse_outdated(preview)
        }
        // Otherwise there is no question, and the control plane has no use for the preview.
        (None, None) => Ok(request.reaches_unnamed(preview)),
        _ => Ok(true),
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

/// Gets the consent that [`write`] would for a batch with this dry run, and returns the path for
/// another endpoint of batches.
///
/// # Errors
/// The write is not what the user has agreed to.
pub fn agreed_path(
    path: &str,
    request: &impl AtomicWrite,
    preview: &BatchResult,
    consent: ConsentFlags,
    flags: &WriteFlags,
) -> anyhow::Result<String> {
    if !needs_preview(consent, flags) || !is_binding(request, preview, flags)? {
        return Ok(path.to_owned());
    }

    let path = confirmed::held_path(path, preview)?;
    agree(request, preview, with_flags(consent, flags))?;
    Ok(path)
}

/// Posts a write that has had no preview. If its forecast has warnings, the control plane writes
/// nothing yet. So they are printed even if the write ends this connection, or a later part fails.
async fn post_warned(
    client: &Client,
    mut route: WriteRoute,
    body: &impl Serialize,
) -> anyhow::Result<BatchResult> {
    let result: BatchResult = post(client, &route.path_and_query(), body).await?;
    route.warn_of_forecast(&result);
    if result.written || result.forecast.is_none() {
        return Ok(result);
    }

    route.forecasts = false;
    post(client, &route.path_and_query(), body).await
}

/// Posts a batch or a rollback with its user's consent.
async fn post_agreed(
    client: &Client,
    mut route: WriteRoute,
    request: &impl AtomicWrite,
    consent: ConsentFlags,
    flags: &WriteFlags,
) -> anyhow::Result<BatchResult> {
    let mut binding = None;
    if consent.dry_run || needs_preview(consent, flags) {
        let preview = dry_run(client, route, request).await?;
        route.warn_of_forecast(&preview);
        // A write that changes nothing has the answer of its dry run.
        let is_done = !preview.has_changes() && preview.preview_id.is_some();
        if consent.dry_run || is_done {
            return Ok(preview);
        }
        route.forecasts = false;
        binding = is_binding(request, &preview, flags)?.then_some(preview);
    }

    let _step = Step::new("Writing");
    let body = request.with_dry_run(false);
    let Some(preview) = binding else {
        return post_warned(client, route, &body).await;
    };

    let path = route.path_and_query();
    let consent = with_flags(consent, flags);
    let ask = |preview: &BatchResult| agree(request, preview, consent);
    let answer = confirmed::send(client, &path, &body, preview, consent, ask).await?;
    let result: BatchResult = decode(client, &path, answer)?;
    if result.preview_id.is_none() {
        warn(
            "a node of an earlier version took the write, and did not compare it with the \
             preview: check the changes below",
        );
    }
    Ok(result)
}

/// A batch or a rollback that the control plane has accepted.
pub struct AcceptedWrite {
    pub result: BatchResult,
    /// With `--wait`, the control plane's revision before the write.
    revision_before: Option<u64>,
}

/// Posts a batch or a rollback with its user's consent.
///
/// # Errors
/// The write is rejected, is not what the user has agreed to, or could not be waited for.
pub async fn send(
    client: &Client,
    route: WriteRoute,
    request: &impl AtomicWrite,
    consent: ConsentFlags,
    flags: &WriteFlags,
) -> anyhow::Result<AcceptedWrite> {
    let mut revision_before = None;
    if flags.wait {
        revision_before = prepare_wait(client)
            .await
            .context("nothing was written, because --wait cannot work here")?;
    }

    Ok(AcceptedWrite {
        result: post_agreed(client, route, request, consent, flags).await?,
        revision_before,
    })
}

impl AcceptedWrite {
    /// Prints the result, and waits if the flags say so.
    ///
    /// # Errors
    /// The wait fails. The write stays in effect then.
    pub async fn report(
        &self,
        client: &Client,
        consent: ConsentFlags,
        flags: &WriteFlags,
    ) -> anyhow::Result<()> {
        let result = &self.result;
        if consent.dry_run {
            return print_preview(result);
        }

        print(result, false)?;
        if !flags.wait {
            return Ok(());
        }

        let written = result.written.then_some(result.revision);
        let wait = RolloutWait {
            client,
            result,
            since: written.or(self.revision_before),
            timeout: flags.timeout,
            requires_all: flags.require_all,
        };
        wait.run().await
    }
}

/// Posts a batch or a rollback, prints the result, and waits if the flags say so.
///
/// # Errors
/// As [`send`] and [`AcceptedWrite::report`].
pub async fn write(
    client: &Client,
    route: impl Into<WriteRoute>,
    request: &impl AtomicWrite,
    consent: ConsentFlags,
    flags: &WriteFlags,
) -> anyhow::Result<()> {
    let accepted = send(client, route.into(), request, consent, flags).await?;
    accepted.report(client, consent, flags).await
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

/// Collects the lines about many resources, so that each does not take a system call.
#[derive(Default)]
pub struct ItemLines(String);

impl ItemLines {
    pub fn push(&mut self, line: &str) {
        self.0.extend([line, "\n"]);
    }

    /// Prints a warning after the lines so far.
    pub fn warn(&mut self, text: &str) -> anyhow::Result<()> {
        self.flush()?;
        warn(text);
        Ok(())
    }

    pub fn flush(&mut self) -> anyhow::Result<()> {
        output::write(std::mem::take(&mut self.0).as_bytes())
    }
}

/// Prints what a write did, or would do.
///
/// # Errors
/// The output cannot be written.
pub fn print(result: &BatchResult, dry_run: bool) -> anyhow::Result<()> {
    let mut lines = ItemLines::default();
    for item in &result.items {
        for text in &item.warnings {
            lines.warn(&format!("{}: {text}", item.id))?;
        }
        lines.push(&item_line(item, dry_run));
    }

    // What a new mesh was given is of no interest afterwards, and what was lost is.
    let is_shown = |item: &&BatchItem| dry_run || item.outcome != ItemOutcome::Created;
    for item in result.companions.iter().filter(is_shown) {
        lines.push(&format!("  and {}", item_line(item, dry_run)));
    }
    if dry_run && result.unlisted_companions > 0 {
        let more = counted(result.unlisted_companions, "resource", "resources");
        lines.push(&format!(
            "  and {more} that you may not read, or that do not fit here"
        ));
    }
    lines.push(&summary(result, dry_run));
    lines.flush()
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
