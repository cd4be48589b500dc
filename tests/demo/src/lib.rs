//! Runs a demo in a temporary directory, and prints its steps.

pub mod shop;

use anyhow::{Context, Result, bail};
use ikada_harness::{find_envoy, init};
use std::{path::Path, process::ExitCode};
use tokio::signal::unix::{SignalKind, signal};

/// Runs a demo with a temporary directory and the path of Envoy.
pub async fn main(demo: impl AsyncFnOnce(&Path, &Path) -> Result<()>) -> ExitCode {
    report(
        run(demo, |signal| {
            bail!("{signal}; all processes of the demo are stopped")
        })
        .await,
    )
}

/// Runs a demo for which Ctrl-C is the usual end.
pub async fn until_interrupted(demo: impl AsyncFnOnce(&Path, &Path) -> Result<()>) -> ExitCode {
    report(run(demo, |_| Ok(())).await)
}

fn report(result: Result<()>) -> ExitCode {
    if let Err(error) = result {
        eprintln!("demo: {error:#}");
        return ExitCode::FAILURE;
    }
    println!("\nDone. Everything the demo started is stopped.");
    ExitCode::SUCCESS
}

async fn run(
    demo: impl AsyncFnOnce(&Path, &Path) -> Result<()>,
    on_signal: fn(&str) -> Result<()>,
) -> Result<()> {
    init();
    let envoy = find_envoy()?;
    let dir = tempfile::Builder::new()
        .prefix("ikada-demo-")
        .tempdir()
        .context("cannot make a temporary directory")?;
    let mut term = signal(SignalKind::terminate())?;
    // The processes end when this function returns.
    let result = tokio::select! {
        result = demo(dir.path(), &envoy) => result,
        _ = tokio::signal::ctrl_c() => return on_signal("interrupted"),
        _ = term.recv() => return on_signal("terminated"),
    };
    result.with_context(|| format!("failed, the logs are in {}", dir.keep().display()))
}

/// Prints a heading.
pub fn step(text: &str) {
    println!("\n\x1b[1m{text}\x1b[0m");
}

/// Prints something that was seen.
pub fn fact(text: &str) {
    println!("   {text}");
}
