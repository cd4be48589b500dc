//! Calls by address: who is in the table, and what a sidecar generates from it.

use crate::{common::Filler, routes::dataplane};
use ikada_envoy::{
    CLIENT_ADDRESS_FEATURE, Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets,
    RESILIENCE_FEATURE, Settings, generate_traced, json as envoy_json,
    listed::{ListedTable, expand_call, expand_withdrawn, generate_call},
    type_urls,
};
use ikada_first_use::{
    catalogue::{Replica, Table},
    listed::{CallTemplate, FEATURE, ListedPages, NAME, Owner},
};
use ikada_model::{
    Kind, Labels,
    dataplane::addresses::AddressRecord,
    labels::{DEFAULTS, JOIN_STAGE},
};
use ikada_topology::ServiceInstance;
use ikada_world::World;
use proptest::prelude::*;
use serde_json::{Value, json};
use std::net::SocketAddr;

const SERVER: &str = "10.0.0.2:80";
const SIDECAR: &[&str] = &[FEATURE, RESILIENCE_FEATURE];

fn server() -> SocketAddr {
    SERVER.parse().unwrap()
}

/// `mode` is that of its mTLS backend.
fn mesh(mode: Option<&str>) -> Value {
    let mut mesh = json!({
        "type": "Mesh",
        "name": "default",
        "labels": {DEFAULTS: "0.5.0"},
        "meshServices": {"mode": "Exclusive"},
    });
    if let Some(mode) = mode {
        let backend = json!({"name": "ca", "type": "builtin", "mode": mode});
        mesh["mtls"] = json!({"enabledBackend": "ca", "backends": [backend]});
    }
    mesh
}

/// A transparent proxy whose address is proven.
fn instance(name: &str, service: &str, address: &str) -> Value {
    let networking = json!({
        "address": address,
        "inbound": [{"port": 80, "tags": {"kuma.io/service": service}}],
        "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
    });
    let mut labels = Labels::from([("app".to_owned(), service.to_owned())]);
    AddressRecord::of([(address.parse().unwrap(), true)]).write(&mut labels);

    let mut instance = dataplane(name, &networking);
    instance["labels"] = json!(labels);
    instance
}

fn policy(kind: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": "policy", "spec": spec})
}

fn identity() -> Value {
    let path = "/app/{{ label \"app\" }}";
    let condition = |kind, message| json!({"type": kind, "status": "True", "message": message});
    let spec = json!({
        "selector": {"dataplane": {}},
        "spiffeID": {"trustDomain": "td", "path": path},
        "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}},
    });
    let names = format!("spiffe://td{path}");

    let mut identity = policy("MeshIdentity", spec);
    identity["status"] =
        json!({"conditions": [condition("SpiffeIDProvider", &*names), condition("Ready", "")]});
    identity
}

fn insight(name: &str, backend: &str) -> Value {
    let mtls = json!({"issuedBackend": backend});
    json!({"type": "DataplaneInsight", "mesh": "default", "name": name, "mTLS": mtls})
}

/// A strict mesh with `cli` and `web`, after these resources were stored.
fn world_with(resources: &[Value]) -> World {
    let mut filler = Filler::default();
    filler.put(&mesh(Some("STRICT")));
    filler.put(&instance("cli", "cli", "10.0.0.1"));
    filler.put(&instance("web", "web", "10.0.0.2"));
    resources.iter().for_each(|resource| filler.put(resource));
    filler.world()
}

