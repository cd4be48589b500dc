//! The findings and indexes that are kept with a world, and updated by change.

use crate::{mesh, policy, sidecar, synced, with};
use ikada_admission::{StoredWarnings, stored_warnings};
use ikada_api_types::batch::ResourceId;
use ikada_explain::{Explainer, protects};
use ikada_model::{Key, Kind, Mode, Resource, decode};
use ikada_policy::{
    Proxy,
    index::{candidate_policies, candidate_proxies},
    selection,
};
use ikada_world::{Command, EntryMeta, Expect, Op, World};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

const ZONE: Mode = Mode::Zone { federated: false };
const SERVICES: [&str; 3] = ["web", "cron", "backend"];

fn resources(world: &World) -> impl Iterator<Item = &Arc<Resource>> {
    let all = world.iter().map(|(_, resource)| resource);
    all.filter(|resource| resource.kind() != Kind::Mesh)
}

/// The same resources in a world that shares no index and no finding with this one.
fn rebuilt(world: &World) -> World {
    let all = world.iter().map(|(_, resource)| Resource::clone(resource));
    all.fold(World::empty(), World::with_resource)
}

fn without(world: &World, key: Key) -> World {
    let entry = EntryMeta {
        index: world.index() + 1,
        time: Default::default(),
    };
    let command = Command {
        id: u128::from(entry.index).to_be_bytes(),
        ops: vec![Op::Delete {
            key,
            expect: Expect::Any,
        }],
    };
    world.apply(entry, &command).0
}

fn explainer(mode: Mode) -> Explainer {
    Explainer {
        is_global: mode == Mode::Global,
        ..Explainer::default()
    }
}

fn of_app(service: &str) -> Value {
    json!({"kind": "Dataplane", "labels": {"app": service}})
}

fn denial(name: &str, target: &Value, client: &str) -> Value {
    let id = json!({"type": "Exact", "value": format!("spiffe://default/{client}")});
    let rules = json!([{"default": {"deny": [{"spiffeID": id}]}}]);
    policy(
        "MeshTrafficPermission",
        name,
        json!({"targetRef": target, "rules": rules}),
    )
}

