//! Turns Raft nodes into a cluster that operators can run: node certificates, joining, peer
//! connections and automatic promotion of voters.
//!
//! | module | job |
//! |---|---|
//! | `node` | the entry points, [`start`] and [`ClusterNode`] |
//! | `identity`, `certificates`, `ca_rotation`, `tls` | the cluster's CA, node certificates and mutual TLS |
//! | `listen`, `service`, `client` | the peer port, its authentication, and calls between nodes |
//! | `join`, `token` | joining with a token |
//! | `expected` | detects that a node with an empty disk belongs to an existing cluster |
//! | `admin`, `autopilot`, `whereabouts` | membership changes on the leader, and a node's check of its own membership |
//! | `succession` | stops the nodes of a cluster that a recovery or a restore has replaced |
//! | `places` | finds members whose address has changed |
//! | `capabilities` | keeps the record of what each member can read current |
//! | `compare` | checks that all nodes have the same state |
//! | `collect_status`, `tune` | the reports of `cluster status` and `cluster tune` |
//! | `probes`, `member_problems` | which links between members work, and what is wrong with each member |
//! | `applied_settings` | replication settings that apply to all nodes |
//! | `relay` | forwards requests to other nodes |
//! | `records` | the replicated records of all this |

mod admin;
mod applied_settings;
mod autopilot;
mod ca_rotation;
mod called;
mod capabilities;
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
mod member_error;
mod member_problems;
mod moved;
mod node;
mod options;
mod places;
mod probes;
mod records;
mod relay;
mod service;
mod stored_settings;
mod succession;
mod tls;
mod token;
mod tune;
mod whereabouts;
mod wire;

#[cfg(test)]
mod tests;

mod proto;

pub use context::Relay;
pub use error::StartError;
pub use ikada_api_types::cluster_status::{
    AbandonedNode, ClusterError, ClusterStatus, Health, Measured, MemberInfo, NewToken, NodeRole,
    TokenInfo, TuneReport, TunedSetting,
};
pub use node::{ClusterNode, start};
pub use options::{CERTIFICATE_LIFE, DEFAULT_PEER_PORT, Join, Options};
pub use relay::RelayedAnswer;
pub use wire::{Accept, Tcp, Wire};
