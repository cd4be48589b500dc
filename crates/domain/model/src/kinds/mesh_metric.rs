//! MeshMetric.

use super::KindSpec;
use crate::{
    checks::regular_expression,
    duration::GoDuration,
    go_regex,
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, SingleSpec},
        otel::{self, Collector, ENDPOINT_DEPRECATED},
        target_ref::{self, TopLevel},
    },
    schema::{Describe, Schema},
    url::is_host_port,
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// Bytes that the regular expressions of `include` and `exclude` may take together once a sidecar
/// has compiled them.
pub const MAX_PATTERN_MEMORY: usize = 32 << 20;
/// Applications that a sidecar scrapes.
pub const MAX_APPLICATIONS: usize = 256;
/// OpenTelemetry collectors that a sidecar sends to.
pub const MAX_COLLECTORS: usize = 16;

/// A MeshMetric exposes or exports the metrics of proxies and their applications.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Conf {
    /// Which of Envoy's metrics are reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sidecar: Option<Sidecar>,
    /// The applications whose metrics are added.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub applications: Option<Vec<Application>>,
    /// Where the metrics go.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backends: Option<Vec<Backend>>,
}

/// `sidecar`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Sidecar {
    /// The selection of metrics. The default is the profile `Basic`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub profiles: Option<Profiles>,
    /// Includes metrics that have never changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub include_unused: Option<bool>,
}

/// The regular expressions of a MeshMetric exceed [`MAX_PATTERN_MEMORY`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the regular expressions together need more than {} MiB in each sidecar; use fewer or \
     simpler ones, or Prefix, Exact and Contains",
    MAX_PATTERN_MEMORY >> 20
)]
pub struct PatternsTooLarge;

/// `sidecar.profiles`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Profiles {
    /// The predefined sets of metrics. Those of several policies are combined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub append_profiles: Option<Vec<Profile>>,
    /// The metrics to remove from those sets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exclude: Option<Vec<Selector>>,
    /// The metrics to add, even if they are excluded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub include: Option<Vec<Selector>>,
}

impl Profiles {
    /// Checks [`MAX_PATTERN_MEMORY`] without compiling anything.
    pub fn check_pattern_memory(&self) -> Result<(), PatternsTooLarge> {
        // A stored pattern that is not in Go's syntax is charged as if it consisted of Unicode
        // classes.
        const PER_UNKNOWN_BYTE: usize = 4 << 10;
        let size = |pattern: &str| {
            go_regex::translate_with_size(pattern).map_or(
                pattern.len().saturating_mul(PER_UNKNOWN_BYTE),
                |(_, size)| size,
            )
        };
        let mut patterns = self
            .exclude
            .iter()
            .chain(&self.include)
            .flatten()
            .filter(|selector| selector.selector_type == SelectorType::Regex);
        match patterns.try_fold(MAX_PATTERN_MEMORY, |left, selector| {
            left.checked_sub(size(&selector.pattern))
        }) {
            Some(_) => Ok(()),
            None => Err(PatternsTooLarge),
        }
    }
}

/// `sidecar.profiles.appendProfiles[]`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Profile {
    /// The name of the set.
    pub name: ProfileName,
}

/// Sets of metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum ProfileName {
    All,
    Basic,
    None,
}

/// Metrics by their name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Selector {
    /// How metric names are compared.
    #[serde(rename = "type")]
    pub selector_type: SelectorType,
    /// A name, a part of one, or a regular expression.
    #[serde(rename = "match")]
    pub pattern: String,
}

/// How names of metrics are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum SelectorType {
    Prefix,
    Regex,
    Exact,
    Contains,
}

/// `applications[]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Application {
    /// The name that labels the application's metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The path of its metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(or("/metrics"))]
    pub path: Option<String>,
    /// Its address. The default is that of the proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Its port.
    pub port: u32,
}

/// `backends[]`; the object of its type is set in every valid spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct Backend {
    /// The type of backend. The field of the same name configures it.
    #[serde(rename = "type")]
    pub backend_type: BackendType,
    /// Opens a listener that Prometheus scrapes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prometheus: Option<Prometheus>,
    /// Sends metrics to an OpenTelemetry collector.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(at("endpoint", otel::stored_when_empty))]
    pub open_telemetry: Option<OpenTelemetry>,
}

/// Kinds of backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum BackendType {
    Prometheus,
    OpenTelemetry,
}

/// `prometheus`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct Prometheus {
    /// Only the Prometheus server with this client name discovers the listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The port of the listener.
    #[schema(or(5670))]
    pub port: u32,
    /// The path of the metrics.
    #[schema(or("/metrics"))]
    pub path: String,
    /// The listener's TLS. The default is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
}

/// `prometheus.tls`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Tls {
    /// Which certificate the listener presents.
    #[schema(or("Disabled"))]
    pub mode: TlsMode,
}

