//! The `OTEL_EXPORTER_OTLP_…` variables. Their values stay on this machine: the control plane
//! learns only which are set.

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use ikada_otlp_client::Signal;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The ends of the variables' names, and what the control plane calls them.
const FIELDS: [(&str, &str); 9] = [
    ("endpoint", "endpointPresent"),
    ("protocol", "protocolPresent"),
    ("headers", "headersPresent"),
    ("timeout", "timeoutPresent"),
    ("compression", "compressionPresent"),
    ("insecure", "insecurePresent"),
    ("certificate", "certificatePresent"),
    ("client_certificate", "clientCertificatePresent"),
    ("client_key", "clientKeyPresent"),
];

/// The valid variables of one scope, by the ends of their names.
pub type Layer = BTreeMap<&'static str, String>;

/// Those for all signals, and those for each.
#[derive(Default)]
pub struct Environment {
    pub shared: Layer,
    signals: [Layer; 3],
    /// `scope.field` of those that are left out.
    invalid: Vec<String>,
}

/// `name=value,name=value`, the values percent-encoded.
pub fn headers(text: &str) -> Option<HeaderMap> {
    let header = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let mut value = HeaderValue::from_bytes(
            &percent_encoding::percent_decode_str(value.trim()).collect::<Vec<u8>>(),
        )
        .ok()?;
        value.set_sensitive(true);
        Some((name.trim().parse::<HeaderName>().ok()?, value))
    };
    text.split(',')
        .filter(|pair| !pair.trim().is_empty())
        .map(header)
        .collect()
}

fn is_valid(field: &str, value: &str) -> bool {
    match field {
        "endpoint" => value.parse::<Uri>().is_ok_and(|uri| {
            uri.host().is_some() && matches!(uri.scheme_str(), None | Some("http" | "https"))
        }),
        "protocol" => ["grpc", "http/protobuf"].contains(&value),
        "headers" => headers(value).is_some(),
        "timeout" => value.parse::<u32>().is_ok(),
        "compression" => ["gzip", "none"].contains(&value),
        "insecure" => value.to_lowercase().parse::<bool>().is_ok(),
        _ => true,
    }
}

impl Environment {
    /// Reads them by a function from name to value.
    pub fn read(variable: impl Fn(&str) -> Option<String>) -> Environment {
        let mut invalid = Vec::new();
        let mut layer = |scope: &str, infix: &str| {
            let mut layer = Layer::new();
            for (field, _) in FIELDS {
                let name = format!("OTEL_EXPORTER_OTLP_{infix}{field}").to_uppercase();
                match variable(&name).as_deref().map(str::trim) {
                    None | Some("") => {}
                    Some(value) if is_valid(field, value) => {
                        drop(layer.insert(field, value.to_owned()))
                    }
                    Some(_) => {
                        tracing::warn!("{name} is ignored: its value is not valid");
                        invalid.push(format!("{scope}.{field}"));
                    }
                }
            }
            if layer.contains_key("client_certificate") != layer.contains_key("client_key") {
                invalid.push(format!("{scope}.mtls"));
            }
            layer
        };
        let shared = layer("shared", "");
        let signals =
            Signal::ALL.map(|signal| layer(signal.name(), &format!("{}_", signal.name())));
        Environment {
            shared,
            signals,
            invalid,
        }
    }

    pub fn of(&self, signal: Signal) -> &Layer {
        &self.signals[signal as usize]
    }

    /// `otelEnv` of the bootstrap call.
    pub fn inventory(&self) -> Value {
        let mut all = json!({"pipeEnabled": true});
        let signals = Signal::ALL.map(|signal| (signal.name(), self.of(signal)));
        for (scope, layer) in [("shared", &self.shared)]
            .into_iter()
            .chain(signals)
            .filter(|(_, layer)| !layer.is_empty())
        {
            all[scope] = FIELDS
                .into_iter()
                .filter(|(field, _)| layer.contains_key(field))
                .map(|(_, flag)| (flag, true))
                .collect();
            all[scope]["signal"] = scope.into();
            all[scope]["overrideKinds"] = layer
                .iter()
                .filter(|(field, value)| self.shared.get(*field) != Some(value))
                .map(|(field, _)| *field)
                .collect();
        }
        if !self.invalid.is_empty() {
            all["validationErrors"] = json!(self.invalid);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_control_plane_learns_no_value() {
        let environment = Environment::read(|name| match name {
            "OTEL_EXPORTER_OTLP_LOGS_HEADERS" => Some("key=secret".to_owned()),
            "OTEL_EXPORTER_OTLP_TIMEOUT" => Some("soon".to_owned()),
            _ => None,
        });
        let logs = json!({"signal": "logs", "headersPresent": true, "overrideKinds": ["headers"]});
        assert_eq!(
            environment.inventory(),
            json!({"pipeEnabled": true, "logs": logs, "validationErrors": ["shared.timeout"]})
        );
        assert_eq!(headers("a=Basic%20x==, b = 2,").unwrap()["a"], "Basic x==");
        assert!(headers("a=%0Ab").is_none());
    }
}
