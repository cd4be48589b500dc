//! What `why`, `diff`, `tune` and the search for gaps say about calls by address.

use crate::{permission, policy, sidecar, synced, with};
use ikada_api_types::{
    explain::{CallPath, Verdict},
    observed_permissions::PermissionStep,
    protection::GapCause,
    reachable::ObservedWorkload,
};
use ikada_controllers::{ServiceOptions, settle};
use ikada_explain::{
    Explainer, Question, Scope, WhyError,
    least_privilege::{Options, Subject},
};
use ikada_first_use::listed::FEATURE as BY_ADDRESS;
use ikada_model::{Json, Key, Kind, Labels, forwarding::MESH_SCOPE_FEATURE, labels::JOIN_STAGE};
use ikada_traffic::{Directory, Observed, ProxyStats};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const BACKEND: &str = "10.0.0.3:8080";
const OUTSIDE: &str = "203.0.113.9:5432";
const TRANSPARENT: &str = "feature-transparent-proxy-in-dataplane-metadata";
const JOINED: [&str; 3] = [TRANSPARENT, BY_ADDRESS, MESH_SCOPE_FEATURE];
const ALL: Scope<'_> = Scope {
    includes: &|_| true,
    shows_content: &|_| false,
};

fn mesh(mode: &str) -> Value {
    let mut mesh = crate::mesh(true);
    mesh["labels"] = json!({"ikada.io/defaults": "0.5.0"});
    mesh["meshServices"] = json!({"mode": "Exclusive"});
    mesh["mtls"]["backends"][0]["mode"] = mode.into();
    mesh
}

/// A joined machine whose address 10.0.0.HOST is proven.
fn machine(name: &str, service: &str, host: u8) -> Value {
    let mut proxy = sidecar(name, service, host);
    proxy["networking"]["outbound"] = json!([]);
    proxy["networking"]["inbound"][0]["tags"] =
        json!({"kuma.io/service": service, "kuma.io/protocol": "http"});
    proxy["labels"]["ikada.io/instances"] = "by-address".into();
    proxy["labels"][format!("address.ikada.io/10.0.0.{host}")] = "proven".into();
    proxy["labels"][JOIN_STAGE] = "joined".into();
    proxy
}

fn backend_with(label: &str, value: &str) -> Value {
    let mut proxy = machine("backend-1", "backend", 3);
    proxy["labels"][label] = value.into();
    proxy
}

fn unproven_backend() -> Value {
    backend_with("address.ikada.io/10.0.0.3", "unproven")
}

/// The world in which these proxies have connected with these features.
fn connected(world: &World, names: &[&str], features: &[&str]) -> World {
    let insight = json!({
        "subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}],
        "metadata": {"features": features, "transparentProxy": {}},
    });
    let put = |name: &&str| {
        let key = Key::new(Kind::DataplaneInsight, "default", name);
        Op::Put(Put::new(key, Labels::new(), Json::from_value(&insight)))
    };
    let entry = EntryMeta {
        index: world.index() + 1,
        time: ikada_model::now(),
    };
    let command = Command {
        id: u128::from(entry.index).to_be_bytes(),
        ops: names.iter().map(put).collect(),
    };
    world.apply(entry, &command).0
}

/// `web` may call the two instances of `backend`, and `cron` may not.
fn estate(mode: &str) -> World {
    let resources = [
        mesh(mode),
        machine("web-1", "web", 1),
        machine("cron-1", "cron", 2),
        machine("backend-1", "backend", 3),
        machine("backend-2", "backend", 4),
        permission("backend", &[("web", "Allow")]),
    ];
    let world = settle(with(&World::empty(), resources), &ServiceOptions::default());
    connected(
        &world,
        &["web-1", "cron-1", "backend-1", "backend-2"],
        &JOINED,
    )
}

fn question(client: &str, service: &str) -> Question {
    Question {
        mesh: "default".into(),
        client: client.into(),
        service: service.into(),
        ..Question::default()
    }
}

fn call(world: &World, client: &str, address: &str) -> CallPath {
    let why = Explainer::default().why(world, &question(client, address));
    why.unwrap().calls.remove(0)
}

