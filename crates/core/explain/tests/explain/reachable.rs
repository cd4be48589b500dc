//! Automatic reachable services, compared with what the servers' generated filters decide.

use crate::{mesh, permission, policy, sidecar, with};
use ikada_api_types::{
    explain::{EnvoyOutcome, Verdict},
    reachable::{ObservedWorkload, ReachableProposal},
};
use ikada_controllers::{ServiceOptions, settle};
use ikada_envoy::{
    Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, generate_shared, json, type_urls,
};
use ikada_explain::{Explainer, Question, Request, Scope, Settings};
use ikada_model::{Kind, Kri, decode};
use ikada_world::World;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

const SERVICES: [&str; 4] = ["web", "cron", "backend", "db"];

fn explainer(auto_reachable_services: bool) -> Explainer {
    let settings = Settings {
        auto_reachable_services,
        readiness_port: 9902,
        ..Settings::default()
    };
    Explainer {
        settings: Arc::new(settings),
        ..Explainer::default()
    }
}

fn transparent(name: &str, service: &str, host: u8) -> Value {
    let mut proxy = sidecar(name, service, host);
    proxy["networking"]["outbound"] = json!([]);
    proxy["networking"]["transparentProxying"] =
        json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
    proxy
}

fn mesh_in(mode: &str) -> Value {
    let mut mesh = mesh(true);
    mesh["meshServices"] = json!({ "mode": mode });
    mesh
}

fn settled(resources: impl IntoIterator<Item = Value>) -> World {
    settle(with(&World::empty(), resources), &ServiceOptions::default())
}

/// One instance of each service, and more resources.
fn shop(mode: &str, more: impl IntoIterator<Item = Value>) -> World {
    let proxies = SERVICES
        .iter()
        .zip(1..)
        .map(|(service, host)| transparent(&format!("{service}-1"), service, host));
    settled(proxies.chain([mesh_in(mode)]).chain(more))
}

