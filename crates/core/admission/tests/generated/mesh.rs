//! The examples, and a mesh in which they all have an effect.

use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_envoy::{
    Budget, GenerateError, Generated, Generation, Memo, ProxyContext, ProxyMetadata, ProxySecrets,
    Settings, generate_traced,
};
use ikada_model::{Json, Key, Kind, Labels, Timestamp, decode, rest, yaml};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};

/// A body in REST form, in the mesh `default`. Its name is `example` unless it has one.
pub fn body(mut body: Value) -> Value {
    body["mesh"] = "default".into();
    body.as_object_mut()
        .unwrap()
        .entry("name")
        .or_insert("example".into());
    body
}

/// The examples, with their placeholders.
pub fn examples() -> Vec<Value> {
    let text = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/generated/examples.yaml"
    ))
    .unwrap();
    yaml::parse_documents(&text)
        .unwrap()
        .into_iter()
        .map(body)
        .collect()
}

pub fn kind(body: &Value) -> Kind {
    Kind::by_name(body["type"].as_str().unwrap()).unwrap()
}

/// A copy with `{n}` replaced by `text`, and `#n` by a port.
pub fn filled(value: &Value, text: &str, index: usize) -> Value {
    match value {
        Value::String(port) if port == "#n" => json!(1000 + index),
        Value::String(other) => other.replace("{n}", text).into(),
        Value::Array(items) => items.iter().map(|item| filled(item, text, index)).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, field)| (name.replace("{n}", text), filled(field, text, index)))
            .collect(),
        _ => value.clone(),
    }
}

/// Every part of a body but its metadata, with its JSON pointer. A part comes before the parts in
/// it.
pub fn parts(body: &Value) -> Vec<(String, &Value)> {
    fn add<'v>(pointer: String, value: &'v Value, out: &mut Vec<(String, &'v Value)>) {
        out.push((pointer.clone(), value));
        match value {
            Value::Array(items) => items
                .iter()
                .enumerate()
                .for_each(|(i, item)| add(format!("{pointer}/{i}"), item, out)),
            Value::Object(fields) => fields.iter().for_each(|(name, field)| {
                add(format!("{pointer}/{}", name.replace('/', "~1")), field, out)
            }),
            _ => {}
        }
    }
    let mut out = Vec::new();
    add(String::new(), body, &mut out);
    out.retain(|(pointer, _)| !["", "/type", "/mesh", "/name"].contains(&pointer.as_str()));
    out
}

/// The world with a body stored in it as it is, past all checks.
pub fn with(world: &World, body: &Value) -> World {
    let r = rest::from_value_verbatim(body).unwrap();
    let status = Some(r.status.clone()).filter(|status| !status.is_empty());
    apply(
        world,
        Op::Put(Put {
            status,
            ..Put::new(r.key.clone(), r.labels.clone(), r.spec.clone())
        }),
    )
}

/// The world with a canonical spec stored under the name `example`.
pub fn with_spec(world: &World, kind: Kind, spec: Json) -> World {
    apply(
        world,
        Op::Put(Put::new(
            Key::new(kind, "default", "example"),
            Default::default(),
            spec,
        )),
    )
}

fn apply(world: &World, op: Op) -> World {
    let index = world.index() + 1;
    let command = Command {
        id: u128::from(index).to_be_bytes(),
        ops: vec![op],
    };
    let (world, _, outcome) = world.apply(
        EntryMeta {
            index,
            time: Timestamp::from_millis(index),
        },
        &command,
    );
    outcome.unwrap();
    world
}

/// What a client's write stores, or why it is rejected.
pub(crate) fn write(world: &World, body: &Value) -> Result<Put, String> {
    let decoded = decode::decode(kind(body), body).map_err(|e| e.to_string())?;
    let key = Key::new(kind(body), "default", &decoded.name);
    let admitted = admit_blocking(
        Context {
            world,
            ..Context::offline()
        },
        WriteRequest::new(Origin::Batch, &key, &decoded.labels, &decoded.spec),
    );
    admitted
        .map(|admitted| admitted.put)
        .map_err(|e| e.to_string())
}

/// Why a resource is rejected when a KDS peer sends it.
pub(crate) fn sync(key: &Key, labels: &Labels, spec: &Value) -> Result<(), String> {
    admit_blocking(
        Context::offline(),
        WriteRequest::copied(Origin::Sync, key, labels, spec),
    )
    .map(drop)
    .map_err(|e| e.to_string())
}

