//! What a sidecar generates from the catalogue equals what the node generates for a proxy that
//! loads all services. The node regenerates and sends only what the planner and the builder name.

mod cases;
mod changes;
mod kubernetes;
mod multi_zone;
mod shares;
mod sidecar;

use crate::{
    equivalence::number,
    node::{Node, id, put},
    random::{MESHES, Random},
};
use ikada_envoy::{
    GenerateError, Generation, MISSING_EXTENSIONS_KEY, Memo, ProxyContext, ProxyMetadata,
    RESILIENCE_FEATURE,
    catalogue::{self, Builder, Changes, Edition, Effect},
    generate_shared, generate_traced, json,
    type_urls::{CLUSTER, SECRET},
};
use ikada_first_use::FEATURE;
use ikada_model::{Kind, ProxyId};
use ikada_xds_planner::Outcome;
use rand::{SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use sidecar::{Configuration, Sidecar, without_marks};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

const SNI: &str = "/transportSocket/typedConfig/sni";

struct Proxy {
    metadata: ProxyMetadata,
    /// Whether the sidecar has another generator, so that the node generates what it reports.
    is_of_other_release: bool,
    edition: Option<Edition>,
    is_generated: bool,
    lacks_secret: bool,
    sidecar: Sidecar,
}

struct Bed {
    node: Node,
    memo: Memo,
    builders: BTreeMap<Edition, Builder>,
    proxies: BTreeMap<ProxyId, Proxy>,
}

fn in_context<T>(
    node: &Node,
    id: &ProxyId,
    metadata: &ProxyMetadata,
    work: impl FnOnce(&ProxyContext<'_>) -> T,
) -> Option<T> {
    Some(work(&ProxyContext {
        world: &node.world,
        dataplane: node.world.get(&id.key())?,
        metadata,
        settings: &node.settings,
        secrets: &node.secrets(id).ok()?,
        include_shadow: false,
    }))
}

impl Bed {
    fn new() -> Bed {
        Bed {
            node: Node::new(),
            memo: Memo::default(),
            builders: BTreeMap::new(),
            proxies: BTreeMap::new(),
        }
    }

    fn connect(&mut self, name: &str, has_unified_naming: bool, is_of_other_release: bool) {
        self.settle();
        let mut features = vec![FEATURE, RESILIENCE_FEATURE, "feature-embedded-dns"];
        features.extend(has_unified_naming.then_some("feature-unified-resource-naming"));
        let metadata = json!({
            "features": features,
            "dataplane.dns.port": "15053",
            MISSING_EXTENSIONS_KEY: ["envoy.filters.network.kafka_broker"],
        });
        let proxy = Proxy {
            metadata: ProxyMetadata::from_json(&metadata),
            is_of_other_release,
            edition: None,
            is_generated: false,
            lacks_secret: false,
            sidecar: Sidecar::default(),
        };
        let id = id(MESHES[0], name);
        self.proxies.insert(id.clone(), proxy);
        self.generate(&id);
    }

    fn generate(&mut self, id: &ProxyId) {
        let proxy = self.proxies.get_mut(id).unwrap();
        let generation = in_context(&self.node, id, &proxy.metadata, |context| {
            proxy.edition = Edition::for_proxy(context).ok();
            let Some(edition) = &proxy.edition else {
                return generate_traced(context, &self.memo);
            };
            let builder = self.builders.entry(edition.clone()).or_insert_with(|| {
                let mut builder = Builder::new(edition.clone());
                builder.follow(context.world, context.settings);
                builder
            });
            let mut pinned = proxy.sidecar.services();
            pinned.retain(|_| proxy.is_of_other_release);
            catalogue::generate(context, &self.memo, &builder.catalogue(), &pinned).0
        });
        let mut outcome = Outcome::failed(false);
        proxy.is_generated = false;
        proxy.lacks_secret = false;
        if let Some(Generation {
            resources, reach, ..
        }) = generation
        {
            outcome.reach = reach;
            proxy.lacks_secret = matches!(resources, Err(GenerateError::NoSecret(_)));
            if let Ok(resources) = resources {
                proxy.is_generated = true;
                proxy.sidecar.take_resources(resources);
                self.send_pages(id);
            }
        }
        self.node.planner.generated(id, &outcome);
    }

    fn send_pages(&mut self, id: &ProxyId) {
        let proxy = self.proxies.get_mut(id).unwrap();
        let world = &self.node.world;
        if let Some((edition, dataplane)) = proxy.edition.as_ref().zip(world.get(&id.key())) {
            let catalogue = self.builders[edition].catalogue();
            let pages = [catalogue.pages(), &catalogue.policy_pages(world, dataplane)].concat();
            proxy.sidecar.take_pages(&pages);
        }
    }

    /// Delivers the changes since the last call, and returns how many proxies were generated.
    fn settle(&mut self) -> usize {
        let world = self.node.world.clone();
        let planned = self.node.planner.advance(world.clone());
        let woken: BTreeSet<ProxyId> = planned.into_iter().flat_map(|(_, ids)| ids).collect();
        let mut changes = BTreeMap::new();
        for (edition, builder) in &mut self.builders {
            changes.insert(
                Some(edition.clone()),
                builder.follow(&world, &self.node.settings),
            );
        }
        let nothing = Changes::default();
        let mut generated = 0;
        for id in Vec::from_iter(self.proxies.keys().cloned()) {
            let proxy = &self.proxies[&id];
            let changes = changes.get(&proxy.edition).unwrap_or(&nothing);
            let effect = world
                .get(&id.key())
                .and_then(|own| changes.effect_on(&world, own));
            let is_used = !proxy.sidecar.services().is_disjoint(&changes.services);
            if woken.contains(&id) || effect == Some(Effect::Generation) {
                self.generate(&id);
                generated += 1;
            } else if effect.is_some() || changes.has_addresses || is_used {
                self.send_pages(&id);
            }
        }
        generated
    }

    /// Compares each proxy with a full generation. Returns the number of listeners that the
    /// sidecars have generated.
    fn compare(&mut self, when: &str) -> usize {
        let memo = Memo::default();
        let mut compared = 0;
        for id in Vec::from_iter(self.proxies.keys().cloned()) {
            let proxy = self.proxies.get_mut(&id).unwrap();
            let full = |metadata: &ProxyMetadata| {
                let generate = |context: &ProxyContext<'_>| generate_shared(context, &memo);
                Some(without_marks(
                    &in_context(&self.node, &id, metadata, generate)?.ok()?,
                ))
            };
            let mut of_all = proxy.metadata.clone();
            of_all.features.remove(FEATURE);
            let Some(mut expected) = full(&of_all) else {
                continue;
            };
            // Any service of a catalogue may need mTLS. So its proxy waits for the secrets even if
            // no listener or cluster uses them yet.
            if proxy.lacks_secret && expected.keys().all(|(type_url, _)| *type_url != SECRET) {
                continue;
            }
            assert!(proxy.is_generated, "{when}: {id} has no configuration");
            // These listeners also hold the connections that wait for a first use.
            let marked = full(&proxy.metadata).unwrap().into_iter();
            expected.extend(marked.filter(|((_, name), _)| name.contains("passthrough")));
            if proxy.is_of_other_release {
                proxy.sidecar.configuration();
                self.generate(&id);
            }
            let sidecar = &mut self.proxies.get_mut(&id).unwrap().sidecar;
            let (mut actual, listeners) = sidecar.configuration();
            if sidecar.manifest.is_some() {
                take_dns_records(&mut actual);
                for (name, addresses) in take_dns_records(&mut expected) {
                    assert_eq!(
                        sidecar.directory.resolve(&name),
                        addresses,
                        "{when}: {name}"
                    );
                }
            }
            if has_virtual_ip_as_cluster_ip(sidecar) {
                for configuration in [&mut actual, &mut expected] {
                    configuration.retain(|(_, name), _| !name.contains("passthrough"));
                }
            }
            assert_equal(&actual, &expected, &format!("{when}: {id}"));
            compared += listeners;
        }
        compared
    }
}

/// A random status can give a Service another service's virtual IP. Only the sidecar then adds a
/// chain for that ClusterIP, which holds the same connections as the pool's chain.
fn has_virtual_ip_as_cluster_ip(sidecar: &Sidecar) -> bool {
    let of_pool = || {
        let ports = sidecar.directory.ports();
        ports.filter(|port| port.address.to_string().starts_with("241."))
    };
    of_pool().any(|port| {
        port.is_cluster_ip
            && of_pool().any(|other| other.address == port.address && !other.is_cluster_ip)
    })
}

/// Removes the listener with the DNS table, and returns the IPv4 addresses of each name.
fn take_dns_records(configuration: &mut Configuration) -> Vec<(String, Vec<IpAddr>)> {
    let mut records = Vec::new();
    configuration.retain(|_, body| {
        let text = String::from_utf8_lossy(body);
        let Some(start) = text.find(r#"{"records":"#) else {
            return true;
        };
        let mut values = serde_json::Deserializer::from_str(&text[start..]).into_iter::<Value>();
        for record in values.next().unwrap().unwrap()["records"]
            .as_array()
            .unwrap()
        {
            let mut addresses: Vec<IpAddr> = serde_json::from_value(record["ips"].clone()).unwrap();
            addresses.retain(IpAddr::is_ipv4);
            records.push((record["name"].as_str().unwrap().to_owned(), addresses));
        }
        false
    });
    records
}

fn assert_equal(actual: &Configuration, expected: &Configuration, when: &str) {
    for key @ (type_url, name) in actual.keys().chain(expected.keys()) {
        // The node cannot know whether an outbound will need these.
        let is_spare =
            *type_url == SECRET || *type_url == CLUSTER && name.contains("meshaccesslog");
        if actual.get(key) == expected.get(key) || is_spare && !expected.contains_key(key) {
            continue;
        }
        let [actual, expected] = [actual, expected].map(|all| {
            let value = all
                .get(key)
                .map(|body| json::to_value(type_url, body).unwrap());
            value.unwrap_or_default()
        });
        let difference = ikada_envoy::json_patch_diff(&expected, &actual);
        // With a MeshIdentity, Kuma's SNI has a named port as the first outbound that leads there
        // refers to it. The catalogue always has its name, which is `p` here.
        let [actual, expected] =
            [&actual, &expected].map(|cluster| cluster.pointer(SNI).and_then(Value::as_str));
        let is_same_port = actual
            .and_then(|sni| sni.strip_suffix(".p"))
            .is_some_and(|service| expected == Some(&format!("{service}.80")));
        let is_only_sni = difference.iter().all(|step| step["path"] == SNI);
        assert!(
            is_same_port && is_only_sni,
            "{when}: {name} differs by {}",
            Value::from(difference)
        );
    }
}

fn run(seed: u64, steps: u64) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut random = Random(&mut rng);
    let has_zones = seed % 2 == 1;
    let mut bed = Bed::new();
    let beginning = random.beginning().into_iter();
    bed.node
        .apply(beginning.map(|operation| random.suit(operation)).collect());
    for name in [
        "default.ca-builtin-cert-ca-1",
        "default.ca-builtin-cert-ca-2",
        "i-root-ca",
        "j-root-ca",
    ] {
        bed.node.apply(vec![put(
            Kind::Secret,
            MESHES[0],
            name,
            json!({"data": "0"}),
        )]);
    }
    bed.node.apply(
        (0..70)
            .map(|_| random.catalogue_operation(has_zones))
            .collect(),
    );
    for n in 0..3 {
        bed.connect(&format!("d{n}"), random.chance(50), n == 2);
    }
    let mut compared = 0;
    for step in 0..steps {
        compared += bed.compare(&format!("IKADA_SEED={seed}, step {step}"));
        let operations = if random.chance(15) {
            random.tweak(&bed.node.world)
        } else {
            (0..=random.number(3))
                .map(|_| random.catalogue_operation(has_zones))
                .collect()
        };
        bed.node.apply(operations);
        bed.settle();
    }
    for (edition, followed) in &bed.builders {
        let mut fresh = Builder::new(edition.clone());
        fresh.follow(&bed.node.world, &bed.node.settings);
        let [fresh, followed] = [&fresh, followed].map(|builder| {
            Vec::from_iter(
                builder
                    .catalogue()
                    .pages()
                    .iter()
                    .map(|page| page.version()),
            )
        });
        let has_mesh = bed.node.world.mesh(edition.mesh()).is_some();
        assert!(
            fresh == followed || !has_mesh,
            "IKADA_SEED={seed}: a page depends on its history"
        );
    }
    compared
}

fn run_seeds(seeds: u64) {
    let first = number("IKADA_SEED").unwrap_or(0);
    let seeds = first..first + number("IKADA_SEEDS").unwrap_or(seeds);
    let steps = number("IKADA_STEPS").unwrap_or(15);
    let compared: usize = seeds.map(|seed| run(seed, steps)).sum();
    println!("{compared} listeners of sidecars were compared");
    assert!(compared > 0);
}

#[test]
fn what_a_sidecar_generates_equals_loading_all() {
    run_seeds(6);
}

#[test]
#[ignore = "soak"]
fn many_seeds_of_the_catalogue() {
    run_seeds(1000);
}