fn generated(world: &World, proxy: &str, is_automatic: bool, memo: &Memo) -> Vec<Generated> {
    let dataplane = world.find(Kind::Dataplane, "default", proxy).unwrap();
    let settings = explainer(is_automatic).settings;
    let metadata = ProxyMetadata::default();
    let secrets = ProxySecrets {
        redacted: true,
        ..ProxySecrets::dummy()
    };
    let context = ProxyContext {
        world,
        dataplane,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    generate_shared(&context, memo).unwrap()
}

/// The services for which a proxy has a listener, each with the kind of its resource.
fn outbounds(
    world: &World,
    proxy: &str,
    is_automatic: bool,
    memo: &Memo,
) -> BTreeSet<(Option<Kind>, String)> {
    let all = generated(world, proxy, is_automatic, memo);
    let listeners = all
        .iter()
        .filter(|r| r.type_url == type_urls::LISTENER && r.name.starts_with("outbound:2"));
    let service = |listener: Value| {
        let tags = &listener["metadata"]["filterMetadata"]["io.kuma.tags"];
        match tags["kuma.io/unified-name"]
            .as_str()
            .and_then(|name| name.parse::<Kri>().ok())
        {
            Some(kri) => (Some(kri.kind), kri.name),
            None => (None, tags["kuma.io/service"].as_str().unwrap().to_owned()),
        }
    };
    listeners
        .map(|r| service(json::to_value(r.type_url, &r.bytes).unwrap()))
        .collect()
}

fn kept(world: &World, proxy: &str) -> String {
    let names: BTreeSet<String> = outbounds(world, proxy, true, &Memo::default())
        .into_iter()
        .map(|(_, name)| name)
        .collect();
    Vec::from_iter(names).join(" ")
}

fn from(name: &str, target: Value, items: &[(&str, &str)]) -> Value {
    let mut policy = permission(name, items);
    policy["spec"]["targetRef"] = target;
    policy
}

fn id(kind: &str, value: &str) -> Value {
    json!({"spiffeID": {"type": kind, "value": format!("spiffe://default{value}")}})
}

fn rules(name: &str, conf: Value) -> Value {
    policy(
        "MeshTrafficPermission",
        name,
        json!({
            "targetRef": {"kind": "Dataplane", "labels": {"app": "db"}},
            "rules": [{"default": conf}],
        }),
    )
}

fn route(service: &str, conf: Value) -> Value {
    let rule =
        json!({"matches": [{"path": {"type": "PathPrefix", "value": "/a"}}], "default": conf});
    let mut route = policy(
        "MeshHTTPRoute",
        service,
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": service}, "rules": [rule]}]}),
    );
    // Admission would add it. A name refers to the MeshService of the policy's own zone.
    route["labels"] = json!({"kuma.io/zone": "default"});
    route
}

#[test]
fn an_address_makes_no_client_keep_or_lose_a_service() {
    let address = json!({"plainTextFrom": "10.0.0.0/24"});
    let conf = json!({"allow": [address, id("Exact", "/web")], "deny": [address]});

    let world = shop("Exclusive", [rules("db", conf)]);

    assert_eq!(kept(&world, "web-1"), "db");
    assert_eq!(kept(&world, "cron-1"), "");
}

#[test]
fn a_client_keeps_the_services_that_may_allow_it() {
    const ALL: &str = "backend cron db web";
    let everywhere = json!({"kind": "Mesh"});
    let db = json!({"kind": "MeshService", "name": "db"});
    let allow_all = from("all", everywhere.clone(), &[("", "Allow")]);
    let mut on_path = id("Exact", "/web");
    on_path["path"] = json!({"type": "PathPrefix", "value": "/admin"});
    let mut shadow = allow_all.clone();
    shadow["labels"] = json!({"kuma.io/effect": "shadow"});
    let selector = |service: &str| json!([{"match": {"kuma.io/service": service}}]);
    let legacy = json!({
        "type": "TrafficPermission",
        "name": "old",
        "sources": selector("web"),
        "destinations": selector("*"),
    });
    let permissive = policy(
        "MeshTLS",
        "plain",
        json!({
            "targetRef": {"kind": "Dataplane", "name": "db-1"},
            "rules": [{"default": {"mode": "Permissive"}}],
        }),
    );
    let to_backend = json!({"kind": "MeshService", "name": "backend"});
    let mirror = json!({
        "filters": [{"type": "RequestMirror", "requestMirror": {"backendRef": to_backend}}],
    });
    let web_to_backend = permission("one", &[("web", "Allow")]);
    // Each case has the resources, and what web and cron keep.
    let cases = [
        (vec![], "", ""),
        (vec![allow_all.clone()], ALL, ALL),
        (vec![shadow], "", ""),
        (
            vec![from("none", everywhere.clone(), &[("", "Deny")])],
            "",
            "",
        ),
        (vec![web_to_backend.clone()], "backend", ""),
        (
            vec![permission("one", &[("web", "AllowWithShadowDeny")])],
            "backend",
            "",
        ),
        (
            vec![
                allow_all.clone(),
                from("not-cron", db.clone(), &[("cron", "Deny")]),
            ],
            ALL,
            "backend cron web",
        ),
        (
            vec![
                allow_all.clone(),
                from("only-web", db.clone(), &[("", "Deny"), ("web", "Allow")]),
            ],
            ALL,
            "backend cron web",
        ),
        (
            vec![from(
                "v2",
                json!({"kind": "MeshServiceSubset", "name": "db", "tags": {"instance": "db-2"}}),
                &[("", "Allow")],
            )],
            "",
            "",
        ),
        (
            vec![from(
                "port",
                json!({"kind": "Dataplane", "name": "db-1", "sectionName": "8080"}),
                &[("web", "Allow")],
            )],
            "db",
            "",
        ),
        (
            vec![rules("prefix", json!({"allow": [id("Prefix", "/w")]}))],
            "db",
            "",
        ),
        (vec![rules("path", json!({"allow": [on_path]}))], "db", ""),
        (
            vec![rules(
                "deny",
                json!({"allow": [id("Prefix", "")], "deny": [on_path, id("Exact", "/cron")]}),
            )],
            "db",
            "",
        ),
        (
            vec![
                allow_all,
                rules(
                    "decide",
                    json!({"allowWithShadowDeny": [id("Exact", "/web")]}),
                ),
            ],
            ALL,
            "backend cron web",
        ),
        (vec![legacy.clone()], ALL, ""),
        (
            vec![legacy, from("newer", db, &[("cron", "Allow")])],
            "backend cron web",
            "db",
        ),
        (vec![permissive], "db", "db"),
        (
            vec![
                web_to_backend.clone(),
                route("db", json!({"backendRefs": [to_backend]})),
            ],
            "backend db",
            "",
        ),
        (vec![web_to_backend, route("db", mirror)], "backend db", ""),
    ];
    for mode in ["Disabled", "Exclusive"] {
        for (resources, web, cron) in &cases {
            let world = shop(mode, resources.clone());
            assert_eq!(
                [kept(&world, "web-1"), kept(&world, "cron-1")],
                [*web, *cron],
                "{mode}: {resources:?}"
            );
        }
    }
    assert_eq!(
        kept(&with(&shop("Disabled", []), [mesh(false)]), "web-1"),
        ALL
    );
}

#[test]
fn services_whose_permissions_are_unknown_are_kept_and_lists_win() {
    let ports = json!([{"port": 80, "targetPort": 8080, "appProtocol": "http"}]);
    let service = |name: &str| {
        policy(
            "MeshService",
            name,
            json!({"selector": {"dataplaneTags": {"kuma.io/service": name}}, "ports": ports}),
        )
    };
    let mut remote = service("remote");
    remote["labels"] = json!({"kuma.io/origin": "global", "kuma.io/zone": "west"});
    let offered = json!({
        "mesh": "default",
        "instances": 1,
        "tags": {"kuma.io/service": "db", "kuma.io/zone": "west"},
    });
    let networking = json!({
        "address": "10.0.1.1",
        "port": 10001,
        "advertisedAddress": "192.0.2.1",
        "advertisedPort": 10001,
    });
    let selector = json!({"meshService": {"matchLabels": {"kuma.io/display-name": "db"}}});
    let external = json!({
        "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
        "endpoints": [{"address": "192.0.2.9", "port": 80}],
    });
    let mut listed = transparent("listed", "cron", 9);
    listed["networking"]["transparentProxying"]["reachableServices"] = json!(["backend"]);
    let world = shop(
        "Everywhere",
        [
            remote,
            service("stopped"),
            listed,
            json!({
                "type": "ZoneIngress",
                "name": "in",
                "zone": "west",
                "networking": networking,
                "availableServices": [offered],
            }),
            policy(
                "MeshMultiZoneService",
                "global-db",
                json!({"selector": selector, "ports": [{"port": 80, "appProtocol": "http"}]}),
            ),
            policy("MeshExternalService", "outside", external),
        ],
    );
    assert_eq!(
        [kept(&world, "web-1"), kept(&world, "listed")],
        ["db global-db outside remote", "backend"]
    );
    // A permission that selects by labels may apply to the first instance of a service that has
    // none.
    assert_eq!(
        kept(
            &with(&world, [permission("one", &[("cron", "Allow")])]),
            "web-1"
        ),
        "db global-db outside remote stopped"
    );
}

#[test]
fn why_and_diff_name_the_missing_permission_and_the_new_listener() {
    let before = shop("Exclusive", []);
    let question = Question {
        service: "backend".into(),
        ..asking("web-1")
    };
    let call = explainer(true)
        .why(&before, &question)
        .unwrap()
        .calls
        .remove(0);
    assert_eq!((call.verdict, call.listener), (Verdict::Denied, None));
    assert!(
        call.reason.contains("No permission allows")
            && call.reason.contains("experimental.autoReachableServices"),
        "{}",
        call.reason
    );

    let after = with(&before, [permission("one", &[("web", "Allow")])]);
    assert_eq!(
        explainer(true).why(&after, &question).unwrap().calls[0].verdict,
        Verdict::Allowed
    );
    let impact = explainer(true).impact(
        &before,
        &after,
        &Scope {
            includes: &|_| true,
            shows_content: &|_| false,
        },
    );
    assert_eq!(
        impact
            .proxies
            .iter()
            .map(|proxy| proxy.id.name.as_str())
            .collect::<Vec<_>>(),
        ["backend-1", "web-1"]
    );
    let added = impact.proxies[1]
        .changes
        .iter()
        .map(|at| &impact.changes[*at])
        .filter(|change| change.outcome == EnvoyOutcome::Added);
    assert!(
        added
            .map(|change| change.kind.as_str())
            .any(|kind| kind == "Listener")
    );
}

fn asking(client: &str) -> Question {
    Question {
        mesh: "default".into(),
        client: client.into(),
        ..Question::default()
    }
}

struct Random(StdRng);

impl Random {
    fn below(&mut self, n: usize) -> usize {
        self.0.random_range(0..n)
    }

    fn one<'a>(&mut self, of: &[&'a str]) -> &'a str {
        of[self.below(of.len())]
    }

    fn up_to(&mut self, most: usize, make: impl Fn(&mut Random) -> Value) -> Vec<Value> {
        (0..self.below(most + 1)).map(|_| make(self)).collect()
    }

    fn by_tags(&mut self) -> Value {
        let service = self.one(&SERVICES);
        let version = self.one(&["v1", "v2"]);
        match self.below(6) {
            0 | 1 => json!({"kind": "Mesh"}),
            2 => json!({"kind": "MeshSubset", "tags": {"version": version}}),
            3 => {
                json!({"kind": "MeshServiceSubset", "name": service, "tags": {"version": version}})
            }
            _ => json!({"kind": "MeshService", "name": service}),
        }
    }

    fn target(&mut self) -> Value {
        let service = self.one(&SERVICES);
        match self.below(8) {
            0 | 1 => json!({"kind": "Dataplane", "labels": {"app": service}}),
            2 => json!({"kind": "Dataplane", "name": format!("{service}-1")}),
            3 => json!({"kind": "Dataplane", "sectionName": self.one(&["8080", "admin"])}),
            _ => self.by_tags(),
        }
    }

    fn client_match(&mut self) -> Value {
        let mut item = match self.below(6) {
            0 => id("Prefix", self.one(&["", "/w", "/c"])),
            1 => {
                json!({
                    "spiffeID": {
                        "type": "Prefix",
                        "value": self.one(&["spiffe://shop", "spiffe://shop/app/web"]),
                    },
                })
            }
            _ => id("Exact", &format!("/{}", self.one(&SERVICES))),
        };
        match self.below(6) {
            0 => item["path"] = json!({"type": "PathPrefix", "value": "/a"}),
            1 => item["method"] = "POST".into(),
            _ => {}
        }
        item
    }

    fn backend(&mut self) -> Value {
        let mut backend = json!({"kind": "MeshService", "name": self.one(&SERVICES)});
        if self.below(2) == 0 {
            backend["port"] = 8080.into();
        }
        backend
    }

    fn policy(&mut self, name: &str) -> Value {
        let selector = |random: &mut Random| {
            json!([{
                "match": {"kuma.io/service": random.one(&["*", "web", "db", "backend"])},
            }])
        };
        let mut resource = match self.below(16) {
            0..6 => {
                let actions = ["Allow", "Allow", "Deny", "AllowWithShadowDeny"];
                let from = self.up_to(
                    3,
                    |r| json!({"targetRef": r.by_tags(), "default": {"action": r.one(&actions)}}),
                );
                policy(
                    "MeshTrafficPermission",
                    name,
                    json!({"targetRef": self.target(), "from": from}),
                )
            }
            6..10 => {
                let [allow, deny, shadow] =
                    [3, 2, 1].map(|most| self.up_to(most, Random::client_match));
                let conf = json!({"allow": allow, "deny": deny, "allowWithShadowDeny": shadow});
                policy(
                    "MeshTrafficPermission",
                    name,
                    json!({"targetRef": self.target(), "rules": [{ "default": conf }]}),
                )
            }
            10 | 11 => {
                json!({
                    "type": "TrafficPermission",
                    "name": name,
                    "sources": selector(self),
                    "destinations": selector(self),
                })
            }
            12 => policy(
                "MeshTLS",
                name,
                json!({
                    "targetRef": self.target(),
                    "rules": [{"default": {"mode": self.one(&["Strict", "Permissive"])}}],
                }),
            ),
            13 => {
                let conf = json!({"destination": {"kuma.io/service": self.one(&["*", "db"])}});
                json!({
                    "type": "TrafficRoute",
                    "name": name,
                    "sources": selector(self),
                    "destinations": selector(self),
                    "conf": conf,
                })
            }
            _ => route(
                self.one(&SERVICES),
                json!({"backendRefs": [self.backend()]}),
            ),
        };
        if self.below(12) == 0 {
            resource["labels"]["kuma.io/effect"] = "shadow".into();
        }
        resource
    }

    fn world(&mut self) -> World {
        let mode = self.one(&["Disabled", "Exclusive"]);
        let mut all = vec![mesh_in(mode)];
        if self.below(10) == 0 {
            all[0]["mtls"]["backends"][0]["mode"] = "PERMISSIVE".into();
        }
        if mode == "Exclusive" && self.below(3) == 0 {
            let labels = if self.below(2) == 0 {
                json!({})
            } else {
                json!({"app": self.one(&SERVICES)})
            };
            let name = json!({"trustDomain": "shop", "path": "/app/{{ label \"app\" }}"});
            let provider = json!({
                "type": "Bundled",
                "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}},
            });
            all.push(policy(
                "MeshIdentity",
                "id",
                json!({
                    "selector": {"dataplane": {"matchLabels": labels}},
                    "spiffeID": name,
                    "provider": provider,
                }),
            ));
        }
        for (at, service) in SERVICES
            .into_iter()
            .chain([self.one(&SERVICES)])
            .enumerate()
        {
            let mut proxy = transparent(
                &format!("{service}-{}", 1 + at / SERVICES.len()),
                service,
                1 + at as u8,
            );
            proxy["networking"]["inbound"][0]["tags"]["version"] = self.one(&["v1", "v2"]).into();
            if self.below(4) == 0 {
                let admin = json!({
                    "port": 9090,
                    "name": "admin",
                    "tags": {"kuma.io/service": format!("{service}-admin")},
                });
                proxy["networking"]["inbound"]
                    .as_array_mut()
                    .unwrap()
                    .push(admin);
            }
            all.push(proxy);
        }
        let world = settled(all);
        // Some combinations are not valid, such as a permission without items.
        let is_valid = |policy: &Value| {
            decode::decode(
                Kind::by_name(policy["type"].as_str().unwrap()).unwrap(),
                policy,
            )
            .is_ok()
        };
        (0..2 + self.below(7)).fold(world, |world, n| {
            with(
                &world,
                (0..).map(|_| self.policy(&format!("p{n}"))).find(is_valid),
            )
        })
    }
}

