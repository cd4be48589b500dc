//! Whenever a real request passes that a stored resource was written to stop, Ikada has a finding
//! that names the resource. A resource without a flaw stops its requests, and has no finding.
//!
//! A seed makes a mesh (`layout`) and protective resources, each with the requests that its writer
//! wants to stop (`intents`). Neither calls Ikada's code. `services` runs the sidecars' Rego
//! evaluators and the rate limit service.
//!
//! `IKADA_ORACLE_SEEDS=7,500..2000 cargo test -p ikada-explain protections_hold_on -- --nocapture`
//! runs these seeds. It lists those that fail by their cause, with the first mesh of each cause.

mod intents;
mod layout;
mod services;

use super::{
    REPETITIONS,
    control::Control,
    envoys::Envoys,
    meshes::{Dice, MeshLabels, Ports},
    seeds,
    traffic::{Seen, Traffic},
};
use ikada_api_types::protection::{Gap, GapCause};
use ikada_envoy::Memo;
use ikada_world::World;
use intents::{Intent, MISSPELT_TARGET, Plan};
use layout::{Caller, LIMITER, Layout, Listeners, PROXIES};
use serde_json::Value;
use services::Services;
use std::{collections::BTreeMap, time::Instant};
use tempfile::TempDir;

/// From this number of seeds on, each kind must have both held and failed with a finding.
const SEEDS_FOR_EVERY_KIND: usize = 500;
const KINDS: usize = 8;

/// What has become of one protective resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// It has no flaw and no finding, and a request was stopped in its own way.
    Holds,
    /// It lets a request pass, and has a finding.
    Reported,
    /// It has a flaw, and admission rejects it.
    Rejected,
    /// No request passes, but it has a flaw or other resources stop them first.
    Inconclusive,
}

/// A breach of the rule.
struct Failure {
    /// Failures are grouped by this text.
    cause: String,
    details: String,
}

#[derive(Default)]
struct Report {
    outcomes: Vec<(&'static str, Outcome)>,
    failures: Vec<Failure>,
    /// A request that no resource was written to stop has reached its application.
    has_traffic: bool,
}

struct Run {
    control: Control,
    envoys: Envoys,
    traffic: Traffic,
    listeners: Listeners,
    /// It has the work directory of each proxy.
    dir: TempDir,
}

fn arrives(seen: &Seen) -> bool {
    matches!(seen, Seen::Arrived { .. })
}

/// No alert fires for a resource that selects no proxy, so that finding counts only if it is true.
fn finding_of<'g>(intent: &Intent, gaps: &'g [Gap]) -> Option<&'g Gap> {
    let is_off_target = intent.flaws.contains(&MISSPELT_TARGET);
    gaps.iter()
        .filter(|gap| gap.resource.kind == intent.kind && gap.resource.name == intent.name)
        .find(|gap| {
            gap.cause != GapCause::SelectsNoProxy || is_off_target || intent.flaws.is_empty()
        })
}

impl Run {
    fn start() -> Run {
        let ports = Ports::claim();
        let envoys = Envoys::start(&PROXIES);
        let mut control = Control::new();
        control.begin();
        Run {
            control,
            traffic: Traffic::start(&ports, envoys.entrance()),
            envoys,
            listeners: Listeners::claim(ports.applications[0]),
            dir: TempDir::new().unwrap(),
        }
    }

    fn plan(&self, seed: u64) -> Plan {
        let mut dice = Dice::new(seed);
        let layout = Layout::random(&mut dice, MeshLabels::alternating(seed), self.listeners);
        Plan::random(dice, layout)
    }

