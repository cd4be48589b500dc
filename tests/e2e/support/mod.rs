//! Clients and comparisons that only these tests use. `ikada-harness` starts the programs.

pub mod recordings;
pub mod streams;
