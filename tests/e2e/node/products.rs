//! Random products of large accepted resources, on a node with little memory. The node stays up,
//! restarts, and serves the other meshes.

use ikada_harness::{Node, path_of, resources::mesh_with, wait_until};
use serde_json::{Value, json};
use std::{process::Command, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The most resident memory of the node.
const MAX_RESIDENT_KIB: u64 = 1 << 20;
/// The search for the destinations that exceed their share may fill the caches of generation. This
/// is their default limit.
const MAX_CACHED_KIB: u64 = 2 << 20;
/// Ends a node that runs away, before it harms the machine.
const ADDRESS_SPACE: &str = "--as=6442450944";
const SERVICE: &str = "kuma.io/service";

struct Dice(u64);

impl Dice {
    /// A number from half of `most` to `most`.
    fn about(&mut self, most: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        most - (self.0 >> 33) as usize % (most / 2 + 1)
    }
}

fn list(count: usize, item: impl Fn(usize) -> Value) -> Vec<Value> {
    (0..count).map(item).collect()
}

fn resource(kind: &str, name: &str, mut fields: Value) -> Value {
    fields["type"] = kind.into();
    fields["mesh"] = "big".into();
    fields["name"] = name.into();
    fields
}

fn dataplane(name: &str, mut networking: Value) -> Value {
    networking["address"] = "192.0.2.1".into();
    resource(
        "Dataplane",
        name,
        json!({"labels": {"team": "a"}, "networking": networking}),
    )
}

fn transparent() -> Value {
    json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001, "ipFamilyMode": "IPv4"})
}

const PRODUCTS: usize = 6;

/// Resources of a few megabytes, which would take gigabytes or hours if each part were combined
/// with each other.
fn product(number: usize, dice: &mut Dice) -> Vec<Value> {
    let any = json!([{"match": {SERVICE: "*"}}]);
    let note = "n".repeat(dice.about(900_000));
    let services = |count, note: &str| {
        dataplane(
            "wide",
            json!({
                "inbound": list(
                    count,
                    |n| json!({"port": 1 + n, "tags": {SERVICE: format!("s{n}"), "note": note}})
                ),
            }),
        )
    };
    let gateway = |count, tags: Value| {
        let listeners = list(count, |n| {
            json!({
                "port": 1000 + n,
                "protocol": "HTTP",
                "crossMesh": true,
                "tags": {"n": n.to_string()},
            })
        });
        resource(
            "MeshGateway",
            "edge",
            json!({
                "selectors": [{"match": {SERVICE: "edge"}}],
                "tags": tags,
                "conf": {"listeners": listeners},
            }),
        )
    };
    let edge = |note: &str| {
        dataplane(
            "edge",
            json!({"gateway": {"type": "BUILTIN", "tags": {SERVICE: "edge", "own": note}}}),
        )
    };
    let host_names = |n| {
        let parameters = json!([{"name": "service", "tagKey": SERVICE}, {"name": "note"}]);
        let conf = json!({
            "host": format!("{{{{.service}}}}.v{n}"),
            "port": "80",
            "parameters": parameters,
        });
        resource(
            "VirtualOutbound",
            &format!("v{n}"),
            json!({"selectors": any, "conf": conf}),
        )
    };
    match number {
        0 => vec![edge("n"), gateway(dice.about(5000), json!({"note": note}))],
        1 => vec![gateway(dice.about(5000), json!({})), edge(&note)],
        2 => [
            list(dice.about(200), host_names),
            vec![services(dice.about(60), &note[..note.len() / 40])],
        ]
        .concat(),
        3 => {
            let split = list(dice.about(2000), |n| {
                json!({
                    "weight": 1,
                    "destination": {
                        SERVICE: if n % 2 == 0 { format!("to{n}") } else {"*".to_owned()},
                        "v": n.to_string(),
                    },
                })
            });
            vec![
                services(dice.about(500), "n"),
                resource(
                    "TrafficRoute",
                    "r",
                    json!({"sources": any, "destinations": any, "conf": {"split": split}}),
                ),
            ]
        }
        4 => {
            let spec = json!({
                "selector": {"dataplaneLabels": {"matchLabels": {"team": "a"}}},
                "ports": [{"port": 80, "targetPort": 1}],
            });
            let inbound = list(100, |n| {
                json!({
                    "port": 1 + n,
                    "tags": {SERVICE: format!("s{n}{}", &note[..note.len() / 120])},
                })
            });
            let selecting = list(dice.about(200), |n| {
                resource("MeshService", &format!("m{n}"), json!({"spec": spec}))
            });
            [
                selecting,
                vec![dataplane("long", json!({"inbound": inbound}))],
            ]
            .concat()
        }
        _ => {
            let spec = json!({
                "selector": {"meshService": {"matchLabels": {"kuma.io/mesh": "big"}}},
                "ports": [{"port": 80}],
            });
            let selecting = list(dice.about(300), |n| {
                resource(
                    "MeshMultiZoneService",
                    &format!("z{n}"),
                    json!({"spec": spec}),
                )
            });
            [selecting, vec![services(dice.about(3000), "n")]].concat()
        }
    }
}

fn cap_memory(cp: &Node) {
    assert!(
        Command::new("prlimit")
            .args(["--pid", &cp.process.id().to_string(), ADDRESS_SPACE])
            .status()
            .unwrap()
            .success()
    );
}

