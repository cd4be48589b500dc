//! Where a signal goes: what the control plane says of a backend, weighed against the environment.
//! Pure.

use super::environment::{self, Environment, Layer};
use anyhow::{Context, ensure};
use ikada_model::{
    GoDuration,
    kinds::mesh_open_telemetry_backend::{EnvMode, EnvPrecedence},
};
use ikada_otlp_client::{Destination, Signal};
use reqwest::Url;
use serde::Deserialize;
use std::{path::PathBuf, time::Duration};

/// `/otel` of the dynamic configuration.
#[derive(Debug, Deserialize)]
pub struct Document {
    pub backends: Option<Vec<Backend>>,
}

/// A MeshOpenTelemetryBackend that policies of this proxy name.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Backend {
    pub name: String,
    /// Where Envoy sends.
    pub socket_path: PathBuf,
    /// `host:port`; without a host it is this machine.
    endpoint: String,
    #[serde(rename = "useHTTP")]
    use_http: bool,
    #[serde(rename = "useHTTPS")]
    use_https: bool,
    path: String,
    env_policy: Option<EnvPolicy>,
    traces: Option<Plan>,
    logs: Option<Plan>,
    metrics: Option<Plan>,
}

/// What is false is left out here, unlike in the resource.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct EnvPolicy {
    mode: EnvMode,
    precedence: EnvPrecedence,
    allow_signal_overrides: bool,
}

/// What the control plane says of one signal.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Plan {
    enabled: bool,
    blocked_reasons: Vec<String>,
    pub refresh_interval: Option<GoDuration>,
}

impl Backend {
    /// `None`: no policy sends this signal here.
    pub fn plan(&self, signal: Signal) -> Option<&Plan> {
        [&self.traces, &self.logs, &self.metrics][signal as usize]
            .as_ref()
            .filter(|plan| plan.enabled)
    }

