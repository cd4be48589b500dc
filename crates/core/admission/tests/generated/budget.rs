//! No resource takes a generation far beyond its budget, whichever of its lists are long.

use crate::{
    allocator,
    mesh::{self, body, examples, filled, generate, kind, parts, with, write},
};
use ikada_envoy::{Budget, GenerateError, Memo, POLICIES, legacy_kinds};
use ikada_model::{
    Kind,
    kinds::{self, Shape},
};
use ikada_policy::{MatchOptions, match_policies};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Small, so that the test is quick.
const BUDGET: Budget = Budget {
    bytes: 3 << 20,
    steps: 200_000,
};
/// A grown list has this many elements, or as many as fit into the bytes below.
const ELEMENTS: usize = 300;
const GROWN_BYTES: usize = 30_000;

/// The pointers of the lists and maps in an example.
fn collections(example: &Value) -> Vec<String> {
    let grows = |value: &Value| {
        value.is_array()
            || value
                .as_object()
                .is_some_and(|map| map.keys().any(|key| key.contains("{n}")))
    };
    parts(example)
        .into_iter()
        .filter(|(_, value)| grows(value))
        .map(|(pointer, _)| pointer)
        .collect()
}

/// Repeats the elements of a list or map until it has about this many bytes.
fn grow(body: &mut Value, pointer: &str, bytes: usize) {
    let collection = body.pointer_mut(pointer).unwrap();
    let copies = (bytes / collection.to_string().len()).clamp(2, ELEMENTS);
    let each: Vec<Value> = (1..copies)
        .map(|i| filled(collection, &format!("{i}x{{n}}"), i))
        .collect();
    for copy in each {
        match (&mut *collection, copy) {
            (Value::Array(items), Value::Array(more)) => items.extend(more),
            (Value::Object(fields), Value::Object(more)) => fields.extend(more),
            other => panic!("{other:?}"),
        }
    }
}

/// An example with two of its lists grown. They may be the same list, or the second may be inside
/// of the first.
fn grown(example: &Value, first: &str, second: &str) -> Value {
    let mut body = example.clone();
    if second.starts_with(&format!("{first}/")) {
        grow(&mut body, second, GROWN_BYTES / 16);
    } else if first != second {
        grow(&mut body, second, GROWN_BYTES);
    }
    grow(&mut body, first, 2 * GROWN_BYTES);
    filled(&body, "0", 0)
}

#[test]
fn the_examples_have_every_list_of_every_policy_kind() {
    // The lists of confs are the same in `to`, `from` and `rules`, and all references have the same
    // maps.
    let pattern = |pointer: &str| {
        let steps: Vec<&str> = pointer
            .split('/')
            .map(|step| {
                if step.parse::<usize>().is_ok() {
                    "*"
                } else {
                    step
                }
            })
            .collect();
        ["/to/*/default/", "/from/*/default/", "/rules/*/default/"]
            .iter()
            .fold(steps.join("/"), |path, conf| {
                path.replacen(conf, "/conf/", 1)
            })
    };
    for of in POLICIES
        .iter()
        .map(|policy| policy.kind)
        .chain(legacy_kinds())
    {
        let own: Vec<Value> = examples()
            .into_iter()
            .filter(|example| kind(example) == of)
            .collect();
        assert!(!own.is_empty(), "examples.yaml has no {of}");
        let Shape::Spec(schema) = kinds::spec_of(of).shape else {
            continue;
        };
        let present: BTreeSet<String> = own
            .iter()
            .flat_map(collections)
            .map(|pointer| pattern(&pointer))
            .collect();
        let is_rejected =
            |path: &str| of.name() == "MeshGlobalRateLimit" && path.starts_with("/rules/*/matches");
        for path in schema().collections().iter().filter(|path| {
            !path.contains("/targetRef/") && !path.ends_with("/proxyTypes") && !is_rejected(path)
        }) {
            assert!(
                present.contains(&pattern(&format!("/spec{path}"))),
                "no {of} in examples.yaml has {path}"
            );
        }
    }
}

/// Chooses a sixth of the positions, and another sixth for the next seed.
fn is_sampled(position: usize) -> bool {
    (position as u64 + ikada_testkit::seed()).is_multiple_of(6)
}

#[test]
fn a_sample_of_the_lists_stays_near_the_budget() {
    stay_near_the_budget(|first, second| first == second && is_sampled(first));
}

#[test]
#[ignore = "long"]
fn the_other_lists_and_a_sample_of_the_pairs_stay_near_the_budget() {
    let stopped = stay_near_the_budget(|first, second| {
        if first == second {
            !is_sampled(first)
        } else {
            is_sampled(first + second)
        }
    });
    assert!(!stopped.is_empty(), "no example reached the budget");
}

