//! Who is woken has what a generation of everybody would give: for random worlds and random
//! changes, type by type, name by name, version by version.

use crate::{
    legacy::route_all,
    node::{Node, id},
    random::{MESHES, PROXIES, Random},
    zones::zone_proxies,
};
use ikada_model::tunnel;
use ikada_world::Op;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IteratorRandom};
use std::{collections::BTreeMap, env};

/// Seeds of `make test`, and of `make soak FULL=1`, which are enough for every kind of policy to
/// change a proxy.
const FEW_SEEDS: u64 = 2;
const MANY_SEEDS: u64 = 300;
/// Seeds of `make test` and the suite `long` together.
const CI_SEEDS: u64 = 6;
const STEPS: u64 = 100;

pub fn number(name: &str) -> Option<u64> {
    env::var(name)
        .ok()
        .map(|v| v.parse().unwrap_or_else(|e| panic!("{name}={v}: {e}")))
}

/// Wakes of one sort of change.
#[derive(Default)]
struct Precision {
    changes: u64,
    wakes: u64,
    in_vain: u64,
    /// Of proxies without a configuration: almost everything may be their cure.
    failing: u64,
    /// Proxies that there were, and those of them with a configuration.
    proxies: [u64; 2],
    /// Generations of nothing but endpoints.
    renewed: u64,
}

fn subject(ops: &[Op]) -> String {
    match ops {
        [Op::Put(p)] => p.key.kind.to_string(),
        [Op::Delete { key, .. }] => key.kind.to_string(),
        [Op::Status { key, .. }] => format!("{} status", key.kind),
        _ => "several".to_owned(),
    }
}

fn proxy(n: usize) -> ikada_model::ProxyId {
    id(MESHES[usize::from(n >= PROXIES - 2)], &format!("d{n}"))
}

fn policy_kinds() -> impl Iterator<Item = ikada_model::Kind> {
    ikada_envoy::POLICIES
        .iter()
        .map(|p| p.kind)
        .chain(ikada_envoy::legacy_kinds())
}

/// One world and its changes, up to `steps`.
fn run(seed: u64, steps: u64, is_automatic: bool, precision: &mut BTreeMap<String, Precision>) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut node = Node::new();
    let beginning = Random(&mut rng).beginning();
    node.apply(beginning);
    node.settings.auto_reachable_services = is_automatic;
    if is_automatic {
        node.apply(Random(&mut rng).permitted_beginning());
    }
    for n in 0..PROXIES {
        let mut metadata = Random(&mut rng).metadata();
        if n % 3 != 0 {
            let calls_by_address = ikada_first_use::listed::FEATURE.to_owned();
            metadata.features.insert(calls_by_address);
        }
        node.connect(proxy(n), metadata);
    }
    // Every other world has other zones.
    let has_zones = seed % 2 == 1;
    if has_zones {
        node.apply((0..25).map(|_| Random(&mut rng).zone_operation()).collect());
        for id in zone_proxies() {
            let mut metadata = Random(&mut rng).metadata();
            metadata.features.insert(tunnel::FEATURE.to_owned());
            node.connect(id, metadata);
        }
    }
    // Every third one has builtin gateways.
    let has_gateways = seed % 3 == 2;
    if has_gateways {
        node.apply(
            (0..25)
                .map(|_| Random(&mut rng).gateway_operation())
                .collect(),
        );
        node.settle();
    }
    // Two of five begin with a TrafficRoute, and get many legacy policies.
    let is_legacy = seed % 5 < 2;
    if is_legacy {
        node.apply(
            [route_all()]
                .into_iter()
                .chain((0..15).map(|_| Random(&mut rng).legacy_operation()))
                .collect(),
        );
        node.settle();
    }
    let operation = |mut random: Random<'_>| {
        if is_automatic && random.chance(60) {
            random.permitted_operation()
        } else if is_legacy && random.chance(30) {
            random.legacy_operation()
        } else if has_gateways && random.chance(40) {
            random.gateway_operation()
        } else if has_zones && random.chance(45) {
            random.zone_operation()
        } else {
            random.operation()
        }
    };
    for step in 1..=steps {
        let mut what = String::from("stream");
        let woken = match rng.random_range(0..100) {
            0..2 => {
                node.disconnect(&proxy(rng.random_range(0..PROXIES)));
                Vec::new()
            }
            2..6 => {
                let metadata = Random(&mut rng).metadata();
                node.connect(proxy(rng.random_range(0..PROXIES)), metadata);
                Vec::new()
            }
            6..8 => {
                what = "address".to_owned();
                let (name, ip) = Random(&mut rng).host();
                node.resolve(name, ip.as_deref())
            }
            22..30 if has_zones => {
                what = "ZoneIngress (tunnel)".to_owned();
                let op = Random(&mut rng).tunnel_tweak(&node.world);
                if env::var("IKADA_SHOW").is_ok() {
                    eprintln!("step {step}: {op:#?}");
                }
                node.apply(vec![op]);
                node.settle()
            }
            8..22 => {
                let ops = Random(&mut rng).tweak(&node.world);
                what = format!("{} (tweak)", subject(ops.get(..1).unwrap_or_default()));
                if env::var("IKADA_SHOW").is_ok() {
                    eprintln!("step {step}: {ops:#?}");
                }
                node.apply(ops);
                node.settle()
            }
            86.. => {
                let kind = policy_kinds().choose(&mut rng).unwrap();
                what = kind.to_string();
                let op = Random(&mut rng).wide_policy(kind);
                if env::var("IKADA_SHOW").is_ok() {
                    eprintln!("step {step}: {op:#?}");
                }
                node.apply(vec![op]);
                node.settle()
            }
            kind => {
                // Mostly one change at a time; sometimes an atomic batch, sometimes several entries
                // before they are looked at.
                let (batch, entries) = if kind < 36 {
                    (rng.random_range(1..4), rng.random_range(1..4))
                } else {
                    (1, 1)
                };
                let mut all = Vec::new();
                for _ in 0..entries {
                    let ops: Vec<Op> = (0..batch).map(|_| operation(Random(&mut rng))).collect();
                    all.extend(ops.clone());
                    node.apply(ops);
                }
                what = subject(&all);
                if env::var("IKADA_SHOW").is_ok() {
                    eprintln!("step {step}: {all:#?}");
                }
                node.settle()
            }
        };
        let p = precision.entry(what).or_default();
        p.renewed += std::mem::take(&mut node.renewed);
        p.changes += 1;
        p.wakes += woken.len() as u64;
        p.proxies[0] += node.proxies.len() as u64;
        p.proxies[1] += node
            .proxies
            .values()
            .filter(|(_, s)| matches!(s, Some(Ok(_))))
            .count() as u64;
        for (id, _) in woken.iter().filter(|(_, changed)| !changed) {
            let configured = node
                .proxies
                .get(id)
                .is_some_and(|(_, s)| matches!(s, Some(Ok(_))));
            *(if configured {
                &mut p.in_vain
            } else {
                &mut p.failing
            }) += 1;
        }
        if let Some(difference) = node.difference() {
            let test = if is_automatic {
                "automatic_services_equal"
            } else {
                "equals_full"
            };
            panic!(
                "a proxy that should have been woken was not, after step {step} of seed \
                 {seed}:\n{difference}\nagain, with all changes: IKADA_SHOW=1 IKADA_SEED={seed} \
                 IKADA_SEEDS=1 IKADA_STEPS={step} cargo test -p ikada-xds-planner {test}"
            );
        }
    }
}