fn as_client<T>(world: &World, features: &[&str], work: impl FnOnce(&ProxyContext<'_>) -> T) -> T {
    work(&ProxyContext {
        world,
        dataplane: world.find(Kind::Dataplane, "default", "cli").unwrap(),
        metadata: &ProxyMetadata::from_json(&json!({"features": features})),
        settings: &Settings::default(),
        secrets: &ProxySecrets::dummy(),
        include_shadow: false,
    })
}

fn template(world: &World, features: &[&str]) -> Option<CallTemplate> {
    let generation = as_client(world, features, |it| generate_traced(it, &Memo::default()));
    let resources = generation.resources.unwrap();
    assert!(resources.iter().all(|it| &*it.name != NAME));

    let template = generation.call_template?;
    for secret in &template.secrets {
        let is_it = |it: &Generated| it.type_url == type_urls::SECRET && *it.name == **secret;
        assert!(resources.iter().any(is_it), "{secret} is missing");
    }
    Some(template)
}

fn follow(table: &mut ListedTable, world: &World) -> Option<ListedPages> {
    let outdated = table.compare(world)?;
    table.update(world, outdated).unwrap()
}

fn new_table() -> ListedTable {
    ListedTable::new("default".into(), Settings::default().zone)
}

/// The owners of an address, as a sidecar reads them.
fn owners(world: &World, address: &str) -> Vec<Owner> {
    let mut replica = Replica::default();
    for page in follow(&mut new_table(), world).unwrap().pages {
        replica
            .apply(page.name(), page.version(), page.whole())
            .unwrap();
    }
    let rows = replica.rows(Table::Listed, address).unwrap();
    rows.into_values().collect()
}

fn to_json(resource: &Generated) -> Value {
    envoy_json::to_value(resource.type_url, &resource.bytes).unwrap()
}

/// The listener and the cluster with which `cli` calls the server. The node's answer must be equal.
fn call(world: &World, features: &[&str]) -> (Value, Value) {
    let template = template(world, features).unwrap();
    let call = expand_call(&template, server(), &owners(world, SERVER)).unwrap();

    let all = world.list_in(Kind::Dataplane, "default");
    let instances: Vec<_> = all
        .flat_map(ServiceInstance::all_of)
        .filter(|it| it.listed_addresses().any(|address| address == server()))
        .collect();
    let of_node = as_client(world, features, |context| {
        generate_call(context, &Memo::default(), server(), &instances).unwrap()
    });
    assert_eq!(of_node[0].bytes, call.cluster.bytes);
    assert_eq!(of_node[1].bytes, call.listener.bytes);

    (to_json(&call.listener), to_json(&call.cluster))
}

fn tls(cluster: &Value) -> &Value {
    &cluster["transportSocket"]["typedConfig"]["commonTlsContext"]
}

fn accepted(cluster: &Value) -> Vec<&str> {
    let context = &tls(cluster)["combinedValidationContext"]["defaultValidationContext"];
    let names = context["matchTypedSubjectAltNames"].as_array().unwrap();
    let exact = names.iter().map(|name| name["matcher"]["exact"].as_str());
    exact.map(Option::unwrap).collect()
}

#[test]
fn a_call_is_opaque_tcp_over_mtls_without_default_limits() {
    let (listener, cluster) = call(&world_with(&[]), SIDECAR);

    let tcp = &listener["filterChains"][0]["filters"][0]["typedConfig"];
    assert_eq!(listener["address"]["socketAddress"]["address"], "10.0.0.2");
    assert_eq!(listener["listenerFilters"], Value::Null);
    assert_eq!(tcp["cluster"], cluster["name"]);
    assert_eq!(tcp["idleTimeout"], "0s");
    assert_eq!(cluster["type"], "ORIGINAL_DST");
    assert_eq!(cluster["altStatName"], "by_address_web_80");
    assert_eq!(accepted(&cluster), ["spiffe://default/web"]);
    assert_eq!(tls(&cluster)["alpnProtocols"], json!(["kuma"]));
    let limits = &cluster["circuitBreakers"]["thresholds"][0];
    assert_eq!(limits["maxConnections"], 65_536);
}

#[test]
fn a_second_owner_changes_only_the_cluster() {
    let (before, _) = call(&world_with(&[]), SIDECAR);

    let standby = instance("standby", "db", "10.0.0.2");
    let (listener, cluster) = call(&world_with(&[standby]), SIDECAR);

    assert_eq!(listener, before);
    assert_eq!(
        accepted(&cluster),
        ["spiffe://default/db", "spiffe://default/web"]
    );
}

#[test]
fn an_address_without_an_identity_is_not_generated() {
    let template = template(&world_with(&[]), SIDECAR).unwrap();

    assert!(expand_call(&template, server(), &[]).is_none());
    assert!(expand_call(&template, server(), &[Owner::default()]).is_none());
}

#[test]
fn a_withdrawn_address_keeps_its_listener_unless_the_outside_is_restricted() {
    let world = world_with(&[]);
    let (listener, _) = call(&world, SIDECAR);

    let withdrawn = expand_withdrawn(&template(&world, SIDECAR).unwrap(), server()).unwrap();
    assert_eq!(to_json(&withdrawn.listener), listener);
    assert_eq!(to_json(&withdrawn.cluster)["transportSocket"], Value::Null);

    let allowed = json!([{"type": "IP", "value": "192.0.2.1", "protocol": "tcp"}]);
    for conf in [
        json!({"passthroughMode": "None"}),
        json!({"appendMatch": allowed}),
    ] {
        let world = world_with(&[policy("MeshPassthrough", json!({"default": conf}))]);
        let template = template(&world, SIDECAR).unwrap();
        assert!(expand_withdrawn(&template, server()).is_none(), "{conf}");
    }
}

#[test]
fn a_mesh_identity_is_accepted_beside_or_without_the_ca_of_the_mesh() {
    let (_, beside) = call(&world_with(&[identity()]), SIDECAR);
    assert_eq!(
        accepted(&beside),
        ["spiffe://default/web", "spiffe://td/app/web"]
    );

    let world = world_with(&[mesh(None), identity()]);
    assert_eq!(
        owners(&world, SERVER)[0].identities,
        ["spiffe://td/app/web"]
    );
}

#[test]
fn the_versions_of_a_mesh_tls_apply() {
    let conf = json!({"tlsVersion": {"min": "TLS13"}});
    let versions = policy("MeshTLS", json!({"rules": [{"default": conf}]}));

    let (_, cluster) = call(&world_with(&[versions]), SIDECAR);

    let lowest = &tls(&cluster)["tlsParams"]["tlsMinimumProtocolVersion"];
    assert_eq!(lowest, "TLSv1_3");
}

#[test]
fn a_sidecar_that_may_bind_keeps_the_source_of_a_call() {
    let (listener, _) = call(&world_with(&[]), &[FEATURE, CLIENT_ADDRESS_FEATURE]);

    let filter = &listener["listenerFilters"][0]["name"];
    assert_eq!(filter, "envoy.filters.listener.original_src");
}

#[test]
fn reachable_backends_do_not_make_a_call_plain_text() {
    let mut client = instance("cli", "cli", "10.0.0.1");
    client["networking"]["transparentProxying"]["reachableBackends"] = json!({"refs": []});

    let (_, cluster) = call(&world_with(&[client]), SIDECAR);

    assert_eq!(accepted(&cluster), ["spiffe://default/web"]);
}

#[test]
fn only_a_sidecar_with_the_feature_mtls_and_ikadas_mode_gets_a_template() {
    let mut of_kuma = mesh(Some("STRICT"));
    of_kuma["labels"] = json!({});

    let own = template(&world_with(&[]), SIDECAR).unwrap().own_addresses;
    assert_eq!(own, ["10.0.0.1:80"]);
    assert_eq!(template(&world_with(&[]), &[RESILIENCE_FEATURE]), None);
    for mesh in [of_kuma, mesh(None)] {
        let world = world_with(&[mesh]);
        assert_eq!(template(&world, SIDECAR), None);
        assert_eq!(owners(&world, SERVER), []);
    }
}

#[test]
fn only_the_scope_mesh_calls_and_is_called_at_local_addresses() {
    let joined = |mut proxy: Value| {
        proxy["labels"][JOIN_STAGE] = "joined".into();
        proxy
    };
    let mut client = joined(instance("cli", "cli", "10.0.0.1"));
    client["labels"]["address.ikada.io/172.17.0.1"] = "unproven".into();
    let mut bound = joined(instance("bound", "bound", "10.0.0.3"));
    bound["networking"]["inbound"][0]["address"] = "10.0.0.3".into();

    let scope_all = world_with(&[]);
    let scope_mesh = world_with(&[client, bound, joined(instance("web", "web", "10.0.0.2"))]);

    assert!(template(&scope_all, SIDECAR).unwrap().local_ips.is_empty());
    assert!(!owners(&scope_all, SERVER)[0].is_on_local_ips);
    assert_eq!(
        template(&scope_mesh, SIDECAR).unwrap().local_ips,
        ["127.0.0.1", "127.0.1.1", "::1", "10.0.0.1", "172.17.0.1"]
    );
    assert!(owners(&scope_mesh, SERVER)[0].is_on_local_ips);
    assert!(!owners(&scope_mesh, "10.0.0.3:80")[0].is_on_local_ips);
}

#[test]
fn a_permissive_mesh_lists_an_instance_once_it_has_a_certificate() {
    let permissive = mesh(Some("PERMISSIVE"));

    let before = world_with(&[permissive.clone(), insight("web", "")]);
    assert_eq!(owners(&before, SERVER), []);

    let after = world_with(&[permissive, insight("web", "ca")]);
    assert_eq!(owners(&after, SERVER).len(), 1);
}

#[test]
fn a_new_instance_costs_one_page_and_a_change_of_health_none() {
    let mut filler = Filler::default();
    filler.put(&mesh(Some("STRICT")));
    for n in 1..200 {
        filler.put(&instance(&format!("d{n}"), "web", &format!("10.0.0.{n}")));
    }
    let mut table = new_table();
    let before = follow(&mut table, &filler.world).unwrap().pages;

    let mut added = instance("added", "web", "10.0.1.1");
    filler.put(&added);
    let after = follow(&mut table, &filler.world).unwrap().pages;
    let pairs = before.iter().zip(&after);
    let changed: Vec<_> = pairs.filter(|(a, b)| a.version() != b.version()).collect();
    let [(old, new)] = changed[..] else {
        panic!("{} pages have changed", changed.len());
    };
    assert!(new.since(old.version()).unwrap().len() < 200);

    added["networking"]["inbound"][0]["state"] = "NotReady".into();
    filler.put(&added);
    assert!(follow(&mut table, &filler.world).is_none());
}

/// Each step is a kind of change with two small numbers.
fn apply_step(filler: &mut Filler, (kind, a, b): (u8, usize, usize)) {
    let name = format!("d{a}");
    let mut changed = instance(&name, ["web", "db"][a % 2], &format!("10.0.0.{}", b + 1));
    match kind {
        0 => filler.put(&mesh([Some("STRICT"), Some("PERMISSIVE"), None][b % 3])),
        1 => filler.put(&identity()),
        2 => filler.put(&insight(&name, ["ca", ""][b % 2])),
        3 | 4 => {
            let (kind, name) = match kind {
                3 => (Kind::Dataplane, name.as_str()),
                _ => (Kind::MeshIdentity, "policy"),
            };
            if filler.world.find(kind, "default", name).is_some() {
                filler.delete(kind, name);
            }
        }
        5 => {
            changed["labels"][JOIN_STAGE] = "unlisted".into();
            filler.put(&changed);
        }
        _ => filler.put(&changed),
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 32,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_table_that_follows_changes_equals_a_new_one(
        batches in prop::collection::vec(
            prop::collection::vec((0..9_u8, 0..5_usize, 0..4_usize), 1..4),
            1..30,
        ),
    ) {
        let versions = |pages: ListedPages| -> Vec<_> {
            pages.pages.iter().map(|page| (page.name().clone(), page.version())).collect()
        };
        let mut filler = Filler::default();
        filler.put(&mesh(Some("STRICT")));
        let mut table = new_table();
        let mut followed = Vec::new();

        for batch in batches {
            batch.into_iter().for_each(|step| apply_step(&mut filler, step));
            if let Some(pages) = follow(&mut table, &filler.world) {
                followed = versions(pages);
            }

            let new = follow(&mut new_table(), &filler.world).unwrap();
            prop_assert_eq!(&followed, &versions(new));
        }
    }
}
