//! What a sidecar is asked to send. The API and the sidecar both validate it.

use ikada_api_types::explain::CallPath;
use ikada_first_use::listed::is_call;
use serde::{Deserialize, Serialize};
use std::{net::SocketAddr, time::Duration};

/// This is longer than the default timeout of a request, so that the call shows that timeout.
pub const DEFAULT_SECONDS: u64 = 20;
const MAX_SECONDS: u64 = 30;
/// The longest that a sidecar works on an order, including its reads of Envoy's counters.
pub const MAX_DURATION: Duration = Duration::from_secs(MAX_SECONDS + 10);
const MAX_HEADERS: usize = 32;
/// The most bytes of the path and the headers together.
const MAX_BYTES: usize = 16 << 10;

const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
/// Proxies take orders or the client's identity from the headers that begin so.
const RESERVED_PREFIXES: [&str; 4] = ["x-envoy-", "x-kuma-", "x-forwarded-", "proxy-"];
/// These announce a body, change the connection, or steer Envoy.
const RESERVED_HEADERS: [&str; 12] = [
    "connection",
    "content-length",
    "expect",
    "forwarded",
    "grpc-timeout",
    "http2-settings",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-client-trace-id",
];

/// One call for a sidecar to make.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Order {
    /// The name of the service.
    pub service: String,
    /// The destination as the prediction describes it. A global does not know the virtual IPs of a
    /// zone, so the zone finds the listener again by this.
    pub destination: String,
    /// The address of an outbound listener. The sidecar rejects any other address.
    pub listener: SocketAddr,
    /// The clusters whose counters the sidecar reports.
    pub clusters: Vec<String>,
    /// The listener passes TCP on to an inbound that speaks HTTP, so a request is sent.
    #[serde(default)]
    pub is_server_http: bool,
    /// The method, for HTTP.
    pub method: String,
    /// The path and query.
    pub path: String,
    /// The names and values of the headers.
    pub headers: Vec<(String, String)>,
    /// How long the sidecar waits for the answer.
    pub seconds: u64,
}

/// Why an order is not carried out.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum InvalidOrder {
    #[error("the method must be one of {}", METHODS.join(", "))]
    Method,
    #[error("the path must begin with a slash, and be percent-encoded ASCII without a fragment")]
    Path,
    #[error("the header {0:?} has a character that a header cannot have")]
    Header(String),
    #[error("the header {0:?} steers Envoy or the connection, so it cannot be sent")]
    ReservedHeader(String),
    #[error("a request may have {MAX_HEADERS} headers, and {MAX_BYTES} bytes with its path")]
    TooLarge,
    #[error("the timeout must be from 1 to {MAX_SECONDS} seconds")]
    Timeout,
}

fn check_header(name: &str, value: &str) -> Result<(), InvalidOrder> {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_text = |byte: u8| byte.is_ascii_graphic() || byte == b' ';
    if name.is_empty() || !name.bytes().all(is_token) || !value.bytes().all(is_text) {
        return Err(InvalidOrder::Header(name.to_owned()));
    }
    // Many servers read an underscore as a hyphen.
    let plain = name.to_ascii_lowercase().replace('_', "-");
    let has_prefix = |prefix: &&str| plain.starts_with(prefix);
    if RESERVED_HEADERS.contains(&plain.as_str()) || RESERVED_PREFIXES.iter().any(has_prefix) {
        return Err(InvalidOrder::ReservedHeader(name.to_owned()));
    }
    Ok(())
}

impl Order {
    /// Makes it the order for a predicted call through this listener.
    pub fn set_call(&mut self, listener: SocketAddr, call: &CallPath) {
        self.listener = listener;
        self.destination.clone_from(&call.destination);

        let backends = call.backends.iter();
        let names = backends.flat_map(|it| std::iter::once(&it.cluster).chain(&it.statistics));
        self.clusters = names.cloned().collect();

        // A call ends with a path or a status only if a proxy has read it as HTTP.
        let mut ends = call.permissions.iter().map(|decision| &decision.end);
        self.is_server_http = self.clusters.iter().any(|name| is_call(name))
            && ends.any(|end| end.path.is_some() || end.status.is_some());
    }

    /// Checks all but the listener, which only the sidecar's Envoy can confirm.
    ///
    /// # Errors
    /// The first part that may not be sent.
    pub fn validate(&self) -> Result<(), InvalidOrder> {
        let sizes = self
            .headers
            .iter()
            .map(|(name, value)| name.len() + value.len());
        if self.headers.len() > MAX_HEADERS || sizes.sum::<usize>() + self.path.len() > MAX_BYTES {
            return Err(InvalidOrder::TooLarge);
        }
        if !METHODS.contains(&self.method.as_str()) {
            return Err(InvalidOrder::Method);
        }
        let is_of_path = |byte: u8| byte.is_ascii_graphic() && !b"#<>`\"".contains(&byte);
        if !self.path.starts_with('/') || !self.path.bytes().all(is_of_path) {
            return Err(InvalidOrder::Path);
        }
        if !(1..=MAX_SECONDS).contains(&self.seconds) {
            return Err(InvalidOrder::Timeout);
        }
        self.headers
            .iter()
            .try_for_each(|(name, value)| check_header(name, value))
    }
}

/// The error of a sidecar that is already making a call.
pub const SIDECAR_BUSY: &str = "another call is in progress; try again";
/// The error of a zone that has too many orders of its global.
pub const ZONE_BUSY: &str = "too many calls are in progress in this zone; try again";

/// Whether an order was rejected only because of other orders. KDS carries an error as a text, and
/// peers of other releases send these texts too, so they must not change.
pub fn is_busy(error: &str) -> bool {
    error.contains(SIDECAR_BUSY) || error.contains(ZONE_BUSY)
}
