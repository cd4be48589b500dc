//! `ikada-dp` replaces `kuma-dp`. It fetches a proxy's bootstrap configuration from the control
//! plane, runs Envoy with it, and drains Envoy on a stop (`run`). Beside Envoy it serves readiness,
//! DNS and metrics, and forwards access logs and traces (`services`). It also installs the firewall
//! rules for transparent proxying (`ikada-dp-firewall`), also as a CNI plugin (`ikada-dp-cni`), and
//! sets up a machine from a token (`join`).

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

mod access_log;
mod application;
mod bootstrap;
mod cli;
mod clone;
mod control_plane;
mod delta_relay;
mod denials;
mod dns;
mod drain;
mod envoy;
mod envoy_output;
mod handover;
mod join;
mod listeners;
mod logging;
mod login;
mod machine;
mod metrics;
mod otel;
mod outage;
mod own_address;
mod plan;
mod pod;
mod prepare;
mod probes;
mod proxy;
mod rate_limit;
mod readiness;
mod report;
mod resource;
mod run;
mod send;
mod services;
mod supervise;
mod takeover;
mod token;
mod wait;
mod watchdog;
mod workdir;

use anyhow::Context;
use cli::{Cli, Command, Installed, Uninstalled};
use ikada_dp_common::input;
#[cfg(feature = "opa")]
use ikada_rego_evaluator as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    if ikada_dp_cni::plugin::is_called() {
        return ikada_dp_cni::plugin::run();
    }
    let cli = match cli::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(e) => e.exit(),
    };
    let result = execute(cli);
    if let Err(e) = &result {
        ikada_log::print_error("Error", e);
    }
    ikada_log::drain();
    if result.is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn execute(cli: Cli) -> anyhow::Result<()> {
    ikada_pki::install_provider()?;
    logging::init(&cli.log)?;
    // One thread: Envoy is bound to the life of the thread that starts it (PDEATHSIG), so that has
    // to be the main thread.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start")?;
    let result = runtime.block_on(async {
        match cli.command {
            Command::Run(args) => run::run(*args, cli.log.log_level).await,
            Command::Join(args) => join::join(&args).await,
            Command::Leave(args) => join::leave(&args),
            Command::Reload(args) => handover::request(&args).await,
            Command::Firewall(args) => ikada_dp_firewall::guard(&args).await,
            Command::DnsFallback(args) => dns::fallback(&args).await,
            Command::CopyInputs(args) => input::copy_all(args.input_files()),
            Command::Completion { shell } => completion(shell),
            Command::Drain { work_dir } => match work_dir {
                Some(work_dir) => drain::request(&work_dir).await,
                None => pod::drain().await,
            },
            Command::Install(Installed::TransparentProxyValidator(args)) => {
                ikada_dp_firewall::validator::validate(&args).await
            }
            Command::Install(Installed::Cni(installer)) => installer.run().await,
            Command::Wait(args) => wait::run(&args).await,
            Command::Install(Installed::TransparentProxy(args)) => {
                ikada_dp_firewall::install(&args)
            }
            Command::Uninstall(Uninstalled::TransparentProxy(args)) => {
                ikada_dp_firewall::uninstall(&args)
            }
            Command::Version { .. } => version(),
        }
    });
    // A read of standard input may still block a helper thread; nothing is left to wait for.
    runtime.shutdown_background();
    result
}

fn completion(shell: clap_complete::Shell) -> anyhow::Result<()> {
    use {clap::CommandFactory, std::io::Write};
    // The generator panics when a write fails.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "ikada-dp", &mut script);
    Ok(std::io::stdout().write_all(&script)?)
}

fn version() -> anyhow::Result<()> {
    use std::io::Write;
    writeln!(
        std::io::stdout(),
        "ikada-dp {} (compatible with Kuma {})",
        env!("CARGO_PKG_VERSION"),
        bootstrap::KUMA_VERSION
    )?;
    Ok(std::io::stdout().write_all(ikada_pki::fips_line().as_bytes())?)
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
