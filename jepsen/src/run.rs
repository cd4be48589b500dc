//! One run from the empty machine to the verdict.

use crate::{
    bed::{self, net::Net},
    check::{Verdict, linear::Bounds},
    cluster::{
        Cluster,
        restores::{self, Restores},
    },
    edn::Edn,
    faults::{self, Fault, FaultRequirement, PlacedFault},
    history::Type,
    http::Route,
    judge::{has_mesh, judge_all},
    mesh::{
        RunningMesh,
        layout::{self, closed_zones::CLOSED_ZONES},
        timeouts,
    },
    nemesis::{self, IncidentExecutor, PlanExecutor, Step},
    options::Options,
    record::Actor,
    rng::Rng,
    tools::OperatorTools,
    topology::{Site, Topology},
    workload::{Connections, Shared, display_name, number_of, register, set, sync, watch},
};
use anyhow::{Context, Result, ensure};
use ikada_harness::Wait;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    sync::{
        Arc, PoisonError,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::runtime::Runtime;

/// Old runs that are kept.
const KEPT: usize = 10;
/// Clients of each group of registers, groups, and clients that add to the set, per node.
const GROUPS: usize = 2;
const PER_GROUP: usize = 5;

/// What was checked, the verdict, and what the check looked at.
pub type ReportRow = (String, Verdict, String);

/// Nodes that a plan can be carried out on.
pub trait Testbed {
    /// Returns the hosts that a fault would hit now.
    fn hosts(&self, site: &Site, fault: Fault) -> Vec<usize>;
    /// Injects a fault.
    fn apply(&mut self, hit: &PlacedFault) -> Result<()>;
    /// Ends all faults.
    fn heal(&mut self) -> Result<()>;
    /// Notes nodes that exited by themselves. It is called many times a second.
    fn look_after(&mut self);
    /// Waits until every node accepts a write and all nodes vote. Returns the time that the writes
    /// took.
    fn recover(&mut self) -> Result<Duration>;
    /// The operator's tools, if their verdicts are checked.
    fn tools(&self) -> Option<&OperatorTools> {
        None
    }
    /// Sets the pace of the store's clients for a step.
    fn begin_step(&self, _is_lasting: bool) {}
    /// If there is a mesh, reverses its changing permissions in the background.
    fn change_permissions(&self) {}
    /// In a failover run, says how calls still differ from those of a mesh without faults.
    fn unusual_traffic(&self) -> Option<String> {
        None
    }
    /// If there is a mesh, ends its traffic and its proxies. The run must have been stopped.
    fn stop_mesh(&mut self) {}
}

/// Outcome of a run.
pub struct Report {
    /// The results.
    pub rows: Vec<ReportRow>,
    /// Directory of the run.
    pub dir: PathBuf,
    /// It was stopped before its end.
    pub interrupted: bool,
}

impl Report {
    /// Whether everything is as it should be.
    pub fn is_valid(&self) -> bool {
        self.rows.iter().all(|(_, v, _)| *v == Verdict::Valid)
    }
    /// The table.
    pub fn table(&self) -> String {
        let mut text = format!("{:<12} {:<8} {}\n", "check", "verdict", "looked at");
        for (name, verdict, looked_at) in &self.rows {
            let word = match verdict {
                Verdict::Valid => "valid",
                Verdict::Invalid(_) => "INVALID",
                Verdict::Unknown(_) => "unknown",
            };
            text.push_str(&format!("{name:<12} {word:<8} {looked_at}\n"));
            match verdict {
                Verdict::Invalid(findings) => findings
                    .iter()
                    .for_each(|f| text.push_str(&format!("    {f}\n"))),
                Verdict::Unknown(why) => text.push_str(&format!("    {why}\n")),
                Verdict::Valid => {}
            }
        }
        text
    }
}

/// Makes the directory of a run, and puts away what runs left behind that were killed.
pub(crate) fn directory(out: &Path, seed: u64) -> Result<(PathBuf, File)> {
    fs::create_dir_all(out).with_context(|| out.display().to_string())?;
    let mut runs: Vec<PathBuf> = fs::read_dir(out)?
        .filter_map(|e| Some(e.ok()?.path()))
        .filter(|p| p.is_dir())
        .collect();
    runs.sort_by_key(|p| fs::metadata(p).and_then(|m| m.modified()).ok());
    let old = runs.len().saturating_sub(KEPT);
    for (i, run) in runs.iter().enumerate() {
        // A run that is not over holds its lock.
        let over = File::open(run.join("lock")).is_ok_and(|l| l.try_lock().is_ok());
        if over && i < old {
            fs::remove_dir_all(run).ok();
        } else if over {
            let images = fs::read_dir(run)?
                .filter_map(|e| Some(e.ok()?.path()))
                .filter(|p| p.extension() == Some("img".as_ref()));
            images.for_each(|image| drop(fs::remove_file(image)));
        }
    }
    let n = (0..)
        .map(|n| out.join(format!("seed-{seed}-{n}")))
        .find(|p| !p.exists())
        .context("no name for the run")?;
    fs::create_dir(&n)?;
    let lock = File::create(n.join("lock"))?;
    lock.lock().context("lock")?;
    Ok((n, lock))
}

/// Set by ^C and SIGTERM.
pub(crate) fn watch_signals(runtime: &Runtime) -> Arc<AtomicBool> {
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = interrupted.clone();
    runtime.spawn(async move {
        let Ok(mut term) =
            tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())
        else {
            return;
        };
        tokio::select! {
            _ = tokio::signal::ctrl_c() => {}
            _ = term.recv() => {}
        }
        eprintln!("stopping; once more to stop at once");
        flag.store(true, Ordering::Relaxed);
        tokio::select! {
            _ = tokio::signal::ctrl_c() => {}
            _ = term.recv() => {}
        }
        // The kernel cleans up: see `bed`.
        std::process::exit(130);
    });
    interrupted
}

