//! Lists the proxies by workload, and reads the statistics of their Envoys.

use crate::base::{
    client::{Client, collection, encode, item},
    inventory, lenient,
    progress::Step,
    selector::label_filter,
};
use anyhow::{Context, Result, ensure};
use futures::StreamExt;
use ikada_api_types::overview::Overview;
use ikada_model::{Kind, Labels, labels};
use ikada_traffic::ProxyStats;
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How many Envoys are asked at a time. It leaves the node room for other callers.
const PARALLEL: usize = 8;
/// Either feature makes a proxy get the virtual addresses of its mesh.
const TRANSPARENT_FEATURES: [&str; 2] = [
    "feature-transparent-proxy-in-dataplane-metadata",
    "feature-bind-outbounds",
];

/// The proxies of one application in one zone.
pub struct Workload {
    pub mesh: String,
    pub zone: String,
    pub name: String,
    pub proxies: Vec<Proxy>,
    /// The clusters that any of them has called.
    pub clusters: BTreeSet<String>,
}

pub struct Proxy {
    pub name: String,
    pub is_transparent: bool,
    pub is_gateway: bool,
    /// Whether its Envoy has only the services that it has used.
    pub loads_on_first_use: bool,
    /// Whether its Dataplane comes from a file on its machine.
    pub has_own_file: bool,
    /// The CPUs that it may use. Only `ikada-dp` reports them.
    pub cpus: Option<u64>,
    /// What its Envoy has counted, or why that is not known.
    pub reading: Result<Reading, NoReading>,
    is_online: bool,
    has_connected: bool,
}

/// Why the statistics of an Envoy are not known.
#[derive(Debug, thiserror::Error)]
pub enum NoReading {
    #[error("it is not connected")]
    Offline,
    #[error("the time ran out (--time-limit)")]
    TimeLimit,
    #[error("{0:#}")]
    Failed(anyhow::Error),
}

#[derive(Clone, Copy)]
pub struct Reading {
    pub uptime_seconds: u64,
    pub workers: u64,
    /// HTTP requests and TCP connections, in both directions.
    pub calls: u64,
}

impl Workload {
    /// Whether any of its proxies gets outbounds that it does not list.
    pub fn is_transparent(&self) -> bool {
        self.proxies.iter().any(|proxy| proxy.is_transparent)
    }
}

/// The fields of a Dataplane's overview that [`Overview`] lacks.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct OverviewDetails {
    labels: Labels,
    dataplane_insight: InsightDetails,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct InsightDetails {
    metadata: Option<NodeMetadata>,
    first_use: FirstUse,
}

#[derive(Default, Deserialize)]
struct FirstUse {
    known: u64,
}

/// The metadata that Envoy has sent on its xDS stream.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct NodeMetadata {
    features: Vec<String>,
    #[serde(rename = "dataplane.resource")]
    dataplane_resource: String,
    dynamic_metadata: DynamicMetadata,
}

#[derive(Default, Deserialize)]
struct DynamicMetadata {
    #[serde(rename = "ikada.cpus")]
    cpus: String,
}

/// The workloads of these meshes that have these names, or all without names. No Envoy has been
/// asked yet.
pub async fn workloads(
    client: &Client,
    meshes: &[String],
    names: &[String],
) -> Result<Vec<Workload>> {
    let mut all: BTreeMap<(String, String, String), Vec<Proxy>> = BTreeMap::new();
    for mesh in meshes {
        for (zone, name, proxy) in proxies(client, mesh, names).await?.into_values() {
            if names.is_empty() || names.contains(&name) {
                let key = (mesh.clone(), zone, name);
                all.entry(key).or_default().push(proxy);
            }
        }
    }
    // Whether a proxy is transparent may be known only once it connects. Until then it counts as
    // the others of its workload do.
    for proxies in all
        .values_mut()
        .filter(|proxies| proxies.iter().any(|proxy| proxy.is_transparent))
    {
        proxies
            .iter_mut()
            .for_each(|proxy| proxy.is_transparent |= !proxy.has_connected);
    }
    Ok(all
        .into_iter()
        .map(|((mesh, zone, name), proxies)| Workload {
            mesh,
            zone,
            name,
            proxies,
            clusters: BTreeSet::new(),
        })
        .collect())
}

/// The queries that together list at least the proxies of these workloads, as [`proxy`] names them.
fn queries(workloads: &[String]) -> BTreeSet<String> {
    if workloads.is_empty() {
        return BTreeSet::from([String::new()]);
    }

    let mut all = BTreeSet::new();
    for workload in workloads {
        let without_namespace = workload.match_indices('.').map(|(at, _)| &workload[..at]);
        for name in without_namespace.chain([workload.as_str()]) {
            let service = name.split(',').next().unwrap_or(name);
            all.extend([
                format!("?{}", label_filter(labels::WORKLOAD, name)),
                format!("?service={}", encode(service)),
                format!("?name={}", encode(name)),
            ]);
        }
    }
    all
}

