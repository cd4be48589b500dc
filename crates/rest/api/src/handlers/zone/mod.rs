//! Administers the link between a zone and its global.

pub mod errors;
pub mod membership;
pub mod probe;
pub mod recovery;
