//! `diff` in meshes where teams and services have policies of their own. The answer for all proxies
//! together must say what the answers for each single proxy say, which is generated whole.

use crate::{mesh, policy, with};
use ikada_api_types::explain::{Impact, Verdict};
use ikada_controllers::{ServiceOptions, settle};
use ikada_explain::{Explainer, Scope};
use ikada_model::{Key, Kind};
use ikada_policy::deadline::Waiter;
use ikada_world::World;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};
use std::{cell::Cell, collections::BTreeSet, time::Duration};

const SERVICES: usize = 6;
const INSTANCES: usize = 2;
const TEAM_SIZE: usize = 2;
const ALL: Scope<'_> = Scope {
    includes: &|_| true,
    shows_content: &|_| true,
};

fn explainer(max_listed_pairs: usize) -> Explainer {
    Explainer {
        max_listed_pairs,
        time_limit: Duration::from_secs(600),
        ..Explainer::default()
    }
}

fn instance(service: usize, number: usize) -> Value {
    let tags = json!({"kuma.io/service": format!("s{service}"), "kuma.io/protocol": "http"});
    json!({
        "type": "Dataplane",
        "name": format!("s{service}-{number}"),
        "labels": {
            "app": format!("s{service}"),
            "team": format!("t{}", service / TEAM_SIZE),
            "host": format!("h{service}-{number}"),
        },
        "networking": {
            "address": format!("10.0.{number}.{}", service + 1),
            "inbound": [{"port": 8080, "tags": tags}],
            "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
        },
    })
}

fn company(services: usize, policies: impl IntoIterator<Item = Value>) -> World {
    let mut exclusive = mesh(true);
    exclusive["meshServices"] = json!({"mode": "Exclusive"});
    let instances = (0..services).flat_map(|it| (0..INSTANCES).map(move |n| instance(it, n)));

    let stored = with(&World::empty(), instances.chain([exclusive]));
    with(&settle(stored, &ServiceOptions::default()), policies)
}

fn selector(label: &str, value: String) -> Value {
    json!({"kind": "Dataplane", "labels": {label: value}})
}

fn service(number: usize) -> Value {
    json!({"kind": "MeshService", "labels": {"kuma.io/display-name": format!("s{number}")}})
}

fn ids(clients: impl IntoIterator<Item = usize>) -> Vec<Value> {
    let id = |client| json!({"type": "Exact", "value": format!("spiffe://default/s{client}")});
    let items = clients.into_iter().map(|it| json!({"spiffeID": id(it)}));
    items.collect()
}

fn permission(name: &str, target: Value, conf: Value) -> Value {
    let spec = json!({"targetRef": target, "rules": [{"default": conf}]});
    policy("MeshTrafficPermission", name, spec)
}

fn outbound_policy(kind: &str, name: &str, [target, to]: [Value; 2], conf: Value) -> Value {
    let spec = json!({"targetRef": target, "to": [{"targetRef": to, "default": conf}]});
    policy(kind, name, spec)
}

/// A route for a part of the requests to a service.
fn api_route(number: usize) -> Value {
    let matches = json!([{"path": {"type": "PathPrefix", "value": format!("/api/{number}")}}]);
    let rules = json!([{"matches": matches, "default": {}}]);
    let to = json!([{"targetRef": service(number), "rules": rules}]);
    policy("MeshHTTPRoute", &format!("api-{number}"), json!({"to": to}))
}

/// It replaces the connection manager of an outbound, which drains that.
fn tcp_route(name: &str, target: Value, number: usize) -> Value {
    let mut backend = service(number);
    backend["port"] = 8080.into();
    let rules = json!([{"default": {"backendRefs": [backend]}}]);
    let to = json!([{"targetRef": service(number), "rules": rules}]);
    policy("MeshTCPRoute", name, json!({"targetRef": target, "to": to}))
}

struct RandomPolicies(StdRng);

