//! Meshes that are large, multiply their resources, or claim each other's names.

use crate::{
    ServiceOptions,
    changes::{Dirty, Work},
    planner::MeshPlanner,
    stages,
    testing::{changed, labelled, put},
};
use ikada_model::{Key, Kind, labels::TAG_SERVICE};
use ikada_policy::{
    budget::Limits,
    derived,
    legacy::addresses::{self, Table},
};
use ikada_world::{Expect, Op, World};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// A leader that plans what each change affects, as the loop does.
struct Leader {
    world: World,
    planner: MeshPlanner,
}

impl Leader {
    fn new(budget: Limits, meshes: &[&str]) -> Leader {
        let mut planner = MeshPlanner::new(&ServiceOptions::default(), &mut Vec::new());
        planner.budget = budget;

        let mut leader = Leader {
            world: World::empty(),
            planner,
        };
        leader.write(meshes.iter().map(|name| mesh(name)).collect());
        leader
    }

    /// Applies a user's write and all that follows from it. Returns what the controllers wrote.
    fn write(&mut self, mut ops: Vec<Op>) -> Vec<Op> {
        let mut written = Vec::new();
        for _ in 0..8 {
            let (world, changes) = changed(&self.world, std::mem::take(&mut ops));
            let mut dirty = Dirty::default();
            dirty.touched(&changes, &world);
            if dirty.all {
                self.planner.start_over(&world);
                dirty.meshes = world
                    .list(Kind::Mesh)
                    .map(|mesh| (mesh.key.name.clone(), Work::WHOLE))
                    .collect();
            }
            for (mesh, part) in dirty.meshes {
                let plan = self
                    .planner
                    .plan(&world, &mesh, &part, &ServiceOptions::default());
                ops.extend(plan.ops.into_iter().chain(stages::report(
                    &world,
                    "services",
                    &mesh,
                    &plan.problems,
                )));
            }
            self.world = world;
            if ops.is_empty() {
                return written;
            }
            written.extend(ops.clone());
        }
        panic!("the controllers do not come to rest: {ops:?}");
    }

    fn problems(&self, mesh: &str) -> Vec<String> {
        derived::problems(&self.world)
            .filter(|(of, _)| *of == mesh)
            .map(|(_, problem)| format!("{} {}", problem.message, problem.fix))
            .collect()
    }

    /// The meshes that a host name leads to from the mesh `home`. The empty name is that mesh
    /// itself.
    fn leads_to(&self, host: &str) -> Vec<String> {
        let all = addresses::addresses(Table::of(&self.world, "home").entries, "mesh", 80);
        let ports = all
            .iter()
            .filter(|address| {
                address
                    .names
                    .iter()
                    .any(|name| name.eq_ignore_ascii_case(host))
            })
            .flat_map(|a| a.ports.values());
        Vec::from_iter(
            ports
                .map(|tags| tags.get("kuma.io/mesh").cloned().unwrap_or_default())
                .collect::<BTreeSet<_>>(),
        )
    }
}

fn mesh(name: &str) -> Op {
    put(
        Kind::Mesh,
        "",
        name,
        json!({"meshServices": {"mode": "Everywhere"}}),
    )
}

fn delete(op: &Op) -> Op {
    Op::Delete {
        key: op.key().clone(),
        expect: Expect::Any,
    }
}

fn instance(mesh: &str, service: &str, note: &str) -> Op {
    let inbound = json!({"port": 80, "tags": {TAG_SERVICE: service, "note": note}});
    labelled(
        put(
            Kind::Dataplane,
            mesh,
            service,
            json!({"networking": {"address": "10.0.0.1", "inbound": [inbound]}}),
        ),
        &[("team", "a")],
    )
}

fn virtual_outbound(mesh: &str, name: &str, host: &str) -> Op {
    let conf = json!({
        "host": host,
        "port": "8080",
        "parameters": [{"name": "service", "tagKey": TAG_SERVICE}, {"name": "note"}],
    });
    put(
        Kind::VirtualOutbound,
        mesh,
        name,
        json!({"selectors": [{"match": {TAG_SERVICE: "*"}}], "conf": conf}),
    )
}

fn gateway(mesh: &str, hosts: &[&str], tags: &Value) -> Op {
    let listeners: Vec<Value> = hosts
        .iter()
        .zip(9000..)
        .map(|(host, port)| json!({"port": port, "crossMesh": true, "hostname": host}))
        .collect();
    let selector = json!({"match": {TAG_SERVICE: "edge", "kuma.io/mesh": "home"}});
    put(
        Kind::MeshGateway,
        mesh,
        "g",
        json!({"selectors": [selector], "tags": tags, "conf": {"listeners": listeners}}),
    )
}

