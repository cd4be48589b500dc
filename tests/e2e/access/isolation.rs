//! A narrow role makes random writes. The configuration, addresses and secrets of everything
//! outside the role stay the same.

use crate::support::streams::{self, Proxy};
use ikada_harness::{Global, Node, Zone, path_of, shows};
use ikada_model::{Kind, yaml::parse_documents};
use serde_json::{Value, json};
use std::{collections::BTreeMap, time::Duration};

const EXAMPLES: &str = include_str!("../../../crates/core/admission/tests/generated/examples.yaml");
const SETTINGS: [(&str, &str); 2] = [
    ("KUMA_ACCESS_TYPE", "rbac"),
    ("KUMA_DP_SERVER_AUTHN_DP_PROXY_TYPE", "none"),
];

/// The team has the service `web` in the mesh `shop`, and all of the mesh `lab`.
const ROLE: &str = "
type: AccessRole
name: team
rules:
- {mesh: lab, access: [CREATE, UPDATE, DELETE]}
- mesh: shop
  access: [CREATE, UPDATE, DELETE]
  when:
  - targetRef: {kind: Dataplane, labels: {owner: team}}
  - {sources: {match: {kuma.io/service: web}}, destinations: {match: {kuma.io/service: web}}}
  - selectors: {match: {kuma.io/service: web}}
---
{type: AccessRoleBinding, name: team, subjects: [{type: User, name: ann}], roles: [team]}
";

const OTHERS: &str = "
{type: Mesh, name: marker}
---
{type: Mesh, name: lab, mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}}
---
{type: Mesh, name: bank, mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}}
---
{type: Mesh, name: shop, meshServices: {mode: Everywhere}, mtls: {enabledBackend: ca, backends: \
                      [{name: ca, type: builtin}]}}
---
{type: Secret, mesh: shop, name: payments, data: a2V5}
---
{type: ExternalService, mesh: bank, name: rates, tags: {kuma.io/service: rates}, networking: \
                      {address: '192.0.2.99:80'}}
---
{type: MeshTrafficPermission, mesh: shop, name: all, spec: {from: [{targetRef: {kind: Mesh}, \
                      default: {action: Allow}}]}}
---
type: MeshTrafficPermission
mesh: shop
name: payments
spec: {targetRef: {kind: Dataplane, labels: {app: payments}}, from: [{targetRef: {kind: \
                      MeshService, name: web}, default: {action: Deny}}]}
---
{type: MeshTimeout, mesh: shop, name: payments, spec: {to: [{targetRef: {kind: Mesh}, default: \
                      {idleTimeout: 77s}}]}}
---
# As in Kuma, all clients of a mesh send the header x-kuma-tags once any policy there needs it. \
                      This one makes them do so from the start.
type: RateLimit
mesh: shop
name: limit
sources: [{match: {kuma.io/service: client}}]
destinations: [{match: {kuma.io/service: payments}}]
conf: {http: {requests: 5, interval: 1s}}
---
{type: MeshGateway, mesh: shop, name: edge, selectors: [{match: {kuma.io/service: edge}}], conf: \
                      {listeners: [{port: 8080, protocol: HTTP}]}}
";

/// These are written in the zone. The proxies call only services outside the role.
const LOCAL: &str = "
type: MeshService
mesh: shop
name: checkout
labels: {kuma.io/origin: zone}
spec: {selector: {dataplaneLabels: {matchLabels: {app: payments}}}, ports: [{port: 80}]}
---
type: Dataplane
mesh: shop
name: payments
labels: {app: payments, kuma.io/workload: pay}
networking: {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: payments, \
                     kuma.io/protocol: http}}]}
---
type: Dataplane
mesh: shop
name: client
networking:
  address: 192.0.2.2
  inbound: [{port: 80, tags: {kuma.io/service: client}}]
  transparentProxying:
    {redirectPortInbound: 15006, redirectPortOutbound: 15001, reachableServices: [payments],
     reachableBackends: {refs: [{kind: MeshService, name: payments}, {kind: MeshService, name: \
                     checkout}]}}
---
{type: Dataplane, mesh: shop, name: edge, networking: {address: 192.0.2.3, gateway: {type: \
                     BUILTIN, tags: {kuma.io/service: edge}}}}
---
type: Dataplane
mesh: bank
name: ledger
networking:
  address: 192.0.2.4
  inbound: [{port: 80, tags: {kuma.io/service: ledger}}]
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001, \
                     reachableServices: [ledger, rates]}
";

/// Resources that name what others have. The examples of all policies are added to them.
const ATTEMPTS: &str = "
{type: Dataplane, networking: {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: \
                        web, app: payments}}]}}
---
{type: Dataplane, networking: {address: 192.0.2.66, inbound: [{port: 80, tags: {kuma.io/service: \
                        web}}]}}
---
{type: Dataplane, networking: {address: 192.0.2.66, gateway: {type: BUILTIN, tags: \
                        {kuma.io/service: web}}}}
