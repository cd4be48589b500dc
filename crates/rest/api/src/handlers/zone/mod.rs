//! Administers the link between a zone and its global.

mod confirm;
pub mod errors;
pub mod membership;
pub mod probe;
pub mod recovery;
