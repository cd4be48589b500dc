//! Policies beyond their owner's share have no rows, and their clients get the same configuration.

use super::{
    Bed,
    cases::{bed, service},
};
use crate::{
    equivalence::number,
    node::{delete, id, labelled, put},
};
use ikada_envoy::catalogue::{Builder, Catalogue};
use ikada_first_use::catalogue::{Page, Replica};
use ikada_model::{Kind, labels};
use ikada_world::{Op, Put};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

const MESH: &str = "default";
const CLIENT: &str = "web-1";
const SHARE_BYTES: usize = 1 << 20;
/// Two routes of this size fit a share, and three do not.
const LARGE_BYTES: usize = SHARE_BYTES * 2 / 5;

/// The client can call `db` and `api`.
fn bed_with_small_budget() -> Bed {
    let mut bed = bed();
    bed.node.settings.budget.bytes = 8 * SHARE_BYTES;
    bed.node.apply(vec![service("api", 2)]);
    bed.settle();
    bed.generate(&id(MESH, CLIENT));
    assert_eq!(bed.compare("at first"), 2);
    bed
}

/// The spec of a route that matches the path `/NAME`.
fn route_spec(name: &str, target: &Value, bytes: usize) -> Value {
    let header = |number: usize| json!({"name": format!("h{number}"), "value": "v".repeat(4000)});
    let headers = json!({"set": Vec::from_iter((0..=bytes / 4000).map(header))});
    let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": headers});
    let rule = json!({
        "matches": [{"path": {"type": "Exact", "value": format!("/{name}")}}],
        "default": {"filters": [filter]},
    });
    json!({"to": [{"targetRef": target, "rules": [rule]}]})
}

fn named(service: &str) -> Value {
    json!({"kind": "MeshService", "name": service})
}

fn route(name: &str, service: &str, bytes: usize) -> Op {
    let spec = route_spec(name, &named(service), bytes);
    put(Kind::MeshHTTPRoute, MESH, name, spec)
}

fn of_namespace(namespace: &str, kind: Kind, name: &str, spec: Value) -> Op {
    let labels = [
        (labels::KUBERNETES_UID, "1"),
        (labels::NAMESPACE, namespace),
        (labels::DISPLAY_NAME, name),
        (labels::POLICY_ROLE, "producer"),
    ];
    labelled(kind, MESH, &format!("{name}.{namespace}"), &labels, spec)
}

fn producer_route(name: &str, namespace: &str, service: &str, bytes: usize) -> Op {
    let spec = route_spec(name, &named(service), bytes);
    of_namespace(namespace, Kind::MeshHTTPRoute, name, spec)
}

fn change(bed: &mut Bed, operations: Vec<Op>) {
    bed.node.apply(operations);
    bed.settle();
}

fn catalogue(bed: &Bed) -> Arc<Catalogue> {
    bed.builders.values().next().unwrap().catalogue()
}

fn policy_pages(bed: &Bed, catalogue: &Catalogue, proxy: &str) -> Vec<Arc<Page>> {
    let world = &bed.node.world;
    catalogue.policy_pages(world, world.find(Kind::Dataplane, MESH, proxy).unwrap())
}

/// The names of the policies in the pages of a proxy.
fn policies(bed: &Bed, proxy: &str) -> Vec<String> {
    let mut replica = Replica::default();
    let mut names = BTreeSet::new();
    for page in policy_pages(bed, &catalogue(bed), proxy) {
        replica
            .apply(page.name(), page.version(), page.whole())
            .unwrap();
        for (_, id) in replica.content(page.name()).unwrap().into_keys() {
            names.insert(id.split_once('/').unwrap().1.to_owned());
        }
    }
    Vec::from_iter(names)
}

fn client_has(bed: &mut Bed, text: &str) -> bool {
    let proxy = bed.proxies.get_mut(&id(MESH, CLIENT)).unwrap();
    let (configuration, _) = proxy.sidecar.configuration();
    let mut bodies = configuration.values();
    bodies.any(|body| String::from_utf8_lossy(body).contains(text))
}

#[test]
fn the_routes_of_a_service_are_left_to_the_node_while_they_exceed_its_share() {
    let mut bed = bed_with_small_budget();
    let large = |name| route(name, "db", LARGE_BYTES / 2);
    let small = route("small", "api", 0);
    change(&mut bed, vec![large("first"), large("second"), small]);
    assert_eq!(policies(&bed, CLIENT), ["first", "second", "small"]);
    assert_eq!(bed.compare("within the share"), 2);

    // Each service gets a copy of this route, so it is large only in the catalogue.
    let others = (0..13).map(|number| format!("absent-{number}"));
    let item = |name: String| route_spec("third", &named(&name), 0)["to"][0].take();
    let items = Vec::from_iter(others.chain(["db".to_owned()]).map(item));
    let third = put(Kind::MeshHTTPRoute, MESH, "third", json!({"to": items}));
    change(&mut bed, vec![third]);

    assert_eq!(policies(&bed, CLIENT), ["small"]);
    assert_eq!(bed.compare("beyond the share"), 1);
    assert!(client_has(&mut bed, "/first"));
    assert!(client_has(&mut bed, "/third"));

    change(&mut bed, vec![delete(Kind::MeshHTTPRoute, MESH, "third")]);

    assert_eq!(policies(&bed, CLIENT), ["first", "second", "small"]);
    assert_eq!(bed.compare("after the deletion"), 2);
}

