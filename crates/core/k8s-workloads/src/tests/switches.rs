//! The steps by which a Service moves from one selector to another.

use super::*;
use ikada_model::{Dataplane, MeshService};

/// Acts as if all proxies had the last changes. Returns whether a switch has gone on.
pub(super) fn next_step(cache: &mut Cache) -> bool {
    for step in cache.take_stored_steps() {
        cache.finish_step(&step);
    }
    cache.has_changes()
}

struct BlueGreen {
    cache: Cache,
    world: World,
}

impl BlueGreen {
    fn new() -> BlueGreen {
        let world = world(&[("default", "Exclusive")]);
        let objects = [
            pod("blue", json!({"app": "blue"})),
            pod("green", json!({"app": "green"})),
            service("active", json!({"app": "blue"}), 8080),
            service("preview", json!({"app": "green"}), 8080),
        ];
        let cache = loaded(&objects, &world).0;
        BlueGreen { cache, world }
    }

    fn select(&mut self, app: &str) {
        let active = service("active", json!({"app": app}), 8080);
        self.cache.apply(&decoded(&active));
    }

    fn resource(&self, kind: Kind, name: &str) -> Option<Resource> {
        let key = Key::new(kind, "default", &format!("{name}.kuma-system"));
        let Target::Present(present) = self.cache.get(&key, &self.world) else {
            return None;
        };
        let wanted = present.wanted.unwrap();
        Some(Resource::new(key, wanted.spec).with_labels(wanted.labels))
    }

    /// What `active` selects, and the state of each Pod's inbound for it. A star marks a Pod whose
    /// identity clients accept in any case.
    fn state(&mut self) -> String {
        self.cache.take_changes(&self.world);
        let active = self.resource(Kind::MeshService, "active").unwrap();
        let selector = &active.view::<MeshService>().unwrap().selector;
        let mut words = vec![selector.dataplane_tags.as_ref().unwrap()["app"].clone()];

        for name in ["blue", "green"] {
            let Some(pod) = self.resource(Kind::Dataplane, name) else {
                continue;
            };
            let label = pod.label(&format!("{}active", labels::SWITCHING_PREFIX));
            let star = label.map_or("", |_| "*");
            for inbound in &pod.view::<Dataplane>().unwrap().networking.inbound {
                if inbound.service() == Some("active_kuma-system_svc_80") {
                    words.push(format!("{name}{star}={:?}", inbound.state));
                }
            }
        }
        words.join(" ")
    }
}

#[test]
fn new_pods_listen_before_they_get_calls_and_old_ones_after() {
    let mut mesh = BlueGreen::new();

    mesh.select("green");
    let mut states = vec![mesh.state()];
    while next_step(&mut mesh.cache) {
        states.push(mesh.state());
    }

    let expected = [
        "blue blue*=Ready green*=Ignored",
        "blue blue*=Ready green*=Ready",
        "green blue*=Ready green*=Ready",
        "green blue*=Ignored green*=Ready",
        "green green=Ready",
    ];
    assert_eq!(states, expected);
}

#[test]
fn a_step_of_an_undone_switch_does_not_advance_the_next_switch() {
    let mut mesh = BlueGreen::new();
    mesh.select("green");
    let prepared = mesh.state();
    let late = mesh.cache.take_stored_steps();

    mesh.select("blue");
    assert_eq!(mesh.state(), "blue blue=Ready");

    mesh.select("green");
    mesh.state();
    assert_eq!(mesh.cache.take_stored_steps().len(), 1);
    mesh.cache.finish_step(&late[0]);
    assert_eq!(mesh.state(), prepared);
}

#[test]
fn a_rollback_to_pods_that_still_listen_waits_for_no_proxy() {
    let mut mesh = BlueGreen::new();
    mesh.select("green");
    while mesh.state() != "green blue*=Ignored green*=Ready" {
        assert!(next_step(&mut mesh.cache));
    }

    mesh.select("blue");

    assert_eq!(mesh.state(), "green blue*=Ready green*=Ready");
    assert!(mesh.cache.take_stored_steps().is_empty());
    assert_eq!(mesh.state(), "blue blue*=Ready green*=Ready");
}

#[test]
fn a_selector_without_a_ready_pod_applies_at_once() {
    let mut mesh = BlueGreen::new();

    mesh.select("nobody");

    assert_eq!(mesh.state(), "nobody");
}

#[test]
fn a_switch_ends_when_the_old_pods_are_gone() {
    let mut mesh = BlueGreen::new();
    mesh.select("green");
    mesh.state();

    mesh.cache.delete(ObjectKind::Pod, "kuma-system", "blue");

    assert_eq!(mesh.state(), "green green=Ready");
}
