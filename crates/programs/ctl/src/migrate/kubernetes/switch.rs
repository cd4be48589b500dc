//! `takeover switch`: moves the proxies from a running Kuma to a passive Ikada.
//!
//! Kuma stops only when its Service leads to Ikada. `kuma-cp` ends its xDS streams at SIGTERM, so
//! the proxies reconnect at once, and its grace period need not be cut short.
//!
//! The cluster holds the state of each step, so a second run continues an interrupted one.

use super::{
    WaitOptions,
    cluster::{Cluster, Data, Metadata, Pod, Service},
    ikada::{IkadaInstallation, STATEFUL_SET, require_ready_check},
    kuma::Kuma,
    progress::StepProgress,
    proxies::{self, LivePods, StreamInsight},
    tunnel::{ControlPlaneApi, IkadaApi, KumaApi},
};
use crate::base::{args::Root, lenient, output, typed};
use anyhow::{Context, Result, anyhow, bail, ensure};
use ikada_api_types::{
    batch::Rollout,
    kubernetes::TakeoverFacts,
    zone::{ZoneLink, ZoneState},
};
use ikada_k8s_resources::DEFAULTS_GENERATED;
use ikada_model::{ProxyId, labels, mesh::MeshMode};
use serde::Deserialize;
use serde_json::json;
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// An annotation of Kuma's Deployment, for the way back.
const FORMER_REPLICAS: &str = "ikada.io/former-replicas";
/// An annotation of Kuma's Deployment, with the proxies that a second run need not wait for.
const OFFLINE_PROXIES: &str = "ikada.io/offline-proxies";
const MAX_OFFLINE_PROXIES: usize = 500;
const MAX_NAMED_PROXIES: usize = 20;
/// How long the leader may still act on a request that has been withdrawn.
const WITHDRAWAL_DELAY: Duration = Duration::from_secs(3);
/// The pause between two expensive reads: of all Pods, or of `check`.
const SLOW_POLL: Duration = Duration::from_secs(5);

#[derive(Default)]
struct ExpectedProxies {
    online: BTreeSet<ProxyId>,
    /// The names of those whose Pod runs, and that were not connected to Kuma.
    offline: Vec<String>,
}

struct ZoneSwitch<'a> {
    cluster: &'a Cluster,
    kuma: &'a Kuma,
    ikada: IkadaInstallation,
    api: IkadaApi<'a>,
    progress: StepProgress,
}

#[derive(Default, Deserialize)]
struct EndpointSlice {
    endpoints: Vec<SliceEndpoint>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SliceEndpoint {
    target_ref: Metadata,
}

/// Runs a step until Ctrl-C, SIGTERM or SIGHUP. The handlers are installed before it starts.
async fn interruptible<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    #[cfg(unix)]
    let terminated = {
        use tokio::signal::unix::{SignalKind, signal};
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        async move {
            tokio::select! { _ = terminate.recv() => {}, _ = hangup.recv() => {} }
        }
    };
    #[cfg(not(unix))]
    let terminated = std::future::pending::<()>();
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => bail!("the command was interrupted"),
        _ = terminated => bail!("the command was interrupted"),
        result = step => result,
    }
}

