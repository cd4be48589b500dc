//! The validated settings of single components, as plain values.
//!
//! `ikada-config` produces them and the components take them. Neither side depends on the other, so
//! both compile at the same time, and a new setting does not recompile the components.

pub mod api;
pub mod envoy;
pub mod kds;
pub mod raft;
