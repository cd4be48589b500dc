//! Chaos on a cluster that already runs under systemd. Everything goes through one command that the
//! operator supplies, such as ssh.

mod machine;
mod machines;
mod plan;
mod session;
pub mod shell;

use crate::{
    check::Verdict,
    http::{PORT, Route},
    rng::Rng,
    run::{self, Report, Testbed},
    tools::find_prometheus,
    topology::Topology,
    workload::Shared,
};
use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use machine::RemoteMachine;
use machines::Machines;
use plan::SECONDS_PER_LASTING_FAULT;
use shell::{PLACEHOLDER, Shell};
use std::{collections::BTreeSet, path::PathBuf, sync::atomic::Ordering};

/// The end of the command's help.
pub const EXAMPLES: &str = "Examples:
  Check access and print the plan, without breaking anything:
    ikada-chaos remote --command 'ssh root@{node}' cp-1 cp-2 cp-3
  Break the cluster for ten minutes, with power losses:
    ikada-chaos remote --command 'ssh ops@{node} sudo' --time 600 --yes \\
      --power-off 'virsh destroy {node}' --power-on 'virsh start {node}' cp-1 cp-2 cp-3";

/// The arguments of `ikada-chaos remote`.
#[derive(clap::Args, Clone, Debug)]
pub struct RemoteArgs {
    /// The machines of all members of one cluster, which is a standalone zone or a global.
    #[arg(required = true, value_name = "NODE", value_parser = node_name)]
    pub nodes: Vec<String>,
    /// Run scripts as root on a machine with this command. {node} stands for the machine, and the
    /// script is added as the last argument.
    #[arg(long, value_parser = template)]
    pub command: String,
    /// Cut a machine's power with this local command. Without it the plan has no power losses.
    #[arg(long, value_name = "COMMAND", value_parser = template, requires = "power_on")]
    pub power_off: Option<String>,
    /// Start a machine with this local command.
    #[arg(long, value_name = "COMMAND", value_parser = template, requires = "power_off")]
    pub power_on: Option<String>,
    /// The HTTP port of the API on each machine's loopback interface.
    #[arg(long, default_value_t = PORT)]
    pub api_port: u16,
    /// The HTTP port of the metrics on each machine's loopback interface. If this machine has the
    /// program prometheus, it evaluates the shipped alerts on them.
    #[arg(long, default_value_t = 5680)]
    pub metrics_port: u16,
    /// Inject faults for this many seconds. From 150 on, the verdicts are checked too.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(7..=86_400))]
    pub time: u64,
    /// Derive the plan of faults from this number [default: a new one].
    #[arg(long)]
    pub seed: Option<u64>,
    /// Create the directory of the run here.
    #[arg(long, default_value = "target/chaos")]
    pub out: PathBuf,
    /// Break the cluster. Without this, the command only checks its access, ends the faults of a
    /// killed run, and prints the plan.
    #[arg(long)]
    pub yes: bool,
}

fn node_name(text: &str) -> Result<String, &'static str> {
    let is_plain = text.starts_with(char::is_alphanumeric)
        && text
            .chars()
            .all(|c| c.is_alphanumeric() || ".-_:".contains(c));
    if is_plain {
        Ok(text.to_owned())
    } else {
        Err("it must be a host name or an address")
    }
}

fn template(text: &str) -> Result<String, String> {
    if text.contains(PLACEHOLDER) {
        Ok(text.to_owned())
    } else {
        Err(format!("it must contain {PLACEHOLDER}"))
    }
}

/// Logs in to all machines, and checks that each has what the faults need.
async fn open_machines(args: &RemoteArgs) -> Result<Vec<RemoteMachine>> {
    let mut named = BTreeSet::new();
    for node in &args.nodes {
        ensure!(named.insert(node), "{node} is named twice");
    }

    let shells = args
        .nodes
        .iter()
        .map(|node| Shell::new(&args.command, node));
    try_join_all(shells.map(RemoteMachine::open)).await
}

/// Creates a token that outlasts the run, and returns the way to each node's API.
async fn routes(args: &RemoteArgs, machines: &[RemoteMachine]) -> Result<Vec<Route>> {
    let hours = args.time / 1200 + 1;
    let generate = format!(
        "ikadactl generate user-token --name ikada-chaos --group mesh-system:admin --valid-for \
         {hours}h"
    );
    let token = machines
        .first()
        .context("no node is named")?
        .session
        .run(&generate)
        .await
        .context("cannot generate a user token")?;

    Ok(machines
        .iter()
        .map(|machine| Route::Relay {
            shell: machine.shell.clone(),
            port: args.api_port,
            token: token.clone(),
        })
        .collect())
}

/// Runs the plan of `seed`, heals the cluster, and deletes what the clients wrote.
pub fn run(args: &RemoteArgs, seed: u64) -> Result<Report> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("runtime")?;
    let opened = runtime.block_on(open_machines(args))?;
    let routes = runtime.block_on(routes(args, &opened))?;
    let (dir, _lock) = run::directory(&args.out, seed)?;
    let rng = Rng::new(seed);
    let topology = Topology::alone(opened.len());
    let shared = Shared::new(
        &dir.join("history.edn"),
        topology.clone(),
        routes,
        rng.fork(1),
        false,
    )?;
    let mut machines = Machines::find(args, opened, shared.clone(), runtime.handle().clone())?;

    let plan = plan::plan(args, &rng, &topology, machines.voters)?;
    let names: String = args
        .nodes
        .iter()
        .zip(1..)
        .map(|(node, number)| format!("n{number} is {node}\n"))
        .collect();
    let plan_text = run::announce(&plan, seed, &dir) + &names;
    print!("{names}");
    for mesh in machines.leftover_meshes()? {
        println!("the run replaces the mesh {mesh}, which an earlier run has left");
    }

    let checks_verdicts = args.time >= SECONDS_PER_LASTING_FAULT;
    let mut prometheus = None;
    if checks_verdicts {
        prometheus = machines
            .require_metrics()
            .and_then(|()| find_prometheus())
            .inspect_err(|error| println!("the alerts are NOT checked: {error:#}"))
            .ok();
    } else {
        println!("the verdicts are NOT checked: that needs --time {SECONDS_PER_LASTING_FAULT}");
    }
    if !args.yes {
        bail!("no fault was injected. To carry out this plan, add --seed {seed} --yes");
    }

    let interrupted = run::watch_signals(&runtime);
    let mut rows = Vec::new();
    if let Err(error) = machines.create_meshes().and_then(|()| {
        if checks_verdicts {
            machines.start_tools(prometheus, &dir)?;
        }
        run::broken(
            &mut machines,
            &shared,
            &runtime,
            &plan,
            &interrupted,
            &mut rows,
        )
    }) {
        let healed = machines.heal().and_then(|()| machines.recover());
        let findings = [Some(error), healed.err()]
            .into_iter()
            .flatten()
            .map(|error| format!("{error:#}"))
            .collect();
        rows.push((
            "runner".to_owned(),
            Verdict::Invalid(findings),
            "the plan could not be carried out".to_owned(),
        ));
    }
    shared.stop.store(true, Ordering::Relaxed);
    shared.watched.store(true, Ordering::Relaxed);
    rows.extend(machines.finish(&dir));
    run::conclude(
        &shared,
        rows,
        &dir,
        &plan_text,
        interrupted.load(Ordering::Relaxed),
    )
}
