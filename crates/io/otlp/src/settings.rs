//! Reads OpenTelemetry's standard environment variables.
//!
//! Other programs on the machine share these variables, so an invalid value is a warning and never
//! stops the control plane. A warning does not quote the value, because headers and URLs can hold
//! credentials.

use http::{HeaderMap, HeaderName, HeaderValue};
use ikada_otlp_client::{Destination, Signal};
use ikada_trace::Sampler;
use reqwest::Url;
use std::{collections::BTreeMap, ops::RangeInclusive, path::PathBuf, time::Duration};

const DAY_MS: u64 = 86_400_000;

/// The settings of the control plane that turn the exports on.
#[derive(Clone, Copy, Debug, Default)]
pub struct Switches<'a> {
    /// `tracing.openTelemetry.enabled`.
    pub traces: bool,
    /// `tracing.openTelemetry.endpoint`, a gRPC address without TLS. It also turns traces on.
    pub trace_endpoint: Option<&'a str>,
    /// `metrics.openTelemetry.enabled`. Metrics also need an endpoint in the environment.
    pub metrics: bool,
}

/// What is exported.
#[derive(Default)]
pub struct Settings {
    /// `None` if traces are off.
    pub traces: Option<TraceSettings>,
    /// `None` if metrics are off.
    pub metrics: Option<MetricSettings>,
    /// `OTEL_RESOURCE_ATTRIBUTES`, followed by `OTEL_SERVICE_NAME`.
    pub attributes: Vec<(String, String)>,
    /// The problems to log.
    pub warnings: Vec<String>,
}

/// The export of spans.
pub struct TraceSettings {
    /// The collector.
    pub destination: Destination,
    /// Which requests are traced.
    pub sampler: Sampler,
    /// The most spans that wait for the exporter.
    pub queue: usize,
    pub(crate) batch: usize,
    /// How long the first span of a batch waits for more.
    pub(crate) delay: Duration,
    /// How long a batch is retried.
    pub(crate) deadline: Duration,
}

/// The export of metrics.
pub struct MetricSettings {
    /// The collector.
    pub destination: Destination,
    pub(crate) interval: Duration,
    pub(crate) deadline: Duration,
}

/// The signal's name in variables.
fn upper_case(signal: Signal) -> String {
    signal.name().to_ascii_uppercase()
}

struct Reader<'a> {
    variables: &'a BTreeMap<String, String>,
    warnings: Vec<String>,
}

