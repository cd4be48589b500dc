//! Rotates keys and restores backups while machines reboot, lose their power and have full disks.
//! At the end it restarts everything, and restores the newest backup. Every machine must connect
//! after each step, and no call may reach a wrong service.

mod calls;
mod machine;
mod plan;
mod testbed;

pub use plan::Operation;

use crate::{
    bed,
    check::Verdict,
    cluster::Cluster,
    options::Options,
    run::{self, Report, ReportRow, Testbed},
};
use anyhow::{Context, Result};
use calls::CallRecord;
use plan::{MaintenanceStep, SERVICES};
use std::{fs, sync::atomic::Ordering, time::Instant};
use testbed::MaintenanceTestbed;

/// Installs a node, and executes these operations or those of the seed.
pub fn run(options: &Options, operations: &[Operation]) -> Result<Report> {
    let mesh_options = options.mesh.as_ref().context("there is no mesh")?;
    let plan = plan::plan(options.seed, operations)?;

    let (dir, _lock) = run::directory(&options.out, options.seed)?;
    let mut plan_text = format!("seed {}\n", options.seed);
    for (number, step) in (1..).zip(&plan) {
        plan_text += &format!("  {number:>2}. {step}\n");
    }
    print!("{}, {plan_text}", dir.display());

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let interrupted = run::watch_signals(&runtime);
    let hosts = options.topology.hosts() + SERVICES.len();
    let mut cluster = Cluster::with_hosts(options, hosts, &dir, runtime.handle())?;

    let mut testbed = MaintenanceTestbed::start(&mut cluster, mesh_options, &dir, &interrupted)?;
    if let Err(error) = execute_plan(&mut testbed, &plan) {
        testbed.findings.push(format!("{error:#}"));
    }
    let verdict = Verdict::of(testbed.findings.clone());
    let looked_at = format!("the commands, and {} machines", testbed.machines.len());
    let mut rows = vec![
        ("machines".to_owned(), verdict, looked_at),
        evaluate_calls(&testbed.calls.record()),
    ];

    let mut failures = Vec::new();
    for machine in &mut testbed.machines {
        failures.extend(bed::panics(machine.name, machine.proxy.log()));
        machine.remove();
    }
    drop(testbed);
    cluster.look_after();
    failures.append(&mut cluster.deaths);
    failures.extend(cluster.panics());
    cluster.remove();
    let looked_at = "exits of the node, and panics of the node and the sidecars".to_owned();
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

/// Stops at the first failure, because a rotation would wait for a machine that is left behind.
fn execute_plan(testbed: &mut MaintenanceTestbed<'_>, plan: &[MaintenanceStep]) -> Result<()> {
    let began = Instant::now();
    let announce = |what: String| {
        println!("{:>4} s  {what}", began.elapsed().as_secs());
        what
    };

    let first_machine = MaintenanceStep::without_faults(Operation::Join);
    for (number, step) in std::iter::once(&first_machine).chain(plan).enumerate() {
        let what = announce(format!("step {number}, {step}"));
        execute_step(testbed, step).context(what)?;
    }

    let what = announce("the restart of everything".to_owned());
    testbed.restart_everything().context(what.clone())?;
    testbed.await_connections().context(what)?;

    let what = announce("the restore of the newest backup".to_owned());
    let restore = MaintenanceStep::without_faults(Operation::Restore);
    execute_step(testbed, &restore).context(what.clone())?;
    testbed.await_new_configuration().context(what.clone())?;
    testbed.await_calls().context(what)?;
    announce("done".to_owned());
    Ok(())
}

fn execute_step(testbed: &mut MaintenanceTestbed<'_>, step: &MaintenanceStep) -> Result<()> {
    testbed.execute(step)?;
    testbed.await_connections()?;

    // The clients must have the new service's address before a restore can lose it.
    if step.operation == Operation::Join {
        testbed.await_calls()?;
    }
    Ok(())
}

fn evaluate_calls(record: &CallRecord) -> ReportRow {
    let misdirected = record.misdirected.iter();
    let findings = misdirected.map(|(call, count)| format!("{count} calls {call}"));
    let verdict = match Verdict::of(findings.collect()) {
        Verdict::Valid if record.delivered == 0 => Verdict::Unknown("no call arrived".to_owned()),
        verdict => verdict,
    };

    let looked_at = format!(
        "{} calls, to {} addresses of {} services",
        record.delivered + record.misdirected.values().sum::<u64>(),
        record.addresses.len(),
        record.services.len()
    );
    ("addresses".to_owned(), verdict, looked_at)
}
