//! `ikada-chaos`: breaks a real cluster and judges what its clients saw.

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use ikada_harness::Program;
use ikada_jepsen::{
    bed,
    check::{Verdict, linear::Bounds},
    failover_table::FailoverTable,
    harm::{
        self, bounds::HarmFindings, fault::HarmStepRequest, scenario::PlanRequest,
        simulation::SimulationOptions,
    },
    history,
    judge::{Checker, judge_all},
    maintenance::{self, Operation},
    nemesis::StepRequest,
    options::{MeshOptions, Options},
    remote::{self, RemoteArgs},
    rng,
    run::{self, Report},
    timeline::MeshTimeline,
    tools::find_prometheus,
    topology::Topology,
};
use std::{
    ops::Range,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

const EXAMPLES: &str = "Examples:
  ikada-chaos run --mesh --time 600
  ikada-chaos harm --simulate
  ikada-chaos remote --command 'ssh root@{node}' cp-1 cp-2 cp-3";
const RUN_EXAMPLES: &str = "Examples:
  ikada-chaos run --time 60                     # only the store; needs no root
  ikada-chaos run --mesh --zones --time 1800
  ikada-chaos run --mesh --failover
  ikada-chaos run --mesh --failover --incidents 60
  ikada-chaos run --mesh --closed-zones
  ikada-chaos run --mesh --faults none:10,hung-disk,broken-link+slow-disk:120";
const HARM_EXAMPLES: &str = "Examples:
  ikada-chaos harm --simulate --seeds 0..10000  # in process; needs no root
  ikada-chaos harm --simulate --seeds 7..8      # one seed, second by second
  ikada-chaos harm --time 1350
  ikada-chaos harm --zones --time 1350 --seed 7
  ikada-chaos harm --faults late-start@db-1:30,database-outage:40+restart@back-1:45-48";
const MAINTENANCE_EXAMPLES: &str = "Examples:
  ikada-chaos maintenance --time 1800           # one new seed after another
  ikada-chaos maintenance --seed 7
  ikada-chaos maintenance --steps backup,join,join,restore,rotate-cluster";
const CHECK_EXAMPLES: &str = "Examples:
  ikada-chaos check history.edn
  ikada-chaos check history.edn --checker denials";
const TABLE_EXAMPLES: &str = "Examples:
  ikada-chaos table seed-1-0/history.edn seed-2-0/history.edn";
/// A simulation prints its progress after this many seeds.
const SEEDS_PER_LINE: u16 = 1000;

/// Injects faults into a real mesh or cluster, and checks what its clients saw.
#[derive(Parser)]
#[command(name = "ikada-chaos", version, long_about = None, after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start nodes, break them for a while, check the history. Without root, a power loss only
    /// kills a node.
    #[command(after_help = RUN_EXAMPLES)]
    Run(RunArgs),
    /// Break a running cluster of systemd machines through a command such as ssh, and check the
    /// history. Never use it on a production cluster.
    #[command(after_help = remote::EXAMPLES)]
    Remote(RemoteArgs),
    /// Give the same applications the same calls and faults with and without the mesh, and check
    /// that the mesh does no harm. Without --simulate, it needs root and Envoy.
    #[command(after_help = HARM_EXAMPLES)]
    Harm(HarmArgs),
    /// Rotate keys and restore backups while machines reboot, lose power and have full disks. Check
    /// that every machine connects, and that no call reaches a wrong service. It needs root and
    /// Envoy.
    #[command(after_help = MAINTENANCE_EXAMPLES)]
    Maintenance(MaintenanceArgs),
    /// Check a history that was written before.
    #[command(after_help = CHECK_EXAMPLES)]
    Check {
        /// File in Jepsen's form.
        history: PathBuf,
        /// Only these checkers: register, set, watch, order, sync, calls, denials, verdicts,
        /// recovery, failover, tunnels, duplicates, incidents.
        #[arg(long)]
        checker: Vec<String>,
    },
    /// Print the seconds until calls worked and the calls lost, for each fault of runs with
    /// --failover. A fault that occurred several times gets its worst figures.
    #[command(after_help = TABLE_EXAMPLES)]
    Table {
        /// The histories of those runs.
        #[arg(required = true)]
        histories: Vec<PathBuf>,
    },
}

