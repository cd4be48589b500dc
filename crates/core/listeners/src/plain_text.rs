//! Makes Envoy report the callers that reach an inbound with mTLS in plain text.
//!
//! A chain for plain text logs each call at its end, and sends a [`crate::StreamReport`] while it
//! is open. A rejected connection reaches no filter, so the listener logs it. Neither logs a
//! connection with mTLS.
//!
//! A call to an inbound's port at another address of the machine takes the passthrough listener,
//! which closes it if the inbound is strict. So the chains of that listener log too.

use crate::{
    fields::pack,
    listener::Role,
    reports::{self, file_log},
};
use envoy_types::pb::{
    envoy::{
        config::accesslog::v3::{
            AccessLogFilter, ExtensionFilter, OrFilter, ResponseFlagFilter,
            access_log_filter::FilterSpecifier, extension_filter::ConfigType,
        },
        extensions::access_loggers::filters::cel::v3::ExpressionFilter,
    },
    google::protobuf::Duration,
};
use ikada_message::message;
use prost::Message;
use serde::Deserialize;
use std::net::SocketAddr;

/// A proxy with this feature reports those callers, and keeps the connections of the addresses that
/// a changed inbound still admits.
pub const FEATURE: &str = "feature-report-plain-text";
/// The listener's log needs it.
pub const EXTENSION: &str = "envoy.access_loggers.extension_filters.cel";

/// The listener's log skips the chains whose names end with this.
pub(crate) const CHAIN_SUFFIX: &str = "_plain";
const FLAGS: (&str, &str) = ("flags", "%RESPONSE_FLAGS%");
/// The response flag of a connection that no chain has matched.
const NO_CHAIN_FLAG: &str = "NR";
/// That of a connection whose cluster has no endpoints.
const NO_ENDPOINT_FLAG: &str = "UH";
/// BoringSSL fails with one of these if a client speaks no TLS, or has no certificate.
const OUTSIDER_ERRORS: [&str; 4] = [
    "WRONG_VERSION_NUMBER",
    "HTTP_REQUEST",
    "HTTPS_PROXY_REQUEST",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE",
];
/// A client that is silent for this long waits for a server that speaks first. A health check that
/// only connects has closed by then.
const SILENCE_MILLIS: u64 = 1000;
/// Such a client is closed after this long. By default, a proxy gives up its handshake after 5 s.
const HANDSHAKE_SECONDS: i64 = 15;

/// One line of JSON about something without mTLS that has ended.
#[derive(Debug, Deserialize)]
pub struct PlainTextEnd {
    pub ended: EndedKind,
    pub peer: SocketAddr,
    /// The address before any redirection.
    pub dialled: SocketAddr,
    pub age_millis: Option<u64>,
    flags: Option<String>,
    failure: Option<String>,
    /// It is `None` until a ClientHello has arrived.
    cipher: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EndedKind {
    /// An HTTP request or a TCP connection on a chain for plain text.
    Call,
    /// A connection that has reached no such chain, and has completed no mTLS handshake.
    Attempt,
    /// A connection on the inbound passthrough listener.
    Passthrough,
}

impl PlainTextEnd {
    /// Whether Envoy has turned away a caller without mTLS. It is false for the attempt of a check
    /// that only connects, and for the failed handshake of a proxy.
    pub fn is_rejected_caller(&self) -> bool {
        match self.ended {
            EndedKind::Call => false,
            EndedKind::Passthrough => self.has_flag(NO_ENDPOINT_FLAG),
            EndedKind::Attempt => self.has_flag(NO_CHAIN_FLAG) || self.is_outsiders_handshake(),
        }
    }

    fn has_flag(&self, flag: &str) -> bool {
        let flags = self.flags.as_deref().unwrap_or_default();
        flags.split(',').any(|it| it == flag)
    }

    fn is_outsiders_handshake(&self) -> bool {
        let failure = self.failure.as_deref().unwrap_or_default();
        let has_waited = self.cipher.is_none() && self.age_millis >= Some(SILENCE_MILLIS);

        OUTSIDER_ERRORS.iter().any(|error| failure.contains(error)) || has_waited
    }
}

/// Encodes the time that a client has for its handshake.
pub(crate) fn handshake_timeout() -> Vec<u8> {
    let timeout = message!(Duration {
        seconds: HANDSHAKE_SECONDS,
    });
    timeout.encode_to_vec()
}

/// Encodes the `AccessLog` of a chain for plain text.
pub(crate) fn call_log(file: &str, role: Role) -> Vec<u8> {
    let kind = match role.is_passthrough() {
        true => "passthrough",
        false => "call",
    };
    let entries = [
        ("ended", kind),
        FLAGS,
        reports::PEER,
        reports::DIALLED,
        reports::AGE,
    ];
    let filter = reports::periodic_filter(true);
    file_log("ikada.report_plain_calls", &filter, file, &entries)
}

/// Encodes the `AccessLog` of a listener.
pub(crate) fn attempt_log(file: &str) -> Vec<u8> {
    let entries = [
        ("ended", "attempt"),
        reports::PEER,
        reports::DIALLED,
        reports::AGE,
        reports::CIPHER,
        FLAGS,
        ("failure", "%DOWNSTREAM_TRANSPORT_FAILURE_REASON%"),
    ];
    let filter = attempt_filter().encode_to_vec();
    file_log("ikada.report_attempts", &filter, file, &entries)
}

/// A connection that ends while an inspector waits has neither a chain nor the flag.
fn attempt_filter() -> AccessLogFilter {
    let has_no_chain = FilterSpecifier::ResponseFlagFilter(message!(ResponseFlagFilter {
        flags: vec![NO_CHAIN_FLAG.to_owned()],
    }));

    let expression = format!(
        "!connection.mtls && xds.filter_chain_name != '' && \
         !xds.filter_chain_name.endsWith('{CHAIN_SUFFIX}')"
    );
    let config = pack(&message!(ExpressionFilter { expression }));
    let lacks_handshake = FilterSpecifier::ExtensionFilter(message!(ExtensionFilter {
        name: EXTENSION.to_owned(),
        config_type: Some(ConfigType::TypedConfig(config)),
    }));

    let filter = |specifier| {
        message!(AccessLogFilter {
            filter_specifier: Some(specifier),
        })
    };
    let filters = vec![filter(has_no_chain), filter(lacks_handshake)];
    filter(FilterSpecifier::OrFilter(message!(OrFilter { filters })))
}
