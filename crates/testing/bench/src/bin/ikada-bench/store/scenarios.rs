//! The rows of `make bench-store`.

use super::{
    StoreArgs,
    client::Operation,
    processes::{self, KvCluster},
    rest::{self, RestOperation},
    tls::Certificates,
};
use anyhow::{Result, bail};
use hyper::{Method, body::Bytes};
use ikada_bench::{
    http::Connection,
    nodes,
    report::{Row, median, spread},
};
use ikada_harness::{Node, Program, Wait, cluster::leader_of};
use ikada_loadgen::usage;
use ikada_model::{Key, Kind};
use ikada_raft::{Options, RaftStore};
use ikada_world::{Command, Op, Put, Replicator};
use std::{
    fs,
    hint::black_box,
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};

fn resident_megabytes(node: &Node) -> Result<f64> {
    Ok(usage::of(node.process.id())?.resident as f64 / 1e6)
}

/// Recorded on stock Kuma 2.14.3 with Postgres, on the same kind of machine.
const KUMA_PUT_P50_MS: f64 = 2.3;
const KUMA_PUT_PER_SECOND: f64 = 1125.0;

pub(crate) fn at_most(ours: f64, limit: f64) -> bool {
    ours > 0.0 && ours <= limit
}

/// PUT and GET of a policy on one real control plane.
pub async fn rest_rows(args: &StoreArgs, dir: &Path) -> Result<Vec<Row>> {
    let cp = nodes::config(&Program::built()?, dir, "rest")?.launch()?;
    nodes::serves(&cp).await?;
    let address = nodes::api_address(&cp);
    processes::rest(
        &address,
        RestOperation::Put,
        8,
        args.seconds,
        &["--count", "1000"],
    )
    .await?;
    let mut one = Vec::new();
    let mut many = Vec::new();
    let mut reads = Vec::new();
    for run in 0..args.runs {
        one.push(
            processes::rest(&address, RestOperation::Put, 1, args.seconds, &[])
                .await?
                .p50_ms,
        );
        many.push(
            processes::rest(&address, RestOperation::Put, 32, args.seconds, &[])
                .await?
                .per_second,
        );
        reads.push(
            processes::rest(&address, RestOperation::Get, 32, args.seconds, &[])
                .await?
                .per_second,
        );
        eprintln!(
            "  REST, run {}: PUT p50 {:.2} ms, {:.0}/s; GET {:.0}/s",
            run + 1,
            one[run],
            many[run],
            reads[run]
        );
    }
    let row =
        |what: &str, values: &[f64], digits, unit: &str, kuma: f64, target: &str, met: bool| Row {
            what: what.to_owned(),
            ours: format!("{}{unit}", spread(values, digits)),
            peer: format!("stock Kuma on Postgres, recorded: {kuma}{unit}"),
            ratio: format!("{:.2}", median(values) / kuma),
            target: target.to_owned(),
            met,
        };
    Ok(vec![
        row(
            "policy PUT over REST, one node, 1 client: p50",
            &one,
            2,
            " ms",
            KUMA_PUT_P50_MS,
            "≤ 1.5 ms",
            at_most(median(&one), 1.5),
        ),
        row(
            "policy PUT over REST, one node, 32 clients",
            &many,
            0,
            "/s",
            KUMA_PUT_PER_SECOND,
            "≥ 5000/s",
            median(&many) >= 5000.0,
        ),
        row(
            "policy GET over REST (linearizable), one node, 32 clients",
            &reads,
            0,
            "/s",
            2474.0,
            "none (Kuma's figure beside it)",
            true,
        ),
    ])
}

/// Snapshot and single get inside the process.
pub async fn memory_read(args: &StoreArgs, dir: &Path) -> Result<Vec<Row>> {
    let store = RaftStore::open(Options::new(dir.join("in-process"))).await?;
    let key = |n: u64| Key::new(Kind::MeshTimeout, "default", &format!("k-{n}"));
    for batch in 0..20 {
        let ops = (0..500)
            .map(|i| {
                Op::Put(Put::new(
                    key(batch * 500 + i),
                    Default::default(),
                    Default::default(),
                ))
            })
            .collect();
        store
            .propose(Command {
                id: store.new_id(),
                ops,
            })
            .await?;
    }
    let keys: Vec<Key> = (0..10_000).map(key).collect();
    let mut nanos = Vec::new();
    for _ in 0..args.runs {
        let start = Instant::now();
        let mut found = 0_u64;
        for _ in 0..20 {
            for key in &keys {
                found += u64::from(black_box(store.world()).get(key).is_some());
            }
        }
        nanos.push(start.elapsed().as_nanos() as f64 / 200_000.0);
        if found != 200_000 {
            bail!("not everything was found");
        }
    }
    store.shutdown().await?;
    Ok(vec![Row {
        what: "local snapshot and single get inside the process (10 000 resources)".to_owned(),
        ours: format!("{} ns, no lock", spread(&nanos, 0)),
        peer: String::new(),
        ratio: String::new(),
        target: "< 1 µs".to_owned(),
        met: at_most(median(&nanos), 999.9),
    }])
}