    /// The world of a plan, and the intents whose resources it has.
    fn store<'a>(&self, plan: &'a Plan, report: &mut Report) -> (World, Vec<&'a Intent>) {
        let mut world = self.control.empty.clone();
        for body in plan.layout.resources(self.dir.path()) {
            let written = self.control.write(&world, &body);
            world = written.unwrap_or_else(|reason| panic!("{reason}: {body}"));
        }
        let mut stored = Vec::new();
        for intent in &plan.intents {
            match self.control.write(&world, &intent.resource) {
                Ok(next) => {
                    world = next;
                    stored.push(intent);
                }
                Err(reason) if intent.flaws.is_empty() => report.failures.push(Failure {
                    cause: format!("{intent} is rejected"),
                    details: reason,
                }),
                Err(_) => report.outcomes.push((intent.kind, Outcome::Rejected)),
            }
        }
        for body in &plan.others {
            match self.control.write(&world, body) {
                Ok(next) => world = next,
                Err(reason) => report.failures.push(Failure {
                    cause: format!("{} {} is rejected", body["type"], body["name"]),
                    details: reason,
                }),
            }
        }
        (self.control.settled(world), stored)
    }

    fn load(&mut self, world: &World) -> Result<(), String> {
        let all = self
            .control
            .configurations(&PROXIES, world, &Memo::default())?;
        // A proxy whose first health check misses the rate limit service lets requests pass.
        let mut first = all.clone();
        for (name, resources) in PROXIES.iter().zip(&mut first) {
            if *name != LIMITER {
                resources.clear();
            }
        }
        self.envoys.load(&first)?;
        self.envoys.load(&all)
    }

    fn judge(&self, intent: &Intent, gaps: &[Gap]) -> Result<Outcome, Failure> {
        let finding = finding_of(intent, gaps);
        let own_answer = Seen::Stopped {
            status: intent.status,
            location: None,
        };
        let mut has_answered = false;
        let mut passed = None;
        for probe in &intent.probes {
            let mut ends = (0..=intent.allowance).map(|_| self.traffic.send(probe));
            match ends.find(|seen| !arrives(seen)) {
                Some(seen) => has_answered |= seen == own_answer,
                None => passed = Some(probe),
            }
        }
        let failure = |what: &str| Failure {
            cause: format!("{intent} {what}"),
            details: format!("passed: {passed:?}\nfinding: {finding:?}"),
        };
        let is_sound = intent.flaws.is_empty();
        match (passed, finding) {
            (Some(_), None) => Err(failure("lets a request pass, and has no finding")),
            (Some(_), Some(_)) if is_sound => Err(failure("lets a request pass")),
            (Some(_), Some(_)) => Ok(Outcome::Reported),
            (None, Some(gap)) if is_sound => {
                Err(failure(&format!("has the finding {:?}", gap.cause)))
            }
            (None, None) if is_sound && has_answered => Ok(Outcome::Holds),
            (None, _) => Ok(Outcome::Inconclusive),
        }
    }

    /// A write must report the gap that it creates, whichever resource comes last.
    fn judge_write(&self, world: &World, last: &Value, intent: &Intent) -> Option<Failure> {
        let explainer = &self.control.explainer;
        let before = self.control.delete(world, last);
        // Admission itself warns about a policy that selects no proxy.
        let is_told = intent.flaws.contains(&MISSPELT_TARGET)
            || finding_of(intent, &explainer.protection_change(&before, world).gaps).is_some()
            || finding_of(intent, &explainer.protection(&before, "default").gaps).is_some();
        (!is_told).then(|| Failure {
            cause: format!("{intent} loses its effect silently by a {}", last["type"]),
            details: last.to_string(),
        })
    }

    fn examine(&mut self, plan: &Plan) -> Report {
        let mut report = Report::default();
        let (world, stored) = self.store(plan, &mut report);
        // No counter, module or connection of the previous mesh may stop a request.
        self.envoys.empty().unwrap();
        let _services = Services::start(self.dir.path());
        if let Err(details) = self.load(&world) {
            let cause = "an accepted mesh does not load".to_owned();
            report.failures.push(Failure { cause, details });
            return report;
        }
        let ordinary = plan.layout.probe(Caller::Client, &plan.layout.servers[0]);
        report.has_traffic = arrives(&self.traffic.send(&ordinary));
        let protection = self.control.explainer.protection(&world, "default");
        for unknown in protection.unknown {
            report.failures.push(Failure {
                cause: "the mesh is not examined in full".to_owned(),
                details: unknown.reason,
            });
        }
        for intent in stored {
            match self.judge(intent, &protection.gaps) {
                Ok(outcome) => {
                    report.outcomes.push((intent.kind, outcome));
                    if outcome == Outcome::Reported {
                        report
                            .failures
                            .extend(self.judge_write(&world, &plan.last, intent));
                    }
                }
                Err(failure) => report.failures.push(failure),
            }
        }
        report
    }
}

