//! How long a change takes until proxies of other zones have it.

use anyhow::{Context, Result};
use ikada_bench::{
    report::Row,
    rows::{propagation, row},
};
use ikada_cli::ServerTrust;
use ikada_harness::{
    Global, WAIT_LIMIT, Wait, answers, api_url,
    apps::{self, App},
    find_envoy, free_port, resources,
};
use ikada_loadgen::{
    api::Api,
    fleet::{Fleet, Target},
    report::Spread,
    scenario::{Scenario, Span, Step, Times},
};
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

const ZONES: usize = 5;
const CHANGES: usize = 30;
const PAUSE: Duration = Duration::from_millis(300);

/// With what was recorded of stock Kuma, the better end of its range; both in milliseconds.
fn beside_kuma(row: Row, ours: Option<f64>, kuma: f64) -> Row {
    Row {
        peer: format!("stock Kuma, recorded: {kuma} ms"),
        ratio: ours
            .map(|ours| format!("{:.4}", ours / kuma))
            .unwrap_or_default(),
        ..row
    }
}

/// Policies that are written on the global.
pub async fn policies(dir: PathBuf) -> Result<Vec<Row>> {
    let global = Global::start(&dir, &[]).await?;
    let mut all = Vec::new();
    for n in 0..ZONES {
        all.push(global.zone(&dir, &format!("zone-{n}"), &[]).await?);
    }
    let scenario = Scenario::parse(&format!(
        "{{name: zones, services: 200, instances: {ZONES}}}"
    ))?;
    let api = Api::new(
        &api_url(&global.cp),
        None,
        &ServerTrust {
            ca_pem: None,
            skip_verify: true,
        },
    )?;
    let dp_addresses = all
        .iter()
        .map(|zone| format!("127.0.0.1:{}", zone.cp.ports.dp))
        .collect();
    let fleet = Fleet::new(
        &scenario,
        Target {
            dp_addresses,
            ca: None,
            api,
            pid: None,
        },
    )
    .await?;
    fleet.connect_all(false, WAIT_LIMIT).await?;
    fleet.quiet(Duration::from_secs(5), WAIT_LIMIT).await;
    let times = |times, pause| Times {
        times,
        pause: Span(pause),
        timeout: Span(WAIT_LIMIT),
        keep: false,
    };
    let mut rows = Vec::new();
    for (what, step, p50, p99, target) in [
        (
            "policy on one service",
            Step::ServicePolicy(times(CHANGES, PAUSE)),
            Some(30.0),
            200.0,
            "p50 ≤ 30 ms, p99 ≤ 200 ms",
        ),
        (
            "policy for the mesh",
            Step::MeshPolicy(times(5, 5 * PAUSE)),
            None,
            1500.0,
            "p99 ≤ 1.5 s",
        ),
    ] {
        let report = fleet.run(&step).await;
        let row = propagation(
            format!("{ZONES} zones × 200 proxies: {what}, written on the global → ACK"),
            &report,
            p50,
            p99,
            target,
        );
        rows.push(beside_kuma(
            row,
            report.propagation.map(|p| p.request.p50),
            2800.0,
        ));
    }
    Ok(rows)
}

/// A sidecar that runs already becomes the first instance of one service after the other: the start
/// of an Envoy is not in the figure.
pub async fn new_services(dir: PathBuf) -> Result<Vec<Row>> {
    let envoy = find_envoy()?;
    let global = Global::start(&dir, &[]).await?;
    global.cp.api.apply(&resources::mesh()).await?;
    global.cp.api.apply(&resources::permission("Allow")).await?;
    let east = global.zone(&dir, "east", &[]).await?;
    let west = global.zone(&dir, "west", &[]).await?;
    let app = App::start("server").await?;
    let services = (0..=CHANGES)
        .map(|n| Ok((format!("web-{n}"), free_port()?, free_port()?)))
        .collect::<Result<Vec<_>>>()?;
    let outbounds: Vec<_> = services
        .iter()
        .map(|(name, port, local)| resources::outbound(*local, "west", name, *port))
        .collect();
    let ((name, port, local), later) = services.split_first().context("no services")?;
    let mut server = resources::dataplane(name, *port, app.port, &[])?;
    let _proxies = [
        west.ingress(&global, &envoy, "ingress").await?,
        west.sidecar(&envoy, &server).await?,
        east.sidecar(
            &envoy,
            &resources::dataplane("client", free_port()?, app.port, &outbounds)?,
        )
        .await?,
    ];
    answers(*local, 1, |answer| answer.status == 200).await?;
    let mut times = Vec::new();
    for (name, port, local) in later {
        tokio::time::sleep(PAUSE).await;
        let inbound = &mut server["networking"]["inbound"][0];
        inbound["port"] = (*port).into();
        inbound["tags"]["kuma.io/service"] = name.as_str().into();
        let start = Instant::now();
        west.cp.api.apply(&server).await?;
        let wait = Wait::new("the new service answers", WAIT_LIMIT).every(Duration::from_millis(2));
        while !apps::get(*local, "/")
            .await
            .is_ok_and(|answer| answer.status == 200)
        {
            wait.retry("").await?;
        }
        times.push(start.elapsed().as_secs_f64() * 1000.0);
    }
    let Spread { p50, p99, .. } = Spread::of(times);
    let what = "first instance of a service in one zone → first answered request from another";
    Ok(vec![beside_kuma(
        row(
            what.into(),
            format!("p50 {p50:.0} ms, p99 {p99:.0} ms"),
            "p99 ≤ 300 ms",
            p99 <= 300.0,
        ),
        Some(p50),
        2000.0,
    )])
}
