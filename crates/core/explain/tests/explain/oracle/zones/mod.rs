//! The oracle for a global and two zones.
//!
//! A seed makes proxies, services, policies and a change (`layout`, `cases`). `planes` admits them
//! on three control planes, and runs the real sync between those. `proxies` generates each Envoy's
//! configuration from the `World` of its zone, while all answers come from the `World` of the
//! global. `judge` runs a case, and `why` and `diff` compare the answers with the traffic.
//! `conversion` takes the meshes of `old_meshes` through the steps of `convert`.
//!
//! `IKADA_ORACLE_SEEDS=7,500..2000 cargo test -p ikada-explain answers_of_a_global_hold_on --
//! --nocapture` runs these seeds, and `IKADA_ORACLE_GO_ON=1` lists every one that fails.

mod cases;
mod conversion;
mod diff;
mod judge;
mod layout;
mod old_meshes;
mod planes;
mod proxies;
mod regressions;
mod why;

use super::{REPETITIONS, judge::Difference, seeds};
use cases::Case;
use judge::Oracle;
use std::{collections::BTreeMap, env, time::Instant};

const FLAKY: &str = "differences that did not repeat";
/// From this number of seeds on, a run must have seen each of [`EXPECTED`].
const SEEDS_FOR_EVERYTHING: usize = 200;
const EXPECTED: [&str; 17] = [
    "verdict Allowed",
    "verdict Denied",
    "verdict Depends",
    "verdict Unknown",
    "verdict Unreachable",
    "calls that cross zones by a name",
    "calls that cross zones through an egress",
    "calls that cross zones to a multi-zone service",
    "calls that cross zones with a producer policy",
    "calls that cross zones with an identity",
    "failovers that arrive",
    "failovers that stop",
    "calls that become Denied",
    "calls that become Unreachable",
    "listed calls that were sent",
    "calls that a disabled zone changes",
    "changes while a zone is offline",
];

/// Leaves out calls and policies for as long as the same check fails.
fn shrink(oracle: &mut Oracle, mut case: Case, mut difference: Difference) -> (Case, Difference) {
    let calls = case.calls.len();
    for at in (0..calls + case.policies.len()).rev() {
        let mut smaller = case.clone();
        match at.checked_sub(calls) {
            Some(policy) => drop(smaller.policies.remove(policy)),
            None => drop(smaller.calls.remove(at)),
        }
        match oracle.examine(&smaller) {
            Err(found) if found.check == difference.check => {
                case = smaller;
                difference = found;
            }
            _ => {}
        }
    }
    (case, difference)
}

/// An oracle proves nothing if `why` and `diff` do not commit themselves, or if no call crosses.
fn check_variety(counts: &BTreeMap<String, u64>, seeds: usize) {
    let count = |name: &str| counts.get(name).copied().unwrap_or_default();
    let verdicts = counts
        .iter()
        .filter(|(name, _)| name.starts_with("verdict"));
    let calls: u64 = verdicts.map(|(_, count)| count).sum();
    assert!(
        count(FLAKY) <= 1 + seeds as u64 / 1000,
        "too many differences come and go"
    );
    if seeds >= 8 {
        assert!(
            count("verdict Unknown") * 4 < calls,
            "too many verdicts are unknown"
        );
        assert!(
            count("calls that cross zones") * 20 > calls,
            "too few calls cross zones"
        );
        assert!(
            count("complete diffs") > count("incomplete diffs"),
            "most diffs are incomplete"
        );
    }
    let lacking = Vec::from_iter(EXPECTED.into_iter().filter(|name| count(name) == 0));
    assert!(
        lacking.is_empty() || seeds < SEEDS_FOR_EVERYTHING,
        "no seed has {lacking:?}"
    );
}

fn run(seeds: &[u64]) {
    let mut oracle = Oracle::start();
    let started = Instant::now();
    let goes_on = env::var_os("IKADA_ORACLE_GO_ON").is_some();
    let mut failed = Vec::new();
    for (done, &seed) in (1..).zip(seeds) {
        let case = cases::case(seed, &oracle.ports);
        if let Err(first) = oracle.examine(&case) {
            let repeated = (0..REPETITIONS).find_map(|_| {
                oracle.envoys.empty().unwrap();
                oracle.examine(&case).err()
            });
            match repeated {
                Some(difference) if goes_on => {
                    eprintln!("seed {seed}: {}\n{case}", difference.text);
                    failed.push(seed);
                }
                Some(difference) => {
                    let (small, difference) = shrink(&mut oracle, case, difference);
                    let text = difference.text;
                    panic!("{text}\n\n{small}\nRepeat it with IKADA_ORACLE_SEEDS={seed}");
                }
                None => {
                    let text = first.text;
                    eprintln!("seed {seed} had a difference that does not repeat: {text}\n");
                    oracle.count(FLAKY);
                }
            }
        }
        if done % 50 == 0 {
            let took = started.elapsed();
            eprintln!("{done} seeds up to {seed} are done after {took:.0?}");
        }
    }
    let took = started.elapsed();
    eprintln!(
        "{} seeds took {took:.0?}: {:#?}",
        seeds.len(),
        oracle.counts
    );
    assert!(
        failed.is_empty(),
        "these seeds have differences: {failed:?}"
    );
    check_variety(&oracle.counts, seeds.len());
}

/// By default it runs a seed that has found a fault, and one with the installed mesh.
#[test]
fn answers_of_a_global_hold_on_real_envoys() {
    if env::var_os("IKADA_ORACLE_SEEDS").is_some() {
        run(&seeds(0));
    } else {
        run(&[300, 301]);
    }
}

/// The first seeds, and the others that have found a fault.
#[test]
#[ignore = "long"]
fn answers_of_a_global_hold_for_more_meshes() {
    run(&Vec::from_iter((0..8).chain([351, 442])));
}

#[test]
#[ignore = "soak"]
fn answers_of_a_global_hold_for_thousands_of_meshes() {
    run(&seeds(2000));
}
