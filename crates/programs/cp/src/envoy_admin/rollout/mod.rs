//! `GET /_rollout` on a global. The global asks each zone, which finds the revision that stored the
//! global's write, and asks its own nodes.

mod global;
mod zone;

pub use global::GlobalRollouts;
pub use zone::ZoneRollouts;

use ikada_api_types::batch::Rollout;
use serde::{Deserialize, Serialize};

/// The name of the stream among the nodes of a global.
pub(super) const OPERATION: &str = "Rollout";

#[derive(Serialize, Deserialize)]
struct Question {
    /// A revision of the global.
    revision: u64,
    meshes: Vec<String>,
    /// It asks for the field `confirmed`.
    with_confirmed: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Answer {
    Syncing,
    Frozen,
    Applied(Rollout),
}