#[test]
fn each_product_stops_only_its_own_mesh_until_it_is_deleted() {
    let many = |count: usize, make: &dyn Fn(&str) -> Op| {
        (0..count)
            .map(|n| make(&format!("x{n}")))
            .collect::<Vec<_>>()
    };
    let ports = json!([{"port": 80, "targetPort": 80}]);
    let select_all =
        json!({"selector": {"dataplaneLabels": {"matchLabels": {"team": "a"}}}, "ports": ports});
    let multi_zone = json!({"selector": {"meshService": {"matchLabels": {}}}, "ports": ports});
    let generator = |name: &str| {
        json!({
            "selector": {"meshService": {"matchLabels": {"kuma.io/mesh": "big"}}},
            "template": format!("{name}.x"),
        })
    };
    for (kind, products) in [
        (
            Kind::VirtualOutbound,
            many(30, &|name| {
                virtual_outbound("big", name, &format!("{{{{.service}}}}.{name}"))
            }),
        ),
        (
            Kind::MeshService,
            many(200, &|name| {
                put(Kind::MeshService, "big", name, select_all.clone())
            }),
        ),
        (
            Kind::MeshMultiZoneService,
            many(100, &|name| {
                put(Kind::MeshMultiZoneService, "big", name, multi_zone.clone())
            }),
        ),
        (
            Kind::HostnameGenerator,
            many(30, &|name| {
                put(Kind::HostnameGenerator, "", name, generator(name))
            }),
        ),
    ] {
        let mut leader = Leader::new(
            Limits {
                bytes: 512 << 10,
                ..Limits::MESH
            },
            &["big", "home"],
        );
        leader.write(many(80, &|name| instance("big", &format!("s{name}"), "")));
        let before = Table::of(&leader.world, "big").entries;
        assert_eq!(
            (before.len(), leader.problems("big")),
            (80, Vec::new()),
            "the size of a mesh alone exceeds nothing"
        );
        // In two writes, because an index that only grows a little with each must be bounded too.
        products
            .chunks(products.len() / 2)
            .for_each(|half| drop(leader.write(half.to_vec())));
        let problems = leader.problems("big");
        assert!(
            problems.len() == 1
                && problems[0].contains("are not updated")
                && problems[0].contains(kind.name()),
            "{kind}: {problems:?}"
        );
        let after = Table::of(&leader.world, "big").entries;
        assert!(
            before
                .iter()
                .all(|(key, entry)| after.get(key) == Some(entry)),
            "{kind}"
        );

        leader.write(vec![
            instance("home", "web", ""),
            instance("big", "late", ""),
        ]);
        assert_eq!(
            (leader.leads_to("web.mesh"), leader.problems("home")),
            (vec![String::new()], Vec::new())
        );
        assert!(
            leader
                .world
                .find(Kind::MeshService, "home", "web")
                .is_some()
        );
        leader.write(products.iter().map(delete).collect());
        assert!(leader.problems("big").is_empty(), "{kind}");
        assert!(
            Table::of(&leader.world, "big")
                .entries
                .contains_key("0:late")
                && leader
                    .world
                    .find(Kind::MeshService, "big", "late")
                    .is_some()
        );
    }
}

fn addresses_of(world: &World) -> BTreeMap<String, String> {
    Table::of(world, "home")
        .entries
        .into_iter()
        .map(|(key, entry)| (key, entry.address))
        .collect()
}

