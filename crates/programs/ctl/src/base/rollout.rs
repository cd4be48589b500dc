//! `--wait`: follows the rollout of a write until the proxies have it.

use crate::base::{
    batch::{counted, get},
    client::{Client, encode},
    names::locate,
    output::{self, warn},
};
use anyhow::{Error, Result, anyhow, bail};
use ikada_api_types::{
    batch::{
        BatchItem, BatchResult, Confirmation, ItemOutcome, PendingProxy, ProxyState, Rollout,
        ZoneRollout, ZoneRolloutState,
    },
    inspection::SelectedDataplanes,
};
use ikada_model::Kind;
use ikada_net::backoff::Backoff;
use ikada_world::versions::is_versioned_kind;
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// A rollout is polled at least this often.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);
/// How often a wait says how many proxies are left.
const PROGRESS: Duration = Duration::from_secs(5);
/// A zone reports a refused resource only a moment after it has stored the rest. So a confirmation
/// counts only this long after all zones have stored the write.
const REFUSAL_DELAY: Duration = Duration::from_secs(3);
/// The proxies that an error names.
const NAMED: usize = 20;
/// The meshes that a request for a rollout names. With more, it asks about all.
const MAX_MESHES: usize = 16;
/// The resources that it names. With more, it asks about all proxies of their meshes.
const MAX_RESOURCES: usize = 16;

/// The context of an error for a change that lacks a confirmation. The program then exits with 3.
#[derive(Debug, thiserror::Error)]
#[error("the change is not confirmed")]
pub struct NotConfirmed;

/// The meshes of a write. It is `None` if the write may affect any.
fn meshes_of(result: &BatchResult) -> Option<String> {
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
        return None;
    }
    Some(Vec::from_iter(meshes).join(","))
}

/// The parameter `confirm`. It has the unchanged resources too, because an earlier run may have
/// written them without a confirmation.
fn resources_of(result: &BatchResult) -> String {
    let items = result.items.iter();
    let written = items.filter(|item| item.outcome != ItemOutcome::Skipped);
    let names = Vec::from_iter(
        written.map(|BatchItem { id, .. }| format!("{}/{}/{}", id.kind, id.mesh, id.name)),
    );
    if names.is_empty() || names.len() > MAX_RESOURCES {
        return "*".to_owned();
    }
    names.join(",")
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

fn warn_of_exceptions(rollout: &Rollout) {
    for zone in &rollout.zones {
        if let Some(reason) = &zone.reason {
            warn(&format!("zone {}: {reason}", zone.name));
        }
    }
    rollout.warnings.iter().for_each(|text| warn(text));
}

fn has_rejection(rollout: &Rollout) -> bool {
    let mut states = rollout.proxies.iter().map(|proxy| proxy.state);
    states.any(|state| matches!(state, ProxyState::Rejected | ProxyState::Failed))
}

/// The wait for one stored write.
pub struct RolloutWait<'a> {
    pub client: &'a Client,
    pub result: &'a BatchResult,
    /// The control plane's revision at the start of the wait.
    pub since: Option<u64>,
    pub timeout: Duration,
    /// `--require-all`.
    pub requires_all: bool,
}

