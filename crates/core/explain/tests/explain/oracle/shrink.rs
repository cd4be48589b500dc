//! Reduces a case that fails, by leaving out requests, policies and the items of their lists for as
//! long as the same check fails.

use super::{
    judge::{Difference, Oracle},
    meshes::Case,
};
use serde_json::Value;

const MAX_RUNS: usize = 200;

/// Each form of a value that lacks one item of one of its lists.
fn shortened(value: &Value) -> Vec<Value> {
    let mut all = Vec::new();
    for (field, inner) in value.as_object().into_iter().flatten() {
        for shorter in shortened(inner) {
            all.push(value.clone());
            all.last_mut().unwrap()[field] = shorter;
        }
    }
    if let Some(items) = value.as_array() {
        let without = (0..items.len())
            .filter(|_| items.len() > 1)
            .map(|at| [&items[..at], &items[at + 1..]].concat());
        all.extend(without.chain(with_shorter_item(items)).map(Value::Array));
    }
    all
}

fn with_shorter_item(items: &[Value]) -> Vec<Vec<Value>> {
    let at = |at: usize| {
        shortened(&items[at])
            .into_iter()
            .map(move |shorter| [&items[..at], &[shorter], &items[at + 1..]].concat())
    };
    (0..items.len()).flat_map(at).collect()
}

/// The smaller cases, with the largest steps first.
fn smaller(case: &Case) -> Vec<Case> {
    let single = case
        .probes
        .iter()
        .filter(|_| case.probes.len() > 1)
        .map(|probe| Case {
            probes: vec![probe.clone()],
            ..case.clone()
        });
    let has_change =
        case.conversion.is_some() || !case.written.is_empty() || !case.deleted.is_empty();
    let unchanged = has_change.then(|| Case {
        written: Vec::new(),
        deleted: Vec::new(),
        conversion: None,
        ..case.clone()
    });
    let fewer = (0..case.policies.len())
        .map(|at| [&case.policies[..at], &case.policies[at + 1..]].concat());
    let policies = fewer
        .chain(with_shorter_item(&case.policies))
        .map(|policies| Case {
            policies,
            ..case.clone()
        });
    let written = with_shorter_item(&case.written)
        .into_iter()
        .map(|written| Case {
            written,
            ..case.clone()
        });
    single
        .chain(unchanged)
        .chain(policies)
        .chain(written)
        .collect()
}

pub fn shrink(
    oracle: &mut Oracle,
    mut case: Case,
    mut difference: Difference,
) -> (Case, Difference) {
    let mut position = 0;
    let mut has_shrunk = false;
    for _ in 0..MAX_RUNS {
        let Some(candidate) = smaller(&case).into_iter().nth(position) else {
            if !std::mem::take(&mut has_shrunk) {
                break;
            }
            position = 0;
            continue;
        };
        match oracle.examine(&candidate) {
            Err(found) if found.check == difference.check => {
                position = if candidate.probes.len() < case.probes.len() {
                    0
                } else {
                    position
                };
                case = candidate;
                difference = found;
                has_shrunk = true;
            }
            _ => position += 1,
        }
    }
    (case, difference)
}
