//! The facts of a mesh's history, with what follows from them for every checker: which faults were
//! in force at a time, and what the permissions demanded of a call.

use crate::{
    facts::{
        ActiveAlerts, ActiveFaults, ApiWrite, BareConnection, CallArrival, CallPath, ClientCall,
        DenialRollout, DiagnosisCommand, HeldConnection, InjectedIncident, MeshEvent, MeshLayout,
        ProxyInterruption, RolloutOutcome, Seconds, ToleranceTrial, ToolDiagnosis, ToolReading,
        TrafficLoss, TunnelLoss, WriteOutcome,
    },
    history::Event,
};
use anyhow::{Result, bail};
use std::{
    collections::{BTreeMap, HashMap},
    ops::Deref,
};

/// A change is enforced and a fault is reported within this time.
pub const REACTION_SECONDS: Seconds = 60.0;
/// Everything works this long after the last fault.
pub const RECOVERY_SECONDS: Seconds = 120.0;
/// Calls avoid a broken application, proxy or link within this time.
pub const FAILOVER_SECONDS: Seconds = 30.0;
/// A sidecar reports a rejected listener without waiting until the last accepted one has the new
/// permissions. That follows within this time.
const REJECTION_SECONDS: Seconds = 5.0;

/// A fact, and when it was recorded.
pub struct TimedEvent<T> {
    pub at: Seconds,
    fact: T,
}

impl<T> Deref for TimedEvent<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.fact
    }
}

/// A time in which the faults did not change. The first and the last one have an open end.
pub struct FaultPeriod {
    pub from: Seconds,
    pub until: Seconds,
    pub faults: ActiveFaults,
}

impl FaultPeriod {
    /// Returns true if no fault was in force.
    pub fn is_quiet(&self) -> bool {
        self.faults.names.is_empty()
    }
}

/// The time of one fault on the path of calls.
pub struct TrafficFaultPeriod<'a> {
    pub name: &'a str,
    pub from: Seconds,
    /// When its repair began.
    pub until: Seconds,
    /// When its repair ended.
    pub repaired: Seconds,
    /// When the next such fault began.
    pub next_fault: Seconds,
    /// The control plane had no fault meanwhile.
    pub is_alone: bool,
}

impl TrafficFaultPeriod<'_> {
    /// Returns true if it lasted for long enough after [`FAILOVER_SECONDS`] for a call to time out.
    pub fn outlasts_bound(&self) -> bool {
        self.until - self.from >= FAILOVER_SECONDS + 10.0
    }
}

/// A step of a run with `--incidents`, until its repair began.
pub struct IncidentPeriod {
    pub from: Seconds,
    pub until: Seconds,
    pub truth: InjectedIncident,
}

/// A time in which the stored permission of a path is certain.
pub struct PermissionPeriod {
    pub allows: bool,
    /// It is `None` for the permission that the run began with.
    pub committed: Option<Seconds>,
    /// When its rollout was reported as complete, without a warning. Only a denial has it.
    pub confirmed: Option<Seconds>,
    /// When the proxies must enforce it.
    pub due: Seconds,
    /// When a write began that may have reversed it.
    pub until: Seconds,
}

/// The facts since [`MeshEvent::Start`], each kind in the order of the history.
pub struct MeshTimeline {
    pub layout: TimedEvent<MeshLayout>,
    pub calls: Vec<TimedEvent<ClientCall>>,
    /// The first arrival of each call, by its id.
    pub arrivals: HashMap<u64, TimedEvent<CallArrival>>,
    pub repeated_arrivals: Vec<TimedEvent<CallArrival>>,
    pub connections: Vec<TimedEvent<HeldConnection>>,
    /// When the application saw each stream end, by the id of its call.
    pub stream_ends: HashMap<u64, Seconds>,
    pub bare_connections: Vec<BareConnection>,
    pub writes: Vec<TimedEvent<ApiWrite>>,
    pub rollouts: Vec<TimedEvent<DenialRollout>>,
    pub interruptions: Vec<TimedEvent<ProxyInterruption>>,
    pub tunnel_losses: Vec<TimedEvent<TunnelLoss>>,
    pub readings: Vec<TimedEvent<ToolReading>>,
    pub alerts: Vec<TimedEvent<ActiveAlerts>>,
    pub trials: Vec<TimedEvent<ToleranceTrial>>,
    pub incidents: Vec<IncidentPeriod>,
    pub diagnoses: Vec<TimedEvent<ToolDiagnosis>>,
    pub periods: Vec<FaultPeriod>,
    pub permissions: BTreeMap<CallPath, Vec<PermissionPeriod>>,
}

