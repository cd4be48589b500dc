//! Gives Envoy its listeners in the form of `ikada-listeners`, so that a change keeps connections
//! open.
//!
//! The `stage` is the last step before Envoy's delta stream, and serves the `routes` of that form.
//! `following` takes new permissions to the chains that can no longer change.

mod build;
mod following;
mod request;
mod routes;
mod stage;
#[cfg(test)]
mod tests;

pub(crate) use build::SidecarReports;
pub use request::{Blame, StagedRequest};
pub use stage::{ListenerStage, ListenerStart, SavedListeners};
