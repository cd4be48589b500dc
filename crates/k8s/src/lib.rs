//! Connects a zone to a Kubernetes cluster, which is a source and a mirror of the replicated store.

pub mod api;
pub mod watch;

pub use api::{Api, ApiError, Collection};
