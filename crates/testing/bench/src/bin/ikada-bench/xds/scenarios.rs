//! The scenarios, each on a control plane of its own.

use super::{
    Args,
    bed::{Bed, mesh, seconds, times},
};
use anyhow::{Context, Result, bail};
use ikada_bench::{
    report::Row,
    rows::{MIB, cpu, failure, memory, propagation, row},
};
use ikada_harness::Program;
use ikada_loadgen::scenario::{Churn, Installed, Scenario, Span, Step, Times};
use std::{path::Path, time::Duration};

/// What the changes of services that it does not use cost for each proxy of the installed mesh.
async fn unused_services(bed: &Bed, background_cores: f64) -> Vec<Row> {
    let proxies = bed.fleet.topology.sidecars();
    let few = Times {
        keep: true,
        ..times(3, Duration::ZERO)
    };
    // The last of these replaces a change of the background.
    let many = times(51, Duration::from_millis(50));
    let mut rows = Vec::new();
    for (what, step, changes, limit) in [
        ("new service", Step::NewService(few), few.times, 0.05),
        (
            "policy on an unused service",
            Step::UnusedPolicy(few),
            few.times,
            0.05,
        ),
        (
            "instance of an unused service",
            Step::UnusedInstances(many),
            many.times - 1,
            0.01,
        ),
    ] {
        let what = format!("{proxies} sidecars: {what}, for each proxy");
        let target = format!("≤ {limit} ms of CPU");
        let step = bed.step(step).await;
        let each = |total: f64| total / (proxies * changes) as f64;
        let gross = each(1000.0 * cpu(&step));
        let net = gross - each(1000.0 * background_cores * step.seconds);
        let bytes = each(step.bytes as f64);
        let text = format!("{net:.3} ms of CPU; {gross:.3} ms and {bytes:.0} B with background");
        rows.push(failure(&what, &step, &target).unwrap_or(row(what, text, &target, net <= limit)));
    }
    rows
}

/// 1000 services, `size` sidecars, each reaching 20; mTLS.
pub async fn sidecars(size: usize, args: &Args, dir: &Path) -> Result<Vec<Row>> {
    let is_installed = args.scenario == super::Scenario::Installed;
    let mut scenario = mesh(1000, size)?;
    scenario.installed = is_installed.then(Installed::default);
    let n = scenario.sidecars();
    let mut bed = Bed::start(&Program::built()?, dir, &scenario).await?;
    let mut rows = Vec::new();
    let named = |what: &str| format!("{n} sidecars: {what}");

    let first = bed.connect().await?;
    rows.push(row(
        named("first connection of all, registration included"),
        format!(
            "{:.1} s, {:.1} s of CPU, {:.0} MiB received",
            seconds(&first),
            cpu(&first),
            first.bytes as f64 / MIB
        ),
        "none",
        true,
    ));
    bed.settle().await;

    let step = bed
        .step(Step::Idle(Span(Duration::from_secs(args.idle))))
        .await;
    let percent = 100.0 * cpu(&step) / step.seconds;
    let text = format!("{percent:.2} % of a core");
    rows.push(if is_installed {
        row(
            named("background of pings and churn"),
            text,
            "none",
            step.streams == n,
        )
    } else {
        row(
            named("idle"),
            text,
            "≤ 1 % of a core",
            percent <= 1.0 && step.streams == n,
        )
    });
    let (steady, _) = memory(&step);
    let each = (steady - bed.empty.resident as f64) / n as f64 / 1024.0;
    let text = format!(
        "{each:.0} KiB per proxy; {:.0} MiB resident, {:.0} MiB without proxies",
        steady / MIB,
        bed.empty.resident as f64 / MIB
    );
    let limit = if is_installed { 100.0 } else { 50.0 };
    rows.push(row(
        named("memory"),
        text,
        &format!("≤ {limit} KiB per proxy"),
        each <= limit,
    ));
    if is_installed {
        rows.extend(unused_services(&bed, percent / 100.0).await);
    }

    let step = bed
        .step(Step::Endpoints(times(
            args.changes,
            Duration::from_millis(300),
        )))
        .await;
    rows.push(propagation(
        named("endpoint added or removed → ACK by all that reach it"),
        &step,
        Some(10.0),
        50.0,
        "p50 ≤ 10 ms, p99 ≤ 50 ms",
    ));
    let step = bed
        .step(Step::ServicePolicy(times(
            args.changes,
            Duration::from_millis(300),
        )))
        .await;
    rows.push(propagation(
        named("policy on one service → ACK by the affected"),
        &step,
        None,
        50.0,
        "p99 ≤ 50 ms",
    ));

    let changes = 3;
    let step = bed
        .step(Step::MeshPolicy(times(changes, Duration::from_secs(4))))
        .await;
    let target = "≤ 5 s, ≤ 5 s of CPU";
    let mut r = propagation(
        named("policy for the mesh → ACK by all"),
        &step,
        None,
        f64::INFINITY,
        target,
    );
    if let Some(p) = &step.propagation {
        let each = cpu(&step) / changes as f64;
        r.met &= p.request.max <= 5000.0 && each <= 5.0;
        r.ours += &format!(", {each:.2} s of CPU per change");
    }
    rows.push(r);

    let step = bed
        .step(Step::Churn(Churn {
            rate: 50.0,
            time: Span(Duration::from_secs(args.churn)),
            timeout: Span(Duration::from_secs(60)),
        }))
        .await;
    let target = "no proxy more than 1 s behind, ≤ 1 core";
    let mut r = propagation(
        named(&format!("churn, 50 instances/s for {} s", args.churn)),
        &step,
        None,
        f64::INFINITY,
        target,
    );
    if let Some(p) = &step.propagation {
        let cores = cpu(&step) / step.seconds;
        r.met &= p.request.max <= 1000.0 && cores <= 1.0;
        r.ours += &format!(", {cores:.2} cores");
    }
    rows.push(r);
    bed.settle().await;

    let anew = bed.restart(false).await?;
    let settled = bed.settle().await;
    let (after, _) = memory(&settled);
    let peak = memory(&anew).1.max(memory(&settled).1);
    let text = format!(
        "{:.1} s, {:.1} s of CPU, {:.1} MiB received; peak {:.0} MiB, {:.0} MiB when settled",
        seconds(&anew),
        cpu(&anew),
        anew.bytes as f64 / MIB,
        peak / MIB,
        after / MIB
    );
    let met = seconds(&anew) <= 30.0 && peak <= 2.0 * after;
    rows.push(row(
        named("restart, all connect at once → all configured"),
        text,
        "≤ 30 s, peak memory ≤ 2 × steady",
        met,
    ));

    let resumed = bed.restart(true).await?;
    let settled = bed.settle().await;
    let bytes = resumed.bytes + settled.bytes;
    let share = 100.0 * bytes as f64 / anew.bytes.max(1) as f64;
    let text = format!(
        "{:.1} s, {:.1} s of CPU, {:.2} MiB received ({share:.1} % of a full send)",
        seconds(&resumed),
        cpu(&resumed),
        bytes as f64 / MIB
    );
    rows.push(row(
        named("the same with initial_resource_versions"),
        text,
        "≤ 15 s",
        seconds(&resumed) <= 15.0,
    ));
    Ok(rows)
}

