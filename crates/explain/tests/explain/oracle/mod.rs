//! The oracle holds `why`, `diff` and `convert` against real Envoys.
//!
//! A seed makes a mesh, some requests and a change (`meshes`, `policies`). `control` admits the resources and generates the configurations, and
//! `envoys` loads them. `traffic` sends the requests and knows nothing of policies. `judge` compares what it has seen with the predictions.
//! `shrink` reduces a case that fails.

mod control;
mod envoys;
mod judge;
mod meshes;
mod policies;
mod shrink;
mod traffic;

use judge::Oracle;
use std::{env, ops::Range, time::Instant};

/// How often a seed that fails is run again on emptied Envoys. A starved Envoy can exceed a timeout, which no prediction covers.
const REPETITIONS: usize = 3;

/// `IKADA_ORACLE_SEEDS=500..2000` selects the seeds. Otherwise they begin at `IKADA_SEED`.
fn seeds(count: u64) -> Range<u64> {
    let Ok(text) = env::var("IKADA_ORACLE_SEEDS") else { return ikada_testkit::seed()..ikada_testkit::seed() + count };
    let range = text.split_once("..").and_then(|(first, end)| Some(first.parse().ok()?..end.parse().ok()?));
    range.expect("IKADA_ORACLE_SEEDS must have the form FIRST..END")
}

fn run(seeds: Range<u64>) {
    let (mut oracle, started, mut failed) = (Oracle::start(), Instant::now(), Vec::new());
    let goes_on = env::var_os("IKADA_ORACLE_GO_ON").is_some();
    for seed in seeds.clone() {
        let case = meshes::case(seed, &oracle.ports);
        if let Err(first) = oracle.examine(&case) {
            match (0..REPETITIONS).find_map(|_| oracle.examine_afresh(&case).err()) {
                Some(difference) if goes_on => {
                    eprintln!("seed {seed}: {}\n", difference.text);
                    failed.push(seed);
                }
                Some(difference) => {
                    let (small, difference) = shrink::shrink(&mut oracle, case, difference);
                    panic!("{}\n\n{small}\nRepeat it with IKADA_ORACLE_SEEDS={seed}..{}", difference.text, seed + 1);
                }
                None => {
                    eprintln!("seed {seed} had a difference that does not repeat: {}\n", first.text);
                    oracle.count("differences that did not repeat");
                }
            }
        }
        if (seed + 1) % 100 == 0 {
            eprintln!("seeds {}..{} are done after {:.0?}", seeds.start, seed + 1, started.elapsed());
        }
    }
    eprintln!("seeds {seeds:?} took {:.0?}: {:#?}", started.elapsed(), oracle.counts);
    assert!(failed.is_empty(), "these seeds have differences: {failed:?}");
    let count = |name: &str| oracle.counts.get(name).copied().unwrap_or_default();
    assert!(count("differences that did not repeat") <= 1 + (seeds.end - seeds.start) / 100, "too many differences come and go");
    let is_varied = count("calls that arrive") > 0 && count("calls that stop") > 0;
    assert!(is_varied || seeds.end - seeds.start < 10, "the meshes are one-sided");
}

#[test]
fn predictions_hold_on_real_envoys() {
    run(seeds(20));
}

#[test]
#[ignore = "soak"]
fn predictions_hold_for_thousands_of_meshes() {
    run(seeds(3000));
}
