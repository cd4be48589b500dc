//! Whatever policy is accepted, Envoy accepts what is generated from it. The same holds for a
//! policy that earlier versions accepted.
//!
//! Each value of each example is replaced by odd ones or left out. `IKADA_SEED` chooses a sample of
//! these variations.

use crate::mesh::{self, body, examples, filled, generate, kind, parts, with, with_spec, write};
use ikada_envoy::{Budget, Memo, json::to_value, type_urls};
use ikada_model::{Kind, decode, envoy_rules::format};
use ikada_world::World;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use std::{
    collections::{BTreeSet, HashSet},
    process::Command,
};

/// The search for rejected resources stops after this many.
const REPORTED: usize = 8;

/// Clusters and listeners for Envoy to validate, each with the case that it comes from.
#[derive(Default)]
pub struct Batch {
    memo: Memo,
    seen: HashSet<u64>,
    resources: Vec<(String, &'static str, Value)>,
    cluster_names: BTreeSet<String>,
}

impl Batch {
    /// Adds those resources of the proxy that no earlier case had. Each gets a name and an address
    /// of its own.
    pub fn add(&mut self, case: &str, world: &World) {
        let all =
            generate(world, Budget::PROXY, &self.memo).unwrap_or_else(|e| panic!("{case}: {e}"));
        for resource in all
            .iter()
            .filter(|r| r.type_url != type_urls::SECRET && self.seen.insert(r.version))
        {
            let mut value = to_value(resource.type_url, &resource.bytes).unwrap();
            let n = self.resources.len();
            let mut type_url = resource.type_url;
            if type_url == type_urls::ENDPOINT {
                // Envoy validates endpoints only as part of a cluster.
                type_url = type_urls::CLUSTER;
                value = json!({ "loadAssignment": value });
            } else if type_url == type_urls::CLUSTER {
                self.cluster_names.insert(resource.name.to_string());
            } else if let Some(address) = value.pointer_mut("/address/socketAddress/address") {
                *address = format!("127.1.{}.{}", n / 256, n % 256).into();
            } else if let Some(path) = value.pointer_mut("/address/pipe/path") {
                *path = format!("{n}{}", path.as_str().unwrap().trim_start_matches("/tmp/")).into();
            }
            value["name"] = format!("{} {n}", resource.name).into();
            self.resources.push((case.to_owned(), type_url, value));
        }
    }

    /// The cases whose resources Envoy rejects, with its reasons.
    pub fn rejected(&self) -> Vec<String> {
        let mut out = Vec::new();
        self.resources
            .chunks(500)
            .for_each(|chunk| self.bisect(chunk, &mut out));
        out
    }

