//! The budget for generating one proxy, or for deriving the resources of one mesh: bytes held,
//! steps taken, and the depth of documents.
//!
//! [`run`] gives the current thread a budget. Code that multiplies its input (a list by a list, a
//! conf by the routes that get it) charges the budget before it allocates. The charge that exceeds
//! the budget does not return: the stack unwinds to [`run`], which gives [`Exceeded`]. So no caller
//! can forget to check, and no half-built value reaches a cache. The panic hook is not involved. Do
//! not charge while a lock is held.
//!
//! Charges are estimates that depend on the input alone. A cache stores the [`Cost`] of each value
//! and charges it again on every hit, so a proxy fits or does not fit regardless of what was
//! generated before it. Outside of [`run`], charges have no effect.

#[cfg(panic = "abort")]
compile_error!("the generation budget needs panic = \"unwind\"");

use crate::deadline;
use ikada_model::{Kind, Tags};
use serde_json::Value;
use std::{
    any::Any,
    cell::RefCell,
    cmp::Reverse,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
};

/// Deepest nesting of a document that a policy builds. Envoy reads no deeper message.
pub const MAX_DEPTH: usize = 100;
/// Allocating this many bytes counts as one step.
const BYTES_PER_STEP: usize = 32;
/// Work that nobody waits for any more ends within this many steps.
const STEPS_BETWEEN_CHECKS: usize = 1 << 14;
/// More than the number of kinds.
const KINDS: usize = 64;

/// The [load](Cost::load) of work that takes a whole budget.
pub const WHOLE_LOAD: usize = 1 << 24;

/// The size of a budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes held at one time.
    pub bytes: usize,
    /// Steps in total. A step is about one comparison of two short strings.
    pub steps: usize,
}

impl Limits {
    /// The default for one proxy, with all its policies.
    pub const PROXY: Limits = Limits {
        bytes: 256 << 20,
        steps: 1 << 26,
    };
    /// For one policy on a minimal proxy, when the policy is written.
    pub const POLICY: Limits = Limits {
        bytes: 128 << 20,
        steps: 1 << 24,
    };
    /// For one controller in one mesh, before the allowance for the size of the mesh.
    pub const MESH: Limits = Limits {
        bytes: 128 << 20,
        steps: 1 << 26,
    };
}

/// The limit that was exceeded, with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// [`Limits::bytes`].
    Bytes(usize),
    /// [`Limits::steps`].
    Steps(usize),
    /// [`MAX_DEPTH`].
    Depth,
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Limit::Bytes(bytes) => write!(f, "more than {} MiB of memory", bytes >> 20),
            Limit::Steps(steps) => write!(f, "more than {steps} steps"),
            Limit::Depth => write!(f, "more than {MAX_DEPTH} levels of nesting"),
        }
    }
}

/// Why [`run`] gave up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exceeded {
    /// What ran out.
    pub limit: Limit,
    /// The policy kinds that spent a notable part of the budget, the most expensive first. Empty if
    /// the mesh itself is too large.
    pub kinds: Vec<Kind>,
}

/// What some work was charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    steps: usize,
    /// The most bytes that it held at one time.
    peak: usize,
    /// The bytes that it still held at its end.
    kept: usize,
    /// The index of the kind that took the most steps, and their number.
    largest: (usize, usize),
}

impl Cost {
    /// Returns the part of a budget that later work lacks, in steps or in bytes, whichever is more.
    pub fn load(self, limits: Limits) -> usize {
        let part = |used: usize, limit: usize| used.saturating_mul(WHOLE_LOAD) / limit.max(1);
        part(self.steps, limits.steps).max(part(self.kept, limits.bytes))
    }
}

struct Meter {
    limits: Limits,
    held: usize,
    peak: usize,
    steps: usize,
    kind: Option<Kind>,
    steps_by_kind: [usize; KINDS],
}

thread_local! {
    static METER: RefCell<Option<Meter>> = const { RefCell::new(None) };
}

