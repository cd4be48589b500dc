//! `convert --step` and `--undo`: makes one move of a plan, and waits until the next one is safe.

use super::{
    Convert, PreviewRequest,
    folder::{Folder, Move, Progress},
    read_all,
};
use crate::base::{
    batch,
    client::{Client, encode, item},
    consent::report_dry_run,
    output,
    pages::all_items,
    progress,
    rollout::pending_list,
    server_config::ServerConfig,
    typed::decode_items,
};
use anyhow::{Context, Result, bail, ensure};
use ikada_api_types::batch::{BatchRequest, BatchResult, Precondition, Rollout};
use ikada_api_types::overview::Overview;
use ikada_convert::steps::{Change, Condition, Place, Step, Writer};
use ikada_model::{Json, Kind, decode::decode};
use ikada_net::backoff::Backoff;
use serde_json::Value;
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// Controllers derive addresses and host names shortly after a write, and no rollout covers them.
const DERIVING: Duration = Duration::from_secs(2);
/// An error names this many resources.
const NAMED: usize = 20;

pub fn place_of(config: &ServerConfig) -> Place {
    if config.is_global() {
        Place::Global
    } else {
        Place::Zone(config.multizone.zone.name.clone())
    }
}

/// Lists the zones in which the steps would not have their planned effect.
pub async fn unfit_zones(client: &Client, place: &Place, mesh: &str) -> Result<String> {
    if *place != Place::Global {
        return Ok(String::new());
    }
    // Every answer about zones names those that are offline, lack a resource, or hide a policy.
    let response = client
        .stream(&format!(
            "/meshes/{}/_effects?type=MeshTCPRoute",
            encode(mesh)
        ))
        .await?;
    let stale = response.headers().get("ikada-stale-zones");
    let mut all =
        Vec::from_iter(stale.map(|it| String::from_utf8_lossy(it.as_bytes()).into_owned()));
    let (_, zones) = all_items(client, "/zones/_overview").await?;
    for zone in decode_items::<Overview>(&zones)? {
        // Kuma announces no capabilities. It goes on answering names with the old virtual IPs, and
        // ignores the denials of `from` beside `rules`.
        let sync = zone.insight.sync.as_ref();
        if sync.is_none_or(|sync| sync.capabilities.is_empty()) {
            all.push(format!("Zone {} does not run Ikada.", zone.name));
        }
    }
    Ok(listed(&all))
}

/// Whether a stored resource is as one side of a change has it. Only what steps edit counts,
/// because a proxy's health and a service's identities change by themselves.
fn is_as(kind: Kind, stored: Option<&Value>, planned: Option<&Json>) -> bool {
    let (Some(stored), Some(planned)) = (stored, planned) else {
        return stored.is_none() && (planned.is_none() || kind == Kind::Dataplane);
    };
    let (Ok(stored), Ok(planned)) = (decode(kind, stored), decode(kind, &planned.parsed())) else {
        return false;
    };
    let parts: &[&str] = match kind {
        Kind::Dataplane => &[
            "/networking/outbound",
            "/networking/transparentProxying/reachableBackends",
        ],
        Kind::MeshService => &["/selector", "/ports"],
        _ => &[""],
    };
    parts
        .iter()
        .all(|part| stored.spec.value().pointer(part) == planned.spec.value().pointer(part))
}

/// Whether a stored resource has the labels that a change adds, and lacks those that it removes.
fn has_labels_of(change: &Change, stored: Option<&Value>) -> bool {
    let (Some(before), Some(after), Some(stored)) = (&change.before, &change.after, stored) else {
        return true;
    };
    let [before, after] = [before, after].map(Json::parsed);
    let [before, after, stored] = [&before, &after, stored].map(|body| &body["labels"]);
    let mut all = [before, after]
        .into_iter()
        .filter_map(Value::as_object)
        .flatten();
    all.all(|(name, _)| before[name] == after[name] || stored[name] == after[name])
}

fn listed(all: &[String]) -> String {
    let more = (all.len() > NAMED).then(|| format!("and {} more", all.len() - NAMED));
    all.iter()
        .take(NAMED)
        .chain(&more)
        .map(|it| format!("\n* {it}"))
        .collect()
}

/// A change that is not made yet, with the resource as it is.
struct Pending<'s> {
    change: &'s Change,
    kind: Kind,
    stored: Option<Value>,
    etag: Option<String>,
}

struct Runner<'a> {
    client: &'a Client,
    args: &'a Convert,
    mesh: &'a str,
    step: &'a Step,
}

