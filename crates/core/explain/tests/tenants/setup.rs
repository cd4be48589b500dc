//! The zone before the tenants' random writes.

use crate::zone::{Write, Zone};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::yaml::parse_documents;
use ikada_world::World;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use serde_json::{Value, json};
use std::sync::LazyLock;

/// The host of the tenant `web` on the gateway, and the name of its Secret.
pub const TENANTS_HOST: &str = "web.example.test";
/// The namespaces of bystanders.
pub const NAMESPACES: [&str; 2] = ["shop", "depot"];

/// Envoy rejects a whole listener for this certificate.
pub static MUST_STAPLE: LazyLock<String> = LazyLock::new(|| {
    let tls_feature = [1, 3, 6, 1, 5, 5, 7, 1, 24];
    let status_request = vec![0x30, 3, 2, 1, 5];
    let extension = CustomExtension::from_oid_content(&tls_feature, status_request);
    certificate(TENANTS_HOST, vec![extension])
});

static ADMINISTRATOR: LazyLock<Vec<Value>> =
    LazyLock::new(|| documents(include_str!("administrator.yaml")));

/// All seeds share this world, because its keys take long to generate.
static COMMON: LazyLock<World> = LazyLock::new(|| {
    let mut zone = Zone::new(World::empty());
    let (mesh, others) = ADMINISTRATOR.split_first().unwrap();
    let hosts = ["payments.example.test", TENANTS_HOST];
    let secrets = hosts.map(|host| secret(host, &certificate(host, Vec::new())));
    let all = [mesh].into_iter().chain(&secrets).chain(others);
    zone.prepare(all.cloned().map(Write::of_administrator));
    zone.world
});

/// How the mesh names its services and proxies.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Naming {
    Tags,
    TagsAndMeshServices,
    /// One MeshIdentity has the default paths.
    Identity,
    /// A second one names VMs by their label `app`.
    IdentityByLabel,
}

impl Naming {
    pub const ALL: [Naming; 4] = [
        Naming::Tags,
        Naming::TagsAndMeshServices,
        Naming::Identity,
        Naming::IdentityByLabel,
    ];
}

pub fn documents(yaml: &str) -> Vec<Value> {
    let mut all = parse_documents(yaml).unwrap_or_else(|error| panic!("{error}: {yaml}"));
    all.retain(|document| !document.is_null());
    all
}

/// A self-signed certificate with its key.
pub fn certificate(host: &str, extensions: Vec<CustomExtension>) -> String {
    let mut params = CertificateParams::new([host.to_owned()]).unwrap();
    params.custom_extensions = extensions;
    let key = KeyPair::generate().unwrap();
    params.self_signed(&key).unwrap().pem() + &key.serialize_pem()
}

pub fn has_must_staple_certificate(text: &str) -> bool {
    // The first line of its body has the serial number.
    text.contains(MUST_STAPLE.lines().nth(1).unwrap())
}

pub fn secret(name: &str, text: &str) -> Value {
    json!({"type": "Secret", "name": name, "data": STANDARD.encode(text)})
}

/// The Services of tenants have the hosts from 10 on.
pub fn is_address_of_tenant(ip: &str) -> bool {
    let host = ip
        .strip_prefix("10.96.0.")
        .and_then(|host| host.parse::<u8>().ok());
    host.is_some_and(|host| host >= 10)
}

fn object(kind: &str, namespace: &str, name: &str, spec: Value) -> Value {
    let uid = format!("{kind}-{namespace}-{name}");
    let metadata = json!({"name": name, "namespace": namespace, "uid": uid});
    json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec})
}

pub fn custom_resource(kind: &str, namespace: &str, name: &str, spec: Value) -> Value {
    let mut resource = object(kind, namespace, name, spec);
    resource["apiVersion"] = ikada_k8s_resources::API_VERSION.into();
    resource
}

fn namespace(name: &str) -> Value {
    let labels = json!({"kuma.io/sidecar-injection": "enabled"});
    json!({"kind": "Namespace", "metadata": {"name": name, "labels": labels}})
}

/// An injected Pod. Its name is also its service account and its label `app`.
pub fn pod(namespace: &str, name: &str, host: usize) -> Value {
    let containers = json!([{"name": "app", "ports": [{"containerPort": 80}]}]);
    let spec = json!({"serviceAccountName": name, "containers": containers});
    let mut pod = object("Pod", namespace, name, spec);
    pod["metadata"]["labels"] = json!({"app": name});
    pod["metadata"]["annotations"] = json!({"kuma.io/sidecar-injected": "true"});
    pod["status"] = json!({"podIP": format!("10.1.0.{host}")});
    pod
}

/// A Pod without a sidecar that the Service `app` selects.
pub fn bare_pod(namespace: &str, app: &str, host: usize) -> Value {
    let mut pod = pod(namespace, &format!("bare-{app}"), host);
    pod["metadata"]["labels"]["app"] = app.into();
    pod["metadata"]["annotations"] = json!({});
    pod
}

