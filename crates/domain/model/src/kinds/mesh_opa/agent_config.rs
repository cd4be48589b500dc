//! OPA's configuration file, as far as Ikada follows it.

use super::SourceError;
use crate::yaml;
use serde_json::Value;

/// The decisions that Kong Mesh asks for by default.
const USUAL_DECISIONS: [&str; 4] = [
    "implicitkmesh/allow",
    "data.implicitkmesh.allow",
    "envoy/authz/allow",
    "data.envoy.authz.allow",
];

/// Why the `agentConfig` of an OPA policy cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AgentConfigError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("it is not YAML{}", .line.map(|n| format!(" (line {n})")).unwrap_or_default())]
    NotYaml { line: Option<usize> },
    #[error("it is not a YAML map")]
    NotAMap,
    #[error(
        "Ikada does not fetch modules or data from a server, so {key} is not supported. Put them \
         into the policy or a Secret"
    )]
    RemoteSource { key: &'static str },
    #[error(
        "the path and the query of envoy_ext_authz_grpc are not supported. Name the deciding \
         rule allow"
    )]
    CustomDecision,
}

/// What an `agentConfig` says.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AgentConfig {
    /// `decision_logs.console`.
    pub logs_decisions: bool,
    /// The settings that have no effect.
    pub ignored: Vec<String>,
}

impl AgentConfig {
    /// Reads the YAML. An error quotes none of it, because it may come from a Secret.
    ///
    /// # Errors
    /// It cannot be read, or has a setting without which other requests would be allowed.
    pub fn parse(text: &str) -> Result<AgentConfig, AgentConfigError> {
        let config =
            yaml::parse_snippet(text).map_err(|e| AgentConfigError::NotYaml { line: e.line })?;
        if !config.is_object() && !config.is_null() {
            return Err(AgentConfigError::NotAMap);
        }
        if let Some(key) = ["bundles", "bundle", "discovery"]
            .into_iter()
            .find(|key| !config[key].is_null())
        {
            return Err(AgentConfigError::RemoteSource { key });
        }
        let plugins =
            ["envoy_ext_authz_grpc", "envoy.ext_authz.grpc"].map(|name| &config["plugins"][name]);
        let mut decisions = plugins
            .into_iter()
            .flat_map(|plugin| [&plugin["path"], &plugin["query"]])
            .filter_map(Value::as_str);
        if decisions.any(|decision| !USUAL_DECISIONS.contains(&decision)) {
            return Err(AgentConfigError::CustomDecision);
        }
        let keys = |map: &Value| {
            map.as_object()
                .into_iter()
                .flat_map(|fields| fields.keys().cloned())
                .collect::<Vec<_>>()
        };
        let of_logs = keys(&config["decision_logs"])
            .into_iter()
            .filter(|key| key != "console")
            .map(|key| format!("decision_logs.{key}"));
        let ignored = keys(&config)
            .into_iter()
            .filter(|key| key != "decision_logs")
            .chain(of_logs)
            .collect();
        Ok(AgentConfig {
            logs_decisions: config["decision_logs"]["console"] == true,
            ignored,
        })
    }
}