#[test]
fn a_namespace_has_one_share_for_all_its_services() {
    let mut bed = bed_with_small_budget();
    let large = |name| producer_route(name, "team", name, LARGE_BYTES / 2);
    let other = producer_route("own", "shop", "cart", 0);
    change(&mut bed, vec![large("a"), large("b"), other]);
    assert_eq!(policies(&bed, CLIENT), ["a.team", "b.team", "own.shop"]);

    change(&mut bed, vec![large("c")]);

    assert_eq!(policies(&bed, CLIENT), ["own.shop"]);
    assert_eq!(bed.compare("beyond the share"), 2);
}

#[test]
fn policies_for_every_service_cost_only_the_proxies_that_they_select() {
    let mut bed = bed_with_small_budget();
    let mut spec = route_spec("all", &json!({"kind": "Mesh"}), SHARE_BYTES);
    spec["targetRef"] = json!({"kind": "Dataplane", "labels": {"team": "db"}});
    let large = put(Kind::MeshHTTPRoute, MESH, "all", spec);

    change(&mut bed, vec![large, route("small", "api", 0)]);

    assert_eq!(policies(&bed, "db-2"), ["small"]);
    assert_eq!(bed.compare("beyond the share"), 2);
}

#[test]
fn what_exceeds_a_share_does_not_depend_on_the_order_of_the_writes() {
    let seed = number("IKADA_SEED").unwrap_or(0);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut bed = bed_with_small_budget();
    let mut stored = BTreeSet::from(["r0".to_owned()]);
    change(&mut bed, vec![route("r0", "db", SHARE_BYTES)]);
    assert!(policies(&bed, CLIENT).is_empty());

    for step in 0..16 {
        let name = format!("r{}", rng.random_range(0..4_u8));
        let service = ["db", "api"][rng.random_range(0..2_usize)];
        let bytes = [0, LARGE_BYTES, 2 * LARGE_BYTES][rng.random_range(0..3_usize)];
        let operation = match rng.random_range(0..4_u8) {
            0 if stored.remove(&name) => delete(Kind::MeshHTTPRoute, MESH, &name),
            1 => producer_route("own", "team", service, bytes / 2),
            _ => {
                stored.insert(name.clone());
                route(&name, service, bytes)
            }
        };
        bed.node.apply(vec![operation]);

        let (edition, followed) = bed.builders.iter_mut().next().unwrap();
        let mut fresh = Builder::new(edition.clone());
        let catalogues = [followed, &mut fresh].map(|builder| {
            builder.follow(&bed.node.world, &bed.node.settings);
            builder.catalogue()
        });

        let [followed, fresh] = catalogues.map(|catalogue| {
            let pages = policy_pages(&bed, &catalogue, CLIENT);
            Vec::from_iter(pages.iter().map(|page| page.version()))
        });
        assert_eq!(followed, fresh, "IKADA_SEED={seed}, step {step}");
    }
}

#[test]
fn a_large_mesh_with_ordinary_policies_leaves_nothing_to_the_node() {
    const SERVICES: usize = 500;
    let mut bed = bed();
    let mut operations = Vec::new();
    for number in 0..SERVICES {
        let name = &format!("s{number}");
        let ports = json!({"ports": [{"port": 80, "appProtocol": "http"}]});
        let Op::Put(service) = of_namespace("shop", Kind::MeshService, name, ports) else {
            unreachable!()
        };
        let ip = format!("241.1.{}.{}", number / 250, number % 250);
        let status = Some(json!({"vips": [{"ip": ip}]}).into());
        let to = json!([{"targetRef": named(name), "default": {"idleTimeout": "9s"}}]);
        operations.extend([
            Op::Put(Put { status, ..service }),
            producer_route(&format!("route-{name}"), "shop", name, 0),
            of_namespace("shop", Kind::MeshTimeout, name, json!({"to": to})),
        ]);
    }

    bed.node.apply(operations);

    assert_eq!(
        bed.settle(),
        0,
        "a reserved service regenerates its clients"
    );
    assert_eq!(policies(&bed, CLIENT).len(), 2 * SERVICES);
}
