//! `ikada-dp` replaces `kuma-dp`. It fetches a proxy's bootstrap configuration from the control
//! plane, runs Envoy with it, and drains Envoy on a stop. It also installs the firewall rules for
//! transparent proxying (`ikada-dp-firewall`), also as a CNI plugin (`ikada-dp-cni`).
//!
//! This program has the sockets, files, processes and timers. `ikada-relay` decides what Envoy and
//! the node are sent, and `ikada-instance-health` whether the application is ready.
//!
//! Each folder's `mod.rs` says what it may touch. A folder imports only those after it: `start`,
//! `join`, `survey`, `run`, `tunnels`, `plain_text`, `stages`, `plan`, `services`, `xds`,
//! `control_plane`, `envoy`, `host`.
//!
//! The files of a first use log under `ikada_dp::first_use`, which the manual names.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

mod control_plane;
mod envoy;
mod host;
mod join;
mod plain_text;
mod plan;
mod run;
mod services;
mod stages;
mod start;
mod survey;
mod tunnels;
mod xds;

#[cfg(feature = "opa")]
use ikada_rego_evaluator as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    start::main()
}

/// Property tests try the same cases in every run.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    proptest::test_runner::Config {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        cases: 1000,
        failure_persistence: None,
        ..Default::default()
    }
}