/// The seeds of `make test`. So few worlds can be one-sided.
const FEW_SEEDS: u64 = 6;

/// Asks about every outbound that a client loses, with the setting off. No instance behind it may
/// allow any of the requests.
fn check(seeds: std::ops::Range<u64>) {
    let requests = [("GET", "/"), ("POST", "/a"), ("GET", "/a")].map(|(m, p)| Request {
        method: m.into(),
        path: p.into(),
        headers: Vec::new(),
    });
    let are_few = seeds.end - seeds.start <= FEW_SEEDS;
    let mut lost = 0;
    let mut kept = 0;
    // The cache of the automatic side lasts, so its graph is also updated from one random world to
    // the next.
    let memos = [Memo::default(), Memo::default()];
    for seed in seeds {
        let mut random = Random(StdRng::seed_from_u64(seed));
        let world = random.world();
        let client = format!("{}-1", random.one(&SERVICES));
        let all = outbounds(&world, &client, false, &memos[0]);
        let left = outbounds(&world, &client, true, &memos[1]);
        assert!(left.is_subset(&all), "seed {seed}");
        kept += left.len();
        for (_, service) in all.difference(&left) {
            lost += 1;
            for request in &requests {
                let question = Question {
                    service: service.clone(),
                    request: request.clone(),
                    ..asking(&client)
                };
                let calls = explainer(false).why(&world, &question).unwrap().calls;
                let allowed = calls
                    .iter()
                    .flat_map(|call| &call.permissions)
                    .find(|decision| {
                        !matches!(decision.verdict, Verdict::Denied | Verdict::Unreachable)
                    });
                assert!(
                    allowed.is_none(),
                    "{client} loses {service} with IKADA_SEED={seed}: {allowed:?}"
                );
            }
        }
    }
    assert!(
        are_few || (lost > kept / 10 && kept > lost / 10),
        "the worlds are one-sided: {lost} outbounds were lost and {kept} kept"
    );
}

