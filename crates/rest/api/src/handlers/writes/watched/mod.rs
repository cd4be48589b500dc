//! `POST /_batch/watch`: an atomic write whose effect on traffic is watched, and which is undone if
//! it does harm.
//!
//! A task of this node does the work, and the response only reports it. Once the write is stored,
//! the task continues without its client. It does not survive the node.

mod calls;
mod undo;

use crate::{
    base::{
        body,
        call::Call,
        error::{ApiError, title},
        reply::{Content, Describe, Json, Prepared, Schemas, Unparsed, read_json},
    },
    handlers::writes::{
        batch::{self, TITLE},
        rollout,
    },
};
use bytes::Bytes;
use calls::Calls;
use http::StatusCode;
use ikada_api_types::{
    adoption::PlainTextCall,
    batch::{
        BatchResult, PendingProxy, ProxyState, ResourceId, ResourceText, Rollout, ZoneRolloutState,
    },
    watched_write::{CallCounts, CallVerdict, WatchRequest, WatchState, WatchedCall, WatchedWrite},
};
use ikada_shares::Pool;
use ikada_traffic::MIN_CALLS;
use ikada_world::World;
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use undo::Undo;

const MAX_SECONDS: u64 = 3600;
const TIMEOUT_SECONDS: u64 = 120;
/// The watches of one node. Each reads up to 500 proxies in a round.
const MAX_WATCHES: usize = 8;
/// The calls that an event lists.
const MAX_CALLS: usize = 100;
/// The pause between two questions about a rollout.
const ROLLOUT_PAUSE: Duration = Duration::from_millis(250);
/// How long the last event waits for the proxies to acknowledge a rollback.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

struct Slots(Pool);

impl Default for Slots {
    fn default() -> Self {
        Slots(Pool::new(MAX_WATCHES))
    }
}

/// Server-sent events, each of which has a [`WatchedWrite`].
pub struct States;

impl Describe for States {
    fn describe(schemas: &mut Schemas) -> Vec<Content> {
        vec![Content {
            schema: schemas.of::<WatchedWrite>(),
            ..Content::other("text/event-stream")
        }]
    }
}

/// Why a write is harmful.
enum Harm {
    Rejected(Box<PendingProxy>),
    Worse(Box<WatchedCall>),
    LockedOut(Box<PlainTextCall>),
}

fn percent(failures: u64, counts: CallCounts) -> String {
    format!(
        "{}% of {}",
        failures.min(counts.calls).saturating_mul(100) / counts.calls.max(1),
        counts.calls
    )
}

impl std::fmt::Display for Harm {
    /// The history keeps this text, so it does not quote Envoy's error, which may quote a
    /// configuration.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Harm::Rejected(proxy) if proxy.state == ProxyState::Rejected => {
                write!(f, "the proxy {} rejected it", proxy.name)
            }
            Harm::Rejected(proxy) => write!(
                f,
                "the configuration of the proxy {} cannot be generated",
                proxy.name
            ),
            Harm::LockedOut(call) => write!(
                f,
                "{}:{} rejected the plain-text calls of {}",
                call.service,
                call.port,
                call.caller()
            ),
            Harm::Worse(call) if call.vanished => write!(
                f,
                "{} can no longer reach {}, and its calls have vanished",
                call.client, call.service
            ),
            Harm::Worse(call) => {
                let WatchedCall {
                    client,
                    service,
                    before,
                    after,
                    ..
                } = &**call;
                let [before, after] = [before, after]
                    .map(|counts| percent(counts.errors.saturating_add(counts.denials), *counts));
                write!(
                    f,
                    "the failed calls from {client} to {service} rose from {before} to {after}"
                )
            }
        }
    }
}

struct Watch {
    call: Arc<Call>,
    calls: Calls,
    duration: Duration,
    timeout: Duration,
    rolls_back: bool,
    /// The proxies that did not have their configuration before the write. It is `None` if there
    /// were too many to list.
    broken: Option<BTreeSet<(String, String, String)>>,
    state: watch::Sender<WatchedWrite>,
}

fn id_of(proxy: &PendingProxy) -> (String, String, String) {
    (proxy.zone.clone(), proxy.mesh.clone(), proxy.name.clone())
}