impl RandomPolicies {
    fn below(&mut self, end: usize) -> usize {
        self.0.random_range(..end)
    }

    fn target(&mut self) -> Value {
        let service = self.below(SERVICES);
        match self.below(12) {
            0..4 => json!({"kind": "Mesh"}),
            4..7 => selector("team", format!("t{}", service / TEAM_SIZE)),
            7..10 => selector("app", format!("s{service}")),
            10 => selector("host", format!("h{service}-1")),
            _ => json!({"kind": "Dataplane", "name": format!("s{service}-0")}),
        }
    }

    /// Most policies are for one service and all clients, or for all services and some clients.
    fn ends(&mut self) -> [Value; 2] {
        let target = self.target();
        let is_for_one = (target["kind"] == "Mesh") == (self.below(5) > 0);
        if is_for_one {
            [target, service(self.below(SERVICES))]
        } else {
            [target, json!({"kind": "Mesh"})]
        }
    }

    /// The few lengths often coincide, also with the defaults.
    fn timeouts(&mut self) -> Value {
        let length = ["0s", "5s", "15s", "20s"].choose(&mut self.0).copied();
        match self.below(4) {
            0 => json!({"idleTimeout": length}),
            1 => json!({"http": {"streamIdleTimeout": length}}),
            _ => json!({"http": {"requestTimeout": length}}),
        }
    }

    fn route(&mut self, name: &str) -> Value {
        // One of the backends does not exist.
        let mut backend = service(self.below(SERVICES + 1));
        backend["port"] = 8080.into();
        let mut conf = json!({"backendRefs": [backend]});
        if self.below(3) == 0 {
            conf["timeouts"] = json!({"request": "20s"});
        }

        let rule =
            json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": conf});
        let to = json!([{"targetRef": service(self.below(SERVICES)), "rules": [rule]}]);
        policy(
            "MeshHTTPRoute",
            name,
            json!({"targetRef": self.target(), "to": to}),
        )
    }

    /// The few names make it replace an earlier policy at times.
    fn policy(&mut self) -> Value {
        let name = format!("p{}", self.below(10));
        let number = 1 + self.below(2);
        match self.below(11) {
            0 => self.route(&name),
            10 => tcp_route(&name, self.target(), self.below(SERVICES)),
            1 => {
                let conf = json!({"http": {"numRetries": number}});
                outbound_policy("MeshRetry", &name, self.ends(), conf)
            }
            2 => {
                let conf = json!({"connectionLimits": {"maxConnections": number}});
                outbound_policy("MeshCircuitBreaker", &name, self.ends(), conf)
            }
            3 | 4 => {
                let list = ["allow", "deny"][number - 1];
                let clients = ids([self.below(SERVICES), self.below(SERVICES)]);
                permission(&name, self.target(), json!({list: clients}))
            }
            _ => outbound_policy("MeshTimeout", &name, self.ends(), self.timeouts()),
        }
    }
}

fn drains(impact: &Impact) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for proxy in &impact.proxies {
        let name = &proxy.id.name;
        lines.extend(
            proxy
                .drains
                .iter()
                .map(|it| format!("{name} drains: {}", it.reason)),
        );
    }
    lines
}

/// All that does not depend on which proxy or service is the example.
fn conclusions(impact: &Impact) -> BTreeSet<String> {
    assert!(impact.is_complete(), "{impact:?}");

    let mut lines = drains(impact);
    for proxy in &impact.proxies {
        let name = &proxy.id.name;
        for change in proxy.changes.iter().map(|at| &impact.changes[*at]) {
            let side = change
                .name
                .split(':')
                .next()
                .filter(|_| change.kind == "Listener");
            lines.insert(format!(
                "{name}: {:?} {} {side:?}",
                change.outcome, change.kind
            ));
        }
    }
    for call in &impact.permissions {
        lines.insert(format!(
            "{} -> {}: {:?}",
            call.client, call.service, call.after
        ));
    }
    for call in impact.unreachable.iter().flat_map(|found| &found.calls) {
        lines.insert(format!("{} loses {}", call.client, call.destination));
    }
    lines
}

