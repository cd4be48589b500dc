//! Access control for the REST API: role-based permissions, the audit log, and login by OpenID
//! Connect.
//!
//! This crate knows no endpoints. `ikada-api` asks it for decisions, and tells it what to record.

pub mod audit;
pub mod lifetimes;
pub mod login;
pub mod rbac;
pub mod users;
