//! Executes steps with real nodes, sidecars and Envoys. The side without a mesh runs at the same
//! time, on hosts of its own.

mod application;
mod client;
mod side;
mod testbed;

use super::{
    bounds::{self, HarmFindings},
    known,
    layout::ChainLayout,
    observations::StepComparison,
    scenario::{self, HarmStep, PlanRequest},
};
use crate::{
    check::Verdict,
    cluster::Cluster,
    options::Options,
    rng::Rng,
    run::{self, Report, Testbed},
};
use anyhow::{Context, Result, ensure};
use side::RunningSide;
use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use testbed::{HarmTestbed, SideHosts};
use tokio::{runtime::Handle, task::JoinSet, time::Instant};

/// Executes the steps of one run.
struct StepRunner<'a> {
    runtime: &'a Handle,
    dir: &'a Path,
    interrupted: &'a AtomicBool,
    findings: HarmFindings,
}

/// Installs a mesh, executes the listed steps or those of the seed, and evaluates them.
pub fn run(options: &Options, request: &PlanRequest) -> Result<Report> {
    let mesh_options = options.mesh.as_ref().context("there is no mesh")?;
    let mut rng = Rng::new(options.seed);
    let layout = ChainLayout::for_real_run(&mut rng, !options.topology.zones.is_empty());
    let seconds = usize::try_from(options.time.as_secs())?;
    let plan = scenario::plan(&mut rng, &layout, request, seconds)?;

    let (dir, _lock) = run::directory(&options.out, options.seed)?;
    let mut plan_text = format!("seed {}, {layout}\n", options.seed);
    for (number, step) in (1..).zip(&plan) {
        plan_text += &format!("  {number:>2}. {step}\n");
    }
    print!("{}, {plan_text}", dir.display());

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let interrupted = run::watch_signals(&runtime);
    let hosts = testbed::host_count(&options.topology, &layout);
    let mut cluster = Cluster::with_hosts(options, hosts, &dir, runtime.handle())?;
    let mut runner = StepRunner {
        runtime: runtime.handle(),
        dir: &dir,
        interrupted: &interrupted,
        findings: HarmFindings::default(),
    };

    let mut failures = Vec::new();
    let outcome =
        HarmTestbed::start(&mut cluster, &layout, mesh_options, &dir).and_then(|mut testbed| {
            let outcome = runner.execute_plan(&mut testbed, &plan);
            failures = testbed.stop();
            outcome
        });
    failures.extend(outcome.err().map(|error| format!("{error:#}")));
    cluster.look_after();
    failures.append(&mut cluster.deaths);
    failures.extend(cluster.panics());
    cluster.remove();

    let mut rows = runner.findings.rows();
    let looked_at = "the runner's errors, and exits and panics of nodes and proxies".to_owned();
    rows.push(("processes".to_owned(), Verdict::of(failures), looked_at));
    let report = Report {
        rows,
        dir,
        interrupted: interrupted.load(Ordering::Relaxed),
    };
    let summary = format!("{plan_text}\n{}", report.table());
    fs::write(report.dir.join("summary.txt"), summary)?;
    Ok(report)
}

impl StepRunner<'_> {
    fn execute_plan(&mut self, testbed: &mut HarmTestbed<'_>, plan: &[HarmStep]) -> Result<()> {
        for (number, step) in (1..).zip(plan) {
            println!("step {number}, {} s: {step}", step.seconds());
            println!("    {}", step.describe_traits());
            if let Some(harm) = known::find_harm(&step.layout, &step.faults) {
                println!("    a known harm: {harm}");
            }
            let Some(sides) = self.execute(testbed, number, step)? else {
                break;
            };

            for period in bounds::periods(step) {
                println!(
                    "    seconds {period:?}: {} calls failed, and {} without the mesh",
                    sides.mesh.sum(&period, |it| it.failed),
                    sides.plain.sum(&period, |it| it.failed)
                );
            }
            let calm = &bounds::periods(step)[0];
            ensure!(
                sides.plain.sum(calm, |it| it.failed) <= step.layout.calls_per_second,
                "calls failed without a mesh and without a fault in step {number}, so this machine \
                 is too busy for a comparison"
            );

            let findings = HarmFindings::of_step(&format!("step {number}"), step, &sides);
            for (bound, text) in &findings.violations {
                println!("    INVALID {}: {text}", bound.name());
            }
            self.findings.merge(findings);
        }
        Ok(())
    }

    /// Returns `None` if the run was interrupted.
    fn execute(
        &self,
        testbed: &mut HarmTestbed<'_>,
        number: usize,
        step: &HarmStep,
    ) -> Result<Option<StepComparison>> {
        let start = Instant::now();
        let mut clients = JoinSet::new();
        let mesh = self.start_side(&testbed.mesh, RunningSide::new(step, start), &mut clients);
        let plain = self.start_side(&testbed.plain, RunningSide::new(step, start), &mut clients);

        for (second, conditions) in step.conditions.iter().enumerate() {
            std::thread::sleep(mesh.at(second) - Instant::now());
            if self.interrupted.load(Ordering::Relaxed) {
                return Ok(None);
            }
            testbed.apply(conditions)?;
        }
        self.runtime.block_on(clients.join_all());

        let sides = StepComparison {
            mesh: mesh.record().observations.clone(),
            plain: plain.record().observations.clone(),
        };
        let log = format!(
            "{step}\n\n{}\nErrors in the mesh:\n{}\n\nErrors without it:\n{}\n",
            sides.describe_seconds(&step.layout),
            mesh.record().errors.join("\n"),
            plain.record().errors.join("\n")
        );
        fs::write(self.dir.join(format!("step-{number}.txt")), log)?;
        Ok(Some(sides))
    }

    fn start_side(
        &self,
        hosts: &SideHosts,
        side: Arc<RunningSide>,
        clients: &mut JoinSet<()>,
    ) -> Arc<RunningSide> {
        for application in &hosts.applications {
            application.side.send_replace(Some(side.clone()));
        }
        clients.spawn_on(side.clone().make_calls(hosts.client.clone()), self.runtime);
        side
    }
}