fn conclusions_one_by_one(before: &World, after: &World) -> BTreeSet<String> {
    let whole = Explainer {
        generates_whole: true,
        ..explainer(usize::MAX)
    };

    let mut lines = BTreeSet::new();
    for proxy in after.list(Kind::Dataplane) {
        let scope = Scope {
            includes: &|key| *key == proxy.key,
            shows_content: &|_| false,
        };
        lines.extend(conclusions(&whole.impact(before, after, &scope)));
    }
    lines
}

fn run(seed: u64) {
    let mut random = RandomPolicies(StdRng::seed_from_u64(seed));
    let open = permission("open", json!({"kind": "Mesh"}), json!({"allow": ids(0..4)}));
    let mut world = company(SERVICES, [open]);
    for _ in 0..16 {
        world = with(&world, [random.policy()]);
    }

    let explainers = [0, 20, 2500].map(explainer);
    for _ in 0..3 {
        let before = world.clone();
        let written = Vec::from_iter((0..=random.below(3)).map(|_| random.policy()));
        for policy in &written {
            world = with(&world, [policy.clone()]);
        }

        let expected = conclusions_one_by_one(&before, &world);
        for explainer in &explainers {
            let impact = explainer.impact(&before, &world, &ALL);
            let actual = conclusions(&impact);
            assert!(
                actual == expected,
                "seed {seed}, {} pairs, {}\nmissing: {:#?}\nextra: {:#?}",
                explainer.max_listed_pairs,
                json!(written),
                &expected - &actual,
                &actual - &expected,
            );

            let forecast = explainer.drains(&before, &world, &ALL);
            assert_eq!(drains(&forecast), drains(&impact), "seed {seed}");
        }
    }
}

#[test]
fn groups_of_proxies_conclude_what_single_proxies_do() {
    let first = ikada_testkit::seed();
    (first..first + 2).for_each(run);
}

#[test]
#[ignore = "soak"]
fn groups_of_proxies_conclude_the_same_for_many_seeds() {
    let first = ikada_testkit::seed();
    (first..first + 500).for_each(run);
}

/// Each team has another idle timeout, and each service a timeout for the calls to it.
fn timeouts_of(services: usize) -> Vec<Value> {
    let mut all = Vec::new();
    for number in 0..services {
        all.push(request_timeout(number, "10s"));
    }
    for team in 0..services / TEAM_SIZE {
        let ends = [
            selector("team", format!("t{team}")),
            json!({"kind": "Mesh"}),
        ];
        let conf = json!({"idleTimeout": format!("{}s", 600 + team)});
        all.push(outbound_policy(
            "MeshTimeout",
            &format!("t{team}"),
            ends,
            conf,
        ));
    }
    all
}

fn request_timeout(number: usize, length: &str) -> Value {
    let ends = [json!({"kind": "Mesh"}), service(number)];
    let conf = json!({"http": {"requestTimeout": length}});
    outbound_policy("MeshTimeout", &format!("s{number}"), ends, conf)
}

/// The permission of `s0`. A narrowed one lacks the client `s1`.
fn narrowed_permission(is_narrowed: bool) -> Value {
    let conf = json!({"allow": ids(usize::from(is_narrowed) + 1..4)});
    permission("open", selector("app", "s0".to_owned()), conf)
}