fn choose_plan(options: &Options, rng: Rng) -> Result<Vec<Step>> {
    let Options {
        topology,
        time,
        mesh,
        ..
    } = options;
    let has_fake_clock = Path::new(bed::FAKETIME).is_file();

    if topology.tests_incidents {
        return nemesis::incident_plan(rng, topology, &options.faults, options.incident_count);
    }

    if !options.faults.is_empty() {
        let plan = nemesis::listed(rng, topology, &options.faults, *time, mesh.is_some())?;
        for (_, fault) in plan.iter().flat_map(|step| &step.faults) {
            let needs = fault.kind.needs();
            let name = fault.name();
            ensure!(
                mesh.is_some() || !needs.contains(&FaultRequirement::Mesh),
                "the fault {name} needs --mesh"
            );
            ensure!(
                has_fake_clock || !needs.contains(&FaultRequirement::FakeClock),
                "the fault {name} needs libfaketime"
            );
        }
        return Ok(plan);
    }

    if topology.tests_failover {
        return Ok(nemesis::failover_plan(options.seed, topology, *time));
    }

    if topology.has_closed_zones {
        return Ok(nemesis::tunnel_plan(rng, topology, *time));
    }

    let mut impossible = Vec::new();
    if !has_fake_clock {
        println!("SKIPPED: wrong clocks, which need libfaketime");
        let clocks = faults::ALL
            .iter()
            .filter(|kind| kind.needs().contains(&FaultRequirement::FakeClock));
        impossible.extend(clocks.map(|kind| kind.name()));
    }
    Ok(match mesh {
        Some(mesh) => nemesis::mesh_plan(
            rng,
            topology,
            *time,
            &impossible,
            timeouts::longest(mesh.speedup),
        ),
        None => nemesis::plan(rng, topology, *time, &impossible),
    })
}

fn build_network(options: &Options) -> Result<Net> {
    if options.mesh.is_none() {
        return Net::build(options.topology.hosts());
    }
    bed::machine::mount_roots()?;
    let mut net = Net::build(layout::host_count(&options.topology))?;
    if options.topology.has_closed_zones {
        close_zones(&mut net, &options.topology)?;
    }
    Ok(net)
}

