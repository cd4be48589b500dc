//! Runs the real relay between models of Envoy, of nodes and of a disk, and checks that no denial
//! is acknowledged before it is enforced and saved, or is undone afterwards. A seed repeats its
//! run exactly. See docs/contribute/testing.md.

mod disk;
mod envoy;
mod judge;
mod node;
mod policy;
mod proxy;
mod resources;
mod schedule;

use judge::Situation;
use std::{collections::BTreeMap, env, panic::catch_unwind};

/// From this many seeds on, a run must reach each [`Situation`].
const VARIED_SEEDS: u64 = 200;

fn simulate(default_count: u64) {
    let count = env::var("IKADA_SEEDS").map_or(default_count, |text| text.parse().unwrap());
    let first = ikada_testkit::seed();

    let mut reached: BTreeMap<Situation, u64> = BTreeMap::new();
    for seed in first..first + count {
        let situations = catch_unwind(|| schedule::run(seed, false)).unwrap_or_else(|failure| {
            let _ = catch_unwind(|| schedule::run(seed, true));
            let reason = failure.downcast_ref::<String>().map_or("a panic", |it| it);
            panic!(
                "seed {seed}: {reason}\nRepeat it with: IKADA_SEED={seed} IKADA_SEEDS=1 \
                 cargo test -p ikada-relay --test sim"
            );
        });
        for situation in situations {
            *reached.entry(situation).or_default() += 1;
        }
    }

    println!("{count} runs in total, of which these many reach: {reached:#?}");
    for situation in Situation::ALL {
        let is_reached = reached.contains_key(&situation);
        assert!(
            is_reached || count < VARIED_SEEDS,
            "no seed has {situation:?}"
        );
    }
}

#[test]
fn an_acknowledged_denial_holds() {
    simulate(VARIED_SEEDS);
}

#[test]
#[ignore = "soak"]
fn an_acknowledged_denial_holds_in_thousands_of_runs() {
    simulate(20_000);
}