/// 1000 sidecars of 1000 services with transparent proxying, without reachable services and
/// with 20.
pub async fn reachable(dir: &Path) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let mut full = None;
    for (what, reach) in [
        ("every proxy gets all services", "{transparent: true}"),
        (
            "reachable services: 20 of them",
            "{transparent: true, services: 20}",
        ),
    ] {
        let scenario = Scenario::parse(&format!(
            "{{name: reachable, services: 1000, instances: 1, reach: {reach}, mesh: \
             {{meshServices: Exclusive}}}}"
        ))?;
        let dir = dir.join(scenario.reach.services.map_or("all", |_| "some"));
        std::fs::create_dir_all(&dir).context("data")?;
        let bed = Bed::start(&Program::built()?, &dir, &scenario).await?;
        let report = bed.connect().await?;
        bed.settle().await;
        let mut bed = bed;
        let anew = bed.restart(false).await?;
        let settled = bed.settle().await;
        let bytes = anew.bytes as f64 / MIB;
        let of_full = full.map_or(String::new(), |f: f64| {
            format!(" ({:.1} % of all)", 100.0 * bytes / f)
        });
        full.get_or_insert(bytes);
        let each = (memory(&settled).0 - bed.empty.resident as f64) / 1000.0 / 1024.0;
        let text = format!(
            "{:.1} s, {:.1} s of CPU, {bytes:.0} MiB received{of_full}, {each:.0} KiB of memory \
             per proxy; first connection, registration included: {:.1} s, {:.0} MiB",
            seconds(&anew),
            cpu(&anew),
            seconds(&report),
            report.bytes as f64 / MIB
        );
        rows.push(row(
            format!("1000 sidecars, 1000 services, transparent proxying, {what}: all configured"),
            text,
            "≤ 60 s",
            seconds(&anew) <= 60.0 && seconds(&report) <= 60.0,
        ));
        let step = bed
            .step(Step::Endpoints(times(5, Duration::from_secs(1))))
            .await;
        if let Some(failed) = failure("endpoints", &step, "all acknowledged") {
            bail!("{what}: {}", failed.ours);
        }
        rows.push(propagation(
            format!("1000 sidecars, 1000 services, {what}: endpoint added or removed"),
            &step,
            None,
            f64::INFINITY,
            "all acknowledged",
        ));
    }
    Ok(rows)
}