impl Meter {
    fn charge(&mut self, cost: Cost, kind: Option<(usize, usize)>) -> Option<Exceeded> {
        if cost.steps >= STEPS_BETWEEN_CHECKS - self.steps % STEPS_BETWEEN_CHECKS {
            deadline::check();
        }

        let peak = self.held.saturating_add(cost.peak);
        self.peak = self.peak.max(peak);
        self.held = self.held.saturating_add(cost.kept);
        self.steps = self.steps.saturating_add(cost.steps);
        if let Some((kind, steps)) = kind.or_else(|| Some((self.kind? as usize, cost.steps)))
            && let Some(total) = self.steps_by_kind.get_mut(kind)
        {
            *total = total.saturating_add(steps);
        }
        if peak > self.limits.bytes {
            Some(self.exceeded(Limit::Bytes(self.limits.bytes)))
        } else {
            (self.steps > self.limits.steps).then(|| self.exceeded(Limit::Steps(self.limits.steps)))
        }
    }

    fn exceeded(&self, limit: Limit) -> Exceeded {
        let mut spent: Vec<(Kind, usize)> = Kind::all()
            .filter_map(|kind| Some((kind, *self.steps_by_kind.get(kind as usize)?)))
            .collect();
        spent.sort_by_key(|(_, steps)| Reverse(*steps));
        let notable = spent
            .first()
            .map_or(0, |(_, most)| most / 4)
            .max(self.steps / 32);
        Exceeded {
            limit,
            kinds: spent
                .into_iter()
                .take_while(|(_, steps)| *steps > notable)
                .map(|(kind, _)| kind)
                .collect(),
        }
    }
}

fn with_meter<R>(f: impl FnOnce(&mut Meter) -> R) -> Option<R> {
    METER.with_borrow_mut(|meter| meter.as_mut().map(f))
}

fn stop_if(exceeded: Option<Exceeded>) {
    if let Some(exceeded) = exceeded {
        stop(exceeded);
    }
}

/// Goes on to [`run`] after [`intercept`].
pub fn stop(exceeded: Exceeded) -> ! {
    resume_unwind(Box::new(exceeded))
}

fn exceeded_or_panic(cause: Box<dyn Any + Send>) -> Exceeded {
    match cause.downcast::<Exceeded>() {
        Ok(exceeded) => *exceeded,
        Err(panic) => resume_unwind(panic),
    }
}

/// Does `work` within the current budget.
///
/// # Errors
/// The work has exceeded the budget. The caller must then call [`stop`].
pub fn intercept<T>(work: impl FnOnce() -> T) -> Result<T, Exceeded> {
    catch_unwind(AssertUnwindSafe(work)).map_err(exceeded_or_panic)
}

/// Does `work` within a budget of its own.
///
/// # Errors
/// The work needs more. Everything that it had built is dropped.
pub fn run<T>(limits: Limits, work: impl FnOnce() -> T) -> Result<T, Exceeded> {
    deadline::check();
    let outer = METER.replace(Some(Meter {
        limits,
        held: 0,
        peak: 0,
        steps: 0,
        kind: None,
        steps_by_kind: [0; KINDS],
    }));
    let result = catch_unwind(AssertUnwindSafe(work));
    METER.set(outer);
    result.map_err(exceeded_or_panic)
}

/// Does lazy work that many proxies share, and that only the first of them sees. It gets a quarter
/// of the current limits and is not charged to the caller, unless it fails.
pub(crate) fn separately<T>(kind: Option<Kind>, work: impl FnOnce() -> T) -> T {
    let Some(Limits { bytes, steps }) = with_meter(|meter| meter.limits) else {
        return work();
    };
    run(
        Limits {
            bytes: bytes / 4,
            steps: steps / 4,
        },
        work,
    )
    .unwrap_or_else(|exceeded| {
        resume_unwind(Box::new(Exceeded {
            kinds: kind.into_iter().collect(),
            ..exceeded
        }))
    })
}

