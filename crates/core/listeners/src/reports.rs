//! Makes Envoy report each TCP connection and HTTP stream that stays open, so that `ikada-dp` can
//! close those of a denied client.
//!
//! A report is a periodic access log entry. It repeats, so a lost one only delays the end.

use crate::fields::{Fields, pack_as, put};
use bytes::Bytes;
use envoy_types::pb::{
    envoy::{
        config::accesslog::v3::{
            AccessLogFilter, LogTypeFilter, access_log_filter::FilterSpecifier,
        },
        data::accesslog::v3::AccessLogType,
        extensions::access_loggers::file::v3::FileAccessLog,
    },
    google::protobuf::{self, Struct, Value, value::Kind},
};
use ikada_message::message;
use prost::Message;
use serde::Deserialize;
use std::{net::SocketAddr, time::Duration};

/// A stream is first reported at this age, and then at this interval.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A report cuts a path to this length. By default, Envoy accepts none that is so long.
const MAX_PATH_BYTES: usize = 64 << 10;
const MAX_METHOD_BYTES: usize = 64;

// These are fields of `AccessLog`.
const NAME: u32 = 1;
const FILTER: u32 = 2;
const TYPED_CONFIG: u32 = 4;
// These are `AccessLogFilter.and_filter`, and its only field.
const AND_FILTER: u32 = 6;
const AND_FILTERS: u32 = 1;
// These are fields of `FileAccessLog`, and `SubstitutionFormatString.json_format`.
const PATH: u32 = 1;
const LOG_FORMAT: u32 = 5;
const JSON_FORMAT: u32 = 2;
/// This is the first field of the access log options of both filters.
const FLUSH_INTERVAL: u32 = 1;

// These are entries of several logs.
pub(crate) const PEER: (&str, &str) = ("peer", "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%");
pub(crate) const DIALLED: (&str, &str) = ("dialled", "%DOWNSTREAM_LOCAL_ADDRESS%");
pub(crate) const AGE: (&str, &str) = ("age_millis", "%DURATION%");
pub(crate) const CIPHER: (&str, &str) = ("cipher", "%DOWNSTREAM_TLS_CIPHER%");

/// One line of JSON.
#[derive(Debug, Deserialize)]
pub struct StreamReport {
    /// The key of the chain's [`crate::Permissions`]. On a chain for plain text it is that of the
    /// [`crate::SourceRanges`], and empty if the connection cannot be closed.
    pub chain: String,
    /// The name of the chain, if that is for plain text.
    pub plain_chain: Option<String>,
    pub peer: SocketAddr,
    /// The socket's own address, which a firewall may have changed from the one that was dialled.
    pub local: SocketAddr,
    /// The ends of the connection to the application. That may be a Unix socket.
    upstream_peer: Option<String>,
    upstream_local: Option<String>,
    /// The address before any redirection. It is there if the client may be one without mTLS.
    pub dialled: Option<SocketAddr>,
    pub age_millis: Option<u64>,
    cipher: Option<String>,
    #[serde(flatten)]
    pub call: Call,
}

impl StreamReport {
    /// Whether Envoy has connected the stream to the application.
    pub fn has_upstream(&self) -> bool {
        self.upstream_local.is_some()
    }

    /// Whether the client of a chain for mTLS has not begun a handshake, because it waits for a
    /// server that speaks first.
    pub fn is_silent(&self) -> bool {
        let has_begun = self.cipher.is_some() || self.has_upstream();
        self.dialled.is_some() && self.plain_chain.is_none() && !has_begun
    }

    /// The application's address and Envoy's own, if they are connected by TCP.
    pub fn upstream(&self) -> Option<[SocketAddr; 2]> {
        let parse = |address: &Option<String>| address.as_ref()?.parse().ok();
        Some([parse(&self.upstream_peer)?, parse(&self.upstream_local)?])
    }
}

/// What permissions can ask about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
pub struct Call {
    /// The URIs in the client's certificate, with commas between them. It is `None` before the
    /// handshake.
    pub names: Option<String>,
    pub sni: Option<String>,
    pub method: Option<String>,
    pub path: Option<String>,
}

impl Call {
    /// It is false for a TCP connection, and until Envoy has all headers.
    pub fn is_request(&self) -> bool {
        self.method.is_some() || self.path.is_some()
    }

    /// It is `None` if the report may have cut it.
    pub(crate) fn whole_method(&self) -> Option<&str> {
        let method = self.method.as_deref();
        method.filter(|it| it.len() < MAX_METHOD_BYTES)
    }

    /// The path without a query. It is `None` if the report may have cut it, or escaped a byte.
    pub(crate) fn whole_path(&self) -> Option<&str> {
        let path = self.path.as_deref();
        path.filter(|it| it.len() < MAX_PATH_BYTES && it.is_ascii())
    }
}

/// Where a filter has its access logs.
pub struct LogFields {
    logs: u32,
    options: u32,
    deprecated_options: [u32; 2],
    is_http: bool,
}

pub const OF_MANAGER: LogFields = LogFields {
    logs: 13,
    options: 56,
    deprecated_options: [54, 55],
    is_http: true,
};