fn describe(plan: &Plan) -> String {
    let protective = plan.intents.iter().map(|intent| &intent.resource);
    let lines: Vec<String> = protective
        .chain(&plan.others)
        .map(Value::to_string)
        .collect();
    format!("{:?}\n{}", plan.layout, lines.join("\n"))
}

fn run(seeds: &[u64]) {
    let mut run = Run::start();
    let started = Instant::now();
    let mut counts: BTreeMap<&str, BTreeMap<Outcome, usize>> = BTreeMap::new();
    let mut failed: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    let mut unrepeated = Vec::new();
    let mut with_traffic = 0;
    for (done, &seed) in (1..).zip(seeds) {
        let plan = run.plan(seed);
        let mut report = run.examine(&plan);
        if let Some(first) = report.failures.first() {
            let mut repetitions = (0..REPETITIONS).map(|_| run.examine(&plan));
            match repetitions.find(|again| !again.failures.is_empty()) {
                Some(again) => report = again,
                None => {
                    unrepeated.push(format!("seed {seed}: {}", first.cause));
                    continue;
                }
            }
        }
        with_traffic += usize::from(report.has_traffic);
        for (kind, outcome) in report.outcomes {
            *counts.entry(kind).or_default().entry(outcome).or_default() += 1;
        }
        for Failure { cause, details } in report.failures {
            if !failed.contains_key(&cause) {
                eprintln!("seed {seed}: {cause}\n{details}\n{}\n", describe(&plan));
            }
            failed.entry(cause).or_default().push(seed);
        }
        if done % 100 == 0 {
            eprintln!("{done} seeds are done after {:.0?}", started.elapsed());
        }
    }
    eprintln!(
        "an ordinary call arrives in {with_traffic} of {} meshes",
        seeds.len()
    );
    eprintln!("these failures did not repeat: {unrepeated:?}");
    for (kind, outcomes) in &counts {
        eprintln!("{kind}: {outcomes:?}");
    }
    for (cause, seeds) in &failed {
        eprintln!("FAILED {cause}: {seeds:?}");
    }
    assert!(failed.is_empty(), "repeat a seed with IKADA_ORACLE_SEEDS");
    assert!(
        unrepeated.len() <= 1 + seeds.len() / 1000,
        "too many failures come and go"
    );
    assert!(
        with_traffic >= seeds.len() / 10,
        "the meshes stop everything"
    );
    if seeds.len() >= SEEDS_FOR_EVERY_KIND {
        assert_eq!(counts.len(), KINDS, "a kind does not occur");
        for (kind, outcomes) in &counts {
            let is_varied =
                outcomes.contains_key(&Outcome::Holds) && outcomes.contains_key(&Outcome::Reported);
            assert!(is_varied, "the outcomes of {kind} are one-sided");
        }
    }
}

#[test]
fn protections_hold_on_real_envoys_or_are_reported() {
    run(&seeds(2));
}

#[test]
#[ignore = "long"]
fn protections_hold_in_more_meshes_or_are_reported() {
    // These seeds have found faults: a new server under a denial that misses its client, a patched
    // limit for a header, and a host without a rate beside one that has it.
    run(&[super::seeds_after(2, 7), vec![344, 609, 1552]].concat());
}

#[test]
#[ignore = "soak"]
fn protections_hold_in_thousands_of_meshes_or_are_reported() {
    run(&seeds(2000));
}