/// Does work that is about a whole mesh and not one proxy. Nothing is charged, so it may hold a
/// lock.
pub(crate) fn unmetered<T>(work: impl FnOnce() -> T) -> T {
    let outer = METER.replace(None);
    let result = work();
    METER.set(outer);
    result
}

/// Attributes what `work` is charged to the policies of a kind.
pub fn for_kind<T>(kind: Kind, work: impl FnOnce() -> T) -> T {
    let outer = with_meter(|meter| meter.kind.replace(kind)).flatten();
    let result = work();
    with_meter(|meter| meter.kind = outer);
    result
}

/// Does work whose allocations are freed when it ends. Whoever keeps the result charges for it.
pub fn temporary<T>(work: impl FnOnce() -> T) -> T {
    let held = with_meter(|meter| meter.held).unwrap_or(0);
    let result = work();
    with_meter(|meter| meter.held = held);
    result
}

/// Does `work` and tells what it was charged.
pub fn measure<T>(work: impl FnOnce() -> T) -> (T, Cost) {
    let measurement = Measurement::start();
    let result = work();
    let cost = measurement.as_ref().and_then(Measurement::finish);
    (result, cost.unwrap_or_default())
}

/// The meter's values before some work. This part of [`measure`] is not generic, so it is compiled
/// once.
struct Measurement {
    held: usize,
    peak: usize,
    steps: usize,
    steps_by_kind: [usize; KINDS],
}

impl Measurement {
    fn start() -> Option<Measurement> {
        with_meter(|meter| Measurement {
            held: meter.held,
            peak: std::mem::replace(&mut meter.peak, meter.held),
            steps: meter.steps,
            steps_by_kind: meter.steps_by_kind,
        })
    }

    fn finish(&self) -> Option<Cost> {
        with_meter(|meter| {
            let by_kind = meter
                .steps_by_kind
                .iter()
                .zip(self.steps_by_kind)
                .map(|(now, before)| now - before);
            let largest = by_kind
                .enumerate()
                .max_by_key(|(_, steps)| *steps)
                .unwrap_or_default();
            let cost = Cost {
                steps: meter.steps - self.steps,
                peak: meter.peak - self.held,
                kept: meter.held.saturating_sub(self.held),
                largest,
            };
            meter.peak = meter.peak.max(self.peak);
            cost
        })
    }
}

/// Charges what a cached value cost when it was built.
pub fn charge(cost: Cost) {
    stop_if(
        with_meter(|meter| meter.charge(cost, Some(cost.largest).filter(|(_, steps)| *steps > 0)))
            .flatten(),
    );
}

/// Stops the work if the budget has no room for this cost. Otherwise it charges nothing.
pub fn require(cost: Cost) {
    let is_too_much = with_meter(|meter| {
        meter.held.saturating_add(cost.peak) > meter.limits.bytes
            || meter.steps.saturating_add(cost.steps) > meter.limits.steps
    });
    if is_too_much == Some(true) {
        charge(cost);
    }
}

/// Charges work that allocates nothing.
pub fn steps(steps: usize) {
    charge(Cost {
        steps,
        ..Cost::default()
    });
}

/// Charges an allocation.
pub fn bytes(bytes: usize) {
    charge(Cost {
        steps: 1 + bytes / BYTES_PER_STEP,
        peak: bytes,
        kept: bytes,
        largest: (0, 0),
    });
}

/// Charges a copy of a JSON value.
pub fn copy(value: &Value) {
    bytes(weight(value));
}

/// Charges one pass over a JSON value.
pub fn read(value: &Value) {
    steps(1 + weight(value) / (4 * BYTES_PER_STEP));
}

/// Stops the work if `value` is nested too deeply when it is put below `above` levels.
pub fn depth(above: usize, value: &Value) {
    if MAX_DEPTH
        .checked_sub(above)
        .is_none_or(|levels| is_deeper(value, levels))
    {
        stop_if(with_meter(|meter| Exceeded {
            limit: Limit::Depth,
            kinds: meter.kind.into_iter().collect(),
        }));
    }
}