#[test]
fn no_call_that_a_server_allows_is_cut_off() {
    let first = ikada_testkit::seed();
    check(first..first + FEW_SEEDS);
}

#[test]
#[ignore = "long"]
fn no_call_is_cut_off_in_more_meshes() {
    let first = ikada_testkit::seed();
    check(first + FEW_SEEDS..first + 60);
}

#[test]
#[ignore = "soak"]
fn no_call_is_cut_off_in_thousands_of_meshes() {
    let first = ikada_testkit::seed();
    let count: u64 = std::env::var("IKADA_SEEDS").map_or(3000, |text| text.parse().unwrap());
    check(first..first + count);
}

#[test]
fn a_proposal_keeps_the_outbounds_whose_routes_lead_to_a_called_cluster() {
    let backend = json!({"kind": "MeshService", "name": "backend", "port": 8080});
    let propose = |mode: &str, dataplane: &str, clusters: &[&str]| {
        let world = shop(
            mode,
            [
                route("db", json!({"backendRefs": [backend]})),
                transparent("web-2", "web-2", 9),
            ],
        );
        let workload = ObservedWorkload {
            dataplanes: vec![dataplane.into()],
            clusters: clusters.iter().map(|name| (*name).into()).collect(),
        };
        explainer(false)
            .reachable(&world, "default", &[workload])
            .remove(0)
    };
    let lists = |mode, clusters: &[&str]| {
        serde_json::to_value(propose(mode, "cron-1", clusters).lists).unwrap()
    };
    let refs = ["backend", "db"].map(|name| json!({"kind": "MeshService", "name": name}));
    assert_eq!(
        lists(
            "Exclusive",
            &["default_backend__default_msvc_8080", "localhost_8080"]
        ),
        json!({"reachableBackends": {"refs": refs}})
    );
    assert_eq!(
        lists("Disabled", &["web", "gone"]),
        json!({"reachableServices": ["web"]})
    );
    assert_eq!(
        lists("Everywhere", &[]),
        json!({"reachableServices": ["cron"], "reachableBackends": {"refs": []}})
    );
    let none = propose("Exclusive", "cron-1", &[]);
    assert_eq!(
        (
            none.before.listeners - none.after.listeners,
            none.before.clusters - none.after.clusters
        ),
        (5, 5)
    );
    assert_eq!(
        propose("Exclusive", "gone", &[]).error.as_deref(),
        Some("Dataplane \"gone\" does not exist.")
    );
}

