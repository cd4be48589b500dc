//! Executes steps in process, in ticks of 100 ms.
//!
//! The sidecars' decisions are the code of `ikada-instance-health`. The applications, Envoy and the
//! nodes are a model. It knows no bandwidth and no backoff of TCP's retransmissions.

mod calls;
mod health;
mod mesh;
mod plain;

use super::{
    Second,
    bounds::HarmFindings,
    fault::FaultConditions,
    layout::{ChainLayout, InstanceSet},
    observations::StepComparison,
    scenario::{self, HarmStep, PlanRequest},
};
use crate::rng::Rng;
use anyhow::{Result, anyhow};
use calls::CallSimulator;
use mesh::MeshRouting;
use plain::PlainRouting;
use std::{num::NonZero, ops::Range, thread};

/// A time since the start of a step.
type Tick = usize;

const TICK_MILLIS: usize = 100;
const TICKS_PER_SECOND: Tick = 1000 / TICK_MILLIS;

/// A deliberate fault of the model, which the bounds must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelDefect {
    SuspicionRemovesForFiveMinutes,
    ErrorsAreRetriedFiveTimes,
    SilenceDeletesTheLastInstance,
    StoppedTcpPortAcceptsHandshakes,
    RequestsTimeOut,
}

/// What to simulate for each seed.
#[derive(Clone, Debug, Default)]
pub struct SimulationOptions {
    /// Listed steps run in the layout of a real run. Without any, the seed draws a layout too.
    pub request: PlanRequest,
    /// Whether the layout of listed steps has a standby.
    pub has_zones: bool,
    pub defect: Option<ModelDefect>,
}

/// One call of one caller to one service, with all its attempts.
#[derive(Clone, Copy, Default)]
struct CallHop {
    /// An instance, or [`CLIENT`].
    caller: usize,
    service: usize,
    is_get: bool,
    is_to_standby: bool,
    attempts: usize,
    tried: InstanceSet,
    /// That of the current attempt.
    instance: usize,
    /// The current attempt has reached the instance's machine.
    has_arrived: bool,
}

/// The caller that is no instance.
const CLIENT: usize = super::layout::MAX_INSTANCES;

/// How an attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttemptOutcome {
    Success,
    /// 500, or gRPC's `INTERNAL`.
    Error,
    /// 503, or gRPC's `UNAVAILABLE`.
    Unavailable,
    /// The application has closed the connection.
    Closed,
    /// Its port is closed.
    Refused,
    ConnectTimeout,
    /// The connection between the sidecars has broken.
    Reset,
    /// The client has given up.
    Abandoned,
}

/// What differs between the two sides.
trait CallRouting {
    fn begin_second(&mut self, _second: Second, _conditions: &FaultConditions) {}
    /// Returns `None` if the service has no endpoint.
    fn pick(&mut self, hop: &CallHop, now: Tick) -> Option<usize>;
    /// Returns when and how an attempt ends whose instance stays out of reach.
    fn unreachable(&mut self, _hop: &CallHop, _now: Tick) -> Option<(Tick, AttemptOutcome)> {
        None
    }
    fn arrive(&mut self, _hop: &CallHop) {}
    /// Takes the end of an attempt, and returns true if the call is retried.
    fn end_attempt(&mut self, hop: &CallHop, outcome: AttemptOutcome, now: Tick) -> bool;
}

impl SimulationOptions {
    /// Returns the steps of a seed.
    pub fn plan(&self, seed: u64) -> Result<Vec<HarmStep>> {
        let mut rng = Rng::new(seed);
        let layout = if self.request.steps.is_empty() {
            ChainLayout::for_simulation(&mut rng)
        } else {
            ChainLayout::for_real_run(&mut rng, self.has_zones)
        };
        scenario::plan(&mut rng, &layout, &self.request, 0)
    }

    /// Executes both sides of a step.
    pub fn execute(&self, step: &HarmStep) -> StepComparison {
        StepComparison {
            mesh: CallSimulator::new(step, MeshRouting::new(step, self.defect), self.defect).run(),
            plain: CallSimulator::new(step, PlainRouting::new(step), None).run(),
        }
    }

    /// Evaluates these seeds on all cores. The result does not depend on their number.
    pub fn evaluate(&self, seeds: Range<u64>) -> Result<HarmFindings> {
        let threads = thread::available_parallelism().map_or(1, NonZero::get) as u64;
        let size = seeds.end.saturating_sub(seeds.start).div_ceil(threads);

        thread::scope(|scope| {
            let mut workers = Vec::new();
            for index in 0..threads {
                let start = seeds.start.saturating_add(index * size);
                let part = start..seeds.end.min(start.saturating_add(size));
                workers.push(scope.spawn(|| self.evaluate_in_order(part)));
            }

            let mut findings = HarmFindings::default();
            for worker in workers {
                findings.merge(worker.join().map_err(|_| anyhow!("the model panicked"))??);
            }
            Ok(findings)
        })
    }

    fn evaluate_in_order(&self, seeds: Range<u64>) -> Result<HarmFindings> {
        let mut findings = HarmFindings::default();
        for seed in seeds {
            for step in self.plan(seed)? {
                let label = format!("seed {seed}");
                findings.merge(HarmFindings::of_step(&label, &step, &self.execute(&step)));
            }
        }
        Ok(findings)
    }
}
