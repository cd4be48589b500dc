//! What a proxy has loaded, when it loads services at their first use.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The proxy loads services at their first use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FirstUseInsight {
    /// The number of its outbounds that wait for a first use, including the loaded ones. All others
    /// are loaded at once.
    pub known: usize,
    /// The number of those that it has loaded. This is written with its response counters, so it
    /// may be some seconds old.
    pub loaded: usize,
    /// Why all of its outbounds are loaded at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Why it cannot use the catalogue, so that the control plane generates all of its outbounds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_catalogue: Option<String>,
}

/// The listeners that a proxy's Envoy has now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LoadedListeners {
    /// Whether the proxy loads services at their first use.
    pub on_first_use: bool,
    /// Why it has loaded all of them even so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Why it cannot use the catalogue, so that the control plane generates all of its outbounds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_catalogue: Option<String>,
    /// The names of its active listeners, in order. The inbounds and outbounds in `_ports` have the
    /// same names.
    pub listeners: Vec<String>,
}
