//! Which zone reaches which, according to the counters of the proxies that make the calls.
//!
//! A round reads some proxies of each zone twice. [`PathObserver`] keeps what each has last seen
//! at each ingress and egress, because calls between zones can be rare, and concludes from that.

mod evidence;
#[cfg(test)]
mod tests;
mod topology;
mod verdict;

pub use evidence::PathReading;
pub use topology::{Topology, Witness};

use evidence::{Gate, Lack, Observation, Outcome, Span, Troubled};
use ikada_api_types::{check::Finding, service_map::ZoneProxyRole, zone_paths::ZonePath};
use ikada_model::Key;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};
use verdict::Path;

/// How long a success counts, and how long a failure does if no call follows it.
const SUCCESS_LIFE: Duration = Duration::from_secs(60);
const FAILURE_LIFE: Duration = Duration::from_secs(300);
const MAX_PATHS: usize = 1000;

/// What a round has got from one proxy.
pub enum Testimony {
    /// It has called nothing in another zone.
    Uninvolved,
    /// Two readings, about a second apart.
    Read(Box<[PathReading; 2]>),
    /// Why it could not be read.
    Unread(String),
}

/// What one proxy has shown in earlier rounds.
struct Record {
    witness: Witness,
    last: PathReading,
    observations: BTreeMap<Gate, Observation>,
    lacks: BTreeSet<Lack>,
}

/// How many clients of a zone a round has read.
#[derive(Default)]
struct Coverage {
    read: usize,
    /// A proxy that was not read, and why.
    error: Option<String>,
}

/// Follows the paths between zones from round to round.
#[derive(Default)]
pub struct PathObserver {
    records: BTreeMap<Key, Record>,
    rounds: usize,
}

/// The table of `ikadactl check`, and the findings that explain its failures.
#[derive(Default)]
pub struct PathReport {
    /// The paths, the worst first.
    pub paths: Vec<ZonePath>,
    /// The findings.
    pub findings: Vec<Finding>,
}

impl PathObserver {
    /// The proxies that the next round should read, by zone.
    pub fn witnesses(&self, topology: &Topology) -> Vec<Vec<Witness>> {
        topology.witnesses(|key| self.records.contains_key(key), self.rounds)
    }

    /// Takes the results of a round.
    pub fn conclude(
        &mut self,
        topology: &Topology,
        round: Vec<(Witness, Testimony)>,
        now: Instant,
    ) -> PathReport {
        self.rounds += 1;
        let mut earlier = std::mem::take(&mut self.records);
        earlier.retain(|_, record| now.saturating_duration_since(record.last.at) < FAILURE_LIFE);
        let troubled = troubled(topology, &round, &earlier);
        let mut coverage: BTreeMap<String, Coverage> = BTreeMap::new();
        for (witness, testimony) in round {
            let zone = coverage.entry(witness.zone.clone()).or_default();
            let is_client = witness.role.is_none();
            zone.read += usize::from(is_client && !matches!(testimony, Testimony::Unread(_)));
            match testimony {
                Testimony::Uninvolved => {}
                Testimony::Unread(error) if is_client => zone.error = Some(error),
                Testimony::Unread(_) => {}
                Testimony::Read(readings) => {
                    let key = witness.resource.key.clone();
                    let before = earlier.remove(&key);
                    let mut record = Record::of(topology, witness, before, *readings, &troubled);
                    record.observations.retain(|_, it| is_current(it, now));
                    self.records.insert(key, record);
                }
            }
        }
        self.report(topology, &coverage)
    }

    fn report(&self, topology: &Topology, coverage: &BTreeMap<String, Coverage>) -> PathReport {
        let mut paths: BTreeMap<(&str, &str), Path<'_>> = BTreeMap::new();
        for (from, _) in topology.zones.iter().filter(|(_, zone)| zone.proxies > 0) {
            for to in topology.zones.keys().filter(|to| *to != from) {
                paths.entry((from, to)).or_default();
            }
        }
        for record in self.records.values() {
            let from = record.witness.zone.as_str();
            for (gate, observation) in &record.observations {
                let path = paths.entry((from, &gate.to)).or_default();
                let seen = path.gates.entry(gate).or_default();
                seen.push((&record.witness, observation));
            }
            for lack in &record.lacks {
                let path = paths.entry((from, &lack.to)).or_default();
                path.lacks.entry(lack.role).or_insert(lack);
            }
        }
        let mut report = PathReport::default();
        for ((from, to), path) in paths {
            let (row, findings) = path.judge(topology, from, to, coverage.get(from));
            report.paths.push(row);
            report.findings.extend(findings);
        }
        report.paths.sort_by_key(|path| path.state);
        report.paths.truncate(MAX_PATHS);
        report
    }
}

fn is_current(observation: &Observation, now: Instant) -> bool {
    let life = match observation.outcome {
        Outcome::Refused | Outcome::TimedOut => FAILURE_LIFE,
        _ => SUCCESS_LIFE,
    };
    now.saturating_duration_since(observation.at) < life
}

fn troubled(
    topology: &Topology,
    round: &[(Witness, Testimony)],
    earlier: &BTreeMap<Key, Record>,
) -> Troubled {
    let mut all = Troubled::new();
    for (witness, testimony) in round {
        if let (Some(ZoneProxyRole::Ingress), Testimony::Read(readings)) = (witness.role, testimony)
        {
            let [first, second] = &**readings;
            let record = earlier.get(&witness.resource.key);
            for earlier in record.map(|it| &it.last).into_iter().chain([first]) {
                let span = Span {
                    topology,
                    witness,
                    earlier,
                    later: second,
                };
                all.extend(span.troubled());
            }
        }
    }
    all
}

impl Record {
    fn of(
        topology: &Topology,
        witness: Witness,
        before: Option<Record>,
        [first, second]: [PathReading; 2],
        troubled: &Troubled,
    ) -> Record {
        let span = |earlier, later| Span {
            topology,
            witness: &witness,
            earlier,
            later,
        };
        let mut known = BTreeMap::new();
        if let Some(before) = &before {
            known.clone_from(&before.observations);
            let between = span(&before.last, &first).observations(troubled, false);
            known.extend(
                between
                    .into_iter()
                    .filter_map(|(gate, it)| Some((gate, it?))),
            );
        }
        // An address that the proxy has no more is forgotten.
        let recent = span(&first, &second).observations(troubled, true);
        let newest = |(gate, recent): (Gate, Option<Observation>)| {
            let observation = recent.or_else(|| known.remove(&gate))?;
            Some((gate, observation))
        };
        let observations = recent.into_iter().filter_map(newest).collect();
        let oldest = before.as_ref().map_or(&first, |before| &before.last);
        let lacks = match witness.role {
            None => span(oldest, &second).lacks(),
            Some(_) => BTreeSet::new(),
        };
        Record {
            witness,
            last: second,
            observations,
            lacks,
        }
    }
}