#[test]
fn a_large_answer_generates_one_client_for_teams_whose_own_timeouts_stay() {
    let breakers = (0..10).map(|team| {
        let conf = json!({"connectionLimits": {"maxConnections": 100 + team}});
        team_policy("MeshCircuitBreaker", team, conf)
    });
    let before = with(
        &company(20, timeouts_of(20)),
        breakers.chain([narrowed_permission(false)]),
    );
    let timeouts = Vec::from_iter((0..10).map(|it| request_timeout(it, "9s")));
    let with_permission = [timeouts.clone(), vec![narrowed_permission(true)]].concat();

    for (written, evaluated) in [(timeouts, 1), (vec![api_route(3)], 1), (with_permission, 2)] {
        let impact = explainer(50).impact(&before, &with(&before, written), &ALL);

        assert!(impact.is_complete());
        assert_eq!(impact.proxies.len(), 20 * INSTANCES);
        assert_eq!(impact.evaluated, evaluated);
    }
}

#[test]
fn a_trace_for_all_is_generated_for_one_of_the_servers_that_differ_only_in_their_permissions() {
    let permissions = (0..SERVICES).map(|it| {
        let name = format!("s{it}");
        permission(
            &name,
            selector("app", name.clone()),
            json!({"allow": ids([it])}),
        )
    });
    let before = company(SERVICES, permissions);
    let zipkin = json!({"type": "Zipkin", "zipkin": {"url": "http://192.0.2.1:9411/spans"}});
    let trace = policy(
        "MeshTrace",
        "all",
        json!({"default": {"backends": [zipkin]}}),
    );
    let after = with(&before, [trace]);

    let impact = explainer(50).impact(&before, &after, &ALL);

    assert_eq!(impact.evaluated, 1);
    assert_eq!(
        conclusions(&impact),
        conclusions_one_by_one(&before, &after)
    );
}

#[test]
fn a_denied_address_changes_the_same_listeners_in_a_large_answer() {
    let before = company(2, []);
    let conf = json!({"deny": [{"plainTextFrom": "192.0.2.7"}]});
    let after = with(
        &before,
        [permission("closed", selector("app", "s0".to_owned()), conf)],
    );

    let [large, small] = [0, 2500].map(|pairs| explainer(pairs).impact(&before, &after, &ALL));

    assert!(!large.changes.is_empty());
    assert_eq!(large.changes, small.changes);
}

#[test]
fn a_forecast_generates_no_sidecar_for_the_timeouts_of_outbounds() {
    let before = with(&company(20, timeouts_of(20)), [narrowed_permission(false)]);
    let timeout = request_timeout(0, "9s");

    for (written, evaluated) in [
        (vec![timeout.clone()], 0),
        (vec![timeout.clone(), narrowed_permission(true)], 1),
        (vec![timeout, api_route(3)], 1),
    ] {
        let forecast = explainer(50).drains(&before, &with(&before, written), &ALL);

        assert!(forecast.changed_proxies().is_complete());
        assert_eq!(forecast.evaluated, evaluated);
    }
}

#[test]
fn of_many_new_policies_one_proxy_lists_all_and_the_others_each_outcome() {
    let before = company(20, []);
    let broken = tcp_route("raw", json!({"kind": "Mesh"}), 19);
    let routes = (0..19).map(api_route).chain([broken]);
    let after = with(&before, routes.chain(timeouts_of(20)));

    let impact = explainer(50).impact(&before, &after, &ALL);

    assert_eq!(
        conclusions(&impact),
        conclusions_one_by_one(&before, &after)
    );
    let mut listed = Vec::new();
    for proxy in &impact.proxies {
        let changes = proxy.changes.iter().map(|at| &impact.changes[*at]);
        let listeners = Vec::from_iter(changes.filter(|it| it.kind == "Listener"));
        let services: usize = listeners.iter().map(|it| 1 + it.similar_services).sum();

        assert!(services >= 20, "{}", proxy.id.name);
        listed.push(listeners.len());
    }
    listed.dedup();
    assert_eq!(listed, [20, 2]);
}