#[derive(clap::Args)]
struct RunArgs {
    /// Also run sidecars and applications, and check calls, denials, verdicts and recovery. It
    /// needs root, Envoy and Prometheus.
    #[arg(long)]
    mesh: bool,
    /// Break applications, machines, sidecars, ingresses and links instead of nodes, and check that
    /// calls fail over. The mesh has a global and three zones, and the store is not checked.
    #[arg(long, requires = "mesh", conflicts_with_all = ["zones", "stale_reads"])]
    failover: bool,
    /// Cause this many incidents in two zones: single faults, pairs, and faults at the end of a
    /// chain of services. Check only that `ikadactl top` and `check` name their roots and count the
    /// calls [default: 60, or one pass through --faults].
    #[arg(long, requires = "failover", conflicts_with = "time")]
    #[arg(value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    incidents: Option<Option<u16>>,
    /// Put two of three zones behind NAT, break the tunnels to them, and check that new calls pass.
    /// The store is not checked, and Prometheus is not needed.
    #[arg(long, requires = "mesh", conflicts_with_all = ["zones", "failover", "stale_reads"])]
    closed_zones: bool,
    /// How long things are broken, in seconds [default: 300, or one pass through --faults or the
    /// faults of --failover or --closed-zones].
    #[arg(long)]
    time: Option<u64>,
    /// Inject these faults in order. Join names with + for faults at the same time, and write none
    /// for a step without a fault. An unknown name lists the known ones [default: as the seed
    /// chooses].
    #[arg(long, value_name = "NAME[+NAME][:SECONDS]", value_delimiter = ',')]
    faults: Vec<StepRequest>,
    /// Divide the nodes' timeouts of minutes by this factor. The checkers' bounds stay the same.
    /// With --failover or --closed-zones, the default is 1.
    #[arg(long, default_value_t = 10, requires = "mesh")]
    #[arg(default_value_if("failover", "true", "1"))]
    #[arg(default_value_if("closed_zones", "true", "1"))]
    #[arg(value_name = "FACTOR", value_parser = clap::value_parser!(u32).range(1..=20))]
    speedup: u32,
    /// Set Raft's heartbeat, and scale the election timeouts with it. A small machine needs about
    /// 500 for all these nodes [default: that of the profile lan].
    #[arg(long, requires = "mesh")]
    #[arg(value_name = "MILLISECONDS", value_parser = clap::value_parser!(u32).range(50..=1000))]
    heartbeat: Option<u32>,
    /// Take ikada-cp, ikada-dp and ikadactl from this directory [default: IKADA_BIN_DIR, or that of
    /// this program].
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Run this Envoy [default: IKADA_ENVOY, or envoy in PATH].
    #[arg(long, value_name = "FILE", requires = "mesh")]
    envoy: Option<PathBuf>,
    /// What is broken when follows from it [default: another one each time].
    #[arg(long)]
    seed: Option<u64>,
    /// How many nodes. With --failover or --closed-zones, the default is 1.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    #[arg(default_value_if("failover", "true", "1"))]
    #[arg(default_value_if("closed_zones", "true", "1"))]
    nodes: u8,
    /// A global and a zone of that many nodes each, and a zone of one node.
    #[arg(long)]
    zones: bool,
    /// Where the directory of the run is made.
    #[arg(long, default_value = "target/chaos")]
    out: PathBuf,
    /// The control plane. Repeat it to mix versions, which alternate among the nodes [default:
    /// ikada-cp in --bin-dir].
    #[arg(long)]
    program: Vec<PathBuf>,
    /// A library that is loaded into the nodes before all others, to break them on purpose and see
    /// that it is noticed.
    #[arg(long, value_name = "FILE")]
    preload: Option<PathBuf>,
    /// Clients take stale reads for linearizable ones, to see that it is noticed.
    #[arg(long)]
    stale_reads: bool,
    /// Where the machine does not allow it, say so and succeed; but fail where CI=true.
    #[arg(long)]
    skip_when_impossible: bool,
}

