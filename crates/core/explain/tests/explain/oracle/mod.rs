//! The oracle holds `why`, `diff` and `convert` against real Envoys.
//!
//! A seed makes a mesh, some requests and a change (`meshes`, `policies`). `control` admits the
//! resources and generates the configurations, and `envoys` loads them, in the mode `on-first-use`
//! through the real `ikada-dp` of `sidecar`. `traffic` sends the requests and knows nothing of
//! policies. `judge` compares what it has seen with the predictions. `shrink` reduces a case that
//! fails. `protection` has meshes and a rule of its own, about the findings of `check`. `zones`
//! has those with a global and two zones. With root, `machines` gives each sidecar a network
//! namespace and a firewall.
//!
//! `IKADA_ORACLE_SEEDS=7,500..2000 cargo test -p ikada-explain predictions_hold_on --
//! --nocapture` runs these seeds, and `IKADA_ORACLE_GO_ON=1` lists every one that fails.
//! Half of the seeds have the labels of the installed mesh, and the others none, as in Kuma.
//! `IKADA_ORACLE_MESH=installed` or `kuma` gives all seeds the same.

mod control;
mod envoys;
mod judge;
mod machines;
mod meshes;
mod policies;
mod protection;
mod retirement;
mod shrink;
mod sidecar;
mod traffic;
mod zones;

use ikada_harness::machines::in_own_network;
use judge::{CATALOGUE_USES, MARKED_USES, Oracle};
use meshes::Mode;
use std::{env, time::Instant};

/// How often a seed that fails is run again on emptied Envoys. A starved Envoy can exceed a
/// timeout, which no prediction covers.
const REPETITIONS: usize = 3;

/// `IKADA_ORACLE_SEEDS=7,500..2000` selects the seeds. Otherwise they begin at `IKADA_SEED`.
fn seeds(count: u64) -> Vec<u64> {
    seeds_after(0, count)
}

/// Like [`seeds`], for a long form that skips the seeds of its short form.
fn seeds_after(skipped: u64, count: u64) -> Vec<u64> {
    let Ok(text) = env::var("IKADA_ORACLE_SEEDS") else {
        let first = ikada_testkit::seed() + skipped;
        return Vec::from_iter(first..first + count);
    };
    let number = |text: &str| {
        text.parse::<u64>()
            .expect("IKADA_ORACLE_SEEDS must have the form SEED,FIRST..END")
    };
    let range = |part: &str| {
        part.split_once("..").map_or_else(
            || number(part)..number(part) + 1,
            |(first, end)| number(first)..number(end),
        )
    };
    text.split(',').flat_map(range).collect()
}

/// The modes alternate, unless `IKADA_ORACLE_MODE` names one.
fn mode(seed: u64) -> Mode {
    match env::var("IKADA_ORACLE_MODE").as_deref() {
        Ok("all") => Mode::All,
        Ok("on-first-use") => Mode::OnFirstUse,
        Ok(_) => panic!("IKADA_ORACLE_MODE must be all or on-first-use"),
        Err(_) => [Mode::All, Mode::OnFirstUse][usize::from(seed % 2 == 1)],
    }
}

fn run(seeds: &[u64]) {
    examine(&mut Oracle::start(), seeds, mode);
}

/// Repeats the current test in a network of its own, and runs the seeds there.
fn run_on_machines(seeds: &[u64]) {
    if !in_own_network().unwrap() {
        return;
    }

    let mut oracle = Oracle::start_on_machines();
    examine(&mut oracle, seeds, |_| Mode::Transparent);

    let uses = oracle
        .counts
        .get(CATALOGUE_USES)
        .copied()
        .unwrap_or_default();
    assert!(
        uses >= seeds.len() as u64 / 12,
        "services are not generated from the catalogue"
    );
}

fn examine(oracle: &mut Oracle, seeds: &[u64], mode: fn(u64) -> Mode) {
    let started = Instant::now();
    let mut failed = Vec::new();
    let goes_on = env::var_os("IKADA_ORACLE_GO_ON").is_some();
    for (done, &seed) in (1..).zip(seeds) {
        let case = meshes::case(seed, mode(seed), &oracle.ports);
        if let Err(first) = oracle.examine(&case) {
            match (0..REPETITIONS).find_map(|_| oracle.examine_afresh(&case).err()) {
                Some(difference) if goes_on => {
                    eprintln!("seed {seed}: {}\n", difference.text);
                    failed.push(seed);
                }
                Some(difference) => {
                    let (small, difference) = shrink::shrink(oracle, case, difference);
                    panic!(
                        "{}\n\n{small}\nRepeat it with IKADA_ORACLE_SEEDS={seed}",
                        difference.text
                    );
                }
                None => {
                    eprintln!(
                        "seed {seed} had a difference that does not repeat: {}\n",
                        first.text
                    );
                    oracle.count("differences that did not repeat");
                }
            }
        }
        if done % 100 == 0 {
            eprintln!(
                "{done} seeds up to {seed} are done after {:.0?}",
                started.elapsed()
            );
        }
    }

    eprintln!(
        "{} seeds took {:.0?}: {:#?}",
        seeds.len(),
        started.elapsed(),
        oracle.counts
    );
    assert!(
        failed.is_empty(),
        "these seeds have differences: {failed:?}"
    );
    let count = |name: &str| oracle.counts.get(name).copied().unwrap_or_default();
    assert!(
        count("differences that did not repeat") <= 1 + seeds.len() as u64 / 1000,
        "too many differences come and go"
    );
    let is_varied = count("calls that arrive") > 0 && count("calls that stop") > 0;
    assert!(is_varied || seeds.len() < 10, "the meshes are one-sided");
    let lazy = seeds
        .iter()
        .filter(|seed| mode(**seed) != Mode::All)
        .count() as u64;
    assert!(
        count(MARKED_USES) + count(CATALOGUE_USES) >= lazy / 4,
        "services are not loaded at their first use"
    );
}

#[test]
fn predictions_hold_on_real_envoys() {
    run(&seeds(3));
}

#[test]
#[ignore = "long"]
fn predictions_hold_for_more_meshes() {
    run(&seeds_after(3, 17));
}

#[test]
#[ignore = "needs root"]
fn predictions_hold_with_transparent_proxies() {
    run_on_machines(&seeds(12));
}

#[test]
#[ignore = "soak"]
fn predictions_hold_for_thousands_of_meshes() {
    run(&seeds(3000));
}