#[track_caller]
fn expect(call: &CallPath, verdict: Verdict, parts: &[&str]) {
    assert_eq!(call.verdict, verdict, "{}", call.reason);
    for part in parts {
        assert!(call.reason.contains(part), "{part:?} in {:?}", call.reason);
    }
}

fn lost(before: &World, change: Value) -> Vec<String> {
    let impact = Explainer::default().impact(before, &with(before, [change]), &ALL);
    let found = impact.unreachable.unwrap();
    let mut reasons = found.incomplete.iter();
    assert!(reasons.all(|it| crate::is_about_reports(it)), "{found:?}");

    let calls = found.calls.iter();
    Vec::from_iter(calls.map(|call| format!("{} -> {}", call.client, call.destination)))
}

#[test]
fn a_call_by_address_reaches_that_instance_with_mtls_and_under_its_permissions() {
    let world = estate("STRICT");

    let allowed = call(&world, "web", BACKEND);
    let denied = call(&world, "cron", BACKEND);

    expect(
        &allowed,
        Verdict::Allowed,
        &["backend allows", "has mTLS", "do not apply"],
    );
    assert_eq!(allowed.destination, "backend at 10.0.0.3:8080");
    assert_eq!(allowed.permissions[0].proxies, ["backend-1"]);
    let backend = &allowed.backends[0];
    assert_eq!(
        backend.statistics.as_deref(),
        Some("by_address_backend_8080")
    );
    assert_eq!(
        backend.endpoints[0].proxy.as_ref().unwrap().name,
        "backend-1"
    );
    expect(&denied, Verdict::Denied, &["No permission allows"]);
    assert_eq!(denied.permissions[0].end.status, Some(403));
}

#[test]
fn the_clients_routes_and_patches_do_not_apply_to_a_call_by_address() {
    let missing = json!({"backendRefs": [{"kind": "MeshService", "name": "gone", "port": 80}]});
    let rule =
        json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": missing});
    let to = json!({"targetRef": {"kind": "MeshService", "name": "backend"}, "rules": [rule]});
    let patch = json!({"operation": "Patch", "value": "connectTimeout: 7s"});
    let patch = json!({
        "targetRef": {"kind": "Dataplane", "labels": {"app": "web"}},
        "default": {"appendModifications": [{"cluster": patch}]},
    });
    let policies = [
        policy("MeshHTTPRoute", "broken", json!({"to": [to]})),
        policy("MeshProxyPatch", "slow", patch),
    ];
    let world = with(&estate("STRICT"), policies);

    let by_address = call(&world, "web", BACKEND);

    assert_ne!(call(&world, "web", "backend").verdict, Verdict::Allowed);
    expect(&by_address, Verdict::Allowed, &[]);
    assert_eq!(by_address.policies, []);
}

/// `web` and `cron` run on the machine of `backend-1`, which has a bridge like every other.
fn shared_machine(backend: Value) -> World {
    let neighbour = |name, service, port: u16| {
        let mut proxy = machine(name, service, 3);
        proxy["networking"]["inbound"][0]["port"] = port.into();
        proxy
    };
    let mut proxies = [
        neighbour("web-1", "web", 8081),
        neighbour("cron-1", "cron", 8082),
        machine("backend-2", "backend", 4),
        backend,
    ];
    for proxy in &mut proxies {
        proxy["labels"]["address.ikada.io/172.17.0.1"] = "unproven".into();
    }
    with(&estate("STRICT"), proxies)
}

#[test]
fn a_call_to_a_neighbour_has_mtls_and_its_permissions_at_every_local_address() {
    let world = shared_machine(machine("backend-1", "backend", 3));

    for address in [BACKEND, "127.0.0.1:8080", "[::1]:8080", "172.17.0.1:8080"] {
        let allowed = call(&world, "web", address);

        expect(&allowed, Verdict::Allowed, &["backend allows", "has mTLS"]);
        assert_eq!(allowed.permissions[0].proxies, ["backend-1"], "{address}");
        expect(&call(&world, "cron", address), Verdict::Denied, &[]);
    }
}

#[test]
fn a_loopback_call_to_an_own_port_or_to_an_unproven_neighbour_has_no_mtls() {
    let world = shared_machine(unproven_backend());

    expect(
        &call(&world, "web", "127.0.0.1:8081"),
        Verdict::Allowed,
        &["the client's own"],
    );
    expect(
        &call(&world, "web", "127.0.0.1:8080"),
        Verdict::Unreachable,
        &["nothing proves that 10.0.0.3"],
    );
}