fn assert_small(cp: &mut Node, products: &[usize], case: &str) {
    // A wide split of services with long names makes each of them exceed its share.
    let fills_caches = products.contains(&3) && products.contains(&4);
    let limit = if fills_caches {
        MAX_CACHED_KIB
    } else {
        MAX_RESIDENT_KIB
    };

    assert!(cp.process.is_running(), "{case}: {}", cp.process.output());
    let status = std::fs::read_to_string(format!("/proc/{}/status", cp.process.id())).unwrap();
    let peak: u64 = status
        .lines()
        .find_map(|line| {
            line.strip_prefix("VmHWM:")?
                .trim()
                .strip_suffix(" kB")?
                .parse()
                .ok()
        })
        .unwrap();
    assert!(peak < limit, "{case}: {peak} KiB");
}

/// Adds a service to a mesh, and waits until the mesh's client has an outbound to it.
async fn assert_served(cp: &Node, mesh: &str, service: &str, case: &str) {
    let mut server = dataplane(
        service,
        json!({"inbound": [{"port": 80, "tags": {SERVICE: service}}]}),
    );
    server["mesh"] = mesh.into();
    cp.api.apply(&server).await.unwrap();
    let path = format!("/meshes/{mesh}/_why?client=client&service={service}");
    let has_outbound = || async {
        cp.api
            .get(&path)
            .await
            .and_then(|answer| answer.json())
            .is_ok_and(|why| why["calls"][0]["verdict"] == "allowed")
    };
    assert!(
        wait_until(service, TIMEOUT, has_outbound).await.is_ok(),
        "{case}: {service} in {mesh}: {}",
        cp.process.output()
    );
}

async fn findings(cp: &Node) -> String {
    cp.api.get("/_check").await.unwrap().text
}

async fn survives(seed: u64, products: &[usize]) {
    let dir = tempfile::tempdir().unwrap();
    let mut dice = Dice(seed);
    let case = format!("seed {seed}, products {products:?}");
    let env = [
        ("KUMA_EXPERIMENTAL_AUTO_REACHABLE_SERVICES", "true"),
        ("TOKIO_WORKER_THREADS", "2"),
        ("MALLOC_ARENA_MAX", "4"),
    ];
    let mut cp = Node::start(dir.path(), &env, &[]).await.unwrap();
    cap_memory(&cp);
    let mtls = json!({
        "enabledBackend": "ca",
        "backends": [{"name": "ca", "type": "builtin", "mode": "PERMISSIVE"}],
    });
    cp.api
        .apply(&mesh_with(
            "big",
            json!({"mtls": mtls, "meshServices": {"mode": "Everywhere"}}),
        ))
        .await
        .unwrap();
    cp.api
        .apply(&json!({
            "type": "ZoneIngress",
            "name": "in",
            "networking": {"address": "192.0.2.9", "port": 10001},
        }))
        .await
        .unwrap();
    let mut client = dataplane(
        "client",
        json!({
            "inbound": [{"port": 80, "tags": {SERVICE: "client"}}],
            "transparentProxying": transparent(),
        }),
    );
    for mesh in ["big", "default"] {
        client["mesh"] = mesh.into();
        cp.api.apply(&client).await.unwrap();
    }
    let written: Vec<Value> = products
        .iter()
        .flat_map(|number| product(*number, &mut dice))
        .collect();
    for resource in &written {
        cp.api.apply(resource).await.unwrap();
    }
    assert_served(&cp, "default", "before-restart", &case).await;
    for path in ["_why?client=client&service=s1", "dataplanes/edge/_rules"] {
        // These may exceed their budget, but they end.
        cp.api.get(&format!("/meshes/big/{path}")).await.unwrap();
    }
    assert_small(&mut cp, products, &case);

    cp.process.kill();
    cp.relaunch().unwrap();
    cap_memory(&cp);
    cp.ready().await.unwrap();
    assert_served(&cp, "default", "after-restart", &case).await;
    if products.contains(&2) {
        let is_reported = || async {
            findings(&cp)
                .await
                .contains("the virtual IPs of legacy services are not updated")
        };
        wait_until("a finding", TIMEOUT, is_reported).await.unwrap();
        let metrics = reqwest::get(format!("http://127.0.0.1:{}/metrics", cp.ports.diagnostics))
            .await
            .unwrap()
            .text()
            .await
            .unwrap();
        let stopped = |mesh: &str| {
            metrics
                .lines()
                .find(|line| {
                    line.starts_with("ikada_derivations_stopped_total") && line.contains(mesh)
                })
                .unwrap()
        };
        assert!(
            stopped("mesh=\"default\"").ends_with(" 0") && !stopped("mesh=\"big\"").ends_with(" 0"),
            "{metrics}"
        );
    }
    for resource in written.iter().rev() {
        let answer = cp
            .api
            .request("DELETE", &path_of(resource).unwrap(), None)
            .await
            .unwrap();
        assert!(
            matches!(answer.status, 200 | 404),
            "{case}: {}",
            answer.text
        );
    }
    wait_until("no finding", TIMEOUT, || async {
        !findings(&cp).await.contains("are not updated")
    })
    .await
    .unwrap();
    assert_small(&mut cp, products, &case);
}

#[tokio::test]
#[ignore = "long"]
async fn a_node_survives_products_of_large_resources() {
    let seed = ikada_testkit::seed();
    survives(seed, &[(seed % 2) as usize, 2]).await;
}

#[tokio::test]
#[ignore = "soak"]
async fn a_node_survives_many_products_of_large_resources() {
    for (round, seed) in (ikada_testkit::seed()..).take(3 * PRODUCTS).enumerate() {
        let mut dice = Dice(seed);
        let others = (0..round / PRODUCTS).map(|_| dice.about(1000) % PRODUCTS);
        survives(
            seed,
            &[round % PRODUCTS]
                .into_iter()
                .chain(others)
                .collect::<Vec<_>>(),
        )
        .await;
    }
}
