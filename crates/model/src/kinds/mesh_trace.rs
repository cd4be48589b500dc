//! MeshTrace.

use super::KindSpec;
use crate::{
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, IntOrString, SingleSpec},
        otel::{self, Collector, ENDPOINT_DEPRECATED},
        target_ref::{self, TargetRefKind as K, TopLevel},
    },
    schema::{Schema, boolean, choice, field, int_or_text, list, object, required, text},
    url::{self, RequestUri},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// Conf of a MeshTrace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Conf {
    /// Where traces go: one at most, as Envoy has it. Set in every valid spec.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backends: Option<Vec<Backend>>,
    /// Which requests are traced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sampling: Option<Sampling>,
    /// Tags of spans beside those that all have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<Tag>>,
}

/// `backends[]`; the object of its type is set in every valid spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Backend {
    /// Which of the objects below counts.
    #[serde(rename = "type")]
    pub backend_type: BackendType,
    /// Zipkin, or what speaks its protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zipkin: Option<Zipkin>,
    /// The agent of Datadog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datadog: Option<Datadog>,
    /// An OpenTelemetry collector.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_telemetry: Option<Collector>,
}

/// Kinds of backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum BackendType {
    Zipkin,
    Datadog,
    OpenTelemetry,
}

/// `zipkin`; the schema writes the defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Zipkin {
    /// Where spans are posted.
    pub url: String,
    /// Ids of traces have 128 bits instead of 64.
    #[serde(default, rename = "traceId128bit", skip_serializing_if = "Option::is_none")]
    pub trace_id_128bit: Option<bool>,
    /// How spans are encoded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_version: Option<ZipkinVersion>,
    /// Client and server of a request write one span.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_span_context: Option<bool>,
}

/// Encodings of spans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs)]
pub enum ZipkinVersion {
    HttpJson,
    HttpProto,
}

/// `datadog`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Datadog {
    /// `http://host:port`
    pub url: String,
    /// A service has a name for each direction and destination; the schema writes the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split_service: Option<bool>,
}

/// `sampling`, in percent; absent = 100.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sampling {
    /// Bound of all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overall: Option<IntOrString>,
    /// Requests whose client asks for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<IntOrString>,
    /// Other requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub random: Option<IntOrString>,
}

/// `tags[]`; one of the sources is set in every valid spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tag {
    /// Its name.
    pub name: String,
    /// A fixed value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub literal: Option<String>,
    /// The value of a header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<HeaderTag>,
}

/// `header` of a tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderTag {
    /// Header.
    pub name: String,
    /// For requests without it; absent = they do not have the tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<String>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let zipkin = object(vec![
        required("url", text()),
        field("traceId128bit", boolean().or(false)),
        field("apiVersion", choice(&[ZipkinVersion::HttpJson, ZipkinVersion::HttpProto]).or("httpJson")),
        field("sharedSpanContext", boolean().or(true)),
    ]);
    let backend = object(vec![
        required("type", choice(&[BackendType::Zipkin, BackendType::Datadog, BackendType::OpenTelemetry])),
        field("zipkin", zipkin),
        field("datadog", object(vec![required("url", text()), field("splitService", boolean().or(false))])),
        field("openTelemetry", object(otel::fields_with_endpoint())),
    ]);
    let tag = object(vec![
        required("name", text()),
        field("literal", text()),
        field("header", object(vec![required("name", text()), field("default", text())])),
    ]);
    common::single(object(vec![
        field("backends", list(backend).at_most(1)),
        field("sampling", object(vec![field("overall", int_or_text()), field("client", int_or_text()), field("random", int_or_text())])),
        field("tags", list(tag)),
    ]))
});

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec { validate, warnings, ..KindSpec::spec(Kind::MeshTrace, || &SCHEMA) };

const TOP: TopLevel<'_> = TopLevel {
    always: &[K::Mesh, K::MeshSubset, K::MeshService, K::MeshServiceSubset, K::Dataplane],
    system: &[K::MeshGateway],
    gateway_tags: false,
};

const EMPTY: &str = "must not be empty";
const UNDEFINED: &str = "must be defined";

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(SingleSpec { target_ref, default: conf }) = common::read::<SingleSpec<Conf>>(spec, out) else { return };
    target_ref::validate_top(ctx, target_ref.as_ref(), &TOP, false, out);
    let root = Path::of("spec.default");
    let backends = root.field("backends");
    match conf.backends.as_deref() {
        None => out.add(&backends, UNDEFINED),
        Some([]) => {}
        Some([backend]) => validate_backend(backend, &backends.index(0), out),
        Some(_) => out.add(&backends, "must have zero or one backend defined"),
    }
    for (i, tag) in conf.tags.iter().flatten().enumerate() {
        let at = root.field("tags").index(i);
        if tag.name.is_empty() {
            out.add(at.field("name"), EMPTY);
        }
        if tag.header.is_some() == tag.literal.is_some() {
            out.add(&at, "tag must have only one type defined: header, literal");
        }
    }
    let sampling = conf.sampling.unwrap_or_default();
    for (name, percent) in [("client", sampling.client), ("random", sampling.random), ("overall", sampling.overall)] {
        let at = root.field("sampling").field(name);
        match percent.map(|p| p.as_f64()) {
            Some(None) => out.add(at, "string is not a number"),
            Some(Some(p)) if !(0.0..=100.0).contains(&p) => out.add(at, "must be between 0 and 100"),
            _ => {}
        }
    }
}

fn validate_backend(backend: &Backend, at: &Path, out: &mut Violations) {
    match backend.backend_type {
        BackendType::Zipkin => {
            let at = at.field("zipkin");
            let Some(zipkin) = &backend.zipkin else { return out.add(&at, UNDEFINED) };
            if zipkin.url.is_empty() {
                out.add(at.field("url"), EMPTY);
            } else if !url::is_collector(&zipkin.url) {
                out.add(at.field("url"), "must be a valid url");
            }
        }
        BackendType::Datadog => {
            let at = at.field("datadog");
            let Some(datadog) = &backend.datadog else { return out.add(&at, UNDEFINED) };
            validate_agent(&datadog.url, &at.field("url"), out);
        }
        BackendType::OpenTelemetry => {
            let at = at.field("openTelemetry");
            let Some(collector) = &backend.open_telemetry else { return out.add(&at, UNDEFINED) };
            collector.validate(&at, out);
        }
    }
}

/// The URL of Datadog's agent: scheme, host and port, and nothing else.
fn validate_agent(url: &str, at: &Path, out: &mut Violations) {
    let Some(uri) = RequestUri::parse(url) else { return out.add(at, "must be a valid url") };
    if !uri.scheme.eq_ignore_ascii_case("http") {
        out.add(at, "scheme must be http");
    }
    if uri.port.is_empty() {
        out.add(at, "port must be defined");
    } else {
        common::port(uri.port.parse().unwrap_or(0), at, out);
    }
    let others = [("opaque", !uri.opaque.is_empty()), ("user", uri.user.is_some()), ("path", !uri.path.is_empty()), ("query", !uri.query.is_empty())];
    for (name, _) in others.iter().filter(|(_, given)| *given) {
        out.add(at, format!("{name} must not be defined"));
    }
}

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<SingleSpec<Conf>>(spec, &mut Violations::new()) else { return Vec::new() };
    let mut collectors = spec.default.backends.iter().flatten().filter_map(|b| b.open_telemetry.as_ref());
    let endpoint = collectors.any(|c| c.endpoint().is_some()).then(|| ENDPOINT_DEPRECATED.to_owned());
    endpoint.into_iter().chain(target_ref::top_level_warning(spec.target_ref.as_ref())).collect()
}
