//! Runs `ikadactl` without a configuration file.

use crate::{Node, api_url, program};
use anyhow::{Result, ensure};
use std::process::{Output, Stdio};
use tokio::process::Command;

async fn run(args: &[&str]) -> Result<Output> {
    let mut command = Command::new(program("ikadactl")?);
    command.arg("--no-config").args(args).stdin(Stdio::null());
    Ok(command.output().await?)
}

fn stdout_of_success(args: &[&str], output: &Output) -> Result<String> {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "ikadactl {}: {stdout}{stderr}",
        args.join(" ")
    );
    Ok(stdout.into_owned())
}

/// Runs a command against a node, and returns its standard output. If the command fails, the error
/// has all that it printed.
pub async fn ikadactl(cp: &Node, args: &[&str]) -> Result<String> {
    let output = run(&[&["--address", api_url(cp).as_str()], args].concat()).await?;
    stdout_of_success(args, &output)
}

/// Runs a command, with or without a node, for a test that checks the exit status itself.
///
/// # Panics
/// If `ikadactl` cannot be started.
pub async fn ctl(cp: Option<&Node>, args: &[&str]) -> Output {
    let url = cp.map(api_url);
    let mut args = args.to_vec();
    if let Some(url) = &url {
        args.extend(["--address", url.as_str()]);
    }
    run(&args).await.unwrap()
}

/// Returns the standard output of [`ctl`].
///
/// # Panics
/// If the command fails.
pub async fn ctl_ok(cp: Option<&Node>, args: &[&str]) -> String {
    stdout_of_success(args, &ctl(cp, args).await).unwrap()
}