    /// `here` is the host of a backend that names none.
    pub fn destination(
        &self,
        signal: Signal,
        environment: &Environment,
        here: &str,
    ) -> anyhow::Result<Destination> {
        let is_blocked = |reason: &str| {
            self.plan(signal)
                .is_some_and(|plan| plan.blocked_reasons.iter().any(|r| r == reason))
        };
        ensure!(
            !is_blocked("RequiredEnvMissing"),
            "the backend's env.mode is Required, and the OTEL_EXPORTER_OTLP_… variables are \
             missing or not valid"
        );
        let policy = self.env_policy.unwrap_or(EnvPolicy {
            allow_signal_overrides: true,
            ..EnvPolicy::default()
        });
        // Of several backends nobody knows which one the variables, and the credentials in them,
        // are meant for.
        let counts = policy.mode != EnvMode::Disabled && !is_blocked("MultipleBackendsForSignal");
        ensure!(
            counts || policy.mode != EnvMode::Required,
            "the backend's env.mode is Required, and another backend uses the same variables"
        );
        let none = Layer::new();
        let shared = if counts { &environment.shared } else { &none };
        let own = if counts && policy.allow_signal_overrides {
            environment.of(signal)
        } else {
            &none
        };
        let variable = |field: &str| own.get(field).or(shared.get(field)).map(String::as_str);
        let names_host = !self.endpoint.is_empty() && !self.endpoint.starts_with(':');
        let winning = |field: &str| {
            variable(field).filter(|_| policy.precedence == EnvPrecedence::EnvFirst || !names_host)
        };
        // Credentials that stand beside an endpoint are for that one.
        let names_endpoint = [&environment.shared, environment.of(signal)]
            .iter()
            .any(|layer| layer.contains_key("endpoint"));
        let credential = |field: &str| {
            variable(field).filter(|_| !names_endpoint || winning("endpoint").is_some())
        };

        let grpc = winning("protocol").map_or(!self.use_http, |protocol| protocol == "grpc");
        let usual = self.use_https
            || winning("endpoint")
                .or(credential("certificate"))
                .or(credential("client_certificate"))
                .is_some();
        let scheme = if winning("insecure")
            .map_or(usual, |insecure| insecure.eq_ignore_ascii_case("false"))
        {
            "https"
        } else {
            "http"
        };
        let base = match winning("endpoint") {
            Some(url) if url.contains("://") => url.to_owned(),
            Some(authority) => format!("{scheme}://{authority}{}", self.path),
            None if names_host => format!("{scheme}://{}{}", self.endpoint, self.path),
            None => {
                let host = if here.contains(':') {
                    format!("[{here}]")
                } else {
                    here.to_owned()
                };
                format!(
                    "{scheme}://{host}:{}{}",
                    self.endpoint.strip_prefix(':').unwrap_or("4317"),
                    self.path
                )
            }
        };
        // The URL of a single signal is used as it is.
        let is_whole = grpc || own.get("endpoint") == Some(&base);
        let url = if is_whole {
            base
        } else {
            format!("{}/v1/{}", base.trim_end_matches('/'), signal.name())
        };
        let mut url: Url = url
            .parse()
            .with_context(|| format!("{url} is not a valid URL"))?;
        // A user and a password in the URL are neither sent nor logged.
        ensure!(
            url.set_username("").and(url.set_password(None)).is_ok(),
            "the collector's URL has no host"
        );
        Ok(Destination {
            url,
            socket: None,
            is_grpc: grpc,
            headers: credential("headers")
                .and_then(environment::headers)
                .unwrap_or_default(),
            is_gzip: variable("compression") == Some("gzip"),
            timeout: variable("timeout")
                .and_then(|ms| ms.parse().ok())
                .filter(|ms| *ms > 0)
                .map_or(Destination::DEFAULT_TIMEOUT, Duration::from_millis),
            ca_file: credential("certificate").map(PathBuf::from),
            client_certificate: credential("client_certificate").map(PathBuf::from),
            client_key: credential("client_key").map(PathBuf::from),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn logs_go_to(changes: Value, variables: &[(&str, &str)]) -> String {
        let mut backend = json!({
            "endpoint": "given:4318",
            "useHTTP": true,
            "path": "/base",
            "logs": {"enabled": true},
        });
        backend
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        let environment = Environment::read(|name| {
            Some(
                variables
                    .iter()
                    .find(|v| name == format!("OTEL_EXPORTER_OTLP_{}", v.0))?
                    .1
                    .to_owned(),
            )
        });
        let found = serde_json::from_value::<Backend>(backend)
            .unwrap()
            .destination(Signal::Logs, &environment, "::1");
        found.map_or_else(
            |e| e.to_string(),
            |to| format!("{} {}", to.url, to.headers.len()),
        )
    }

    #[test]
    fn the_backend_says_how_much_the_environment_counts() {
        let all = [
            ("ENDPOINT", "https://shared/a/"),
            ("HEADERS", "k=v"),
            ("LOGS_ENDPOINT", "http://own/in"),
        ];
        let blocked = |reason: &str| json!({"logs": {"enabled": true, "blockedReasons": [reason]}});
        assert_eq!(
            logs_go_to(json!({"endpoint": ":9"}), &[]),
            "http://[::1]:9/base/v1/logs 0"
        );
        assert_eq!(
            logs_go_to(json!({}), &[("ENDPOINT", "bare:1"), ("PROTOCOL", "grpc")]),
            "https://bare:1/base 0"
        );
        assert_eq!(
            logs_go_to(json!({}), &[("ENDPOINT", "http://user:secret@c:1")]),
            "http://c:1/v1/logs 0"
        );
        assert_eq!(
            logs_go_to(json!({}), &[("HEADERS", "k=v")]),
            "http://given:4318/base/v1/logs 1"
        );
        for (changes, expected) in [
            (json!({}), "http://own/in 1"),
            (
                json!({"envPolicy": {"mode": "Optional"}}),
                "https://shared/a/v1/logs 1",
            ),
            (
                json!({"envPolicy": {"precedence": "ExplicitFirst"}}),
                "http://given:4318/base/v1/logs 0",
            ),
            (
                json!({"envPolicy": {"precedence": "ExplicitFirst"}, "endpoint": ":4317"}),
                "https://shared/a/v1/logs 1",
            ),
            (
                json!({"envPolicy": {"mode": "Disabled"}}),
                "http://given:4318/base/v1/logs 0",
            ),
            (
                blocked("MultipleBackendsForSignal"),
                "http://given:4318/base/v1/logs 0",
            ),
        ] {
            assert_eq!(logs_go_to(changes.clone(), &all), expected, "{changes}");
        }
        assert!(logs_go_to(blocked("RequiredEnvMissing"), &[]).contains("Required"));
    }
}