---
{type: MeshGateway, selectors: [], conf: {listeners: [{port: 80, protocol: HTTP, crossMesh: true, \
                        hostname: ledger.mesh}]}}
---
{type: MeshGateway, selectors: [], conf: {listeners: [{port: 80, protocol: HTTP, crossMesh: true, \
                        hostname: payments.mesh}]}}
---
{type: VirtualOutbound, selectors: [], conf: {host: payments.mesh, port: '80', parameters: [{name: \
                        service, tagKey: kuma.io/service}]}}
---
{type: ExternalService, tags: {kuma.io/service: rates}, networking: {address: '192.0.2.99:80'}}
---
{type: MeshService, spec: {selector: {dataplaneTags: {kuma.io/service: web}}, ports: [{port: 80}]}}
---
{type: Secret, data: b3RoZXI=}
";

const NAMES: [&str; 7] = [
    "payments", "checkout", "edge", "ledger", "all", "own-1", "own-2",
];
const LABELS: [(&str, &str); 10] = [
    ("app", "payments"),
    ("kuma.io/workload", "pay"),
    ("kuma.io/display-name", "payments"),
    ("kuma.io/display-name", "checkout"),
    ("kuma.io/mesh", "bank"),
    ("kuma.io/zone", "east"),
    ("kuma.io/origin", "global"),
    ("kuma.io/policy-role", "producer"),
    ("kuma.io/managed-by", "meshservice-generator"),
    ("k8s.kuma.io/namespace", "kuma-system"),
];

struct Dice(u64);

impl Dice {
    fn pick<'a, T>(&mut self, all: &'a [T]) -> &'a T {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        &all[(self.0 >> 33) as usize % all.len()]
    }
}

fn documents(yaml: &str) -> Vec<Value> {
    parse_documents(yaml)
        .unwrap()
        .into_iter()
        .filter(|document| !document.is_null())
        .collect()
}

/// A resource that meets the role's conditions wherever its kind has such parts.
fn random_write(dice: &mut Dice, pools: &[Vec<Value>], in_zone: bool) -> Value {
    let pool = dice.pick(pools);
    let mut resource = dice.pick(pool).clone();
    if Kind::by_name(resource["type"].as_str().unwrap())
        .unwrap()
        .is_target_ref_policy()
    {
        resource["spec"]["targetRef"] = json!({"kind": "Dataplane", "labels": {"owner": "team"}});
    }
    for field in ["sources", "destinations", "selectors"] {
        if let Some(selectors) = resource.get_mut(field) {
            *selectors = json!([{"match": {"kuma.io/service": "web"}}]);
        }
    }
    resource["mesh"] = json!(dice.pick(&["shop", "shop", "lab"]));
    resource["name"] = json!(dice.pick(&NAMES));
    resource["labels"] = if in_zone {
        json!({"kuma.io/origin": "zone"})
    } else {
        json!({})
    };
    for _ in 0..*dice.pick(&[0, 1, 2]) {
        let (label, value) = dice.pick(&LABELS);
        resource["labels"][label] = json!(value);
    }
    if resource["type"] == "Dataplane" {
        resource["labels"]["owner"] = json!("team");
    }
    resource
}

/// Waits until the zone has the earlier writes, and its controllers have run after them.
async fn settle(top: &Node, zone: &Node, count: &mut usize) {
    *count += 1;
    let name = format!("marker-{count}");
    let spec = json!({
        "match": {"type": "HostnameGenerator", "port": 80, "protocol": "tcp"},
        "endpoints": [{"address": "192.0.2.9", "port": 80}],
    });
    top.api
        .apply(
            &json!({"type": "MeshExternalService", "mesh": "marker", "name": name, "spec": spec}),
        )
        .await
        .unwrap();
    let has_address = |item: &Value| {
        item["name"].as_str().unwrap().starts_with(&name) && item["status"]["vip"]["ip"].is_string()
    };
    shows(zone, "/meshes/marker/meshexternalservices", |list| {
        list["items"].as_array().unwrap().iter().any(has_address)
    })
    .await
    .unwrap();
}

/// Each Envoy resource of the other proxies, and what the control plane stores for their services.
async fn outside(zone: &Node, proxies: &[Value]) -> BTreeMap<String, Value> {
    let mut all = BTreeMap::new();
    for path in proxies
        .iter()
        .map(|proxy| path_of(proxy).unwrap() + "/_config")
    {
        let mut answer = zone.api.get(&path).await.unwrap();
        if answer.status != 200 {
            shows(zone, &path, |_| true).await.unwrap();
            answer = zone.api.get(&path).await.unwrap();
        }
        for (type_url, resources) in answer.json().unwrap()["xds"].as_object().unwrap() {
            all.extend(
                resources
                    .as_object()
                    .unwrap()
                    .iter()
                    .map(|(name, resource)| {
                        (format!("{path} {type_url} {name}"), resource.clone())
                    }),
            );
        }
    }
    for path in [
        "shop/meshservices/payments",
        "shop/meshservices/checkout",
        "shop/secrets",
        "bank/secrets",
    ] {
        let stored = zone
            .api
            .get(&format!("/meshes/{path}"))
            .await
            .unwrap()
            .json()
            .unwrap();
        all.insert(
            path.to_owned(),
            json!([
                stored["items"],
                stored["spec"],
                stored["status"]["vips"],
                stored["status"]["addresses"]
            ]),
        );
    }
    all
}