impl MeshTimeline {
    /// Fails if a fact is malformed, or if the history is not that of a mesh.
    pub fn of(events: &[Event]) -> Result<MeshTimeline> {
        for (index, event) in events.iter().enumerate() {
            if let Some(MeshEvent::Start(fact)) = MeshEvent::from_event(event)? {
                let at = event.time as f64 / 1e9;
                let mut timeline = MeshTimeline::starting(TimedEvent { at, fact });
                timeline.append(&events[index + 1..])?;
                return Ok(timeline);
            }
        }
        bail!("the history has no :start of a mesh")
    }

    /// Adds the next events of the history.
    pub fn append(&mut self, events: &[Event]) -> Result<()> {
        for event in events {
            if let Some(fact) = MeshEvent::from_event(event)? {
                self.add(event.time as f64 / 1e9, fact);
            }
        }

        let called = self.calls.iter().map(|call| &call.path);
        let held = self.connections.iter().map(|held| &held.path);
        let mut permissions = BTreeMap::new();
        for path in called.chain(held).chain(&self.layout.allowed) {
            if !permissions.contains_key(path) {
                permissions.insert(path.clone(), self.permission_periods(path));
            }
        }
        self.permissions = permissions;
        Ok(())
    }

    /// Returns the last answer that a tool had given by this time.
    pub fn last_diagnosis(
        &self,
        tool: DiagnosisCommand,
        at: Seconds,
    ) -> Option<&TimedEvent<ToolDiagnosis>> {
        self.diagnoses
            .iter()
            .rfind(|answer| answer.tool == tool && answer.at <= at)
    }

    fn starting(layout: TimedEvent<MeshLayout>) -> MeshTimeline {
        MeshTimeline {
            layout,
            calls: Vec::new(),
            arrivals: HashMap::new(),
            repeated_arrivals: Vec::new(),
            connections: Vec::new(),
            stream_ends: HashMap::new(),
            bare_connections: Vec::new(),
            writes: Vec::new(),
            rollouts: Vec::new(),
            interruptions: Vec::new(),
            tunnel_losses: Vec::new(),
            readings: Vec::new(),
            alerts: Vec::new(),
            trials: Vec::new(),
            incidents: Vec::new(),
            diagnoses: Vec::new(),
            periods: vec![FaultPeriod {
                from: Seconds::NEG_INFINITY,
                until: Seconds::INFINITY,
                faults: ActiveFaults::default(),
            }],
            permissions: BTreeMap::new(),
        }
    }