#[test]
fn a_floating_address_leads_to_each_of_its_instances() {
    let floating = "address.ikada.io/10.0.0.100";
    let mut other = machine("cron-1", "cron", 2);
    other["labels"][floating] = "proven".into();
    let alone = with(&estate("STRICT"), [backend_with(floating, "proven")]);
    let shared = with(&alone, [other]);

    expect(
        &call(&alone, "web", "10.0.0.100:8080"),
        Verdict::Allowed,
        &["has mTLS"],
    );
    expect(&call(&alone, "web", "backend"), Verdict::Allowed, &[]);
    expect(
        &call(&shared, "web", "10.0.0.100:8080"),
        Verdict::Depends,
        &[],
    );
}

#[test]
fn a_call_in_plain_text_has_its_reason_and_fails_only_at_a_strict_inbound() {
    let kumas_mode = |mode| {
        let mut mesh = mesh(mode);
        mesh["labels"] = json!({});
        mesh
    };

    for (mode, verdict, end) in [
        ("PERMISSIVE", Verdict::Allowed, "no permission applies"),
        ("STRICT", Verdict::Unreachable, "requires mTLS, and closes"),
    ] {
        let world = estate(mode);
        for (world, reason) in [
            (
                with(&world, [unproven_backend()]),
                "nothing proves that 10.0.0.3",
            ),
            (with(&world, [kumas_mode(mode)]), "Ikada's mode"),
            (
                connected(&world, &["cron-1"], &[TRANSPARENT]),
                "runs kuma-dp",
            ),
            (connected(&world, &["cron-1"], &[]), "no transparent proxy"),
        ] {
            let plain = call(&world, "cron", BACKEND);

            expect(&plain, verdict, &["stays plain text", reason, end]);
            assert_eq!(plain.listener, None);
        }
    }
}

#[test]
fn a_joining_machine_takes_plain_text_in_a_strict_mesh_and_that_is_a_gap() {
    let joined = estate("STRICT");
    let in_stage = |stage| with(&joined, [backend_with(JOIN_STAGE, stage)]);
    let gaps = |world: &World| Explainer::default().protection(world, "default").gaps;

    let unlisted = call(&in_stage("unlisted"), "cron", BACKEND);
    let listed = call(&in_stage("listed"), "cron", BACKEND);

    expect(
        &unlisted,
        Verdict::Allowed,
        &["backend-1 is joining or leaving"],
    );
    expect(&listed, Verdict::Denied, &["has mTLS"]);
    assert_eq!(gaps(&joined), []);
    let while_joining = gaps(&in_stage("listed"));
    assert_eq!(
        while_joining.len(),
        2,
        "the Mesh and the permission have one"
    );
    for gap in while_joining {
        assert_eq!(gap.cause, GapCause::AcceptsPlainText);
        assert!(gap.advice.contains("ikada-dp join"), "{gap}");
    }
}

#[test]
fn a_call_to_the_outside_passes_the_sidecar_only_if_a_policy_restricts_it() {
    let world = estate("STRICT");
    let passthrough = |conf| {
        with(
            &world,
            [policy("MeshPassthrough", "out", json!({"default": conf}))],
        )
    };
    let database = json!({"type": "IP", "value": "203.0.113.9", "port": 5432, "protocol": "tcp"});
    let closed = passthrough(json!({"passthroughMode": "None"}));
    let matched = passthrough(json!({"passthroughMode": "Matched", "appendMatch": [database]}));

    expect(
        &call(&world, "web", OUTSIDE),
        Verdict::Allowed,
        &["cannot count it"],
    );
    expect(
        &call(&closed, "web", OUTSIDE),
        Verdict::Unreachable,
        &["no passthrough"],
    );
    expect(
        &call(&matched, "web", OUTSIDE),
        Verdict::Unknown,
        &["MeshPassthrough"],
    );
    expect(
        &call(&closed, "web", BACKEND),
        Verdict::Allowed,
        &["has mTLS"],
    );
}

