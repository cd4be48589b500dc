//! A cluster of nodes around the replicated store: identities, join, peer connections, and what keeps a cluster healthy.
//!
//! | part | what it is |
//! |---|---|
//! | `node` | [`start`] and [`ClusterNode`], the door |
//! | `identity`, `certificates`, `tls` | the cluster's CA, node certificates and mutual TLS |
//! | `listen`, `service`, `client` | the peer port: who may speak, and calls between nodes |
//! | `join`, `token` | how a node gets in |
//! | `expected` | whether a node with an empty disk belongs to an older cluster |
//! | `admin`, `autopilot`, `whereabouts` | changes of the cluster on the leader; a node's own place in it |
//! | `places` | finding members that have moved |
//! | `compare` | whether all have the same state |
//! | `collect_status`, `tune` | what people see of it |
//! | `applied_settings` | settings of replication for all nodes |
//! | `relay` | questions of the process to those of other nodes |
//! | `records` | what of this is replicated |

mod admin;
mod applied_settings;
mod autopilot;
mod called;
mod certificates;
mod client;
mod collect_status;
mod compare;
mod context;
mod error;
mod expected;
mod identity;
mod join;
mod limit;
mod listen;
mod moved;
mod node;
mod options;
mod places;
mod records;
mod relay;
mod service;
mod status;
mod stored_settings;
mod tls;
mod token;
mod tune;
mod whereabouts;
mod wire;

#[cfg(test)]
mod tests;

mod proto;

pub use context::Relay;
pub use error::{ClusterError, StartError};
pub use node::{ClusterNode, start};
pub use options::{CERTIFICATE_LIFE, DEFAULT_PEER_PORT, Join, Options};
pub use status::{ClusterStatus, Health, Measured, MemberInfo, NewToken, NodeRole, TokenInfo, TuneReport, TunedSetting};
pub use wire::{Accept, Tcp, Wire};
