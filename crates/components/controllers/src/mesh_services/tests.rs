use super::{members::MAX_INBOUNDS_NAMED, *};
use crate::testing::{apply, labelled, put};
use ikada_model::{Json, labels::TAG_SERVICE};
use ikada_world::{Expect, Op, Put};
use serde_json::{Value, json};

fn dataplane(name: &str, port: u32, protocol: &str) -> Op {
    let tags = json!({"kuma.io/service": "web", "kuma.io/protocol": protocol});
    put(
        Kind::Dataplane,
        "m",
        name,
        json!({
            "networking": {"address": "127.0.0.1", "inbound": [{"port": port, "tags": tags}]},
        }),
    )
}
fn cx(now: u64) -> Context<'static> {
    Context {
        zone: "default",
        now: Timestamp::from_millis(now),
        grace: Duration::from_secs(3600),
        by_workload: false,
        custom_selectors: &[],
    }
}

fn whole(world: &World, cx: &Context<'_>, vips: &mut Allocator) -> Plan {
    plan(world, "m", &Touched::Whole, cx, vips)
}

#[test]
fn clients_speak_tls_to_who_has_an_identity() {
    let terms = json!({
        "selector": {"dataplane": {}},
        "spiffeID": {"trustDomain": "t", "path": "/all"},
        "provider": {"type": "Bundled"},
    });
    let Op::Put(identity) = put(Kind::MeshIdentity, "m", "i", terms.clone()) else {
        panic!("it is put")
    };
    let identity = Op::Put(Put {
        status: Some(Json::from_value(&json!({ "inUse": terms }))),
        ..identity
    });
    let mesh = put(
        Kind::Mesh,
        "",
        "m",
        json!({"meshServices": {"mode": "Exclusive"}}),
    );
    let w = apply(
        &World::empty(),
        vec![
            mesh,
            identity,
            dataplane("a", 80, "http"),
            dataplane("b", 80, "http"),
        ],
    );
    // Neither has said that it has a certificate.
    let w = apply(
        &w,
        whole(
            &w,
            &cx(2_000_000),
            &mut Allocator::new("241.0.0.0/8").unwrap(),
        )
        .ops,
    );
    let web = w.find(Kind::MeshService, "m", "web").unwrap();
    assert_eq!(w.status_of(web)["tls"]["status"], "Ready");
    assert_eq!(
        web.spec.value()["identities"][1],
        json!({"type": "SpiffeID", "value": "spiffe://t/all"})
    );
}

#[test]
fn the_services_of_a_wide_dataplane_do_not_list_each_other() {
    let identities = |services: usize| {
        let inbound: Vec<Value> = (1..=services)
            .map(|n| json!({"port": n, "tags": {"kuma.io/service": format!("s{n}")}}))
            .collect();
        let wide = put(
            Kind::Dataplane,
            "m",
            "wide",
            json!({"networking": {"address": "127.0.0.1", "inbound": inbound}}),
        );
        let w = apply(
            &World::empty(),
            vec![
                put(
                    Kind::Mesh,
                    "",
                    "m",
                    json!({"meshServices": {"mode": "Exclusive"}}),
                ),
                wide,
            ],
        );
        let w = apply(
            &w,
            whole(
                &w,
                &cx(2_000_000),
                &mut Allocator::new("241.0.0.0/8").unwrap(),
            )
            .ops,
        );
        w.find(Kind::MeshService, "m", "s2").unwrap().spec.value()["identities"].clone()
    };
    assert_eq!(identities(3).as_array().unwrap().len(), 3);
    assert_eq!(
        identities(MAX_INBOUNDS_NAMED + 1),
        json!([{"type": "ServiceTag", "value": "s2"}])
    );
}

