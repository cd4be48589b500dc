//! A gateway that follows edits equals one that is generated at once, and reuses all that it can.

use super::{
    backends::Backend,
    gateway_of,
    shared::{ReplicasKey, Slot},
};
use crate::{
    GenerateError, Generated, Generation, Memo, ProxyContext, ProxyMetadata, ProxySecrets,
    Settings, generate::with_view, generate_traced, policies::matching, type_urls,
    wire::encode::encode,
};
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use ikada_model::{Json, Key, Kind, Labels, Timestamp, labels, mesh::installed};
use ikada_policy::{
    MatchOptions, Matched,
    budget::{self, Limits},
};
use ikada_world::{Command, EntryMeta, Expect, Op, Put, World};
use proptest::{collection::vec, prelude::*, sample::select};
use prost::Message;
use serde_json::{Value, json};
use std::sync::Arc;

const MESH: &str = "default";
/// The last one has a tag of its own.
const REPLICAS: [&str; 3] = ["edge-0", "edge-1", "edge-2"];

fn put(kind: Kind, name: &str, spec: Value) -> Put {
    Put::new(
        Key::new(kind, MESH, name),
        Labels::new(),
        Json::from_value(&spec),
    )
}

fn on_gateway(tags: Value, mut items: Vec<Value>) -> Value {
    for item in items.iter_mut().filter(|item| item["targetRef"].is_null()) {
        item["targetRef"] = json!({"kind": "Mesh"});
    }
    json!({"targetRef": {"kind": "MeshGateway", "name": "edge", "tags": tags}, "to": items})
}

fn gateway(listeners: Value) -> Put {
    let selectors = json!([{"match": {"kuma.io/service": "edge"}}]);
    put(
        Kind::MeshGateway,
        "edge",
        json!({"selectors": selectors, "conf": {"listeners": listeners}}),
    )
}

fn timeout_on_route(route: &str) -> Put {
    let conf = json!({"http": {"requestTimeout": "7s"}});
    let spec = json!({
        "targetRef": {"kind": "MeshHTTPRoute", "name": route},
        "to": [{"targetRef": {"kind": "Mesh"}, "default": conf}],
    });
    put(Kind::MeshTimeout, "of-route", spec)
}

#[derive(Clone, Default)]
struct Site {
    world: World,
    settings: Settings,
}

impl Site {
    fn new(listeners: Value) -> Site {
        let mut site = Site::default();
        site.put(put(Kind::Mesh, MESH, json!({})));
        site.put(gateway(listeners));
        for (number, name) in REPLICAS.into_iter().enumerate() {
            let tags = json!({"kuma.io/service": "edge", "version": (number / 2).to_string()});
            let networking = json!({
                "address": format!("192.0.2.{number}"),
                "gateway": {"type": "BUILTIN", "tags": tags},
            });
            site.put(put(
                Kind::Dataplane,
                name,
                json!({"networking": networking}),
            ));
        }
        site
    }

    fn put(&mut self, put: Put) {
        self.apply(Op::Put(put));
    }

    fn apply(&mut self, op: Op) {
        let index = self.world.index() + 1;
        let time = Timestamp::from_millis(index);
        let is_put = matches!(op, Op::Put(_));
        let command = Command {
            id: u128::from(index).to_be_bytes(),
            ops: vec![op],
        };
        let (world, _, outcome) = self.world.apply(EntryMeta { index, time }, &command);
        assert!(outcome.is_ok() || !is_put);
        self.world = world;
    }

