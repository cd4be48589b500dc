//! One control plane with the simulated proxies of a scenario.

use anyhow::Result;
use ikada_bench::nodes;
use ikada_cli::ServerTrust;
use ikada_harness::{Node, Program, api_url};
use ikada_loadgen::{
    api::Api,
    fleet::{Fleet, Target},
    report::Report,
    scenario::{Scenario, Span, Step, Times},
    usage::{self, Usage},
};
use nix::sys::signal::Signal;
use std::{path::Path, time::Duration};

/// Longest time until all proxies are configured.
pub const CONNECT: Duration = Duration::from_secs(600);
/// Longest time until a node is quiet, or has stopped.
pub const SETTLE: Duration = Duration::from_secs(60);
/// A control plane that has just started is not empty yet of what starting takes.
const BEFORE_EMPTY: Duration = Duration::from_secs(3);

/// A control plane with the proxies of a scenario.
pub struct Bed {
    /// The control plane.
    pub cp: Node,
    /// The proxies.
    pub fleet: Fleet,
    /// The process before anything was in it, or with the installed mesh but no proxies.
    pub empty: Usage,
}

/// Repetitions of a change.
pub fn times(times: usize, pause: Duration) -> Times {
    Times {
        times,
        pause: Span(pause),
        timeout: Span(Duration::from_secs(120)),
        keep: false,
    }
}

impl Bed {
    /// Starts a control plane, and makes the mesh and its proxies; none is connected.
    pub async fn start(program: &Program, dir: &Path, scenario: &Scenario) -> Result<Bed> {
        let cp = nodes::config(program, dir, "cp")?.launch()?;
        nodes::serves(&cp).await?;
        tokio::time::sleep(BEFORE_EMPTY).await;
        let mut empty = usage::of(cp.process.id())?;
        let target = Target {
            dp_addresses: vec![nodes::dp_address(&cp)],
            ca: None,
            api: api(&cp)?,
            pid: Some(cp.process.id()),
        };
        let fleet = Fleet::new(scenario, target).await?;
        if scenario.installed.is_some() {
            tokio::time::sleep(BEFORE_EMPTY).await;
            empty = usage::of(cp.process.id())?;
        }
        Ok(Bed { fleet, cp, empty })
    }

    /// A step, told on standard error.
    pub async fn step(&self, step: Step) -> Report {
        let report = self.fleet.run(&step).await;
        eprintln!("  {}", report.text());
        report
    }

    /// All connect for the first time and are registered; an error when they are not configured.
    pub async fn connect(&self) -> Result<Report> {
        let report = self.fleet.connect_all(false, CONNECT).await;
        report.inspect(|r| eprintln!("  {}", r.text()))
    }

    /// The control plane ends with the proxies connected, and starts again; then all come at once.
    /// The process is a new one, so its CPU time and its peak are those of its start too.
    pub async fn restart(&mut self, resume: bool) -> Result<Report> {
        self.cp.process.signal(Signal::SIGTERM)?;
        self.cp.process.wait(SETTLE).await?;
        self.fleet.disconnect().await;
        self.cp.relaunch()?;
        nodes::serves(&self.cp).await?;
        self.fleet.set_pid(self.cp.process.id());
        let report = self.fleet.connect_all(resume, CONNECT).await?;
        eprintln!(
            "  {} {}",
            if resume { "resume" } else { "restart" },
            report.text()
        );
        Ok(report)
    }

    /// Waits until nothing is sent any more.
    pub async fn settle(&self) -> Report {
        self.step(Step::Settle(Span(SETTLE))).await
    }
}

/// A mesh with mTLS and the default policies, in which each sidecar reaches 20 services by explicit
/// outbounds.
pub fn mesh(services: usize, sidecars: usize) -> Result<Scenario> {
    let mut scenario = Scenario::parse(&format!(
        "{{name: bench, services: {services}, instances: 1}}"
    ))?;
    scenario.resize(sidecars);
    Ok(scenario)
}

/// A client of a node's REST API.
pub fn api(cp: &Node) -> Result<Api> {
    Api::new(
        &api_url(cp),
        None,
        &ServerTrust {
            ca_pem: None,
            skip_verify: true,
        },
    )
}

/// Seconds until the last proxy was configured.
pub fn seconds(report: &Report) -> f64 {
    report
        .connect
        .as_ref()
        .map_or(f64::INFINITY, |c| c.max / 1000.0)
}