fn has_rejected(proxy: &PendingProxy) -> bool {
    proxy.state == ProxyState::Rejected
}

fn is_broken(proxy: &PendingProxy) -> bool {
    matches!(proxy.state, ProxyState::Rejected | ProxyState::Failed)
}

/// Why the calls do not show that a write is harmless. Healthy pairs of services say nothing about
/// a quiet one.
fn lack_of_traffic(calls: &[WatchedCall]) -> Option<String> {
    let quiet = || {
        calls
            .iter()
            .filter(|call| call.verdict == CallVerdict::TooLittleTraffic)
    };
    // Busy calls also vanish without a loss in the preview: their client has stopped, or a route
    // redirects them.
    if let Some(WatchedCall {
        client, service, ..
    }) = quiet().find(|call| call.before.calls.max(call.after.calls) >= MIN_CALLS)
    {
        return Some(format!(
            "The calls from {client} to {service} have become rarer or may fail more often, which \
             cannot be judged."
        ));
    }
    match (quiet().count(), calls.len()) {
        (quiet, all) if quiet == all => {
            Some("There was too little traffic to judge it.".to_owned())
        }
        (0, _) => None,
        (quiet, all) => Some(format!(
            "No busy pair of services has more failures, but {quiet} of {all} had too little \
             traffic to judge."
        )),
    }
}

impl Watch {
    fn publish(&self, state: WatchState, summary: String, end: Option<Instant>) {
        let seconds_left = end.map_or(0, |end| {
            end.saturating_duration_since(Instant::now())
                .as_secs_f64()
                .ceil() as u64
        });
        let mut calls = if state == WatchState::Measuring {
            Vec::new()
        } else {
            self.calls.compared()
        };
        calls.truncate(MAX_CALLS);
        self.state.send_modify(|all| {
            all.state = state;
            all.summary = summary;
            all.seconds_left = seconds_left;
            all.calls = calls;
        });
    }

    fn note(&self, notes: impl IntoIterator<Item = String>) {
        self.state.send_modify(|all| all.notes.extend(notes));
    }

    fn interval(&self) -> Duration {
        (self.duration / 10).clamp(Duration::from_secs(1), Duration::from_secs(5))
    }

    async fn rollout(&self, revision: u64) -> Rollout {
        match &self.call.state.rollouts {
            Some(source) => source.rollout(revision, self.calls.rollout_meshes()).await,
            None => Rollout::default(),
        }
    }

    /// Whether the proxies that can be expected to acknowledge a revision have done so.
    fn is_acknowledged(&self, rollout: &Rollout) -> bool {
        let was_broken = |proxy: &&PendingProxy| {
            is_broken(proxy)
                && self
                    .broken
                    .as_ref()
                    .is_some_and(|broken| broken.contains(&id_of(proxy)))
        };
        rollout.pending <= rollout.proxies.iter().filter(was_broken).count()
            && rollout.zones.iter().all(|zone| {
                matches!(
                    zone.state,
                    ZoneRolloutState::Applied | ZoneRolloutState::Unsupported
                )
            })
    }

    /// Measures the calls before the write, and finds the proxies that fail already.
    async fn measure(&mut self) {
        if !self.calls.is_empty() {
            let duration =
                (self.duration / 4).clamp(Duration::from_secs(2), Duration::from_secs(15));
            let summary = format!(
                "Measuring the affected calls for {} s before the write.",
                duration.as_secs()
            );
            self.publish(
                WatchState::Measuring,
                summary,
                Some(Instant::now() + duration),
            );
            self.calls.read().await;
            sleep(duration).await;
            self.calls.read().await;
            self.calls.mark_change(&self.call.state);
        }
        let rollout = self
            .rollout(self.call.state.replicator.world().revision())
            .await;
        let broken: BTreeSet<_> = rollout
            .proxies
            .iter()
            .filter(|proxy| is_broken(proxy))
            .map(id_of)
            .collect();
        // The list begins with the broken proxies, so it has all of them unless they fill it.
        let is_whole =
            broken.len() < rollout.proxies.len() || rollout.pending <= rollout.proxies.len();
        let count = if is_whole {
            broken.len().to_string()
        } else {
            format!("At least {}", broken.len())
        };
        self.note((!broken.is_empty()).then(|| {
            format!(
                "{count} of the proxies rejected their configuration before the write, so \
                 rejections are not held against it there."
            )
        }));
        let kuma = rollout
            .zones
            .iter()
            .filter(|zone| zone.state == ZoneRolloutState::Unsupported);
        self.note(kuma.map(|zone| {
            format!(
                "Zone {} runs Kuma, which does not report whether its proxies accept a change.",
                zone.name
            )
        }));
        self.broken = is_whole.then_some(broken);
    }

