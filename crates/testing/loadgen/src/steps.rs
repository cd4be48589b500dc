//! The steps of a scenario.

mod growth;

use crate::{
    changes::Change,
    fleet::Fleet,
    proxy,
    report::{Propagation, Report, Spread},
    scenario::{Churn, FirstUse, Nack, Reconnect, Slow, Step, Times},
    topology::Topology,
};
use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

/// Longest time until it is quiet after a step.
const QUIET: Duration = Duration::from_secs(60);
/// It is quiet when nothing was sent for so long.
const SILENCE: Duration = Duration::from_secs(1);
/// The same after a reconnection: the control plane may still be busy with the requests.
const RESUMED: Duration = Duration::from_secs(3);
/// Distance between services that change one after the other: a prime, so that all have their turn.
pub(crate) const NEXT_SERVICE: usize = 37;
/// An instance that comes by churn stays at least this long.
const INSTANCE_LIFE: Duration = Duration::from_secs(3);
const MESH_POLICY: &str = "loadgen-mesh";

impl Step {
    /// Its name in scenarios.
    pub fn name(&self) -> &'static str {
        match self {
            Step::Connect(_) => "connect",
            Step::Start(_) => "start",
            Step::Stop(_) => "stop",
            Step::BackgroundChurn(_) => "backgroundChurn",
            Step::Grow(_) => "grow",
            Step::FirstUse(_) => "firstUse",
            Step::UsedEndpoints(_) => "usedEndpoints",
            Step::UnusedEndpoints(_) => "unusedEndpoints",
            Step::UnusedInstances(_) => "unusedInstances",
            Step::UnusedPolicy(_) => "unusedPolicy",
            Step::NewService(_) => "newService",
            Step::Settle(_) => "settle",
            Step::Idle(_) => "idle",
            Step::Endpoints(_) => "endpoints",
            Step::ServicePolicy(_) => "servicePolicy",
            Step::MeshPolicy(_) => "meshPolicy",
            Step::Churn(_) => "churn",
            Step::Reconnect(_) => "reconnect",
            Step::Nack(_) => "nack",
            Step::SlowReaders(_) => "slowReaders",
        }
    }
}

/// An instance that the step `churn` has added.
struct Instance {
    number: usize,
    service: usize,
    since: Instant,
    addition: Arc<Change>,
}

impl Instance {
    /// It stays until all its clients have it. A busy node would otherwise merge its addition with
    /// its removal, and rightly send neither.
    fn may_leave(&self) -> bool {
        self.since.elapsed() >= INSTANCE_LIFE && self.addition.left() == 0
    }
}

/// Times of several changes.
#[derive(Default)]
struct Collected {
    changes: usize,
    answer: Vec<f64>,
    request: Vec<f64>,
    all: Vec<f64>,
    missed: usize,
    missing: Vec<String>,
}

impl Collected {
    fn add(&mut self, change: &Change, missing: &[usize], topology: &Topology) {
        const NAMED: usize = 5;
        let (answer, request) = change.times();
        self.changes += 1;
        self.all.push(answer.iter().copied().fold(0.0, f64::max));
        self.answer.extend(answer);
        self.request.extend(request);
        self.missed += missing.len();
        let room = NAMED.saturating_sub(self.missing.len());
        self.missing
            .extend(missing.iter().take(room).map(|i| topology.name(*i)));
    }
    fn propagation(self) -> Propagation {
        Propagation {
            changes: self.changes,
            answer: Spread::of(self.answer),
            request: Spread::of(self.request),
            all: Spread::of(self.all),
            missed: self.missed,
            missing: self.missing,
        }
    }
}

