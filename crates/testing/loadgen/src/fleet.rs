//! All proxies, and the mesh that they are in.

use crate::{
    api::Api,
    changes::Change,
    installed,
    proxy::{self, Counters, FleetState, Proxy},
    report::{Report, Spread},
    scenario::{ClientKind, MeshServices, Scenario, Tokens},
    topology::Topology,
    transport::{DialHistory, Transport},
    usage::{self, Usage},
};
use anyhow::{Context, Result, bail};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{task::JoinHandle, time::timeout};

/// Descriptors that are not connections of proxies.
const SPARE_DESCRIPTORS: u64 = 128;
/// While the fleet grows, at most this many new proxies wait for their first response.
const STARTING: usize = 1000;
/// In the installed mesh, at most this many proxies are connecting or not yet configured.
/// With more, a generator that is short of CPU leaves connections unread until a node closes them.
const STARTING_INSTALLED: usize = 100;
/// The longest time for the proxy that reads the nodes' generator.
const FIRST_MANIFEST: Duration = Duration::from_secs(300);
/// A wait in the installed mesh logs its progress at this interval.
const PROGRESS: Duration = Duration::from_secs(5);

/// Where the control plane is.
pub struct Target {
    /// DP server of each zone, `host:port`. The instances of every service are dealt out among
    /// them.
    pub dp_addresses: Vec<String>,
    /// PEM bundle for its certificate; without, it is not checked.
    pub ca: Option<String>,
    /// REST API.
    pub api: Api,
    /// Process of the control plane, if it runs on this machine.
    pub pid: Option<u32>,
}