#[test]
#[ignore = "soak"]
fn every_pair_of_lists_stays_near_the_budget() {
    let stopped = stay_near_the_budget(|_, _| true);
    for of in [
        Kind::MeshPassthrough,
        Kind::MeshHTTPRoute,
        Kind::MeshProxyPatch,
        Kind::MeshAccessLog,
        Kind::MeshFaultInjection,
        Kind::MeshRetry,
    ] {
        assert!(
            stopped.contains(&of),
            "no {of} was named as over budget; these were: {stopped:?}"
        );
    }
}

/// Grows the pairs of lists of each example that are chosen by their positions. Returns the kinds
/// that were named as over budget.
fn stay_near_the_budget(is_chosen: impl Fn(usize, usize) -> bool) -> BTreeSet<Kind> {
    let mut base = mesh::mesh(6);
    let routed = mesh::routed(&base);
    // Routes multiply what other kinds put on each of them.
    let matches: Vec<Value> = (0..20)
        .map(|i| json!({"path": {"type": "Exact", "value": format!("/{i}")}}))
        .collect();
    let to = json!([{
        "targetRef": {"kind": "MeshService", "name": "web"},
        "rules": [{"matches": matches, "default": {}}],
    }]);
    base = with(
        &base,
        &body(json!({"type": "MeshHTTPRoute", "name": "routes", "spec": {"to": to}})),
    );
    generate(&base, BUDGET, &Memo::default()).unwrap();
    ikada_envoy::json::pool();
    let mut failures = Vec::new();
    let mut stopped = BTreeSet::new();
    for example in examples() {
        let lists = collections(&example);
        let base = match kind(&example) {
            of if mesh::follows_routes(of) => routed.clone(),
            _ if example.pointer("/networking/listeners").is_some() => exclusive(&base),
            _ => base.clone(),
        };
        let pairs = (0..lists.len()).flat_map(|i| (i..lists.len()).map(move |j| (i, j)));
        for (first, second) in pairs
            .filter(|(i, j)| is_chosen(*i, *j))
            .map(|(i, j)| (&lists[i], &lists[j]))
        {
            let resource = grown(&example, first, second);
            let world = with(&base, &resource);
            let (result, usage) =
                allocator::measure(|| mesh::generation(&world, BUDGET, &Memo::default()));
            // Reading the resource takes memory in proportion to its size, and only once.
            let reading = 64 * resource.to_string().len();
            // A proxy that does not fit is measured and generated again.
            if usage.peak > 2 * BUDGET.bytes + reading
                || usage.total > 3 * 256 * BUDGET.steps + 4 * reading
            {
                failures.push(format!(
                    "{} {first} x {second}: {usage:?}, {reading} for reading",
                    kind(&example)
                ));
            }
            let named = match result.resources {
                Err(GenerateError::OverBudget { policies, .. }) => policies,
                _ => Vec::from_iter(result.omissions.into_iter().map(|one| one.resource)),
            };
            let own = format!("{} \"example\"", kind(&example));
            if named.iter().any(|name| name.starts_with(&own)) {
                stopped.insert(kind(&example));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    stopped
}

fn exclusive(world: &ikada_world::World) -> ikada_world::World {
    with(
        world,
        &json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}}),
    )
}

fn passthrough(name: &str, names: usize, ports: usize) -> Value {
    let names = (0..names).map(
        |i| json!({"type": "Domain", "value": format!("d{i}.example.com"), "protocol": "tls"}),
    );
    let ports = (0..ports)
        .map(|i| json!({"type": "IP", "value": "192.0.2.9", "port": 1000 + i, "protocol": "tcp"}));
    body(json!({
        "type": "MeshPassthrough",
        "name": name,
        "spec": {"default": {"appendMatch": names.chain(ports).collect::<Vec<_>>()}},
    }))
}

