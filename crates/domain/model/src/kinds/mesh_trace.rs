//! MeshTrace.

use super::KindSpec;
use crate::{
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, IntOrString, SingleSpec},
        otel::{self, Collector, ENDPOINT_DEPRECATED},
        target_ref::{self, TopLevel},
    },
    schema::{Describe, Schema},
    url::{self, RequestUri},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A MeshTrace makes proxies report traces of HTTP requests.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Conf {
    /// Where the spans go. Envoy supports one backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(1))]
    pub backends: Option<Vec<Backend>>,
    /// The percentages of requests that are traced. Each defaults to 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sampling: Option<Sampling>,
    /// Additional tags for each span.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<Tag>>,
}

/// `backends[]`; the object of its type is set in every valid spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct Backend {
    /// The type of backend. The field of the same name configures it.
    #[serde(rename = "type")]
    pub backend_type: BackendType,
    /// Sends spans with Zipkin's protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zipkin: Option<Zipkin>,
    /// Sends spans to a Datadog agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datadog: Option<Datadog>,
    /// Sends spans to an OpenTelemetry collector.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(at("endpoint", otel::stored_when_empty))]
    pub open_telemetry: Option<Collector>,
}

/// Kinds of backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum BackendType {
    Zipkin,
    Datadog,
    OpenTelemetry,
}

/// `zipkin`; the schema writes the defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct Zipkin {
    /// The URL that receives the spans.
    pub url: String,
    /// Generates trace IDs of 128 bits instead of 64.
    #[serde(
        default,
        rename = "traceId128bit",
        skip_serializing_if = "Option::is_none"
    )]
    #[schema(or(false))]
    pub trace_id_128bit: Option<bool>,
    /// The encoding of spans.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(or("httpJson"))]
    pub api_version: Option<ZipkinVersion>,
    /// Makes the client and the server of a request share one span.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(or(true))]
    pub shared_span_context: Option<bool>,
}

/// Encodings of spans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs)]
pub enum ZipkinVersion {
    HttpJson,
    HttpProto,
}

/// `datadog`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct Datadog {
    /// The agent, as `http://host:port`.
    pub url: String,
    /// Reports a separate service name for each direction and destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(or(false))]
    pub split_service: Option<bool>,
}

/// `sampling`, in percent; absent = 100.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Sampling {
    /// The upper limit for all requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overall: Option<IntOrString>,
    /// The percentage of requests whose client asks for a trace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<IntOrString>,
    /// The percentage of other requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub random: Option<IntOrString>,
}

/// `tags[]`; one of the sources is set in every valid spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Tag {
    /// The name of the tag.
    pub name: String,
    /// A fixed value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub literal: Option<String>,
    /// Takes the value from a request header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<HeaderTag>,
}

/// `header` of a tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct HeaderTag {
    /// The name of the header.
    pub name: String,
    /// The value for requests without the header. Without it, they have no tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<String>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(common::single::<Conf>);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings,
    ..KindSpec::spec(Kind::MeshTrace, || &SCHEMA)
};

const TOP: TopLevel<'_> = TopLevel {
    gateway_tags: false,
    ..TopLevel::USUAL
};

const EMPTY: &str = "must not be empty";
const UNDEFINED: &str = "must be defined";

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(SingleSpec {
        target_ref,
        default: conf,
    }) = common::read::<SingleSpec<Conf>>(spec, out)
    else {
        return;
    };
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
    for (name, percent) in [
        ("client", sampling.client),
        ("random", sampling.random),
        ("overall", sampling.overall),
    ] {
        let at = root.field("sampling").field(name);
        match percent.map(|p| p.as_f64()) {
            Some(None) => out.add(at, "string is not a number"),
            Some(Some(p)) if !(0.0..=100.0).contains(&p) => {
                out.add(at, "must be between 0 and 100")
            }
            _ => {}
        }
    }
}

fn validate_backend(backend: &Backend, at: &Path, out: &mut Violations) {
    match backend.backend_type {
        BackendType::Zipkin => {
            let at = at.field("zipkin");
            let Some(zipkin) = &backend.zipkin else {
                return out.add(&at, UNDEFINED);
            };
            if zipkin.url.is_empty() {
                out.add(at.field("url"), EMPTY);
            } else if !url::is_collector(&zipkin.url) {
                out.add(at.field("url"), "must be a valid url");
            }
        }
        BackendType::Datadog => {
            let at = at.field("datadog");
            let Some(datadog) = &backend.datadog else {
                return out.add(&at, UNDEFINED);
            };
            validate_agent(&datadog.url, &at.field("url"), out);
        }
        BackendType::OpenTelemetry => {
            let at = at.field("openTelemetry");
            let Some(collector) = &backend.open_telemetry else {
                return out.add(&at, UNDEFINED);
            };
            collector.validate(&at, out);
        }
    }
}

/// The URL of Datadog's agent: scheme, host and port, and nothing else.
fn validate_agent(url: &str, at: &Path, out: &mut Violations) {
    let Some(uri) = RequestUri::parse(url) else {
        return out.add(at, "must be a valid url");
    };
    if !uri.scheme.eq_ignore_ascii_case("http") {
        out.add(at, "scheme must be http");
    }
    if uri.port.is_empty() {
        out.add(at, "port must be defined");
    } else {
        common::port(uri.port.parse().unwrap_or(0), at, out);
    }
    let others = [
        ("opaque", !uri.opaque.is_empty()),
        ("user", uri.user.is_some()),
        ("path", !uri.path.is_empty()),
        ("query", !uri.query.is_empty()),
    ];
    for (name, _) in others.iter().filter(|(_, given)| *given) {
        out.add(at, format!("{name} must not be defined"));
    }
}

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<SingleSpec<Conf>>(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    let mut collectors = spec
        .default
        .backends
        .iter()
        .flatten()
        .filter_map(|b| b.open_telemetry.as_ref());
    let endpoint = collectors
        .any(|c| c.endpoint().is_some())
        .then(|| ENDPOINT_DEPRECATED.to_owned());
    endpoint
        .into_iter()
        .chain(target_ref::top_level_warning(spec.target_ref.as_ref()))
        .collect()
}