/// Puts each closed zone behind NAT, and makes sure that nothing from outside reaches its hosts.
fn close_zones(net: &mut Net, topology: &Topology) -> Result<()> {
    for zone in CLOSED_ZONES {
        let hosts = layout::zone_hosts(topology, zone);
        net.add_router(zone, &hosts)?;

        let inward: Vec<(usize, usize)> = (0..layout::host_count(topology))
            .filter(|outside| !hosts.contains(outside))
            .flat_map(|outside| hosts.iter().map(move |&inside| (outside, inside)))
            .collect();
        let name = topology.zones[zone].name;
        ensure!(!net.delivers_any(&inward)?, "the zone {name} is open");
    }
    Ok(())
}

fn form(cluster: &mut Cluster, options: &Options, dir: &Path) -> Result<()> {
    let Some(mesh) = &options.mesh else {
        return cluster.form();
    };
    cluster.install(mesh)?;
    cluster.mesh = Some(RunningMesh::start(cluster, mesh, dir)?);
    Ok(())
}

/// Sets the nodes up, carries out the plan, and checks the history.
pub fn run(options: &Options) -> Result<Report> {
    let rng = Rng::new(options.seed);
    let plan = choose_plan(options, rng.fork(2))?;

    let (dir, _lock) = directory(&options.out, options.seed)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("runtime")?;
    let interrupted = watch_signals(&runtime);
    let nodes = options.topology.hosts();
    let net = build_network(options)?;
    let routes = (0..nodes)
        .map(|h| {
            Ok(Route::Namespace(bed::sys::NetNs::open(
                &bed::net::namespace(h),
            )?))
        })
        .collect::<Result<Vec<_>>>()?;
    let shared = Shared::new(
        &dir.join("history.edn"),
        options.topology.clone(),
        routes,
        rng.fork(1),
        options.stale_reads,
    )?;
    let mut cluster = Cluster::new(net, &dir, options, shared.clone(), runtime.handle().clone())?;

    let plan_text = announce(&plan, options.seed, &dir);
    let begun = Instant::now();
    let formed = form(&mut cluster, options, &dir);
    let mut rows = Vec::new();
    if let Err(e) = formed {
        rows.push((
            "formation".to_owned(),
            Verdict::Invalid(vec![format!("{e:#}")]),
            "the cluster never came up".to_owned(),
        ));
    } else {
        println!(
            "{:6.1} s  {} node(s) serve",
            begun.elapsed().as_secs_f64(),
            nodes
        );
        let tests_store = options.topology.tests_store();
        let outcome = if tests_store {
            broken(
                &mut cluster,
                &shared,
                &runtime,
                &plan,
                &interrupted,
                &mut rows,
            )
        } else if options.topology.tests_incidents {
            IncidentExecutor::new(&mut cluster, &interrupted)
                .and_then(|executor| executor.carry_out(&plan))
        } else {
            carry_out_without_store(&mut cluster, &shared, &plan, &interrupted)
        };
        if let Err(e) = outcome {
            rows.push((
                "runner".to_owned(),
                Verdict::Invalid(vec![format!("{e:#}")]),
                "the plan could not be carried out".to_owned(),
            ));
        }
        shared.stop.store(true, Ordering::Relaxed);
        shared.watched.store(true, Ordering::Relaxed);
        cluster.stop_mesh();
        rows.push(cluster.effects());

        if tests_store
            && !options.topology.zones.is_empty()
            && rows
                .iter()
                .all(|(_, verdict, _)| *verdict == Verdict::Valid)
        {
            rows.push(restored(&mut cluster, &dir, options, &interrupted));
        }
        let is_sound = rows
            .iter()
            .all(|(_, verdict, _)| *verdict == Verdict::Valid)
            && !interrupted.load(Ordering::Relaxed);
        if tests_store && options.topology.main.hosts.len() >= 3 && is_sound {
            rows.push(
                match cluster.outlive_majority(options.seed, &options.programs[0]) {
                    Ok(looked_at) => (
                        "succession".to_owned(),
                        Verdict::Valid,
                        looked_at.to_owned(),
                    ),
                    Err(e) => (
                        "succession".to_owned(),
                        Verdict::Invalid(vec![format!("{e:#}")]),
                        "old nodes after a recovery".to_owned(),
                    ),
                },
            );
        }
    }
    cluster.look_after();
    let mut findings = std::mem::take(&mut cluster.deaths);
    findings.extend(cluster.panics());
    let starts: i64 = shared.boots.iter().map(|b| b.load(Ordering::Relaxed)).sum();
    rows.push((
        "nodes".to_owned(),
        Verdict::of(findings),
        format!("{starts} processes, their exits and panics"),
    ));
    cluster.remove();
    conclude(
        &shared,
        rows,
        &dir,
        &plan_text,
        interrupted.load(Ordering::Relaxed),
    )
}

