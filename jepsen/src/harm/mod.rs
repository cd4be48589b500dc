//! The property `harm`: the mesh never makes an outage longer or larger.
//!
//! The same applications get the same calls and faults twice: in the mesh, and with plain clients.
//! [`scenario`] draws the steps, [`simulation`] or [`real`] executes them, and [`bounds`] compares
//! what the two sides observed.

pub mod bounds;
pub mod fault;
pub mod known;
pub mod layout;
pub mod observations;
mod queue;
pub mod real;
pub mod scenario;
pub mod simulation;

/// A time since the start of a step.
pub type Second = usize;

/// The client gives a call up after this time, and with it the calls further down the chain.
const CALL_TIMEOUT_SECONDS: Second = 10;
