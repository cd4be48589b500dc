//! OpenTelemetry by way of the sidecar: the document that tells it where to send what Envoy hands
//! over.

use ikada_model::{
    GoDuration, JsonExt,
    kinds::mesh_open_telemetry_backend::{EnvMode, EnvPolicy},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A sidecar with this feature relays.
pub(crate) const FEATURE: &str = "feature-otel-via-kuma-dp";
/// The same of `ikada-dp`, which needs a valid `:authority` in requests.
pub(crate) const OWN_FEATURE: &str = "feature-otel-via-ikada-dp";
/// Where it reads the document.
pub(crate) const PATH: &str = "/otel";

/// A MeshOpenTelemetryBackend that is reached by way of the sidecar.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Relay {
    pub(crate) name: String,
    /// Where Envoy sends.
    pub(crate) socket: String,
    /// Of its requests; empty: the name of the cluster.
    pub(crate) authority: String,
    /// `host:port`; the sidecar fills in a missing host.
    pub(crate) endpoint: String,
    pub(crate) http: bool,
    pub(crate) tls: bool,
    pub(crate) path: String,
    pub(crate) env: EnvPolicy,
}

/// How often a signal is sent, where the sidecar decides that.
type Signals = BTreeMap<&'static str, Option<GoDuration>>;

/// The backends of one proxy by name, and what each gets.
#[derive(Debug, Default)]
pub(crate) struct Relays(BTreeMap<String, (Relay, Signals)>);

fn without_empty(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|key, v| {
            key == "useHTTP"
                || !(v.is_null()
                    || *v == false
                    || *v == ""
                    || v.as_array().is_some_and(Vec::is_empty))
        });
    }
    object
}

/// The fields whose variables the sidecar could not use.
fn missing_fields(inventory: &Value, signal: &str) -> Vec<String> {
    let errors = inventory["validationErrors"]
        .items()
        .iter()
        .filter_map(|error| error.as_str()?.split_once('.'));
    let names = |field: &str| match field {
        "mtls" => vec!["client_certificate".to_owned(), "client_key".to_owned()],
        _ => vec![field.to_lowercase().replace(['-', ' '], "_")],
    };
    errors
        .filter(|(scope, _)| ["shared", signal].contains(scope))
        .flat_map(|(_, field)| names(field))
        .collect()
}

impl Relays {
    /// `signal` is `traces`, `logs` or `metrics`. A collector that Envoy speaks to itself has no
    /// `relay`.
    pub(crate) fn add(
        &mut self,
        relay: Option<&Relay>,
        signal: &'static str,
        interval: Option<GoDuration>,
    ) {
        if let Some(relay) = relay {
            self.0
                .entry(relay.name.clone())
                .or_insert_with(|| (relay.clone(), Signals::new()))
                .1
                .insert(signal, interval);
        }
    }

    /// `inventory` says which `OTEL_…` variables the sidecar has. `None` without backends.
    pub(crate) fn document(&self, inventory: &Value) -> Option<String> {
        let backend = |(relay, signals): &(Relay, Signals)| {
            let mut backend = json!({
                "name": relay.name,
                "socketPath": relay.socket,
                "endpoint": relay.endpoint,
                "useHTTP": relay.http,
                "useHTTPS": relay.tls,
                "path": relay.path,
                "envPolicy": relay.env,
            });
            signals.iter().for_each(|(signal, interval)| {
                backend[signal] = self.plan(&relay.env, signal, *interval, inventory)
            });
            without_empty(backend)
        };
        (!self.0.is_empty()).then(|| {
            json!({"backends": self.0.values().map(backend).collect::<Value>()}).to_string()
        })
    }

    fn plan(
        &self,
        env: &EnvPolicy,
        signal: &str,
        interval: Option<GoDuration>,
        inventory: &Value,
    ) -> Value {
        let mut flags = ["shared", signal]
            .into_iter()
            .filter_map(|scope| inventory[scope].as_object())
            .flatten();
        let has_input = flags.any(|(flag, value)| flag.ends_with("Present") && *value == true);
        let overrides = inventory[signal]["overrideKinds"].as_array();
        let missing = missing_fields(inventory, signal);
        let takers = self
            .0
            .values()
            .filter(|(other, signals)| {
                other.env.mode != EnvMode::Disabled && signals.contains_key(signal)
            })
            .count();
        let reasons = [
            (
                env.mode == EnvMode::Disabled && has_input,
                "EnvDisabledByPolicy",
            ),
            (
                env.mode == EnvMode::Required && !(has_input && missing.is_empty()),
                "RequiredEnvMissing",
            ),
            (
                !env.allow_signal_overrides && overrides.is_some_and(|kinds| !kinds.is_empty()),
                "SignalOverridesDisallowed",
            ),
            (
                env.mode != EnvMode::Disabled && has_input && takers > 1,
                "MultipleBackendsForSignal",
            ),
        ];
        let blocked: Value = reasons
            .into_iter()
            .filter_map(|(holds, reason)| holds.then_some(reason))
            .collect();
        without_empty(json!({
            "enabled": true,
            "envInputPresent": has_input,
            "overrideKinds": overrides,
            "missingFields": missing,
            "blockedReasons": blocked,
            "refreshInterval": interval,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is said of the logs of the first of backends with these modes.
    fn blocked(modes: &[EnvMode], inventory: Value) -> Value {
        let mut relays = Relays::default();
        for (name, mode) in modes.iter().enumerate() {
            let env = EnvPolicy {
                mode: *mode,
                allow_signal_overrides: false,
                ..EnvPolicy::default()
            };
            relays.add(
                Some(&Relay {
                    name: name.to_string(),
                    env,
                    ..Relay::default()
                }),
                "logs",
                None,
            );
        }
        serde_json::from_str::<Value>(&relays.document(&inventory).unwrap()).unwrap()["backends"][0]
            ["logs"]["blockedReasons"]
            .clone()
    }

    #[test]
    fn the_sidecar_is_told_why_its_variables_do_not_count() {
        use EnvMode::{Disabled, Optional, Required};
        let set =
            |error: &str| json!({"shared": {"endpointPresent": true}, "validationErrors": [error]});
        assert_eq!(
            blocked(&[Required, Disabled], set("traces.timeout")),
            Value::Null
        );
        assert_eq!(
            blocked(&[Required], set("logs.mtls")),
            json!(["RequiredEnvMissing"])
        );
        assert_eq!(
            blocked(&[Required], json!("odd")),
            json!(["RequiredEnvMissing"])
        );
        assert_eq!(
            blocked(&[Disabled], set("")),
            json!(["EnvDisabledByPolicy"])
        );
        assert_eq!(
            blocked(&[Optional, Optional], set("")),
            json!(["MultipleBackendsForSignal"])
        );
        assert_eq!(
            blocked(
                &[Optional],
                json!({"logs": {"overrideKinds": ["endpoint"]}})
            ),
            json!(["SignalOverridesDisallowed"])
        );
    }
}
