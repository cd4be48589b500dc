//! What one cluster writes and another one shows.
//!
//! A source has one writer, whose `:step [source slot value]` sets a slot, or empties it with
//! `nil`, and is repeated until it is acknowledged. So the source goes through one known row of
//! states. A `:see [source viewer [[slot value] …]]` has to be one of these, not of the future, and
//! not older than what the same cluster showed before the read began. A `:see-last`, made while all
//! is healed, has to have every step that was acknowledged before it.

use super::Verdict;
use crate::{edn::Edn, history::Op};
use anyhow::{Context, Result};
use std::collections::{BTreeMap, BTreeSet};

/// Values by slot.
pub type State = BTreeMap<i64, i64>;

/// What was looked at.
#[derive(Debug, Default)]
pub struct Stats {
    /// Acknowledged steps.
    pub steps: usize,
    /// Answered reads.
    pub reads: usize,
    /// Most steps that a read lacked.
    pub behind: usize,
}

/// The states of a source, each with the place in the history from which on it can be seen.
struct Source {
    states: Vec<(u64, State)>,
    /// Steps, each after the place in the history of its acknowledgement.
    acknowledged: Vec<(u64, usize)>,
}

impl Default for Source {
    fn default() -> Self {
        Source {
            states: vec![(0, State::new())],
            acknowledged: Vec::new(),
        }
    }
}

fn step(value: &Edn) -> Option<(&str, i64, Option<i64>)> {
    let [source, slot, value] = value.items()? else {
        return None;
    };
    Some((source.as_name()?, slot.as_int()?, value.as_int()))
}

fn sight(value: &Edn) -> Option<(&str, &str, State)> {
    let [source, viewer, slots] = value.items()? else {
        return None;
    };
    let slot = |pair: &Edn| {
        Some((
            pair.items()?.first()?.as_int()?,
            pair.items()?.get(1)?.as_int()?,
        ))
    };
    Some((
        source.as_name()?,
        viewer.as_name()?,
        slots.items()?.iter().map(slot).collect::<Option<_>>()?,
    ))
}

/// Judges operations, which are in the order of their beginnings.
pub fn check(ops: &[Op]) -> Result<(Verdict, Stats)> {
    let mut stats = Stats::default();
    let mut sources: BTreeMap<&str, Source> = BTreeMap::new();
    for op in ops.iter().filter(|op| op.f() == "step") {
        let (name, slot, value) =
            step(&op.invoke.value).with_context(|| format!("{op} is no step"))?;
        let source = sources.entry(name).or_default();
        let mut state = source
            .states
            .last()
            .map(|(_, state)| state.clone())
            .unwrap_or_default();
        state.remove(&slot);
        state.extend(value.map(|value| (slot, value)));
        if let Some(at) = op.ok_index() {
            source.acknowledged.push((at, source.states.len()));
            stats.steps += 1;
        }
        source.states.push((op.invoke.index, state));
    }
    let mut findings = Vec::new();
    // By source and viewer: when a read ended, and the earliest step that explains it.
    let mut shown: BTreeMap<(&str, &str), Vec<(u64, usize)>> = BTreeMap::new();
    for op in ops.iter().filter(|op| matches!(op.f(), "see" | "see-last")) {
        let last = op.f() == "see-last";
        let (Some(value), Some(end)) = (op.ok_value(), op.ok_index()) else {
            findings.extend(last.then(|| format!("a last read was not answered: {op}")));
            continue;
        };
        let (name, viewer, state) =
            sight(value).with_context(|| format!("{op} is no read of slots"))?;
        let source = sources.entry(name).or_default();
        let before = shown.entry((name, viewer)).or_default();
        let reached = before
            .iter()
            .filter(|(ended, _)| *ended < op.invoke.index)
            .map(|(_, step)| *step)
            .max()
            .unwrap_or(0);
        let acknowledged = source
            .acknowledged
            .iter()
            .rfind(|(at, _)| *at < op.invoke.index)
            .map_or(0, |(_, step)| *step);
        let least = if last {
            reached.max(acknowledged)
        } else {
            reached
        };
        let begun = source.states.partition_point(|(from, _)| *from <= end);
        let fits = |step: &usize| source.states[*step].1 == state;
        stats.reads += 1;
        if let Some(step) = (least..begun).find(fits) {
            stats.behind = stats.behind.max(begun - 1 - step);
            before.push((end, step));
            continue;
        }
        findings.push(match (0..begun).rfind(fits) {
            None => format!("{viewer} shows a state that {name} never had: {op}"),
            Some(step) if step < reached => {
                format!("{viewer} went back from step {reached} of {name} to step {step}: {op}")
            }
            Some(step) => {
                format!("{viewer} stays at step {step} of {name}, which acknowledged {least}: {op}")
            }
        });
    }
    let verdict = match shown.iter().find(|(_, seen)| {
        seen.iter()
            .map(|(_, step)| step)
            .collect::<BTreeSet<_>>()
            .len()
            < 3
    }) {
        _ if shown.is_empty() => Verdict::Unknown("nothing was read".into()),
        Some(((source, viewer), _)) => Verdict::Unknown(format!(
            "{viewer} showed fewer than three states of {source}"
        )),
        None => Verdict::Valid,
    };
    Ok((verdict.and(Verdict::of(findings)), stats))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history;

    /// Three steps, then reads one after the other.
    fn judged(reads: &[(&str, &str)]) -> String {
        let steps = ["0 1", "1 2", "0 nil"].map(|step| ("step", format!("[\"global\" {step}]")));
        let reads = reads
            .iter()
            .map(|(f, slots)| (*f, format!("[\"global\" \"east\" [{slots}]]")));
        let lines = |(f, value)| {
            ["invoke", "ok"]
                .map(|kind| format!("{{:process 0 :type :{kind} :f :{f} :value {value}}}\n"))
        };
        let text: String = steps.into_iter().chain(reads).flat_map(lines).collect();
        check(&history::operations(&history::parse(&text).unwrap()).unwrap())
            .unwrap()
            .0
            .to_string()
    }

    #[test]
    fn a_zone_may_be_late_and_skip_states() {
        assert_eq!(
            judged(&[("see", ""), ("see", "[0 1]"), ("see-last", "[1 2]")]),
            "valid"
        );
    }

    #[test]
    fn mixed_older_and_lost_states_are_found() {
        assert!(judged(&[("see", "[0 2] [1 2]")]).contains("never had"));
        assert!(
            judged(&[("see", "[0 1] [1 2]"), ("see", "[0 1]")]).contains("went back from step 2")
        );
        assert!(judged(&[("see", "[0 1]"), ("see", "")]).contains("went back from step 1"));
        assert!(judged(&[("see-last", "[0 1] [1 2]")]).contains("stays at step 2"));
        assert!(judged(&[]).starts_with("unknown"));
        assert!(judged(&[("see-last", "[1 2]")]).contains("fewer than three states"));
        assert!(
            judged(&[("see", ""), ("see-last", "[0 1]"), ("see-last", "[1 2]")])
                .contains("stays at step 1")
        );
    }
}
