//! MeshAccessLog.

mod rules;

use super::KindSpec;
use crate::{
    kind::Kind,
    policy::{common, otel},
    schema::{Describe, Property, Schema},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A MeshAccessLog makes proxies log requests and connections.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Conf {
    /// Where the entries go. An empty list turns off the logs of less specific policies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backends: Option<Vec<Backend>>,
}

/// `backends[]`; the object of its type is set in every valid spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct Backend {
    /// The type of backend. The field of the same name configures it.
    #[serde(rename = "type")]
    pub backend_type: BackendType,
    /// Sends entries over a TCP connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<Tcp>,
    /// Writes entries to a file on the proxy's machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<File>,
    /// Sends entries to an OpenTelemetry collector.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_telemetry: Option<OpenTelemetry>,
}

/// Kinds of backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum BackendType {
    Tcp,
    File,
    OpenTelemetry,
}

/// `tcp`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Tcp {
    /// The server, as `host:port`.
    #[schema(at_least(1))]
    pub address: String,
    /// The format of an entry. The default depends on the protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<Format>,
}

/// `file`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct File {
    /// The absolute path of the file.
    #[schema(at_least(1))]
    pub path: String,
    /// The format of an entry. The default depends on the protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<Format>,
}

/// Form of an entry. Texts may hold placeholders of Envoy (`%START_TIME%`) and of Kuma
/// (`%KUMA_MESH%`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct Format {
    /// Whether an entry is plain text or JSON.
    #[serde(rename = "type")]
    pub format_type: FormatType,
    /// The line to write. It may contain placeholders such as `%START_TIME%` and `%KUMA_MESH%`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plain: Option<String>,
    /// The fields of the JSON object to write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub json: Option<Vec<KeyValue>>,
    /// Omits placeholders that have no value, instead of writing `-`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(or(false))]
    pub omit_empty_values: Option<bool>,
}

/// Forms of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum FormatType {
    Plain,
    Json,
}

/// A field of an object, or an attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct KeyValue {
    /// The name of the field.
    pub key: String,
    /// The value, which may contain placeholders.
    pub value: String,
}

/// `openTelemetry`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct OpenTelemetry {
    /// Where it is.
    #[serde(flatten)]
    pub collector: otel::Collector,
    /// The attributes of each entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attributes: Option<Vec<KeyValue>>,
    /// The body of each entry, as text or as an OTLP `AnyValue`. It may contain placeholders.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(omit_empty)]
    pub body: Option<Value>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    ["to.default", "from.default", "rules.default"]
        .into_iter()
        .fold(common::lists::<Conf, Conf>(), |spec, conf| {
            spec.at(conf, Property::required)
        })
});

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    warnings: rules::warnings,
    ..KindSpec::spec(Kind::MeshAccessLog, || &SCHEMA)
};