fn route(name: &str, service: &str) -> Value {
    let rule = json!({
        "matches": [{"path": {"type": "Exact", "value": "/"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": service, "port": 8080}]},
    });
    let item = json!({"targetRef": {"kind": "MeshService", "name": service}, "rules": [rule]});
    policy("MeshHTTPRoute", name, json!({"to": [item]}))
}

/// A mesh in which one resource after another is written or deleted.
struct RandomMesh {
    random: StdRng,
    mode: Mode,
    max_proxies: u8,
    world: World,
}

impl RandomMesh {
    fn new(seed: u64, mode: Mode, max_proxies: u8) -> RandomMesh {
        let mut made = RandomMesh {
            random: StdRng::seed_from_u64(seed),
            mode,
            max_proxies,
            world: World::empty(),
        };
        let proxies = Vec::from_iter((0..max_proxies).map(|number| made.proxy(number)));
        made.world = with(&made.world, proxies.into_iter().chain([mesh(true)]));
        made
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())].clone()
    }

    fn proxy(&mut self, number: u8) -> Value {
        let mut proxy = sidecar(&format!("proxy-{number}"), self.pick(&SERVICES), number + 1);
        let tags = &mut proxy["networking"]["inbound"][0]["tags"];
        tags["kuma.io/protocol"] = self.pick(&["http", "tcp", "grpc"]).into();
        tags["version"] = self.pick(&["v1", "v2"]).into();

        match self.mode {
            Mode::Global => synced(proxy, ["east", "west"][usize::from(number % 2)]),
            Mode::Zone { .. } => proxy,
        }
    }

    fn target(&mut self) -> Value {
        let service = self.pick(&SERVICES);
        self.pick(&[
            of_app(service),
            json!({"kind": "Mesh"}),
            json!({"kind": "Dataplane", "name": "proxy-1"}),
            json!({"kind": "MeshService", "name": service}),
            json!({"kind": "MeshSubset", "tags": {"version": "v2", "kuma.io/service": service}}),
            json!({"kind": "MeshSubset", "tags": {"kuma.io/protocol": "tcp"}}),
        ])
    }

    fn protection(&mut self, name: &str) -> Value {
        let target = self.target();
        let service = self.pick(&SERVICES);
        let rate = json!({"requestRate": {"num": self.pick(&[5, 50]), "interval": "1s"}});
        let (kind, conf) = match self.random.random_range(0..9) {
            0 | 1 => return denial(name, &target, service),
            2 => {
                let client = json!({"kind": "MeshSubset", "tags": {"version": "v2"}});
                let conf = json!({"action": self.pick(&["Allow", "Deny"])});
                let from = json!([{"targetRef": client, "default": conf}]);
                let spec = json!({"targetRef": target, "from": from});
                return policy("MeshTrafficPermission", name, spec);
            }
            3 => {
                return json!({
                    "type": "TrafficPermission",
                    "name": name,
                    "sources": [{"match": {"kuma.io/service": "web"}}],
                    "destinations": [{"match": {"kuma.io/service": service}}],
                });
            }
            4 => {
                let bundled = json!({"autogenerate": {"enabled": true}});
                let spec = json!({
                    "selector": {"dataplane": {"matchLabels": {"app": service}}},
                    "spiffeID": {"trustDomain": "apps", "path": "/{{ label \"app\" }}"},
                    "provider": {"type": "Bundled", "bundled": bundled},
                });
                return policy("MeshIdentity", "apps", spec);
            }
            5 => {
                let id = json!({"type": "Prefix", "value": "spiffe://apps"});
                (
                    "MeshTrafficPermission",
                    json!({"allow": [{"spiffeID": id}]}),
                )
            }
            6 => (
                "MeshTLS",
                json!({"mode": self.pick(&["Strict", "Permissive"])}),
            ),
            7 => ("MeshRateLimit", json!({"local": {"http": rate}})),
            _ => {
                let backend = json!({"rateLimitService": {"url": format!("mesh://{service}")}});
                (
                    "MeshGlobalRateLimit",
                    json!({"http": rate, "backend": backend}),
                )
            }
        };
        policy(
            kind,
            name,
            json!({"targetRef": target, "rules": [{"default": conf}]}),
        )
    }

    fn resource(&mut self) -> Value {
        let name = self.pick(&["a", "b"]);
        let service = self.pick(&["web", "cron", "gone"]);
        match self.random.random_range(0..12) {
            0 => {
                let mut mesh = mesh(self.random.random_bool(0.8));
                mesh["meshServices"] = json!({"mode": self.pick(&["Exclusive", "Everywhere"])});
                mesh
            }
            1..=3 => {
                let number = self.random.random_range(0..self.max_proxies);
                self.proxy(number)
            }
            4 => {
                let spec = json!({
                    "selector": {"dataplaneTags": {"kuma.io/service": service}},
                    "ports": [{"port": 8080, "appProtocol": self.pick(&["http", "tcp"])}],
                });
                policy("MeshService", service, spec)
            }
            5 => route(name, service),
            6 => {
                let destination = self.pick(&[
                    json!({"kind": "Mesh"}),
                    json!({"kind": "MeshService", "name": service}),
                    json!({"kind": "MeshService", "labels": {"kuma.io/display-name": service}}),
                ]);
                let conf = json!({"http": {"requestTimeout": "1s"}});
                let to = json!([{"targetRef": destination, "default": conf}]);
                policy(
                    "MeshTimeout",
                    name,
                    json!({"targetRef": self.target(), "to": to}),
                )
            }
            _ => self.protection(name),
        }
    }

    fn change(&mut self) -> &World {
        let keys = Vec::from_iter(resources(&self.world).map(|it| it.key.clone()));
        self.world = if !keys.is_empty() && self.random.random_bool(0.15) {
            let key = self.pick(&keys);
            without(&self.world, key)
        } else {
            // Some kinds do not allow every target.
            let is_valid = |body: &Value| {
                let kind = Kind::by_name(body["type"].as_str().unwrap()).unwrap();
                decode::decode(kind, body).is_ok()
            };
            let resource = std::iter::repeat_with(|| self.resource()).find(is_valid);
            with(&self.world, resource)
        };
        &self.world
    }
}

#[test]
fn kept_gaps_equal_fresh_ones_after_random_changes() {
    let mut causes = BTreeSet::new();
    for (seed, mode) in [(1, ZONE), (2, Mode::Global)] {
        let explainer = explainer(mode);
        let mut mesh = RandomMesh::new(seed, mode, 4);

        for step in 0..60 {
            let world = mesh.change();
            let fresh = explainer.protection(&rebuilt(world), "default");
            for resource in resources(world).filter(|it| protects(it.kind())) {
                let mut own = fresh.gaps.clone();
                own.retain(|gap| gap.resource == ResourceId::from(&resource.key));
                assert_eq!(
                    explainer.protection_of(world, resource).gaps,
                    own,
                    "seed {seed}, step {step}"
                );
            }

            let kept = explainer.protection(world, "default");
            assert_eq!(kept.gaps, fresh.gaps, "seed {seed}, step {step}");
            assert_eq!(kept.unknown, fresh.unknown, "seed {seed}, step {step}");
            causes.extend(fresh.gaps.iter().map(|gap| gap.cause));
        }
    }
    assert!(causes.len() >= 5, "{causes:?}");
}

#[test]
fn kept_warnings_equal_fresh_ones_after_random_changes() {
    let mut messages = BTreeSet::new();
    for (seed, mode, proxies) in [(3, ZONE, 3), (4, Mode::Global, 4), (5, ZONE, 20)] {
        let mut mesh = RandomMesh::new(seed, mode, proxies);

        for step in 0..80 {
            let world = mesh.change();
            let kept = StoredWarnings::new(world, mode);
            let fresh = rebuilt(world);
            for resource in resources(world) {
                let expected = stored_warnings(&fresh, mode, resource);
                assert_eq!(
                    kept.of(resource, || true).unwrap(),
                    expected,
                    "seed {seed}, step {step}"
                );
                messages.extend(expected.into_iter().map(|warning| warning.message));
            }
        }
    }
    assert!(messages.len() >= 15, "{messages:#?}");
}

#[test]
fn a_policy_and_the_proxies_that_it_selects_find_each_other_after_random_changes() {
    let mut mesh = RandomMesh::new(6, ZONE, 5);
    let mut pairs = 0;

    for _ in 0..150 {
        let world = mesh.change();
        for policy in resources(world).filter(|it| it.kind().is_target_ref_policy()) {
            let candidates = Vec::from_iter(candidate_proxies(world, policy));
            assert!(candidates.iter().all(|it| world.get(&it.key) == Some(it)));

            let all = world.list(Kind::Dataplane);
            for selected in all.filter(|it| !selection(world, it, policy).is_empty()) {
                let proxy = Proxy::new(world, selected).unwrap();
                assert!(candidates.contains(&selected));
                assert!(candidate_policies(world, policy.kind(), &proxy).contains(&policy));
                pairs += 1;
            }
        }
    }
    assert!(pairs > 300);
}

/// Each service has one proxy, a route, and a denial that no certificate enforces.
fn unprotected_services(count: u8) -> World {
    let all = (10..10 + count).flat_map(|number| {
        let name = format!("app-{number}");
        [
            sidecar(&name, &name, number),
            denial(&name, &of_app(&name), "web"),
            route(&name, &name),
        ]
    });
    with(&World::empty(), all.chain([mesh(false)]))
}

#[test]
fn a_search_for_gaps_that_is_cut_short_continues_where_it_stopped() {
    let explainer = Explainer::default();
    let mut world = unprotected_services(6);

    for (gaps, is_complete) in [(2, false), (4, false), (6, true)] {
        let answer = explainer.protection_within(&world, "default", 2);
        assert_eq!(answer.gaps.len(), gaps);
        assert_eq!(answer.unknown.is_empty(), is_complete);

        world = with(&world, [route(&format!("meanwhile-{gaps}"), "app-10")]);
    }

    let changed = with(&world, [denial("app-12", &of_app("app-12"), "cron")]);
    assert_ne!(
        explainer.protection_within(&changed, "default", 0).unknown,
        []
    );
    assert_eq!(
        explainer.protection_within(&changed, "default", 1).unknown,
        []
    );
}

#[test]
fn only_the_metadata_of_an_insight_renews_the_gaps_of_its_proxy() {
    let explainer = Explainer::default();
    let mut world = unprotected_services(1);

    for (port, stream, is_kept) in [(15001, "a", false), (15001, "b", true), (0, "b", false)] {
        let redirect = json!({"outbound": {"port": port}});
        let spec = json!({
            "metadata": {"features": [], "transparentProxy": {"redirect": redirect}},
            "subscriptions": [{"id": stream}],
        });
        let key = Key::new(Kind::DataplaneInsight, "default", "app-10");
        world = world.with_resource(Resource::new(key, spec.into()));

        let without_work = explainer.protection_within(&world, "default", 0);
        assert_eq!(without_work.unknown.is_empty(), is_kept, "{port} {stream}");
        assert_eq!(explainer.protection(&world, "default").unknown, []);
    }
}

/// The policies that a pass evaluates if it has time for this many.
fn evaluated(world: &World, most: usize) -> Vec<String> {
    let warnings = StoredWarnings::new(world, ZONE);
    let mut all = Vec::new();
    for policy in resources(world).filter(|it| it.kind().is_target_ref_policy()) {
        warnings.of(policy, || {
            all.push(format!("{} {}", policy.kind(), policy.name()));
            all.len() <= most
        });
    }

    all.truncate(most);
    all.sort();
    all
}

#[test]
fn a_search_for_warnings_that_is_cut_short_continues_where_it_stopped() {
    let world = unprotected_services(6);

    for count in [5, 5, 2, 0] {
        assert_eq!(evaluated(&world, 5).len(), count);
    }
}

#[test]
fn a_change_renews_only_the_warnings_that_depend_on_it() {
    let world = with(&unprotected_services(20), [mesh(true)]);
    assert_eq!(evaluated(&world, usize::MAX).len(), 40);

    let scaled = with(&world, [sidecar("app-28-b", "app-28", 99)]);
    assert_eq!(
        evaluated(&scaled, usize::MAX),
        ["MeshHTTPRoute app-28", "MeshTrafficPermission app-28"]
    );

    let rerouted = with(&scaled, [route("other", "app-11")]);
    assert_eq!(
        evaluated(&rerouted, usize::MAX),
        ["MeshHTTPRoute app-11", "MeshHTTPRoute other"]
    );
}

#[test]
fn a_search_through_all_proxies_is_renewed_when_the_last_one_changes() {
    // No index has this tag.
    let target = json!({"kind": "MeshSubset", "tags": {"kuma.io/protocol": "grpc"}});
    let before = with(
        &unprotected_services(20),
        [mesh(true), denial("canary", &target, "web")],
    );
    let mut last = sidecar("app-29", "app-29", 29);
    last["networking"]["inbound"][0]["tags"]["kuma.io/protocol"] = "grpc".into();
    let after = with(&before, [last]);

    for (world, selects_proxy) in [(&before, false), (&after, true), (&before, false)] {
        let policy = world.find(Kind::MeshTrafficPermission, "default", "canary");
        let warnings = StoredWarnings::new(world, ZONE).of(policy.unwrap(), || true);
        assert_eq!(warnings.unwrap().is_empty(), selects_proxy);
    }
}

#[test]
fn a_value_with_very_many_inputs_is_kept_until_their_kind_changes() {
    let world = unprotected_services(2);
    let key = Key::new(Kind::Mesh, "", "default");
    let found = world.derive(&key, || {
        (0..70_000).any(|n| {
            world
                .find(Kind::MeshHTTPRoute, "default", &format!("r{n}"))
                .is_some()
        })
    });
    assert!(!found);

    let other_kind = with(&world, [denial("new", &of_app("web"), "db")]);
    assert_eq!(other_kind.cached::<bool>(&key), Some(false));
    let same_kind = with(&world, [route("r7", "web")]);
    assert_eq!(same_kind.cached::<bool>(&key), None);
}
