//! Writes one MeshTrafficPermission for each flow, and reverses the changing ones in each round.

use super::layout::{self, CallFlow};
use crate::{
    bed::net,
    check::recovery::CONFIRMING_CALLS,
    facts::{ApiWrite, CallPath, MeshEvent, PathPermission, WriteOutcome},
    http::{Ask, Client, Reply},
    workload::{CLIENT_TIMEOUT, Shared},
};
use http::Method;
use serde_json::json;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::sleep;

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
    streaks: Mutex<BTreeMap<CallPath, CallStreak>>,
}

/// The latest calls of a path that had the same outcome.
#[derive(Default)]
struct CallStreak {
    succeeded: bool,
    length: usize,
}

impl PermissionRounds {
    pub fn request_next(&self) {
        self.is_requested.store(true, Ordering::Relaxed);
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
        while !shared.stopped() {
            sleep(RETRY_DELAY).await;
            let is_enforced = flows.iter().all(|flow| self.is_enforced(flow, round));
            if !is_enforced || !self.is_requested.swap(false, Ordering::Relaxed) {
                continue;
            }

            round += 1;
            flows.sort_by_key(|flow| flow.access.allows(round));
            for flow in &flows {
                while !shared.stopped() && !try_write(&shared, host, flow, round).await {
                    host = site.after(host, 1);
                    sleep(RETRY_DELAY).await;
                }
            }
            self.streaks().clear();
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

/// Returns true if the write was committed.
async fn try_write(shared: &Shared, host: usize, flow: &CallFlow, round: u64) -> bool {
    let mut client = Client::new(shared.hosts[host].clone());
    let ask = put(flow, round);
    let Reply::Answer(current) = client.ask(&Ask::get(&ask.path), CLIENT_TIMEOUT).await else {
        return false;
    };
    let Some(version) = current.number("etag") else {
        return false;
    };

    let began = shared.recorder.seconds();
    let ask = ask.with("if-match", format!("\"{version}\""));
    let outcome = match client.ask(&ask, WRITE_TIMEOUT).await {
        Reply::Answer(answer) if answer.status.is_success() => WriteOutcome::Committed,
        Reply::Answer(answer) if matches!(answer.status.as_u16(), 500 | 504) => {
            WriteOutcome::Unknown(answer.error())
        }
        Reply::Answer(answer) => WriteOutcome::Rejected(answer.error()),
        Reply::NotSent(why) => WriteOutcome::Rejected(why),
        Reply::Lost(why) => WriteOutcome::Unknown(why),
    };

    let is_committed = outcome == WriteOutcome::Committed;
    shared.recorder.note(MeshEvent::Write(ApiWrite {
        node: net::name(host),
        began,
        outcome,
        permission: Some(PathPermission {
            path: flow.path(),
            allows: flow.access.allows(round),
        }),
    }));
    is_committed
}
