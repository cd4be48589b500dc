//! What large zones cost their global and their link. Dataplanes are written by REST and have no
//! proxies, hence no insights.

use super::relay::Link;
use anyhow::Result;
use ikada_bench::{report::Row, rows::row};
use ikada_harness::{Api, Global, WAIT_LIMIT, Wait, Zone, free_port, resources::mesh, shows};
use ikada_loadgen::{scenario::Scenario, topology::Topology, usage};
use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{task::JoinSet, time::sleep};

const WRITERS: usize = 32;
const IDLE: Duration = Duration::from_secs(30);
/// Insights and statuses that follow a change are through after this time.
const SETTLE: Duration = Duration::from_secs(3);
/// An HTTP/2 ping and its answer in TLS records have 78 bytes; each side may send one every second.
const KEEPALIVE_BYTES: u64 = 2 * 78 * IDLE.as_secs();
const CHANGES: usize = 1500;

async fn fill(zone: &Zone, topology: &Topology, dataplanes: usize) -> Result<()> {
    // Of a first sync that takes several commands, the mesh comes last.
    shows(&zone.cp, "/meshes", |page| page["total"] == 1).await?;
    let mut writers = JoinSet::new();
    for first in 0..WRITERS {
        let api = Api::new(zone.cp.api.port)?;
        let topology = topology.clone();
        writers.spawn(async move {
            for n in (first..dataplanes).step_by(WRITERS) {
                api.apply(&topology.dataplane(n)).await?;
            }
            Ok(())
        });
    }
    writers.join_all().await.into_iter().collect()
}

async fn has(global: &Global, dataplanes: usize) -> Result<Duration> {
    let has_all = || async {
        let answer = global.cp.api.get("/meshes/default/dataplanes?size=1").await;
        answer
            .and_then(|answer| answer.json())
            .is_ok_and(|page| page["total"] == dataplanes)
    };
    Wait::new("the global has all Dataplanes", WAIT_LIMIT)
        .every(Duration::from_millis(50))
        .until(has_all)
        .await
}

/// The first zone is watched on its link; then the others come.
pub async fn rows(dir: PathBuf, zones: usize, dataplanes: usize) -> Result<Vec<Row>> {
    let topology = Topology::new(&Scenario::parse(
        "{name: size, services: 1000, instances: 10}",
    )?);
    let global = Global::start(&dir, &[]).await?;
    // With MeshServices, of which each zone gets those of all others.
    global.cp.api.apply(&mesh()).await?;
    let port = free_port()?;
    let address = format!("grpcs://localhost:{port}");
    let relayed = [("KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS", address.as_str())];
    let (first, link) = tokio::try_join!(
        global.zone(&dir, "zone-0", &relayed),
        Link::open(port, global.kds_port)
    )?;
    drop(link);
    fill(&first, &topology, dataplanes - 1).await?;
    let link = Link::open(port, global.kds_port).await?;
    has(&global, dataplanes - 1).await?;
    sleep(SETTLE).await;
    let full = link.take_bytes();
    drop(link);

    first
        .cp
        .api
        .apply(&topology.dataplane(dataplanes - 1))
        .await?;
    let back = Instant::now();
    let link = Link::open(port, global.kds_port).await?;
    let dialled = back.elapsed().as_secs_f64();
    has(&global, dataplanes).await?;
    let seconds = link.since.elapsed().as_secs_f64();
    sleep(SETTLE).await;
    let again = link.take_bytes();
    let share = 100.0 * again as f64 / full as f64;
    let what =
        |what: &str| format!("a zone of {dataplanes} Dataplanes reconnects, one is new: {what}");
    let mut rows = vec![
        row(
            what("bytes on the wire, with TLS and gzip"),
            format!("{again} of {full}, {share:.2} %"),
            "none",
            true,
        ),
        row(
            what("connection → the global has it"),
            format!("{seconds:.2} s; the zone dialled after {dialled:.2} s"),
            "≤ 1 s",
            seconds <= 1.0,
        ),
    ];
    sleep(IDLE).await;
    let idle = link.take_bytes();
    rows.push(row(
        "idle link".into(),
        format!("{idle} bytes in {IDLE:?}"),
        "nothing but keepalive",
        idle <= KEEPALIVE_BYTES,
    ));

    let mut all = vec![first];
    for n in 1..zones {
        eprintln!("  zone {} of {zones}", n + 1);
        let zone = global.zone(&dir, &format!("zone-{n}"), &[]).await?;
        fill(&zone, &topology, dataplanes).await?;
        all.push(zone);
    }
    has(&global, zones * dataplanes).await?;
    sleep(SETTLE).await;
    let before = usage::of(global.cp.process.id())?;
    let start = Instant::now();
    let mut pace = tokio::time::interval(Duration::from_millis(10));
    let apis = all
        .iter()
        .map(|zone| Api::new(zone.cp.api.port).map(Arc::new))
        .collect::<Result<Vec<_>>>()?;
    let mut writes = JoinSet::new();
    for (n, api) in apis.iter().cycle().take(CHANGES).enumerate() {
        pace.tick().await;
        let api = api.clone();
        let dataplane = topology.extra(n, n % topology.services());
        writes.spawn(async move { api.apply(&dataplane).await.map(drop) });
    }
    writes
        .join_all()
        .await
        .into_iter()
        .collect::<Result<()>>()?;
    has(&global, zones * dataplanes + CHANGES).await?;
    let after = usage::of(global.cp.process.id())?;
    let seconds = start.elapsed().as_secs_f64();
    let cores = (after.cpu - before.cpu) / seconds;
    let rate = CHANGES as f64 / seconds;
    let what = |what: &str| {
        format!("{zones} zones × {dataplanes} Dataplanes without insights: {what} of the global")
    };
    let memory = format!(
        "{} MB, peak {} MB",
        after.resident / 1_000_000,
        after.peak / 1_000_000
    );
    rows.push(row(
        what("memory"),
        memory,
        "≤ 1.5 GB",
        after.peak <= 1_500_000_000,
    ));
    rows.push(row(
        what("CPU"),
        format!("{cores:.2} cores at {rate:.0} changes/s"),
        "≤ 1 core at 100/s",
        cores <= 1.0 && rate >= 95.0,
    ));
    Ok(rows)
}