    fn add(&mut self, at: Seconds, fact: MeshEvent) {
        match fact {
            MeshEvent::Start(_) => {}
            MeshEvent::Call(fact) if fact.began < self.layout.at => {}
            MeshEvent::Call(fact) => self.calls.push(TimedEvent { at, fact }),
            MeshEvent::Arrival(fact) if self.arrivals.contains_key(&fact.id) => {
                self.repeated_arrivals.push(TimedEvent { at, fact });
            }
            MeshEvent::Arrival(fact) => {
                self.arrivals.insert(fact.id, TimedEvent { at, fact });
            }
            MeshEvent::Connection(fact) => self.connections.push(TimedEvent { at, fact }),
            MeshEvent::StreamEnd(fact) => {
                self.stream_ends.insert(fact.id, at);
            }
            MeshEvent::BareConnection(fact) if fact.accepted < self.layout.at => {}
            MeshEvent::BareConnection(fact) => self.bare_connections.push(fact),
            MeshEvent::Rollout(fact) => self.rollouts.push(TimedEvent { at, fact }),
            MeshEvent::Interruption(fact) => self.interruptions.push(TimedEvent { at, fact }),
            MeshEvent::TunnelLoss(fact) => self.tunnel_losses.push(TimedEvent { at, fact }),
            MeshEvent::Write(fact) => self.writes.push(TimedEvent { at, fact }),
            MeshEvent::Reading(fact) => self.readings.push(TimedEvent { at, fact }),
            MeshEvent::Alerts(fact) => self.alerts.push(TimedEvent { at, fact }),
            MeshEvent::Trial(fact) => self.trials.push(TimedEvent { at, fact }),
            MeshEvent::Diagnosis(fact) => self.diagnoses.push(TimedEvent { at, fact }),
            MeshEvent::Incident(truth) => self.incidents.push(IncidentPeriod {
                from: at,
                until: Seconds::INFINITY,
                truth,
            }),
            MeshEvent::IncidentEnd(_) => {
                if let Some(last) = self.incidents.last_mut() {
                    last.until = at;
                }
            }
            MeshEvent::Faults(faults) => {
                if let Some(last) = self.periods.last_mut()
                    && last.faults != faults
                {
                    last.until = at;
                    self.periods.push(FaultPeriod {
                        from: at,
                        until: Seconds::INFINITY,
                        faults,
                    });
                }
            }
        }
    }

    fn permission_periods(&self, path: &CallPath) -> Vec<PermissionPeriod> {
        let mut periods = Vec::new();
        let mut current = Some(PermissionPeriod {
            allows: self.layout.allowed.contains(path),
            committed: None,
            confirmed: None,
            due: Seconds::NEG_INFINITY,
            until: Seconds::INFINITY,
        });

        for write in &self.writes {
            let Some(permission) = &write.permission else {
                continue;
            };
            if permission.path != *path || matches!(write.outcome, WriteOutcome::Rejected(_)) {
                continue;
            }

            if let Some(mut ended) = current.take_if(|period| period.allows != permission.allows) {
                ended.until = write.began;
                periods.push(ended);
            }
            if current.is_none() && write.outcome == WriteOutcome::Committed {
                current = Some(PermissionPeriod {
                    allows: permission.allows,
                    committed: Some(write.at),
                    confirmed: None,
                    due: self.due(path, write.at),
                    until: Seconds::INFINITY,
                });
            }
        }

        periods.extend(current);
        for denial in periods.iter_mut().filter(|period| !period.allows) {
            self.apply_rollout(path, denial);
        }
        periods
    }

    /// Makes a denial due earlier if its rollout has shown that the service's sidecar has it.
    fn apply_rollout(&self, path: &CallPath, denial: &mut PermissionPeriod) {
        let Some(rollout) = self.rollouts.iter().find(|rollout| {
            rollout.path == *path
                && denial
                    .committed
                    .is_some_and(|committed| committed <= rollout.began)
                && rollout.at <= denial.until
        }) else {
            return;
        };

        match &rollout.outcome {
            RolloutOutcome::Confirmed => {
                denial.confirmed = Some(rollout.at);
                denial.due = denial.due.min(rollout.at);
            }
            RolloutOutcome::Rejected(proxies) if proxies.contains(&path.service) => {
                denial.due = denial.due.min(rollout.at + REJECTION_SECONDS);
            }
            RolloutOutcome::Rejected(_) | RolloutOutcome::Warned(_) => {}
        }
    }