/// Whether a value has more levels of lists and objects than this.
pub fn is_deeper(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(items) => levels == 0 || items.iter().any(|item| is_deeper(item, levels - 1)),
        Value::Object(fields) => {
            levels == 0 || fields.values().any(|field| is_deeper(field, levels - 1))
        }
        _ => false,
    }
}

/// The approximate bytes of a JSON value in memory.
pub fn weight(value: &Value) -> usize {
    size_of::<Value>()
        + match value {
            Value::String(text) => text.len(),
            Value::Array(items) => items.iter().map(weight).sum(),
            // A tree node has room for eleven fields.
            Value::Object(fields) => {
                384 + fields
                    .iter()
                    .map(|(name, field)| 48 + name.len() + weight(field))
                    .sum::<usize>()
            }
            _ => 0,
        }
}

/// The approximate bytes of a copy of tags.
pub fn weight_of_tags(tags: &Tags) -> usize {
    tags.iter()
        .map(|(key, value)| 64 + key.len() + value.len())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const SMALL: Limits = Limits {
        bytes: 1000,
        steps: 1000,
    };

    #[test]
    fn the_charge_that_exceeds_the_budget_does_not_return() {
        let mut done = 0;
        let exceeded = run(SMALL, || {
            for _ in 0..10 {
                for_kind(Kind::MeshRetry, || bytes(300));
                done += 1;
            }
        });
        assert_eq!(
            (done, exceeded),
            (
                3,
                Err(Exceeded {
                    limit: Limit::Bytes(1000),
                    kinds: vec![Kind::MeshRetry]
                })
            )
        );
        // The thread has no budget afterwards.
        bytes(usize::MAX);
        assert!(Kind::all().count() <= KINDS);
    }

    #[test]
    fn temporary_bytes_are_released_and_steps_are_not() {
        assert_eq!(
            run(SMALL, || (0..10).for_each(|_| temporary(|| bytes(900)))),
            Ok(())
        );
        assert_eq!(
            run(SMALL, || (0..100).for_each(|_| temporary(|| bytes(900))))
                .unwrap_err()
                .limit,
            Limit::Steps(1000)
        );
    }

    #[test]
    fn a_cached_cost_counts_like_the_work() {
        let work = || {
            for_kind(Kind::MeshTrace, || temporary(|| bytes(600)));
            bytes(100);
        };
        let ((), cost) = run(SMALL, || measure(work)).unwrap();
        for before in [0, 300, 400, 401, 900] {
            let after = |then: &dyn Fn()| {
                run(SMALL, || {
                    bytes(before);
                    then();
                })
            };
            assert_eq!(after(&work), after(&|| charge(cost)), "{before}");
            assert_eq!(after(&work).is_ok(), before <= 400);
        }
    }

    #[test]
    fn the_kind_that_spent_the_budget_is_named_and_not_the_last_one() {
        let exceeded = run(SMALL, || {
            for_kind(Kind::MeshHTTPRoute, || steps(990));
            for_kind(Kind::MeshTimeout, || steps(20));
        });
        assert_eq!(exceeded.unwrap_err().kinds, [Kind::MeshHTTPRoute]);
    }

    #[test]
    fn depth_counts_the_place_and_the_value() {
        let nested = json!({"a": [{"b": 1}]});
        assert_eq!(run(SMALL, || depth(MAX_DEPTH - 3, &nested)), Ok(()));
        assert_eq!(
            run(SMALL, || depth(MAX_DEPTH - 2, &nested))
                .unwrap_err()
                .limit,
            Limit::Depth
        );
    }

    #[test]
    #[should_panic(expected = "a defect")]
    fn a_panic_is_not_taken_for_an_exceeded_budget() {
        let _ = run(SMALL, || panic!("a defect"));
    }
}
