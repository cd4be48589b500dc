//! Which zone reaches which, according to the connections of proxies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// What is known about the calls from one zone to another. The worst state comes first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum PathState {
    /// Calls are made, and none gets through, or the tunnels to a closed zone are broken.
    Failing,
    /// Some proxies or addresses fail, and others work.
    Degraded,
    /// The proxies could not be read, or their counters do not tell.
    Unknown,
    /// No proxy that was read has called the zone lately, so nothing shows that the path works.
    NoTraffic,
    /// Proxies have received data from the zone lately.
    Reached,
}

impl fmt::Display for PathState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            PathState::Failing => "failing",
            PathState::Degraded => "degraded",
            PathState::Unknown => "unknown",
            PathState::NoTraffic => "no traffic",
            PathState::Reached => "reached",
        })
    }
}

/// The path from the proxies of one zone to another zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ZonePath {
    /// The zone of the clients.
    pub from: String,
    /// The zone that they call. It is `(external)` for the path through an egress to external
    /// services, which is listed only if it has traffic.
    pub to: String,
    /// Whether calls get through.
    pub state: PathState,
    /// The `id` of the finding that explains a failing or degraded path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The evidence, as a sentence.
    pub detail: String,
}

impl ZonePath {
    /// Stands in `to` for external services. No zone can have this name.
    pub const EXTERNAL: &'static str = "(external)";
}
