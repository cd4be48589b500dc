//! Uploads a proxy's reports: a sidecar's callers in plain text, and an ingress's tunnels.

use super::{StreamForwarder, check_in::MAX_RESPONSE, forwarder};
use anyhow::ensure;
use http::{Request, StatusCode};
use ikada_dp_common::{
    logging::ThrottledWarning,
    net::{collect, within},
};
use ikada_enroll::check_in::{PLAIN_TEXT_PATH, ProxyName, ReportUpload, TUNNELS_PATH};
use ikada_model::{now, plain_text::PlainTextReport, tunnel::TunnelReport};
use ikada_net::backoff::Backoff;
use serde::Serialize;
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::sleep};

const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// A state of the proxy that a node stores in its insight.
pub trait ProxyReport: Clone + Serialize {
    const PATH: &str;
    /// What the log calls it.
    const SUBJECT: &str;
}

impl ProxyReport for PlainTextReport {
    const PATH: &str = PLAIN_TEXT_PATH;
    const SUBJECT: &str = "the callers in plain text";
}

impl ProxyReport for TunnelReport {
    const PATH: &str = TUNNELS_PATH;
    const SUBJECT: &str = "the tunnels";
}

enum UploadOutcome {
    Taken,
    /// Kuma and release 0.6.0 take no reports.
    Unknown,
}

/// Uploads each report, and the latest one again for each new xDS stream, until dropped.
pub async fn upload<R: ProxyReport>(
    forwarder: Arc<StreamForwarder>,
    proxy: ProxyName,
    mut reports: watch::Receiver<Option<R>>,
) {
    let mut streams = forwarder.served_streams();
    let mut backoff = RETRY;
    let warning = ThrottledWarning::default();

    loop {
        streams.mark_unchanged();
        let report = reports.borrow_and_update().clone();
        let mut is_wanted = true;
        let mut retry = None;

        if let Some(report) = report.filter(|_| forwarder.has_xds_stream()) {
            match within(TIMEOUT, send(&forwarder, &proxy, report)).await {
                Ok(UploadOutcome::Taken) => backoff.reset(),
                Ok(UploadOutcome::Unknown) => is_wanted = false,
                Err(e) => {
                    retry = Some(backoff.next_delay());
                    // The first failures are ordinary while a proxy moves to another node.
                    if backoff.has_reached_limit() {
                        warning.log(format_args!("cannot report {}: {e:#}", R::SUBJECT));
                    }
                }
            }
        }

        tokio::select! {
            _ = streams.changed() => backoff.reset(),
            Ok(()) = reports.changed(), if is_wanted => {}
            () = sleep(retry.unwrap_or_default()), if retry.is_some() => {}
        }
    }
}

async fn send<R: ProxyReport>(
    forwarder: &StreamForwarder,
    proxy: &ProxyName,
    report: R,
) -> anyhow::Result<UploadOutcome> {
    let content = serde_json::to_vec(&ReportUpload {
        proxy: proxy.clone(),
        now: now(),
        report,
    })?;
    let request = Request::post(R::PATH).body(forwarder::body(content))?;
    let (head, body) = forwarder.open(request).await?.into_parts();
    if head.status == StatusCode::NOT_FOUND {
        return Ok(UploadOutcome::Unknown);
    }

    let body = collect(body, MAX_RESPONSE).await?.to_bytes();
    ensure!(
        head.status.is_success(),
        "the control plane returned {}: {}",
        head.status,
        String::from_utf8_lossy(&body).trim()
    );
    Ok(UploadOutcome::Taken)
}