impl ZoneSwitch<'_> {
    fn kuma_runs(&self) -> bool {
        self.kuma.deployment.spec.replicas > 0
    }

    fn kumas_state(&self) -> &'static str {
        match self.kuma_runs() {
            true => "Kuma still serves its proxies",
            false => "Kuma is scaled to zero, so its proxies have no control plane",
        }
    }

    fn kumas_annotation(&self, name: &str) -> Option<&str> {
        let annotations = &self.kuma.deployment.metadata.annotations;
        annotations.get(name).map(String::as_str)
    }

    fn kumas_selector(&self) -> String {
        let labels = self.kuma.deployment.spec.selector.match_labels.iter();
        let pairs: Vec<String> = labels
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        pairs.join(",")
    }

    async fn is_redirected(&self) -> Result<bool> {
        let name = format!(
            "--field-selector=metadata.name={}",
            self.kuma.service_name()
        );
        let services: Vec<Service> = self.cluster.poll(&["services", &name]).await?;
        Ok(services.iter().any(|it| self.ikada.is_behind(it)))
    }

    /// Only reads. It fails if Ikada is not ready.
    async fn prepare(&self, kumas_api: KumaApi<'_>, has_begun: bool) -> Result<ExpectedProxies> {
        if self.kuma_runs() || !has_begun {
            self.ikada.require_members(self.cluster).await?;
        }
        if !has_begun {
            self.ikada.require_passive()?;
            require_ready_check(&self.api).await?;
        }

        let pods = LivePods::read(self.cluster).await?;
        let mut at_kuma = None;
        if self.kuma_runs() {
            match proxies::list(&kumas_api).await {
                Ok(all) => at_kuma = Some(all),
                Err(error) => output::warn(&format!(
                    "every proxy in a running Pod is awaited, because Kuma does not list the \
                     online ones: {error:#}"
                )),
            }
        }
        if let Some(at_kuma) = at_kuma.as_ref().filter(|_| !has_begun) {
            let at_ikada = proxies::list(&self.api).await?;
            for (id, is_online) in at_kuma {
                let is_missing = *is_online && pods.runs(id) && !at_ikada.contains_key(id);
                ensure!(
                    !is_missing,
                    "Ikada lacks the proxy {}: see `ikadactl check`",
                    id.name
                );
            }
        }

        let all = match at_kuma {
            Some(all) => all,
            None => {
                let noted = self.kumas_annotation(OFFLINE_PROXIES).unwrap_or_default();
                let mut all = proxies::list(&self.api).await?;
                for (id, was_online) in &mut all {
                    let is_noted = !self.kuma_runs() && noted.split(',').any(|it| *it == *id.name);
                    *was_online = pods.runs(id) && !is_noted;
                }
                all
            }
        };

        let mut expected = ExpectedProxies::default();
        for (id, was_online) in all {
            if was_online && pods.has(&id) {
                expected.online.insert(id);
            } else if pods.runs(&id) {
                expected.offline.push(id.name.to_string());
            }
        }
        Ok(expected)
    }

    /// `None` withdraws the request.
    async fn set_request(&self, value: Option<&str>) -> Result<()> {
        let service = format!("service/{}", self.ikada.service.metadata.name);
        let patch = json!({"metadata": {"annotations": {TakeoverFacts::SWITCH: value}}});
        self.cluster.merge(&service, &patch).await
    }

    async fn redirect(&self) -> Result<()> {
        self.set_request(Some("true")).await?;
        let service = self.kuma.service_name();
        let mut checked = Instant::now();
        let mut reason = String::new();
        let attempt = async || {
            if self.is_redirected().await? {
                return Ok(());
            }
            if checked.elapsed() > SLOW_POLL {
                let obstacle = require_ready_check(&self.api).await.err();
                reason = obstacle.map(|it| format!(": {it:#}")).unwrap_or_default();
                checked = Instant::now();
            }
            bail!("Ikada has not taken over the Service {service}{reason}")
        };
        self.progress.wait(attempt).await
    }

    /// Returns false if it is too late.
    async fn withdraw(&self) -> Result<bool> {
        if self.is_redirected().await? {
            return Ok(false);
        }
        self.progress.say("Withdrawing the request");
        self.set_request(None).await?;
        tokio::time::sleep(WITHDRAWAL_DELAY).await;
        Ok(!self.is_redirected().await?)
    }

    /// Withdraws the request if it can, and says what state that leaves.
    async fn abandon(&self, error: anyhow::Error) -> anyhow::Error {
        match interruptible(self.withdraw()).await {
            Ok(true) => anyhow!(
                "{error:#}\nThe request is withdrawn. {}.",
                self.kumas_state()
            ),
            Ok(false) => self.unfinished(error),
            Err(failure) => anyhow!(
                "{error:#}\nIkada may still take over Kuma's Service, because the withdrawal \
                 failed: {failure:#}\nRun the command again, or withdraw the request:\n  \
                 kubectl -n {} annotate service/{} {}-",
                self.cluster.namespace,
                self.ikada.service.metadata.name,
                TakeoverFacts::SWITCH
            ),
        }
    }

    async fn require_endpoints(&self) -> Result<()> {
        let service = self.kuma.service_name();
        let selector = format!("--selector=kubernetes.io/service-name={service}");
        let slices: Vec<EndpointSlice> = self.cluster.poll(&["endpointslices", &selector]).await?;
        let mut endpoints = slices.iter().flat_map(|slice| &slice.endpoints);
        ensure!(
            endpoints.any(|it| it.target_ref.name.starts_with(STATEFUL_SET)),
            "the Service {service} has no endpoint of Ikada"
        );
        Ok(())
    }

    /// One patch stops Kuma and notes its state, so an interruption cannot lose that.
    async fn stop_kuma(&self, offline: &[String]) -> Result<()> {
        let deployment = &self.kuma.deployment;
        let offline = &offline[..offline.len().min(MAX_OFFLINE_PROXIES)];
        let patch = json!({
            "metadata": {"annotations": {
                FORMER_REPLICAS: deployment.spec.replicas.to_string(),
                OFFLINE_PROXIES: (!offline.is_empty()).then(|| offline.join(",")),
            }},
            "spec": {"replicas": 0},
        });
        let name = format!("deployment/{}", deployment.metadata.name);
        self.cluster.merge(&name, &patch).await?;
        self.progress.say(&format!("Scaled {name} to 0"));
        Ok(())
    }

    async fn require_proxies(&self, expected: &BTreeSet<ProxyId>) -> Result<()> {
        let connected = proxies::list(&self.api).await?;
        // A stream lacks the first revision until it has acknowledged a whole configuration.
        let rollout: Rollout = typed::decode(&self.api.get("/_rollout?revision=1").await?)?;

        let mut missing = Vec::new();
        for id in expected {
            let mut pending = rollout.proxies.iter();
            let reason = match pending.find(|it| *it.mesh == *id.mesh && *it.name == *id.name) {
                Some(pending) => pending
                    .reason
                    .as_deref()
                    .unwrap_or("it has not acknowledged"),
                None if connected.get(id) == Some(&true) => continue,
                None => "it is not connected",
            };
            missing.push(format!("\n  {}: {reason}", id.name));
        }
        let unnamed = rollout.pending.saturating_sub(rollout.proxies.len());
        let back = expected.len().saturating_sub(missing.len() + unnamed);
        missing.truncate(MAX_NAMED_PROXIES);
        ensure!(
            back == expected.len(),
            "{back} of {} proxies are back{}",
            expected.len(),
            missing.concat()
        );
        Ok(())
    }

    /// Returns how many are back.
    async fn await_proxies(&self, mut expected: BTreeSet<ProxyId>) -> Result<usize> {
        let mut listed = Instant::now();
        let attempt = async || {
            if listed.elapsed() > SLOW_POLL {
                let pods = LivePods::read(self.cluster).await?;
                expected.retain(|id| pods.has(id));
                listed = Instant::now();
            }
            self.require_proxies(&expected).await?;
            Ok(expected.len())
        };
        self.progress.wait(attempt).await
    }

    async fn require_kuma_gone(&self) -> Result<()> {
        let selector = format!("--selector={}", self.kumas_selector());
        let live = "--field-selector=status.phase!=Succeeded,status.phase!=Failed";
        let pods: Vec<Pod> = self.cluster.poll(&["pods", &selector, live]).await?;
        let names: Vec<String> = pods.into_iter().map(|pod| pod.metadata.name).collect();
        ensure!(
            names.is_empty(),
            "Kuma still has Pods: {}",
            names.join(", ")
        );
        Ok(())
    }

    async fn require_global(&self) -> Result<()> {
        let link: ZoneLink = typed::decode(&self.api.get("/zone").await?)?;
        if link.state == ZoneState::Standalone {
            return Ok(());
        }
        ensure!(
            lenient::read::<StreamInsight>(&link.zone_insight).is_online(),
            "the zone is not connected to its global"
        );
        self.progress.say("The zone is connected to its global");
        Ok(())
    }

    /// The steps after the redirection. Returns the summary.
    async fn move_proxies(&self, expected: ExpectedProxies) -> Result<String> {
        let progress = &self.progress;
        progress
            .wait(async || self.require_endpoints().await)
            .await?;
        progress.say(&format!(
            "The Service {} leads to Ikada",
            self.kuma.service_name()
        ));

        let stopped = Instant::now();
        if self.kuma_runs() {
            self.stop_kuma(&expected.offline).await?;
        }
        let count = self.await_proxies(expected.online).await?;
        let seconds = stopped.elapsed().as_secs_f64();
        progress.say(&format!("{count} of {count} proxies are back"));

        progress
            .wait(async || self.require_kuma_gone().await)
            .await?;
        progress.wait(async || self.require_global().await).await?;
        let time = match self.kuma_runs() {
            true => format!("The last one was back {seconds:.1} s after Kuma was stopped"),
            false => "Kuma was stopped before this run, so no time was measured".to_owned(),
        };
        Ok(format!("Ikada serves all {count} proxies. {time}."))
    }

    /// Makes the mode explicit that Kuma's meshes keep. A copy stays as the global sends it.
    async fn label_meshes(&self) -> Result<()> {
        let patch = json!({"metadata": {"labels": {labels::DEFAULTS: MeshMode::Kuma.name()}}});
        let meshes: Vec<Data> = self.cluster.poll(&["meshes.kuma.io"]).await?;
        for Data { metadata, .. } in meshes {
            let origin = metadata.labels.get(labels::ORIGIN);
            if metadata.annotations.contains_key(DEFAULTS_GENERATED)
                && !metadata.labels.contains_key(labels::DEFAULTS)
                && origin.is_none_or(|it| it != "global")
            {
                let name = metadata.name;
                let object = format!("meshes.kuma.io/{name}");
                self.cluster.merge(&object, &patch).await?;
                self.progress.say(&format!(
                    "The Mesh {name} has got the label {}=kuma",
                    labels::DEFAULTS
                ));
            }
        }
        Ok(())
    }

    fn release(&self) -> &str {
        let annotations = &self.ikada.service.metadata.annotations;
        let name = annotations.get("meta.helm.sh/release-name");
        name.map_or("ikada", String::as_str)
    }

    /// Adds the ways forward and back to an error after the redirection.
    fn unfinished(&self, error: anyhow::Error) -> anyhow::Error {
        let namespace = &self.cluster.namespace;
        let deployment = &self.kuma.deployment;
        let replicas = match deployment.spec.replicas {
            0 => self
                .kumas_annotation(FORMER_REPLICAS)
                .unwrap_or("1")
                .to_owned(),
            running => running.to_string(),
        };
        anyhow!(
            "{error:#}\n\n\
             The switch is unfinished, and Kuma's Service leads to Ikada. Run the command again \
             to continue. To look for the cause:\n  \
             kubectl -n {namespace} exec {STATEFUL_SET}-0 -- ikadactl check\n\
             To go back, unless a new Pod dials Ikada's name (see \"Go back\" in the manual), \
             run these. Ikada's volumes stay.\n  \
             helm uninstall {} -n {namespace} --wait\n  \
             kubectl -n {namespace} set selector service/{} {}\n  \
             kubectl -n {namespace} scale deployment/{} --replicas={replicas}",
            self.release(),
            self.kuma.service_name(),
            self.kumas_selector(),
            deployment.metadata.name
        )
    }

    fn print_plan(&self, is_redirected: bool, expected: &ExpectedProxies) -> Result<()> {
        output::line("This is a dry run, and changes nothing. The switch would:")?;
        if !is_redirected {
            let service = self.kuma.service_name();
            output::line(&format!("  point the Service {service} at Ikada"))?;
        }
        if self.kuma_runs() {
            let deployment = &self.kuma.deployment;
            output::line(&format!(
                "  scale the Deployment {} from {} to 0",
                deployment.metadata.name, deployment.spec.replicas
            ))?;
        }
        output::line(&format!("  wait for {} proxies", expected.online.len()))
    }

    fn print_next_commands(&self) -> Result<()> {
        output::line(&format!(
            "\nIkada now needs its CRDs, webhooks and zone proxies, from the same chart:\n  \
             ikadactl install crds | kubectl apply --server-side --force-conflicts -f -\n  \
             helm upgrade {} deploy/helm/ikada -n {} --reuse-values \
             --set takeover.passive=false --wait",
            self.release(),
            self.cluster.namespace
        ))
    }
}

