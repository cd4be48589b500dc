//! Puts the callers in plain text that a sidecar reports into its insight.

use super::reports::correct_times;
use crate::{Proxies, Proxy, ProxyId, SMALL_MESH, State};
use ikada_model::{
    DataplaneInsight, ProxyKind, Timestamp, now,
    plain_text::{MAX_CALLERS, PlainTextCaller, PlainTextReport, RETENTION},
};
use ikada_zone_state::sync::plain_text::normalize;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{cmp::Reverse, net::SocketAddr, time::Duration};
use tonic::Status;

const FIELD: &str = "plainText";
/// A sidecar forgets a caller by its own clock, which may run ahead by this much.
const EXPIRY_MARGIN: Duration = Duration::from_hours(1);

impl Proxies {
    /// Takes the report of a sidecar whose stream comes from the same `peer`. `sent` is the time of
    /// the sidecar's clock. The insight is written only if the report is news.
    ///
    /// # Errors
    /// The token could not open a stream of this proxy, the proxy has no such stream, or the report
    /// is too long.
    pub async fn record_plain_text(
        &self,
        id: &ProxyId,
        token: Option<&str>,
        peer: Option<SocketAddr>,
        report: PlainTextReport,
        sent: Timestamp,
    ) -> Result<(), Status> {
        let (proxy, _) = self.reporting_proxy(id, token, peer).await?;
        if !reports_callers(&proxy) {
            let message = "the proxy has not announced reports of callers";
            return Err(Status::failed_precondition(message));
        }

        let mut report = normalize(report)
            .ok_or_else(|| Status::invalid_argument("the report has too many callers"))?;
        correct_times(times_of(&mut report), sent, now());

        let previous = proxy.state.lock().plain_text.clone();
        let previous = previous.or_else(|| self.stored_report(id));
        let previous = previous.unwrap_or_default();
        keep_forgotten_callers(&mut report, &previous, now());

        proxy.state.lock().plain_text = Some(report.clone().into());
        if *previous == report {
            return Ok(());
        }

        // Every sidecar reports its ports at its start, and thousands may start at once.
        if has_other_callers(&previous, &report) || self.count() <= SMALL_MESH {
            self.insight_changed(&proxy);
        } else {
            self.count_changed(&proxy);
        }
        Ok(())
    }

    fn stored_report(&self, id: &ProxyId) -> Option<Box<PlainTextReport>> {
        let world = self.store.world();
        let insight = world.get(&id.insight())?.view::<DataplaneInsight>()?;
        insight.plain_text.clone()
    }
}

fn reports_callers(proxy: &Proxy) -> bool {
    proxy.id.kind == ProxyKind::Dataplane
        && proxy
            .metadata()
            .has_feature(ikada_listeners::plain_text::FEATURE)
}

fn times_of(report: &mut PlainTextReport) -> impl Iterator<Item = &mut Timestamp> {
    let callers = report.callers.iter_mut();
    (report.ports.iter_mut().map(|it| &mut it.since))
        .chain(callers.flat_map(|it| it.last_start.iter_mut().chain([&mut it.last_call])))
        .chain(&mut report.lost_accepted)
        .chain(&mut report.lost_rejected)
}

/// Keeps the accepted callers that a sidecar has lost too early, as by a restart with a full disk.
/// Strict mTLS would otherwise lock them out without a warning. In a full report they replace
/// callers that were only ever rejected, as during a port scan.
fn keep_forgotten_callers(
    report: &mut PlainTextReport,
    previous: &PlainTextReport,
    now: Timestamp,
) {
    let key = |caller: &PlainTextCaller| (caller.port, caller.address);
    let oldest = Timestamp::from(now.system_time() - RETENTION + EXPIRY_MARGIN);

    let is_forgotten = |caller: &&PlainTextCaller| {
        let position = report.callers.binary_search_by_key(&key(caller), key);
        position.is_err()
            && caller.accepted > 0
            && caller.last_call > oldest
            && report.observed_since(caller.port).is_some()
    };
    let forgotten = previous.callers.iter().filter(is_forgotten);
    let mut forgotten = Vec::from_iter(forgotten.map(|caller| PlainTextCaller {
        is_active: false,
        bypasses: false,
        ..caller.clone()
    }));

    // The callers that matter least come last.
    forgotten.sort_by_key(|it| Reverse(it.last_call));
    let (accepted, mut rejected): (Vec<_>, Vec<_>) = report
        .callers
        .drain(..)
        .partition(|it| !is_only_rejected(it));
    rejected.sort_by_key(|it| Reverse(it.last_call));
    let mut ranked = accepted.into_iter().chain(forgotten).chain(rejected);

    report.callers.extend(ranked.by_ref().take(MAX_CALLERS));
    report.callers.sort_by_key(key);
    for lost in ranked {
        if is_only_rejected(&lost) {
            report.lost_rejected = report.lost_rejected.max(Some(lost.last_call));
        } else {
            report.lost_accepted = report.lost_accepted.max(Some(lost.last_call));
        }
    }

    // The sidecar does not know of a loss on a node.
    let earlier_loss = previous.lost_accepted.filter(|time| *time > oldest);
    report.lost_accepted = report.lost_accepted.max(earlier_loss);
}

fn is_only_rejected(caller: &PlainTextCaller) -> bool {
    caller.accepted == 0
}

/// Whether more has changed than ports, times and the number of accepted calls.
fn has_other_callers(before: &PlainTextReport, after: &PlainTextReport) -> bool {
    let essence = |caller: &PlainTextCaller| PlainTextCaller {
        last_call: Timestamp::ZERO,
        last_start: None,
        accepted: caller.accepted.min(1),
        ..caller.clone()
    };
    let callers_before = before.callers.iter().map(essence);
    callers_before.ne(after.callers.iter().map(essence))
        || before.lost_accepted.is_some() != after.lost_accepted.is_some()
}

/// Gives a `spec` the report of its newest stream. Until that has one, the `stored` one stays,
/// unless the proxy now runs a program that makes none.
pub(super) fn write_report(spec: &mut Value, stored: &Value, proxy: &Proxy, state: &State) {
    match (&state.plain_text, stored.get(FIELD)) {
        (Some(report), _) if **report == PlainTextReport::default() => {}
        (Some(report), _) => spec[FIELD] = json!(report),
        (None, Some(report)) if reports_callers(proxy) => spec[FIELD] = report.clone(),
        (None, _) => {}
    }

    if !state.subscription.is_open() {
        end_activity(spec);
    }
}

/// Dates the active callers of a disconnected proxy. Readers would take them for current forever.
pub(super) fn end_activity(spec: &mut Value) {
    let Some(Ok(mut report)) = spec.get(FIELD).map(PlainTextReport::deserialize) else {
        return;
    };

    let callers = report.callers.iter_mut();
    for caller in callers.filter(|it| it.is_active || it.bypasses) {
        caller.is_active = false;
        caller.bypasses = false;
        caller.last_call = now();
    }
    spec[FIELD] = json!(report);
}
