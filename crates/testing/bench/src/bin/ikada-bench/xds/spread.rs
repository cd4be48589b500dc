//! Shows what share of the proxies three voters and two learners carry, and how the shares recover
//! after a rolling restart.

use super::bed::{CONNECT, SETTLE, api, mesh, times};
use anyhow::{Result, ensure};
use ikada_bench::{
    nodes,
    report::Row,
    rows::{MIB, propagation, row},
};
use ikada_harness::{Node, Program};
use ikada_loadgen::{
    fleet::{Fleet, Target},
    scenario::Step,
    usage,
};
use nix::sys::signal::Signal;
use std::{
    path::Path,
    time::{Duration, Instant},
};

const LEARNERS: usize = 2;
pub const TARGET: &str = "each node within 15 % of the mean";
/// Longest wait for the proxies to spread.
const SPREAD: Duration = Duration::from_secs(900);

async fn shares(nodes: &[Node]) -> Result<Vec<usize>> {
    let mut shares = Vec::new();
    for node in nodes {
        shares.push(nodes::proxies(node).await?);
    }
    Ok(shares)
}

fn is_even(shares: &[usize], proxies: usize) -> bool {
    let mean = proxies as f64 / shares.len() as f64;
    shares.iter().sum::<usize>() == proxies
        && shares
            .iter()
            .all(|share| (*share as f64 - mean).abs() <= 0.15 * mean)
}

fn list<T>(values: &[T], show: impl Fn(&T) -> String) -> String {
    values.iter().map(show).collect::<Vec<_>>().join(", ")
}

fn usages(nodes: &[Node]) -> Result<Vec<usage::Usage>> {
    nodes
        .iter()
        .map(|node| usage::of(node.process.id()))
        .collect()
}

pub async fn run(sidecars: usize, dir: &Path) -> Result<Vec<Row>> {
    let mut nodes = nodes::start_cluster(&Program::built()?, dir, LEARNERS).await?;
    let scenario = mesh(1000, sidecars)?;
    let proxies = scenario.sidecars();
    let target = Target {
        dp_addresses: vec![list(&nodes, nodes::dp_address)],
        ca: None,
        api: api(&nodes[0])?,
        pid: None,
    };
    let fleet = Fleet::new(&scenario, target).await?;
    fleet.connect_all(false, CONNECT).await?;
    fleet.quiet(Duration::from_secs(3), SETTLE).await;
    let named =
        |what: &str| format!("{proxies} sidecars on 3 voters and {LEARNERS} learners: {what}");
    let first = shares(&nodes).await?;
    let mut rows = vec![row(
        named("proxies per node"),
        list(&first, usize::to_string),
        TARGET,
        is_even(&first, proxies),
    )];

    let before = usages(&nodes)?;
    rows.push(row(
        named("memory per node"),
        list(&before, |u| format!("{:.0} MiB", u.resident as f64 / MIB)),
        "none",
        true,
    ));
    let step = fleet
        .run(&Step::MeshPolicy(times(2, Duration::from_secs(2))))
        .await;
    rows.push(propagation(
        named("mesh-wide policy"),
        &step,
        None,
        f64::INFINITY,
        "all acknowledged",
    ));
    // The step ends by deleting its policy, which is its third change.
    let cpu: Vec<f64> = usages(&nodes)?
        .iter()
        .zip(&before)
        .map(|(after, before)| (after.cpu - before.cpu) / 3.0)
        .collect();
    rows.push(row(
        named("CPU of a mesh-wide policy per node"),
        list(&cpu, |s| format!("{s:.2} s")),
        "none",
        true,
    ));

    for node in &mut nodes {
        node.process.signal(Signal::SIGTERM)?;
        node.process.wait(SETTLE).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        fleet.configured(CONNECT).await?;
        node.relaunch()?;
        nodes::serves(node).await?;
    }
    let start = Instant::now();
    let mut now = shares(&nodes).await?;
    rows.push(row(
        named("proxies per node right after a rolling restart"),
        list(&now, usize::to_string),
        "none",
        true,
    ));
    while !is_even(&now, proxies) && start.elapsed() < SPREAD {
        eprintln!(
            "  after {:.0} s: {}",
            start.elapsed().as_secs_f64(),
            list(&now, usize::to_string)
        );
        tokio::time::sleep(Duration::from_secs(5)).await;
        now = shares(&nodes).await?;
    }
    let text = format!(
        "{} after {:.0} s",
        list(&now, usize::to_string),
        start.elapsed().as_secs_f64()
    );
    rows.push(row(
        named("proxies per node when they have spread"),
        text,
        TARGET,
        is_even(&now, proxies),
    ));
    let step = fleet.run(&Step::MeshPolicy(times(1, Duration::ZERO))).await;
    ensure!(
        super::figures::latency(&step).is_ok(),
        "a change did not reach all proxies after they had spread: {}",
        step.text()
    );
    Ok(rows)
}
