//! What every handler builds on: the state, the caller, errors, bodies and the description of an
//! endpoint.
//!
//! It imports no other module of this crate.

pub mod admission;
pub mod audit;
pub mod auth;
pub mod awaited;
pub mod backends;
pub mod body;
pub mod call;
pub mod caller;
pub mod cluster_admin;
pub mod collector;
pub mod consistency;
pub mod cookies;
pub mod counted;
pub mod credential;
pub mod endpoint;
pub mod error;
pub mod fair_queue;
pub mod feed;
pub mod headers;
pub mod inspection_budget;
pub mod interest;
pub mod kumactl;
pub mod list;
pub mod observer;
pub mod options;
pub mod order;
pub mod origin;
pub mod path;
pub mod permission;
pub mod rbac;
pub mod reply;
pub mod require;
pub mod stale_zones;
pub mod state;
pub mod turns;
pub mod write_examiner;
