//! Counts the failed requests to a collector, and logs when it starts or stops failing.

use ikada_otlp_client::{Client, Deadline, Destination, Options, Signal};
use ikada_pki::tls::SYSTEM_CA_PATHS;
use prometheus_client::metrics::counter::Counter;
use std::{
    fmt::Display,
    fs::File,
    path::PathBuf,
    time::{Duration, Instant},
};

/// The shortest time between two warnings about one signal.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// An unanswered request is sent again, because a span that arrives twice has the same id both
/// times.
const OPTIONS: Options = Options {
    user_agent: concat!("ikada-cp/", env!("CARGO_PKG_VERSION")),
    route: ikada_otlp_client::Route::Outside,
    retries_unanswered: true,
    open_file: |path| File::open(path),
};

/// The collector's address for the log, without credentials.
pub(crate) fn describe(destination: &Destination) -> String {
    format!(
        "{} ({})",
        destination.url.origin().ascii_serialization(),
        if destination.is_grpc {
            "grpc"
        } else {
            "http/protobuf"
        }
    )
}

/// The collector of one signal.
pub(crate) struct Collector {
    client: Client,
    health: Health,
}

struct Health {
    signal: &'static str,
    address: String,
    failures: Counter,
    warned_at: Option<Instant>,
    /// The last line in the log is a warning.
    is_failing: bool,
}

impl Collector {
    pub fn new(signal: Signal, mut destination: Destination, failures: Counter) -> Collector {
        destination.ca_file = destination.ca_file.or_else(|| {
            SYSTEM_CA_PATHS
                .iter()
                .map(PathBuf::from)
                .find(|path| File::open(path).is_ok())
        });
        let health = Health {
            signal: signal.name(),
            address: describe(&destination),
            failures,
            warned_at: None,
            is_failing: false,
        };
        tracing::info!(collector = %health.address, "exporting {} with OTLP", health.signal);
        Collector {
            client: Client::new(signal, destination, OPTIONS),
            health,
        }
    }

    /// Sends an encoded request. It returns the number of items that the collector has rejected, or
    /// `None` if the whole request is lost. The log never quotes the collector's text, which could
    /// repeat a credential.
    pub async fn send(&mut self, message: Vec<u8>, deadline: Deadline) -> Option<u64> {
        let Collector { client, health } = self;
        let sent = client
            .send(message.into(), deadline, |failure| {
                health.request_failed(&failure.error)
            })
            .await;
        let rejected = sent
            .inspect_err(|error| health.warn(error))
            .ok()?
            .map_or(0, |partial| partial.rejected);
        if rejected > 0 {
            health.request_failed(&format_args!("the collector rejected {rejected} items"));
        } else if std::mem::take(&mut health.is_failing) {
            tracing::info!(
                collector = %health.address,
                "OTLP export of {} works again",
                health.signal
            );
        }
        Some(rejected)
    }
}

impl Health {
    fn request_failed(&mut self, error: &dyn Display) {
        self.failures.inc();
        self.warn(error);
    }

    fn warn(&mut self, error: &dyn Display) {
        if self
            .warned_at
            .is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            self.warned_at = Some(Instant::now());
            self.is_failing = true;
            tracing::warn!(
                collector = %self.address,
                error = error.to_string(),
                "OTLP export of {} failed",
                self.signal
            );
        }
    }
}