pub const OF_TCP_PROXY: LogFields = LogFields {
    logs: 5,
    options: 17,
    deprecated_options: [15, 16],
    is_http: false,
};

impl LogFields {
    /// It is false if a patch has chosen when the filter logs.
    pub fn can_report(&self, config: &Fields) -> bool {
        !config.has_any(&[self.options]) && !config.has_any(&self.deprecated_options)
    }

    /// Returns the filter's configuration with these logs. Its others get no periodic entries.
    pub fn add_logs(&self, config: &Bytes, logs: &[Vec<u8>]) -> Option<Vec<u8>> {
        let fields = Fields::parse(config)?;
        let mut config = fields.without(&[self.logs]);
        for log in fields.all(self.logs) {
            put(&mut config, self.logs, without_periodic_entries(log)?);
        }
        for log in logs {
            put(&mut config, self.logs, log);
        }

        let interval = message!(protobuf::Duration {
            seconds: REPORT_INTERVAL.as_secs().cast_signed(),
            nanos: 0,
        });
        let mut options = Vec::new();
        put(&mut options, FLUSH_INTERVAL, interval.encode_to_vec());
        put(&mut config, self.options, options);
        Some(config)
    }

    /// Encodes the `AccessLog` for the permissions of a chain.
    pub fn report_log(&self, chain: &str, file: &str, reports_silence: bool) -> Vec<u8> {
        let path = format!("%PATH(NQ:PATH):{MAX_PATH_BYTES}%");
        let method = format!("%REQ(:METHOD):{MAX_METHOD_BYTES}%");
        let mut entries = connection_entries(chain);
        entries.extend([
            ("names", "%DOWNSTREAM_PEER_URI_SAN%"),
            ("sni", "%REQUESTED_SERVER_NAME%"),
        ]);
        if self.is_http {
            entries.extend([("method", &*method), ("path", &*path)]);
        }
        if reports_silence {
            entries.extend([DIALLED, CIPHER]);
        }
        let filter = periodic_filter(false);
        file_log("ikada.report_streams", &filter, file, &entries)
    }
}

/// Encodes the `AccessLog` for the open streams of a chain for plain text.
pub(crate) fn plain_report_log(sources_key: &str, name: &str, file: &str) -> Vec<u8> {
    let mut entries = connection_entries(sources_key);
    // Envoy would take a percent sign in a patched chain's name for an operator.
    let name = name.replace('%', "%%");
    entries.extend([("plain_chain", &*name), DIALLED, AGE]);

    let filter = periodic_filter(false);
    file_log("ikada.report_plain_streams", &filter, file, &entries)
}

fn connection_entries(chain: &str) -> Vec<(&str, &str)> {
    vec![
        ("chain", chain),
        PEER,
        ("local", "%DOWNSTREAM_DIRECT_LOCAL_ADDRESS%"),
        ("upstream_peer", "%UPSTREAM_REMOTE_ADDRESS%"),
        ("upstream_local", "%UPSTREAM_LOCAL_ADDRESS%"),
    ]
}

/// Encodes an `AccessLog` that writes lines of JSON with these keys and formats.
pub(crate) fn file_log(name: &str, filter: &[u8], file: &str, entries: &[(&str, &str)]) -> Vec<u8> {
    // A map with several entries would be encoded in a random order.
    let mut json = Vec::new();
    for &(key, text) in entries {
        let kind = Some(Kind::StringValue(text.to_owned()));
        let fields = [(key.to_owned(), message!(Value { kind }))].into();
        json.extend(message!(Struct { fields }).encode_to_vec());
    }
    let mut format = Vec::new();
    put(&mut format, JSON_FORMAT, json);
    let mut logger = Vec::new();
    put(&mut logger, PATH, file);
    put(&mut logger, LOG_FORMAT, format);

    let mut log = Vec::new();
    put(&mut log, NAME, name);
    put(&mut log, FILTER, filter);
    let logger = pack_as::<FileAccessLog>(logger);
    put(&mut log, TYPED_CONFIG, logger.encode_to_vec());
    log
}

pub(crate) fn periodic_filter(exclude: bool) -> Vec<u8> {
    let types = [
        AccessLogType::TcpPeriodic,
        AccessLogType::DownstreamPeriodic,
    ];
    let types = types.map(i32::from).into();
    let filter = FilterSpecifier::LogTypeFilter(message!(LogTypeFilter { types, exclude }));
    message!(AccessLogFilter {
        filter_specifier: Some(filter),
    })
    .encode_to_vec()
}

fn without_periodic_entries(log: &Bytes) -> Option<Vec<u8>> {
    let fields = Fields::parse(log)?;
    let mut filter = periodic_filter(true);
    if fields.has_any(&[FILTER]) {
        let own = Vec::from_iter(fields.all(FILTER).flatten().copied());
        let mut both = Vec::new();
        put(&mut both, AND_FILTERS, std::mem::take(&mut filter));
        put(&mut both, AND_FILTERS, own);
        put(&mut filter, AND_FILTER, both);
    }

    let mut log = fields.without(&[FILTER]);
    put(&mut log, FILTER, filter);
    Some(log)
}
