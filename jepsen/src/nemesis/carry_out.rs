//! Carries out the steps of a plan, and records which faults are in force.
//!
//! The nemesis records a fault's name before it injects it, `:injected` afterwards, `:healing`
//! before the repair, and `:heal` after it. The fault certainly held between the inner two.

use super::{LASTING, Step};
use crate::{
    bed::net,
    edn::Edn,
    facts::{ActiveFaults, MeshEvent},
    faults::{self, Fault, NodeKill, PlacedFault, Target},
    history::{Process, Type},
    run::Testbed,
    timeline::RECOVERY_SECONDS,
    topology::Site,
    workload::Shared,
};
use anyhow::Result;
use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

/// Permissions change this long after a lasting fault has begun.
const PERMISSION_DELAY: Duration = Duration::from_secs(2);
/// The store's clients work for this long before the first fault.
const WARM_UP: Duration = Duration::from_secs(2);
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// Breaks and heals one testbed.
pub struct PlanExecutor<'a> {
    pub testbed: &'a mut dyn Testbed,
    shared: &'a Shared,
    interrupted: &'a AtomicBool,
    hits: Vec<PlacedFault>,
    trials: usize,
    last_line: Instant,
}

impl<'a> PlanExecutor<'a> {
    pub fn new(
        testbed: &'a mut dyn Testbed,
        shared: &'a Shared,
        interrupted: &'a AtomicBool,
    ) -> Self {
        PlanExecutor {
            testbed,
            shared,
            interrupted,
            hits: Vec::new(),
            trials: 0,
            last_line: Instant::now(),
        }
    }

    pub fn carry_out(&mut self, step: &Step) -> Result<()> {
        let is_lasting = step.hold >= LASTING;
        self.testbed.begin_step(is_lasting);

        // Finding a target takes time, which must not prolong the step's first fault.
        let hits: Vec<PlacedFault> = step
            .faults
            .iter()
            .map(|(site, fault)| self.place(site, *fault))
            .collect();
        for hit in &hits {
            self.inject(hit)?;
        }

        if is_lasting || self.shared.topology.has_closed_zones {
            self.wait(PERMISSION_DELAY);
            self.testbed.change_permissions();
            self.wait(step.hold.saturating_sub(PERMISSION_DELAY));
        } else {
            self.wait(step.hold);
        }

        if step.faults.is_empty() {
            self.test_tolerance(&self.shared.topology.mesh_zones()[0])?;
        } else if is_lasting {
            let mut sites: Vec<&Site> = step.faults.iter().map(|(site, _)| site).collect();
            sites.dedup();
            sites
                .into_iter()
                .try_for_each(|site| self.test_tolerance(site))?;
        }

        self.heal()?;
        self.wait(step.quiet);
        self.await_usual_traffic();
        Ok(())
    }

    /// The first fault would prove nothing if the clients were still logging in.
    pub fn await_clients(&mut self) {
        let deadline = Instant::now() + FIRST_ANSWER_TIMEOUT;
        while self.shared.recorder.counts().ok == 0
            && Instant::now() < deadline
            && !self.interrupted.load(Ordering::Relaxed)
        {
            self.wait(Duration::from_millis(50));
        }
        self.wait(WARM_UP);
    }

    /// The next fault would prove nothing if calls still avoided what the last one broke.
    pub fn await_usual_traffic(&mut self) {
        let began = Instant::now();
        while !self.interrupted.load(Ordering::Relaxed)
            && let Some(problem) = self.testbed.unusual_traffic()
        {
            if began.elapsed().as_secs_f64() > RECOVERY_SECONDS {
                let at = self.shared.recorder.seconds();
                let what = format!("at {at:.1} s, {RECOVERY_SECONDS} s after a repair, {problem}");
                self.shared.odd_answer(what);
                return;
            }
            self.wait(Duration::from_secs(1));
        }
    }

    /// After the last step, waits until a change reaches every proxy and the tools are content.
    pub fn await_recovery(&mut self) -> Result<()> {
        self.testbed.begin_step(true);
        self.testbed.change_permissions();
        self.testbed
            .tools()
            .map_or(Ok(()), |tools| tools.await_recovery(self.interrupted))
    }

    fn place(&self, site: &Site, fault: Fault) -> PlacedFault {
        PlacedFault {
            site: site.clone(),
            fault,
            hosts: self.testbed.hosts(site, fault),
        }
    }

    fn inject(&mut self, hit: &PlacedFault) -> Result<()> {
        self.hits.push(hit.clone());

        let names = hit.hosts.iter().map(|&host| Edn::text(net::name(host)));
        self.note(hit.fault.name(), Edn::Vector(names.collect()));
        self.note_faults(faults::in_force(&self.shared.topology, &self.hits));
        self.say(&hit.to_string());

        self.testbed.apply(hit)?;
        self.note("injected", Edn::text(hit.fault.name()));
        Ok(())
    }

    /// If any node of the cluster says that one more may fail, kills one and tries to write.
    fn test_tolerance(&mut self, site: &Site) -> Result<()> {
        if self.interrupted.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Some(status) = self.testbed.tools().and_then(|tools| tools.tolerance(site)) else {
            return Ok(());
        };

        self.trials += 1;
        let host = faults::most_needed_node(&self.shared.topology, &self.hits, site, self.trials);
        self.say(&format!("{} says that one more node may fail", status.node));
        let kill = Fault {
            kind: &NodeKill,
            target: Target::One(host),
            variant: 0,
        };
        self.inject(&self.place(site, kill))?;

        if let Some(tools) = self.testbed.tools() {
            tools.try_writes(site, status, host);
        }
        Ok(())
    }

    fn heal(&mut self) -> Result<()> {
        // Repairs take time, and a tool may rightly be content before the last one is done.
        let mut ending = faults::in_force(&self.shared.topology, &self.hits);
        ending.degraded.clear();
        ending.impaired.clear();
        ending.traffic_fault = None;
        ending.without_proxies.clear();
        self.note_faults(ending);

        self.note("healing", Edn::Nil);
        self.testbed.heal()?;
        self.hits.clear();
        self.note("heal", Edn::Nil);
        self.note_faults(ActiveFaults::default());
        self.say("healed");
        Ok(())
    }

    fn note(&self, f: &str, value: Edn) {
        self.shared
            .recorder
            .add(Process::Nemesis, Type::Info, f, value, Vec::new());
    }

    fn note_faults(&self, faults: ActiveFaults) {
        if self.testbed.tools().is_some() {
            self.shared.recorder.note(MeshEvent::Faults(faults));
        }
    }

    pub fn wait(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end && !self.interrupted.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(50));
            self.testbed.look_after();
            if self.last_line.elapsed() > PROGRESS_INTERVAL {
                self.say("");
            }
        }
    }

    /// Prints a line with the time, and the outcomes of the store's clients so far.
    pub fn say(&mut self, what: &str) {
        let counts = self.shared.recorder.counts();
        let seconds = self.shared.recorder.seconds();
        if !self.shared.topology.tests_store() {
            println!("{seconds:6.1} s  {what}");
        } else {
            println!(
                "{seconds:6.1} s  {:>6} ok {:>5} failed {:>4} unknown  {what}",
                counts.ok, counts.failed, counts.indeterminate
            );
        }
        self.last_line = Instant::now();
    }
}