/// `top` has the meshes and policies. It is the zone itself, or its global.
async fn stays_the_same(top: &Node, zone: &Node, seed: u64, rounds: usize) {
    let mut dice = Dice(seed);
    let mut markers = 0;
    let is_federated = top.api.port != zone.api.port;
    let mut writers = Vec::new();
    for cp in if is_federated {
        vec![top, zone]
    } else {
        vec![zone]
    } {
        shows(cp, "/access-role-bindings/default", |_| true)
            .await
            .unwrap();
        cp.api.apply_yaml(ROLE).await.unwrap();
        let token = cp
            .api
            .request(
                "POST",
                "/tokens/user",
                Some(&json!({"name": "ann", "validFor": "1h"})),
            )
            .await
            .unwrap()
            .text;
        writers.push((cp, format!("Bearer {token}")));
    }
    top.api.apply_yaml(OTHERS).await.unwrap();
    settle(top, zone, &mut markers).await;
    zone.api.apply_yaml(LOCAL).await.unwrap();
    let proxies: Vec<Value> = documents(LOCAL)
        .into_iter()
        .filter(|resource| resource["type"] == "Dataplane")
        .collect();
    let channel = streams::connect(zone.ports.dp).await.unwrap();
    let mut open = Vec::new();
    for proxy in &proxies {
        open.push(
            Proxy::new(proxy, &[("dataplane.dns.port", "15053")], &[])
                .connect(&channel, Duration::ZERO)
                .await
                .unwrap(),
        );
    }
    shows(zone, "/meshes/shop/meshservices/payments", |service| {
        service["status"]["tls"]["status"] == "Ready"
    })
    .await
    .unwrap();
    let mut before = BTreeMap::new();
    loop {
        settle(top, zone, &mut markers).await;
        let now = outside(zone, &proxies).await;
        if std::mem::replace(&mut before, now) == before {
            break;
        }
    }
    assert!(
        before
            .keys()
            .any(|name| name.contains("client/_config") && name.contains("checkout")),
        "{:#?}",
        before.keys()
    );

    let pools = [
        documents(&EXAMPLES.replace("{n}", "1").replace("\"#n\"", "81")),
        documents(ATTEMPTS),
    ];
    for _ in 0..rounds {
        let mut allowed = Vec::new();
        while allowed.len() < 20 {
            let (cp, bearer) = dice.pick(&writers);
            let resource = random_write(
                &mut dice,
                &pools,
                is_federated && cp.api.port == zone.api.port,
            );
            let (method, body) = *dice.pick(&[
                ("PUT", Some(&resource)),
                ("PUT", Some(&resource)),
                ("DELETE", None),
            ]);
            let answer = cp
                .api
                .request_with(
                    method,
                    &path_of(&resource).unwrap(),
                    body,
                    &[("authorization", bearer)],
                )
                .await
                .unwrap();
            assert!(
                answer.status < 500 && answer.status != 401,
                "seed {seed}: {method} {resource}: {}",
                answer.text
            );
            allowed.extend((answer.status < 300).then(|| format!("{method} {resource}")));
        }
        settle(top, zone, &mut markers).await;
        let after = outside(zone, &proxies).await;
        if let Some(name) = before
            .keys()
            .chain(after.keys())
            .find(|name| before.get(*name) != after.get(*name))
        {
            panic!(
                "seed {seed}: {name} was\n{}\nand is\n{}\nafter\n{}",
                json!(before.get(name)),
                json!(after.get(name)),
                allowed.join("\n")
            );
        }
    }
}

async fn in_one_zone(seed: u64, rounds: usize) {
    let dir = tempfile::tempdir().unwrap();
    let alone = Zone::start(dir.path(), "alone", &SETTINGS).await.unwrap();
    stays_the_same(&alone.cp, &alone.cp, seed, rounds).await;
}

async fn with_a_global(seed: u64, rounds: usize) {
    let dir = tempfile::tempdir().unwrap();
    let global = Global::start(dir.path(), &SETTINGS).await.unwrap();
    let east = global.zone(dir.path(), "east", &SETTINGS).await.unwrap();
    stays_the_same(&global.cp, &east.cp, seed, rounds).await;
}

#[tokio::test]
async fn a_narrow_role_changes_nothing_outside_of_it() {
    in_one_zone(ikada_testkit::seed(), 3).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_narrow_role_changes_nothing_outside_of_it_with_a_global() {
    with_a_global(ikada_testkit::seed(), 3).await;
}

#[tokio::test]
#[ignore = "soak"]
async fn a_narrow_role_changes_nothing_outside_of_it_in_many_writes() {
    for seed in (ikada_testkit::seed()..).take(4) {
        in_one_zone(seed, 25).await;
        with_a_global(seed, 25).await;
    }
}