/// The proxies of a scenario.
pub struct Fleet {
    /// The REST API.
    pub api: Api,
    /// Who is who.
    pub topology: Topology,
    pub(crate) shared: Arc<FleetState>,
    pub(crate) proxies: Vec<Arc<Proxy>>,
    tasks: Vec<JoinHandle<()>>,
    pid: Option<u32>,
    /// The values of policies are never used twice.
    values: AtomicUsize,
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Fleet {
    /// Makes the mesh and the proxies; none is connected yet.
    ///
    /// # Errors
    /// The control plane does not answer or refuses something; there are not enough descriptors.
    pub async fn new(scenario: &Scenario, target: Target) -> Result<Fleet> {
        scenario.check()?;
        let topology = Topology::new(scenario);
        let n = topology.sidecars() + scenario.first_use;
        let per_connection = scenario.proxies_per_connection;
        let connections = topology.sidecars().div_ceil(per_connection);
        descriptors(connections + scenario.first_use)?;
        set_up(scenario, &target.api).await?;
        if let Some(installed) = &scenario.installed {
            installed::mesh::store(&topology, installed, &target.api).await?;
        }
        let tokens = tokens(scenario, &target.api).await?;
        let zones = target.dp_addresses.len();
        if !topology.instances().is_multiple_of(zones) {
            bail!(
                "{} instances of a service cannot be dealt out evenly among {zones} zones",
                topology.instances()
            );
        }
        if zones > 1 && per_connection > 1 {
            bail!("proxies of several zones cannot share connections");
        }
        let mut transports = Vec::new();
        for address in &target.dp_addresses {
            transports.push(Transport::new(address, target.ca.as_deref()).await?);
        }
        let shared = Arc::new(FleetState {
            transports,
            topology: topology.clone(),
            variant: scenario.variant,
            warming: scenario.warming,
            instances: topology.instances().into(),
            mtls: scenario.mesh.mtls,
            per_connection,
            groups: (0..if per_connection > 1 { connections } else { 0 })
                .map(|_| Default::default())
                .collect(),
            tokens,
            counters: Counters::default(),
            configured: tokio::sync::Notify::new(),
            installed: scenario.installed.clone(),
            starting: tokio::sync::Semaphore::new(STARTING_INSTALLED),
            node_generator: Default::default(),
            has_churn: true.into(),
            skips_churn: false.into(),
            churn_pause: Default::default(),
            extras: topology.stored().into(),
        });
        let proxies: Vec<Arc<Proxy>> = (0..n).map(|_| Arc::default()).collect();
        let mut tasks: Vec<_> = proxies
            .iter()
            .enumerate()
            .map(|(i, p)| tokio::spawn(proxy::run(shared.clone(), p.clone(), i)))
            .collect();
        if let Some(installed) = &scenario.installed
            && installed.churn > 0.0
        {
            let churn = installed::mesh::churn(shared.clone(), target.api.clone(), installed.churn);
            tasks.push(tokio::spawn(churn));
        }
        let fleet = Fleet {
            api: target.api,
            topology,
            shared,
            proxies,
            tasks,
            pid: target.pid,
            values: AtomicUsize::new(0),
        };

        if let Some(installed) = &scenario.installed
            && installed.adopt_generator
        {
            fleet.want(0, true, false);
            fleet.configured(FIRST_MANIFEST).await?;
            fleet.disconnect().await;
        }
        Ok(fleet)
    }

    /// The control plane was started again as another process.
    pub fn set_pid(&mut self, pid: u32) {
        self.pid = Some(pid);
    }

    /// What happened so far.
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    /// A connection timeout that no policy had.
    pub(crate) fn next_timeout(&self) -> Duration {
        let n = self.values.fetch_add(1, Ordering::Relaxed) as u64;
        Duration::from_millis(5_001 + n % 20_000)
    }

    /// The proxies a change concerns expect it from now on.
    pub(crate) fn expect(&self, change: &Arc<Change>) {
        for i in change.concerned() {
            self.proxies[*i].pendings.expect(change);
        }
    }

    /// Nobody expects it any more.
    pub(crate) fn forget(&self, change: &Arc<Change>) {
        for i in change.concerned() {
            self.proxies[*i].pendings.forget(change);
        }
    }

    /// The numbers of the sidecars that take part.
    pub(crate) fn sidecars(&self) -> Range<usize> {
        let instances = self.shared.instances.load(Ordering::Acquire);
        0..self
            .topology
            .sidecars()
            .min(instances * self.topology.services())
    }

    /// The numbers of the proxies on first use.
    pub(crate) fn on_first_use(&self) -> Range<usize> {
        self.topology.sidecars()..self.proxies.len()
    }

    /// Those of the sidecars that take part which reach a service.
    pub(crate) fn reaching(&self, service: usize) -> Vec<usize> {
        let sidecars = self.sidecars();
        self.topology
            .reaching(service)
            .into_iter()
            .filter(|n| sidecars.contains(n))
            .collect()
    }

    /// Tells a proxy to connect or to leave.
    pub(crate) fn want(&self, n: usize, is_wanted: bool, resume: bool) {
        self.proxies[n].is_paced.store(!resume, Ordering::Release);
        self.wake(n, is_wanted, resume);
    }

    fn wake(&self, n: usize, is_wanted: bool, resume: bool) {
        let p = &self.proxies[n];
        p.resume.store(resume, Ordering::Release);
        p.wanted.store(is_wanted, Ordering::Release);
        p.wake.notify_one();
    }

    /// All sidecars connect; `resume` as those that lost their connection, else as new processes.
    pub fn connect(&self, resume: bool) {
        self.connect_paced(resume, !resume);
    }

    /// The same. In the installed mesh, `is_paced` lets only [`STARTING_INSTALLED`] connect at a
    /// time.
    pub(crate) fn connect_paced(&self, resume: bool, is_paced: bool) {
        for n in self.sidecars() {
            self.proxies[n].is_paced.store(is_paced, Ordering::Release);
            self.wake(n, true, resume);
        }
    }

    /// Makes each sidecar's next dial go to its first node, without a delay.
    pub(crate) fn forget_dials(&self) {
        // A group that is locked is dialling already.
        let groups = self.shared.groups.iter();
        for mut group in groups.filter_map(|group| group.try_lock().ok()) {
            group.history = DialHistory::default();
        }

        for proxy in &self.proxies[self.sidecars()] {
            proxy.forgets_dials.store(true, Ordering::Release);
        }
    }

    /// Starts more instances of each service, waits until all proxies have their endpoints, and
    /// returns the numbers of the new ones.
    pub(crate) async fn grow(&self, instances: usize, limit: Duration) -> Result<Range<usize>> {
        let end = Instant::now() + limit;
        let services = self.topology.services();
        let running = self.proxies[self.sidecars()]
            .iter()
            .filter(|p| p.wanted.load(Ordering::Acquire))
            .count()
            / services;
        if instances <= running {
            bail!("each service has {running} instances already");
        }
        self.shared.instances.store(instances, Ordering::Release);
        if self.shared.installed.is_some() {
            for n in self.topology.start_order(running..instances) {
                self.want(n, true, false);
            }
            self.configured(limit).await?;
            return Ok(running * services..self.sidecars().end);
        }
        self.proxies.iter().for_each(|p| p.set(&self.shared, false));
        let unanswered = |started: usize| {
            started.saturating_sub(self.counters().answered.load(Ordering::Relaxed))
        };
        for (started, n) in
            (running * services..).zip(self.topology.start_order(running..instances))
        {
            while unanswered(started) >= STARTING && Instant::now() < end {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            self.want(n, true, false);
        }
        self.configured(end.saturating_duration_since(Instant::now()))
            .await?;
        Ok(running * services..instances * services)
    }

    /// All proxies leave. Waits until no stream is open.
    pub async fn disconnect(&self) {
        for p in &self.proxies {
            p.wanted.store(false, Ordering::Release);
            p.wake.notify_one();
        }
        while self.counters().streams.load(Ordering::Acquire) > 0
            || self.counters().configured.load(Ordering::Acquire) > 0
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until all proxies that should be connected are configured.
    ///
    /// # Errors
    /// They are not within `limit`.
    pub async fn configured(&self, limit: Duration) -> Result<()> {
        let wanted = || {
            self.proxies
                .iter()
                .enumerate()
                .filter(|(_, p)| p.wanted.load(Ordering::Acquire))
        };
        let all = wanted().count();
        let left = || all.saturating_sub(self.counters().configured.load(Ordering::Acquire));
        let done = async {
            while left() > 0 {
                self.shared.configured.notified().await;
            }
        };
        if !self.wait_for(done, left, limit).await {
            let missing: Vec<_> = wanted()
                .filter(|(_, p)| !p.configured.load(Ordering::Acquire))
                .collect();
            let names: Vec<_> = missing
                .iter()
                .take(5)
                .map(|(i, _)| self.topology.name(*i))
                .collect();
            let lost = proxy::lost(self.counters()).unwrap_or_default();
            bail!(
                "{} proxies are not configured within {limit:.0?}, {} among them. {lost}",
                missing.len(),
                names.join(", ")
            );
        }
        Ok(())
    }

    /// Returns whether `done` completes within `limit`. In the installed mesh, that time starts
    /// again whenever fewer proxies are `left` than ever before.
    pub(crate) async fn wait_for(
        &self,
        done: impl Future,
        left: impl Fn() -> usize,
        limit: Duration,
    ) -> bool {
        if self.shared.installed.is_none() {
            return timeout(limit, done).await.is_ok();
        }
        let mut done = std::pin::pin!(done);
        let mut fewest = left();
        let mut since = Instant::now();
        while timeout(PROGRESS.min(limit), &mut done).await.is_err() {
            let left = left();
            eprintln!("waiting for {left} proxies");
            if left < fewest {
                fewest = left;
                since = Instant::now();
            } else if since.elapsed() >= limit {
                return false;
            }
        }
        true
    }

    /// Times until each proxy was configured; `resume`: until its last acknowledgement.
    pub(crate) fn configured_after(
        &self,
        proxies: Range<usize>,
        start: Instant,
        resume: bool,
    ) -> Spread {
        let at = |p: &Arc<Proxy>| {
            if resume {
                *p.acknowledged_at.lock()
            } else {
                *p.configured_at.lock()
            }
        };
        let times = self.proxies[proxies]
            .iter()
            .filter_map(at)
            .map(|at| at.saturating_duration_since(start).as_secs_f64() * 1000.0);
        Spread::of(times.collect())
    }

    /// Waits until nothing was sent for so long. The churn of the installed mesh pauses meanwhile.
    pub async fn quiet(&self, silence: Duration, limit: Duration) {
        let _paused = self.shared.churn_pause.lock().await;
        let end = Instant::now() + limit;
        let mut before = self.sent().1;
        let mut since = Instant::now();
        while Instant::now() < end && since.elapsed() < silence {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let now = self.sent().1;
            if now != before {
                before = now;
                since = Instant::now();
            }
        }
    }

    /// Bytes, responses and resources so far.
    fn sent(&self) -> (u64, u64, u64) {
        let c = self.counters();
        let responses = c.responses.load(Ordering::Relaxed);
        (
            c.bytes.load(Ordering::Relaxed),
            responses,
            c.resources.load(Ordering::Relaxed),
        )
    }

    fn configured_by_node(&self) -> BTreeMap<SocketAddr, usize> {
        let mut counts = BTreeMap::new();
        for proxy in &self.proxies {
            let node = *proxy.node.lock();
            if let Some(node) = node
                && proxy.configured.load(Ordering::Acquire)
            {
                *counts.entry(node).or_default() += 1;
            }
        }
        counts
    }

    fn waiting(&self) -> BTreeMap<ClientKind, usize> {
        let mut counts = BTreeMap::new();
        let Some(installed) = &self.shared.installed else {
            return counts;
        };

        for (n, proxy) in self.proxies.iter().enumerate() {
            if proxy.wanted.load(Ordering::Acquire) && !proxy.configured.load(Ordering::Acquire) {
                *counts.entry(installed.client_kind(n)).or_default() += 1;
            }
        }
        counts
    }

    /// Starts to measure a step.
    pub fn measure(&self) -> Measure {
        let usage = self.pid.and_then(|pid| {
            usage::reset_peak(pid).ok();
            usage::of(pid).ok()
        });
        Measure {
            start: Instant::now(),
            sent: self.sent(),
            usage,
            own: usage::of(std::process::id()).unwrap_or_default(),
        }
    }

    /// The figures of a step that ends now.
    pub fn measured(&self, step: &str, m: &Measure) -> Report {
        let seconds = m.start.elapsed().as_secs_f64();
        let usage = self.pid.and_then(|pid| usage::of(pid).ok());
        let sent = self.sent();
        let c = self.counters();
        Report {
            step: step.to_owned(),
            seconds,
            streams: c.streams.load(Ordering::Acquire),
            configured: c.configured.load(Ordering::Acquire),
            configured_by_node: self.configured_by_node(),
            waiting: self.waiting(),
            catalogues: self
                .proxies
                .iter()
                .filter(|p| p.has_catalogue.load(Ordering::Relaxed))
                .count(),
            lost: c.lost_by_node.lock().clone(),
            lost_configured: c.lost_configured.lock().clone(),
            total_churn: c.churned.load(Ordering::Relaxed),
            total_bytes: sent.0,
            bytes: sent.0 - m.sent.0,
            responses: sent.1 - m.sent.1,
            resources: sent.2 - m.sent.2,
            cpu: usage.map(|u| u.cpu - m.usage.map_or(0.0, |before| before.cpu)),
            usage,
            own_cpu: usage::of(std::process::id()).map_or(0.0, |u| u.cpu - m.own.cpu),
            ..Report::default()
        }
    }
}

/// The beginning of a step.
pub struct Measure {
    /// When.
    pub start: Instant,
    sent: (u64, u64, u64),
    usage: Option<Usage>,
    own: Usage,
}

fn descriptors(connections: usize) -> Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).context("limit of open files")?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).context("limit of open files")?;
    let needed = connections as u64 + SPARE_DESCRIPTORS;
    if needed > hard {
        bail!(
            "{connections} connections need {needed} open files, the limit is {hard} (ulimit \
             -Hn): raise it, or set proxiesPerConnection"
        );
    }
    Ok(())
}

