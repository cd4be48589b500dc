//! Describes, checks and administers the control plane itself.

pub mod check;
pub mod cluster;
pub mod system;
