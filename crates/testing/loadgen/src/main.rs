//! `ikada-loadgen`: simulated proxies for sizing a control plane (docs/contribute/testing.md).

/// As in the control plane: memory is taken and given back by different threads.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use ikada_cli::ServerTrust;
use ikada_loadgen::{
    api::Api,
    fleet::{Fleet, Target},
    scenario::{Scenario, Variant},
};
use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

const EXAMPLES: &str = "Examples:
  ikada-loadgen run crates/testing/loadgen/scenarios/peer-300.yaml \
                        --skip-verify
  ikada-loadgen run my.yaml --proxies 3000 --variant sotw --cp-address \
                        cp.example:5678 --ca-cert-file ca.pem \\
      --api https://cp.example:5682 \
                        --token-file admin.token --json report.json
  ikada-loadgen run my.yaml --skip-verify --pid $(pidof ikada-cp)
  ikada-loadgen check my.yaml

A scenario (crates/testing/loadgen/src/scenario.rs has all fields and steps):
  name: example
  services: 100
  instances: 3
  reach: {services: 20}
  steps:
  - connect: {}
  - settle: 5s
  - endpoints: {times: 10}
  - servicePolicy: {times: 10}
  - meshPolicy: {times: 3}
  - churn: {rate: 20, for: 30s}
  - idle: 30s
  - reconnect: {}
  - reconnect: {resume: true}
  - nack: {proxies: 10, for: 10s}
  - slowReaders: {proxies: 10, for: 40s}";

/// Simulated proxies for sizing a Kuma-compatible control plane.
#[derive(Parser)]
#[command(version, after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Run the steps of a scenario; the exit code is 1 when one of them failed or a proxy missed a
    /// change.
    #[command(after_help = EXAMPLES)]
    Run(RunArgs),
    /// Say what is wrong with a scenario, and how many proxies it has.
    Check {
        /// The scenario.
        scenario: PathBuf,
    },
}

#[derive(clap::Args)]
struct RunArgs {
    /// The scenario.
    scenario: PathBuf,
    /// DP server of the control plane, `host:port`. Separate several nodes with commas.
    #[arg(long, default_value = "127.0.0.1:5678")]
    cp_address: String,
    /// REST API of the control plane.
    #[arg(long, default_value = "http://127.0.0.1:5681")]
    api: String,
    /// File with a user token of an admin; a control plane on this machine takes requests of its
    /// own machine without.
    #[arg(long)]
    token_file: Option<PathBuf>,
    /// CA certificates (PEM) of DP server and API.
    #[arg(long)]
    ca_cert_file: Option<PathBuf>,
    /// Do not check the certificates of DP server and API.
    #[arg(long, conflicts_with = "ca_cert_file")]
    skip_verify: bool,
    /// About this many proxies instead of those of the scenario: instances per service change.
    #[arg(long)]
    proxies: Option<usize>,
    /// How proxies speak, instead of what the scenario says.
    #[arg(long)]
    variant: Option<Variant>,
    /// Claim this generator in the installed mesh, as sidecars of another release do.
    #[arg(long)]
    generator: Option<String>,
    /// Process id of a control plane on this machine: its CPU time and memory are reported.
    #[arg(long)]
    pid: Option<u32>,
    /// Write the figures of all steps to this file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// After the scenario's steps, run one step for each line of standard input. Every report is
    /// printed as one line of JSON.
    #[arg(long)]
    stdin: bool,
}

fn read(path: &Path) -> Result<String> {
    ikada_fs::read_text(path).with_context(|| format!("cannot read {}", path.display()))
}

async fn run(args: RunArgs) -> Result<bool> {
    let mut scenario = Scenario::load(&args.scenario)?;
    if let Some(n) = args.proxies {
        scenario.resize(n);
    }
    if let Some(variant) = args.variant {
        scenario.variant = variant;
    }
    if let Some(generator) = args.generator {
        let installed = scenario.installed.as_mut();
        installed
            .context("--generator needs a scenario with the field installed")?
            .generator = generator;
    }
    scenario.check()?;
    if scenario.steps.is_empty() && !args.stdin {
        bail!("{} has no steps", args.scenario.display());
    }
    let ca = args.ca_cert_file.as_deref().map(read).transpose()?;
    let trust = ServerTrust {
        ca_pem: ca,
        skip_verify: args.skip_verify,
    };
    let ca = ikada_cli::trust_pem(&trust)?;
    let token = args
        .token_file
        .as_deref()
        .map(read)
        .transpose()?
        .map(|t| t.trim().to_owned());
    let api = Api::new(&args.api, token, &trust)?;
    if !args.stdin {
        println!(
            "{}: {} services, {} proxies, {:?}",
            scenario.name,
            scenario.services,
            scenario.sidecars(),
            scenario.variant
        );
    }
    let fleet = Fleet::new(
        &scenario,
        Target {
            dp_addresses: vec![args.cp_address],
            ca,
            api,
            pid: args.pid,
        },
    )
    .await?;
    let mut reports = Vec::new();
    let mut good = true;
    // Reading blocks only this thread. The proxies run on the others.
    let lines = args
        .stdin
        .then(|| std::io::stdin().lines())
        .into_iter()
        .flatten();
    for step in scenario
        .steps
        .iter()
        .cloned()
        .map(Ok)
        .chain(lines.map(|line| scenario.parse_step(&line?)))
    {
        let report = fleet.run(&step?).await;
        println!(
            "{}",
            if args.stdin {
                serde_json::to_string(&report)?
            } else {
                report.text()
            }
        );
        good &=
            report.failed.is_none() && report.propagation.as_ref().is_none_or(|p| p.missed == 0);
        let stop = report.failed.is_some() && !args.stdin;
        reports.push(report);
        if stop {
            break;
        }
    }
    if let Some(path) = &args.json {
        std::fs::write(path, serde_json::to_string_pretty(&reports)?)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(good)
}

#[tokio::main]
async fn main() -> Result<ExitCode> {
    rustls::crypto::aws_lc_rs::default_provider()
        .install_default()
        .ok();
    match Cli::parse().command {
        Action::Run(args) => Ok(if run(args).await? {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }),
        Action::Check { scenario } => {
            let s = Scenario::load(&scenario)?;
            println!(
                "{}: {} services, {} proxies, {} steps",
                s.name,
                s.services,
                s.sidecars(),
                s.steps.len()
            );
            Ok(ExitCode::SUCCESS)
        }
    }
}
