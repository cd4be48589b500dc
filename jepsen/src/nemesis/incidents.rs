//! Plans and carries out a run with `--incidents`. An incident lasts until the tools have settled
//! on an answer and the tally is compared. The next one begins when calls work and the tools report
//! nothing.

use super::{Step, StepRequest, can_combine, place};
use crate::{
    check::incidents::IncidentScore,
    cluster::Cluster,
    facts::{DiagnosisCommand, IncidentEnd, MeshEvent, Seconds},
    faults::{
        FaultKind, PlacedFault,
        traffic::{TrafficFault, incidents},
    },
    rng::Rng,
    run::Testbed,
    timeline::{MeshTimeline, REACTION_SECONDS, RECOVERY_SECONDS},
    topology::Topology,
};
use anyhow::{Context, Result, ensure};
use std::{
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

const DEFAULT_COUNT: usize = 60;
/// The calm step at the start has a second for each incident, but at least a window of `top`.
const CALM_SECONDS: RangeInclusive<u64> = 20..=60;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Calls work if none has failed for this long, which exceeds the clients' timeout.
const WORKING_SECONDS: Seconds = 4.0;

#[derive(Clone, Copy)]
enum IncidentShape {
    Single,
    /// One fault at the end of the chain.
    Chain,
    /// Two independent faults, of which the second may be at the end of the chain.
    Pair,
}

/// Each five incidents have these shapes, in a random order.
const SHAPES: [IncidentShape; 5] = {
    use IncidentShape::*;
    [Single, Chain, Chain, Pair, Pair]
};

/// Plans `count` incidents. They repeat the requested steps, or else follow a step without a fault
/// in shuffled passes over all kinds.
pub fn incident_plan(
    mut rng: Rng,
    topology: &Topology,
    requests: &[StepRequest],
    count: Option<usize>,
) -> Result<Vec<Step>> {
    let requests = if requests.is_empty() {
        random_requests(&mut rng, count.unwrap_or(DEFAULT_COUNT))
    } else {
        repeated_requests(requests, count)?
    };

    let steps = requests.iter().map(|request| Step {
        faults: request
            .kinds
            .iter()
            .map(|kind| place(*kind, &mut rng, topology))
            .collect(),
        hold: request
            .hold
            .unwrap_or(Duration::from_secs_f64(REACTION_SECONDS)),
        quiet: Duration::ZERO,
    });
    Ok(steps.collect())
}

fn random_requests(rng: &mut Rng, count: usize) -> Vec<StepRequest> {
    let calm_seconds = (count as u64).clamp(*CALM_SECONDS.start(), *CALM_SECONDS.end());
    let mut requests = vec![StepRequest {
        kinds: Vec::new(),
        hold: Some(Duration::from_secs(calm_seconds)),
    }];

    let mut chain_ends = ShuffledFaults::new(incidents::chain_groups());
    let mut others = ShuffledFaults::new(incidents::other_groups());
    let mut partners = ShuffledFaults::new(incidents::groups());
    let has_partner = |fault: &TrafficFault| {
        incidents::chain_groups()
            .flatten()
            .any(|other| can_combine(fault, other))
    };

    while requests.len() <= count {
        let mut shapes = SHAPES;
        rng.shuffle(&mut shapes);
        for shape in shapes {
            let kinds: Vec<&'static dyn FaultKind> = match shape {
                IncidentShape::Single => vec![others.take(rng, |_| true)],
                IncidentShape::Chain => vec![chain_ends.take(rng, |_| true)],
                IncidentShape::Pair => {
                    let first = others.take(rng, has_partner);
                    vec![first, partners.take(rng, |other| can_combine(first, other))]
                }
            };
            requests.push(StepRequest { kinds, hold: None });
        }
    }
    requests.truncate(count + 1);
    requests
}

/// Gives out kinds of fault in shuffled passes, each in one of its forms.
struct ShuffledFaults {
    groups: Vec<&'static [TrafficFault]>,
    waiting: Vec<&'static TrafficFault>,
}

impl ShuffledFaults {
    fn new(groups: impl Iterator<Item = &'static [TrafficFault]>) -> ShuffledFaults {
        ShuffledFaults {
            groups: groups.collect(),
            waiting: Vec::new(),
        }
    }

    /// Takes the first waiting fault that fits. Some form of some group must fit.
    fn take(
        &mut self,
        rng: &mut Rng,
        fits: impl Fn(&TrafficFault) -> bool,
    ) -> &'static TrafficFault {
        loop {
            if let Some(position) = self.waiting.iter().position(|fault| fits(fault)) {
                return self.waiting.remove(position);
            }

            rng.shuffle(&mut self.groups);
            for &forms in &self.groups {
                self.waiting.push(&forms[rng.index(forms.len())]);
            }
        }
    }
}

