//! When a strict mesh calls a Service in plain text, and who can change that.

use super::{
    adoption::{assert_outcomes, mesh, namespace, pods, route, web, within},
    *,
};

const BYPASSED: &str = "kube-proxy, beside a MeshService";

/// An injected namespace with the Service `web` and these [`pods`].
fn injected(name: &str, letters: &str) -> Vec<Value> {
    let objects = [vec![namespace("enabled"), web()], pods(letters)];
    within(name, &objects.concat())
}

fn reported(cache: &Cache) -> Vec<(&str, &str, &str)> {
    cache.plain_text_services().collect()
}

/// A strict mesh with this mode of MeshServices and this value of `ikada.io/plain-text`.
fn strict_mesh(mode: &str, plain_text: &str) -> World {
    let world = mesh("STRICT");
    let stored = world.mesh("default").unwrap();
    let mut spec = stored.spec.parsed();
    spec["meshServices"]["mode"] = mode.into();
    let labels = Labels::from([(labels::PLAIN_TEXT.to_owned(), plain_text.to_owned())]);
    World::empty().with_resource(Resource::new(stored.key.clone(), spec.into()).with_labels(labels))
}

fn with_policy_of_team(world: World, kind: Kind, spec: Value) -> World {
    let labels = [
        (labels::NAMESPACE, "team"),
        (labels::POLICY_ROLE, "workload-owner"),
    ];
    let labels = Labels::from(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let key = Key::new(kind, "default", "own.team");
    world.with_resource(Resource::new(key, spec.into()).with_labels(labels))
}

fn tls(mode: &str) -> Value {
    json!({"rules": [{"default": {"mode": mode}}]})
}

/// The world after a leader has stored all that follows from its cache.
fn stored(cache: &Cache, world: &World) -> World {
    cache.keys().fold(world.clone(), |stored, key| {
        let Target::Present(present) = cache.get(key, world) else {
            panic!("{key} has no target")
        };
        let wanted = present.wanted.unwrap();
        let mut resource = Resource::new(key.clone(), wanted.spec).with_labels(wanted.labels);
        if let Some(status) = present.status {
            resource.status = status;
        }
        stored.with_resource(resource)
    })
}

#[test]
fn a_policy_of_a_namespace_changes_the_calls_only_to_its_own_services() {
    let blocking = json!({"default": {"passthroughMode": "None"}});
    let objects = [injected("shop", "PM"), injected("team", "PM")].concat();
    for (kind, spec) in [
        (Kind::MeshTLS, tls("Strict")),
        (Kind::MeshPassthrough, blocking),
    ] {
        let (mut cache, _) = loaded(&objects, &mesh("PERMISSIVE"));
        let world = with_policy_of_team(mesh("PERMISSIVE"), kind, spec);

        cache.take_changes(&world);

        assert_eq!(route(&cache, &world, "shop"), BYPASSED, "{kind}");
        assert_eq!(route(&cache, &world, "team"), "sidecars", "{kind}");
    }
}

#[test]
fn a_namespace_cannot_relax_a_strict_mesh() {
    let world = with_policy_of_team(mesh("STRICT"), Kind::MeshTLS, tls("Permissive"));

    let (cache, _) = loaded(&injected("shop", "PM"), &world);

    assert_eq!(route(&cache, &world, "shop"), "sidecars");
}

#[test]
fn only_a_permissive_mesh_falls_back_when_the_pods_with_a_sidecar_become_unready() {
    for (mode, expected) in [("STRICT", "sidecars"), ("PERMISSIVE", BYPASSED)] {
        let world = mesh(mode);
        let (mut cache, _) = loaded(&injected("shop", "pM"), &world);
        assert_eq!(route(&cache, &world, "shop"), "sidecars");

        for object in injected("shop", "Pm") {
            cache.apply(&decoded(&object));
        }
        cache.take_changes(&world);

        assert_eq!(route(&cache, &world, "shop"), expected, "{mode}");
        assert_eq!(reported(&cache), []);
    }
}

#[test]
fn a_new_leader_goes_on_as_the_former_one_would() {
    for mode in ["Exclusive", "Everywhere", "Disabled"] {
        // In the second row, the Service's first sidecar has never been ready.
        for (earlier, is_plain_text) in [("PM", false), ("Pm", true)] {
            let world = strict_mesh(mode, "allowed");
            let (former, _) = loaded(&injected("shop", earlier), &world);

            let (leader, _) = loaded(&injected("shop", "Pm"), &stored(&former, &world));

            let count = usize::from(is_plain_text);
            assert_eq!(reported(&leader).len(), count, "{mode}, {earlier}");
            let expected = if is_plain_text { BYPASSED } else { "sidecars" };
            if mode != "Disabled" {
                assert_eq!(route(&leader, &world, "shop"), expected, "{mode}");
            }
        }
    }
}

#[test]
fn a_service_is_reported_until_it_has_sidecars_or_is_ignored_or_deleted() {
    let world = mesh("STRICT");
    let mut ignored = web();
    ignored["metadata"]["annotations"] = json!({"kuma.io/ignore": "true"});
    let remedies = within("shop", &[ignored, pods("M").remove(0)]);
    for remedy in remedies.iter().map(Some).chain([None]) {
        let (mut cache, _) = loaded(&injected("shop", "P"), &world);
        assert_eq!(reported(&cache), [("shop", "web", "default")]);

        match remedy {
            Some(object) => cache.apply(&decoded(object)),
            None => cache.delete(ObjectKind::Service, "shop", "web"),
        }
        cache.take_changes(&world);

        assert_eq!(reported(&cache), [], "{remedy:?}");
    }
}

#[test]
fn a_mesh_can_forbid_plain_text() {
    let world = strict_mesh("Exclusive", labels::FORBIDDEN);
    let rows = [
        ("P", "sidecars", "gets no calls"),
        ("Pm", "sidecars", "gets no calls"),
        ("M", "sidecars", ""),
    ];
    assert_outcomes(&world, &[namespace("enabled"), web()], &rows);
    assert_eq!(reported(&loaded(&injected("shop", "P"), &world).0), []);
}

#[test]
fn forbidding_plain_text_spares_ignored_services_and_namespaces_outside_the_mesh() {
    let world = strict_mesh("Exclusive", labels::FORBIDDEN);
    let mut ignored = web();
    ignored["metadata"]["annotations"] = json!({"kuma.io/ignore": "true"});

    let rows = [("P", "kube-proxy", "")];
    assert_outcomes(&world, &[namespace("enabled"), ignored], &rows);
    assert_outcomes(&world, &[web()], &rows);
}

#[test]
fn an_ignored_service_is_named_only_if_the_mesh_forbids_plain_text() {
    let mut objects = injected("shop", "P");
    objects[1]["metadata"]["annotations"] = json!({"kuma.io/ignore": "true"});
    for (plain_text, count) in [(labels::FORBIDDEN, 1), ("allowed", 0)] {
        let (cache, _) = loaded(&objects, &strict_mesh("Exclusive", plain_text));

        assert_eq!(cache.ignored_plain_text_services().count(), count);
        assert_eq!(reported(&cache), []);
    }
}

#[test]
fn plain_text_that_the_mesh_cannot_stop_is_still_reported() {
    for (mode, cluster_ip) in [
        ("Exclusive", "None"),
        ("Disabled", "10.96.0.1"),
        ("ReachableBackends", "10.96.0.1"),
    ] {
        let mut objects = injected("shop", "P");
        objects[1]["spec"]["clusterIP"] = cluster_ip.into();

        let (cache, changes) = loaded(&objects, &strict_mesh(mode, labels::FORBIDDEN));

        assert_eq!(reported(&cache), [("shop", "web", "default")], "{mode}");
        assert!(changes.events[0].message.contains("in plain text"));
    }
}

#[test]
fn the_services_of_the_control_plane_are_left_alone() {
    let objects = [vec![namespace("false"), web()], pods("P")].concat();
    for plain_text in ["allowed", labels::FORBIDDEN] {
        let world = strict_mesh("Exclusive", plain_text);

        let (cache, changes) = loaded(&objects, &world);

        assert_eq!(changes.events, []);
        assert_eq!(reported(&cache), []);
        assert_eq!(route(&cache, &world, "kuma-system"), "kube-proxy");
    }
}
