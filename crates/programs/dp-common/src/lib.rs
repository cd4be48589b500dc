//! The code that `ikada-dp` shares with its parts: the CNI plugin, the firewall, the OPA service
//! and the rate limit service.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

pub mod admin;
pub mod dynamic;
pub mod flags;
pub mod grpc;
pub mod host;
pub mod input;
pub mod logging;
pub mod net;
pub mod signals;
pub mod systemd;
pub mod tasks;

/// The `User-Agent` of the HTTP requests of `ikada-dp`.
pub const USER_AGENT: &str = "ikada-dp";
