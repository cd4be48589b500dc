//! MeshAccessLog.

mod rules;

use super::KindSpec;
use crate::{
    kind::Kind,
    policy::{common, matches, otel, target_ref},
    schema::{Schema, anything, boolean, choice, field, list, object, required, text},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// Conf of a MeshAccessLog: `to[].default`, `from[].default`, `rules[].default`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Conf {
    /// Where logs go; set in every valid spec. An empty list turns off what weaker policies say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backends: Option<Vec<Backend>>,
}

/// `backends[]`; the object of its type is set in every valid spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Backend {
    /// Which of the objects below counts.
    #[serde(rename = "type")]
    pub backend_type: BackendType,
    /// A TCP connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<Tcp>,
    /// A file on the machine of the proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<File>,
    /// An OpenTelemetry collector.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_telemetry: Option<OpenTelemetry>,
}

/// Kinds of backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum BackendType {
    Tcp,
    File,
    OpenTelemetry,
}

/// `tcp`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tcp {
    /// `host:port`
    pub address: String,
    /// Absent = one that fits the protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<Format>,
}

/// `file`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// Absolute path.
    pub path: String,
    /// Absent = one that fits the protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<Format>,
}

/// Form of an entry. Texts may hold placeholders of Envoy (`%START_TIME%`) and of Kuma (`%KUMA_MESH%`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Format {
    /// Which of the fields below counts.
    #[serde(rename = "type")]
    pub format_type: FormatType,
    /// A line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plain: Option<String>,
    /// Fields of an object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub json: Option<Vec<KeyValue>>,
    /// Placeholders without a value are left out instead of written as `-`; the schema writes the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omit_empty_values: Option<bool>,
}

/// Forms of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum FormatType {
    Plain,
    Json,
}

/// A field of an object, or an attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// Its name.
    pub key: String,
    /// Its value.
    pub value: String,
}

/// `openTelemetry`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OpenTelemetry {
    /// Where it is.
    #[serde(flatten)]
    pub collector: otel::Collector,
    /// Attributes of the entries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attributes: Option<Vec<KeyValue>>,
    /// Their body: a text, or an `AnyValue` of OTLP. Placeholders may be anywhere in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<Value>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let pairs = || list(object(vec![required("key", text()), required("value", text())]));
    let format = || {
        object(vec![
            required("type", choice(&[FormatType::Plain, FormatType::Json])),
            field("plain", text()),
            field("json", pairs()),
            field("omitEmptyValues", boolean().or(false)),
        ])
    };
    let conf = || {
        let mut open_telemetry = otel::fields();
        open_telemetry.extend([field("attributes", pairs()), field("body", anything()).omit_empty()]);
        let backend = object(vec![
            required("type", choice(&[BackendType::Tcp, BackendType::File, BackendType::OpenTelemetry])),
            field("tcp", object(vec![required("address", text().at_least(1)), field("format", format())])),
            field("file", object(vec![required("path", text().at_least(1)), field("format", format())])),
            field("openTelemetry", object(open_telemetry)),
        ]);
        // Unlike that of most kinds, the conf has to be there.
        required("default", object(vec![field("backends", list(backend))]))
    };
    let items = || list(object(vec![required("targetRef", target_ref::schema()), conf()]));
    object(vec![
        common::target_ref_field(),
        field("to", items()),
        field("from", items()),
        field("rules", list(object(vec![field("matches", matches::schema()), conf()]))),
    ])
});

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec { validate: rules::validate, warnings: rules::warnings, ..KindSpec::spec(Kind::MeshAccessLog, || &SCHEMA) };