#[derive(clap::Args)]
struct HarmArgs {
    /// Run the sidecars' decisions in process, against a model of Envoy and the nodes.
    #[arg(long, conflicts_with_all = ["time", "seed", "bin_dir", "envoy", "out"])]
    simulate: bool,
    /// The seeds to simulate, without the last. Each has its own services and faults.
    #[arg(long, requires = "simulate", value_name = "FROM..TO", value_parser = parse_seeds)]
    #[arg(default_value = "0..1000")]
    seeds: Range<u64>,
    /// Add a second zone with a standby instance. A simulation without --faults has it for half of
    /// the seeds anyway.
    #[arg(long)]
    zones: bool,
    /// Begin steps for this many seconds [default: 600, or one pass through --faults].
    #[arg(long, value_parser = clap::value_parser!(u64).range(..=604_800))]
    time: Option<u64>,
    /// The services, their traits and the faults follow from it [default: another one each time].
    #[arg(long)]
    seed: Option<u64>,
    /// Run these steps. Join faults with + for one step. A target is a service or an instance, and
    /// a time is a length or FROM-UNTIL in seconds. An unknown name lists the known ones [default:
    /// as the seed chooses].
    #[arg(long, value_name = "NAME[@TARGET][:TIME]", value_delimiter = ',')]
    faults: Vec<HarmStepRequest>,
    /// Also draw the capacities and the pairs of faults with which the mesh is known to do harm.
    #[arg(long)]
    known_harms: bool,
    /// Take ikada-cp, ikada-dp and ikadactl from this directory [default: IKADA_BIN_DIR, or that of
    /// this program].
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Run this Envoy [default: IKADA_ENVOY, or envoy in PATH].
    #[arg(long, value_name = "FILE")]
    envoy: Option<PathBuf>,
    /// Where the directory of the run is made.
    #[arg(long, default_value = "target/chaos")]
    out: PathBuf,
}

#[derive(clap::Args)]
struct MaintenanceArgs {
    /// Begin a run with the next seed until this many seconds have passed, or one fails [default:
    /// one run].
    #[arg(long)]
    time: Option<u64>,
    /// The steps and the faults follow from it [default: another one each time].
    #[arg(long)]
    seed: Option<u64>,
    /// Run these steps, with the faults of the seed [default: as the seed chooses].
    #[arg(long, value_delimiter = ',', conflicts_with = "time")]
    steps: Vec<Operation>,
    /// Take ikada-cp, ikada-dp and ikadactl from this directory [default: IKADA_BIN_DIR, or that of
    /// this program].
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Run this Envoy [default: IKADA_ENVOY, or envoy in PATH].
    #[arg(long, value_name = "FILE")]
    envoy: Option<PathBuf>,
    /// Where the directory of the run is made.
    #[arg(long, default_value = "target/chaos")]
    out: PathBuf,
}

impl HarmArgs {
    fn plan_request(&self) -> PlanRequest {
        PlanRequest {
            steps: self.faults.clone(),
            allows_known_harms: self.known_harms,
        }
    }
}

fn parse_seeds(text: &str) -> Result<Range<u64>> {
    let (from, to) = text.split_once("..").context("write it like 0..10000")?;
    let seeds = from.parse()?..to.parse()?;
    ensure!(!seeds.is_empty(), "the range has no seed");
    Ok(seeds)
}

impl RunArgs {
    fn mesh_options(&self) -> Result<MeshOptions> {
        let programs = find_mesh_programs(self.bin_dir.as_deref(), self.envoy.as_deref())?;
        let evaluates_alerts = self.incidents.is_none() && !self.closed_zones;
        Ok(MeshOptions {
            prometheus: evaluates_alerts.then(find_prometheus).transpose()?,
            speedup: self.speedup,
            heartbeat_millis: self.heartbeat,
            ..programs
        })
    }
}

fn find_program(bin_dir: Option<&Path>, name: &str) -> Result<PathBuf> {
    match bin_dir {
        Some(dir) => absolute(&dir.join(name)),
        None => absolute(&ikada_harness::program(name)?),
    }
}

/// Returns the options of a mesh that has its real timeouts, and no Prometheus.
fn find_mesh_programs(bin_dir: Option<&Path>, envoy: Option<&Path>) -> Result<MeshOptions> {
    let envoy = envoy
        .map(Path::to_owned)
        .or_else(|| std::env::var_os("IKADA_ENVOY").map(PathBuf::from))
        .or_else(|| bed::find("envoy"))
        .context("there is no envoy in PATH: set --envoy")?;
    Ok(MeshOptions {
        ikada_dp: find_program(bin_dir, "ikada-dp")?,
        ikadactl: find_program(bin_dir, "ikadactl")?,
        envoy: absolute(&envoy)?,
        prometheus: None,
        speedup: 1,
        heartbeat_millis: None,
    })
}

