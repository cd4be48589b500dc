//! Writes one MeshTrafficPermission for each flow, and reverses the changing ones in each round.
//! It waits for the rollout of each write, as `ikadactl apply --wait` does.

use super::{
    layout::{self, CallFlow},
    rollout,
};
use crate::{
    bed::net,
    check::recovery::CONFIRMING_CALLS,
    facts::{ApiWrite, CallPath, DenialRollout, MeshEvent, PathPermission, WriteOutcome},
    http::{Ask, Client, Reply},
    workload::{CLIENT_TIMEOUT, Shared},
};
use http::Method;
use serde_json::json;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{task::JoinSet, time::sleep};

const RETRY_DELAY: Duration = Duration::from_millis(300);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The write of a flow's permission in a round. The label makes each round a new version.
pub fn put(flow: &CallFlow, round: u64) -> Ask {
    let name = format!("{}-to-{}", flow.client.name, flow.service.name);
    let action = if flow.access.allows(round) {
        "allow"
    } else {
        "deny"
    };
    let client = format!("spiffe://default/{}", flow.client.name);
    let permission = json!({
        "type": "MeshTrafficPermission",
        "mesh": "default",
        "name": name,
        "labels": {"round": round.to_string()},
        "spec": {
            "targetRef": {"kind": "Dataplane", "labels": {"app": flow.service.name}},
            "rules": [{"default": {action: [{"spiffeID": {"type": "Exact", "value": client}}]}}],
        },
    });
    Ask::send(
        Method::PUT,
        format!("/meshes/default/meshtrafficpermissions/{name}"),
        &permission,
    )
}

/// Decides when the next round begins: once it is requested, and the calls follow the current one.
/// A permission that is never enforced therefore stays, and the checkers report it.
#[derive(Default)]
pub struct PermissionRounds {
    is_requested: AtomicBool,
    /// The last round that has begun.
    begun: AtomicU64,
    /// The last round in which the rollout of each write has ended.
    rolled_out: AtomicU64,
    streaks: Mutex<BTreeMap<CallPath, CallStreak>>,
}

/// The latest calls of a path that had the same outcome.
#[derive(Default)]
struct CallStreak {
    succeeded: bool,
    length: usize,
}

impl PermissionRounds {
    /// Returns the number of the requested round.
    pub fn request_next(&self) -> u64 {
        let next = self.begun.load(Ordering::Relaxed) + 1;
        self.is_requested.store(true, Ordering::Relaxed);
        next
    }

    pub fn is_rolled_out(&self, round: u64) -> bool {
        self.rolled_out.load(Ordering::Relaxed) >= round
    }

    /// Makes the next round wait until new calls follow the current one.
    pub fn forget_calls(&self) {
        self.streaks().clear();
    }

    pub fn has_last_call_succeeded(&self, path: &CallPath) -> bool {
        self.streaks()
            .get(path)
            .is_some_and(|streak| streak.succeeded)
    }

    pub fn note_call(&self, path: CallPath, succeeded: bool) {
        let mut streaks = self.streaks();
        let streak = streaks.entry(path).or_default();
        if streak.succeeded != succeeded {
            *streak = CallStreak {
                succeeded,
                length: 0,
            };
        }
        streak.length += 1;
    }

    /// Commits the permissions of each round through any node, until the run stops.
    pub async fn keep_writing(self: Arc<Self>, shared: Arc<Shared>) {
        let site = &shared.topology.main;
        let mut host = site.hosts.start;
        let mut flows = layout::flows(&shared.topology);
        flows.retain(|flow| flow.access.changes());

        let mut round = 0;
        let mut rollouts = JoinSet::new();
        while !shared.stopped() {
            sleep(RETRY_DELAY).await;
            while rollouts.try_join_next().is_some() {}
            if rollouts.is_empty() {
                self.rolled_out.store(round, Ordering::Relaxed);
            }

            let is_enforced = flows.iter().all(|flow| self.is_enforced(flow, round));
            if !is_enforced || !self.is_requested.swap(false, Ordering::Relaxed) {
                continue;
            }

            round += 1;
            self.begun.store(round, Ordering::Relaxed);
            rollouts.abort_all();

            // Denials come last, so that no later write can make a sidecar save or apply them.
            flows.sort_by_key(|flow| !flow.access.allows(round));
            for flow in &flows {
                while !shared.stopped() {
                    if let Some(revision) = try_write(&shared, host, flow, round).await {
                        rollouts.spawn(await_rollout(shared.clone(), host, *flow, round, revision));
                        break;
                    }
                    host = site.after(host, 1);
                    sleep(RETRY_DELAY).await;
                }
            }
            self.forget_calls();
        }
    }

    fn is_enforced(&self, flow: &CallFlow, round: u64) -> bool {
        self.streaks().get(&flow.path()).is_some_and(|streak| {
            streak.succeeded == flow.access.allows(round) && streak.length > CONFIRMING_CALLS
        })
    }

    fn streaks(&self) -> MutexGuard<'_, BTreeMap<CallPath, CallStreak>> {
        self.streaks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Records the outcome if the write was a denial.
async fn await_rollout(
    shared: Arc<Shared>,
    host: usize,
    flow: CallFlow,
    round: u64,
    revision: i64,
) {
    let began = shared.recorder.seconds();
    let outcome = rollout::await_outcome(&shared, host, revision).await;

    if !flow.access.allows(round) {
        let path = flow.path();
        shared.recorder.note(MeshEvent::Rollout(DenialRollout {
            path,
            began,
            outcome,
        }));
    }
}

/// Returns the revision if the write was committed.
async fn try_write(shared: &Shared, host: usize, flow: &CallFlow, round: u64) -> Option<i64> {
    let mut client = Client::new(shared.hosts[host].clone());
    let ask = put(flow, round);
    let Reply::Answer(current) = client.ask(&Ask::get(&ask.path), CLIENT_TIMEOUT).await else {
        return None;
    };
    let version = current.number("etag")?;

    let began = shared.recorder.seconds();
    let ask = ask.with("if-match", format!("\"{version}\""));
    let mut revision = None;
    let outcome = match client.ask(&ask, WRITE_TIMEOUT).await {
        Reply::Answer(answer) if answer.status.is_success() => {
            revision = answer.number(rollout::REVISION_HEADER);
            WriteOutcome::Committed
        }
        Reply::Answer(answer) if matches!(answer.status.as_u16(), 500 | 504) => {
            WriteOutcome::Unknown(answer.error())
        }
        Reply::Answer(answer) => WriteOutcome::Rejected(answer.error()),
        Reply::NotSent(why) => WriteOutcome::Rejected(why),
        Reply::Lost(why) => WriteOutcome::Unknown(why),
    };

    shared.recorder.note(MeshEvent::Write(ApiWrite {
        node: net::name(host),
        began,
        outcome,
        permission: Some(PathPermission {
            path: flow.path(),
            allows: flow.access.allows(round),
        }),
    }));
    revision
}