    fn with_context<T>(&self, replica: &str, work: impl FnOnce(&ProxyContext<'_>) -> T) -> T {
        work(&ProxyContext {
            world: &self.world,
            dataplane: self.world.find(Kind::Dataplane, MESH, replica).unwrap(),
            metadata: &ProxyMetadata::default(),
            settings: &self.settings,
            secrets: &ProxySecrets::dummy(),
            include_shadow: false,
        })
    }

    fn generate(&self, replica: &str, memo: &Memo) -> Generation {
        self.with_context(replica, |context| generate_traced(context, memo))
    }

    fn resources(&self, replica: &str, memo: &Memo) -> Vec<Generated> {
        self.generate(replica, memo).resources.unwrap()
    }

    /// The smallest budget within which the gateway's part of a generation fits.
    fn least_budget(&self, memo: &Memo) -> Limits {
        let cost = self.with_context(REPLICAS[0], |context| {
            with_view(context, memo, |proxy| {
                let matched = matching::without_http_routes(
                    proxy,
                    context.dataplane,
                    &MatchOptions::default(),
                );
                Ok(budget::measure(|| super::add(proxy, &mut Default::default(), &matched)).1)
            })
        });
        let cost = cost.unwrap();
        let least = |limits: fn(usize) -> Limits| {
            (0..32).rev().fold(0, |too_few, bit| {
                let more = too_few + (1 << bit);
                budget::run(limits(more), || budget::charge(cost)).map_or(more, |()| too_few)
            }) + 1
        };
        Limits {
            bytes: least(|bytes| Limits {
                bytes,
                ..Limits::PROXY
            }),
            steps: least(|steps| Limits {
                steps,
                ..Limits::PROXY
            }),
        }
    }

    /// Returns the backend of each cached rule. It is allocated whenever its rule is encoded.
    fn encoded_rules(&self, memo: &Memo) -> Vec<Arc<Backend>> {
        let key = self.with_context(REPLICAS[0], |context| {
            with_view(context, memo, |proxy| {
                Ok(ReplicasKey::of(
                    proxy,
                    gateway_of(proxy),
                    &Matched::default(),
                ))
            })
        });
        let slot = memo.intern(key.unwrap(), Slot::default);
        let state = slot.state.lock().unwrap();
        state.as_ref().unwrap().routing.value.backends.to_vec()
    }
}

const ROUTES: usize = 100;

fn route(number: usize, hosts: usize, weight: usize) -> Put {
    let backend = json!({"kind": "MeshService", "name": format!("s{number}"), "weight": weight});
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": format!("/{number}")}}],
        "default": {"backendRefs": [backend]},
    });
    let item = json!({"hostnames": [format!("h{}.test", number % hosts)], "rules": [rule]});
    put(
        Kind::MeshHTTPRoute,
        &format!("r{number}"),
        on_gateway(json!({}), vec![item]),
    )
}

fn large_site(hosts: usize) -> Site {
    let mut site = Site::new(json!([{"port": 80, "protocol": "HTTP"}]));
    (0..ROUTES).for_each(|number| site.put(route(number, hosts, 1)));
    site.put(timeout_on_route("r7"));
    site
}

/// The types of the resources whose bytes are not shared with `others`.
fn unshared(resources: &[Generated], others: &[Generated]) -> Vec<&'static str> {
    let is_own = |one: &&Generated| {
        others
            .iter()
            .all(|other| other.bytes.as_ptr() != one.bytes.as_ptr())
    };
    resources
        .iter()
        .filter(is_own)
        .map(|one| one.type_url)
        .collect()
}

#[test]
fn replicas_share_their_routes_clusters_and_endpoints() {
    let site = large_site(ROUTES);
    let memo = Memo::default();
    let first = site.resources(REPLICAS[0], &memo);
    let second = site.resources(REPLICAS[1], &memo);
    assert!(second.len() > 2 * ROUTES);
    assert_eq!(
        unshared(&second, &first),
        [type_urls::LISTENER, type_urls::RUNTIME]
    );
}

#[test]
fn an_edit_encodes_only_its_own_rule() {
    for hosts in [1, ROUTES] {
        let mut site = large_site(hosts);
        let memo = Memo::default();
        let of_new_backend = [type_urls::CLUSTER, type_urls::ENDPOINT, type_urls::ROUTE];
        for (number, expected) in [(7, &[type_urls::ROUTE][..]), (ROUTES, &of_new_backend)] {
            let before = site.resources(REPLICAS[0], &memo);
            let old_rules = site.encoded_rules(&memo);
            site.put(route(number, hosts, 2));
            memo.tidy(&site.world, &site.settings, |_| true);
            site.resources(REPLICAS[1], &memo);
            let after = site.resources(REPLICAS[0], &memo);
            let mut rules = site.encoded_rules(&memo);
            rules.retain(|rule| !old_rules.iter().any(|old| Arc::ptr_eq(old, rule)));
            assert_eq!(rules.len(), 1);
            assert_eq!(unshared(&after, &before), expected);
            let is_new = |one: &&Generated| before.iter().all(|old| old.version != one.version);
            assert_eq!(after.iter().filter(is_new).count(), expected.len());
            assert!(after == site.resources(REPLICAS[0], &Memo::default()));
        }
    }
}

#[test]
fn an_edit_frees_the_previous_routes() {
    let mut site = large_site(ROUTES);
    let memo = Memo::default();
    let mut before = site.resources(REPLICAS[0], &memo);
    before.retain(|one| one.type_url == type_urls::ROUTE);
    let policy = Arc::downgrade(site.world.find(Kind::MeshHTTPRoute, MESH, "r3").unwrap());
    site.put(route(3, ROUTES, 2));
    site.resources(REPLICAS[0], &memo);
    assert!(before[0].bytes.is_unique());
    assert_eq!(policy.strong_count(), 0);
}