#[test]
fn a_policy_that_alone_exceeds_the_budget_is_rejected_at_write_and_at_sync() {
    let world = mesh::mesh(1);
    let doubling: Vec<Value> = (0..40)
        .map(|i| {
            json!({
                "op": "copy",
                "from": "/circuitBreakers",
                "path": format!("/circuitBreakers/x{i}"),
            })
        })
        .collect();
    let patch = json!({
        "default": {
            "appendModifications": [{"cluster": {"operation": "Patch", "jsonPatches": doubling}}],
        },
    });
    let matches: Vec<Value> = (0..1500)
        .map(|i| json!({"path": {"type": "Exact", "value": format!("/{i}")}}))
        .collect();
    let backends = vec![json!({"kind": "MeshService", "name": "web", "port": 80}); 1500];
    let to = json!([{
        "targetRef": {"kind": "MeshService", "name": "web"},
        "rules": [{"matches": matches, "default": {"backendRefs": backends}}],
    }]);
    for policy in [
        passthrough("example", 1000, 1000),
        body(json!({"type": "MeshProxyPatch", "spec": patch})),
        body(json!({
            "type": "MeshHTTPRoute",
            "spec": {"targetRef": {"kind": "Dataplane", "name": "elsewhere"}, "to": to},
        })),
    ] {
        let key = ikada_model::Key::new(kind(&policy), "default", "example");
        let synced = mesh::sync(&key, &Default::default(), &policy["spec"]);
        for why in [
            write(&world, &policy).map(drop).unwrap_err(),
            synced.unwrap_err(),
        ] {
            assert!(
                why.contains(
                    "generating the configuration of one proxy from this policy needs more than"
                ),
                "{why}"
            );
        }
    }
    write(&world, &passthrough("example", 300, 5)).unwrap();
}

#[test]
fn policies_that_add_up_are_named_and_the_cache_does_not_change_the_outcome() {
    let names = passthrough("names", 100, 0);
    let ports = passthrough("ports", 0, 100);
    let memo = Memo::default();
    let world = with(&mesh::mesh(1), &names);
    let before = generate(&world, BUDGET, &memo).unwrap();
    let both = with(&world, &ports);
    for _ in 0..2 {
        let why = generate(&both, BUDGET, &memo).unwrap_err().to_string();
        assert!(
            why.contains("more than 3 MiB")
                && why.contains("MeshPassthrough \"names\"")
                && why.contains("MeshPassthrough \"ports\""),
            "{why}"
        );
    }
    assert!(generate(&with(&both, &passthrough("ports", 0, 0)), BUDGET, &memo).unwrap() == before);

    // Each attempt leaves more of the outbounds in the cache. That must not let a later attempt
    // through.
    let large = mesh::mesh(40);
    let memo = Memo::default();
    let fits = |steps| {
        generate(
            &large,
            Budget {
                steps,
                ..Budget::PROXY
            },
            &Memo::default(),
        )
        .is_ok()
    };
    let steps = (10..26)
        .map(|bits| 1 << bits)
        .take_while(|steps| !fits(*steps))
        .last()
        .unwrap();
    for _ in 0..5 {
        assert!(matches!(
            generate(
                &large,
                Budget {
                    steps,
                    ..Budget::PROXY
                },
                &memo
            ),
            Err(GenerateError::OverBudget { .. })
        ));
    }
}

#[test]
fn a_stored_patch_that_nests_too_deeply_is_an_error_of_its_proxies() {
    let long = json!([{"op": "add", "path": "/a".repeat(20_000), "value": 1}]);
    let nesting = [
        json!({"op": "move", "from": "/circuitBreakers", "path": "/x/a"}),
        json!({"op": "move", "from": "/x", "path": "/circuitBreakers"}),
    ];
    for patches in [long, nesting.iter().cycle().take(1000).cloned().collect()] {
        let spec = json!({
            "default": {
                "appendModifications": [{
                    "cluster": {"operation": "Patch", "jsonPatches": patches},
                }],
            },
        });
        let world = with(
            &mesh::mesh(1),
            &body(json!({"type": "MeshProxyPatch", "spec": spec})),
        );
        let why = generate(&world, Budget::PROXY, &Memo::default())
            .unwrap_err()
            .to_string();
        assert!(
            why.contains("levels of nesting") && why.contains("MeshProxyPatch \"example\""),
            "{why}"
        );
    }
}

#[test]
fn inspection_does_not_write_out_rules_beyond_the_budget() {
    let matches: Vec<Value> = (0..1000)
        .map(|i| json!({"sni": {"type": "Exact", "value": format!("s{i}")}}))
        .collect();
    let backend = json!({
        "type": "File",
        "file": {"path": "/dev/null", "format": {"type": "Plain", "plain": "x".repeat(500_000)}},
    });
    let spec = json!({"rules": [{"matches": matches, "default": {"backends": [backend]}}]});
    let world = with(
        &mesh::mesh(1),
        &body(json!({"type": "MeshAccessLog", "spec": spec})),
    );
    let matched = match_policies(
        &world,
        world.find(Kind::Dataplane, "default", "proxy").unwrap(),
        &MatchOptions::default(),
    );
    let logs = matched.of(Kind::MeshAccessLog);
    assert!(logs.policies.len() == 1 && logs.inbound.values().all(|rules| rules.is_empty()));
    assert!(
        logs.warnings[0].contains("are not shown"),
        "{:?}",
        logs.warnings
    );
}
