//! Compares the answers of `why` with those from whole generation, on random meshes of transparent
//! proxies.

use crate::{mesh, policy, sidecar, with};
use ikada_api_types::explain::{CallPath, Verdict};
use ikada_controllers::{ServiceOptions, settle};
use ikada_explain::{Explainer, Question};
use ikada_model::{Kind, Resource};
use ikada_world::World;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

const SEEDS: u64 = 12;
/// The changes of each mesh. The caches of its answers outlive them.
const ROUNDS: usize = 3;
/// One name is a part of another, and `db` speaks TCP.
const SERVICES: [&str; 4] = ["web", "api", "api-v2", "db"];
/// A MeshService that has no virtual IP, so that only a route leads to it.
const HIDDEN: &str = "canary";
/// A MeshMultiZoneService, which inherits the policies for its member `api`.
const MULTI_ZONE: &str = "anywhere";
/// Only this label tells most instances of a service apart.
const VERSIONS: [&str; 2] = ["v1", "v2"];

struct RandomMesh {
    random: StdRng,
    mode: &'static str,
}

impl RandomMesh {
    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.random_range(0..all.len())]
    }

    fn proxy(&mut self, service: &str, host: u8) -> Value {
        let mut proxy = sidecar(&format!("{service}-{host}"), service, host);
        proxy["labels"]["version"] = self.pick(&VERSIONS).into();
        let networking = &mut proxy["networking"];
        if self.random.random_bool(0.8) {
            let tags = networking["inbound"][0]["tags"].as_object_mut().unwrap();
            tags.remove("instance");
        }
        networking["outbound"] = json!([]);
        networking["transparentProxying"] =
            json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});

        if service == "db" {
            networking["inbound"][0]["tags"]["kuma.io/protocol"] = "tcp".into();
        }
        if self.random.random_bool(0.1) {
            networking["inbound"][0]["state"] = "NotReady".into();
        }
        proxy
    }

    fn world(&mut self) -> World {
        let mut mesh = mesh(self.random.random_bool(0.8));
        mesh["meshServices"] = json!({"mode": self.mode});
        let services = SERVICES.iter().cycle().zip(1..10);
        let proxies = services.map(|(service, host)| self.proxy(service, host));
        let spec = json!({
            "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "api"}}},
            "ports": [{"port": 8080, "appProtocol": "http"}],
        });
        let multi_zone = policy("MeshMultiZoneService", MULTI_ZONE, spec);
        let world = with(&World::empty(), proxies.chain([mesh, multi_zone]));

        let spec = json!({
            "selector": {"dataplaneTags": {"kuma.io/service": "api-v2"}},
            "ports": [{"port": 8080, "appProtocol": "http"}],
        });
        let mut hidden = policy("MeshService", HIDDEN, spec);
        hidden["labels"] = json!({"track": "next"});
        with(&settle(world, &ServiceOptions::default()), [hidden])
    }

    fn service(&mut self) -> Value {
        let name = self.pick(&SERVICES);
        if self.mode != "Disabled" && self.random.random_bool(0.3) {
            json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name}})
        } else {
            json!({"kind": "MeshService", "name": name})
        }
    }

    fn backend(&mut self) -> Value {
        let mut backend = match self.random.random_range(0..4) {
            _ if self.mode == "Disabled" => return self.service(),
            0 => json!({"kind": "MeshService", "name": HIDDEN}),
            1 => json!({"kind": "MeshService", "labels": {"track": "next"}}),
            _ => self.service(),
        };
        backend["port"] = 8080.into();
        backend
    }

    fn route(&mut self, matches: Option<Value>) -> Value {
        let mut rule = json!({"default": {"backendRefs": [self.backend(), self.backend()]}});
        if let Some(matches) = matches {
            rule["matches"] = matches;
        }
        json!({"to": [{"targetRef": self.service(), "rules": [rule]}]})
    }

    fn for_outbounds(&mut self, conf: Value) -> Value {
        let target = match self.random.random_range(0..5) {
            0 => json!({"kind": "Mesh"}),
            1 => json!({"kind": "MeshHTTPRoute", "name": "first"}),
            _ => self.service(),
        };
        json!({"to": [{"targetRef": target, "default": conf}]})
    }

    fn policy(&mut self) -> Value {
        let number = self.random.random_range(0..4);
        let (kind, mut spec) = match self.random.random_range(0..20) {
            0..5 => {
                let path = json!({"type": "PathPrefix", "value": self.pick(&["/", "/v2"])});
                ("MeshHTTPRoute", self.route(Some(json!([{"path": path}]))))
            }
            5..7 => ("MeshTCPRoute", self.route(None)),
            7..11 => {
                let conf = json!({"http": {"requestTimeout": format!("{number}s")}});
                ("MeshTimeout", self.for_outbounds(conf))
            }
            11..14 => {
                let tcp = json!({"maxConnectAttempt": number + 1});
                let conf = json!({"http": {"numRetries": number}, "tcp": tcp});
                ("MeshRetry", self.for_outbounds(conf))
            }
            14..19 => {
                let conf = json!({"action": self.pick(&["Allow", "Allow", "Deny"])});
                let item = json!({"targetRef": {"kind": "Mesh"}, "default": conf});
                ("MeshTrafficPermission", json!({"from": [item]}))
            }
            _ => {
                let patch = json!({self.pick(&["cluster", "listener"]): {
                    "operation": "Patch",
                    "match": {"origin": self.pick(&["inbound", "outbound"])},
                    "value": "perConnectionBufferLimitBytes: 4096",
                }});
                let conf = json!({"appendModifications": [patch]});
                ("MeshProxyPatch", json!({"default": conf}))
            }
        };

        if self.random.random_bool(0.3) {
            let labels = json!({"app": self.pick(&SERVICES)});
            spec["targetRef"] = json!({"kind": "Dataplane", "labels": labels});
        } else if self.random.random_bool(0.3) {
            let labels = json!({"version": self.pick(&VERSIONS)});
            spec["targetRef"] = json!({"kind": "Dataplane", "labels": labels});
        }
        policy(kind, self.pick(&["first", "second", "third"]), spec)
    }

    /// Writes some policies, and adds an instance.
    fn change(&mut self, world: &World) -> World {
        let service = self.pick(&SERVICES);
        let host = self.random.random_range(10..250);
        let world = with(world, [self.proxy(service, host)]);
        (0..4).fold(world, |world, _| with(&world, [self.policy()]))
    }

    fn question(&mut self, service: &str) -> Question {
        let mut question = Question {
            mesh: "default".into(),
            client: self.pick(&SERVICES).into(),
            service: service.into(),
            port: self.pick(&[None, None, None, Some(8080), Some(1)]),
            any_path: self.random.random_bool(0.5),
            ..Question::default()
        };
        question.request.path = self.pick(&["/", "/v2/items"]).into();
        question
    }
}

