//! `diff` generates only the parts that a change may touch. Its answer equals that from whole
//! generation, and so do its conclusions when one client and one service stand for each class.

use crate::{
    equivalence::number,
    node::{Node, put},
    random::{MESHES, PROXIES, Random},
};
use ikada_api_types::explain::{EnvoyChange, Impact};
use ikada_explain::{Explainer, Scope};
use ikada_model::Kind;
use ikada_world::World;
use rand::{SeedableRng, rngs::StdRng};
use serde_json::json;
use std::{collections::BTreeSet, time::Duration};

const ALL: Scope<'_> = Scope {
    includes: &|_| true,
    shows_content: &|_| true,
};

/// A proxy on first use has these whether or not one of its outbounds needs them.
fn is_spare(change: &EnvoyChange) -> bool {
    change.kind == "Secret" || change.name.contains("meshaccesslog")
}

/// A line for each change of each proxy.
fn changes(impact: &Impact, describe: fn(&EnvoyChange) -> String) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for proxy in &impact.proxies {
        let all = proxy.changes.iter().map(|at| &impact.changes[*at]);
        for change in all.filter(|change| !is_spare(change)) {
            lines.insert(format!("{} {}", proxy.id.name, describe(change)));
        }
    }
    lines
}

/// All that does not depend on which proxy or service is the example.
fn conclusions(impact: &Impact) -> BTreeSet<String> {
    let mut lines = changes(impact, |_| "changes".to_owned());
    lines.insert(format!(
        "{} {:?}",
        impact.checked, impact.permissions_outcome
    ));

    for proxy in &impact.proxies {
        let drains = proxy.drains.iter().map(|drain| &drain.reason);
        lines.extend(
            drains
                .chain(&proxy.error)
                .map(|text| format!("{}: {text}", proxy.id.name)),
        );
    }
    for call in &impact.permissions {
        lines.insert(format!(
            "{:?}",
            (&call.client, &call.service, call.before, call.after)
        ));
    }
    for call in impact.unreachable.iter().flat_map(|found| &found.calls) {
        lines.insert(format!(
            "{:?}",
            (&call.client, &call.destination, &call.request)
        ));
    }
    lines
}

/// A class does not know that a member's own resources fail alike in both worlds. It lists that
/// proxy as changed, although the proxy keeps the configuration that it has.
fn with_stuck_proxies(mut summary: Impact, whole: &Impact) -> Impact {
    let is_stuck = |name: &str| {
        let start = format!("The configuration of {name} cannot be generated");
        whole.incomplete.iter().any(|it| it.starts_with(&start))
            && whole.proxies.iter().all(|it| it.id.name != name)
    };
    summary.proxies.retain(|proxy| !is_stuck(&proxy.id.name));
    if (0..PROXIES).any(|n| is_stuck(&format!("d{n}"))) {
        summary.permissions_outcome = whole.permissions_outcome;
    }
    summary
}

/// The proxies that change, each asked about alone, so that none stands for another.
fn changed_one_by_one(whole: &Explainer, before: &World, after: &World) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for proxy in after.list(Kind::Dataplane) {
        let scope = Scope {
            includes: &|key| *key == proxy.key,
            shows_content: &|_| false,
        };
        names.extend(changed_dataplanes(&whole.impact(before, after, &scope)));
    }
    names
}

fn changed_dataplanes(impact: &Impact) -> BTreeSet<String> {
    let ids = impact.proxies.iter().map(|proxy| &proxy.id);
    let dataplanes = ids.filter(|id| id.kind == "Dataplane");
    dataplanes.map(ToString::to_string).collect()
}

fn assert_same(actual: &BTreeSet<String>, expected: &BTreeSet<String>, when: &str) {
    assert!(
        actual == expected,
        "{when}\nmissing: {:#?}\nextra: {:#?}",
        expected - actual,
        actual - expected
    );
}

fn random_mesh(random: &mut Random<'_>, has_zones: bool) -> Node {
    let mut node = Node::new();
    let beginning = random.beginning().into_iter();
    node.apply(beginning.map(|operation| random.suit(operation)).collect());
    node.apply(
        (0..45)
            .map(|_| random.catalogue_operation(has_zones))
            .collect(),
    );

    // Some have connected, and have a DNS table.
    let features = [
        ikada_first_use::FEATURE,
        "feature-embedded-dns",
        "feature-unified-resource-naming",
    ];
    let insight = json!({"metadata": {"features": features, "dataplane.dns.port": "15053"}});
    for n in 0..PROXIES / 3 {
        node.apply(vec![put(
            Kind::DataplaneInsight,
            MESHES[0],
            &format!("d{n}"),
            insight.clone(),
        )]);
    }
    node
}

/// Returns the number of answers for which classes have saved the generation of a proxy.
fn run(seed: u64) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut random = Random(&mut rng);
    let has_zones = seed % 2 == 1;
    let mut node = random_mesh(&mut random, has_zones);

    // These two share one cache through all steps.
    let in_parts = Explainer {
        time_limit: Duration::from_secs(600),
        ..Explainer::default()
    };
    let by_class = Explainer {
        max_listed_pairs: 0,
        ..in_parts.clone()
    };

    let mut saved = 0;
    for step in 0..8 {
        let before = node.world.clone();
        let count = if random.chance(25) { 2 } else { 1 };
        let operations: Vec<_> = (0..count)
            .map(|_| random.catalogue_operation(has_zones))
            .collect();
        let when = format!("IKADA_SEED={seed}, step {step}: {operations:?}");
        node.apply(operations);

        let oracle = Explainer {
            generates_whole: true,
            cache: Default::default(),
            ..in_parts.clone()
        };
        let [whole, exact, summary] =
            [&oracle, &in_parts, &by_class].map(|it| it.impact(&before, &node.world, &ALL));

        let alone = changed_one_by_one(&oracle, &before, &node.world);
        assert_same(&changed_dataplanes(&whole), &alone, &when);

        let in_full = |change: &EnvoyChange| format!("{change:?}");
        assert_same(&changes(&exact, in_full), &changes(&whole, in_full), &when);
        assert_same(&conclusions(&exact), &conclusions(&whole), &when);
        assert_same(
            &conclusions(&with_stuck_proxies(summary.clone(), &whole)),
            &conclusions(&whole),
            &format!("by class, {when}"),
        );
        saved += usize::from(summary.evaluated < whole.evaluated);
    }
    saved
}

#[test]
fn a_diff_of_parts_equals_that_of_whole_proxies() {
    assert!((0..4).map(run).sum::<usize>() > 0);
}

#[test]
#[ignore = "soak"]
fn many_seeds_of_diffs() {
    let first = number("IKADA_SEED").unwrap_or(0);
    for seed in first..first + number("IKADA_SEEDS").unwrap_or(1000) {
        run(seed);
    }
}