    fn bisect(&self, resources: &[(String, &'static str, Value)], out: &mut Vec<String>) {
        let Some(why) = (out.len() < REPORTED)
            .then(|| self.validate(resources))
            .flatten()
        else {
            return;
        };
        match resources {
            [(case, ..)] => out.push(format!("{case:.200}: {why:.600}")),
            _ => resources
                .chunks(resources.len().div_ceil(2))
                .for_each(|half| self.bisect(half, out)),
        }
    }

    fn validate(&self, resources: &[(String, &'static str, Value)]) -> Option<String> {
        let of = |type_url: &'static str| {
            resources
                .iter()
                .filter(move |(_, of, _)| *of == type_url)
                .map(|(.., value)| value.clone())
        };
        // Tracers and loggers look for the clusters of their collectors by name.
        let stubs = self
            .cluster_names
            .iter()
            .map(String::as_str)
            .chain(["ads"])
            .map(|name| json!({ "name": name }));
        let bootstrap = json!({
            "node": {"id": "default.proxy", "cluster": "web"},
            "layeredRuntime": {
                "layers": [{
                    "name": "kuma",
                    "staticLayer": {"re2.max_program_size.error_level": u32::MAX},
                }],
            },
            "dynamicResources": {
                "adsConfig": {
                    "apiType": "GRPC",
                    "transportApiVersion": "V3",
                    "grpcServices": [{"envoyGrpc": {"clusterName": "ads"}}],
                },
            },
            "staticResources": {
                "clusters": stubs.chain(of(type_urls::CLUSTER)).collect::<Value>(),
                "listeners": of(type_urls::LISTENER).collect::<Value>(),
            },
        });
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("envoy.json"), bootstrap.to_string()).unwrap();
        let run = Command::new(ikada_testkit::envoy())
            .args(["--mode", "validate", "-l", "critical", "-c", "envoy.json"])
            .current_dir(&dir)
            .output();
        let run = run.unwrap();
        let said = String::from_utf8_lossy(&run.stderr);
        let reason = said
            .rfind("Proto constraint")
            .map_or(&*said, |at| &said[at..]);
        (!run.status.success()).then(|| format!("{} {}", run.status, reason.trim()))
    }
}

/// Values that are wrong in some places, of the type that `like` has.
fn odd_values(like: &Value) -> Vec<Value> {
    let is_duration = like
        .as_str()
        .is_some_and(|text| ikada_model::go::parse_duration(text).is_ok());
    let numbers = || {
        [
            0,
            1,
            -1,
            2,
            99,
            100,
            101,
            199,
            600,
            65_535,
            65_536,
            5_000_011,
            i32::MAX,
        ]
        .map(Value::from)
        .to_vec()
    };
    let decimals = || {
        ["0", "0.0000001", "99.9999999", "1e30", "NaN", "Inf", "-0"]
            .map(Value::from)
            .to_vec()
    };
    match like {
        Value::Bool(flag) => vec![json!(!flag)],
        Value::Number(_) => [numbers(), decimals()].concat(),
        Value::String(text) if text.parse::<f64>().is_ok() => [numbers(), decimals()].concat(),
        Value::String(_) if is_duration => [
            "0s",
            "-1s",
            "1ns",
            "999us",
            "51ms",
            "10s",
            "8760h",
            "2562047h47m16.854775807s",
        ]
        .map(Value::from)
        .to_vec(),
        Value::String(text) => {
            let words = "| |*|host|Host|:path|%|a%20b|%NOPE%|%REQ%|%REQ(a)%|%KUMA_MESH%%|%COALESCE(8)%|a\n|a\0|\u{7f}|ü|a,b|a b|\"|\\|\\1|/\\9|/a?b#c|/a\n|\
                (|*.png|(?!a)|a{2000}|\\p{Letter}|[::1]|::1|:80|a.b:0|a.b:99999|a.b:80|127.0.0.1|0.0.0.0/0|::ffff:1.2.3.4|A.B.|http://127.0.0.1:9|\
                http://:9|http://a.b:99999/c|http://[::1]:9|https://a.b|0 kbps|99999999999999999 Gbps|http2|grpc|Present|Exact|RegularExpression";
            let long = [
                format!("/{}", "a".repeat(20_000)),
                "%".repeat(9001),
                ",".repeat(2000),
                format!("{text}\t"),
            ];
            words
                .split('|')
                .map(str::to_owned)
                .chain(long)
                .map(Value::from)
                .collect()
        }
        Value::Array(items) => vec![json!([]), items.iter().chain(items).cloned().collect()],
        _ => Vec::new(),
    }
}

/// An example with one part replaced or left out, and what was done.
fn variations(example: &Value) -> Vec<(String, Value)> {
    let mut all = Vec::new();
    // Whether a file can be opened depends on the proxy's machine.
    for (pointer, value) in parts(example)
        .into_iter()
        .filter(|(pointer, _)| !pointer.ends_with("/file/path"))
    {
        for odd in odd_values(value) {
            let mut changed = example.clone();
            let case = format!("{} {pointer} = {odd}", kind(example));
            *changed.pointer_mut(&pointer).unwrap() = odd;
            all.push((case, changed));
        }
        let mut changed = example.clone();
        let (parent, field) = pointer.rsplit_once('/').unwrap();
        if changed
            .pointer_mut(parent)
            .and_then(Value::as_object_mut)
            .and_then(|fields| fields.remove(field))
            .is_some()
        {
            all.push((format!("{} without {pointer}", kind(example)), changed));
        }
    }
    all
}

fn policies() -> impl Iterator<Item = Value> {
    examples()
        .into_iter()
        .filter(|example| kind(example).descriptor().policy.is_some())
        .map(|example| filled(&example, "0", 0))
}

#[test]
#[ignore = "long"]
fn envoy_accepts_a_sample_of_the_variations() {
    check_variations(0.1);
}

#[test]
#[ignore = "soak"]
fn envoy_accepts_all_variations() {
    check_variations(1.0);
}

fn check_variations(share: f64) {
    let seed = ikada_testkit::seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let base = mesh::mesh(1);
    let mut batch = Batch::default();
    let mut tried = 0;
    for example in policies() {
        let base = if mesh::follows_routes(kind(&example)) {
            mesh::routed(&base)
        } else {
            base.clone()
        };
        write(&base, &example).unwrap_or_else(|why| panic!("{example}: {why}"));
        let sample = variations(&example)
            .into_iter()
            .filter(|_| rng.random_bool(share));
        // The values of a patch are Envoy's own configuration; `patches.rs` has cases of those.
        let sample = sample
            .filter(|_| !matches!(kind(&example), Kind::MeshProxyPatch | Kind::ProxyTemplate));
        for (case, policy) in [(format!("the example {example}"), example.clone())]
            .into_iter()
            .chain(sample)
        {
            // Earlier versions stored all that passes Kuma's rules, which includes all that is
            // accepted now.
            if let Ok(decoded) = decode::decode(kind(&policy), &policy) {
                batch.add(&case, &with_spec(&base, kind(&policy), decoded.spec));
                tried += 1;
            }
        }
    }
    assert!(tried > 150, "only {tried} variations were valid");
    let rejected = batch.rejected();
    assert!(rejected.is_empty(), "seed {seed}:\n{}", rejected.join("\n"));
}

#[test]
fn envoy_accepts_what_policies_add_up_to() {
    let base = mesh::mesh(1);
    let mut batch = Batch::default();
    let named = |(i, mut policy): (usize, Value)| {
        policy["name"] = format!("p{i}").into();
        policy
    };
    let all: Vec<Value> = policies().enumerate().map(named).collect();
    batch.add(
        "all examples",
        &all.iter()
            .fold(base.clone(), |world, policy| with(&world, policy)),
    );
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..8 {
        let some: Vec<&Value> = all.iter().filter(|_| rng.random_bool(0.4)).collect();
        let names: Vec<&Value> = some.iter().map(|policy| &policy["name"]).collect();
        batch.add(
            &format!("the examples {}", json!(names)),
            &some
                .into_iter()
                .fold(base.clone(), |world, policy| with(&world, policy)),
        );
    }
    let retry = |name: &str, back_off: Value| {
        body(json!({
            "type": "MeshRetry",
            "name": name,
            "spec": {
                "to": [{
                    "targetRef": {"kind": "Mesh"},
                    "default": {"http": {"backOff": back_off}},
                }],
            },
        }))
    };
    let world = with(&base, &retry("mesh", json!({"maxInterval": "250ms"})));
    batch.add(
        "a base interval above another policy's maximum",
        &with(&world, &retry("app", json!({"baseInterval": "1s"}))),
    );
    let backends =
        vec![json!({"kind": "MeshService", "name": "web", "port": 80, "weight": i32::MAX}); 3];
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": backends},
    });
    let route = body(json!({
        "type": "MeshHTTPRoute",
        "spec": {
            "to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "rules": [rule]}],
        },
    }));
    assert!(write(&base, &route).is_err());
    batch.add("stored weights that overflow", &with(&base, &route));
    assert_eq!(batch.rejected(), Vec::<String>::new());
}

#[test]
fn envoy_knows_every_command_that_is_left_unescaped() {
    let forms = |name: &str| {
        [
            "%@%",
            "%@(a)%",
            "%@(a):5%",
            "%@:5%",
            "%@(a:b)%",
            "%@(ROUTE:a)%",
            "%@(8)%",
        ]
        .map(|form| form.replace('@', name))
    };
    // The expressions of CEL are not parsed before Envoy gets them.
    let plain: String = format::commands()
        .filter(|name| !name.ends_with("CEL"))
        .flat_map(forms)
        .collect::<Vec<_>>()
        .join(" ");
    let backend = json!({
        "type": "File",
        "file": {"path": "/dev/null", "format": {"type": "Plain", "plain": plain}},
    });
    let policy = body(
        json!({"type": "MeshAccessLog", "spec": {"rules": [{"default": {"backends": [backend]}}]}}),
    );
    let mut batch = Batch::default();
    batch.add("all commands", &with(&mesh::mesh(1), &policy));
    assert_eq!(batch.rejected(), Vec::<String>::new());
}
