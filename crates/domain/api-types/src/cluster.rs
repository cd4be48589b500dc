//! The bodies below `/cluster`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The terms of a new join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct JoinTokenRequest {
    /// The token's lifetime, such as `1h`.
    pub valid_for: String,
    /// If false, a node that joins with the token stays a learner.
    pub voter: bool,
    /// How many nodes may join with it.
    pub uses: u32,
}

impl Default for JoinTokenRequest {
    fn default() -> Self {
        JoinTokenRequest {
            valid_for: "1h".to_owned(),
            voter: true,
            uses: 1,
        }
    }
}

/// The options of a promotion or removal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ForceRequest {
    /// Carries out a change that would be refused as harmful.
    pub force: bool,
}

/// The voter that is to lead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TransferRequest {
    /// Its node id. The default is the voter that is best prepared.
    pub to: Option<u64>,
}

/// The leader after a transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Leader {
    /// Its node id.
    pub leader: u64,
}

/// The options of tuning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TuneRequest {
    /// Makes every node use the proposed settings from its next start.
    pub apply: bool,
}

/// The CA that every node's servers now use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServerCa {
    /// Its certificate, as PEM.
    pub ca: String,
}
