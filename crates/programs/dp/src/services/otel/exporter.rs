//! Sends one signal to one collector, and logs what is delayed or lost.

use bytes::Bytes;
use ikada_dp_common::{input, logging::ThrottledWarning};
use ikada_otlp_client::{Client, Deadline, Destination, Failure, Options, Route, Signal};
use std::{fmt::Display, path::PathBuf};
use tokio::time::Instant;

/// An unanswered request is not sent again, because an access log entry that arrives twice counts
/// twice.
const OPTIONS: Options = Options {
    user_agent: ikada_dp_common::USER_AGENT,
    route: Route::Direct,
    retries_unanswered: false,
    open_file: input::open,
};

pub struct Exporter {
    client: Client,
    /// The collector's address in the log.
    address: String,
    delayed: ThrottledWarning,
    dropped: ThrottledWarning,
    partly_rejected: ThrottledWarning,
}

/// Appends the collector's own text, if there is one.
fn with_detail(summary: impl Display, detail: &str) -> String {
    if detail.is_empty() {
        summary.to_string()
    } else {
        format!("{summary}: {detail}")
    }
}

impl Exporter {
    pub fn new(signal: Signal, to: Destination) -> Exporter {
        let address = to.socket.as_ref().map_or_else(
            || to.url.authority().to_owned(),
            |socket| socket.display().to_string(),
        );
        let [delayed, dropped, partly_rejected] = <[ThrottledWarning; 3]>::default();
        Exporter {
            client: Client::new(signal, to, OPTIONS),
            address,
            delayed,
            dropped,
            partly_rejected,
        }
    }

    /// Sends to a socket of Envoy, which forwards to the collector.
    pub fn through_envoy(signal: Signal, socket: PathBuf) -> Exporter {
        let url = "http://localhost".parse().expect("the URL is valid");
        Exporter::new(
            signal,
            Destination {
                socket: Some(socket),
                is_grpc: true,
                ..Destination::new(url)
            },
        )
    }

    pub fn signal(&self) -> Signal {
        self.client.signal()
    }

    /// Sends a message, with retries until `retry_until`.
    pub async fn send(&self, message: Bytes, retry_until: Instant) {
        let signal = self.signal().name();
        let address = &self.address;
        let on_failure = |Failure {
                              error,
                              is_retryable,
                              ..
                          }: &Failure| {
            if *is_retryable {
                self.delayed.log(format_args!(
                    "{signal} cannot be sent to the collector at {address} now: {}",
                    with_detail(error, error.detail())
                ));
            }
        };
        match self
            .client
            .send(
                message,
                Deadline {
                    retry_until,
                    abort_at: None,
                },
                on_failure,
            )
            .await
        {
            Ok(None) => {}
            Ok(Some(partial)) => {
                let report = with_detail(
                    format_args!("{} items were rejected", partial.rejected),
                    &partial.detail,
                );
                self.partly_rejected.log(format_args!(
                    "the collector at {address} reports a partial success for {signal}: {report}"
                ));
            }
            Err(error) => {
                self.dropped.log(format_args!(
                    "{signal} for the collector at {address} are dropped: {}",
                    with_detail(&error, error.detail())
                ));
            }
        }
    }
}