fn repeated_requests(requests: &[StepRequest], count: Option<usize>) -> Result<Vec<StepRequest>> {
    let names: Vec<&str> = incidents::groups().flatten().map(FaultKind::name).collect();
    for kind in requests.iter().flat_map(|request| &request.kinds) {
        ensure!(
            names.contains(&kind.name()),
            "--incidents has no fault {}; choose from {}",
            kind.name(),
            names.join(", ")
        );
    }

    let has_fault = requests.iter().any(|request| !request.kinds.is_empty());
    let (Some(mut left), true) = (count, has_fault) else {
        return Ok(requests.to_vec());
    };
    let mut repeated = Vec::new();
    while left > 0 {
        let request = &requests[repeated.len() % requests.len()];
        left -= usize::from(!request.kinds.is_empty());
        repeated.push(request.clone());
    }
    Ok(repeated)
}

/// Causes one incident after another, and prints how the tools did.
pub struct IncidentExecutor<'a> {
    cluster: &'a mut Cluster,
    interrupted: &'a AtomicBool,
    /// It has only the calls since the current step began.
    timeline: MeshTimeline,
    next_event: usize,
}

impl<'a> IncidentExecutor<'a> {
    pub fn new(cluster: &'a mut Cluster, interrupted: &'a AtomicBool) -> Result<Self> {
        let mut next_event = 0;
        let timeline = MeshTimeline::of(&cluster.shared.recorder.facts_from(&mut next_event))?;
        Ok(IncidentExecutor {
            cluster,
            interrupted,
            timeline,
            next_event,
        })
    }

    /// A step that cannot be injected or repaired fails the run, but does not end it.
    pub fn carry_out(mut self, plan: &[Step]) -> Result<()> {
        let mut waiting: Vec<(usize, &Step)> = (1..).zip(plan).collect();
        loop {
            self.await_calm(&waiting)?;
            if waiting.is_empty() || self.interrupted.load(Ordering::Relaxed) {
                return Ok(());
            }

            let (number, step) = waiting.remove(self.first_ready(&waiting).unwrap_or(0));
            if let Err(error) = self.carry_out_step(number, step) {
                self.report_problem(&format!("step {number} failed: {error:#}"));
            }
        }
    }

    fn carry_out_step(&mut self, number: usize, step: &Step) -> Result<()> {
        let shared = self.cluster.shared.clone();
        let hits = self.placed_faults(step);
        let truth = incidents::truth(&shared.topology, &hits).context("it has no known cause")?;
        let mut names: Vec<&str> = hits.iter().map(|hit| hit.fault.name()).collect();
        if names.is_empty() {
            names.push("none");
        }
        let folder = format!("{number:02}-{}", names.join("+"));

        self.timeline.calls.clear();
        self.timeline.arrivals.clear();
        self.cluster.running_mesh()?.tools.save_answers_in(&folder);
        shared.recorder.note(MeshEvent::Incident(truth));
        let deadline = self.now() + step.hold.as_secs_f64();
        let injected = hits.iter().try_for_each(|hit| self.cluster.apply(hit));

        while injected.is_ok() && self.now() < deadline && self.poll()? {
            if self.score()?.is_complete() {
                break;
            }
        }

        shared.recorder.note(MeshEvent::IncidentEnd(IncidentEnd {}));
        self.read_history()?;
        println!("{:6.1} s  {number:>2}. {}", self.now(), self.score()?);

        self.cluster
            .running_mesh()?
            .tools
            .save_answers_in(&format!("{folder}/repaired"));
        injected.and(self.cluster.heal())
    }

    fn placed_faults(&self, step: &Step) -> Vec<PlacedFault> {
        let placed = step.faults.iter().map(|(site, fault)| PlacedFault {
            site: site.clone(),
            fault: *fault,
            hosts: self.cluster.hosts(site, *fault),
        });
        placed.collect()
    }

    /// An endpoint can stay ejected for minutes. The steps that hit it let the others go first.
    fn first_ready(&self, waiting: &[(usize, &Step)]) -> Option<usize> {
        waiting.iter().position(|(_, step)| {
            self.placed_faults(step).iter().all(|hit| {
                let fault = hit.fault.kind.as_traffic_fault();
                fault.is_some_and(|fault| fault.is_in_use(self.cluster, hit).unwrap_or(false))
            })
        })
    }

    fn await_calm(&mut self, waiting: &[(usize, &Step)]) -> Result<()> {
        let repaired = self.now();
        while self.poll()? {
            let problem = match self.remaining_symptom(repaired) {
                Some(symptom) => symptom,
                None if waiting.is_empty() || self.first_ready(waiting).is_some() => break,
                None => "calls avoid what the next fault hits".to_owned(),
            };
            if self.now() - repaired > RECOVERY_SECONDS {
                self.report_problem(&format!("{RECOVERY_SECONDS} s after a repair, {problem}"));
                break;
            }
        }
        Ok(())
    }

