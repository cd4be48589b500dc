//! Puts what an ingress reports about its tunnels into its insight.

use super::reports::correct_times;
use crate::{Proxies, Proxy, ProxyId, State};
use ikada_model::{
    ProxyKind, Timestamp, now,
    tunnel::{self, TunnelReport},
};
use ikada_zone_state::sync::tunnels::normalize;
use serde_json::{Value, json};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

const REPORT_FIELD: &str = "tunnels";
const TOKEN_FIELD: &str = "tunnelsTokenId";
/// The shortest time between two writes that the reports of one stream cause. With hundreds of
/// closed zones, some link changes all the time.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// The last report on a stream.
pub struct ReportedTunnels {
    report: TunnelReport,
    token_id: Option<Box<str>>,
    /// When it was or will be written.
    write_at: Instant,
}

impl Proxies {
    /// Takes the report of an ingress whose stream comes from the same `peer`. `sent` is the time
    /// of the ingress's clock.
    ///
    /// # Errors
    /// The token could not open a stream of this ingress, the ingress has no such stream, the
    /// report is invalid, or this node writes no insights.
    pub async fn record_tunnels(
        self: &Arc<Self>,
        id: &ProxyId,
        token: Option<&str>,
        peer: Option<SocketAddr>,
        report: TunnelReport,
        sent: Timestamp,
    ) -> Result<(), Status> {
        let (proxy, grant) = self.reporting_proxy(id, token, peer).await?;
        if !runs_tunnels(&proxy) {
            let message = "the proxy is no ingress that has announced tunnels";
            return Err(Status::failed_precondition(message));
        }
        if self.options.insights.subscription_limit == 0 {
            let message = "tunnels need insights, and metrics.dataplane.subscriptionLimit is 0";
            return Err(Status::failed_precondition(message));
        }

        let mut report = normalize(report).map_err(|e| Status::invalid_argument(e.to_string()))?;
        correct_times(report.links.iter_mut().map(|it| &mut it.since), sent, now());
        self.keep_tunnels(proxy, report, grant.token_id().map(Box::from));
        Ok(())
    }

    /// Has a report written if it is news, as soon as [`WRITE_INTERVAL`] allows.
    fn keep_tunnels(
        self: &Arc<Self>,
        proxy: Arc<Proxy>,
        report: TunnelReport,
        token_id: Option<Box<str>>,
    ) {
        let arrival = Instant::now();
        let mut state = proxy.state.lock();
        let last = state.tunnels.as_deref();
        if last.is_some_and(|last| last.report == report && last.token_id == token_id) {
            return;
        }

        let last_write = last.map(|last| last.write_at);
        let pending_write = last_write.filter(|at| *at > arrival);
        let next_write = last_write.map_or(arrival, |at| arrival.max(at + WRITE_INTERVAL));
        state.tunnels = Some(Box::new(ReportedTunnels {
            report,
            token_id,
            write_at: pending_write.unwrap_or(next_write),
        }));
        drop(state);

        if next_write == arrival {
            self.insight_changed(&proxy);
        } else if pending_write.is_none() {
            let proxies = self.clone();
            tokio::spawn(async move {
                sleep_until(next_write).await;
                proxies.insight_changed(&proxy);
            });
        }
    }
}

fn runs_tunnels(proxy: &Proxy) -> bool {
    proxy.id.kind == ProxyKind::Ingress && proxy.metadata().has_feature(tunnel::FEATURE)
}

/// Gives a `spec` the report of its newest stream. Until that has one, the `stored` one stays,
/// unless the ingress now runs a program without tunnels.
///
/// A stored report keeps the id of its own token. The new stream may be that of a machine which
/// replaces a stolen one.
pub(super) fn write_report(spec: &mut Value, stored: &Value, proxy: &Proxy, state: &State) {
    match &state.tunnels {
        Some(last) if last.report == TunnelReport::default() => {}
        Some(last) => {
            spec[REPORT_FIELD] = json!(last.report);
            if let Some(id) = &last.token_id {
                spec[TOKEN_FIELD] = json!(id);
            }
        }
        None if runs_tunnels(proxy) => {
            for field in [REPORT_FIELD, TOKEN_FIELD] {
                if let Some(value) = stored.get(field) {
                    spec[field] = value.clone();
                }
            }
        }
        None => {}
    }
}