/// Prints the plan, and returns the text.
pub(crate) fn announce(plan: &[Step], seed: u64, dir: &Path) -> String {
    let steps: String = plan
        .iter()
        .enumerate()
        .map(|(i, s)| format!("  {:>2}. {s}\n", i + 1))
        .collect();
    let text = format!("seed {seed}, {} steps:\n{steps}", plan.len());
    print!("{}, {text}", dir.display());
    text
}

/// Checks the history, and writes the summary.
pub(crate) fn conclude(
    shared: &Shared,
    mut rows: Vec<ReportRow>,
    dir: &Path,
    plan_text: &str,
    interrupted: bool,
) -> Result<Report> {
    let odd = std::mem::take(&mut *shared.odd.lock().unwrap_or_else(PoisonError::into_inner));
    let counts = shared.recorder.counts();
    rows.push((
        "answers".to_owned(),
        Verdict::of(odd),
        format!(
            "{} operations: {} ok, {} failed, {} indeterminate, {} expected conflicts",
            counts.begun, counts.ok, counts.failed, counts.indeterminate, counts.conflicts
        ),
    ));
    let events = shared.recorder.events()?;
    if counts.begun > 0 || has_mesh(&events) {
        println!(
            "{:6.1} s  checking {} events",
            shared.recorder.seconds(),
            events.len()
        );
        let judged = judge_all(
            &events,
            &[],
            Bounds {
                time: Duration::from_secs(60),
                ..Bounds::default()
            },
        )?;
        rows.splice(
            0..0,
            judged
                .into_iter()
                .map(|f| (f.checker.name().to_owned(), f.verdict, f.looked_at)),
        );
    }
    let report = Report {
        rows,
        dir: dir.to_owned(),
        interrupted,
    };
    fs::write(
        dir.join("summary.txt"),
        format!("{plan_text}\n{}", report.table()),
    )?;
    Ok(report)
}

/// Carries out a plan without the store's clients, which would take the CPU from the calls.
fn carry_out_without_store(
    cluster: &mut dyn Testbed,
    shared: &Shared,
    plan: &[Step],
    interrupted: &AtomicBool,
) -> Result<()> {
    let mut nemesis = PlanExecutor::new(cluster, shared, interrupted);
    nemesis.await_usual_traffic();
    for step in plan {
        if interrupted.load(Ordering::Relaxed) {
            break;
        }
        nemesis.carry_out(step)?;
    }
    nemesis.await_recovery()
}

