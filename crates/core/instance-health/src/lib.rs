//! Decides whether an instance is ready, and what that means for its callers.
//!
//! `ikada-dp` gives its observations to an [`ApplicationWatch`], whose result is an
//! [`InstanceHealth`]. That travels to the node as [`HealthChecks`]. The simulation of `ikada-chaos
//! harm` runs the same code.

mod health;
mod suspicion;
mod watch;

pub use health::{HealthChecks, InstanceHealth, RESTART_TIME, Symptom, ignores_suspicions};
pub use suspicion::{CallCounts, PROBE_TIMEOUT, ProbeOutcome};
pub use watch::{ApplicationWatch, LISTENER_INTERVAL, PortKind, PortReading, READING_INTERVAL};
