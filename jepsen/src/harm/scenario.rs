//! Draws the steps of a run: the applications' traits, one fault or a pair, and the long calls.

use super::{
    Second,
    fault::{
        FAULT_NAMES, FaultConditions, FaultRequest, HarmFault, HarmFaultKind, HarmStepRequest,
    },
    known,
    layout::{ChainLayout, InstanceSet, SERVICES, STANDBY},
};
use crate::rng::Rng;
use anyhow::{Context, Result};
use http::StatusCode;
use std::{fmt, ops::Range};

/// Calls succeed for this long before the first fault.
pub const CALM_SECONDS: Second = 12;
/// A step ends this long after its last repair.
pub const AFTERMATH_SECONDS: Second = 60;
const RESTART_SECONDS: Second = 3;
/// A second fault may outlast the first by this, so that the first one's recovery is evaluated
/// while something else is broken.
const OUTLAST_SECONDS: Second = 42;
/// A listed step may be a known harm wherever it hits. It is used after this many draws.
const MAX_DRAWS: usize = 50;

/// How an application answers the sidecar's probes while it is healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeReply {
    NotFound,
    Error,
    Closes,
    Never,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverloadReaction {
    Queues,
    Sheds,
}

/// How an application behaves during one step.
#[derive(Clone, Copy, Debug)]
pub struct ApplicationTraits {
    pub probe_reply: ProbeReply,
    pub overload: OverloadReaction,
    /// It takes one call in this time.
    pub work_millis: usize,
    /// Its answer when its dependency fails.
    pub error_status: StatusCode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LongCallKind {
    /// The answer takes longer than Kuma's default request timeout.
    Slow,
    /// No byte flows for longer than a minute.
    Silent,
    Large,
}

impl LongCallKind {
    /// How long the application waits before it answers.
    pub fn delay_seconds(self) -> Second {
        match self {
            LongCallKind::Slow => 20,
            LongCallKind::Silent => 62,
            LongCallKind::Large => 0,
        }
    }
}

/// A healthy call of the client. It needs no capacity and no dependency.
#[derive(Clone, Copy, Debug)]
pub struct LongCall {
    pub kind: LongCallKind,
    pub service: usize,
    /// It names the service of the standby zone.
    pub is_to_standby: bool,
}

/// What the user has chosen about the steps.
#[derive(Clone, Debug, Default)]
pub struct PlanRequest {
    /// Without any, the seed chooses the faults.
    pub steps: Vec<HarmStepRequest>,
    /// Nothing of [`known`] is avoided.
    pub allows_known_harms: bool,
}

/// Everything that both sides go through in one step.
#[derive(Clone, Debug)]
pub struct HarmStep {
    pub layout: ChainLayout,
    pub faults: Vec<HarmFault>,
    /// Those of each instance.
    pub traits: Vec<ApplicationTraits>,
    /// They begin at [`HarmStep::LONG_CALLS_START`].
    pub long_calls: Vec<LongCall>,
    /// Those of each second.
    pub conditions: Vec<FaultConditions>,
    get_percent: u64,
    /// The source of choices that are made while the step runs.
    pub rng: Rng,
}

impl HarmStep {
    pub const LONG_CALLS_START: Second = CALM_SECONDS + 1;

    /// Draws a step. It fails only if the request names something that the layout lacks.
    fn draw(
        rng: &mut Rng,
        layout: &ChainLayout,
        request: Option<&HarmStepRequest>,
        allows_known_harms: bool,
    ) -> Result<HarmStep> {
        let mut faults = Vec::new();
        for _ in 0..MAX_DRAWS {
            faults = match request {
                Some(request) => place_faults(rng, layout, &request.0)?,
                None => {
                    let requests = draw_requests(rng, layout);
                    place_faults(rng, layout, &requests)?
                }
            };
            if allows_known_harms || known::find_harm(layout, &faults).is_none() {
                break;
            }
        }

        let last_repair = faults.iter().map(|fault| fault.seconds.end).max();
        let length = last_repair.unwrap_or(0).max(2 * CALM_SECONDS) + AFTERMATH_SECONDS;
        let mut conditions = vec![FaultConditions::HEALTHY; length];
        for fault in &faults {
            for second in fault.seconds.clone() {
                fault.apply(second, &mut conditions[second]);
            }
        }

        Ok(HarmStep {
            traits: draw_traits(rng, layout, &faults, allows_known_harms),
            long_calls: long_calls(layout, &faults),
            get_percent: [0, 50, 50, 100][rng.index(4)],
            rng: Rng::new(rng.next_u64()),
            layout: layout.clone(),
            faults,
            conditions,
        })
    }