#[test]
fn why_and_proposals_find_the_services_of_a_zone_with_an_underscore() {
    let resources = [
        transparent("web-1", "web", 1),
        transparent("db-1", "db", 2),
        mesh_in("Exclusive"),
    ];
    let world = settle(
        with(&World::empty(), resources),
        &ServiceOptions {
            zone: "eu_west".into(),
            ..ServiceOptions::default()
        },
    );
    let settings = Settings {
        zone: "eu_west".into(),
        readiness_port: 9902,
        ..Settings::default()
    };
    let explainer = Explainer {
        settings: Arc::new(settings),
        ..Explainer::default()
    };
    let workload = ObservedWorkload {
        dataplanes: vec!["web-1".into()],
        clusters: vec!["default_db__eu_west_msvc_8080".into()],
    };
    let lists = explainer
        .reachable(&world, "default", &[workload])
        .remove(0)
        .lists;
    assert_eq!(
        json!(lists),
        json!({"reachableBackends": {"refs": [{"kind": "MeshService", "name": "db"}]}})
    );
    let calls = explainer
        .why(
            &world,
            &Question {
                service: "db".into(),
                ..asking("web-1")
            },
        )
        .unwrap()
        .calls;
    assert!(calls[0].listener.is_some(), "{}", calls[0].reason);
}

