//! The request and response bodies of the REST API, shared by the server and its clients.
//!
//! The doc comments of these types are the descriptions in `/openapi.json`. Fields are written in
//! the order of their declaration.

pub mod adoption;
pub mod attachments;
pub mod auth;
pub mod batch;
pub mod ca;
pub mod cause;
pub mod check;
pub mod cluster;
pub mod cluster_status;
pub mod common;
pub mod effective;
pub mod enrollment;
pub mod events;
pub mod explain;
pub mod findings;
pub mod health;
pub mod history;
pub mod import;
pub mod incarnation;
pub mod incident;
pub mod insights;
pub mod inspection;
pub mod kubernetes;
pub mod loaded;
pub mod machines;
pub mod observed_permissions;
pub mod overview;
pub mod propagation;
pub mod protection;
pub mod reachable;
pub mod rules;
pub mod search;
pub mod send;
pub mod service_map;
pub mod storage;
pub mod system;
pub mod tokens;
pub mod top;
pub mod unreachable;
pub mod watched_write;
pub mod zone;
pub mod zone_paths;