impl<'a> Reader<'a> {
    /// An empty variable counts as unset.
    fn get(&self, name: &str) -> Option<&'a str> {
        self.variables
            .get(name)
            .map(|value| value.trim())
            .filter(|value| !value.is_empty())
    }

    fn is_true(&self, name: &str) -> bool {
        self.get(name)
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    fn warn(&mut self, name: &str, problem: &str) {
        let warning = format!("{name} {problem}");
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// The name of the signal's own variable if that is set, and otherwise of the one for all
    /// signals.
    fn name(&self, signal: Signal, option: &str) -> String {
        let own = format!("OTEL_EXPORTER_OTLP_{}_{option}", upper_case(signal));
        if self.get(&own).is_some() {
            own
        } else {
            format!("OTEL_EXPORTER_OTLP_{option}")
        }
    }

    fn number(&mut self, name: &str, default: u64, range: RangeInclusive<u64>) -> u64 {
        let Some(text) = self.get(name) else {
            return default;
        };
        text.parse()
            .ok()
            .filter(|number| range.contains(number))
            .unwrap_or_else(|| {
                self.warn(
                    name,
                    &format!(
                        "must be a number from {} to {}; using {default}",
                        range.start(),
                        range.end()
                    ),
                );
                default
            })
    }

    fn millis(&mut self, name: &str, default: u64, least: u64) -> Duration {
        Duration::from_millis(self.number(name, default, least..=DAY_MS))
    }

    /// Returns the value in lower case. The first of `allowed` is the default.
    fn choice(&mut self, name: &str, allowed: &[&'static str]) -> &'static str {
        let Some(text) = self.get(name) else {
            return allowed[0];
        };
        allowed
            .iter()
            .copied()
            .find(|value| value.eq_ignore_ascii_case(text))
            .unwrap_or_else(|| {
                self.warn(
                    name,
                    &format!(
                        "must be one of {}; using {}",
                        allowed.join(", "),
                        allowed[0]
                    ),
                );
                allowed[0]
            })
    }

    /// Reads `key=value,key=value` with percent-encoded values.
    fn pairs(&mut self, name: &str) -> Vec<(String, String)> {
        let pair = |item: &str| {
            let (key, value) = item
                .split_once('=')
                .filter(|(key, _)| !key.trim().is_empty())?;
            Some((
                key.trim().to_owned(),
                percent_encoding::percent_decode_str(value.trim())
                    .decode_utf8()
                    .ok()?
                    .into_owned(),
            ))
        };
        let items: Vec<_> = self
            .get(name)
            .unwrap_or_default()
            .split(',')
            .filter(|item| !item.trim().is_empty())
            .map(pair)
            .collect();
        if items.contains(&None) {
            self.warn(name, "has an item that is not key=value; it is left out");
        }
        items.into_iter().flatten().collect()
    }

    fn headers(&mut self, name: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (key, value) in self.pairs(name) {
            match (HeaderName::try_from(key), HeaderValue::try_from(value)) {
                (Ok(key), Ok(mut value)) => {
                    value.set_sensitive(true);
                    headers.try_insert(key, value).ok();
                }
                _ => self.warn(name, "has an invalid header; it is left out"),
            }
        }
        headers
    }

    fn uses_otlp(&mut self, signal: Signal) -> bool {
        let name = format!("OTEL_{}_EXPORTER", upper_case(signal));
        let exporters = self.get(&name).unwrap_or("otlp").to_ascii_lowercase();
        if !["otlp", "none"].contains(&exporters.as_str()) {
            self.warn(
                &name,
                "names an exporter other than otlp, which is the only one that is supported",
            );
        }
        exporters
            .split(',')
            .any(|exporter| exporter.trim() == "otlp")
    }

    /// An invalid endpoint turns the signal off, so that its headers are never sent to the default
    /// address instead.
    fn url(&mut self, signal: Signal, is_grpc: bool, setting: Option<&str>) -> Option<Url> {
        let variable = self.name(signal, "ENDPOINT");
        let default = if is_grpc {
            "http://localhost:4317"
        } else {
            "http://localhost:4318"
        };
        let text = setting.or(self.get(&variable)).unwrap_or(default);
        let scheme = if setting.is_some() || self.is_true(&self.name(signal, "INSECURE")) {
            "http"
        } else {
            "https"
        };
        let parsed = Url::parse(&if text.contains("://") {
            text.to_owned()
        } else {
            format!("{scheme}://{text}")
        });
        let Some(mut url) = parsed
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"))
        else {
            let problem = format!(
                "must be HOST:PORT or an http or https URL; {} are not exported",
                signal.name()
            );
            self.warn(
                if setting.is_some() {
                    "tracing.openTelemetry.endpoint"
                } else {
                    &variable
                },
                &problem,
            );
            return None;
        };
        if !is_grpc && !variable.contains(&upper_case(signal)) {
            url.set_path(&format!(
                "{}/v1/{}",
                url.path().trim_end_matches('/'),
                signal.name()
            ));
        }
        Some(url)
    }

    fn destination(&mut self, signal: Signal, setting: Option<&str>) -> Option<Destination> {
        if !self.uses_otlp(signal) {
            return None;
        }
        let [
            protocol,
            headers,
            compression,
            timeout,
            ca,
            certificate,
            key,
        ] = [
            "PROTOCOL",
            "HEADERS",
            "COMPRESSION",
            "TIMEOUT",
            "CERTIFICATE",
            "CLIENT_CERTIFICATE",
            "CLIENT_KEY",
        ]
        .map(|option| self.name(signal, option));
        // A collector's HTTP port takes protobuf as well as JSON.
        let is_grpc = setting.is_some()
            || self.choice(&protocol, &["grpc", "http/protobuf", "http/json"]) == "grpc";
        let [ca_file, certificate_file, key_file] =
            [&ca, &certificate, &key].map(|name| self.get(name).map(PathBuf::from));
        if certificate_file.is_some() != key_file.is_some() {
            self.warn(
                &certificate,
                &format!("and {key} must both be set; no client certificate is used"),
            );
        }
        let (client_certificate, client_key) = certificate_file.zip(key_file).unzip();
        Some(Destination {
            url: self.url(signal, is_grpc, setting)?,
            socket: None,
            is_grpc,
            headers: self.headers(&headers),
            is_gzip: self.choice(&compression, &["none", "gzip"]) == "gzip",
            timeout: self.millis(&timeout, 10_000, 1),
            ca_file,
            client_certificate,
            client_key,
        })
    }

    fn sampler(&mut self) -> Sampler {
        const NAMES: [&str; 6] = [
            "parentbased_always_on",
            "parentbased_always_off",
            "parentbased_traceidratio",
            "always_on",
            "always_off",
            "traceidratio",
        ];
        let name = self.choice("OTEL_TRACES_SAMPLER", &NAMES);
        let ratio = match name.trim_start_matches("parentbased_") {
            "always_on" => 1.0,
            "always_off" => 0.0,
            _ => {
                let ratio = self
                    .get("OTEL_TRACES_SAMPLER_ARG")
                    .unwrap_or("1")
                    .parse::<f64>()
                    .ok();
                ratio
                    .filter(|ratio| (0.0..=1.0).contains(ratio))
                    .unwrap_or_else(|| {
                        self.warn(
                            "OTEL_TRACES_SAMPLER_ARG",
                            "must be a number from 0 to 1; using 1",
                        );
                        1.0
                    })
            }
        };
        Sampler {
            ratio,
            is_parent_based: name.starts_with("parentbased_"),
        }
    }

    fn traces(&mut self, setting: Option<&str>) -> Option<TraceSettings> {
        let destination = self.destination(Signal::Traces, setting)?;
        let queue = self.number("OTEL_BSP_MAX_QUEUE_SIZE", 2048, 1..=1_000_000) as usize;
        Some(TraceSettings {
            destination,
            sampler: self.sampler(),
            queue,
            batch: queue
                .min(self.number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512, 1..=1_000_000) as usize),
            delay: self.millis("OTEL_BSP_SCHEDULE_DELAY", 5000, 0),
            deadline: self.millis("OTEL_BSP_EXPORT_TIMEOUT", 30_000, 1),
        })
    }

    fn metrics(&mut self) -> Option<MetricSettings> {
        self.get(&self.name(Signal::Metrics, "ENDPOINT"))?;
        Some(MetricSettings {
            destination: self.destination(Signal::Metrics, None)?,
            interval: self.millis("OTEL_METRIC_EXPORT_INTERVAL", 60_000, 100),
            deadline: self.millis("OTEL_METRIC_EXPORT_TIMEOUT", 30_000, 1),
        })
    }
}

impl Settings {
    /// Reads the `OTEL_` variables. Those of a signal that is off are not checked.
    pub fn read(switches: Switches<'_>, variables: &BTreeMap<String, String>) -> Settings {
        let mut reader = Reader {
            variables,
            warnings: Vec::new(),
        };
        if reader.is_true("OTEL_SDK_DISABLED") {
            return Settings::default();
        }
        let traces = if switches.traces || switches.trace_endpoint.is_some() {
            reader.traces(switches.trace_endpoint)
        } else {
            None
        };
        let metrics = if switches.metrics {
            reader.metrics()
        } else {
            None
        };
        let mut attributes = if traces.is_some() || metrics.is_some() {
            reader.pairs("OTEL_RESOURCE_ATTRIBUTES")
        } else {
            Vec::new()
        };
        attributes.extend(
            reader
                .get("OTEL_SERVICE_NAME")
                .map(|name| ("service.name".to_owned(), name.to_owned())),
        );
        Settings {
            traces,
            metrics,
            attributes,
            warnings: reader.warnings,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::collector::describe;
    use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};

    const BOTH: Switches<'static> = Switches {
        traces: true,
        trace_endpoint: None,
        metrics: true,
    };

    /// `~` in a name stands for `OTEL_EXPORTER_OTLP_`.
    fn read_with(switches: Switches<'_>, variables: &[(&str, &str)]) -> Settings {
        Settings::read(
            switches,
            &variables
                .iter()
                .map(|(name, value)| {
                    (
                        name.replace('~', "OTEL_EXPORTER_OTLP_"),
                        (*value).to_owned(),
                    )
                })
                .collect(),
        )
    }

    pub(crate) fn read(variables: &[(&str, &str)]) -> Settings {
        read_with(BOTH, variables)
    }

    #[test]
    fn traces_need_their_setting_and_metrics_need_an_endpoint() {
        let is_on = |settings: Settings| (settings.traces.is_some(), settings.metrics.is_some());
        let defaults = Switches {
            traces: false,
            ..BOTH
        };
        let endpoint = ("~ENDPOINT", "http://collector:4317");
        assert_eq!(is_on(read_with(defaults, &[])), (false, false));
        assert_eq!(is_on(read_with(defaults, &[endpoint])), (false, true));
        assert_eq!(
            is_on(read_with(Switches::default(), &[endpoint])),
            (false, false)
        );
        assert_eq!(is_on(read(&[])), (true, false));
        assert_eq!(
            is_on(read(&[endpoint, ("OTEL_SDK_DISABLED", "TRUE")])),
            (false, false)
        );
        assert_eq!(
            is_on(read(&[endpoint, ("OTEL_METRICS_EXPORTER", "none")])),
            (true, false)
        );
        assert_eq!(
            is_on(read(&[endpoint, ("~TRACES_ENDPOINT", "unix:///run/otel")])),
            (false, true)
        );
        let kuma = read_with(
            Switches {
                trace_endpoint: Some("old:4317"),
                ..defaults
            },
            &[endpoint, ("~PROTOCOL", "http/protobuf")],
        );
        assert_eq!(
            describe(&kuma.traces.unwrap().destination),
            "http://old:4317 (grpc)"
        );
    }

    #[test]
    fn urls_follow_the_rules_of_the_protocol() {
        let url = |variables: &[(&str, &str)]| {
            read(variables).traces.unwrap().destination.url.to_string()
        };
        let http = ("~PROTOCOL", "http/protobuf");
        assert_eq!(url(&[]), "http://localhost:4317/");
        assert_eq!(url(&[("~ENDPOINT", "c:1")]), "https://c:1/");
        assert_eq!(
            url(&[("~ENDPOINT", "[::1]:1"), ("~INSECURE", "true")]),
            "http://[::1]:1/"
        );
        assert_eq!(url(&[http]), "http://localhost:4318/v1/traces");
        assert_eq!(
            url(&[http, ("~ENDPOINT", "https://c/otlp/")]),
            "https://c/otlp/v1/traces"
        );
        assert_eq!(
            url(&[
                http,
                ("~ENDPOINT", "https://c"),
                ("~TRACES_ENDPOINT", "https://t/in")
            ]),
            "https://t/in"
        );
    }

    #[test]
    fn the_sampler_and_the_headers_are_read() {
        let variables = [
            ("OTEL_TRACES_SAMPLER", "traceidratio"),
            ("OTEL_TRACES_SAMPLER_ARG", "0.1"),
            ("~HEADERS", "Authorization=Basic%20a=,bad, x=1"),
        ];
        let Settings {
            traces, warnings, ..
        } = read(&variables);
        let TraceSettings {
            sampler,
            destination,
            ..
        } = traces.unwrap();
        assert_eq!(
            sampler,
            Sampler {
                ratio: 0.1,
                is_parent_based: false
            }
        );
        assert_eq!(
            (
                destination.headers.len(),
                destination.headers["authorization"].to_str().unwrap()
            ),
            (2, "Basic a=")
        );
        assert_eq!(
            warnings,
            ["OTEL_EXPORTER_OTLP_HEADERS has an item that is not key=value; it is left out"]
        );
    }

    #[test]
    fn no_value_causes_a_panic_or_appears_in_a_log_line() {
        let names = "~ENDPOINT ~METRICS_ENDPOINT ~HEADERS ~PROTOCOL ~TIMEOUT ~COMPRESSION \
                     ~CLIENT_KEY OTEL_TRACES_EXPORTER OTEL_TRACES_SAMPLER OTEL_TRACES_SAMPLER_ARG \
                     OTEL_BSP_MAX_QUEUE_SIZE OTEL_BSP_SCHEDULE_DELAY OTEL_METRIC_EXPORT_INTERVAL \
                     OTEL_RESOURCE_ATTRIBUTES";
        let names: Vec<&str> = names.split(' ').collect();
        let values = [
            "",
            "0",
            "-1",
            "NaN",
            "18446744073709551615",
            "traceidratio",
            "= s3cret",
            "a b=s3cret",
            "a=s3cret%0A",
            "a=%ff",
            "s3cret://",
        ];
        let values = [
            &values[..],
            &[
                "http://u:s3cret@c:1/s3cret?k=s3cret",
                "http://u:s3cret@",
                "https://c:s3cret",
            ],
        ]
        .concat();
        let mut random = StdRng::seed_from_u64(ikada_testkit::seed());
        for _ in 0..1000 {
            let variables: Vec<_> = (0..5)
                .map(|_| {
                    (
                        *names.choose(&mut random).unwrap(),
                        *values.choose(&mut random).unwrap(),
                    )
                })
                .collect();
            let Settings {
                traces, warnings, ..
            } = read(&variables);
            assert!(!warnings.concat().contains("s3cret"), "{warnings:?}");
            if let Some(traces) = traces {
                assert!(
                    traces.batch > 0 && (0.0..=1.0).contains(&traces.sampler.ratio),
                    "{variables:?}"
                );
                assert!(
                    !describe(&traces.destination).contains("s3cret"),
                    "{variables:?}"
                );
            }
        }
    }
}