/// The leader is killed; a client writes to another node until it is answered, and reads locally
/// from the third all the time.
pub async fn failover(args: &StoreArgs, dir: &Path) -> Result<Vec<Row>> {
    let mut nodes = nodes::start_cluster(&Program::built()?, dir, 0).await?;
    let mut gaps = Vec::new();
    let mut silence = Vec::new();
    for round in 0..args.runs.max(9) {
        let leader = leader_of(&nodes).await?;
        let writer = (leader + 1) % 3;
        let reader = (leader + 2) % 3;
        let mut write = Connection::open(&nodes::api_address(&nodes[writer])).await?;
        let read_from = nodes::api_address(&nodes[reader]);
        let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
        let reads = tokio::spawn(async move {
            let mut read = Connection::open(&read_from).await?;
            let mut last = Instant::now();
            let mut longest = Duration::ZERO;
            while stopped.try_recv().is_err() {
                let (status, _) = read
                    .ask(
                        Method::GET,
                        "/meshes/default",
                        &[("ikada-read", "stale")],
                        Bytes::new(),
                    )
                    .await?;
                if status != 200 {
                    bail!("a local read answered {status}");
                }
                longest = longest.max(last.elapsed());
                last = Instant::now();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Ok(longest)
        });
        tokio::time::sleep(Duration::from_millis(300)).await;
        nodes[leader].process.kill();
        let killed = Instant::now();
        let wait = Wait::new("a write is accepted", Duration::from_secs(30))
            .every(Duration::from_millis(5));
        loop {
            let (status, answer) = write
                .ask(
                    Method::PUT,
                    &rest::path(0),
                    &[],
                    rest::body(0, round as u64 * 7 + 1, 256),
                )
                .await?;
            match status {
                200 | 201 => break,
                503 | 504 => wait.retry(&String::from_utf8_lossy(&answer)).await?,
                _ => bail!(
                    "the write after the failure of the leader answered {status}: {}",
                    String::from_utf8_lossy(&answer)
                ),
            }
        }
        gaps.push(killed.elapsed().as_secs_f64());
        stop.send(()).ok();
        silence.push(reads.await??.as_secs_f64() * 1000.0);
        eprintln!(
            "  failover {}: {:.2} s, longest pause of local reads {:.1} ms",
            round + 1,
            gaps[round],
            silence[round]
        );
        nodes[leader].relaunch()?;
        nodes::serves(&nodes[leader]).await?;
    }
    let worst = gaps.iter().copied().fold(0.0, f64::max);
    let pause = silence.iter().copied().fold(0.0, f64::max);
    Ok(vec![Row {
        what: format!(
            "leader killed with -9, profile lan: a write is accepted again ({} times)",
            gaps.len()
        ),
        ours: format!(
            "p50 {:.2} s, worst {worst:.2} s; local reads of another node never pause longer than \
             {pause:.0} ms",
            median(&gaps)
        ),
        peer: String::new(),
        ratio: String::new(),
        target: "p50 ≤ 1.5 s, worst ≤ 3 s, local reads uninterrupted".to_owned(),
        met: at_most(median(&gaps), 1.5) && worst <= 3.0 && pause < 500.0,
    }])
}

/// 100 000 resources of 1 KiB.
pub async fn large(dir: &Path) -> Result<Vec<Row>> {
    let mut nodes = nodes::start_cluster(&Program::built()?, dir, 0).await?;
    let leader = leader_of(&nodes).await?;
    let extra = ["--count", "100000", "--keys", "100000", "--size", "1024"];
    let figures = processes::rest(
        &nodes::api_address(&nodes[leader]),
        RestOperation::Put,
        50,
        3.0,
        &extra,
    )
    .await?;
    eprintln!(
        "  {} resources written, {:.0}/s",
        figures.requests, figures.per_second
    );
    let mut resident = Vec::new();
    for node in &nodes {
        nodes::serves(node).await?;
        resident.push(resident_megabytes(node)?);
    }
    eprintln!("  resident: {resident:?} MB");
    let mut restarts = Vec::new();
    for _ in 0..3 {
        let other = (leader_of(&nodes).await? + 1) % 3;
        nodes[other].process.kill();
        let start = Instant::now();
        nodes[other].relaunch()?;
        nodes::serves(&nodes[other]).await?;
        restarts.push(start.elapsed().as_secs_f64());
        resident.push(resident_megabytes(&nodes[other])?);
    }
    let most = resident.iter().copied().fold(0.0, f64::max);
    let token = nodes[leader].join_token(1).await?;
    let config =
        nodes::config(&Program::built()?, dir, "c3")?.join(&nodes[leader..=leader], &token)?;
    let start = Instant::now();
    let fresh = config.launch()?;
    nodes::serves(&fresh).await?;
    let mut c = Connection::open(&nodes::api_address(&fresh)).await?;
    let (status, _) = c
        .ask(Method::GET, &rest::path(99_999), &[], Bytes::new())
        .await?;
    if status != 200 {
        bail!("the new member does not have what the others have: {status}");
    }
    let joined = start.elapsed().as_secs_f64();
    Ok(vec![
        simple(
            "100 000 resources of 1 KiB: resident memory per node (worst, after restarts too)",
            format!("{most:.0} MB"),
            "≤ 500 MB",
            at_most(most, 500.0),
        ),
        simple(
            "… restart after kill -9 to a linearizable read",
            format!("{} s", spread(&restarts, 2)),
            "≤ 3 s",
            at_most(median(&restarts), 3.0),
        ),
        simple(
            "… new member: start, join, snapshot, linearizable read",
            format!("{joined:.2} s"),
            "≤ 10 s",
            at_most(joined, 10.0),
        ),
    ])
}

fn simple(what: &str, ours: String, target: &str, met: bool) -> Row {
    Row {
        what: what.to_owned(),
        ours,
        peer: String::new(),
        ratio: String::new(),
        target: target.to_owned(),
        met,
    }
}

/// Bytes that a directory takes on the disk.
fn disk_usage(dir: &Path) -> Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // A file may be removed meanwhile.
        let Ok(meta) = entry.metadata() else { continue };
        sum += if meta.is_dir() {
            disk_usage(&entry.path())?
        } else {
            meta.blocks() * 512
        };
    }
    Ok(sum)
}