impl Fleet {
    /// Does a step and measures it. A step that fails is a report that says why.
    pub async fn run(&self, step: &Step) -> Report {
        let measure = self.measure();
        let done = match step {
            Step::Connect(c) => self.connect_all(false, c.timeout.0).await,
            Step::Start(start) => {
                self.forget_dials();
                self.connect_paced(start.resume, start.paced);
                Ok(self.measured(step.name(), &measure))
            }
            Step::Stop(_) => {
                self.disconnect().await;
                Ok(self.measured(step.name(), &measure))
            }
            Step::BackgroundChurn(is_on) => {
                self.shared.has_churn.store(*is_on, Ordering::Relaxed);
                Ok(self.measured(step.name(), &measure))
            }
            Step::Settle(time) => {
                self.quiet(SILENCE, time.0).await;
                Ok(self.measured(step.name(), &measure))
            }
            Step::Idle(time) => {
                sleep(time.0).await;
                Ok(self.measured(step.name(), &measure))
            }
            Step::Grow(g) => self.grow_to(g).await,
            Step::FirstUse(f) => self.first_use(f).await,
            Step::Endpoints(t) => {
                self.endpoints(
                    t,
                    |i| i * NEXT_SERVICE % self.topology.services(),
                    |service| self.reaching(service),
                )
                .await
            }
            Step::UsedEndpoints(t) => {
                let used = self.topology.in_use();
                self.endpoints(
                    t,
                    |i| used[i % used.len()],
                    |_| self.on_first_use().collect(),
                )
                .await
            }
            Step::UnusedEndpoints(t) => {
                self.endpoints(t, |_| 0, |_| self.on_first_use().collect())
                    .await
            }
            Step::UnusedInstances(t) => self.unused_instances(t).await,
            Step::UnusedPolicy(t) => self.service_policy(t, self.topology.unused().start).await,
            Step::NewService(t) => self.new_service(t).await,
            Step::ServicePolicy(t) => {
                self.service_policy(t, NEXT_SERVICE % self.topology.services())
                    .await
            }
            Step::MeshPolicy(t) => self.mesh_policy(t).await,
            Step::Churn(c) => self.churn(c).await,
            Step::Reconnect(r) => self.reconnect(r).await,
            Step::Nack(n) => self.nack(n).await,
            Step::SlowReaders(s) => self.slow_readers(s).await,
        };
        let mut report = done.unwrap_or_else(|e| Report {
            failed: Some(format!("{e:#}")),
            ..self.measured(step.name(), &measure)
        });
        step.name().clone_into(&mut report.step);
        report.notes.extend(proxy::lost(self.counters()));
        let counters = self.counters();
        for (counter, what) in [
            (&counters.cold, "clusters got no endpoints within 15 s"),
            (
                &counters.late_pings,
                "a ping took longer than ikada-dp waits",
            ),
            (&counters.failed_writes, "a write of the churn failed"),
        ] {
            let count = counter.load(Ordering::Relaxed);
            if count > 0 {
                report.notes.push(format!("{what}, {count} times so far"));
            }
        }
        report
    }

    /// All connect at once, until all are configured.
    ///
    /// # Errors
    /// They are not in time.
    pub async fn connect_all(&self, resume: bool, limit: Duration) -> Result<Report> {
        self.connect_all_paced(resume, !resume, limit).await
    }

    async fn connect_all_paced(
        &self,
        resume: bool,
        is_paced: bool,
        limit: Duration,
    ) -> Result<Report> {
        let measure = self.measure();
        self.connect_paced(resume, is_paced);
        self.configured(limit).await?;
        if resume {
            // Nobody says that there is nothing more to be sent.
            self.quiet(RESUMED, limit).await;
            self.configured(limit).await?;
        }
        let mut report = self.measured("connect", &measure);
        report.connect = Some(self.configured_after(self.sidecars(), measure.start, resume));
        Ok(report)
    }

    async fn first_use(&self, f: &FirstUse) -> Result<Report> {
        let measure = self.measure();
        self.on_first_use()
            .for_each(|n| self.want(n, f.connected, false));
        self.configured(f.timeout.0).await?;
        let connect = f
            .connected
            .then(|| self.configured_after(self.on_first_use(), measure.start, false));
        Ok(Report {
            connect,
            ..self.measured("firstUse", &measure)
        })
    }

    async fn reconnect(&self, r: &Reconnect) -> Result<Report> {
        self.disconnect().await;
        sleep(r.away.0).await;
        let is_paced = r.paced.unwrap_or(!r.resume);
        self.connect_all_paced(r.resume, is_paced, r.timeout.0)
            .await
    }

    /// Waits for a change, and returns the proxies that have not acknowledged it.
    async fn missing(&self, change: &Change, limit: Duration) -> Vec<usize> {
        self.wait_for(change.completed(), || change.left(), limit)
            .await;
        change.missing()
    }

