//! Follows the callers in plain text during a watched write. They have no sidecar that could count
//! their failures, so the servers' reports do.

use crate::plain_text::{PlainTextView, QUIET_SECONDS, still_calls};
use ikada_api_types::adoption::{PlainTextCall, PlainTextOutcome};
use ikada_model::{Resource, plain_text::PlainTextCaller};
use ikada_world::World;
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

/// The callers of one mesh whose calls a write has turned from accepted to rejected.
#[derive(Default)]
pub struct CallerLockouts {
    /// They have been rejected since. Each has only the count since the write.
    pub rejected: Vec<PlainTextCall>,
    /// They have not called since.
    pub pending: Vec<PlainTextCall>,
}

/// One mesh, just before a write and after it.
#[derive(Clone)]
pub struct LockoutWatch {
    before: Arc<World>,
    /// The write's own result. Another write during the watch is not held against it.
    written: Arc<World>,
    mesh: String,
    own_zone: Option<String>,
}

impl LockoutWatch {
    /// `own_zone` is `None` on a global.
    pub fn new(
        before: Arc<World>,
        written: Arc<World>,
        mesh: &str,
        own_zone: Option<&str>,
    ) -> LockoutWatch {
        LockoutWatch {
            before,
            written,
            mesh: mesh.to_owned(),
            own_zone: own_zone.map(str::to_owned),
        }
    }

    /// Compares the present world with the earlier one.
    pub fn compare(&self, world: &World) -> CallerLockouts {
        let view = |world| {
            let own_zone = self.own_zone.as_deref();
            PlainTextView::new(world, &self.mesh, own_zone, ikada_model::now())
        };
        let before = view(&self.before);
        let written = view(&self.written);
        let after = view(world);

        let mut all = CallerLockouts::default();
        for proxy in after.proxies() {
            let Some(report) = after.report(proxy).filter(|it| !it.callers.is_empty()) else {
                continue;
            };
            let stored = self.before.get(&proxy.key);
            let Some((earlier, later)) = stored.zip(self.written.get(&proxy.key)) else {
                continue;
            };

            let was_admitted = admitted(&before, earlier, &report.callers);
            if was_admitted.is_empty() {
                continue;
            }
            let locked_out = &was_admitted - &admitted(&written, later, &report.callers);
            let is_locked_out =
                |it: &PlainTextCaller| locked_out.contains(&(it.port, it.address.to_string()));

            let counts = rejections(&before, earlier);
            for mut call in after.calls_where(proxy, is_locked_out) {
                let key = (call.port, call.address.clone());
                let earlier = counts.get(&key).copied().unwrap_or_default();
                call.rejected = call.rejected.saturating_sub(earlier);
                if call.rejected > 0 {
                    all.rejected.push(call);
                } else if call.outcome == PlainTextOutcome::Rejected
                    && still_calls(&call, QUIET_SECONDS)
                {
                    all.pending.push(call);
                }
            }
        }
        all
    }
}

/// A port and the address of a caller.
type CallerKey = (u16, String);

fn rejections(view: &PlainTextView<'_>, proxy: &Resource) -> HashMap<CallerKey, u64> {
    let callers = view.report(proxy).into_iter().flat_map(|it| &it.callers);
    let counts = callers.map(|it| ((it.port, it.address.to_string()), it.rejected));
    counts.collect()
}

/// Those of the callers that the policies of this view let through.
fn admitted(
    view: &PlainTextView<'_>,
    proxy: &Resource,
    callers: &[PlainTextCaller],
) -> HashSet<CallerKey> {
    let calls = view.evaluate(proxy, callers).into_iter();
    let calls = calls.filter(|call| call.outcome != PlainTextOutcome::Rejected);
    calls.map(|call| (call.port, call.address)).collect()
}