fn proposal_for(world: &World, clusters: &[String], generates_whole: bool) -> ReachableProposal {
    let workload = ObservedWorkload {
        dataplanes: vec!["web-1".into()],
        clusters: clusters.to_vec(),
    };
    let explainer = Explainer {
        generates_whole,
        ..explainer(false)
    };
    explainer.reachable(world, "default", &[workload]).remove(0)
}

/// Calls each cluster of `web-1` in turn, and returns how many proposals came from excerpts.
fn compare_proposals_with_whole_generation(world: &World) -> usize {
    let resources = generated(world, "web-1", false, &Memo::default());
    let clusters = resources
        .iter()
        .filter(|it| it.type_url == type_urls::CLUSTER);

    let mut excerpts = 0;
    for cluster in clusters {
        let called = [cluster.name.to_string()];
        let [actual, whole] = [false, true].map(|it| proposal_for(world, &called, it));

        assert_eq!(actual.lists, whole.lists, "{called:?}");
        assert_eq!(actual.after, whole.after, "{called:?}");
        assert_eq!(actual.error, whole.error, "{called:?}");
        excerpts += usize::from(actual.before_is_estimate);
    }
    excerpts
}

#[test]
fn excerpts_give_the_lists_of_whole_generation_in_random_meshes() {
    let first = ikada_testkit::seed();

    for seed in first..first + FEW_SEEDS {
        println!("IKADA_SEED={seed}");
        compare_proposals_with_whole_generation(&Random(StdRng::seed_from_u64(seed)).world());
    }
}