    /// Follows the rollout until it is acknowledged, or until `end`. `is_harm` selects the proxies
    /// that count against the write.
    async fn follow(
        &self,
        revision: u64,
        end: Instant,
        is_harm: fn(&PendingProxy) -> bool,
    ) -> Result<Rollout, Harm> {
        loop {
            let rollout = self.rollout(revision).await;
            let is_new = |proxy: &PendingProxy| {
                is_harm(proxy)
                    && self
                        .broken
                        .as_ref()
                        .is_some_and(|broken| !broken.contains(&id_of(proxy)))
            };
            let mut shown = rollout.clone();
            rollout::hide_unreadable(&self.call.caller, &mut shown);
            let rejecting = rollout
                .proxies
                .iter()
                .position(is_new)
                .map(|at| shown.proxies[at].clone());
            self.state
                .send_if_modified(|all| all.rollout.replace(shown).is_none());
            match rejecting {
                Some(proxy) => return Err(Harm::Rejected(proxy.into())),
                None if self.is_acknowledged(&rollout) || Instant::now() >= end => {
                    return Ok(rollout);
                }
                None => sleep(ROLLOUT_PAUSE).await,
            }
        }
    }

    async fn compare(&mut self) -> Result<(), Harm> {
        if let Some(call) = self.calls.read_lockouts(&self.call.state).await {
            return Err(Harm::LockedOut(call.into()));
        }

        self.calls.read().await;
        self.calls
            .compared()
            .into_iter()
            .find(|call| call.verdict == CallVerdict::Worse)
            .map_or(Ok(()), |call| Err(Harm::Worse(call.into())))
    }

    /// Watches a stored write to the end, and returns how far it has reached the proxies by then.
    async fn watch(&mut self, revision: u64) -> Result<Rollout, Harm> {
        let deadline = Instant::now() + self.timeout;
        let mut is_complete = false;
        // Calls are compared from the start, because one slow proxy must not prolong an outage.
        while !is_complete && Instant::now() < deadline {
            self.publish(
                WatchState::Waiting,
                format!("Waiting for the proxies to acknowledge revision {revision}."),
                None,
            );
            is_complete = self.is_acknowledged(
                &self
                    .follow(
                        revision,
                        deadline.min(Instant::now() + self.interval()),
                        is_broken,
                    )
                    .await?,
            );
            self.compare().await?;
        }
        self.calls.mark_acknowledged();
        let end = Instant::now() + self.duration;
        // A proxy that connects later can still reject the write. If its configuration cannot be
        // generated, its own Dataplane may be at fault.
        let is_harm: fn(&PendingProxy) -> bool = if is_complete { has_rejected } else { is_broken };
        while !self.calls.is_empty() && Instant::now() < end {
            self.publish(
                WatchState::Watching,
                format!(
                    "Watching the affected calls for {} s.",
                    self.duration.as_secs()
                ),
                Some(end),
            );
            sleep_until(end.min(Instant::now() + self.interval())).await;
            self.follow(revision, Instant::now(), is_harm).await?;
            self.compare().await?;
        }
        self.follow(revision, Instant::now() + self.interval(), is_harm)
            .await
    }

