//! The Pods of a Service decide whether it is in the mesh.

use super::*;

/// A world whose mesh `default` has MeshServices, and mTLS of this mode.
pub(super) fn mesh(mode: &str) -> World {
    let backends = json!([{"name": "ca", "type": "builtin", "mode": mode}]);
    let spec = json!({
        "meshServices": {"mode": "Exclusive"},
        "mtls": {"enabledBackend": "ca", "backends": backends},
    });
    World::empty().with_resource(Resource::new(
        Key::new(Kind::Mesh, "", "default"),
        spec.into(),
    ))
}

fn with_tls(world: World, target: Value, mode: &str) -> World {
    let spec = json!({"targetRef": target, "rules": [{"default": {"mode": mode}}]});
    world.with_resource(Resource::new(
        Key::new(Kind::MeshTLS, "default", "tls"),
        spec.into(),
    ))
}

pub(super) fn namespace(injection: &str) -> Value {
    let labels = json!({"kuma.io/sidecar-injection": injection});
    object(
        "Namespace",
        "kuma-system",
        json!({"metadata": {"labels": labels}}),
    )
}

/// The Service `web`, without the label of a mesh.
pub(super) fn web() -> Value {
    let mut web = service("web", json!({"app": "web"}), 8080);
    web["metadata"]["labels"] = json!({});
    web
}

/// A Pod of `web` for each letter: `m` with a sidecar and `p` without, in capitals if it is ready.
pub(super) fn pods(letters: &str) -> Vec<Value> {
    let of_letter = |(index, letter): (usize, char)| {
        let mut pod = pod(&format!("web-{index}"), json!({"app": "web"}));
        let ready = if letter.is_uppercase() {
            "True"
        } else {
            "False"
        };
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": ready}]);
        if letter.eq_ignore_ascii_case(&'p') {
            pod["metadata"]["annotations"] = json!({});
        }
        pod
    };
    letters.chars().enumerate().map(of_letter).collect()
}

/// Moves objects from the system namespace into another.
pub(super) fn within(namespace: &str, objects: &[Value]) -> Vec<Value> {
    let text = json!(objects).to_string().replace("kuma-system", namespace);
    serde_json::from_str(&text).unwrap()
}

/// Who takes the calls to the ClusterIP of `web`. The world must not have its MeshService.
pub(super) fn route(cache: &Cache, world: &World, namespace: &str) -> &'static str {
    let key = Key::new(Kind::MeshService, "default", &format!("web.{namespace}"));
    match cache.get(&key, world) {
        Target::Present(present) if present.status.is_some() => "sidecars",
        Target::Present(_) => "kube-proxy, beside a MeshService",
        _ => "kube-proxy",
    }
}

/// The [`route`] in an ordinary namespace, and the texts of the Events.
fn outcome(world: &World, others: &[Value], letters: &str) -> (&'static str, String) {
    let objects = within("shop", &[others, &pods(letters)].concat());
    let (cache, changes) = loaded(&objects, world);
    let route = route(&cache, world, "shop");
    let texts = changes.events.into_iter().map(|event| event.message);
    (route, texts.collect())
}

#[track_caller]
pub(super) fn assert_outcomes(world: &World, others: &[Value], rows: &[(&str, &str, &str)]) {
    for (letters, route, warning) in rows {
        let (found, events) = outcome(world, others, letters);
        assert_eq!(found, *route, "{letters}");
        assert!(events.contains(warning), "{letters}: {events}");
        assert_eq!(events.is_empty(), warning.is_empty(), "{letters}: {events}");
    }
}

#[test]
fn a_permissive_mesh_leaves_a_service_to_kube_proxy_until_its_ready_pods_have_sidecars() {
    let relaxed = with_tls(mesh("STRICT"), json!({"kind": "Mesh"}), "Permissive");
    for world in [
        mesh("PERMISSIVE"),
        relaxed,
        world(&[("default", "Exclusive")]),
    ] {
        let rows = [
            ("", "sidecars", ""),
            ("p", "kube-proxy", ""),
            ("PP", "kube-proxy", ""),
            ("Pm", "kube-proxy, beside a MeshService", "pass through"),
            ("PM", "kube-proxy, beside a MeshService", "the Pod web-0"),
            ("pM", "sidecars", ""),
            ("MM", "sidecars", ""),
        ];
        assert_outcomes(&world, &[namespace("enabled"), web()], &rows);
    }
}

