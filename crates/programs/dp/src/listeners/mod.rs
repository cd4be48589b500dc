//! Gives Envoy its listeners in the form of `ikada-listeners`, so that a change keeps connections
//! open.
//!
//! The `stage` is the last step before Envoy's delta stream, and serves the `routes` of that form.
//! `following` takes new permissions to the chains that can no longer change. `sweep` finds the
//! retired filter chains whose connections have ended.

mod build;
mod following;
mod routes;
mod stage;
mod sweep;
#[cfg(test)]
mod tests;

pub use stage::{SavedListeners, Stage, Start};
pub use sweep::sweep;