    /// Makes a change and waits for it.
    async fn change<F: Future<Output = Result<()>>>(
        &self,
        change: &Arc<Change>,
        write: F,
        limit: Duration,
        into: &mut Collected,
    ) -> Result<()> {
        self.expect(change);
        change.start();
        let written = write.await;
        change.answer();
        if written.is_ok() {
            let missing = self.missing(change, limit).await;
            into.add(change, &missing, &self.topology);
        }
        self.forget(change);
        written
    }

    /// `service_of` gives the service of each repetition, and `clients` the proxies that must get
    /// its change.
    async fn endpoints(
        &self,
        t: &Times,
        service_of: impl Fn(usize) -> usize,
        clients: impl Fn(usize) -> Vec<usize>,
    ) -> Result<Report> {
        let mut collected = Collected::default();
        let measure = self.measure();
        for i in 0..t.times {
            let service = service_of(i);
            let concerned = clients(service);
            let n = self.shared.next_extra();
            let address = self.topology.address_of_extra(n);
            let added = Change::endpoint_added(service, &address, concerned.clone());
            let extra = self.topology.extra(n, service);
            self.change(
                &added,
                self.api.put(&extra, self.topology.mesh()),
                t.timeout.0,
                &mut collected,
            )
            .await?;
            sleep(t.pause.0).await;
            let removed = Change::endpoint_removed(
                service,
                &address,
                &self.topology.lasting_address(service),
                concerned,
            );
            let name = Topology::extra_name(n);
            self.change(
                &removed,
                self.api.delete("Dataplane", self.topology.mesh(), &name),
                t.timeout.0,
                &mut collected,
            )
            .await?;
            sleep(t.pause.0).await;
        }
        Ok(Report {
            propagation: Some(collected.propagation()),
            ..self.measured("endpoints", &measure)
        })
    }

    async fn unused_instances(&self, t: &Times) -> Result<Report> {
        let mut collected = Collected::default();
        let measure = self.measure();
        for (turn, service) in (1..=t.times).zip(self.topology.unused().cycle()) {
            if turn < t.times {
                let instance = self.topology.extra(self.shared.next_extra(), service);
                self.api.put(&instance, self.topology.mesh()).await?;
                sleep(t.pause.0).await;
            } else {
                self.await_batch(service, t.timeout.0, &mut collected)
                    .await?;
            }
        }
        Ok(Report {
            propagation: Some(collected.propagation()),
            ..self.measured("unusedInstances", &measure)
        })
    }

    /// Adds an instance to an unused service, and waits until all proxies have it.
    async fn await_batch(
        &self,
        service: usize,
        limit: Duration,
        into: &mut Collected,
    ) -> Result<()> {
        let n = self.shared.next_extra();
        let address = self.topology.address_of_extra(n);
        let change = Change::endpoint_added(service, &address, self.everybody());
        self.shared.skips_churn.store(true, Ordering::Relaxed);

        let instance = self.topology.extra(n, service);
        let write = self.api.put(&instance, self.topology.mesh());
        self.change(&change.of_unused_service(), write, limit, into)
            .await
    }

    async fn new_service(&self, t: &Times) -> Result<Report> {
        let mut collected = Collected::default();
        let measure = self.measure();
        for _ in 0..t.times {
            // The stored instances have taken the numbers of all existing services.
            let service = self.shared.next_extra();
            let instance = self.topology.extra(service, service);
            let write = self.api.put(&instance, self.topology.mesh());
            let change = Change::service_added(service, self.everybody());
            self.change(&change, write, t.timeout.0, &mut collected)
                .await?;
            sleep(t.pause.0).await;
        }
        Ok(Report {
            propagation: Some(collected.propagation()),
            ..self.measured("newService", &measure)
        })
    }

    fn policy(&self, name: &str, target: &Value, time: Duration) -> Value {
        let to = json!([{
            "targetRef": target,
            "default": {"connectionTimeout": format!("{}ms", time.as_millis())},
        }]);
        json!({
            "type": "MeshTimeout",
            "mesh": self.topology.mesh(),
            "name": name,
            "spec": {"targetRef": {"kind": "Mesh"}, "to": to},
        })
    }