impl RolloutWait<'_> {
    /// A MeshTrust has no history, so the control plane cannot tell that a change withdraws trust.
    fn needs_all(&self) -> bool {
        let changes_trust = |item: &BatchItem| {
            item.id.kind == Kind::MeshTrust.name()
                && matches!(item.outcome, ItemOutcome::Updated | ItemOutcome::Deleted)
        };
        self.requires_all || self.result.items.iter().any(changes_trust)
    }

    fn path(&self) -> String {
        let mut path = format!("/_rollout?revision={}", self.result.revision);
        if let Some(meshes) = meshes_of(self.result) {
            path += &format!("&meshes={}", encode(&meshes));
        }
        if let Some(since) = self.since {
            path += &format!("&since={since}");
        }
        if self.needs_all() {
            path += &format!("&confirm={}", encode(&resources_of(self.result)));
        }
        path
    }

    /// Polls until the proxies have the write.
    ///
    /// # Errors
    /// A proxy rejects it, the time is over, or a proxy that must confirm it has not.
    pub async fn run(&self) -> Result<()> {
        let path = self.path();
        let start = Instant::now();
        let mut backoff = Backoff::new(Duration::from_millis(20), LONGEST_PAUSE);
        let mut next_note = PROGRESS;
        let mut first_complete = None;
        loop {
            let answer = get::<Rollout>(self.client, &path).await;
            let is_late = start.elapsed() >= self.timeout;
            match &answer {
                Ok(rollout) if rollout.is_complete() => {
                    let age = first_complete.get_or_insert_with(Instant::now).elapsed();
                    if let Some(outcome) = self.conclude(rollout, age, is_late) {
                        outcome?;
                        return self.report_success(rollout).await;
                    }
                }
                Ok(rollout) if has_rejection(rollout) => bail!(self.rejection(rollout)),
                Ok(rollout) if is_late => return Err(self.unconfirmed(self.timed_out(rollout))),
                // The node may be restarting.
                Ok(_) | Err(_) => {}
            }

            match answer {
                Ok(rollout) if start.elapsed() >= next_note => {
                    next_note += PROGRESS;
                    note_progress(&rollout);
                }
                Err(error) if is_late => {
                    return Err(self.unconfirmed(error.context(format!(
                        "revision {} is stored, but it is not known whether the proxies have it",
                        self.result.revision
                    ))));
                }
                Ok(_) | Err(_) => {}
            }
            backoff.wait().await;
        }
    }

    /// Decides about a rollout that has been complete for `age`. Returns `None` to keep waiting.
    fn conclude(&self, rollout: &Rollout, age: Duration, is_late: bool) -> Option<Result<()>> {
        let (confirmation, reason) = if self.needs_all() {
            let reason = "the warnings name what has not confirmed it";
            (rollout.confirmation, reason)
        } else {
            let reason = "it takes access away, and the warnings name what may still allow that";
            let enforcement = rollout.enforcement;
            if enforcement.is_none() {
                return Some(Ok(()));
            }
            (enforcement, reason)
        };

        match confirmation {
            Some(Confirmation::Confirmed) => {
                let is_final = rollout.zones.is_empty() || age >= REFUSAL_DELAY;
                is_final.then_some(Ok(()))
            }
            Some(Confirmation::Waiting) if !is_late => None,
            _ => {
                warn_of_exceptions(rollout);
                let error = anyhow!("revision {} is stored, but {reason}", self.result.revision);
                Some(Err(error.context(NotConfirmed)))
            }
        }
    }

    /// Whether the write has only policies, and none selects a proxy. In doubt it is false.
    async fn selects_no_proxy(&self) -> bool {
        let items = &self.result.items;
        if items.is_empty() || items.len() > MAX_RESOURCES {
            return false;
        }

        for item in items {
            if self.count_selected(item).await != Some(0) {
                return false;
            }
        }
        true
    }

    async fn count_selected(&self, item: &BatchItem) -> Option<usize> {
        let id = &item.id;
        let kind = Kind::by_name(&id.kind)?;
        let has_selectors = kind.is_target_ref_policy() || kind == Kind::TrafficPermission;
        if !has_selectors || item.outcome == ItemOutcome::Deleted {
            return None;
        }

        let policy = locate(self.client, kind, &id.mesh, &id.name).await.ok()?;
        let path = format!("{policy}/_resources/dataplanes?size=1");
        let selected = get::<SelectedDataplanes>(self.client, &path).await;
        Some(selected.ok()?.total)
    }

    async fn report_success(&self, rollout: &Rollout) -> Result<()> {
        warn_of_exceptions(rollout);
        let ending = if self.requires_all && self.selects_no_proxy().await {
            " The change selects no proxy."
        } else if self.requires_all {
            " Every selected proxy has confirmed it."
        } else if rollout.warnings.is_empty() {
            ""
        } else {
            " The warnings name the exceptions."
        };
        output::line(&format!(
            "All affected proxies have revision {} ({} acknowledged a change).{ending}",
            self.result.revision, rollout.acknowledged
        ))
    }

    fn unconfirmed(&self, error: Error) -> Error {
        if self.requires_all {
            error.context(NotConfirmed)
        } else {
            error
        }
    }

    fn rejection(&self, rollout: &Rollout) -> String {
        let has_history = |item: &BatchItem| {
            // The rollback of a Mesh is rejected if it would turn off mTLS.
            Kind::by_name(&item.id.kind).is_some_and(|it| it != Kind::Mesh && is_versioned_kind(it))
                && item.outcome != ItemOutcome::Created
        };
        let items = self.result.items.iter();
        let mut changed = items.filter(|item| item.outcome != ItemOutcome::Unchanged);
        let advice = if self.result.to_revision.is_some() {
            "roll back to another revision"
        } else if changed.all(has_history) {
            "`ikadactl rollback` undoes it"
        } else {
            "correct the resources, or delete the new ones"
        };

        format!(
            "revision {} is stored, but not every proxy can use it; {advice}:{}",
            self.result.revision,
            pending_list(rollout)
        )
    }

    fn timed_out(&self, rollout: &Rollout) -> Error {
        let count = rollout
            .pending
            .saturating_add(pending_zones(rollout).count());
        let verb = if count == 1 { "does" } else { "do" };
        anyhow!(
            "revision {} is stored, but after {:?} {} {verb} not have it:{}",
            self.result.revision,
            self.timeout,
            outstanding(rollout),
            pending_list(rollout)
        )
    }
}

fn note_progress(rollout: &Rollout) {
    if !rollout.is_complete() {
        let reason = rollout.proxies.iter().find_map(|it| it.reason.as_deref());
        let reason = output::shown(&after_colon(reason));
        output::note(format_args!(
            "Waiting for {}{reason}.\n",
            outstanding(rollout)
        ));
    } else if let Some(text) = rollout.warnings.first() {
        output::note(format_args!("Waiting: {}\n", output::shown(text)));
    }
}
