//! The admin interface of Envoys. Any node of a zone calls it; a global asks the zone, over three
//! streams that the zone opens beside those of the sync. A fourth stream reports rollouts.

mod error;
mod global;
mod local;
mod report;
mod rollout;
mod send;
mod streams;
mod wire;
mod zone;

pub use global::RemoteEnvoys;
pub use local::LocalEnvoys;
pub use rollout::{GlobalRollouts, ZoneRollouts};
pub use streams::EnvoyAdmin;
