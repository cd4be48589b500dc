//! A global and its zones: KDS, membership, recovery and cross-zone traffic.

mod advertised_egress;
mod applications;
mod examples;
mod faults;
mod global_nodes;
mod membership;
mod recovery;
mod retries;
pub mod sync;
pub mod traffic;
mod trust;
mod tunnels;