pub fn service(namespace: &str, name: &str, host: usize) -> Value {
    let spec = json!({
        "clusterIP": format!("10.96.0.{host}"),
        "selector": {"app": name},
        "ports": [{"port": 80, "targetPort": 80, "appProtocol": "http"}],
    });
    object("Service", namespace, name, spec)
}

pub fn machine(service: &str, host: usize) -> Value {
    let tags = json!({"kuma.io/service": service, "kuma.io/protocol": "http"});
    let inbounds = json!([{"port": 80, "tags": tags}]);
    json!({
        "type": "Dataplane",
        "name": service,
        "labels": {"app": service, "kuma.io/workload": service},
        "networking": {"address": format!("192.0.2.{host}"), "inbound": inbounds},
    })
}

fn identity(name: &str, labels: Value, spiffe_id: Value) -> Value {
    let bundled = json!({"autogenerate": {"enabled": true}, "insecureAllowSelfSigned": true});
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": labels}},
        "spiffeID": spiffe_id,
        "provider": {"type": "Bundled", "bundled": bundled},
    });
    json!({"type": "MeshIdentity", "name": name, "spec": spec})
}

/// The legacy Timeout and Retry apply only in a mesh that has a TrafficRoute.
fn traffic_route() -> Value {
    let any = json!({"kuma.io/service": "*"});
    json!({
        "type": "TrafficRoute",
        "name": "all",
        "sources": [{"match": any}],
        "destinations": [{"match": any}],
        "conf": {"destination": any},
    })
}

fn allowing(prefixes: &[&str]) -> Value {
    let item = |prefix: &&str| json!({"spiffeID": {"type": "Prefix", "value": prefix}});
    let allow: Vec<Value> = prefixes.iter().map(item).collect();
    json!({"rules": [{"default": {"allow": allow}}]})
}

/// The namespace `shop`, whose Pods accept calls only from each other.
fn shop(has_identity: bool) -> Vec<Value> {
    let mut cart = pod("shop", "cart", 2);
    let annotations = &mut cart["metadata"]["annotations"];
    annotations["kuma.io/transparent-proxying"] = "enabled".into();
    annotations["kuma.io/transparent-proxying-inbound-port"] = "15006".into();
    annotations["kuma.io/transparent-proxying-outbound-port"] = "15001".into();
    let permission = if has_identity {
        allowing(&["spiffe://corp.test/ns/shop/sa"])
    } else {
        let clients = json!({"kind": "MeshSubset", "tags": {"k8s.kuma.io/namespace": "shop"}});
        json!({"from": [{"targetRef": clients, "default": {"action": "Allow"}}]})
    };
    vec![
        namespace("shop"),
        cart,
        pod("shop", "store", 1),
        bare_pod("shop", "store", 3),
        service("shop", "store", 1),
        custom_resource("MeshTrafficPermission", "shop", "store", permission),
    ]
}

/// The namespace `depot` in the permissive mesh `open`. Its Service has a Pod without a sidecar, so
/// the calls to it pass through.
fn depot() -> Vec<Value> {
    let mut namespace = namespace("depot");
    namespace["metadata"]["labels"]["kuma.io/mesh"] = "open".into();
    vec![
        namespace,
        pod("depot", "shelf", 4),
        bare_pod("depot", "shelf", 5),
        service("depot", "shelf", 4),
    ]
}

/// A zone that has only the bystanders.
pub fn bystanders(naming: Naming) -> Zone {
    let mode = match naming {
        Naming::Tags => "Disabled",
        Naming::TagsAndMeshServices => "Everywhere",
        Naming::Identity | Naming::IdentityByLabel => "Exclusive",
    };
    let has_identity = mode == "Exclusive";
    let mut resources = vec![ADMINISTRATOR[0].clone()];
    resources[0]["meshServices"] = json!({"mode": mode});
    if naming == Naming::Tags {
        resources.push(traffic_route());
    }
    if has_identity {
        resources.push(identity(
            "all",
            json!({}),
            json!({"trustDomain": "corp.test"}),
        ));
    }
    if naming == Naming::IdentityByLabel {
        let id = json!({"trustDomain": "corp.test", "path": "/app/{{ label \"app\" }}"});
        resources.push(identity(
            "machines",
            json!({"kuma.io/env": "universal"}),
            id,
        ));
    }
    let mut zone = Zone::new(COMMON.clone());
    let objects = shop(has_identity).into_iter().chain(depot());
    zone.prepare(
        resources
            .into_iter()
            .map(Write::of_administrator)
            .chain(objects.map(Write::kubernetes)),
    );
    zone
}

/// The VM `web`, which everybody may call, and the Service `api` in the namespace `team`.
pub fn tenants() -> Vec<Write> {
    let mut spec = allowing(&["spiffe://default", "spiffe://corp.test"]);
    spec["targetRef"] = json!({"kind": "Dataplane", "labels": {"app": "web"}});
    let permission = json!({"type": "MeshTrafficPermission", "name": "web", "spec": spec});
    vec![
        Write::rest("web", "default", machine("web", 10)),
        Write::rest("web", "default", permission),
        Write::kubernetes(namespace("team")),
        Write::kubernetes(pod("team", "api", 10)),
        Write::kubernetes(service("team", "api", 10)),
    ]
}
