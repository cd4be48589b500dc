//! Tells the log and systemd while the configuration is stale, or the certificate is not renewed.
//!
//! The proxy stays ready. A restart would repair neither, and would close the open connections.

use crate::xds::RelayDriver;
use ikada_dp_common::systemd::notify;
use ikada_pki::RENEWAL_CHECK_INTERVAL;
use ikada_relay::{CertificateState, CertificateStatus};
use sd_notify::NotifyState;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// A warning is repeated at this interval.
const REMINDER: Duration = Duration::from_secs(600);
const STALE: &str = "the configuration is stale: the proxy has started from its last good one, \
                     which the control plane has not confirmed";

/// What is wrong with the proxy.
#[derive(Clone, Copy, Default, PartialEq)]
struct Warnings {
    is_stale: bool,
    /// It is overdue or has expired.
    certificate: Option<CertificateStatus>,
}

fn describe(certificate: CertificateStatus) -> String {
    match certificate.expires {
        Some(end) if certificate.state == CertificateState::Overdue => format!(
            "the certificate is overdue for renewal and expires at {end}: check the control plane \
             and the mesh's CA"
        ),
        _ => "the certificate has expired: new mTLS connections fail until the control plane \
              renews it"
            .to_owned(),
    }
}

impl Warnings {
    fn of(driver: &RelayDriver) -> Warnings {
        let certificate = driver.check_certificate();
        Warnings {
            is_stale: driver.is_stale(),
            certificate: certificate.filter(|it| it.state != CertificateState::Valid),
        }
    }

    fn status(self) -> String {
        let mut lines = Vec::from_iter(self.certificate.map(describe));
        if self.is_stale {
            lines.push(STALE.to_owned());
        }
        lines.join("; ")
    }

    /// Logs what differs from the `known` warnings.
    fn log_since(self, known: Warnings) {
        if self.is_stale && !known.is_stale {
            tracing::warn!("{STALE}");
        } else if known.is_stale && !self.is_stale {
            tracing::info!("the control plane has confirmed the configuration");
        }

        if self.certificate != known.certificate {
            match self.certificate {
                Some(it) if it.state == CertificateState::Expired => {
                    tracing::error!("{}", describe(it));
                }
                Some(it) => tracing::warn!("{}", describe(it)),
                None => tracing::info!("the certificate was replaced"),
            }
        }
    }
}

/// Runs until dropped.
pub async fn report_warnings(driver: Arc<RelayDriver>) {
    // The previous Envoy may have left a status.
    notify(NotifyState::Status(""));

    let mut known = Warnings::default();
    let mut logged = Instant::now();
    loop {
        let warnings = Warnings::of(&driver);
        if warnings != known {
            warnings.log_since(known);
            notify(NotifyState::Status(&warnings.status()));
            known = warnings;
            logged = Instant::now();
        } else if logged.elapsed() >= REMINDER {
            warnings.log_since(Warnings::default());
            logged = Instant::now();
        }

        // Timers do not follow the wall clock, so the certificate is compared with it regularly.
        let staleness_changes = driver.until(|| driver.is_stale() != warnings.is_stale);
        let _ = timeout(RENEWAL_CHECK_INTERVAL, staleness_changes).await;
    }
}
