//! File operations that the store, the logs and `ikadactl` share.

pub mod portable;
pub mod rotation;
