//! Connects a zone to a Kubernetes cluster, which is a source and a mirror of the replicated store.

pub mod api;
pub mod authentication;
mod cert_manager;
mod completeness;
mod connection;
mod defaults;
mod events;
pub mod formation;
mod gateway;
mod guard;
mod handover;
mod leader;
mod mirror;
mod object;
mod protection;
mod runtime;
mod sidecars;
mod source;
mod takeover;
mod watch;
mod webhooks;

pub use api::{Api, ApiError, Collection};
pub use protection::{GapFinder, KnownGaps};
pub use runtime::{Anchor, Options, RolloutReader, Runtime, StartError};
pub use webhooks::Webhook;