/// Clients work while the plan is carried out; then everything is healed, and the last reads are
/// made.
pub(crate) fn broken(
    cluster: &mut dyn Testbed,
    shared: &Arc<Shared>,
    runtime: &Runtime,
    plan: &[Step],
    interrupted: &AtomicBool,
    rows: &mut Vec<ReportRow>,
) -> Result<()> {
    let nodes = shared.topology.main.hosts.len();
    cluster.begin_step(false);
    let clients = start_clients(shared, runtime, nodes);
    let (watchers, views) = start_watchers(shared, runtime, nodes);

    let mut nemesis = PlanExecutor::new(cluster, shared, interrupted);
    nemesis.await_clients();
    for (n, step) in plan.iter().enumerate() {
        if interrupted.load(Ordering::Relaxed) {
            break;
        }
        nemesis.carry_out(step)?;
        // A later fault or write would revive a link that has stalled. Not after each step: faults
        // must also hit links that are catching up.
        if !shared.topology.zones.is_empty() && n % 2 == 1 {
            let begun = Instant::now();
            runtime.block_on(sync::last_reads(shared));
            nemesis.say(&format!(
                "waited {:.1} s for sync",
                begun.elapsed().as_secs_f64()
            ));
        }
    }

    nemesis.await_recovery()?;
    // With the tools, the checker `recovery` has the row of that name.
    let row_name = if nemesis.testbed.tools().is_some() {
        "members"
    } else {
        "recovery"
    };
    let recovered = nemesis.testbed.recover();
    shared.stop.store(true, Ordering::Relaxed);
    nemesis.testbed.stop_mesh();
    runtime.block_on(async {
        for client in clients {
            client.await.ok();
        }
    });
    let whole = recovered.is_ok();
    match recovered {
        Ok(time) => rows.push((
            row_name.to_owned(),
            Verdict::Valid,
            format!(
                "all nodes vote, and a write on each took {:.2} s",
                time.as_secs_f64()
            ),
        )),
        Err(e) => rows.push((
            row_name.to_owned(),
            Verdict::Invalid(vec![format!("{e:#}")]),
            "a write on each node".to_owned(),
        )),
    }
    let read = runtime.block_on(async {
        let mut read = 0;
        for host in 0..nodes {
            read += usize::from(set::final_read(shared, host).await);
        }
        read
    });
    nemesis.say(&format!("last reads answered by {read} node(s)"));
    if !shared.topology.zones.is_empty() {
        runtime.block_on(sync::last_reads(shared));
        nemesis.say("last reads of what was synced");
    }
    let lists = if whole {
        runtime.block_on(last_lists(shared, nodes, &views))
    } else {
        Vec::new()
    };
    shared.watched.store(true, Ordering::Relaxed);
    runtime.block_on(async {
        for watcher in watchers {
            watcher.await.ok();
        }
    });
    for (watcher, list) in (0..).zip(lists) {
        let mut actor = Actor::new(&shared.recorder, "watch");
        actor.invoke("watch-last", Edn::Nil);
        actor.end(
            Type::Ok,
            "watch-last",
            list,
            vec![("watcher".to_owned(), Edn::Int(watcher))],
        );
    }
    if whole {
        rows.push(runtime.block_on(agreement(shared)));
    }
    Ok(())
}

/// Sets either side back, until one restore goes wrong.
fn restored(
    cluster: &mut Cluster,
    dir: &Path,
    options: &Options,
    interrupted: &AtomicBool,
) -> ReportRow {
    let mut restores = Restores::new(cluster, dir, &options.programs[0]);
    let mut count = 0;
    let mut rounds = restores::rounds(options.seed, options.time)
        .into_iter()
        .take_while(|_| !interrupted.load(Ordering::Relaxed));
    let finding = rounds.find_map(|round| {
        let begun = Instant::now();
        let result = restores.run(round);
        println!("{round}: {:.1} s", begun.elapsed().as_secs_f64());
        count += 1;
        result.err().map(|e| format!("{round}: {e:#}"))
    });
    (
        "restores".to_owned(),
        Verdict::of(finding.into_iter().collect()),
        format!("{count} restores from backups and stale disks"),
    )
}

fn start_clients(
    shared: &Arc<Shared>,
    runtime: &Runtime,
    nodes: usize,
) -> Vec<tokio::task::JoinHandle<()>> {
    let keys = Arc::new(AtomicI64::new(1));
    let values = Arc::new(AtomicI64::new(1));
    let elements = Arc::new(AtomicI64::new(1));
    let mut clients = Vec::new();
    let mut part = 0;
    let mut rng = || {
        part += 1;
        shared.rng.fork(part)
    };
    for _ in 0..GROUPS {
        let group = Arc::new(register::Group::new(keys.clone(), values.clone()));
        for i in 0..PER_GROUP {
            let shared = shared.clone();
            let group = group.clone();
            let rng = rng();
            clients.push(
                runtime
                    .spawn(async move { register::client(&shared, &group, i % nodes, rng).await }),
            );
        }
    }
    for host in 0..nodes {
        let s = shared.clone();
        let elements = elements.clone();
        let r = rng();
        clients.push(runtime.spawn(async move { set::adder(&s, &elements, host, r).await }));
        let s = shared.clone();
        let r = rng();
        clients.push(runtime.spawn(async move { set::reader(&s, host, r).await }));
    }
    for source in sync::sources(shared) {
        let s = shared.clone();
        let r = rng();
        clients.push(runtime.spawn(async move { sync::writer(&s, &source, r).await }));
    }
    for (host, source) in sync::viewers(shared) {
        let s = shared.clone();
        let r = rng();
        clients.push(runtime.spawn(async move { sync::reader(&s, host, &source, r).await }));
    }
    clients
}