    pub fn seconds(&self) -> Second {
        self.conditions.len()
    }

    /// Whether a call that began and ended in these seconds has waited for a repair. It would
    /// have failed if the fault had lasted longer, so it counts as failed on either side.
    pub fn awaits_repair(&self, began: Second, ended: Second) -> bool {
        let repairs = began + 2..=ended;
        !repairs.is_empty()
            && self
                .faults
                .iter()
                .any(|it| repairs.contains(&it.seconds.end))
    }

    /// Whether the client's call with this number is a GET, all the way down. Any other is a POST.
    pub fn is_get(&self, call: usize) -> bool {
        self.rng.fork(call as u64).chance(self.get_percent)
    }

    /// Describes the traits of each service's first instance.
    pub fn describe_traits(&self) -> String {
        let mut text = format!("{}% GET", self.get_percent);
        for (name, instances) in SERVICES.iter().zip(self.layout.local) {
            let traits = self.traits[instances.next_from(0)];
            text += &format!(
                "; {name} takes {:.1}/s, then {:?}, probes get {:?}, errors are {}",
                1000.0 / traits.work_millis as f64,
                traits.overload,
                traits.probe_reply,
                traits.error_status.as_u16()
            );
        }
        text
    }
}

/// It prints as `--faults` takes it.
impl fmt::Display for HarmStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.faults.is_empty() {
            return f.write_str("none");
        }
        let faults: Vec<String> = self.faults.iter().map(HarmFault::to_string).collect();
        f.write_str(&faults.join("+"))
    }
}

/// Plans steps until they fill `seconds`. It has at least one, and each of the listed ones.
pub fn plan(
    rng: &mut Rng,
    layout: &ChainLayout,
    request: &PlanRequest,
    seconds: Second,
) -> Result<Vec<HarmStep>> {
    let mut listed = request.steps.iter().cycle();
    let mut steps: Vec<HarmStep> = Vec::new();
    while steps.len() < request.steps.len().max(1)
        || steps.iter().map(HarmStep::seconds).sum::<Second>() < seconds
    {
        steps.push(HarmStep::draw(
            rng,
            layout,
            listed.next(),
            request.allows_known_harms,
        )?);
    }
    Ok(steps)
}

fn draw_requests(rng: &mut Rng, layout: &ChainLayout) -> Vec<FaultRequest> {
    let mut names = FAULT_NAMES.to_vec();
    names.retain(|name| name.target != Some(STANDBY) || !layout.standby.is_empty());
    rng.shuffle(&mut names);

    let count = if rng.chance(65) { 2 } else { 1 };
    names.into_iter().take(count).map(Into::into).collect()
}

fn place_faults(
    rng: &mut Rng,
    layout: &ChainLayout,
    requests: &[FaultRequest],
) -> Result<Vec<HarmFault>> {
    let mut faults: Vec<HarmFault> = Vec::new();
    for request in requests {
        let kind = request.name.kind;
        let target = match &request.target {
            Some(target) => Some(target.clone()),
            None => draw_target(rng, layout, kind).map(str::to_owned),
        };
        let instances = match &target {
            Some(target) => layout.find(target).with_context(|| {
                let names: Vec<&str> = layout.instances.iter().map(|it| it.name).collect();
                format!(
                    "there is no {target:?} among {} and {}; only --zones has a standby",
                    SERVICES.join(", "),
                    names.join(", ")
                )
            })?,
            None => InstanceSet::EMPTY,
        };

        let drawn = draw_seconds(rng, kind, faults.first());
        let start = request.start.unwrap_or(drawn.start);
        faults.push(HarmFault {
            kind,
            target,
            instances,
            seconds: start..start + request.length.unwrap_or(drawn.len()),
        });
    }
    Ok(faults)
}

