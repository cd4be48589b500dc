//! The memory of a node levels off under endless random changes. `IKADA_EDITS` sets their number,
//! and `IKADA_SERVICES` the size of the mesh.

use crate::support::streams::{self, Proxy};
use anyhow::{Context, Result, ensure};
use ikada_harness::{Node, path_of, wait_until};
use ikada_testkit::edits::{self, CALLED, Edit};
use serde_json::Value;
use std::{
    collections::VecDeque,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::Duration,
};
use tokio::task::JoinHandle;

const SIDECARS: usize = 10;
/// After this many edits a sidecar is replaced, and the test waits until the node has caught up.
const EDITS_PER_ROUND: usize = 25;
/// The first edits may add this much.
const FIRST_EDITS: usize = 10_000;
const MAX_GROWTH_MIB: u64 = 50;
/// After this many edits the bounded histories are full, and all further ones may add this much.
const EDITS_UNTIL_LEVEL: usize = 40_000;
const MAX_LATE_GROWTH_MIB: u64 = 16;
/// The most that the node may take in addition while it is busy.
const MAX_BUSY_GROWTH_MIB: u64 = 256;
/// The allocator returns freed pages within ten seconds.
const DECAY: Duration = Duration::from_secs(12);
/// The node tidies its caches twice in this time.
const TIMEOUT: Duration = Duration::from_secs(75);

fn number_from_env(name: &str, default: usize) -> Result<usize> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().context(name.to_owned()))
}

fn anonymous_mib(node: &Node) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.process.id()))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib: u64 = line
        .context("no RssAnon")?
        .trim_end_matches("kB")
        .trim()
        .parse()?;
    Ok(kib >> 10)
}

async fn falls_below(node: &Node, limit: u64) -> Result<Duration> {
    let is_below = || async { anonymous_mib(node).is_ok_and(|mib| mib < limit) };
    wait_until(&format!("the node is below {limit} MiB"), TIMEOUT, is_below).await
}

/// The entries of all caches but the clock's, which belong to no proxy.
async fn cache_entries(node: &Node) -> Result<u64> {
    let url = format!("http://127.0.0.1:{}/metrics", node.ports.diagnostics);
    let text = reqwest::get(url).await?.text().await?;
    let values = text
        .lines()
        .filter(|line| line.starts_with("ikada_cache_entries") && !line.contains("\"changes\""))
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
    Ok(values.sum())
}

/// Connects a proxy, which ACKs everything until its task is aborted.
async fn connect(node: &Node, dataplane: &Value) -> Result<JoinHandle<()>> {
    let channel = streams::connect(node.ports.dp).await?;
    let mut proxy = Proxy::new(dataplane, &[("dataplane.dns.port", "15053")], &[]);
    let (_, mut stream) = proxy.connect(&channel, Duration::ZERO).await?;
    Ok(tokio::spawn(async move {
        while proxy.take(&mut stream, TIMEOUT).await.is_ok() {}
    }))
}

struct Soak {
    node: Node,
    services: usize,
    sidecars: VecDeque<JoinHandle<()>>,
    /// The number of edits so far.
    version: usize,
    peak_mib: u64,
}

impl Soak {
    /// A random number for one choice of the current edit.
    fn choose(&self, choice: &str, below: usize) -> usize {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        hasher.hash_one((ikada_testkit::seed(), self.version, choice)) as usize % below
    }

    /// Makes one edit, and returns its revision.
    async fn edit(&mut self) -> Result<u64> {
        self.version += 1;
        let edit = Edit::ALL[self.choose("kind", Edit::ALL.len())];
        let among = [CALLED, self.services][self.choose("affects sidecars", 2)];
        let resource = edit.resource(self.choose("service", among), self.version);
        // The node would generate a MeshService in the place of a deleted one.
        if !matches!(edit, Edit::Service) && self.choose("is created again", 10) == 0 {
            let answer = self
                .node
                .api
                .request("DELETE", &path_of(&resource)?, None)
                .await?;
            ensure!(answer.status == 200, "{}", answer.text);
        }
        self.node.api.apply(&resource).await
    }

    /// Makes this many edits, and returns the MiB that the node has after them.
    async fn run(&mut self, count: usize) -> Result<u64> {
        for _ in 0..count.div_ceil(EDITS_PER_ROUND) {
            let sidecar = connect(&self.node, &edits::sidecar(self.version)).await?;
            self.sidecars.push_back(sidecar);
            if self.sidecars.len() > SIDECARS
                && let Some(oldest) = self.sidecars.pop_front()
            {
                ensure!(!oldest.is_finished(), "a sidecar has lost its stream");
                oldest.abort();
            }
            let mut revision = 0;
            for _ in 0..EDITS_PER_ROUND {
                revision = self.edit().await?;
            }
            self.node.propagation_ms(revision).await?;
            self.peak_mib = self.peak_mib.max(anonymous_mib(&self.node)?);
        }
        tokio::time::sleep(DECAY).await;
        let mib = anonymous_mib(&self.node)?;
        println!(
            "{} edits: {mib} MiB, at most {} MiB",
            self.version, self.peak_mib
        );
        Ok(mib)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "soak"]
async fn memory_levels_off_under_random_changes() -> Result<()> {
    let count = number_from_env("IKADA_EDITS", 60_000)?;
    let services = number_from_env("IKADA_SERVICES", 1000)?.max(CALLED);
    let dir = tempfile::tempdir()?;
    let env = [("KUMA_DP_SERVER_AUTHN_DP_PROXY_TYPE", "none")];
    let node = Node::start(dir.path(), &env, &[]).await?;
    for resource in edits::mesh(services) {
        node.api.apply(&resource).await?;
    }
    let gateway = connect(&node, &edits::gateway()).await?;
    let mut soak = Soak {
        node,
        services,
        sidecars: VecDeque::new(),
        version: 0,
        peak_mib: 0,
    };
    let first = soak.run(SIDECARS * EDITS_PER_ROUND).await?;
    soak.run(count.min(FIRST_EDITS)).await?;
    ensure!(soak.peak_mib < first + MAX_BUSY_GROWTH_MIB);
    falls_below(&soak.node, first + MAX_GROWTH_MIB).await?;
    if count > FIRST_EDITS {
        let level = soak.run(count.min(EDITS_UNTIL_LEVEL) - FIRST_EDITS).await?;
        soak.run(count.saturating_sub(EDITS_UNTIL_LEVEL)).await?;
        falls_below(&soak.node, level + MAX_LATE_GROWTH_MIB).await?;
    }
    ensure!(!gateway.is_finished(), "the gateway has lost its stream");
    ensure!(soak.peak_mib < first + MAX_BUSY_GROWTH_MIB);

    let node = &soak.node;
    ensure!(cache_entries(node).await? > 0);
    gateway.abort();
    soak.sidecars.iter().for_each(JoinHandle::abort);
    let are_empty = || async { cache_entries(node).await.is_ok_and(|entries| entries == 0) };
    wait_until("a node without proxies caches nothing", TIMEOUT, are_empty).await?;
    Ok(())
}