#[test]
fn a_team_whose_new_timeout_equals_that_of_a_sample_is_compared_for_all_services() {
    let lengths = ["1s", "2s", "3s", "4s"];
    let before = company(4, (0..4).map(|it| request_timeout(it, lengths[it])));
    let of_team = |team: usize, length: &str| {
        team_policy(
            "MeshTimeout",
            team,
            json!({"http": {"requestTimeout": length}}),
        )
    };
    let after = with(&before, [of_team(0, "9s"), of_team(1, "1s")]);

    let impact = explainer(0).impact(&before, &after, &ALL);

    assert_eq!(
        conclusions(&impact),
        conclusions_one_by_one(&before, &after)
    );
    let last = impact.proxies.last().unwrap();
    assert_eq!((last.id.name.as_str(), last.changes.len()), ("s3-1", 3));
}

fn team_policy(kind: &str, team: usize, conf: Value) -> Value {
    let name = format!("t{team}");
    let ends = [selector("team", name.clone()), json!({"kind": "Mesh"})];
    outbound_policy(kind, &name, ends, conf)
}

/// Each changed field of each proxy, with its values.
fn changed_fields(impact: &Impact) -> BTreeSet<String> {
    assert!(impact.is_complete(), "{impact:?}");

    let mut lines = BTreeSet::new();
    for proxy in &impact.proxies {
        for change in proxy.changes.iter().map(|at| &impact.changes[*at]) {
            lines.insert(format!("{}: {change:?}", proxy.id.name));
        }
        lines.insert(format!("{}: {:?}", proxy.id.name, proxy.drains));
    }
    lines
}

#[test]
fn each_team_is_shown_the_timeouts_that_its_whole_proxies_have() {
    let request = |length: &str| json!({"http": {"requestTimeout": length}});
    let timeout = |team: usize, conf: Value| team_policy("MeshTimeout", team, conf);
    let breaker = |team: usize| {
        let conf = json!({"connectionLimits": {"maxConnections": 512}});
        team_policy("MeshCircuitBreaker", team, conf)
    };
    let mut shadow = timeout(4, request("7s"));
    shadow["labels"] = json!({"kuma.io/effect": "shadow"});
    let before = company(
        12,
        [
            timeout(0, json!({"idleTimeout": "10m"})),
            timeout(1, json!({"idleTimeout": "20m"})),
            timeout(2, request("8s")),
            timeout(3, request("9s")),
            shadow,
            breaker(0),
            breaker(1),
        ],
    );

    let mesh = json!({"kind": "Mesh"});
    let http = json!({"requestTimeout": "9s", "maxStreamDuration": "1m"});
    let conf = json!({"connectionTimeout": "3s", "idleTimeout": "10m", "http": http});
    let for_all = outbound_policy("MeshTimeout", "all", [mesh.clone(), mesh], conf);

    let further = |team: usize| {
        let mut second = timeout(team, request("8s"));
        second["name"] = format!("further-{team}").into();
        second
    };

    let whole = Explainer {
        generates_whole: true,
        ..explainer(usize::MAX)
    };
    // With these limits an answer shares clients, and still lists every service.
    for (max_listed_pairs, written) in [
        (100, vec![request_timeout(0, "9s")]),
        (100, vec![for_all]),
        (100, vec![api_route(0), request_timeout(0, "9s")]),
        (100, vec![api_route(0)]),
        (100, vec![tcp_route("raw", json!({"kind": "Mesh"}), 0)]),
        (30, vec![further(0), further(1)]),
        (30, [2, 3].map(|it| timeout(it, request("30s"))).to_vec()),
    ] {
        let after = with(&before, written);

        let actual = changed_fields(&explainer(max_listed_pairs).impact(&before, &after, &ALL));

        assert!(!actual.is_empty());
        assert_eq!(actual, changed_fields(&whole.impact(&before, &after, &ALL)));
    }
}