fn absolute(program: &Path) -> Result<PathBuf> {
    Ok(Program::at(program)?.path)
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Run(args) => start(args),
        Command::Remote(args) => {
            remote::run(&args, args.seed.unwrap_or_else(new_seed)).map(|report| show(&report))
        }
        Command::Harm(args) if args.simulate => simulate_harm(args),
        Command::Harm(args) => run_harm(&args),
        Command::Maintenance(args) => match args.time {
            Some(seconds) => repeat_maintenance(&args, Duration::from_secs(seconds)),
            None => run_maintenance(&args),
        },
        Command::Check { history, checker } => check(&history, &checker),
        Command::Table { histories } => print_table(&histories),
    };
    match result {
        Ok(code) => code,
        Err(e) => {
            eprintln!("ikada-chaos: {e:#}");
            ExitCode::from(2)
        }
    }
}

fn start(args: RunArgs) -> Result<ExitCode> {
    if let Err(e) = bed::prepare(args.mesh) {
        if args.skip_when_impossible && std::env::var("CI").as_deref() != Ok("true") {
            println!("chaos on real processes: SKIPPED, {e:#}");
            return Ok(ExitCode::SUCCESS);
        }
        return Err(e.context("chaos on real processes is not possible here"));
    }
    bed::enter()?;
    let seed = args.seed.unwrap_or_else(new_seed);
    let mesh = args.mesh.then(|| args.mesh_options()).transpose()?;
    let mut programs = args
        .program
        .iter()
        .map(|path| absolute(path))
        .collect::<Result<Vec<_>>>()?;
    if programs.is_empty() {
        programs.push(find_program(args.bin_dir.as_deref(), "ikada-cp")?);
    }

    std::fs::create_dir_all(&args.out)?;
    let out = std::fs::canonicalize(&args.out)?;
    let usual_time = if args.faults.is_empty() && !args.failover && !args.closed_zones {
        300
    } else {
        0
    };
    let time = Duration::from_secs(args.time.unwrap_or(usual_time));
    let preload = args
        .preload
        .map(|p| std::fs::canonicalize(&p).with_context(|| p.display().to_string()))
        .transpose()?;
    let topology = if args.incidents.is_some() {
        Topology::for_incidents(args.nodes.into())
    } else if args.failover {
        Topology::for_failover(args.nodes.into())
    } else if args.closed_zones {
        Topology::with_closed_zones(args.nodes.into())
    } else if args.zones {
        Topology::with_zones(args.nodes.into())
    } else {
        Topology::alone(args.nodes.into())
    };
    let report = run::run(&Options {
        time,
        seed,
        topology,
        out,
        programs,
        preload,
        stale_reads: args.stale_reads,
        faults: args.faults,
        incident_count: args.incidents.flatten().map(usize::from),
        mesh,
    })?;
    let code = show(&report);
    if !report.interrupted && !report.is_valid() {
        println!("to repeat the plan, give the same options and --seed {seed}");
    }
    Ok(code)
}

fn simulate_harm(args: HarmArgs) -> Result<ExitCode> {
    let options = SimulationOptions {
        request: args.plan_request(),
        has_zones: args.zones,
        defect: None,
    };
    let seeds = args.seeds;
    if seeds.end - seeds.start == 1 {
        for step in options.plan(seeds.start)? {
            println!("{}\n{step}\n{}", step.layout, step.describe_traits());
            println!("{}", options.execute(&step).describe_seconds(&step.layout));
        }
    }

    let mut findings = HarmFindings::default();
    for start in seeds.clone().step_by(SEEDS_PER_LINE.into()) {
        let part = start..seeds.end.min(start.saturating_add(SEEDS_PER_LINE.into()));
        let found = options.evaluate(part.clone())?;
        println!("seeds {part:?}: {} violation(s)", found.violations.len());
        for (bound, text) in &found.violations {
            println!("    INVALID {}: {text}", bound.name());
        }
        findings.merge(found);
    }

    let report = Report {
        rows: findings.rows(),
        dir: PathBuf::new(),
        interrupted: false,
    };
    print!("\n{}", report.table());
    Ok(ExitCode::from(u8::from(!report.is_valid())))
}

fn run_harm(args: &HarmArgs) -> Result<ExitCode> {
    bed::prepare(true).context("a real mesh is not possible here, but --simulate is")?;
    bed::enter()?;
    std::fs::create_dir_all(&args.out)?;

    let bin_dir = args.bin_dir.as_deref();
    let usual_time = if args.faults.is_empty() { 600 } else { 0 };
    let options = Options {
        time: Duration::from_secs(args.time.unwrap_or(usual_time)),
        seed: args.seed.unwrap_or_else(new_seed),
        topology: if args.zones {
            Topology::with_zones(1)
        } else {
            Topology::alone(1)
        },
        out: std::fs::canonicalize(&args.out)?,
        programs: vec![find_program(bin_dir, "ikada-cp")?],
        preload: None,
        stale_reads: false,
        faults: Vec::new(),
        incident_count: None,
        mesh: Some(find_mesh_programs(bin_dir, args.envoy.as_deref())?),
    };
    let report = harm::real::run(&options, &args.plan_request())?;
    Ok(show_steps(&report))
}