#[test]
fn a_table_grows_beyond_one_commit_and_keeps_every_address() {
    let head = Key::new(Kind::Config, "", "kuma-home-dns-vips");
    let mut leader = Leader::new(Limits::MESH, &["home"]);
    let old = json!({
        "0:s1": {
            "address": "240.0.9.9",
            "outbounds": [{"Port": 0, "TagSet": {TAG_SERVICE: "s1"}, "Origin": "service"}],
        },
    });
    let note = "\"".repeat(5000);
    let instances = (0..60).map(|n| instance("home", &format!("s{n}"), &note));
    let first = [
        put(
            Kind::Config,
            "",
            &head.name,
            json!({"config": old.to_string()}),
        ),
        virtual_outbound("home", "a", "{{.service}}.a"),
    ];
    leader.write(instances.chain(first).collect());
    let small = addresses_of(&leader.world);
    assert_eq!((small.len(), small["0:s1"].as_str()), (120, "240.0.9.9"));
    assert_eq!(
        addresses::entries(leader.world.get(&head).unwrap()).len(),
        120,
        "an earlier release reads all of a table that it could store"
    );

    // The entries of `wider` exist already and get larger, so some move. Each operation may be a
    // commit of its own.
    let wider = |port: &str| {
        let conf = json!({
            "host": "{{.service}}.a",
            "port": port,
            "parameters": [{"name": "service", "tagKey": TAG_SERVICE}, {"name": "note"}],
        });
        put(
            Kind::VirtualOutbound,
            "home",
            port,
            json!({"selectors": [{"match": {TAG_SERVICE: "*"}}], "conf": conf}),
        )
    };
    let mut world = leader.world.clone();
    for op in leader
        .write(vec![wider("1"), wider("2")])
        .into_iter()
        .filter(|op| matches!(op, Op::Put(_)))
    {
        let Op::Put(record) = op else { continue };
        assert!(
            record.spec.text().len()
                < if record.key == head {
                    1980 << 10
                } else {
                    129 << 10
                },
            "{}",
            record.key
        );
        world = changed(&world, vec![Op::Put(record)]).0;
        assert_eq!(addresses_of(&world), small);
    }
    assert!(
        addresses::is_continued(leader.world.get(&head).unwrap())
            && leader.problems("home").is_empty()
    );
    assert!(
        Table::of(&leader.world, "home")
            .entries
            .iter()
            .all(|(key, entry)| entry.outbounds.len() == if key.starts_with('2') { 3 } else { 1 })
    );

    leader.planner = MeshPlanner::new(&ServiceOptions::default(), &mut Vec::new());
    let written = leader.write(vec![instance("home", "new", &note)]);
    assert!(
        written
            .iter()
            .filter(|op| matches!(op, Op::Put(put) if put.key.kind == Kind::Config))
            .count()
            <= 2,
        "the other records stay"
    );
    let large = addresses_of(&leader.world);
    assert!(
        small
            .iter()
            .all(|(key, address)| large.get(key) == Some(address))
    );
    assert_eq!(
        large.values().collect::<BTreeSet<_>>().len(),
        122,
        "another leader gives no address twice"
    );

    let rewritten = changed(
        &leader.world,
        vec![put(
            Kind::Config,
            "",
            &head.name,
            json!({"config": old.to_string()}),
        )],
    )
    .0;
    assert_eq!(
        addresses_of(&rewritten).len(),
        1,
        "a leader of an earlier release may have reused the addresses of the other records"
    );

    leader.write(vec![delete(&wider("1")), delete(&wider("2"))]);
    assert_eq!(
        (
            addresses_of(&leader.world),
            leader.world.list(Kind::Config).count()
        ),
        (large, 1)
    );
}

#[test]
fn certificate_counts_grow_beyond_one_commit() {
    let mtls = json!({
        "mtls": {
            "enabledBackend": "ca",
            "backends": [{"name": "ca", "type": "builtin", "mode": "PERMISSIVE"}],
        },
    });
    let named = |n: usize| {
        let inbound =
            json!({"port": 80, "tags": {TAG_SERVICE: format!("{n}{}", "s".repeat(50_000))}});
        put(
            Kind::Dataplane,
            "m",
            &n.to_string(),
            json!({"networking": {"address": "10.0.0.1", "inbound": [inbound]}}),
        )
    };
    let world = changed(
        &World::empty(),
        (0..50)
            .map(named)
            .chain([put(Kind::Mesh, "", "m", mtls)])
            .collect(),
    )
    .0;
    let world = changed(
        &world,
        crate::legacy::plan_insight(&world, world.mesh("m").unwrap()),
    )
    .0;
    assert!(
        world
            .list(Kind::ServiceInsight)
            .all(|record| record.spec.text().len() < 1900 << 10)
    );
    assert_eq!(
        world
            .list(Kind::ServiceInsight)
            .map(|record| record.spec.value()["services"].as_object().unwrap().len())
            .sum::<usize>(),
        50
    );
    assert!(crate::legacy::plan_insight(&world, world.mesh("m").unwrap()).is_empty());
}