#[test]
fn without_tags_a_workload_is_a_service() {
    let spec = json!({
        "networking": {
            "address": "127.0.0.1",
            "inbound": [{"port": 80, "protocol": "http"}, {"port": 81, "name": "admin"}],
        },
    });
    let of_cart = |name: &str| {
        labelled(
            put(Kind::Dataplane, "m", name, spec.clone()),
            &[(labels::WORKLOAD, "cart")],
        )
    };
    let mesh = put(
        Kind::Mesh,
        "",
        "m",
        json!({"meshServices": {"mode": "Exclusive"}}),
    );
    let w = apply(
        &World::empty(),
        vec![
            mesh,
            of_cart("a"),
            of_cart("b"),
            dataplane("tagged", 80, "http"),
        ],
    );
    let w = apply(
        &w,
        whole(
            &w,
            &Context {
                by_workload: true,
                ..cx(2_000_000)
            },
            &mut Allocator::new("241.0.0.0/8").unwrap(),
        )
        .ops,
    );
    let [cart] = w.list(Kind::MeshService).collect::<Vec<_>>()[..] else {
        panic!("one service is made")
    };
    assert_eq!(
        cart.spec.value()["selector"],
        json!({"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "cart"}}})
    );
    assert_eq!(
        cart.spec.value()["ports"][1],
        json!({"name": "admin", "port": 81, "targetPort": 81, "appProtocol": "tcp"})
    );
    assert_eq!(
        (cart.name(), &w.status_of(cart)["dataplaneProxies"]),
        ("cart", &json!({"healthy": 2, "total": 2}))
    );

    let renamed = Context {
        zone: "east",
        by_workload: true,
        ..cx(2_000_001)
    };
    let w = apply(
        &w,
        whole(&w, &renamed, &mut Allocator::new("241.0.0.0/8").unwrap()).ops,
    );
    assert_eq!(
        w.find(Kind::MeshService, "m", "cart").unwrap().zone(),
        "east"
    );
}

#[test]
fn a_service_goes_over_to_its_workload_when_all_instances_have_one() {
    let mut vips = Allocator::new("241.0.0.0/8").unwrap();
    let of_web = |name: &str| labelled(dataplane(name, 80, "http"), &[(labels::WORKLOAD, "web")]);
    let mesh = put(
        Kind::Mesh,
        "",
        "m",
        json!({"meshServices": {"mode": "Exclusive"}}),
    );
    let w = apply(
        &World::empty(),
        vec![mesh, of_web("a"), dataplane("b", 80, "http")],
    );
    let w = apply(&w, whole(&w, &cx(2_000_000), &mut vips).ops);
    let switched = Context {
        by_workload: true,
        ..cx(2_000_001)
    };
    let p = whole(&w, &switched, &mut vips);
    assert!(
        p.ops.is_empty() && p.notes.iter().any(|n| n.contains("still selects by tags")),
        "{p:?}"
    );
    let w = apply(&w, vec![of_web("b")]);
    let w = apply(&w, whole(&w, &switched, &mut vips).ops);
    let web = w.find(Kind::MeshService, "m", "web").unwrap();
    assert!(
        web.spec.value()["selector"]
            .get("dataplaneLabels")
            .is_some()
            && w.status_of(web)["dataplaneProxies"]["total"] == 2
    );
}

#[test]
fn generated_kept_retired_and_deleted() {
    let mut vips = Allocator::new("241.0.0.0/8").unwrap();
    let w = apply(
        &World::empty(),
        vec![
            put(
                Kind::Mesh,
                "",
                "m",
                json!({"meshServices": {"mode": "Exclusive"}}),
            ),
            dataplane("a", 80, "http"),
            dataplane("b", 81, "tcp"),
        ],
    );
    let p = whole(&w, &cx(2_000_000), &mut vips);
    assert_eq!(p.ops.len(), 2);
    assert!(p.notes.iter().any(|n| n.contains("\"b\"")), "{:?}", p.notes);
    let w = apply(&w, p.ops);
    let web = w.find(Kind::MeshService, "m", "web").unwrap().clone();
    assert_eq!(
        web.spec.value()["ports"],
        json!([{"name": "80", "port": 80, "targetPort": 80, "appProtocol": "http"}])
    );
    assert_eq!(
        web.spec.value()["identities"],
        json!([{"type": "ServiceTag", "value": "web"}])
    );
    assert_eq!(web.spec.value()["state"], "Available");
    assert_eq!(w.status_of(&web)["vips"][0]["ip"], "241.14.157.226");
    assert_eq!(w.status_of(&web)["tls"]["status"], "NotReady");
    assert_eq!(
        w.status_of(&web)["dataplaneProxies"],
        json!({"healthy": 1, "total": 2})
    );
    assert!(
        whole(&w, &cx(2_000_000), &mut vips).ops.is_empty(),
        "nothing to do the second time"
    );

    // The first dataplane leaves: the ports of the other one are taken.
    let del = |n: &str| Op::Delete {
        key: Key::new(Kind::Dataplane, "m", n),
        expect: Expect::Any,
    };
    let w = apply(&w, vec![del("a")]);
    let p = whole(&w, &cx(2_000_001), &mut vips);
    let w = apply(&w, p.ops);
    assert_eq!(
        w.find(Kind::MeshService, "m", "web").unwrap().spec.value()["ports"][0]["port"],
        81
    );

    let w = apply(&w, vec![del("b")]);
    let p = whole(&w, &cx(3_000_000), &mut vips);
    assert_eq!(p.next, Some(Timestamp::from_millis(3_000_000 + 3_600_000)));
    let w = apply(&w, p.ops);
    let web = w.find(Kind::MeshService, "m", "web").unwrap();
    assert!(web.label(labels::GRACE_PERIOD).is_some());
    assert_eq!(web.spec.value()["state"], "Unavailable");
    // It comes back: the mark goes. It stays away: it is deleted.
    let back = apply(&w, vec![dataplane("a", 80, "http")]);
    let p = whole(&back, &cx(4_000_000), &mut vips);
    assert!(
        apply(&back, p.ops)
            .find(Kind::MeshService, "m", "web")
            .unwrap()
            .label(labels::GRACE_PERIOD)
            .is_none()
    );
    let stepped_back = whole(&w, &cx(1_000_000), &mut vips);
    assert_eq!(stepped_back.next, Some(Timestamp::from_millis(4_600_000)));
    let p = whole(&w, &cx(3_000_000 + 3_600_001), &mut vips);
    assert!(
        apply(&w, p.ops)
            .find(Kind::MeshService, "m", "web")
            .is_none()
    );
}

#[test]
fn tls_ready_when_every_proxy_has_a_certificate() {
    let mut vips = Allocator::new("241.0.0.0/8").unwrap();
    let mtls = json!({
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
        "meshServices": {"mode": "Exclusive"},
    });
    let insight = json!({
        "subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}],
        "mTLS": {"issuedBackend": "ca"},
    });
    let w = apply(
        &World::empty(),
        vec![put(Kind::Mesh, "", "m", mtls), dataplane("a", 80, "http")],
    );
    let p = whole(&w, &cx(1), &mut vips);
    let w = apply(&w, p.ops);
    assert_eq!(
        w.status_of(w.find(Kind::MeshService, "m", "web").unwrap())["tls"]["status"],
        "NotReady"
    );
    let w = apply(&w, vec![put(Kind::DataplaneInsight, "m", "a", insight)]);
    let p = whole(&w, &cx(1), &mut vips);
    let w = apply(&w, p.ops);
    assert_eq!(
        w.status_of(w.find(Kind::MeshService, "m", "web").unwrap())["tls"]["status"],
        "Ready"
    );
    let w = apply(&w, vec![dataplane("b", 80, "http")]);
    let p = whole(&w, &cx(1), &mut vips);
    let w = apply(&w, p.ops);
    let web = w.find(Kind::MeshService, "m", "web").unwrap();
    assert_eq!(
        w.status_of(web)["tls"]["status"],
        "Ready",
        "it does not go back"
    );
    assert_eq!(
        w.status_of(web)["dataplaneProxies"],
        json!({"connected": 1, "healthy": 2, "total": 2})
    );
}

#[test]
fn foreign_services_keep_their_spec() {
    let mut vips = Allocator::new("241.0.0.0/8").unwrap();
    let own = json!({
        "selector": {"dataplaneTags": {"kuma.io/service": "web"}},
        "ports": [{"port": 9, "targetPort": 80, "appProtocol": "tcp"}],
    });
    let w = apply(
        &World::empty(),
        vec![
            put(
                Kind::Mesh,
                "",
                "m",
                json!({"meshServices": {"mode": "Exclusive"}}),
            ),
            put(Kind::MeshService, "m", "web", own),
            dataplane("a", 80, "http"),
        ],
    );
    let p = whole(&w, &cx(1), &mut vips);
    let w = apply(&w, p.ops);
    let web = w.find(Kind::MeshService, "m", "web").unwrap();
    assert_eq!(web.spec.value()["ports"][0]["port"], 9);
    assert_eq!(web.spec.value()["identities"][0]["value"], "web");
    assert_eq!(w.status_of(web)["vips"][0]["ip"], "241.14.157.226");
}

/// Adds the service `web` to a mesh with `db`, and returns whether that took a whole plan.
fn adds_a_service_as_a_whole_plan_would(template: &str) -> bool {
    let generator = json!({"selector": {"meshService": {"matchLabels": {}}}, "template": template});
    let inbound = json!([{"port": 5432, "tags": {"kuma.io/service": "db"}}]);
    let db = json!({"networking": {"address": "127.0.0.2", "inbound": inbound}});
    let resources = vec![
        put(
            Kind::Mesh,
            "",
            "m",
            json!({"meshServices": {"mode": "Exclusive"}}),
        ),
        put(Kind::HostnameGenerator, "", "names", generator),
        put(Kind::Dataplane, "m", "db", db),
    ];
    let mut vips = Allocator::new("241.0.0.0/8").unwrap();
    let context = cx(4_000_000_000_000);
    let world = apply(&World::empty(), resources);
    let world = apply(&world, whole(&world, &context, &mut vips).ops);
    let world = apply(&world, vec![dataplane("web", 80, "http")]);

    let touched = Touched::Services(["web".to_owned()].into());
    let planned = plan(&world, "m", &touched, &context, &mut vips);
    let world = apply(&world, planned.ops);
    let web = world.find(Kind::MeshService, "m", "web").unwrap();
    assert!(web.status.value()["hostnameGenerators"][0].is_object());
    assert!(
        whole(&world, &context, &mut vips).ops.is_empty(),
        "{template}"
    );
    planned.whole
}

/// Removes the only instance of `web` and adds it again, and returns which took a whole plan.
fn loses_and_regains_its_instance(template: &str) -> [bool; 2] {
    let generator = json!({"selector": {"meshService": {"matchLabels": {}}}, "template": template});
    let mesh = json!({"meshServices": {"mode": "Exclusive"}});
    let instance = dataplane("web", 80, "http");
    let resources = vec![
        put(Kind::Mesh, "", "m", mesh),
        put(Kind::HostnameGenerator, "", "names", generator),
        instance.clone(),
    ];
    let mut vips = Allocator::new("241.0.0.0/8").unwrap();
    let context = cx(4_000_000_000_000);
    let world = apply(&World::empty(), resources);
    let mut world = apply(&world, whole(&world, &context, &mut vips).ops);

    let removal = Op::Delete {
        key: instance.key().clone(),
        expect: Expect::Any,
    };
    [(removal, true), (instance, false)].map(|(op, is_empty)| {
        world = apply(&world, vec![op]);
        let touched = Touched::Services(["web".to_owned()].into());
        let planned = plan(&world, "m", &touched, &context, &mut vips);
        world = apply(&world, planned.ops);

        assert_eq!(planned.next.is_some(), is_empty);
        assert!(whole(&world, &context, &mut vips).ops.is_empty());
        planned.whole
    })
}

#[test]
fn the_last_and_first_instance_concern_the_others_only_if_a_host_name_shows_them() {
    assert_eq!(
        loses_and_regains_its_instance("{{ .DisplayName }}.mesh.local"),
        [false; 2]
    );

    let template = format!("{{{{ label {:?} }}}}.mesh.local", labels::GRACE_PERIOD);
    assert_eq!(loses_and_regains_its_instance(&template), [true; 2]);
}

#[test]
fn a_new_service_concerns_the_others_only_if_it_wants_one_of_their_names() {
    assert!(!adds_a_service_as_a_whole_plan_would(
        "{{ .DisplayName }}.mesh.local"
    ));
    assert!(adds_a_service_as_a_whole_plan_would("same.mesh.local"));
}

#[test]
fn in_a_v3_mesh_instances_drop_their_tags_without_leaving_their_service() {
    let of_workload = |op: Op, environment: &str| {
        labelled(op, &[(labels::WORKLOAD, "web"), (labels::ENV, environment)])
    };
    let with_inbound = |name: &str, inbound: Value| {
        put(
            Kind::Dataplane,
            "m",
            name,
            json!({"networking": {"address": "127.0.0.1", "inbound": [inbound]}}),
        )
    };
    let untagged = |name: &str| with_inbound(name, json!({"port": 80, "protocol": "http"}));
    let members = |world: &World| -> Vec<String> {
        let service = world.find(Kind::MeshService, "m", "web").unwrap();
        let selector = &service.view::<MeshService>().unwrap().selector;
        world
            .list_in(Kind::Dataplane, "m")
            .filter(|dataplane| selector.inbounds(dataplane).is_some())
            .map(|dataplane| dataplane.name().to_owned())
            .collect()
    };
    let settled = |world: &World, ops: Vec<Op>| {
        crate::settle(apply(world, ops), &crate::ServiceOptions::default())
    };
    let mesh = labelled(
        put(Kind::Mesh, "", "m", json!({})),
        &[(labels::SEMANTICS, "v3")],
    );
    let other = || with_inbound("other", json!({"port": 80, "tags": {TAG_SERVICE: "other"}}));
    let tagged = of_workload(dataplane("a", 80, "http"), "universal");

    // An instance of another service does not come in by a workload label that it had before.
    let world = settled(
        &World::empty(),
        vec![mesh, tagged, of_workload(other(), "universal")],
    );
    assert_eq!(members(&world), ["a"]);
    let early = of_workload(untagged("early"), "universal");
    assert_eq!(members(&settled(&world, vec![early])), ["a"]);

    let world = settled(&world, vec![other()]);
    let world = apply(
        &world,
        vec![
            of_workload(untagged("a"), "universal"),
            of_workload(untagged("pod"), "kubernetes"),
        ],
    );
    assert_eq!(members(&world), ["a"]);

    // A late instance that has only the tag displaces nobody.
    let world = settled(&world, vec![dataplane("late", 80, "http")]);
    assert_eq!(members(&world), ["a"]);
}

#[test]
fn a_partial_plan_reads_another_service_only_while_it_has_a_custom_selector() {
    let selecting = |name: &str, tag: &str| {
        let selector = json!({"dataplaneTags": {"kuma.io/service": tag}});
        put(Kind::MeshService, "m", name, json!({"selector": selector}))
    };
    let mesh = put(Kind::Mesh, "", "m", json!({}));
    let mut world = apply(
        &World::empty(),
        vec![mesh, selecting("web", "web"), selecting("db", "db")],
    );
    let mut index = custom_selectors::CustomSelectors::default();
    let options = crate::ServiceOptions::default();
    let touched = Touched::Services(["alias".to_owned()].into());
    let part = BTreeSet::from(["web".to_owned()]);

    for (tag, expected) in [("alias", "web"), ("web", "alias web"), ("alias", "web")] {
        world = apply(&world, vec![selecting("alias", tag)]);
        let context = Context {
            custom_selectors: index.update(&world, "m", &touched, &options),
            ..cx(1)
        };

        let read = services_to_read(&world, "m", Some(&part), &context);
        let names: Vec<&str> = read.iter().map(|service| service.name()).collect();
        assert_eq!(names.join(" "), expected);
    }
}