#[test]
fn a_gateway_recovers_from_an_edit_that_exceeds_the_budget() {
    let mut site = Site::new(json!([{"port": 80, "protocol": "HTTP"}]));
    site.settings.budget.bytes = 1 << 20;
    let memo = Memo::default();
    site.put(route(0, 1, 1));
    let before = site.resources(REPLICAS[0], &memo);
    let hostnames: Vec<String> = (0..500).map(|number| format!("h{number}.test")).collect();
    let wide = on_gateway(
        json!({}),
        vec![json!({"hostnames": hostnames, "rules": []})],
    );
    site.put(put(Kind::MeshHTTPRoute, "r0", wide));
    let failed = site.generate(REPLICAS[0], &memo).resources;
    assert!(matches!(failed, Err(GenerateError::OverBudget { .. })));
    site.put(route(0, 1, 1));
    assert_eq!(site.resources(REPLICAS[0], &memo), before);
}

fn listeners() -> Vec<Value> {
    vec![
        json!({"port": 80, "protocol": "HTTP", "tags": {"side": "a"}}),
        json!({"port": 80, "protocol": "HTTP", "hostname": "*.b.test"}),
        json!({"port": 79, "protocol": "TCP", "tags": {"side": "a"}}),
        json!({"port": 81, "protocol": "HTTP", "hostname": "a.test"}),
    ]
}

fn any_rule() -> impl Strategy<Value = Value> {
    let path = |kind: &str, value: &str| json!({"path": {"type": kind, "value": value}});
    let matches = vec![
        json!([path("PathPrefix", "/")]),
        json!([path("PathPrefix", "/a")]),
        json!([path("Exact", "/a"), path("PathPrefix", "/a/b")]),
        // These two differ, but have the same hash.
        json!([{"headers": [{"name": "x", "value": "1"}]}]),
        json!([{"headers": [{"name": "x", "value": "1", "type": "Exact"}]}]),
    ];
    let rewrite = json!({"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/new"}});
    let web = json!({"kind": "MeshService", "name": "web"});
    let mut filtered = web.clone();
    filtered["filters"] = json!([{"type": "URLRewrite", "urlRewrite": rewrite}]);
    let confs = vec![
        json!({"backendRefs": [{"kind": "MeshService", "name": "web"}]}),
        json!({"backendRefs": [{"kind": "MeshService", "name": "web", "port": 80}]}),
        json!({"backendRefs": [{"kind": "MeshService", "name": "api", "weight": 3}]}),
        json!({"filters": [{"type": "URLRewrite", "urlRewrite": rewrite}]}),
        json!({"gatewayApi": {"rank": "a"}, "timeouts": {"request": "9s"}, "backendRefs": [web]}),
        json!({"gatewayApi": {"rank": "b"}, "backendRefs": [filtered, web]}),
        json!({"gatewayApi": {"rank": "c"}, "backendRefs": [web]}),
        json!({"filters": [{"type": "CORS", "cors": {"allowOrigins": ["https://a.test"]}}]}),
    ];
    (select(matches), select(confs))
        .prop_map(|(matches, conf)| json!({"matches": matches, "default": conf}))
}

fn any_route() -> impl Strategy<Value = Op> {
    let names = vec![
        "a.test", "A.test", "c.b.test", "*.b.test", "*.test", "a.*", "*", "no host",
    ];
    let target = prop_oneof![
        20 => Just(json!({"kind": "Mesh"})),
        2 => Just(json!({"kind": "MeshService", "name": "web"})),
        1 => Just(json!({"kind": "MeshSubset"})),
    ];
    let item = (target, vec(select(names), 0..3), vec(any_rule(), 0..3)).prop_map(
        |(target, names, rules)| json!({"targetRef": target, "hostnames": names, "rules": rules}),
    );
    let tags = select(vec![
        json!({}),
        json!({}),
        json!({"side": "a"}),
        json!({"version": "1"}),
    ]);
    let is_shadow = prop::bool::weighted(0.1);
    (0..4, tags, vec(item, 1..3), is_shadow).prop_map(|(number, tags, items, is_shadow)| {
        let mut route = put(
            Kind::MeshHTTPRoute,
            &format!("r{number}"),
            on_gateway(tags, items),
        );
        if is_shadow {
            route
                .labels
                .insert(labels::EFFECT.to_owned(), "shadow".to_owned());
        }
        Op::Put(route)
    })
}

