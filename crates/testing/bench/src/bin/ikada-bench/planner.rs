//! `ikada-bench planner` measures what planning costs in a large mesh.

use ikada_envoy::{Reach, Read};
use ikada_model::{Json, Key, Kind, Labels, ProxyId, Timestamp};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use ikada_xds_planner::{Outcome, Planner};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc, time::Instant};

const MESH: &str = "default";
const SERVICES: usize = 1000;
const REACHED: usize = 20;

fn put(kind: Kind, mesh: &str, name: &str, labels: &[(&str, &str)], spec: &Value) -> Op {
    let labels: Labels = labels
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect();
    Op::Put(Put::new(
        Key::new(kind, mesh, name),
        labels,
        Json::from_value(spec),
    ))
}

fn dataplane(n: usize, address: &str) -> Op {
    let outbounds: Vec<_> = reached(n)
        .map(|s| json!({"port": 10_000 + s, "tags": {"kuma.io/service": format!("s{s}")}}))
        .collect();
    let inbound = json!({
        "port": 8080,
        "servicePort": 80,
        "tags": {"kuma.io/service": format!("s{}", n % SERVICES), "kuma.io/protocol": "http"},
    });
    let labels = [
        ("kuma.io/mesh", MESH),
        ("kuma.io/proxy-type", "sidecar"),
        ("kuma.io/zone", "default"),
        ("kuma.io/origin", "zone"),
    ];
    put(
        Kind::Dataplane,
        MESH,
        &format!("d{n}"),
        &labels,
        &json!({"networking": {"address": address, "inbound": [inbound], "outbound": outbounds}}),
    )
}

fn reached(n: usize) -> impl Iterator<Item = usize> {
    (0..REACHED).map(move |i| (n * 7 + i * 51) % SERVICES)
}

fn apply(world: &World, ops: Vec<Op>) -> Arc<World> {
    let index = world.index() + 1;
    let command = Command {
        id: u128::from(index).to_be_bytes(),
        ops,
    };
    Arc::new(
        world
            .apply(
                EntryMeta {
                    index,
                    time: Timestamp::from_millis(index),
                },
                &command,
            )
            .0,
    )
}

fn timeout(name: &str, top_level: &Value) -> Op {
    put(
        Kind::MeshTimeout,
        MESH,
        name,
        &[],
        &json!({"targetRef": top_level, "rules": [{"default": {"connectionTimeout": "7s"}}]}),
    )
}

fn table(proxies: usize) {
    let mut world = apply(
        &World::empty(),
        vec![put(Kind::Mesh, "", MESH, &[], &json!({}))],
    );
    for n in 0..proxies {
        world = apply(&world, vec![dataplane(n, "10.0.0.1")]);
    }
    let mut planner = Planner::new(world.clone());
    let start = Instant::now();
    for n in 0..proxies {
        let reads: BTreeSet<Read> = reached(n)
            .map(|s| Read::Service(format!("s{s}").into()))
            .collect();
        planner.generated(
            &ProxyId::dataplane(MESH, format!("d{n}")),
            &Outcome {
                reach: Reach {
                    reads: reads.into(),
                    unknown: false,
                },
                admin: false,
            },
        );
    }
    println!(
        "{proxies} proxies: {:.1?} to register each",
        start.elapsed() / proxies as u32
    );
    let changes = [
        ("an instance moves", dataplane(3, "10.0.0.2")),
        ("an instance comes", dataplane(proxies, "10.0.0.3")),
        (
            "a policy on one service",
            timeout("one", &json!({"kind": "MeshService", "name": "s3"})),
        ),
        (
            "a policy on the mesh",
            timeout("all", &json!({"kind": "Mesh"})),
        ),
        (
            "a policy on nobody",
            timeout("none", &json!({"kind": "MeshService", "name": "nobody"})),
        ),
        (
            "an insight",
            put(
                Kind::DataplaneInsight,
                MESH,
                "d3",
                &[],
                &json!({"subscriptions": []}),
            ),
        ),
    ];
    for (what, op) in changes {
        world = apply(&world, vec![op]);
        let start = Instant::now();
        let affected = planner.advance(world.clone());
        let took = start.elapsed();
        println!(
            "  {what:<28} {took:>10.1?} for {} affected",
            affected.iter().map(|(_, ids)| ids.len()).sum::<usize>()
        );
    }
}

pub fn run() {
    for proxies in [1000, 3000, 10_000] {
        table(proxies);
    }
}
