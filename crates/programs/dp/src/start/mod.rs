//! Reads the command line, starts the log, and runs the command.
//!
//! Only this folder knows the flags of `run`, and gives each other part its `settings`. It may read
//! arguments and variables, and print. `wait` polls a proxy on loopback.

mod cli;
mod logging;
mod settings;
mod wait;

use crate::{
    join,
    plan::bootstrap,
    run::{self, drain, handover, pod},
    services::dns,
    survey, tunnels,
};
use anyhow::Context;
use cli::{Cli, Command, Installed, Uninstalled};
use ikada_dp_common::input;
use ikada_dp_firewall::{interception, membership};
use std::process::ExitCode;

pub fn main() -> ExitCode {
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
    let is_tunnel_process = matches!(cli.command, Command::CarryTunnels { .. });
    logging::init(&cli.log, is_tunnel_process)?;
    // One thread: Envoy is bound to the life of the thread that starts it (PDEATHSIG), so that has
    // to be the main thread.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start")?;
    let result = runtime.block_on(async {
        match cli.command {
            Command::Run(args) => {
                args.warn_of_unused_flags();
                run::run(args.settings(cli.log)).await
            }
            Command::Survey(args) => survey::run(&args),
            Command::Join(args) => join::join(*args).await,
            Command::Leave(args) => join::leave(&args).await,
            Command::UndoJoin(args) => join::undo_join(&args).await,
            Command::Reload(args) => handover::request(&args.work_dir, args.timeout).await,
            Command::Firewall(args) => ikada_dp_firewall::guard(&args).await,
            Command::ReloadFirewall => Ok(interception::reload_guard().await?),
            Command::RefreshFirewall(args) => membership::refresh(&args).await,
            Command::FollowContainers(args) => membership::follow_containers(&args).await,
            Command::TryUnits(args) => membership::try_units(&args),
            Command::DnsFallback(args) => {
                dns::fallback(&args.config_file, args.dns_proxy_port, &args.dns_upstream).await
            }
            Command::CopyInputs(args) => input::copy_all(args.input_files()),
            Command::CarryTunnels { config } => tunnels::carry(&config).await,
            Command::PrintLibrary => print_library(),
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

fn print_library() -> anyhow::Result<()> {
    use std::io::Write;
    let mut stdout = std::io::stdout();
    stdout.write_all(ikada_dp_hold::LIBRARY)?;
    Ok(stdout.flush()?)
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