#[test]
fn strict_mtls_closes_another_port_only_on_a_machine_that_redirects_everything() {
    let world = estate("STRICT");
    let features = [TRANSPARENT, "feature-strict-inbound-ports"];
    let earlier = connected(&world, &["backend-1"], &features);

    expect(
        &call(&world, "web", "10.0.0.3:6379"),
        Verdict::Allowed,
        &["No inbound"],
    );
    expect(
        &call(&earlier, "web", "10.0.0.3:6379"),
        Verdict::Unknown,
        &["closes other ports"],
    );
}

#[test]
fn a_virtual_ip_is_a_call_by_name() {
    let world = estate("STRICT");
    let by_name = call(&world, "web", "backend");
    let address = by_name.listener.clone().unwrap();

    assert_eq!(call(&world, "web", &address), by_name);
    expect(
        &call(&world, "web", &address.replace(":8080", ":81")),
        Verdict::Unreachable,
        &["virtual IP"],
    );
}

#[test]
fn an_address_is_written_with_its_port() {
    let world = estate("STRICT");
    let explainer = Explainer::default();
    let resolve = |service: &str, port| {
        let question = Question {
            port,
            ..question("web", service)
        };
        explainer
            .inquiry(&world)
            .resolve(question)
            .map(|it| it.service)
    };

    assert_eq!(resolve("10.0.0.3", Some(8080)).unwrap(), BACKEND);
    assert_eq!(resolve("[fd01::3]", Some(80)).unwrap(), "[fd01::3]:80");
    assert_eq!(resolve(BACKEND, None).unwrap(), BACKEND);
    assert!(matches!(
        resolve("10.0.0.3", None),
        Err(WhyError::NoPort(_))
    ));
}

#[test]
fn a_global_follows_a_call_by_address_only_within_a_zone() {
    let transparent = |name, service, host, zone| {
        let mut proxy = machine(name, service, host);
        proxy["networking"]["transparentProxying"] =
            json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
        synced(proxy, zone)
    };
    let resources = [
        mesh("STRICT"),
        transparent("web-1", "web", 1, "east"),
        transparent("backend-1", "backend", 3, "east"),
        transparent("backend-2", "backend", 4, "west"),
        permission("backend", &[("web", "Allow")]),
    ];
    let world = with(&World::empty(), resources);
    let global = Explainer {
        is_global: true,
        ..Explainer::default()
    };
    let call = |address| {
        global
            .why(&world, &question("web", address))
            .unwrap()
            .calls
            .remove(0)
    };

    expect(&call(BACKEND), Verdict::Allowed, &["has mTLS"]);
    expect(
        &call("10.0.0.4:8080"),
        Verdict::Unknown,
        &["backend-2 in zone west"],
    );
}

#[test]
fn diff_lists_the_calls_by_address_that_strict_mtls_would_close() {
    let permissive = estate("PERMISSIVE");
    let unproven = with(&permissive, [unproven_backend()]);

    let mut dual_stack = backend_with("address.ikada.io/2001-db8--3", "unproven");
    dual_stack["labels"]["address.ikada.io/172.17.0.1"] = "unproven".into();
    let of_dual_stack = lost(&with(&permissive, [dual_stack]), mesh("STRICT"));

    assert_eq!(lost(&permissive, mesh("STRICT")), Vec::<String>::new());
    assert_eq!(of_dual_stack.len(), 3);
    assert_eq!(of_dual_stack[2], "web -> backend at [2001:db8::3]:8080");
    assert_eq!(
        lost(&unproven, mesh("STRICT")),
        [
            "backend -> backend at 10.0.0.3:8080",
            "cron -> backend at 10.0.0.3:8080",
            "web -> backend at 10.0.0.3:8080",
        ]
    );
}

#[test]
fn diff_lists_the_allowed_calls_by_address_that_would_lose_their_mtls() {
    let world = estate("STRICT");
    let mut kumas_mode = mesh("STRICT");
    kumas_mode["labels"] = json!({});

    assert_eq!(
        lost(&world, unproven_backend()),
        ["web -> backend at 10.0.0.3:8080"]
    );
    assert_eq!(
        lost(&world, kumas_mode),
        ["web -> backend at 10.0.0.3:8080"]
    );
}

fn web_without_names() -> Value {
    let mut web = machine("web-1", "web", 1);
    web["networking"]["transparentProxying"] = json!({"reachableBackends": {"refs": []}});
    web
}

