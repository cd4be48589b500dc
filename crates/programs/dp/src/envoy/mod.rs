//! The Envoy process, its bootstrap configuration, and the library that is preloaded into it.
//!
//! It may start, signal and stop Envoys, read their output and their admin API, and write the
//! library's files in the work or state directory. It never calls a node, and sends the relay no
//! event.

pub mod bootstrap;
pub mod library;
mod output;
mod process;
pub mod watchdog;

pub use process::{
    Envoy, EnvoyBinary, EnvoyVersion, HotRestart, Launch, find, hot_restart_version, try_out,
    until_exited, validate, version,
};