#[test]
fn an_excerpt_has_the_routes_to_subsets_mirrors_and_labels() {
    let subset = json!({"kind": "MeshServiceSubset", "name": "db", "tags": {"instance": "db-1"}});
    let by_labels =
        json!({"kind": "MeshService", "labels": {"kuma.io/zone": "default"}, "port": 8080});
    let copy = json!({"backendRef": {"kind": "MeshService", "name": "db"}});
    let routes = [
        route("cron", json!({"backendRefs": [subset]})),
        route(
            "backend",
            json!({"filters": [{"type": "RequestMirror", "requestMirror": copy}]}),
        ),
        route("web", json!({"backendRefs": [by_labels]})),
    ];

    for mode in ["Disabled", "Everywhere", "Exclusive"] {
        let excerpts = compare_proposals_with_whole_generation(&shop(mode, routes.clone()));

        assert!(excerpts > 0, "{mode}");
    }
}

#[test]
fn a_proposal_keeps_the_outbound_that_a_patch_leads_to_a_called_cluster() {
    let cluster = json!({"operation": "Add", "value": "{name: added, type: STATIC}"});
    let filter = json!({
        "operation": "Patch",
        "match": {"name": "envoy.filters.network.tcp_proxy", "origin": "outbound"},
        "jsonPatches": [{"op": "replace", "path": "/cluster", "value": "added"}],
    });
    let changes = json!([{"cluster": cluster}, {"networkFilter": filter}]);
    let spec = json!({"default": {"appendModifications": changes}});
    let mut queue = transparent("queue-1", "queue", 9);
    queue["networking"]["inbound"][0]["tags"]["kuma.io/protocol"] = "tcp".into();
    let world = shop("Disabled", [queue, policy("MeshProxyPatch", "tcp", spec)]);

    let proposal = proposal_for(&world, &["added".to_owned()], false);

    assert_eq!(proposal.lists.reachable_services, ["queue"]);
}

#[test]
fn the_size_before_a_proposal_is_estimated_from_a_sample() {
    let more =
        (10..90).map(|host| transparent(&format!("more-{host}"), &format!("more-{host}"), host));
    let world = shop("Exclusive", more);
    let called = ["default_db__default_msvc_8080".to_owned()];

    let [estimated, exact] = [false, true].map(|it| proposal_for(&world, &called, it));

    assert!(estimated.before_is_estimate);
    assert!(!exact.before_is_estimate);
    assert_eq!(estimated.before.listeners, exact.before.listeners);
    assert_eq!(estimated.before.clusters, exact.before.clusters);
    assert!(estimated.before.bytes.abs_diff(exact.before.bytes) < exact.before.bytes / 50);
}