fn draw_target(rng: &mut Rng, layout: &ChainLayout, kind: HarmFaultKind) -> Option<&'static str> {
    let whole_service_percent = match kind {
        HarmFaultKind::NodesDown => return None,
        HarmFaultKind::RollingRestart => 100,
        HarmFaultKind::Restart | HarmFaultKind::LostNodes => 0,
        _ => 35,
    };
    Some(if rng.chance(whole_service_percent) {
        SERVICES[rng.index(SERVICES.len())]
    } else {
        layout.instances[rng.index(layout.instances.len())].name
    })
}

/// A second fault begins just before the first or during it, and ends with it or outlasts it.
fn draw_seconds(rng: &mut Rng, kind: HarmFaultKind, first: Option<&HarmFault>) -> Range<Second> {
    let start = match first {
        None => CALM_SECONDS,
        Some(first) if kind != HarmFaultKind::Restart && rng.chance(50) => {
            first.seconds.start.saturating_sub(2)
        }
        Some(first) => first.seconds.start + rng.index(first.seconds.len()),
    };

    let end = match first {
        _ if kind == HarmFaultKind::Restart => start + RESTART_SECONDS,
        None => start + 25 + rng.index(46),
        Some(first) if first.seconds.end >= start + 25 && rng.chance(50) => first.seconds.end,
        Some(first) => first.seconds.end + OUTLAST_SECONDS,
    };
    start..end
}

fn draw_traits(
    rng: &mut Rng,
    layout: &ChainLayout,
    faults: &[HarmFault],
    allows_known_harms: bool,
) -> Vec<ApplicationTraits> {
    use ProbeReply::*;
    let by_service = [(); SERVICES.len()].map(|()| ApplicationTraits {
        probe_reply: [NotFound, NotFound, Error, Closes, Never][rng.index(5)],
        overload: [OverloadReaction::Queues, OverloadReaction::Sheds][rng.index(2)],
        // One instance alone would be busy for 33% to 77% of the time.
        work_millis: (330 + rng.index(441)) / layout.calls_per_second,
        error_status: [
            StatusCode::INTERNAL_SERVER_ERROR,
            StatusCode::SERVICE_UNAVAILABLE,
        ][rng.index(2)],
    });

    let traits = layout.instances.iter().map(|instance| {
        let mut traits = by_service[instance.service];
        let service = instance.service;
        if instance.is_standby {
            return traits;
        }

        if allows_known_harms {
            traits.work_millis *= layout.local[service].len();
        } else {
            traits.work_millis *= known::carrying_instances(layout, faults, service);
            traits.work_millis /= known::repetitions(layout, faults, &by_service, service);
        }
        traits
    });
    traits.collect()
}

/// Lists one call of each kind for each destination whose instances all stay healthy.
fn long_calls(layout: &ChainLayout, faults: &[HarmFault]) -> Vec<LongCall> {
    let mut broken = InstanceSet::EMPTY;
    for fault in faults {
        broken = broken.union(known::lost_instances(layout, fault));
    }

    let mut calls = Vec::new();
    for service in 0..SERVICES.len() {
        for (is_to_standby, instances) in [
            (false, layout.local[service]),
            (true, layout.standby_of(service)),
        ] {
            if instances.is_empty() || !instances.intersection(broken).is_empty() {
                continue;
            }
            let kinds = [
                LongCallKind::Slow,
                LongCallKind::Silent,
                LongCallKind::Large,
            ];
            calls.extend(kinds.map(|kind| LongCall {
                kind,
                service,
                is_to_standby,
            }));
        }
    }
    calls
}