    async fn service_policy(&self, t: &Times, service: usize) -> Result<Report> {
        let mut collected = Collected::default();
        let measure = self.measure();
        let name = format!("loadgen-{}", Topology::service_name(service));
        let target = json!({"kind": "MeshService", "name": Topology::service_name(service)});
        for _ in 0..t.times {
            let time = self.next_timeout();
            let change = if self.topology.unused().contains(&service) {
                Change::timeout(time, 1, self.everybody()).of_unused_service()
            } else {
                Change::timeout(time, 1, self.reaching(service))
            };
            let policy = self.policy(&name, &target, time);
            self.change(
                &change,
                self.api.put(&policy, self.topology.mesh()),
                t.timeout.0,
                &mut collected,
            )
            .await?;
            sleep(t.pause.0).await;
        }
        let report = Report {
            propagation: Some(collected.propagation()),
            ..self.measured("servicePolicy", &measure)
        };
        if !t.keep {
            self.remove_policy(&name).await?;
        }
        Ok(report)
    }

    /// Other policies win over one that stays.
    async fn remove_policy(&self, name: &str) -> Result<()> {
        self.api
            .delete("MeshTimeout", self.topology.mesh(), name)
            .await?;
        sleep(Duration::from_secs(1)).await;
        self.quiet(SILENCE, QUIET).await;
        Ok(())
    }

    fn everybody(&self) -> Vec<usize> {
        self.sidecars().collect()
    }

    async fn mesh_policy(&self, t: &Times) -> Result<Report> {
        let mut collected = Collected::default();
        let measure = self.measure();
        for i in 0..t.times {
            let time = self.next_timeout();
            let change = Change::timeout(time, self.topology.reach(), self.everybody());
            let policy = self.policy(MESH_POLICY, &json!({"kind": "Mesh"}), time);
            self.change(
                &change,
                self.api.put(&policy, self.topology.mesh()),
                t.timeout.0,
                &mut collected,
            )
            .await?;
            if i + 1 < t.times {
                sleep(t.pause.0).await;
            }
        }
        let report = Report {
            propagation: Some(collected.propagation()),
            ..self.measured("meshPolicy", &measure)
        };
        if !t.keep {
            self.remove_policy(MESH_POLICY).await?;
        }
        Ok(report)
    }

    async fn churn(&self, c: &Churn) -> Result<Report> {
        let measure = self.measure();
        let mut ticks = interval(Duration::from_secs_f64(1.0 / c.rate));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
        let end = Instant::now() + c.time.0;
        let mut alive: VecDeque<Instance> = VecDeque::new();
        let mut waiting = Vec::new();
        let mut turn = 0;
        while Instant::now() < end {
            ticks.tick().await;
            turn += 1;
            let leaving = if turn % 2 == 0 {
                alive.iter().position(Instance::may_leave)
            } else {
                None
            };
            let mesh = self.topology.mesh().to_owned();
            let api = self.api.clone();
            let (change, written) = match leaving.and_then(|at| alive.remove(at)) {
                Some(Instance {
                    number: n, service, ..
                }) => {
                    let change = Change::endpoint_removed(
                        service,
                        &self.topology.address_of_extra(n),
                        &self.topology.lasting_address(service),
                        self.reaching(service),
                    );
                    self.begin(&change);
                    (
                        change,
                        tokio::spawn(async move {
                            api.delete("Dataplane", &mesh, &Topology::extra_name(n))
                                .await
                                .map(|()| std::time::Instant::now())
                        }),
                    )
                }
                None => {
                    let n = self.shared.next_extra();
                    let service = turn * NEXT_SERVICE % self.topology.services();
                    let change = Change::endpoint_added(
                        service,
                        &self.topology.address_of_extra(n),
                        self.reaching(service),
                    );
                    alive.push_back(Instance {
                        number: n,
                        service,
                        since: Instant::now(),
                        addition: change.clone(),
                    });
                    let extra = self.topology.extra(n, service);
                    self.begin(&change);
                    (
                        change,
                        tokio::spawn(async move {
                            api.put(&extra, &mesh)
                                .await
                                .map(|()| std::time::Instant::now())
                        }),
                    )
                }
            };
            waiting.push((change, written));
        }
        let mut report = self.measured("churn", &measure);
        let mut collected = Collected::default();
        for (change, written) in waiting {
            change.answer_at(written.await.context("a write")??);
            self.collect(&change, c.timeout.0, &mut collected).await;
        }
        report.propagation = Some(collected.propagation());
        for Instance { number: n, .. } in alive {
            self.api
                .delete("Dataplane", self.topology.mesh(), &Topology::extra_name(n))
                .await?;
        }
        self.quiet(SILENCE, QUIET).await;
        Ok(report)
    }