/// Checks the answers about one mesh, and returns their calls.
fn compare_answers(seed: u64) -> Vec<CallPath> {
    let mut mesh = RandomMesh {
        random: StdRng::seed_from_u64(seed),
        mode: ["Exclusive", "Everywhere", "Disabled"][seed as usize % 3],
    };
    let mut world = mesh.world();
    let in_parts = Explainer::default();
    let mut calls = Vec::new();

    for round in 0..ROUNDS {
        world = mesh.change(&world);
        let whole = Explainer {
            generates_whole: true,
            ..Explainer::default()
        };

        for service in SERVICES.into_iter().chain([HIDDEN, MULTI_ZONE, "absent"]) {
            let question = mesh.question(service);
            let [actual, expected] =
                [&in_parts, &whole].map(|it| it.why(&world, &question).map_err(|e| e.to_string()));

            assert_eq!(actual, expected, "seed {seed}, round {round}: {question:?}");
            calls.extend(actual.into_iter().flat_map(|why| why.calls));
        }
    }
    calls
}

#[test]
fn why_answers_as_it_does_from_whole_generation() {
    let calls = Vec::from_iter((0..SEEDS).flat_map(compare_answers));

    // The meshes must be varied enough for the comparison to mean something.
    for verdict in [
        Verdict::Allowed,
        Verdict::Denied,
        Verdict::Unreachable,
        Verdict::Unknown,
    ] {
        assert!(calls.iter().any(|it| it.verdict == verdict), "{verdict:?}");
    }
    let decisions = Vec::from_iter(calls.iter().map(|call| &call.permissions));
    assert!(decisions.iter().any(|of_call| of_call.len() > 1));
    assert!(
        decisions
            .into_iter()
            .flatten()
            .any(|it| it.proxies.len() > 1)
    );
    let routes = Vec::from_iter(calls.iter().flat_map(|call| &call.route));
    assert!(routes.iter().any(|route| route.timeout_policy.is_some()));
    assert!(routes.iter().any(|route| route.retry_policy.is_some()));
    assert!(
        calls
            .iter()
            .any(|it| it.destination.contains(HIDDEN) && it.request.is_some())
    );
}

#[test]
fn only_the_first_of_two_services_at_one_address_has_the_outbound() {
    let mut mesh = RandomMesh {
        random: StdRng::seed_from_u64(0),
        mode: "Exclusive",
    };
    let world = mesh.world();
    let [first, second] = ["api", "web"].map(|it| world.find(Kind::MeshService, "default", it));
    let mut moved = Resource::clone(second.unwrap());
    moved.status = first.unwrap().status.clone();
    let world = world.clone().with_resource(moved);
    let whole = Explainer {
        generates_whole: true,
        ..Explainer::default()
    };

    for (service, has_outbound) in [("api", true), ("web", false)] {
        let question = Question {
            port: None,
            ..mesh.question(service)
        };
        let actual = Explainer::default().why(&world, &question).unwrap();

        assert_eq!(actual, whole.why(&world, &question).unwrap());
        assert_eq!(actual.calls[0].listener.is_some(), has_outbound);
    }
}