    /// Returns when a change must be enforced without a confirmation. The nemesis cannot know when
    /// the nodes of a stranded proxy are fit again, so the bound of recovery applies to that proxy.
    fn due(&self, path: &CallPath, committed: Seconds) -> Seconds {
        let mut due = committed + REACTION_SECONDS;
        for period in &self.periods {
            let stranded = &period.faults.stranded;
            if period.from < due
                && period.until > committed
                && (stranded.contains(&path.client) || stranded.contains(&path.service))
            {
                due = period.until + RECOVERY_SECONDS;
            }
        }
        due
    }

    /// Returns the permission that was certainly stored during all of this time.
    pub fn stored(&self, path: &CallPath, from: Seconds, to: Seconds) -> Option<&PermissionPeriod> {
        self.permissions.get(path)?.iter().find(|period| {
            period.committed.is_none_or(|committed| committed <= from) && to <= period.until
        })
    }

    /// Returns the permission that the proxies had to enforce during all of this time.
    pub fn binding(
        &self,
        path: &CallPath,
        from: Seconds,
        to: Seconds,
    ) -> Option<&PermissionPeriod> {
        self.stored(path, from, to)
            .filter(|period| period.due <= from)
    }

    /// Returns true if the faults met the condition during all of this time.
    pub fn throughout(
        &self,
        from: Seconds,
        to: Seconds,
        holds: impl Fn(&ActiveFaults) -> bool,
    ) -> bool {
        self.periods
            .iter()
            .filter(|period| period.from <= to && from < period.until)
            .all(|period| holds(&period.faults))
    }

    /// Returns true if something on this path was broken during this time, or just before it.
    pub fn is_disturbed(&self, path: &CallPath, from: Seconds, to: Seconds) -> bool {
        let is_broken = !self.throughout(from - FAILOVER_SECONDS, to, |faults| {
            !faults.disturbed.contains(path)
        });
        is_broken || self.is_interrupted(path, TrafficLoss::Calls, from, to)
    }

    /// Returns true if a fault may have ended this connection.
    pub fn explains_end(&self, held: &TimedEvent<HeldConnection>) -> bool {
        let loss = match held.stream {
            Some(_) => TrafficLoss::Streams,
            None => TrafficLoss::KeepAlive,
        };
        self.is_disturbed(&held.path, held.at, held.at)
            || self.is_interrupted(&held.path, loss, held.at, held.at)
    }

    /// Returns true if a sidecar of this path may have caused such a loss during this time, or just
    /// before it.
    fn is_interrupted(
        &self,
        path: &CallPath,
        loss: TrafficLoss,
        from: Seconds,
        to: Seconds,
    ) -> bool {
        self.interruptions.iter().any(|interruption| {
            interruption.loss >= loss
                && [&path.client, &path.service].contains(&&interruption.service)
                && interruption.began <= to
                && from - FAILOVER_SECONDS < interruption.at
        })
    }

    /// Lists the faults on the path of calls. A step has at most one.
    pub fn traffic_faults(&self) -> Vec<TrafficFaultPeriod<'_>> {
        let mut faults: Vec<TrafficFaultPeriod<'_>> = Vec::new();
        for step in self.periods.split(FaultPeriod::is_quiet) {
            let mut active = step
                .iter()
                .filter_map(|period| Some((period.faults.traffic_fault.as_deref()?, period)));
            let Some((name, first)) = active.next() else {
                continue;
            };
            let last = active.next_back().map_or(first, |(_, period)| period);

            if let Some(previous) = faults.last_mut() {
                previous.next_fault = first.from;
            }
            faults.push(TrafficFaultPeriod {
                name,
                from: first.from,
                until: last.until,
                repaired: step.last().unwrap_or(last).until,
                next_fault: Seconds::INFINITY,
                is_alone: step.iter().all(|period| period.faults.names.len() == 1),
            });
        }
        faults
    }

    /// Returns true if no fault was in force during this time.
    pub fn is_quiet(&self, from: Seconds, to: Seconds) -> bool {
        self.throughout(from, to, |faults| faults.names.is_empty())
    }
}