#[test]
fn a_mesh_keeps_its_host_names_whichever_write_comes_first() {
    let generator = json!({
        "selector": {"meshService": {}, "meshExternalService": {}},
        "template": "{{ .DisplayName }}.svc.mesh",
    });
    let store =
        json!({"networking": {"address": "Store.Example.org:443"}, "tags": {TAG_SERVICE: "store"}});
    let own = [
        instance("home", "cart_v2", ""),
        instance("home", "web", ""),
        virtual_outbound("home", "v", "{{.service}}.corp"),
        put(Kind::ExternalService, "home", "store", store),
        put(
            Kind::MeshExternalService,
            "home",
            "pay",
            json!({"match": {"port": 80}}),
        ),
        gateway("home", &["door.mesh"], &json!({})),
    ];
    let hosts = [
        "cart.v2.mesh",
        "web.corp",
        "store.example.org",
        "door.mesh",
        "web.svc.mesh",
        "pay.svc.mesh",
    ];
    for gateway_first in [false, true] {
        let mut leader = Leader::new(Limits::MESH, &["home", "lab"]);
        leader.write(vec![
            labelled(mesh("home"), &[("cross-mesh.ikada.io/lab", "true")]),
            put(Kind::HostnameGenerator, "", "g", generator.clone()),
        ]);
        let foreign = vec![gateway("lab", &hosts, &json!({}))];
        if gateway_first {
            leader.write(foreign.clone());
            assert!(hosts.iter().all(|host| leader.leads_to(host) == ["lab"]));
        }
        own.iter()
            .for_each(|op| drop(leader.write(vec![op.clone()])));
        if !gateway_first {
            leader.write(foreign);
        }
        assert_eq!(
            hosts.map(|host| leader.leads_to(host).join(",")),
            ["", "", "", "home", "", ""]
        );
        assert!(leader.problems("home")[0].contains("belongs to mesh \"home\""));

        leader.write(vec![mesh("home")]);
        leader.write(vec![delete(&own[0])]);
        assert!(
            leader.leads_to("cart.v2.mesh").is_empty(),
            "a service without instances does not lose its name to a waiting gateway"
        );
    }
}

#[test]
fn names_outside_of_the_mesh_domain_need_consent() {
    let mut leader = Leader::new(Limits::MESH, &["home", "lab", "shop"]);
    leader.write(vec![gateway("shop", &["front.mesh"], &json!({}))]);
    let hosts = [
        "",
        "free.mesh",
        "lab.example.org",
        "login.example.org",
        "internal.g.shop.mesh",
        "front.mesh",
    ];
    leader.write(vec![gateway("lab", &hosts, &json!({}))]);
    let all = |leader: &Leader| {
        ["internal.g.lab.mesh"]
            .iter()
            .chain(&hosts[1..])
            .map(|host| leader.leads_to(host).join(","))
            .collect::<Vec<_>>()
    };
    assert_eq!(all(&leader), ["lab", "lab", "lab", "", "", "shop"]);
    leader.write(vec![labelled(
        mesh("home"),
        &[("cross-mesh.ikada.io/lab", "true")],
    )]);
    assert_eq!(all(&leader), ["lab", "lab", "lab", "lab", "lab", "shop"]);
    leader.write(vec![mesh("home")]);
    assert_eq!(
        leader.leads_to("login.example.org"),
        ["lab"],
        "a name that resolves already stays, as after an upgrade"
    );
    leader.write(vec![labelled(
        mesh("home"),
        &[("cross-mesh.ikada.io/lab", "false")],
    )]);
    assert_eq!(
        (all(&leader), leader.problems("home")),
        (
            ["", "", "", "", "", "shop"].map(String::from).into(),
            Vec::new()
        )
    );
}

#[test]
fn a_large_gateway_costs_other_meshes_little() {
    let mut leader = Leader::new(
        Limits {
            bytes: 64 << 10,
            ..Limits::MESH
        },
        &["home", "lab"],
    );
    leader.write(vec![gateway(
        "lab",
        &[""; 3000],
        &json!({"note": "n".repeat(30_000)}),
    )]);
    leader.write(vec![instance("home", "web", "")]);
    assert_eq!(
        (leader.leads_to("web.mesh").len(), leader.problems("home")),
        (1, Vec::new())
    );
    assert_eq!(
        Table::of(&leader.world, "home").entries["2:internal.g.lab.mesh"]
            .outbounds
            .len(),
        8
    );
    assert!(
        leader.problems("lab")[0].starts_with("2992 crossMesh listeners of MeshGateway \"g\""),
        "{:?}",
        leader.problems("lab")
    );
}