impl Runner<'_> {
    async fn pending(&self) -> Result<Vec<Pending<'_>>> {
        let reading = progress::Step::counted("Reading the resources", self.step.changes.len());
        let mut all = Vec::new();
        for change in &self.step.changes {
            reading.advance(1);
            let key = change.id.key().context("the plan has an unknown type")?;
            let answer = self
                .client
                .get(&item(key.kind, &key.mesh, &key.name))
                .await?;
            let etag = answer.etag.clone();
            let stored = if answer.is_absent() {
                None
            } else {
                Some(answer.ok()?.json()?)
            };
            if !is_as(key.kind, stored.as_ref(), change.after.as_ref())
                || !has_labels_of(change, stored.as_ref())
            {
                all.push(Pending {
                    change,
                    kind: key.kind,
                    stored,
                    etag,
                });
            }
        }
        Ok(all)
    }

    /// The write that makes the pending changes. It overwrites nothing that the plan has not seen.
    async fn batch(&self) -> Result<BatchRequest> {
        let message = self.args.write.message.as_ref().unwrap_or(&self.step.title);
        let mut batch = BatchRequest {
            message: message.clone(),
            ..BatchRequest::default()
        };
        for Pending {
            change,
            kind,
            stored,
            etag,
        } in self.pending().await?
        {
            let id = change.id.clone();
            ensure!(
                is_as(kind, stored.as_ref(), change.before.as_ref()),
                "nothing was written, because {id} has changed since the plan was made. Take that \
                 change back, or make it in plan.json too"
            );
            match change.after.as_ref().map(Json::parsed) {
                Some(mut body) => {
                    ensure!(body.is_object(), "the plan has no resource for {id}");
                    // No step changes these labels, and the global shows others than a zone has.
                    if let Some(labels) = stored.as_ref().and_then(|it| it.get("labels")) {
                        body["labels"] = labels.clone();
                    }
                    batch.resources.push(body);
                }
                None => batch.delete.push(id.clone()),
            }
            batch.preconditions.push(Precondition { id, etag });
        }
        Ok(batch)
    }

    /// Names each call that the write would allow, deny or cut off, as `diff` finds it.
    async fn warn_of_changed_calls(&self, request: &BatchRequest) {
        let request = PreviewRequest {
            batch: Some(request.clone()),
            ..PreviewRequest::default()
        };
        let impact = match super::preview(self.client, &request).await {
            Ok(preview) => preview.impact,
            Err(error) => return output::warn(&format!("the step has no preview: {error:#}")),
        };

        let permissions = impact.changed_permissions();
        let changes = permissions.at_least().iter().map(|it| {
            format!(
                "{} to {}: {:?}, and then {:?}",
                it.client, it.service, it.before, it.after
            )
        });
        let changes = listed(&Vec::from_iter(changes));
        if !changes.is_empty() {
            output::warn(&format!("this step changes who may call:{changes}"));
        }
        if !permissions.is_complete() {
            output::warn("the preview is incomplete, so this step may change further permissions");
        }

        let lost = impact.lost_calls();
        let calls = lost.at_least().iter();
        let calls = calls.map(|it| format!("{} to {}", it.client, it.destination));
        let calls = listed(&Vec::from_iter(calls));
        if !calls.is_empty() {
            output::warn(&format!("this step makes calls unreachable:{calls}"));
        }
        if !lost.is_complete() {
            output::warn("the preview is incomplete, so this step may make calls unreachable");
        }
    }

    /// Polls until `lacking` returns an empty text.
    async fn wait(&self, what: &str, lacking: impl AsyncFn() -> Result<String>) -> Result<()> {
        let started = Instant::now();
        let timeout = self.args.write.timeout;
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
        let mut has_said = false;
        loop {
            match lacking().await {
                Ok(text) if text.is_empty() => return Ok(()),
                last if started.elapsed() >= timeout => {
                    bail!(
                        "waited {timeout:?} until {what}. These are in the way:{}",
                        last?
                    )
                }
                _ if !has_said => {
                    output::note(format_args!("Waiting until {what}.\n"));
                    has_said = true;
                }
                _ => {}
            }
            backoff.wait().await;
        }
    }

    async fn wait_for(&self, condition: &Condition) -> Result<()> {
        if !condition.delay().is_zero() {
            output::note(format_args!("Waiting until {condition}.\n"));
            tokio::time::sleep(condition.delay()).await;
        }
        let unmet = async || -> Result<String> {
            let all = read_all(self.client, condition.kinds().iter().copied(), self.mesh).await?;
            Ok(listed(
                &condition.unmet(&all, self.step.place == Place::Global),
            ))
        };
        self.wait(&condition.to_string(), unmet).await
    }

    /// Waits until the proxies have all that the control plane has now, from whichever writer.
    async fn wait_for_proxies(&self) -> Result<()> {
        let response = self.client.stream("/meshes?size=1").await?;
        let revision = response.headers().get("ikada-revision");
        let revision = revision
            .context("the control plane names no revision")?
            .to_str()?;
        let path = format!(
            "/_rollout?revision={}&meshes={}",
            encode(revision),
            encode(self.mesh)
        );
        let pending = async || -> Result<String> {
            let rollout: Rollout = batch::get(self.client, &path).await?;
            Ok(pending_list(&rollout))
        };
        self.wait("the proxies have every change", pending).await
    }

    async fn wait_for_zones(&self) -> Result<()> {
        let unfit = async || unfit_zones(self.client, &self.step.place, self.mesh).await;
        self.wait("every zone is in sync", unfit).await
    }

    async fn check_requirements(&self) -> Result<()> {
        self.wait_for_zones().await?;
        for condition in &self.step.requires {
            let is_waived = self.args.accept_permission_changes
                && matches!(
                    condition,
                    Condition::PermissionsAre(_) | Condition::ProxiesArePlanned { .. }
                );
            if !is_waived {
                self.wait_for(condition).await?;
            }
        }
        self.wait_for_proxies().await
    }

    /// Shows what the move would change, and records no progress.
    async fn dry_run(&self, files: &Path) -> Result<()> {
        if self.step.writer != Writer::Api {
            return report_dry_run(&format!(
                "Would wait until the files in {} are in effect.",
                files.display()
            ));
        }

        let request = BatchRequest {
            dry_run: true,
            ..self.batch().await?
        };
        if request.preconditions.is_empty() {
            return report_dry_run("Would only wait for the proxies: the changes are stored.");
        }

        self.warn_of_changed_calls(&request).await;
        let body = serde_json::to_value(&request)?;
        let result = batch::post(self.client, "/_batch", &body).await?;
        batch::print(&result, true)
    }

    async fn wait_for_effect(&self) -> Result<()> {
        tokio::time::sleep(DERIVING).await;
        if let Some(pending) = self.pending().await?.first() {
            bail!("{} is not stored as the step has it", pending.change.id);
        }
        self.wait_for_proxies().await?;
        for condition in &self.step.awaits {
            self.wait_for(condition).await?;
            self.wait_for_proxies().await?;
        }
        Ok(())
    }
}