    /// Why a write that has done no visible harm is not known to be harmless.
    fn doubt(&self, revision: u64, rollout: &Rollout, undo: &Undo) -> Option<String> {
        if !rollout.is_complete() {
            return Some("Some proxies or zones have not acknowledged it.".to_owned());
        }
        if let Some(key) = undo.changed_since(&self.call.state.replicator.world(), revision) {
            return Some(format!(
                "{} has changed since, so the calls may not show the effect of this write.",
                ResourceId::from(&key)
            ));
        }
        if let Some(lockout) = self.calls.pending_lockout() {
            return Some(lockout);
        }
        self.calls.gap(&self.call.state).or_else(|| {
            if self.calls.is_empty() {
                (rollout.acknowledged > 0).then(|| {
                    "It changed proxies that its preview did not name, so no call was watched."
                        .to_owned()
                })
            } else {
                lack_of_traffic(&self.calls.compared())
            }
        })
    }

    fn conclusion(&self, revision: u64, rollout: &Rollout, undo: &Undo) -> (WatchState, String) {
        let (state, reason) = match self.doubt(revision, rollout, undo) {
            Some(doubt) => (WatchState::Inconclusive, doubt),
            None if self.calls.is_empty() => (
                WatchState::Passed,
                "It changes no proxy's configuration.".to_owned(),
            ),
            None => (
                WatchState::Passed,
                "No affected call fails more often.".to_owned(),
            ),
        };
        (state, format!("Revision {revision} stays. {reason}"))
    }

    async fn react(&self, revision: u64, harm: &Harm, undo: &Undo) -> (WatchState, String) {
        if !self.rolls_back {
            return (
                WatchState::Failed,
                format!("Revision {revision} stays, but {harm}."),
            );
        }
        let result = match undo
            .commit(
                &self.call,
                revision,
                &format!("revision {revision} was undone, because {harm}"),
            )
            .await
        {
            Ok(result) => result,
            Err(error) => {
                return (
                    WatchState::Failed,
                    format!(
                        "Revision {revision} does harm: {harm}. It was not rolled back: {}.",
                        error.detail
                    ),
                );
            }
        };
        let undone_by = result.revision;
        let end = Instant::now() + ROLLBACK_TIMEOUT;
        self.state.send_modify(|all| all.rollback = Some(result));
        while !self.is_acknowledged(&self.rollout(undone_by).await) {
            if Instant::now() >= end {
                self.note([format!(
                    "After {ROLLBACK_TIMEOUT:?}, some proxies had not acknowledged the rollback."
                )]);
                break;
            }
            sleep(ROLLOUT_PAUSE).await;
        }
        (
            WatchState::RolledBack,
            format!("Revision {undone_by} undid revision {revision}, because {harm}."),
        )
    }

    async fn run(&mut self, body: Bytes) -> (WatchState, String) {
        let client = self.state.clone();
        tokio::select! {
            () = self.measure() => {}
            () = client.closed() => return (WatchState::WriteFailed, "The client left before the write.".to_owned()),
        }
        let (result, undo) = match write(self.call.clone(), body).await {
            Ok(written) => written,
            Err(error) => {
                let status = error.status;
                self.state
                    .send_modify(|all| all.status = Some(status.as_u16()));

                let mut summary = format!("{}: {}", error.title, error.detail.trim_end());
                if status == http::StatusCode::GATEWAY_TIMEOUT {
                    summary.push_str(". If it does, it is neither watched nor rolled back.");
                }
                return (WatchState::WriteFailed, summary);
            }
        };
        let revision = result.revision;
        let is_written = result.written;
        self.state.send_modify(|all| all.result = Some(result));
        if !is_written {
            return (
                WatchState::Passed,
                "Nothing had to change, so nothing was watched.".to_owned(),
            );
        }
        let outcome = self.watch(revision).await;
        self.note(self.calls.notes(&self.call.state, revision));
        if let Err(Harm::Worse(call)) = &outcome {
            self.note(self.calls.causes(&self.call.state, call).await);
        }

        match outcome {
            Ok(rollout) => self.conclusion(revision, &rollout, &undo),
            Err(harm) => self.react(revision, &harm, &undo).await,
        }
    }
}