#[test]
fn incremental_equals_full() {
    let first = number("IKADA_SEED").unwrap_or(0);
    compare(
        first..first + number("IKADA_SEEDS").unwrap_or(FEW_SEEDS),
        false,
    );
}

#[test]
#[ignore = "long"]
fn more_seeds_equal_a_full_generation() {
    let first = number("IKADA_SEED").unwrap_or(0);
    compare(first + FEW_SEEDS..first + CI_SEEDS, false);
    compare(first + FEW_SEEDS / 2..first + CI_SEEDS / 2, true);
}

#[test]
fn automatic_services_equal_a_full_generation() {
    let first = number("IKADA_SEED").unwrap_or(0);
    compare(
        first..first + number("IKADA_SEEDS").unwrap_or(FEW_SEEDS / 2),
        true,
    );
}

#[test]
#[ignore = "soak"]
fn many_seeds_with_automatic_services() {
    compare(many_seeds(), true);
}

#[test]
#[ignore = "soak"]
fn many_seeds_exercise_every_kind_of_policy() {
    compare(many_seeds(), false);
}

fn many_seeds() -> std::ops::Range<u64> {
    let first = number("IKADA_SEED").unwrap_or(0);
    first..first + number("IKADA_SEEDS").unwrap_or(MANY_SEEDS)
}

fn compare(seeds: std::ops::Range<u64>, is_automatic: bool) {
    let steps = number("IKADA_STEPS").unwrap_or(STEPS);
    let many = !is_automatic && seeds.end - seeds.start >= MANY_SEEDS;
    let mut precision = BTreeMap::new();
    for seed in seeds {
        run(seed, steps, is_automatic, &mut precision);
    }
    let row = |what: &str, c: [u64; 5]| {
        println!(
            "{what:<24} {:>8} {:>8} {:>8} {:>8} {:>10}",
            c[0], c[1], c[2], c[3], c[4]
        )
    };
    println!(
        "{:<24} {:>8} {:>8} {:>8} {:>8} {:>10}",
        "change", "changes", "wakes", "in vain", "failing", "endpoints"
    );
    for (what, p) in &precision {
        row(what, [p.changes, p.wakes, p.in_vain, p.failing, p.renewed]);
    }
    let sum = |f: fn(&Precision) -> u64| precision.values().map(f).sum::<u64>();
    row(
        "all",
        [
            sum(|p| p.changes),
            sum(|p| p.wakes),
            sum(|p| p.in_vain),
            sum(|p| p.failing),
            sum(|p| p.renewed),
        ],
    );
    // Else one way of two was not looked at.
    assert!(
        !many || sum(|p| p.renewed) > 0,
        "nobody's endpoints were made alone"
    );
    for kind in policy_kinds().filter(|_| many) {
        assert!(
            precision
                .get(kind.name())
                .is_some_and(|p| p.wakes > p.in_vain + p.failing),
            "no {kind} changed a proxy"
        );
    }
    println!(
        "{} of {} proxies were configured",
        sum(|p| p.proxies[1]),
        sum(|p| p.proxies[0])
    );
}
