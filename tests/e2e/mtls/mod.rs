//! Workload identities and CA rotation in one zone.

pub mod identities;
pub mod rotation;