/// Writes or deletes something else that a gateway depends on.
fn any_other_change() -> impl Strategy<Value = Op> {
    let web = json!({"kuma.io/service": "web"});
    let all = json!([{"match": {"kuma.io/service": "*"}}]);
    let policy = |kind, item| put(kind, "one", on_gateway(json!({}), vec![item]));
    let backends = json!([{"kind": "MeshService", "name": "web"}]);
    let instance = json!({"address": "192.0.2.9", "inbound": [{"port": 80, "tags": web}]});
    let older = json!({
        "matches": [{"path": {"match": "PREFIX", "value": "/old"}}],
        "backends": [{"destination": web}],
    });
    let timeout = json!({"http": {"requestTimeout": "3s"}});
    let with_direct_backend = |endpoint: &str| {
        let conf = json!({
            "listeners": listeners(),
            "directBackends": [{"name": "web", "endpoints": [endpoint]}],
            "udpListeners": [{"port": 80, "backends": [{"endpoints": [endpoint]}]}],
        });
        put(
            Kind::MeshGateway,
            "edge",
            json!({"selectors": all, "conf": conf}),
        )
    };
    let puts = vec![
        with_direct_backend("192.0.2.7:80"),
        with_direct_backend("192.0.2.8:80"),
        gateway(json!(listeners()[1..])),
        timeout_on_route("r0"),
        route(0, 1, 1),
        route(1, 1, 1),
        policy(
            Kind::MeshRetry,
            json!({"default": {"http": {"numRetries": 2}}}),
        ),
        policy(
            Kind::MeshTCPRoute,
            json!({"rules": [{"default": {"backendRefs": backends}}]}),
        ),
        put(Kind::Dataplane, "web", json!({"networking": instance})),
        put(
            Kind::MeshService,
            "web",
            json!({"selector": {"dataplaneTags": web}, "ports": [{"port": 80}]}),
        ),
        put(
            Kind::ExternalService,
            "web",
            json!({"networking": {"address": "192.0.2.8:80"}, "tags": web}),
        ),
        put(
            Kind::Timeout,
            "one",
            json!({"sources": all, "destinations": all, "conf": timeout}),
        ),
        put(
            Kind::MeshGatewayRoute,
            "one",
            json!({"selectors": all, "conf": {"http": {"rules": [older]}}}),
        ),
    ];
    (select(puts), prop::bool::weighted(0.3)).prop_map(|(put, is_deleted)| {
        if is_deleted {
            Op::Delete {
                key: put.key,
                expect: Expect::Any,
            }
        } else {
            Op::Put(put)
        }
    })
}

fn mesh_in_mode(is_ikada: bool) -> Op {
    let mut mesh = put(Kind::Mesh, MESH, json!({}));
    if is_ikada {
        mesh.labels = installed::labels();
    }
    Op::Put(mesh)
}

fn any_change() -> impl Strategy<Value = Op> {
    prop_oneof![
        5 => any_route(),
        5 => any_other_change(),
        1 => any::<bool>().prop_map(mesh_in_mode),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 50, ..ProptestConfig::with_cases(24) })]

    #[test]
    fn following_edits_equals_generating_at_once(
        is_ikada in any::<bool>(),
        changes in vec(any_change(), 8..20),
    ) {
        check_changes(is_ikada, changes);
    }
}

fn check_changes(is_ikada: bool, changes: Vec<Op>) {
    let mut site = Site::new(json!(listeners()));
    site.apply(mesh_in_mode(is_ikada));
    let memo = Memo::default();
    // The search for an ExternalService is charged for those of other services too, but they are
    // no input of its result. So its cached cost can be outdated.
    let mut has_exact_steps = true;
    for (change, replica) in changes.into_iter().zip(REPLICAS.into_iter().cycle()) {
        site.apply(change);
        has_exact_steps &= site.world.list(Kind::ExternalService).next().is_none();
        let charged = site.least_budget(&memo);
        let expected = site.least_budget(&Memo::default());
        assert_eq!(charged.bytes, expected.bytes);
        if has_exact_steps {
            assert_eq!(charged.steps, expected.steps);
        }
        let followed = site.generate(replica, &memo);
        // This route selects nothing, but it makes the gateway merge all routes without its index.
        let mut reference = site.clone();
        let spec = json!({"targetRef": {"kind": "MeshHTTPRoute", "name": "absent"}});
        reference.put(put(Kind::MeshHTTPRoute, "unindexed", spec));
        let at_once = reference.generate(replica, &Memo::default());
        assert_eq!(followed.reach, at_once.reach);
        assert_eq!(followed.resources, at_once.resources);
        for resource in followed.resources.unwrap() {
            if resource.type_url == type_urls::ROUTE {
                let whole = RouteConfiguration::decode(resource.bytes.clone()).unwrap();
                assert_eq!(encode(&whole), resource.bytes);
            }
        }
    }
}
