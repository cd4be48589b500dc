//! `takeover compare`: compares what each Envoy has from Kuma with what Ikada would send it.
//!
//! Every field counts unless `canonical` knows that it cannot affect a call, so an unknown field is
//! reported. That is why Envoy's resources stay JSON here.

mod canonical;
mod config;
mod diff;
mod identities;
mod intended;
mod permissions;
mod report;
#[cfg(test)]
mod tests;

use super::{
    WaitOptions,
    cluster::Cluster,
    ikada::{IkadaInstallation, require_ready_check},
    kuma::Kuma,
    progress::StepProgress,
    proxies::{self, LivePods, ProxyOverview},
    tunnel::{ControlPlaneApi, IkadaApi, KumaApi},
};
use crate::base::{
    args::{Format, Root},
    client::item,
    lenient, typed,
};
use anyhow::{Context, Result, ensure};
use config::{EnvoyConfig, GeneratedConfig};
use futures::{StreamExt, stream};
use ikada_model::{JsonExt, ProxyId, ProxyKind};
use report::{ComparisonReport, ConfigDifference};
use reqwest::StatusCode;
use serde_json::{Value, json};
use std::{
    cell::RefCell,
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// The most proxies whose configurations are in memory.
const CONCURRENT_PROXIES: usize = 4;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// A passive Ikada reads Kuma's virtual IPs within this time.
const RECHECK_DELAY: Duration = Duration::from_secs(12);
const TRIAL_PATH: &str = "/_trial-config";
/// An `ikada-dp` with this feature rewrites its listeners, so its dump is not what it was sent.
const REWRITING_FEATURE: &str = "feature-stable-listeners";
/// The features of a stock proxy. Kuma ignores the others, which an `ikada-dp` has.
const STOCK_FEATURES: [&str; 11] = [
    "feature-bind-outbounds",
    "feature-delta-grpc",
    "feature-embedded-dns",
    "feature-otel-via-kuma-dp",
    "feature-readiness-unix-socket",
    "feature-reuse-port",
    "feature-spire",
    "feature-strict-inbound-ports",
    "feature-tcp-accesslog-via-named-pipe",
    "feature-transparent-proxy-in-dataplane-metadata",
    "feature-unified-resource-naming",
];

struct ZoneComparison<'a> {
    kuma: KumaApi<'a>,
    ikada: IkadaApi<'a>,
    /// Another Ikada runs under Kuma's names, as in a rehearsal.
    is_stand_in: bool,
    progress: StepProgress,
    namespaces: RefCell<NamedNamespaces>,
}

/// The namespaces that permissions name. In those, a gateway's new tag can change a decision.
#[derive(Default)]
struct NamedNamespaces {
    uris: BTreeSet<String>,
    /// Every proxy has been read once.
    is_complete: bool,
}

fn compare_configs(
    kumas: &EnvoyConfig,
    generated: GeneratedConfig,
    namespaces: &mut NamedNamespaces,
) -> Vec<ConfigDifference> {
    for listener in kumas.traffic.listeners.values() {
        permissions::collect_namespaces(listener, &mut namespaces.uris);
    }
    let named = namespaces.is_complete.then_some(&namespaces.uris);
    let mut differences = identities::compare(kumas, &generated.certificates, named);
    differences.extend(diff::compare(kumas, &EnvoyConfig::of_view(generated.xds)));
    differences
}

fn trial_request(id: &ProxyId, metadata: &Value) -> Value {
    json!({"proxyType": id.kind, "mesh": &*id.mesh, "name": &*id.name, "metadata": metadata})
}