#[test]
fn a_strict_mesh_prefers_sidecars_and_reports_plain_text() {
    let tightened = with_tls(mesh("PERMISSIVE"), json!({"kind": "Dataplane"}), "Strict");
    let partly = with_tls(mesh("STRICT"), json!({"kind": "Dataplane"}), "Permissive");
    for world in [mesh("STRICT"), tightened, partly] {
        let rows = [
            ("", "sidecars", ""),
            ("P", "kube-proxy", "in plain text"),
            ("Pm", "kube-proxy, beside a MeshService", "in plain text"),
            ("PM", "sidecars", "gets no calls"),
            ("M", "sidecars", ""),
        ];
        assert_outcomes(&world, &[namespace("enabled"), web()], &rows);
    }
}

#[test]
fn the_label_of_a_mesh_keeps_a_strict_service_from_plain_text() {
    let labelled = [service("web", json!({"app": "web"}), 8080)];
    let rows = [
        ("P", "sidecars", "gets no calls"),
        ("Pm", "sidecars", "gets no calls"),
    ];
    assert_outcomes(&mesh("STRICT"), &labelled, &rows);
    let rows = [("P", "kube-proxy", ""), ("PM", "sidecars", "gets no calls")];
    assert_outcomes(&mesh("PERMISSIVE"), &labelled, &rows);
}

#[test]
fn a_pod_that_opts_in_brings_its_service_into_the_mesh() {
    let rows = [
        ("", "kube-proxy", ""),
        ("m", "sidecars", ""),
        ("P", "kube-proxy", "in plain text"),
    ];
    let world = mesh("STRICT");
    let objects = [namespace("disabled"), web()];
    assert_outcomes(&world, &objects, &rows);
    assert_outcomes(&world, &[web()], &[("P", "kube-proxy", "")]);

    let (mut cache, _) = loaded(&objects, &world);
    cache.apply(&decoded(&pods("M")[0]));
    let changed = cache.take_changes(&world).services;
    assert_eq!(changed, [("kuma-system".to_owned(), "web".to_owned())]);
    assert!(cache.has_sidecars("kuma-system", "web"));
}

#[test]
fn a_service_follows_its_pods_into_their_mesh() {
    let world = world(&[("default", "Exclusive"), ("other", "Exclusive")]);
    let moved = pod("web", json!({"app": "web", labels::MESH: "other"}));
    let (cache, _) = loaded([&namespace("enabled"), &web(), &moved], &world);
    let services = cache.keys().filter(|key| key.kind == Kind::MeshService);
    assert_eq!(Vec::from_iter(services.map(|key| &*key.mesh)), ["other"]);
}

#[test]
fn a_stored_mesh_service_loses_its_address_to_a_pod_without_a_sidecar() {
    let key = Key::new(Kind::MeshService, "default", "web.kuma-system");
    let mut stored = Resource::new(key.clone(), json!({}).into());
    stored.status = json!({"vips": [{"ip": "10.96.0.1"}], "tls": {"status": "Ready"}}).into();
    let world = mesh("PERMISSIVE").with_resource(stored);
    let (cache, _) = loaded(pods("PM").iter().chain([&web()]), &world);
    let Target::Present(present) = cache.get(&key, &world) else {
        panic!()
    };
    assert_eq!(
        present.status.unwrap().parsed(),
        json!({"tls": {"status": "Ready"}})
    );
}

#[test]
fn legacy_services_get_the_cluster_ip_when_the_last_pod_without_a_sidecar_goes() {
    let world = world(&[("default", "Disabled")]);
    let key = Key::new(Kind::Dataplane, "default", "web-1.kuma-system");
    let cluster_ip = |cache: &Cache| {
        let Target::Present(present) = cache.get(&key, &world) else {
            panic!()
        };
        let label = format!("{}web", labels::CLUSTER_IP_PREFIX);
        present.wanted.unwrap().labels.get(&label).cloned()
    };
    let (mut cache, _) = loaded(pods("PM").iter().chain([&web()]), &world);
    assert_eq!(cluster_ip(&cache), None);
    cache.delete(ObjectKind::Pod, "kuma-system", "web-0");
    assert!(cache.take_changes(&world).keys.contains(&key));
    assert_eq!(cluster_ip(&cache).as_deref(), Some("10.96.0.1"));
}

#[test]
fn a_headless_service_takes_only_the_addresses_of_pods_with_a_sidecar() {
    let mut objects = pods("PM");
    objects.extend([
        web(),
        slice("a", "web", Some("web-0")),
        slice("b", "web", Some("web-1")),
    ]);
    objects[2]["spec"]["clusterIP"] = "None".into();
    let (cache, changes) = loaded(&objects, &mesh("STRICT"));
    let services = Vec::from_iter(cache.keys().filter(|key| key.kind == Kind::MeshService));
    assert!(matches!(services[..], [only] if only.name.starts_with("web-1-")));
    assert!(changes.events[0].message.contains("in plain text"));
}
