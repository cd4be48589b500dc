//! `ikada-dp`: fetches a proxy's bootstrap from the control plane, then runs and drains Envoy. It also serves the proxy's DNS, metrics and logs.

mod access_log;
mod admin;
mod bootstrap;
mod cli;
mod dns;
mod dynamic;
mod envoy;
mod flags;
mod host;
mod input;
mod logging;
mod metrics;
mod net;
mod otel;
mod proxy;
mod readiness;
mod redirect;
mod resource;
mod run;
mod services;
mod wait;
mod workdir;

use cli::{Command, Installed, Uninstalled};
use std::process::ExitCode;

fn main() -> ExitCode {
    let cli = match cli::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(e) => e.exit(),
    };
    // Err: somebody installed one before; it serves as well.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    // One thread: Envoy is bound to the life of the thread that starts it (PDEATHSIG), so that has to be the main thread.
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => {
            eprintln!("Error: cannot start: {e}");
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(async {
        logging::init(&cli.log)?;
        match cli.command {
            Command::Run(args) => run::run(*args, cli.log.log_level).await,
            Command::Wait(args) => wait::run(&args).await,
            Command::Install(Installed::TransparentProxy(args)) => redirect::install(&args),
            Command::Uninstall(Uninstalled::TransparentProxy(args)) => redirect::uninstall(&args),
            Command::Version => version(),
        }
    });
    // A read of standard input may still block a helper thread; nothing is left to wait for.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("Error: {e:#}");
            ExitCode::FAILURE
        }
    }
}

fn version() -> anyhow::Result<()> {
    use std::io::Write;
    writeln!(std::io::stdout(), "ikada-dp {} (speaks to control planes of Kuma {})", env!("CARGO_PKG_VERSION"), bootstrap::KUMA_VERSION)?;
    Ok(())
}

/// Property tests try the same cases in every run.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    proptest::test_runner::Config { rng_seed: proptest::test_runner::RngSeed::Fixed(1), cases: 1000, failure_persistence: None, ..Default::default() }
}
