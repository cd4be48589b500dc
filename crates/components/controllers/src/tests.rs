//! How the controllers plan and write together.

use super::*;
use crate::{
    changes::{Dirty, Work},
    planner::MeshPlanner,
    writing::write,
};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_raft::{Options, RaftStore};
use ikada_world::{Command, Expect, Op, Put, Replicator, World};
use std::{collections::BTreeMap, sync::Arc};
use tokio_util::sync::CancellationToken;

/// Random changes of few things, so that they meet: whoever looks at the touched part alone
/// leaves nothing to do for one who looks at everything.
#[test]
fn a_part_is_as_good_as_the_whole() {
    assert!(parts_of_random_changes(false, "v3", 1500) > 150);
    parts_of_random_changes(true, "v2", 1000);
}

#[test]
#[ignore = "long"]
fn a_part_is_as_good_as_the_whole_in_thousands_of_changes() {
    assert!(parts_of_random_changes(false, "v2", 3000) > 300);
}

/// How many plans were of a part.
fn parts_of_random_changes(by_workload: bool, semantics: &str, steps: usize) -> usize {
    use serde_json::json;
    let options = ServiceOptions {
        by_workload,
        zone: "default".into(),
        grace: Duration::ZERO,
        cidr: "241.0.0.0/8".into(),
        external_cidr: "242.0.0.0/8".into(),
        multi_zone_cidr: "243.0.0.0/8".into(),
        legacy_cidr: Some("240.0.0.0/4".into()),
        service_vips: true,
        dns_domain: "mesh".into(),
    };
    let mut seed = 1u64;
    let mut below = |n: u64| {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % n
    };
    let mut planner = MeshPlanner::new(&options, &mut Vec::new());
    let mut world = testing::apply(
        &World::empty(),
        vec![testing::put(
            Kind::Mesh,
            "",
            "m",
            json!({"meshServices": {"mode": "Everywhere"}}),
        )],
    );
    let mut parts = 0;
    for step in 0..steps {
        let key = |kind, n: u64| Key::new(kind, "m", &format!("{n}"));
        let service = ["web", "db", "api", "not_a_label"][below(4) as usize];
        let few = ["a", "b", "c"][below(3) as usize];
        let team = ["x", "y"][below(2) as usize];
        let op = match below(33) {
            28..30 => {
                let backend = json!({"openTelemetry": {"backendRef": {"labels": {"team": team}}}});
                testing::put(
                    Kind::MeshTrace,
                    "m",
                    few,
                    json!({"default": {"backends": vec![backend; below(3) as usize]}}),
                )
            }
            30 => testing::labelled(
                testing::put(Kind::MeshOpenTelemetryBackend, "m", few, json!({})),
                &[("team", team)],
            ),
            31 => Op::Delete {
                key: Key::new(Kind::MeshOpenTelemetryBackend, "m", few),
                expect: Expect::Any,
            },
            32 => Op::Delete {
                key: Key::new(Kind::MeshTrace, "m", few),
                expect: Expect::Any,
            },
            0..9 => {
                let tags = if semantics == "v3" && team == "x" {
                    json!({})
                } else {
                    json!({"kuma.io/service": service})
                };
                let spec = json!({
                    "networking": {
                        "address": "127.0.0.1",
                        "inbound": [{
                            "port": 80 + below(2),
                            "tags": tags,
                            "state": (["Ready", "NotReady"][below(2) as usize]),
                        }],
                    },
                });
                let workload = ["", "api", "batch"][below(3) as usize];
                testing::labelled(
                    testing::put(Kind::Dataplane, "m", &below(9).to_string(), spec),
                    &[("kuma.io/workload", workload), ("kuma.io/env", "universal")],
                )
            }
            9..12 => Op::Delete {
                key: key(Kind::Dataplane, below(9)),
                expect: Expect::Any,
            },
            12..16 => testing::put(
                Kind::DataplaneInsight,
                "m",
                &below(9).to_string(),
                json!({"subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}]}),
            ),
            16 => {
                let selector = [
                    json!({"dataplaneTags": {"kuma.io/service": "db"}}),
                    json!({"dataplaneRef": {"name": "1"}}),
                ];
                let spec = json!({
                    "selector": selector[below(2) as usize],
                    "ports": [{"port": 9, "targetPort": 80, "appProtocol": "tcp"}],
                });
                testing::labelled(
                    testing::put(
                        Kind::MeshService,
                        "m",
                        ["web", "mine"][below(2) as usize],
                        spec,
                    ),
                    &[("team", team)],
                )
            }
            20..22 => testing::labelled(
                testing::put(
                    Kind::MeshExternalService,
                    "m",
                    few,
                    json!({"match": {"port": 80 + below(2)}}),
                ),
                &[("team", team)],
            ),
            22..24 => {
                let wanted = [
                    json!({"team": team}),
                    json!({"team": "x", "kuma.io/zone": "z"}),
                    json!({"kuma.io/zone": "default"}),
                ];
                let spec = json!({
                    "selector": {"meshService": {"matchLabels": wanted[below(3) as usize]}},
                    "ports": [{"port": 80}],
                });
                testing::put(Kind::MeshMultiZoneService, "m", few, spec)
            }
            24 => Op::Delete {
                key: Key::new(Kind::MeshExternalService, "m", few),
                expect: Expect::Any,
            },
            25 => Op::Delete {
                key: Key::new(Kind::MeshMultiZoneService, "m", few),
                expect: Expect::Any,
            },
            26 => Op::Delete {
                key: Key::new(Kind::Workload, "m", ["api", "batch"][below(2) as usize]),
                expect: Expect::Any,
            },
            27 => {
                let template = ["{{ .DisplayName }}.ext", "{{ label \"team\" }}.ext", "same"]
                    [below(3) as usize];
                let kind = ["meshExternalService", "meshMultiZoneService"][below(2) as usize];
                testing::put(
                    Kind::HostnameGenerator,
                    "",
                    few,
                    json!({"selector": {kind: {}}, "template": template}),
                )
            }
            17 => Op::Delete {
                key: Key::new(
                    Kind::MeshService,
                    "m",
                    ["web", "mine", "db"][below(3) as usize],
                ),
                expect: Expect::Any,
            },
            18 => testing::put(
                Kind::HostnameGenerator,
                "",
                "g",
                json!({
                    "selector": {"meshService": {}},
                    "template": (["{{ .DisplayName }}.x", "same"][below(2) as usize]),
                }),
            ),
            _ => testing::put(
                Kind::Mesh,
                "",
                "m",
                json!({
                    "meshServices": {
                        "mode": (["Everywhere", "Exclusive", "Disabled"][below(3) as usize]),
                    },
                }),
            ),
        };
        let op = match op.key().kind {
            Kind::Mesh => testing::labelled(op, &[("ikada.io/semantics", semantics)]),
            _ => op,
        };
        let mut ops = vec![op];
        let mut dirty = Dirty::default();
        // What the controller writes is a change as well.
        for _ in 0..5 {
            let (next, changes) = testing::changed(&world, ops);
            world = next;
            dirty.touched(&changes, &world);
            let part = if std::mem::take(&mut dirty.all) {
                planner.start_over(&world);
                dirty.meshes.clear();
                Some(Work::WHOLE)
            } else {
                dirty.meshes.remove("m")
            };
            let Some(part) = part else { break };
            let plan = planner.plan(&world, "m", &part, &options);
            parts += usize::from(!plan.whole);
            ops = plan.ops;
            if ops.is_empty() {
                break;
            }
        }
        // Somebody who remembers nothing.
        let mut judge = MeshPlanner::new(&options, &mut Vec::new());
        judge.start_over(&world);
        let left = judge.plan(&world, "m", &Work::WHOLE, &options).ops;
        assert!(left.is_empty(), "after step {step}: {left:#?}");
    }
    parts
}

#[tokio::test]
async fn more_than_fits_into_one_entry_is_written_in_several() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open(Options::new(dir.path().join("data")))
        .await
        .unwrap();
    let spec = Json::from_value(&serde_json::json!({"note": "x".repeat(100_000)}));
    let put = |n: usize| {
        Op::Put(Put::new(
            Key::new(Kind::MeshService, "m", &format!("s{n}")),
            Labels::new(),
            spec.clone(),
        ))
    };
    let mut notes = Vec::new();
    write(&*store, (0..40).map(put).collect(), &mut notes)
        .await
        .unwrap();
    assert_eq!(
        (store.world().list(Kind::MeshService).count(), notes.len()),
        (40, 0)
    );
    let huge = Json::from_value(&serde_json::json!({"note": "x".repeat(3_000_000)}));
    let one = Op::Put(Put::new(
        Key::new(Kind::MeshService, "m", "huge"),
        Labels::new(),
        huge,
    ));
    write(&*store, vec![put(40), one, put(41)], &mut notes)
        .await
        .unwrap();
    assert_eq!(
        store.world().list(Kind::MeshService).count(),
        42,
        "one that fits nowhere does not hold up the others"
    );
    assert!(
        notes.len() == 1
            && notes[0].starts_with("MeshService \"huge\" in mesh \"m\" is not updated: "),
        "{notes:?}"
    );
}

/// Settings that were accepted without effect must not end what worked beside them.
#[tokio::test]
async fn services_are_kept_with_a_range_that_cannot_be_used() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open(Options::new(dir.path().join("data")))
        .await
        .unwrap();
    let options = ServiceOptions {
        by_workload: false,
        zone: "default".into(),
        grace: Duration::ZERO,
        cidr: "242.0.0.0/8".into(),
        external_cidr: "fd00:fd02::/64".into(),
        multi_zone_cidr: "242.0.0.0/8".into(),
        legacy_cidr: Some("240.0.0.0".into()),
        service_vips: true,
        dns_domain: "mesh".into(),
    };
    let stop = CancellationToken::new();
    let controller = tokio::spawn(run_services(
        store.clone(),
        |_| true,
        options,
        Arc::default(),
        stop.clone(),
    ));
    let mesh = testing::put(
        Kind::Mesh,
        "",
        "m",
        serde_json::json!({"meshServices": {"mode": "Everywhere"}}),
    );
    let external = testing::put(
        Kind::MeshExternalService,
        "m",
        "e",
        serde_json::json!({"match": {"port": 80}}),
    );
    let ops = vec![mesh, external, testing::dataplane("d", "web", 80)];
    store
        .propose(Command {
            id: store.new_id(),
            ops,
        })
        .await
        .unwrap();
    let status = |kind, name, field: &str| {
        let world = store.world();
        Some(
            world
                .status_of(world.find(kind, "m", name)?)
                .get(field)?
                .clone(),
        )
    };
    let found = async {
        loop {
            if let (Some(web), Some(e)) = (
                status(Kind::MeshService, "web", "vips"),
                status(Kind::MeshExternalService, "e", "vip"),
            ) {
                break (web, e);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let found = tokio::time::timeout(Duration::from_secs(20), found)
        .await
        .expect("a MeshService and the status of the other one");
    assert_eq!(
        found,
        (
            serde_json::json!([{"ip": "242.14.157.226"}]),
            serde_json::json!({})
        )
    );
    stop.cancel();
    controller.await.unwrap();
}

#[test]
fn after_a_restore_every_kind_of_service_has_the_address_that_it_had() {
    let services = |name: &str| {
        let external = serde_json::json!({"match": {"port": 80}});
        let multi_zone = serde_json::json!({
            "selector": {"meshService": {"matchLabels": {"team": name}}},
            "ports": [{"port": 80}],
        });
        vec![
            testing::dataplane(name, name, 80),
            testing::put(Kind::MeshExternalService, "m", name, external),
            testing::put(Kind::MeshMultiZoneService, "m", name, multi_zone),
        ]
    };
    let mesh = serde_json::json!({"meshServices": {"mode": "Everywhere"}});
    let backup = testing::apply(
        &World::empty(),
        vec![testing::put(Kind::Mesh, "", "m", mesh)],
    );

    let addresses = |arrivals: [&str; 2]| {
        let options = ServiceOptions::default();
        let mut planner = MeshPlanner::new(&options, &mut Vec::new());
        let mut world = backup.clone();
        for name in arrivals {
            world = testing::apply(&world, services(name));
            let plan = planner.plan(&world, "m", &Work::WHOLE, &options);
            world = testing::apply(&world, plan.ops);
        }

        let mut all = BTreeMap::new();
        for (kind, _) in planner.allocators() {
            all.extend(vips::stored(&world, kind).map(|(key, it)| (it, key.to_string())));
        }
        let legacy = ikada_policy::legacy::addresses::Table::of(&world, "m").entries;
        all.extend(legacy.into_iter().map(|(key, entry)| (entry.address, key)));
        all
    };

    let before = addresses(["orders", "billing"]);
    assert_eq!(before.len(), 8, "{before:?}");
    assert_eq!(addresses(["billing", "orders"]), before);
}