fn run_maintenance(args: &MaintenanceArgs) -> Result<ExitCode> {
    bed::prepare(true).context("a real mesh is not possible here")?;
    bed::enter()?;
    std::fs::create_dir_all(&args.out)?;

    let bin_dir = args.bin_dir.as_deref();
    let options = Options {
        time: Duration::ZERO,
        seed: args.seed.unwrap_or_else(new_seed),
        topology: Topology::alone(1),
        out: std::fs::canonicalize(&args.out)?,
        programs: vec![find_program(bin_dir, "ikada-cp")?],
        preload: None,
        stale_reads: false,
        faults: Vec::new(),
        incident_count: None,
        mesh: Some(find_mesh_programs(bin_dir, args.envoy.as_deref())?),
    };
    Ok(show_steps(&maintenance::run(&options, &args.steps)?))
}

/// Each seed gets a process of its own, and with it new namespaces.
fn repeat_maintenance(args: &MaintenanceArgs, time: Duration) -> Result<ExitCode> {
    let began = Instant::now();
    let first = args.seed.unwrap_or_else(new_seed);
    let mut seed = first;
    loop {
        let mut run = std::process::Command::new("setpriv");
        run.args(["--pdeathsig", "KILL"]);
        run.arg(std::env::current_exe()?);
        run.args(["maintenance", "--seed", &seed.to_string()]);
        run.arg("--out").arg(&args.out);
        for (flag, path) in [("--bin-dir", &args.bin_dir), ("--envoy", &args.envoy)] {
            if let Some(path) = path {
                run.arg(flag).arg(path);
            }
        }

        let status = run.status().context("setpriv")?;
        if !status.success() {
            println!("to repeat the plan, give --seed {seed} without --time");
            return Ok(u8::try_from(status.code().unwrap_or(137))?.into());
        }
        if began.elapsed() >= time {
            println!("the seeds from {first} to {seed} are valid");
            return Ok(ExitCode::SUCCESS);
        }
        seed = seed.wrapping_add(1);
    }
}

fn show_steps(report: &Report) -> ExitCode {
    println!("\n{}", report.table());
    println!("steps and logs: {}", report.dir.display());
    if report.interrupted {
        println!("stopped before its end");
        return ExitCode::from(130);
    }
    ExitCode::from(u8::from(!report.is_valid()))
}

fn new_seed() -> u64 {
    rng::unique_number() % 1_000_000_000
}

fn show(report: &Report) -> ExitCode {
    println!("\n{}", report.table());
    println!("history and logs: {}", report.dir.display());
    if report.interrupted {
        println!("stopped before its end");
        return ExitCode::from(130);
    }
    if report.is_valid() {
        return ExitCode::SUCCESS;
    }
    println!(
        "check the history again: ikada-chaos check {}/history.edn",
        report.dir.display()
    );
    ExitCode::FAILURE
}

fn print_table(files: &[PathBuf]) -> Result<ExitCode> {
    let mut table = FailoverTable::default();
    for file in files {
        let text = std::fs::read_to_string(file).with_context(|| file.display().to_string())?;
        let timeline = MeshTimeline::of(&history::parse(&text)?)?;
        table
            .add_run(&timeline)
            .with_context(|| file.display().to_string())?;
    }
    print!("{table}");
    Ok(ExitCode::SUCCESS)
}

fn check(file: &PathBuf, names: &[String]) -> Result<ExitCode> {
    let text = std::fs::read_to_string(file).with_context(|| file.display().to_string())?;
    let named =
        |n: &String| Checker::by_name(n).with_context(|| format!("there is no checker {n:?}"));
    let checkers = names.iter().map(named).collect::<Result<Vec<_>>>()?;
    let findings = judge_all(&history::parse(&text)?, &checkers, Bounds::default())?;
    for f in &findings {
        println!("{:<12} {} ({})", f.checker.name(), f.verdict, f.looked_at);
    }
    Ok(if findings.iter().all(|f| f.verdict == Verdict::Valid) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
