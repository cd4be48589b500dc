//! The admin interface of Envoys. Any node of a zone calls it; a global asks the zone, over three streams that the zone opens beside those
//! of the sync (reference: data-plane contract §8.3, multi-zone contract §1.11).

mod global;
mod local;
mod streams;
mod wire;
mod zone;

pub use global::RemoteEnvoys;
pub use local::LocalEnvoys;
pub use streams::EnvoyAdmin;