#[test]
fn diff_counts_a_call_that_is_possible_only_by_address() {
    let world = with(&estate("STRICT"), [web_without_names()]);
    let abort = json!({"http": [{"abort": {"httpStatus": 500, "percentage": 100}}]});
    let fault = json!({
        "targetRef": {"kind": "Dataplane", "labels": {"app": "backend"}},
        "rules": [{"default": abort}],
    });
    let denied = with(&world, [permission("backend", &[("web", "Deny")])]);

    let changes = Explainer::default()
        .impact(&world, &denied, &ALL)
        .permissions;

    expect(
        &call(&world, "web", "backend"),
        Verdict::Unreachable,
        &["no listener"],
    );
    let of_web = changes
        .iter()
        .find(|change| change.client == "web")
        .unwrap();
    assert_eq!(of_web.after, Verdict::Denied);
    assert_eq!(
        lost(&world, policy("MeshFaultInjection", "abort", fault)),
        ["web -> backend at 10.0.0.3:8080"]
    );
}

#[test]
fn diff_generates_one_of_the_instances_that_differ_only_in_their_addresses() {
    let more = (5..15).map(|host| machine(&format!("backend-{host}"), "backend", host));
    let names = Vec::from_iter((5..15).map(|host| format!("backend-{host}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let world = connected(&with(&estate("STRICT"), more), &names, &JOINED);
    let denied = with(&world, [permission("backend", &[("web", "Deny")])]);

    let impact = Explainer::default().impact(&world, &denied, &ALL);

    assert_eq!(impact.proxies.len(), 12);
    assert_eq!(impact.evaluated, 1);
}

#[test]
fn tune_proposes_a_permission_and_keeps_the_calls_of_a_client_that_calls_only_by_address() {
    let world = with(&estate("STRICT"), [permission("backend", &[("", "Allow")])]);
    let directory = Directory::of(&world, "default", Some("default"));
    let mut observed = Observed::default();
    for (index, proxy) in directory.proxies.iter().enumerate() {
        let calls = u8::from(proxy.resource.name() == "web-1");
        let page = format!(
            "server.concurrency: 1\ncluster.by_address_backend_8080.upstream_cx_total: {calls}"
        );
        observed.add(&directory, index, Ok(ProxyStats::parse(&page)));
    }
    let subject = Subject {
        world: &world,
        mesh: "default",
        directory: &directory,
        is_local: &|_| true,
    };
    let options = Options {
        step: PermissionStep::Shadow,
        min_observed_seconds: 0,
        accepts_risks: false,
        keep: BTreeSet::new(),
        risks: Vec::new(),
    };
    let workload = ObservedWorkload {
        dataplanes: vec!["web-1".to_owned()],
        clusters: vec!["by_address_backend_8080".to_owned()],
    };
    let explainer = Explainer::default();

    let (plan, edits) = explainer
        .permission_plan(&subject, &observed, options)
        .unwrap();
    let lists = explainer
        .reachable(&world, "default", &[workload])
        .remove(0);

    let calls = Vec::from_iter(plan.calls.iter().map(|it| (&*it.client, &*it.service)));
    assert_eq!(calls, [("web", "backend")]);
    let proposed = edits.unwrap().into_values().flatten().next().unwrap();
    assert!(proposed.spec.text().contains("spiffe://default/web"));

    assert_eq!(lists.error, None);
    let mut limited = machine("web-1", "web", 1);
    lists.lists.write_to(&mut limited);
    expect(
        &call(&with(&world, [limited]), "web", BACKEND),
        Verdict::Allowed,
        &["has mTLS"],
    );
}

#[test]
fn a_call_that_may_go_past_the_sidecar_stays_plain_text() {
    for (exclusion, verdict, reason) in [
        ("port-8080", Verdict::Allowed, "excludes the port"),
        ("from-10.0.0.2_32", Verdict::Allowed, "excludes the client"),
        ("from-10.0.0.1_32", Verdict::Denied, "has mTLS"),
        ("unknown", Verdict::Unreachable, "does not report"),
    ] {
        let backend = backend_with(&format!("exclusion.ikada.io/{exclusion}"), "true");
        let world = with(&estate("STRICT"), [backend]);

        expect(&call(&world, "cron", BACKEND), verdict, &[reason]);
    }
}