/// Commits the batch of a request. A watch keeps only the text until then, because the decoded
/// form takes memory from the budget of all requests.
async fn write(call: Arc<Call>, body: Bytes) -> Result<(BatchResult, Undo), ApiError> {
    let load = call.state.load.clone();
    let cost = call.reserved_bytes;

    let written = Box::pin(async move {
        let request = read_json::<WatchRequest<ResourceText>>(&body, title::PROCESS)?;
        let call = &*call;
        let request = &request.batch;
        let undo = &Mutex::new(Undo::default());
        let check = |world: World| async move {
            let checked = batch::check(call, &world, request, batch::Purpose::Write).await?;
            *undo.lock() = Undo::of(&world, &checked);
            Ok(checked)
        };

        let result = batch::commit(call, false, &request.message, check).await?;
        let undo = std::mem::take(&mut *undo.lock());
        Ok::<_, ApiError>((result, undo))
    });
    load.work(cost, written).await?
}

fn check_limits(call: &Call, request: &WatchRequest<ResourceText>) -> Result<(), ApiError> {
    let problem = match request {
        _ if request.batch.dry_run => "a dry run cannot be watched".to_owned(),
        _ if call.flag(batch::IN_PARTS.name, false)? => {
            "a write in parts cannot be watched".to_owned()
        }
        _ if !(1..=MAX_SECONDS).contains(&request.seconds) => {
            format!("the watch must last from 1 to {MAX_SECONDS} seconds")
        }
        _ if request
            .timeout_seconds
            .is_some_and(|seconds| !(1..=MAX_SECONDS).contains(&seconds)) =>
        {
            format!("the timeout must be from 1 to {MAX_SECONDS} seconds")
        }
        _ => return batch::check_message(&request.batch.message),
    };
    Err(ApiError::bad_request(format!("bad request: {problem}")))
}

/// `POST /_batch/watch`
pub async fn post(
    call: Call,
    body: Unparsed<Json<WatchRequest>>,
) -> Result<Prepared<States>, ApiError> {
    let state = call.state.clone();
    let request = read_json::<WatchRequest<ResourceText>>(&body.0, title::PROCESS)?;
    let before = call.fresh_world().await?;
    let checked = batch::check(&call, &before, &request.batch, batch::Purpose::DryRun).await?;
    check_limits(&call, &request)?;
    if request.rollback_on_error {
        Undo::of(&before, &checked)
            .check(&call, &checked.after)
            .await?;
    }

    let collector = state
        .collector
        .clone()
        .filter(|_| state.rollouts.is_some())
        .ok_or_else(|| ApiError::not_implemented(TITLE, "a watch"))?;
    let busy = |full| {
        ApiError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            TITLE,
            format!("too many writes are watched: {full}; try again later"),
        )
    };
    let holder = call.caller.holder();
    let slot = state
        .handler_state::<Slots>()
        .0
        .try_acquire(holder.clone())
        .map_err(busy)?;
    let calls = Calls::of(&call, collector, before, checked).await?;
    let (sender, receiver) = watch::channel(WatchedWrite::default());
    let mut watch = Watch {
        call: Arc::new(call),
        calls,
        duration: Duration::from_secs(request.seconds),
        timeout: Duration::from_secs(request.timeout_seconds.unwrap_or(TIMEOUT_SECONDS)),
        rolls_back: request.rollback_on_error,
        broken: None,
        state: sender,
    };
    tokio::spawn(async move {
        let outcome = state
            .stop
            .run_until_cancelled(holder.scope(Box::pin(watch.run(body.0))))
            .await;
        let stopped = || {
            (
                WatchState::Inconclusive,
                "The node is stopping, so the watch has ended. Whatever was written stays."
                    .to_owned(),
            )
        };
        let (end, summary) = outcome.unwrap_or_else(stopped);
        tracing::info!(
            user = watch.call.caller.user.name,
            state = ?end,
            summary,
            "watched write ended"
        );
        watch.publish(end, summary, None);
        drop(slot);
    });
    Ok(events(receiver).into())
}

/// A slow client skips states, but always gets the last one.
fn events(receiver: watch::Receiver<WatchedWrite>) -> axum::response::Response {
    let next = |mut receiver: watch::Receiver<WatchedWrite>| async move {
        receiver.changed().await.ok()?;
        let data = serde_json::to_string(&*receiver.borrow_and_update()).ok()?;
        Some((
            Ok::<_, !>(Bytes::from(format!("event: state\ndata: {data}\n\n"))),
            receiver,
        ))
    };
    let states = futures::stream::unfold(receiver, next);
    body::event_stream(axum::body::Body::from_stream(states))
}