impl ZoneComparison<'_> {
    async fn read_from_kuma(&self, id: &ProxyId) -> Result<EnvoyConfig> {
        let path = item(id.kind.resource(), &id.mesh, &id.name);
        let dump = self
            .kuma
            .get(&format!("{path}/xds?include_eds=true"))
            .await?;
        let mut config = EnvoyConfig::of_dump(dump)?;
        let overview = self.kuma.get(&format!("{path}/_overview")).await?;
        if let Some(metadata) = lenient::read::<ProxyOverview>(&overview)
            .into_insight()
            .metadata
        {
            config.metadata = metadata;
        }

        if config.metadata["features"]
            .items()
            .contains(&REWRITING_FEATURE.into())
        {
            let served = if id.kind == ProxyKind::Dataplane {
                self.kuma.get(&format!("{path}/_config")).await?
            } else {
                ensure!(
                    self.is_stand_in,
                    "Kuma does not show what it sends to this ikada-dp"
                );
                let request = trial_request(id, &config.metadata);
                let client = self.kuma.client().await?;
                client.post(TRIAL_PATH, &request).await?.ok()?.json()?
            };
            let served: GeneratedConfig = serde_json::from_value(served)?;
            config.traffic = EnvoyConfig::of_view(served.xds).traffic;
        }

        if !self.is_stand_in
            && let Some(Value::Array(features)) = config.metadata.get_mut("features")
        {
            features.retain(|feature| STOCK_FEATURES.contains(&feature.text()));
        }
        Ok(config)
    }

    async fn compare_proxy(&self, id: &ProxyId) -> Result<Vec<ConfigDifference>> {
        let kumas = self.read_from_kuma(id).await;
        let kumas = kumas.context("its configuration cannot be read through Kuma")?;

        let request = trial_request(id, &kumas.metadata);
        let generated = self.ikada.call(TRIAL_PATH, Some(request)).await;
        let generated = generated.context("Ikada has no configuration for it")?;
        Ok(compare_configs(
            &kumas,
            serde_json::from_value(generated)?,
            &mut self.namespaces.borrow_mut(),
        ))
    }

    async fn compare_all(
        &self,
        ids: &[ProxyId],
        mut record: impl FnMut(&ProxyId, Result<Vec<ConfigDifference>>),
    ) {
        let mut results = stream::iter(ids)
            .map(|id| async move { (id, self.compare_proxy(id).await) })
            .buffered(CONCURRENT_PROXIES)
            .enumerate();
        let mut printed = Instant::now();
        while let Some((index, (id, result))) = results.next().await {
            record(id, result);
            if printed.elapsed() > PROGRESS_INTERVAL {
                self.progress
                    .say(&format!("{} of {} proxies compared", index + 1, ids.len()));
                printed = Instant::now();
            }
        }
    }

    /// The two sides are read at different moments, so only a proxy that fails twice is reported.
    async fn report(&self, cluster: &Cluster) -> Result<ComparisonReport> {
        let mut report = ComparisonReport::default();
        let mut online = Vec::new();
        let mut again = Vec::new();
        let pods = LivePods::read(cluster).await?;
        for (id, is_online) in proxies::list(&self.kuma).await? {
            if is_online {
                online.push(id);
            } else if pods.runs(&id) {
                again.push(id);
            }
        }

        self.progress
            .say(&format!("Comparing {} proxies", online.len()));
        self.compare_all(&online, |id, result| match result {
            Ok(found) if found.iter().all(ConfigDifference::is_intended) => {
                report.add(&id.name, found);
            }
            _ => again.push(id.clone()),
        })
        .await;
        if again.is_empty() {
            return Ok(report);
        }

        self.progress.say(&format!(
            "Comparing {} of them again, in case the cluster was changing",
            again.len()
        ));
        self.namespaces.borrow_mut().is_complete = true;
        tokio::time::sleep(RECHECK_DELAY).await;
        let known = proxies::list(&self.kuma).await?;
        let remaining_pods = LivePods::read(cluster).await?;
        online.clear();
        for id in again {
            let has_left = pods.has(&id) && !remaining_pods.has(&id);
            match known.get(&id) {
                Some(true) if !has_left => online.push(id),
                _ if remaining_pods.runs(&id) => {
                    report.add_unknown(&id.name, "its Pod runs, but it is not connected to Kuma");
                }
                _ => {}
            }
        }
        self.compare_all(&online, |id, result| match result {
            Ok(found) => report.add(&id.name, found),
            Err(error) => report.add_unknown(&id.name, &format!("{error:#}")),
        })
        .await;
        Ok(report)
    }
}

pub async fn run(
    root: &Root,
    cluster: &Cluster,
    kuma: &Kuma,
    options: &WaitOptions,
    format: Format,
) -> Result<()> {
    let installation = IkadaInstallation::read(cluster, kuma)?;
    let is_redirected = kuma.service().is_some_and(|it| installation.is_behind(it));
    ensure!(
        kuma.deployment.spec.replicas > 0 && !is_redirected,
        "Kuma no longer serves the proxies, so there is nothing to compare with"
    );
    installation.require_passive()?;
    let kuma = KumaApi::new(root, cluster, kuma, options.kuma_token_file.as_deref())?;

    let ikada = IkadaApi::new(root, cluster);
    let progress = StepProgress::new(options.timeout);
    let readiness = progress.wait(async || {
        installation.require_members(cluster).await?;
        require_ready_check(&ikada).await
    });
    readiness
        .await
        .context("nothing was compared, and Kuma still serves its proxies")?;

    let only_of_ikada = kuma.client().await?.get("/_propagation").await?;
    let comparison = ZoneComparison {
        is_stand_in: only_of_ikada.status == StatusCode::OK,
        kuma,
        ikada,
        progress,
        namespaces: RefCell::default(),
    };
    let report = comparison.report(cluster).await?;
    typed::print(format, &serde_json::to_value(&report)?, |_: &Value| {
        report.text()
    })?;
    report.verdict()
}