#[test]
fn a_team_whose_own_timeout_equals_the_new_one_stands_for_no_other() {
    let of_team = |team: usize, length: &str| {
        let ends = [
            selector("team", format!("t{team}")),
            json!({"kind": "Mesh"}),
        ];
        let conf = json!({"http": {"requestTimeout": length}});
        outbound_policy("MeshTimeout", &format!("t{team}"), ends, conf)
    };
    let before = company(4, [of_team(0, "9s"), of_team(1, "8s")]);
    let mut stronger = request_timeout(3, "9s");
    stronger["spec"]["targetRef"] =
        json!({"kind": "MeshSubset", "tags": {"kuma.io/protocol": "http"}});

    let impact = explainer(0).impact(&before, &with(&before, [stronger]), &ALL);

    let names = Vec::from_iter(impact.proxies.iter().map(|it| it.id.name.as_str()));
    assert_eq!(names, ["s2-0", "s2-1", "s3-0", "s3-1"]);
}

#[test]
fn a_route_to_another_service_adds_no_cluster() {
    let mut backend = service(1);
    backend["port"] = 8080.into();
    let matches = json!([{"path": {"type": "PathPrefix", "value": "/api"}}]);
    let rules = json!([{"matches": matches, "default": {"backendRefs": [backend]}}]);
    let to = json!([{"targetRef": service(0), "rules": rules}]);
    let before = company(2, []);
    let after = with(
        &before,
        [policy("MeshHTTPRoute", "moved", json!({"to": to}))],
    );

    let impact = explainer(2500).impact(&before, &after, &ALL);

    let kinds = BTreeSet::from_iter(impact.changes.iter().map(|it| it.kind.as_str()));
    assert_eq!(kinds, ["Listener"].into());
}

#[test]
fn a_long_denial_changes_exactly_the_clients_that_it_names() {
    let target = selector("app", "s0".to_owned());
    let everyone = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default"}}]);
    let before = company(
        SERVICES,
        [permission(
            "open",
            target.clone(),
            json!({"allow": everyone}),
        )],
    );
    let denied = (1..400).step_by(2);
    let after = with(
        &before,
        [permission(
            "closed",
            target,
            json!({"deny": ids(denied.clone())}),
        )],
    );

    let impact = explainer(2500).impact(&before, &after, &ALL);

    assert!(impact.is_complete());
    assert!(
        impact
            .permissions
            .iter()
            .all(|it| it.after == Verdict::Denied)
    );
    let numbers = impact
        .permissions
        .iter()
        .filter_map(|it| it.client.rsplit('s').next()?.parse().ok());
    assert_eq!(BTreeSet::from_iter(numbers), BTreeSet::from_iter(denied));
}

#[test]
fn a_preview_ends_when_nobody_waits_for_it() {
    let before = company(SERVICES, []);
    let after = with(&before, [request_timeout(0, "9s")]);
    let waiter = Waiter::default();
    let work = waiter.awaited_work();
    let waiter = Cell::new(Some(waiter));
    let leaves = |_: &Key| {
        waiter.take();
        true
    };
    let scope = Scope {
        includes: &leaves,
        shows_content: &|_| panic!("it has gone on"),
    };

    let impact = work.run(|| explainer(2500).impact(&before, &after, &scope));

    assert_eq!(impact, None);
}

#[test]
fn a_permission_of_one_service_is_held_only_against_its_instances() {
    let target = selector("app", "s0".to_owned());
    let allowing = |clients: usize| {
        let conf = json!({"allow": ids(0..clients)});
        permission("open", target.clone(), conf)
    };
    let before = company(SERVICES, [allowing(3)]);

    let impact = explainer(2500).impact(&before, &with(&before, [allowing(2)]), &ALL);

    assert_eq!(impact.checked, SERVICES * INSTANCES);
    let names = Vec::from_iter(impact.proxies.iter().map(|it| it.id.name.as_str()));
    assert_eq!(names, ["s0-0", "s0-1"]);
    let clients = Vec::from_iter(impact.permissions.iter().map(|it| &it.client_proxy));
    assert_eq!(clients, ["s2-0"]);
}