pub async fn run(
    root: &Root,
    cluster: &Cluster,
    kuma: &Kuma,
    options: &WaitOptions,
    is_dry_run: bool,
) -> Result<()> {
    let kumas_api = KumaApi::new(root, cluster, kuma, options.kuma_token_file.as_deref())?;
    let switch = ZoneSwitch {
        cluster,
        kuma,
        ikada: IkadaInstallation::read(cluster, kuma)?,
        api: IkadaApi::new(root, cluster),
        progress: StepProgress::new(options.timeout),
    };
    let service = kuma.service().context("Kuma's Service is missing")?;
    let is_redirected = switch.ikada.is_behind(service);
    let has_begun = is_redirected || switch.ikada.has_annotation(TakeoverFacts::SWITCH);

    let expected = match interruptible(switch.prepare(kumas_api, has_begun)).await {
        Ok(expected) => expected,
        Err(error) if is_redirected => return Err(switch.unfinished(error)),
        Err(error) if has_begun && !is_dry_run => return Err(switch.abandon(error).await),
        Err(error) => bail!("{error:#}\nNothing was changed. {}.", switch.kumas_state()),
    };
    if let Some(example) = expected.offline.first() {
        output::warn(&format!(
            "proxies that were offline at Kuma are not awaited: {}, such as {example}",
            expected.offline.len()
        ));
    }
    if is_dry_run {
        return switch.print_plan(is_redirected, &expected);
    }

    if !is_redirected && let Err(error) = interruptible(switch.redirect()).await {
        return Err(switch.abandon(error).await);
    }
    let summary = interruptible(switch.move_proxies(expected)).await;
    let summary = summary.map_err(|error| switch.unfinished(error))?;
    if let Err(error) = switch.label_meshes().await {
        output::warn(&format!(
            "Kuma's meshes keep their mode, but could not be labelled with it: {error:#}"
        ));
    }
    output::line(&summary)?;
    if switch.ikada.has_annotation(TakeoverFacts::PASSIVE) {
        switch.print_next_commands()?;
    }
    Ok(())
}
