//! Edits leave nothing behind in the caches of generation. The allocator is the judge.

use crate::{allocator, mesh::with};
use ikada_envoy::{
    Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings, generate_shared,
};
use ikada_model::Kind;
use ikada_testkit::edits::{self, CALLED, Edit};
use ikada_world::World;
use serde_json::{Value, json};

/// Transparent proxies get their outbounds with marks.
const FIRST_USE: &str = "feature-services-on-first-use";
const SERVICES: usize = 12;
const PROXIES: [&str; 3] = ["edge", "client-0", "client-1"];
/// At this rate, 10,000 edits add 10 MiB. The world keeps the outcome of each.
const BYTES_PER_EDIT: isize = 1024;

#[derive(Default)]
struct Node {
    world: World,
    memo: Memo,
    settings: Settings,
}

impl Node {
    fn new(services: usize) -> Node {
        let mut node = Node::default();
        let proxies = [edits::gateway(), edits::sidecar(0), edits::sidecar(1)];
        for resource in edits::mesh(services).into_iter().chain(proxies) {
            node.write(resource);
        }
        node
    }

    /// Stores a resource, and gives a service its virtual IP as the controllers would.
    fn write(&mut self, mut resource: Value) {
        if resource["type"] == "MeshService" {
            let ip = resource["name"]
                .as_str()
                .unwrap()
                .replace("svc-", "241.0.1.");
            resource["status"] = json!({"vips": [{"ip": ip}]});
        }
        self.world = with(&self.world, &resource);
    }

    fn generate(&self, name: &str) -> Vec<Generated> {
        let metadata = json!({"dataplane.dns.port": "15054", "features": [FIRST_USE]});
        let context = ProxyContext {
            world: &self.world,
            dataplane: self.world.find(Kind::Dataplane, "default", name).unwrap(),
            metadata: &ProxyMetadata::from_json(&metadata),
            settings: &self.settings,
            secrets: &ProxySecrets::dummy(),
            include_shadow: false,
        };
        generate_shared(&context, &self.memo).unwrap()
    }

    fn generate_all(&self) {
        for name in PROXIES {
            self.generate(name);
        }
    }

    fn tidy(&self) {
        self.memo.tidy(&self.world, &self.settings, |_| true);
    }

    /// Drops the caches, and returns the bytes that this frees.
    fn drop_caches(&mut self) -> usize {
        let ((), usage) = allocator::measure(|| self.memo = Memo::default());
        usage.held.unsigned_abs()
    }
}

#[test]
fn edits_of_any_kind_leave_nothing_behind() {
    const EDITS: usize = 20;
    for edit in Edit::ALL {
        let mut node = Node::new(SERVICES);
        let mut run = |first: usize| {
            for version in first..first + EDITS {
                node.write(edit.resource(version % CALLED, version));
                node.generate_all();
            }
            node.tidy();
        };
        // The first run brings the hash maps to their sizes.
        run(1);
        let ((), usage) = allocator::measure(|| run(1 + EDITS));
        assert!(
            usage.held < BYTES_PER_EDIT * EDITS as isize,
            "{edit:?}: {usage:?}"
        );
    }
}

#[test]
fn a_burst_of_edits_does_not_wait_for_the_timer() {
    let mut node = Node::new(50);
    node.generate_all();
    for edit in [Edit::Route, Edit::GatewayRoute, Edit::Service] {
        let ((), usage) = allocator::measure(|| {
            for version in 1..=25 {
                node.write(edit.resource(0, version));
                node.generate_all();
            }
        });
        assert!(usage.peak < 4 << 20, "{edit:?}: {usage:?}");
    }
}

#[test]
fn proxies_that_edits_do_not_affect_keep_no_rules_of_their_own() {
    const CLIENTS: usize = 20;
    let caches_with = |edits_between_clients: bool| {
        let mut node = Node::new(100);
        for number in 0..CLIENTS {
            if edits_between_clients {
                node.write(Edit::Route.resource(CALLED, number));
            }
            node.write(edits::sidecar(number));
            node.generate(&format!("client-{number}"));
        }
        node.tidy();
        node.drop_caches()
    };
    let without_edits = caches_with(false);
    let with_edits = caches_with(true);
    assert!(
        with_edits < without_edits + 4096 * CLIENTS,
        "{with_edits} and {without_edits} bytes"
    );
}

#[test]
fn tidying_keeps_all_that_connected_proxies_use() {
    let node = Node::new(SERVICES);
    node.generate_all();
    let ((), warm) = allocator::measure(|| node.generate_all());
    node.tidy();
    let ((), tidied) = allocator::measure(|| node.generate_all());
    assert!(
        tidied.total <= warm.total + warm.total / 50,
        "{warm:?}, then {tidied:?}"
    );
}

#[test]
fn the_weights_are_near_the_real_allocations() {
    for proxy in PROXIES {
        let mut node = Node::new(50);
        node.generate(proxy);
        let sizes = node.memo.sizes();
        let weighed: usize = sizes.iter().map(|size| size.bytes).sum();
        let real = node.drop_caches();
        assert!(
            (real / 2..2 * real).contains(&weighed),
            "{proxy} has {real} bytes: {sizes:?}"
        );
    }
}
