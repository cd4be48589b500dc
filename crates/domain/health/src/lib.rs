//! Defines the health of a cluster, a zone, a proxy, a service, a policy and a tunnel. `ikadactl
//! check`, the API, the GUI and the metrics only present it.
//!
//! It computes from Raft's own state, from connections and from NACKs, and does no I/O. What a node
//! cannot know is unknown, and never healthy. A [`Visibility`] says what the node can know, and a
//! [`Survey`] has the result for all proxies and services.

pub mod cluster;
pub mod denials;
pub mod events;
pub mod policy;
mod proxy;
mod service;
mod survey;
#[cfg(test)]
mod tests;
pub mod tunnels;
pub mod zone;

pub use proxy::{ProxyHealth, UnknownReason, Visibility};
pub use survey::{MeshSurvey, Survey, ZoneProxies};