/// The proxies of a mesh by name, each with its zone and workload.
async fn proxies(
    client: &Client,
    mesh: &str,
    workloads: &[String],
) -> Result<BTreeMap<String, (String, String, Proxy)>> {
    let mut all = BTreeMap::new();
    for query in queries(workloads) {
        let path = format!("{}/_overview{query}", collection(Kind::Dataplane, mesh));
        let overviews = inventory::list_at(client, &path).await?;
        for listed in overviews.context("the control plane does not list its proxies")? {
            let found = proxy(&listed.parse()?)?;
            all.insert(listed.name, found);
        }
    }
    Ok(all)
}

fn proxy(value: &Value) -> Result<(String, String, Proxy)> {
    let overview: Overview = crate::base::typed::decode(value)?;
    let dataplane = &overview.dataplane;
    let details: OverviewDetails = lenient::read(value);
    let insight = details.dataplane_insight;
    let has_connected = insight.metadata.is_some();
    let metadata = insight.metadata.unwrap_or_default();
    let label = |name: &str| {
        details
            .labels
            .get(name)
            .filter(|text| !text.is_empty())
            .cloned()
    };
    let services = Some(Vec::from_iter(dataplane.services()).join(","))
        .filter(|services| !services.is_empty());
    let workload = label(labels::WORKLOAD)
        .or(services)
        .unwrap_or_else(|| overview.name.clone());
    let workload = label(labels::NAMESPACE).map_or(workload.clone(), |namespace| {
        format!("{workload}.{namespace}")
    });
    let has_feature = metadata
        .features
        .iter()
        .any(|name| TRANSPARENT_FEATURES.contains(&name.as_str()));
    let is_redirected = dataplane
        .networking
        .transparent_proxying
        .as_ref()
        .is_some_and(|t| t.redirect_port_inbound.max(t.redirect_port_outbound) > 0);
    let proxy = Proxy {
        name: overview.name.clone(),
        is_transparent: (has_feature || is_redirected) && !dataplane.is_builtin_gateway(),
        is_gateway: dataplane.is_gateway() || !dataplane.networking.listeners.is_empty(),
        loads_on_first_use: insight.first_use.known > 0,
        has_own_file: !metadata.dataplane_resource.is_empty(),
        cpus: metadata
            .dynamic_metadata
            .cpus
            .parse()
            .ok()
            .filter(|cpus| *cpus > 0),
        reading: Err(NoReading::Offline),
        is_online: overview.insight.is_online(),
        has_connected,
    };
    Ok((label(labels::ZONE).unwrap_or_default(), workload, proxy))
}

/// Asks the connected Envoys, one workload after another, so that the time limit leaves few
/// workloads half done.
pub async fn ask(client: &Client, workloads: &mut [Workload], time_limit: Duration) {
    let mut questions = Vec::new();
    for (at, workload) in workloads.iter_mut().enumerate() {
        for (position, proxy) in workload
            .proxies
            .iter_mut()
            .enumerate()
            .filter(|(_, proxy)| proxy.is_online)
        {
            proxy.reading = Err(NoReading::TimeLimit);
            questions.push((
                at,
                position,
                format!(
                    "{}/stats?traffic=true",
                    item(Kind::Dataplane, &workload.mesh, &proxy.name)
                ),
            ));
        }
    }
    let step = Step::counted("Asking Envoys", questions.len());
    let asked = questions
        .into_iter()
        .map(|(at, position, path)| async move { (at, position, read(client, &path).await) });
    let answers = futures::stream::iter(asked)
        .buffer_unordered(PARALLEL)
        .take_until(tokio::time::sleep(time_limit));
    let mut answers = std::pin::pin!(answers);
    while let Some((at, position, stats)) = answers.next().await {
        let workload = &mut workloads[at];
        workload.proxies[position].reading = stats.map_err(NoReading::Failed).map(|stats| {
            let calls = stats.clusters.values().fold(0, |sum: u64, cluster| {
                sum.saturating_add(cluster.counters.calls())
            });
            let reading = Reading {
                uptime_seconds: stats.uptime_seconds,
                workers: stats.concurrency,
                calls,
            };
            workload.clusters.extend(stats.clusters.into_keys());
            reading
        });
        step.advance(1);
    }
}

async fn read(client: &Client, path: &str) -> Result<ProxyStats> {
    let stats = ProxyStats::parse(&client.get(path).await?.ok()?.body);
    // An Envoy whose statistics are switched off would look as if it had called nothing.
    ensure!(stats.concurrency > 0, "its Envoy has no statistics");
    Ok(stats)
}