/// A mesh with mTLS and the transparent proxy `proxy`. That has `size` HTTP inbounds and one for
/// TCP, and reaches `size` HTTP ports of the MeshService `web`, and the legacy services `web`,
/// `rpc` and `db`.
pub fn mesh(size: usize) -> World {
    let tags = |service: &str, protocol: &str| {
        json!({
            "kuma.io/service": service,
            "kuma.io/protocol": protocol,
            "version": "v1",
            "k0": "v",
        })
    };
    let inbound = |port: usize, service: &str, protocol: &str| {
        json!({
            "port": port,
            "tags": tags(service, protocol),
        })
    };
    let inbounds: Vec<Value> = (0..size)
        .map(|i| inbound(8000 + i, "web", "http"))
        .chain([inbound(5432, "db", "tcp")])
        .collect();
    let ports: Vec<Value> = (0..size)
        .map(|i| json!({"port": 80 + i, "targetPort": 8000 + i, "appProtocol": "http"}))
        .collect();
    let vips = json!({
        "0:web": {"address": "240.0.0.1"},
        "0:rpc": {"address": "240.0.0.2"},
        "0:db": {"address": "240.0.0.3"},
    });
    let world = apply(
        &World::default(),
        Op::Put(Put::new(
            Key::new(Kind::Config, "", "kuma-default-dns-vips"),
            Default::default(),
            json!({"config": vips.to_string()}).into(),
        )),
    );
    let mesh = json!({
        "type": "Mesh",
        "name": "default",
        "meshServices": {"mode": "Everywhere"},
        "logging": {"backends": [{"name": "file", "type": "file", "conf": {"path": "/dev/null"}}]},
        "tracing": {
            "backends": [{
                "name": "zipkin",
                "type": "zipkin",
                "conf": {"url": "http://127.0.0.1:9/spans"},
            }],
        },
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
    });
    [
        json!({
            "type": "Dataplane",
            "name": "proxy",
            "networking": {
                "address": "192.0.2.1",
                "inbound": inbounds,
                "transparentProxying": {
                    "redirectPortInbound": 15006,
                    "redirectPortOutbound": 15001,
                    "ipFamilyMode": "IPv4",
                },
            },
        }),
        json!({"type": "Dataplane", "name": "other", "networking": {"address": "192.0.2.2",
            "inbound": [inbound(9000, "rpc", "grpc"), inbound(5432, "db", "tcp")]}}),
        json!({
            "type": "MeshService",
            "name": "web",
            "labels": {"k0": "v"},
            "spec": {"selector": {"dataplaneTags": {"kuma.io/service": "web"}}, "ports": ports},
            "status": {"vips": [{"ip": "241.0.0.1"}]},
        }),
        json!({
            "type": "MeshOpenTelemetryBackend",
            "name": "otel",
            "labels": {"k0": "v"},
            "spec": {"endpoint": {"address": "127.0.0.1", "port": 9}},
        }),
    ]
    .into_iter()
    .fold(with(&world, &mesh), |world, resource| {
        with(&world, &body(resource))
    })
}

/// Whether sidecars apply this kind only to outbounds that follow a TrafficRoute.
pub fn follows_routes(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::TrafficRoute
            | Kind::Timeout
            | Kind::Retry
            | Kind::HealthCheck
            | Kind::CircuitBreaker
            | Kind::TrafficLog
    )
}

/// The world with a TrafficRoute for all calls.
pub fn routed(world: &World) -> World {
    let any = json!({"kuma.io/service": "*"});
    let route = json!({
        "type": "TrafficRoute",
        "name": "all",
        "sources": [{"match": any}],
        "destinations": [{"match": any}],
        "conf": {"destination": any},
    });
    with(world, &body(route))
}

/// The configuration of `proxy`.
pub fn generate(
    world: &World,
    budget: Budget,
    memo: &Memo,
) -> Result<Vec<Generated>, GenerateError> {
    generation(world, budget, memo).resources
}

pub fn generation(world: &World, budget: Budget, memo: &Memo) -> Generation {
    let dataplane = world.find(Kind::Dataplane, "default", "proxy").unwrap();
    let metadata =
        ProxyMetadata::from_json(&json!({"workdir": ".", "dataplane.dns.port": "15054"}));
    let settings = Settings {
        budget,
        ..Settings::default()
    };
    let secrets = ProxySecrets::dummy();
    generate_traced(
        &ProxyContext {
            world,
            dataplane,
            metadata: &metadata,
            settings: &settings,
            secrets: &secrets,
            include_shadow: false,
        },
        memo,
    )
}
