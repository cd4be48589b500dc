//! Three of our nodes beside three members of etcd, with the same client and the same TLS.

use super::{
    StoreArgs,
    client::{Figures, Operation},
    etcd,
    processes::KvCluster,
    tls::Certificates,
};
use anyhow::Result;
use ikada_bench::report::{Row, median, spread};
use std::{
    fmt,
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    time::Instant,
};

const MANY_CLIENTS: usize = 64;

/// Median of write plus `fdatasync` of 304 bytes into a file that has its space, in milliseconds.
fn fdatasync_p50(dir: &Path) -> Result<f64> {
    let path = dir.join("raw-sync");
    let file = File::create(&path)?;
    file.write_all_at(&vec![0; 1 << 20], 0)?;
    file.sync_all()?;

    let mut times = Vec::new();
    for i in 0..1000_u64 {
        let start = Instant::now();
        file.write_all_at(&[i as u8; 304], i * 304)?;
        file.sync_data()?;
        times.push(start.elapsed().as_secs_f64() * 1000.0);
    }
    fs::remove_file(path)?;
    Ok(median(&times))
}

/// One run of the client against one cluster.
struct ClusterRun {
    figures: Figures,
    /// The CPU time of all nodes for each request. Other load on the machine changes it less than
    /// the figures.
    cpu_micros: f64,
}

impl ClusterRun {
    async fn measure(
        cluster: &KvCluster,
        operation: Operation,
        clients: usize,
        seconds: f64,
    ) -> Result<ClusterRun> {
        let before = cluster.cpu_seconds()?;
        let figures = cluster.call(operation, clients, seconds, &[]).await?;
        let cpu_seconds = cluster.cpu_seconds()? - before;

        let requests = figures.warm_up_requests + figures.requests;
        Ok(ClusterRun {
            figures,
            cpu_micros: cpu_seconds * 1e6 / requests as f64,
        })
    }
}

impl fmt::Display for ClusterRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.0}/s, p50 {:.3} ms, p99 {:.2} ms, {:.0} µs of CPU time",
            self.figures.per_second, self.figures.p50_ms, self.figures.p99_ms, self.cpu_micros
        )
    }
}

/// What a row shows of each run.
struct RunFigure {
    name: &'static str,
    unit: &'static str,
    digits: usize,
    of: fn(&ClusterRun) -> f64,
}

const LATENCY: RunFigure = RunFigure {
    name: "p50",
    unit: " ms",
    digits: 3,
    of: |run| run.figures.p50_ms,
};
const THROUGHPUT: RunFigure = RunFigure {
    name: "throughput",
    unit: "/s",
    digits: 0,
    of: |run| run.figures.per_second,
};
const CPU_TIME: RunFigure = RunFigure {
    name: "CPU time of all nodes for each",
    unit: " µs",
    digits: 0,
    of: |run| run.cpu_micros,
};

/// A bound for our figure divided by etcd's.
#[derive(Clone, Copy)]
enum RatioTarget {
    AtMost(f64),
    AtLeast(f64),
}

/// The runs of one load. `etcd` is empty if that is not installed.
struct AlternatingRuns {
    load: &'static str,
    ours: Vec<ClusterRun>,
    etcd: Vec<ClusterRun>,
}

impl AlternatingRuns {
    fn row(&self, figure: &RunFigure, target: Option<RatioTarget>) -> Row {
        let ours: Vec<f64> = self.ours.iter().map(figure.of).collect();
        let peer: Vec<f64> = self.etcd.iter().map(figure.of).collect();
        let ratio = median(&ours) / median(&peer);
        let (target, met) = match target {
            Some(RatioTarget::AtMost(bound)) => (format!("≤ {bound} × etcd"), ratio <= bound),
            Some(RatioTarget::AtLeast(bound)) => (format!("≥ {bound} × etcd"), ratio >= bound),
            None => ("none".to_owned(), true),
        };

        let mut row = Row {
            what: format!("3 nodes, {}: {}", self.load, figure.name),
            ours: format!("{}{}", spread(&ours, figure.digits), figure.unit),
            peer: etcd::INSTALL.to_owned(),
            ratio: String::new(),
            target,
            met: false,
        };
        if !peer.is_empty() {
            row.peer = format!("etcd {}{}", spread(&peer, figure.digits), figure.unit);
            row.ratio = format!("{ratio:.2}");
            row.met = met;
        }
        row
    }
}

struct ComparedClusters<'a> {
    args: &'a StoreArgs,
    ours: KvCluster,
    etcd: Option<KvCluster>,
}

impl ComparedClusters<'_> {
    async fn alternate(
        &self,
        load: &'static str,
        operation: Operation,
        clients: usize,
    ) -> Result<AlternatingRuns> {
        let seconds = self.args.seconds;
        let mut ours = Vec::new();
        let mut etcd = Vec::new();
        for number in 1..=self.args.runs {
            let run = ClusterRun::measure(&self.ours, operation, clients, seconds).await?;
            eprintln!("  {load}, run {number}, ours: {run}");
            ours.push(run);

            if let Some(cluster) = &self.etcd {
                let run = ClusterRun::measure(cluster, operation, clients, seconds).await?;
                eprintln!("  {load}, run {number}, etcd: {run}");
                etcd.push(run);
            }
        }
        Ok(AlternatingRuns { load, ours, etcd })
    }

    /// Writes each key that the reads will ask for.
    async fn fill(&self) -> Result<()> {
        for cluster in std::iter::once(&self.ours).chain(&self.etcd) {
            let count = ["--count", "19968"];
            let seconds = self.args.seconds;
            cluster
                .call(Operation::Put, MANY_CLIENTS, seconds, &count)
                .await?;
        }
        Ok(())
    }
}

pub async fn rows(args: &StoreArgs, dir: &Path) -> Result<Vec<Row>> {
    let certificates = Certificates::create(dir)?;
    let ours = KvCluster::of_ikada(dir, &certificates).await?;
    let etcd = match etcd::binary() {
        Some(binary) => Some(etcd::start(&binary, dir, &certificates).await?),
        None => {
            eprintln!("  {}", etcd::INSTALL);
            None
        }
    };
    let clusters = ComparedClusters { args, ours, etcd };

    let sync_before = fdatasync_p50(dir)?;
    let single = clusters
        .alternate("256-byte writes, 1 client", Operation::Put, 1)
        .await?;
    let sync = median(&[sync_before, fdatasync_p50(dir)?]);
    let mut latency = single.row(&LATENCY, Some(RatioTarget::AtMost(1.0)));
    latency.ours = format!("{}, with an fdatasync of {sync:.3} ms", latency.ours);

    let writes = clusters
        .alternate("256-byte writes, 64 clients", Operation::Put, MANY_CLIENTS)
        .await?;
    clusters.fill().await?;
    let reads = clusters
        .alternate(
            "linearizable reads, 64 clients",
            Operation::Get,
            MANY_CLIENTS,
        )
        .await?;

    Ok(vec![
        latency,
        single.row(&CPU_TIME, None),
        writes.row(&THROUGHPUT, Some(RatioTarget::AtLeast(2.0))),
        writes.row(&CPU_TIME, None),
        reads.row(&THROUGHPUT, Some(RatioTarget::AtLeast(3.0))),
        reads.row(&CPU_TIME, None),
    ])
}
