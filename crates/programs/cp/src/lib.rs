//! One node of the control plane. This crate opens the ports, starts the store, and connects the
//! other crates to each other.
//!
//! [`main`] is the program `ikada-cp`. Tests call [`run_until`] to run a node in their own process.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

#[cfg(feature = "jemalloc")]
mod allocator;
#[cfg(feature = "jemalloc")]
mod arenas;
mod bundle;
mod check_in;
mod cluster;
mod command;
mod diagnostics;
mod dp_server;
mod envoy_admin;
mod events;
mod first_steps;
mod inspector;
mod join_stages;
pub mod listen;
mod lock_outs;
mod logging;
mod login;
mod memory;
mod node;
mod readers;
mod reports;
mod socket;
mod telemetry;
mod ticks;
mod tls;

/// The allocator's tests need it installed, as `main.rs` installs it for the program.
#[cfg(all(test, feature = "jemalloc"))]
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

#[cfg(feature = "jemalloc")]
pub use allocator::Allocator;
pub use command::{RunArgs, main};
pub use node::run_until;
