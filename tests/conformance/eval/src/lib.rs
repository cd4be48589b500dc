//! Evaluates cases of the conformance corpus with the crates of the control plane.

pub mod corpus;
pub mod functions;
pub mod kubernetes;