fn start_watchers(
    shared: &Arc<Shared>,
    runtime: &Runtime,
    nodes: usize,
) -> (Vec<tokio::task::JoinHandle<()>>, Vec<watch::View>) {
    let mut watchers = Vec::new();
    let mut views = Vec::new();
    for host in 0..nodes.max(2) {
        let view = watch::View::default();
        views.push(view.clone());
        let rng = shared.rng.fork(1000 + host as u64);
        let shared = shared.clone();
        let number = i64::try_from(host).unwrap_or(0);
        watchers.push(
            runtime.spawn(
                async move { watch::watcher(&shared, number, host % nodes, view, rng).await },
            ),
        );
    }
    (watchers, views)
}

/// Lists the set until every watcher has the same, or time is over. One list for each watcher.
async fn last_lists(shared: &Shared, nodes: usize, views: &[watch::View]) -> Vec<Edn> {
    let wait =
        Wait::new("the watchers agree", Duration::from_secs(30)).every(Duration::from_millis(200));
    let mut turn = 0;
    loop {
        turn += 1;
        let mut connections = Connections::new(shared, turn % nodes);
        if let Ok((items, revision)) = set::list_at(&mut connections, None, set::MESH).await {
            let named =
                |i: &serde_json::Value| Some((i["name"].as_str()?.to_owned(), number_of(i)?));
            let state: watch::State = items
                .iter()
                .filter(|i| set::is_element(i))
                .filter_map(named)
                .collect();
            let alike = views
                .iter()
                .all(|v| *v.lock().unwrap_or_else(PoisonError::into_inner) == state);
            if alike || wait.retry("").await.is_err() {
                return views
                    .iter()
                    .map(|_| watch::list_value(revision, &state))
                    .collect();
            }
        } else if wait.retry("").await.is_err() {
            return Vec::new();
        }
    }
}

/// Nobody writes any more: after a while every node by itself shows the same.
async fn agreement(shared: &Shared) -> ReportRow {
    let nodes = shared.topology.hosts();
    // Names, labels and times are a cluster's own.
    let content = |item: &serde_json::Value| {
        if shared.topology.zones.is_empty() {
            item.to_string()
        } else {
            item["spec"].to_string()
        }
    };
    let wait =
        Wait::new("the nodes agree", Duration::from_secs(30)).every(Duration::from_millis(200));
    loop {
        let mut states = Vec::new();
        let mut error = None;
        for host in 0..nodes {
            let mut connections = Connections::new(shared, host);
            let mut state: BTreeMap<String, String> = BTreeMap::new();
            for mesh in [register::MESH, set::MESH] {
                match set::list(&mut connections, Some("stale"), mesh).await {
                    Ok(items) => state.extend(items.iter().map(|i| {
                        (
                            format!("{mesh}/{}", display_name(i).unwrap_or_default()),
                            content(i),
                        )
                    })),
                    Err(e) => error = Some(format!("{}: {e}", bed::net::name(host))),
                }
            }
            states.push(state);
        }
        let first = states.first().cloned().unwrap_or_default();
        let different = states.iter().position(|s| *s != first);
        let looked_at = format!("{} resources on {nodes} node(s)", first.len());
        if different.is_none() && error.is_none() {
            return ("agreement".to_owned(), Verdict::Valid, looked_at);
        }
        if wait.retry("").await.is_err() {
            let finding = error.unwrap_or_else(|| {
                let host = different.unwrap_or(0);
                let other = states.get(host).cloned().unwrap_or_default();
                let name = first
                    .keys()
                    .chain(other.keys())
                    .find(|k| first.get(*k) != other.get(*k))
                    .cloned()
                    .unwrap_or_default();
                format!(
                    "{name}: {:?} on n1, {:?} on {}",
                    first.get(&name),
                    other.get(&name),
                    bed::net::name(host)
                )
            });
            return (
                "agreement".to_owned(),
                Verdict::Invalid(vec![finding]),
                looked_at,
            );
        }
    }
}