async fn set_up(s: &Scenario, api: &Api) -> Result<()> {
    let name = &s.mesh.name;
    let mode = match s.installed {
        Some(_) => MeshServices::Exclusive,
        None => s.mesh.mesh_services,
    };
    let mut mesh = api
        .get("Mesh", "", name)
        .await?
        .unwrap_or_else(|| json!({"type": "Mesh", "name": name}));
    if let Some(fields) = mesh.as_object_mut() {
        fields.retain(|k, _| {
            !matches!(
                k.as_str(),
                "creationTime" | "modificationTime" | "kri" | "status"
            )
        });
        fields.insert("meshServices".into(), json!({"mode": mode.name()}));
        if s.mesh.mtls {
            fields.insert(
                "mtls".into(),
                json!({
                    "enabledBackend": "ca-1",
                    "backends": [{"name": "ca-1", "type": "builtin"}],
                }),
            );
        } else if let Some(mtls) = fields.get_mut("mtls") {
            *mtls = json!({});
        }
    }
    api.put(&mesh, name).await?;
    if s.mesh.mtls && s.installed.is_none() {
        let allow = json!({
            "targetRef": {"kind": "Mesh"},
            "from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}],
        });
        api.put(
            &json!({
                "type": "MeshTrafficPermission",
                "mesh": name,
                "name": "loadgen-allow-all",
                "spec": allow,
            }),
            name,
        )
        .await?;
    }
    for resource in &s.mesh.resources {
        api.put(resource, name).await?;
    }
    Ok(())
}

async fn tokens(s: &Scenario, api: &Api) -> Result<Vec<String>> {
    Ok(match s.tokens {
        Tokens::None => Vec::new(),
        Tokens::Mesh => vec![api.dataplane_token(&s.mesh.name, None).await?],
        Tokens::Service => {
            let mut all = Vec::with_capacity(s.services);
            for service in 0..s.services {
                all.push(
                    api.dataplane_token(&s.mesh.name, Some(&Topology::service_name(service)))
                        .await?,
                );
            }
            all
        }
    })
}