    fn remaining_symptom(&self, repaired: Seconds) -> Option<String> {
        let now = self.now();
        let since = now - WORKING_SECONDS;
        if since < repaired {
            return Some("too few calls have ended".to_owned());
        }
        for call in self
            .timeline
            .calls
            .iter()
            .rev()
            .take_while(|call| call.at > since)
        {
            if let Some(error) = &call.error {
                return Some(format!("{} fails: {error}", call.path));
            }
        }

        for tool in DiagnosisCommand::ALL {
            let last = self.timeline.last_diagnosis(tool, now);
            let Some(answer) = last.filter(|answer| answer.began > repaired) else {
                return Some(format!("{tool} does not answer"));
            };
            if let Some(incident) = answer.report.incidents.first() {
                return Some(format!("{tool} reports {incident}"));
            }

            // A finding that outlasted an earlier repair has already failed the run.
            let last_step = self.timeline.incidents.last();
            let before = last_step.and_then(|step| self.timeline.last_diagnosis(tool, step.from));
            for finding in &answer.findings {
                if !before.is_some_and(|before| before.findings.contains(finding)) {
                    return Some(format!("{tool} reports {finding}"));
                }
            }
        }
        None
    }

    fn score(&self) -> Result<IncidentScore<'_>> {
        let period = self
            .timeline
            .incidents
            .last()
            .context("no step has begun")?;
        Ok(IncidentScore::of(&self.timeline, period))
    }

    /// Waits for new events. Returns false if the run was interrupted.
    fn poll(&mut self) -> Result<bool> {
        std::thread::sleep(POLL_INTERVAL);
        self.cluster.look_after();
        self.read_history()?;
        Ok(!self.interrupted.load(Ordering::Relaxed))
    }

    fn read_history(&mut self) -> Result<()> {
        let events = self
            .cluster
            .shared
            .recorder
            .facts_from(&mut self.next_event);
        self.timeline.append(&events)
    }

    fn report_problem(&self, problem: &str) {
        let now = self.now();
        println!("{now:6.1} s  {problem}");
        self.cluster
            .shared
            .odd_answer(format!("at {now:.1} s, {problem}"));
    }

    fn now(&self) -> Seconds {
        self.cluster.shared.recorder.seconds()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::tests::names;

    fn plan(requests: &[&str], count: Option<usize>) -> Result<Vec<Step>> {
        let requests: Vec<StepRequest> =
            requests.iter().map(|text| text.parse().unwrap()).collect();
        incident_plan(Rng::new(1), &Topology::for_incidents(1), &requests, count)
    }

    fn random_plan(seed: u64, count: usize) -> Vec<Step> {
        incident_plan(
            Rng::new(seed),
            &Topology::for_incidents(1),
            &[],
            Some(count),
        )
        .unwrap()
    }

    #[test]
    fn the_default_plan_begins_with_a_calm_minute_and_has_every_kind() {
        let steps = plan(&[], None).unwrap();
        let planned = names(&steps);

        assert_eq!(steps.len(), 61);
        assert!(steps[0].faults.is_empty());
        assert_eq!(steps[0].hold, Duration::from_secs(60));
        for forms in incidents::groups() {
            let is_planned = forms.iter().any(|form| planned.contains(form.name()));
            assert!(is_planned, "{}", forms[0].name());
        }
    }

    #[test]
    fn two_of_five_incidents_are_chains_and_two_are_pairs() {
        let ends: Vec<&str> = incidents::chain_groups()
            .flatten()
            .map(FaultKind::name)
            .collect();
        for seed in 0..20 {
            let steps = random_plan(seed, 20);
            let chains = steps.iter().filter(
                |step| matches!(&step.faults[..], [(_, fault)] if ends.contains(&fault.name())),
            );
            let pairs = steps.iter().filter(|step| step.faults.len() == 2);

            assert_eq!(chains.count(), 8);
            assert_eq!(pairs.count(), 8);
        }
    }

    #[test]
    fn the_faults_of_a_pair_have_no_host_in_common() {
        let topology = Topology::for_incidents(1);
        for first in incidents::groups().flatten() {
            for second in incidents::groups().flatten() {
                let hosts = second.hosts(&topology);
                let overlaps = first
                    .hosts(&topology)
                    .iter()
                    .any(|host| hosts.contains(host));

                assert!(
                    !(overlaps && can_combine(first, second)),
                    "{} and {}",
                    first.name(),
                    second.name()
                );
            }
        }
    }

    #[test]
    fn requested_faults_repeat_until_the_count_is_reached() {
        assert_eq!(plan(&["denial", "wrong-port"], None).unwrap().len(), 2);
        assert_eq!(plan(&["denial", "wrong-port"], Some(5)).unwrap().len(), 5);
        assert_eq!(plan(&["none"], Some(5)).unwrap().len(), 1);
    }

    #[test]
    fn a_fault_without_a_known_cause_is_rejected() {
        assert!(plan(&["kill"], None).is_err());
        assert!(plan(&["rolling-restart"], None).is_err());
    }
}