    /// Waits for one of several changes that are all under way. So the timeout of one is that of
    /// the others too.
    async fn collect(&self, change: &Arc<Change>, limit: Duration, into: &mut Collected) {
        let missing = if into.missed == 0 {
            self.missing(change, limit).await
        } else {
            change.missing()
        };
        into.add(change, &missing, &self.topology);
        self.forget(change);
    }

    fn begin(&self, change: &Arc<Change>) {
        self.expect(change);
        change.start();
    }

    async fn nack(&self, n: &Nack) -> Result<Report> {
        let measure = self.measure();
        let rejecting = &self.proxies[..n.proxies];
        let count = || {
            rejecting
                .iter()
                .map(|p| p.rejected.load(Ordering::Acquire) as usize)
                .sum::<usize>()
        };
        for p in rejecting {
            p.rejects.store(true, Ordering::Release);
            p.rejected.store(0, Ordering::Release);
        }
        let mut collected = Collected::default();
        let target = json!({"kind": "Mesh"});
        let time = self.next_timeout();
        let others = (n.proxies..self.sidecars().end).collect();
        let change = Change::timeout(time, self.topology.reach(), others);
        let policy = self.policy(MESH_POLICY, &target, time);
        let done = self
            .change(
                &change,
                self.api.put(&policy, self.topology.mesh()),
                n.time.0,
                &mut collected,
            )
            .await;
        sleep(n.time.0).await;
        let rejected = count();
        for p in rejecting {
            p.rejects.store(false, Ordering::Release);
        }
        done?;
        let mut notes = vec![format!(
            "{} proxies rejected {rejected} responses in {:?}",
            n.proxies, n.time.0
        )];
        if rejected < n.proxies {
            notes.push("not all of them were sent the change".to_owned());
        }
        // What they take next repairs them.
        let time = self.next_timeout();
        let change = Change::timeout(time, self.topology.reach(), self.everybody());
        let policy = self.policy(MESH_POLICY, &target, time);
        self.change(
            &change,
            self.api.put(&policy, self.topology.mesh()),
            n.time.0,
            &mut collected,
        )
        .await?;
        let report = Report {
            propagation: Some(collected.propagation()),
            notes,
            ..self.measured("nack", &measure)
        };
        self.remove_policy(MESH_POLICY).await?;
        Ok(report)
    }

    async fn slow_readers(&self, s: &Slow) -> Result<Report> {
        let measure = self.measure();
        let slow = &self.proxies[..s.proxies];
        for p in slow {
            p.paused.store(true, Ordering::Release);
        }
        let mut collected = Collected::default();
        let end = Instant::now() + s.time.0;
        let mut failed = None;
        let mut i = 0;
        while Instant::now() < end && failed.is_none() {
            i += 1;
            let time = self.next_timeout();
            let change = Change::timeout(
                time,
                self.topology.reach(),
                (s.proxies..self.sidecars().end).collect(),
            );
            let policy = self.policy(MESH_POLICY, &json!({"kind": "Mesh"}), time);
            let done = self
                .change(
                    &change,
                    self.api.put(&policy, self.topology.mesh()),
                    s.timeout.0,
                    &mut collected,
                )
                .await;
            failed = done.err();
            sleep(Duration::from_millis(500)).await;
        }
        let mut report = self.measured("slowReaders", &measure);
        for p in slow {
            p.paused.store(false, Ordering::Release);
            p.wake.notify_one();
        }
        if let Some(e) = failed {
            bail!(e);
        }
        report.notes.push(format!(
            "{} proxies did not read while {i} policies changed",
            s.proxies
        ));
        // In step again, on their old connections or new ones.
        let time = self.next_timeout();
        let change = Change::timeout(time, self.topology.reach(), self.everybody());
        let policy = self.policy(MESH_POLICY, &json!({"kind": "Mesh"}), time);
        let mut after = Collected::default();
        self.change(
            &change,
            self.api.put(&policy, self.topology.mesh()),
            s.timeout.0,
            &mut after,
        )
        .await?;
        report.notes.push(format!(
            "when they read again, all had the next change after {:.0} ms; missing: {}",
            after.all.iter().copied().fold(0.0, f64::max),
            after.missed
        ));
        report.propagation = Some(collected.propagation());
        self.remove_policy(MESH_POLICY).await?;
        Ok(report)
    }
}