/// Whose certificate a listener has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum TlsMode {
    /// None: it speaks no TLS.
    Disabled,
    /// One from files beside the proxy.
    ProvidedTLS,
    /// That of the proxy in its mesh.
    ActiveMTLSBackend,
}

/// `openTelemetry`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct OpenTelemetry {
    /// Where it is.
    #[serde(flatten)]
    pub collector: Collector,
    /// How often metrics are sent. The default is one minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refresh_interval: Option<GoDuration>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(common::single::<Conf>);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings,
    ..KindSpec::spec(Kind::MeshMetric, || &SCHEMA)
};

/// Some paths have a segment too many: clients know them so.
fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(SingleSpec {
        target_ref,
        default: conf,
    }) = common::read::<SingleSpec<Conf>>(spec, out)
    else {
        return;
    };
    target_ref::validate_top(ctx, target_ref.as_ref(), &TopLevel::USUAL, false, out);
    let root = Path::of("spec.default");
    let profiles = conf.sidecar.and_then(|s| s.profiles).unwrap_or_default();
    if let Err(reason) = profiles.check_pattern_memory() {
        out.add(root.field("sidecar.profiles"), reason);
    }
    if conf
        .applications
        .as_ref()
        .is_some_and(|all| all.len() > MAX_APPLICATIONS)
    {
        out.add(
            root.field("applications"),
            format!("must have at most {MAX_APPLICATIONS} items"),
        );
    }
    if conf
        .backends
        .iter()
        .flatten()
        .filter(|backend| backend.backend_type == BackendType::OpenTelemetry)
        .count()
        > MAX_COLLECTORS
    {
        out.add(
            root.field("backends"),
            format!("must have at most {MAX_COLLECTORS} items of type OpenTelemetry"),
        );
    }
    for (name, selectors) in [("exclude", profiles.exclude), ("include", profiles.include)] {
        for (i, selector) in selectors.iter().flatten().enumerate() {
            if selector.selector_type == SelectorType::Regex
                && regular_expression(&selector.pattern).is_err()
            {
                out.add(
                    root.field("sidecar.profiles")
                        .field(name)
                        .index(i)
                        .field("match"),
                    "invalid regex",
                );
            }
        }
    }
    for (i, application) in conf.applications.iter().flatten().enumerate() {
        common::port(
            application.port,
            &root.field("applications.application").index(i),
            out,
        );
    }
    for (i, backend) in conf.backends.iter().flatten().enumerate() {
        validate_backend(backend, &root.field("backends.backend").index(i), out);
    }
}

fn validate_backend(backend: &Backend, at: &Path, out: &mut Violations) {
    const UNDEFINED: &str = "must be defined";
    match backend.backend_type {
        BackendType::Prometheus => match &backend.prometheus {
            None => out.add(at.field("prometheus"), UNDEFINED),
            Some(prometheus) => common::port(prometheus.port, &at.field("port"), out),
        },
        BackendType::OpenTelemetry => {
            let at = at.field("openTelemetry");
            let Some(OpenTelemetry { collector, .. }) = &backend.open_telemetry else {
                return out.add(&at, UNDEFINED);
            };
            collector.validate(&at, out);
            // Other kinds take a host alone.
            if collector.backend_ref.is_none()
                && collector
                    .endpoint()
                    .is_some_and(|e| !otel::is_url(e) && !is_host_port(e))
            {
                out.add(at.field("endpoint"), "must be in host:port format");
            }
        }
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
        .filter_map(|b| Some(&b.open_telemetry.as_ref()?.collector));
    let endpoint = collectors
        .any(|c| c.endpoint().is_some())
        .then(|| ENDPOINT_DEPRECATED.to_owned());
    endpoint
        .into_iter()
        .chain(target_ref::top_level_warning(spec.target_ref.as_ref()))
        .collect()
}

#[cfg(test)]
mod tests {
    use crate::{Kind, Labels, decode};
    use serde_json::{Value, json};

    fn violations(conf: Value) -> String {
        let written = json!({"default": conf});
        let spec = decode::default_spec(Kind::MeshMetric, &written);
        decode::validate(Kind::MeshMetric, "default", "m", &Labels::new(), &spec)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn totals_that_a_sidecar_cannot_hold_are_rejected() {
        let patterns = |count: usize| vec![json!({"type": "Regex", "match": "[a-z]{1000}"}); count];
        assert_eq!(
            violations(json!({"sidecar": {"profiles": {"include": patterns(30)}}})),
            ""
        );
        let both = violations(
            json!({"sidecar": {"profiles": {"include": patterns(200), "exclude": patterns(200)}}}),
        );
        assert!(
            both.starts_with("spec.default.sidecar.profiles: the regular expressions together"),
            "{both}"
        );
        assert!(
            violations(json!({"applications": vec![json!({"port": 80}); 257]}))
                .contains("at most 256")
        );
        let collector =
            json!({"type": "OpenTelemetry", "openTelemetry": {"endpoint": "collector:4317"}});
        assert!(violations(json!({"backends": vec![collector; 17]})).contains("at most 16"));
    }
}
