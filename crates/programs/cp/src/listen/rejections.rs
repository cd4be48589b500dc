//! Remembers the clients that have rejected a listener's certificate. A server can learn in no
//! other way that nobody trusts it.

use ikada_metrics::Metrics;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio_rustls::rustls::{
    self,
    AlertDescription::{
        BadCertificate, CertificateExpired, CertificateUnknown, DecryptError, UnknownCA,
        UnsupportedCertificate,
    },
};

const WINDOW: Duration = Duration::from_secs(60);
const MAX_KEPT: usize = 32;

/// The latest rejections.
pub struct Rejections {
    latest: Mutex<VecDeque<(Instant, IpAddr)>>,
    metrics: Arc<Metrics>,
}

impl Rejections {
    pub fn new(metrics: Arc<Metrics>) -> Arc<Rejections> {
        Arc::new(Rejections {
            latest: Mutex::default(),
            metrics,
        })
    }

    /// Records a failed handshake if the client's alert blames the certificate. `DecryptError` is
    /// the alert for a CA of the same name with another key.
    pub(super) fn record(&self, client: IpAddr, error: &io::Error) {
        let Some(rustls::Error::AlertReceived(alert)) = error
            .get_ref()
            .and_then(|error| error.downcast_ref::<rustls::Error>())
        else {
            return;
        };
        if matches!(
            alert,
            UnknownCA
                | BadCertificate
                | CertificateUnknown
                | CertificateExpired
                | UnsupportedCertificate
                | DecryptError
        ) {
            self.metrics.health.certificate_rejections.inc();
            let mut latest = self.latest.lock();
            latest.truncate(MAX_KEPT - 1);
            latest.push_front((Instant::now(), client));
        }
    }

    /// The clients of the last minute, once for each attempt.
    pub fn recent(&self) -> Vec<IpAddr> {
        self.latest
            .lock()
            .iter()
            .filter(|(at, _)| at.elapsed() < WINDOW)
            .map(|(_, client)| *client)
            .collect()
    }
}