pub async fn run(client: &Client, args: &Convert, folder: &Folder<'_>, next: Move) -> Result<()> {
    let plan = folder.plan()?;
    let number = next.number();
    let step = number.checked_sub(1).and_then(|at| plan.steps.get(at));
    let step = step.with_context(|| format!("the plan has the steps 1 to {}", plan.steps.len()))?;
    let progress = folder.progress()?;
    progress.check(next)?;
    let place = place_of(&client.get("/config").await?.ok()?.decode_leniently()?);
    ensure!(
        place == step.place,
        "step {number} is for {}, and {} is {place}",
        step.place,
        client.address()
    );
    let is_undo = next == Move::Undo(number);
    let step = if is_undo {
        step.reversed()
    } else {
        step.clone()
    };
    let runner = Runner {
        client,
        args,
        mesh: &plan.mesh,
        step: &step,
    };
    let is_first_try = matches!(progress, Progress::Done(done) if done < number);
    if !is_undo && (is_first_try || !runner.pending().await?.is_empty()) {
        runner
            .check_requirements()
            .await
            .context("nothing was written")?;
    }

    if args.consent.dry_run {
        return runner.dry_run(&folder.files(next)).await;
    }

    if step.writer != Writer::Api {
        folder.record(Progress::Begun(number))?;
        let what = format!(
            "the files in {} are in effect",
            folder.files(next).display()
        );
        let unchanged = async || -> Result<String> {
            let pending = runner.pending().await?;
            Ok(listed(&Vec::from_iter(
                pending.iter().map(|it| it.change.id.to_string()),
            )))
        };
        runner.wait(&what, unchanged).await?;
    } else {
        let request = runner.batch().await?;
        if !request.preconditions.is_empty() {
            runner.warn_of_changed_calls(&request).await;
        }
        folder.record(Progress::Begun(number))?;
        if !request.preconditions.is_empty() {
            let body = serde_json::to_value(&request)?;
            let result: BatchResult = batch::post(client, "/_batch", &body).await?;
            batch::print(&result, false)?;
        }
    }
    runner.wait_for_effect().await.with_context(|| {
        format!("step {number} has not ended. Run --step {number} or --undo {number}")
    })?;
    if !is_undo {
        runner.wait_for_zones().await?;
    }
    let done = number - usize::from(is_undo);
    folder.record(Progress::Done(done))?;
    output::line(&format!("{done} of {} steps are done.", plan.steps.len()))
}