/// A million overwrites of 10 000 keys of 1 KiB.
pub async fn disk(dir: &Path) -> Result<Vec<Row>> {
    let ours = KvCluster::of_ikada(dir, &Certificates::create(dir)?).await?;
    let data = &processes::data_dir(dir, 0);
    let live = 10_000.0 * 1024.0 / 1e6;
    let mut all: Vec<[f64; 3]> = Vec::new();
    for part in 1..=10 {
        let extra = ["--count", "100000", "--size", "1024"];
        let figures = ours.call(Operation::Put, 100, 3.0, &extra).await?;
        let size = |name: &str| anyhow::Ok(disk_usage(&data.join(name))? as f64 / 1e6);
        let total = disk_usage(data)? as f64 / 1e6;
        let log = size("log")?;
        let snapshots = size("snapshots")?;
        let state = size("state")?;
        eprintln!(
            "  {part}00000 overwrites, {:.0}/s; on the disk of a node {total:.0} MB: log \
             {log:.0}, snapshots {snapshots:.0}, state cache {state:.0}",
            figures.per_second
        );
        all.push([total, log, total - log]);
    }
    let most = |of: usize| all.iter().map(|sizes| sizes[of]).fold(0.0, f64::max);
    let beyond = most(2) / live;
    Ok(vec![Row {
        what: "disk after a million overwrites of 10 000 keys of 1 KiB".to_owned(),
        ours: format!(
            "at most {:.0} MB, the log {:.0} MB of it; beyond the log {beyond:.1} × live data \
             ({live:.0} MB)",
            most(0),
            most(1)
        ),
        peer: format!(
            "after the first tenth {:.0} MB",
            all.first().map_or(0.0, |sizes| sizes[0])
        ),
        ratio: format!("{beyond:.1}"),
        target: "bounded; ≤ 6 × live data beyond the log kept by configuration".to_owned(),
        met: beyond <= 6.0,
    }])
}
