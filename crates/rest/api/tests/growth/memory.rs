//! No request takes more memory than the budget has estimated for it. The bodies are derived from
//! the schema of each kind, and from valid examples, which get further. `--nocapture` shows each.

mod allocator;

use crate::COUNTER_TURN;
use allocator::with_peak;
use async_trait::async_trait;
use axum::{body::Body, extract::ConnectInfo};
use http::Request;
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_api::{ApiOptions, ApiState, ConfigInspector, InspectError, handle};
use ikada_fake_store::FakeStore;
use ikada_model::{Json, Key, Kind, Labels, kinds, protobuf::wire, yaml};
use ikada_request_budget::cost::{self, Fields};
use ikada_testkit::shapes::{self, Shape};
use ikada_world::{Command, Op, Put, Replicator};
use serde_json::{Value, json};
use std::{fs, net::SocketAddr, sync::Arc};
use tokio::runtime::{Builder, Runtime};

/// A body is grown until it has this estimate.
const GROWN_COST: usize = 3 << 20;
/// What any request may take besides, such as for the text of its errors.
const FIXED_BYTES: usize = 1 << 20;
/// A batch has this many copies of a resource.
const BATCH_COPIES: usize = 8;
const MIB: usize = 1 << 20;

struct NoProxies;

#[async_trait]
impl ConfigInspector for NoProxies {
    async fn config(&self, _: &str, _: &str, _: bool, _: bool) -> Result<Value, InspectError> {
        Err(InspectError::NotFound)
    }
}

#[derive(Clone, Copy, Debug)]
enum Entrance {
    Put,
    Batch,
    Preview,
    /// It checks a resource as sync does.
    Import,
}

struct Write {
    method: &'static str,
    path: String,
    body: String,
    resource_depth: usize,
}

impl Write {
    fn of(entrance: Entrance, kind: Kind, resource: String) -> Write {
        let renamed = |n| resource.replace(r#""name":"shape""#, &format!(r#""name":"shape{n}""#));
        let batch = |copies| {
            let all: Vec<String> = (0..copies).map(renamed).collect();
            format!(r#"{{"resources":[{}]}}"#, all.join(","))
        };
        let post = |path: &str, body, resource_depth| Write {
            method: "POST",
            path: path.to_owned(),
            body,
            resource_depth,
        };

        match entrance {
            Entrance::Batch => post("/_batch", batch(BATCH_COPIES), 2),
            Entrance::Preview => post("/_preview", format!(r#"{{"batch":{}}}"#, batch(1)), 3),
            Entrance::Import => post("/_import", batch(1), 2),
            Entrance::Put => {
                let mesh = kind.is_mesh_scoped().then_some("/meshes/default");
                let mesh = mesh.unwrap_or_default();
                Write {
                    method: "PUT",
                    path: format!("{mesh}/{}/shape", kind.descriptor().path),
                    body: resource,
                    resource_depth: 0,
                }
            }
        }
    }

    /// A preview's impact generates proxies, within the budget of generation.
    fn without_impact(mut self) -> Write {
        self.body.insert_str(1, r#""skipImpact":true,"#);
        self
    }

    fn estimate(&self) -> usize {
        cost::of_json(self.body.as_bytes(), self.resource_depth).bytes
    }

    /// Sends it to a new API with an empty mesh. Returns the status, and the most memory in bytes.
    fn measure(&self, runtime: &Runtime) -> (u16, usize) {
        let _entered = runtime.enter();
        let store = FakeStore::new();
        let mesh = Key::new(Kind::Mesh, "", "default");
        let ops = vec![Op::Put(Put::new(mesh, Labels::new(), Json::default()))];
        let id = store.new_id();
        let stored = store.propose(Command { id, ops });
        runtime.block_on(stored).unwrap();
        let state = ApiState::new(store, Arc::new(NoProxies), ApiOptions::default());

        let request = Request::builder()
            .method(self.method)
            .uri(&self.path)
            .header("host", "localhost:5681")
            .header("content-type", "application/json")
            .extension(ConnectInfo(SocketAddr::from(([127, 0, 0, 1], 50_000))))
            .body(Body::from(self.body.clone()))
            .unwrap();
        let answer = handle(Arc::new(state), request);
        with_peak(|| runtime.block_on(answer).status().as_u16())
    }
}

fn runtime() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).enable_time().build().unwrap()
}

/// The pointers of the lists and maps that the examples of admission let grow.
fn collections(pointer: &str, value: &Value, out: &mut Vec<String>) {
    match value {
        Value::Array(items) if !items.is_empty() => {
            out.push(pointer.to_owned());
            for (index, item) in items.iter().enumerate() {
                collections(&format!("{pointer}/{index}"), item, out);
            }
        }
        Value::Object(fields) => {
            if fields.keys().any(|name| name.contains("{n}")) {
                out.push(pointer.to_owned());
            }
            for (name, field) in fields {
                let step = name.replace('/', "~1");
                collections(&format!("{pointer}/{step}"), field, out);
            }
        }
        _ => {}
    }
}

fn shapes_of_examples() -> Vec<(Kind, Shape)> {
    let path = "crates/core/admission/tests/generated/examples.yaml";
    let text = fs::read_to_string(ikada_testkit::workspace().join(path)).unwrap();

    let mut all = Vec::new();
    for mut body in yaml::parse_documents(&text).unwrap() {
        let kind = Kind::by_name(body["type"].as_str().unwrap()).unwrap();
        body["mesh"] = "default".into();
        body["name"] = "shape".into();

        let mut pointers = Vec::new();
        collections("", &body, &mut pointers);
        let shapes = pointers.iter().map(|at| Shape::of_collection(&body, at));
        all.extend(shapes.map(|shape| (kind, shape)));
    }
    all
}

fn all_shapes() -> Vec<(Kind, Shape)> {
    let mut all = shapes_of_examples();
    for kind in Kind::all().filter(|kind| !kind.descriptor().path.is_empty()) {
        let shapes = shapes::of_schema(&kind.json_schema());
        all.extend(shapes.into_iter().map(|shape| (kind, shape)));
    }
    all
}

/// A list takes most just after its capacity has doubled.
fn copies_to_grow(entrance: Entrance, kind: Kind, shape: &Shape) -> usize {
    let estimate = |copies| Write::of(entrance, kind, shape.with_copies(copies)).estimate();
    (GROWN_COST / (estimate(9) - estimate(8))).next_power_of_two() + 1
}

/// What admission takes to generate a proxy from a policy. That has its own budget.
fn peak_of_generation(kind: Kind, body: &str) -> usize {
    let body: Value = serde_json::from_str(body).unwrap();
    match kinds::spec_of(kind).canonical(&body["spec"]) {
        Ok(spec) if ikada_envoy::trial::is_needed(kind, spec.to_string().len()) => {
            with_peak(|| ikada_envoy::trial::check(kind, &spec)).1
        }
        _ => 0,
    }
}

/// Tries one in `every` of the pairs of a shape and an entrance. The seed chooses which.
fn estimates_hold(every: usize) {
    use Entrance::{Batch, Import, Preview, Put};
    let _turn = COUNTER_TURN.lock();
    let runtime = runtime();
    let shapes = all_shapes();
    let pairs = shapes
        .iter()
        .flat_map(|shape| [Put, Batch, Preview, Import].map(|entrance| (entrance, shape)));
    let first = ikada_testkit::seed() as usize % every;

    let mut accepted = 0;
    let mut exceeded = Vec::new();
    for (entrance, (kind, shape)) in pairs.skip(first).step_by(every) {
        let copies = copies_to_grow(entrance, *kind, shape);
        let write = Write::of(entrance, *kind, shape.with_copies(copies));
        let estimate = write.estimate();
        let (status, mut peak) = write.measure(&runtime);
        if peak > estimate {
            // The first request may have filled a table that the process keeps.
            (_, peak) = write.measure(&runtime);
        }
        if peak > estimate && matches!(entrance, Preview) {
            let (same_status, lower_peak) = write.without_impact().measure(&runtime);
            assert_eq!(same_status, status);
            peak = lower_peak;
        }
        if peak > estimate && status < 300 {
            peak = peak.saturating_sub(peak_of_generation(*kind, &shape.with_copies(copies)));
        }

        let line = format!("{peak} of {estimate}: {status} {entrance:?} {copies} {shape:?}");
        println!("{line}");
        accepted += usize::from(status < 300);
        if peak > estimate + FIXED_BYTES {
            exceeded.push(line);
        }
    }

    assert!(accepted > 0, "no request got to the store");
    assert!(exceeded.is_empty(), "{}", exceeded.join("\n"));
}

#[test]
fn a_sample_of_the_worst_shapes_stays_within_its_estimate() {
    estimates_hold(127);
}

/// As Kuma sends a resource, and as a node checks it. Tries one in `every` of the shapes.
fn estimates_of_protobuf_hold(every: usize) {
    let _turn = COUNTER_TURN.lock();
    let first = ikada_testkit::seed() as usize % every;

    let mut tried = 0;
    for (kind, shape) in all_shapes().into_iter().skip(first).step_by(every) {
        let known = kinds::spec_of(kind);
        let kinds::Shape::Flat(message) = known.shape else {
            continue;
        };
        let copies = 4 * copies_to_grow(Entrance::Put, kind, &shape);
        let body: Value = serde_json::from_str(&shape.with_copies(copies)).unwrap();
        let Ok(canonical) = known.canonical(&body) else {
            continue;
        };
        let spec = wire::encode(message, &canonical).unwrap();

        let key = Key::new(kind, "default", "shape");
        let check = || {
            let spec = wire::decode(message, &spec).unwrap();
            let labels = Labels::new();
            let request = WriteRequest::copied(Origin::Sync, &key, &labels, &spec);
            admit_blocking(Context::offline(), request).is_ok()
        };
        let estimate = cost::of_protobuf(&in_field(&spec), Fields::Resources, 400, usize::MAX);
        let most = estimate.unwrap() + FIXED_BYTES;
        // The first check may fill a table that the process keeps.
        let peak = (0..2)
            .map(|_| with_peak(check).1)
            .find(|peak| *peak <= most);

        assert!(peak.is_some(), "more than {most} bytes: {copies} {shape:?}");
        tried += 1;
    }
    assert!(tried > 0);
}

/// A message with this payload in its first field.
fn in_field(payload: &[u8]) -> Vec<u8> {
    let length = [0, 7, 14].map(|shift| (payload.len() >> shift) as u8 | 0x80);
    [
        &[0x0a][..],
        &length,
        &[(payload.len() >> 21) as u8],
        payload,
    ]
    .concat()
}

#[test]
fn a_sample_of_the_worst_shapes_in_protobuf_stays_within_its_estimate() {
    estimates_of_protobuf_hold(59);
}

#[test]
#[ignore = "long"]
fn the_worst_shapes_in_protobuf_stay_within_their_estimates() {
    estimates_of_protobuf_hold(1);
}

/// Five seeds in a row try every shape at every entrance.
#[test]
#[ignore = "long"]
fn the_worst_shapes_of_every_kind_stay_within_their_estimates() {
    estimates_hold(5);
}

/// About 500 bytes.
fn ordinary_policy(number: usize) -> Value {
    let app = format!("service-{number}");
    let target = json!({"kind": "Dataplane", "labels": {"app": app}});
    let client = |name: &str| {
        let id = format!("spiffe://default.east.mesh.local/workload/{name}-{number}");
        json!({"spiffeID": {"type": "Exact", "value": id}})
    };
    let to = |name: &str| {
        let service = json!({"kind": "MeshService", "name": format!("{name}-{number}")});
        let http = json!({"requestTimeout": "15s", "streamIdleTimeout": "30m"});
        json!({"targetRef": service, "default": {"idleTimeout": "1h", "http": http}})
    };

    let (kind, spec) = if number.is_multiple_of(2) {
        let allow = ["web", "api", "jobs"].map(client);
        let spec = json!({"targetRef": target, "rules": [{"default": {"allow": allow}}]});
        ("MeshTrafficPermission", spec)
    } else {
        let spec = json!({"targetRef": target, "to": [to("orders"), to("payments")]});
        ("MeshTimeout", spec)
    };
    json!({"type": kind, "mesh": "default", "name": app, "labels": {"team": "a"}, "spec": spec})
}

#[test]
fn thirty_thousand_ordinary_policies_fit_the_budget_of_a_node_with_2_gib() {
    const SAMPLE: usize = 500;
    let _turn = COUNTER_TURN.lock();
    let runtime = runtime();
    let policies: Vec<Value> = (0..SAMPLE).map(ordinary_policy).collect();
    let write = Write {
        method: "POST",
        path: "/_batch".to_owned(),
        body: json!({"resources": policies}).to_string(),
        resource_depth: 2,
    };

    write.measure(&runtime);
    let (status, peak) = write.measure(&runtime);

    let estimate = write.estimate();
    println!("{peak} of {estimate} for {} bytes", write.body.len());
    assert_eq!(status, 200);
    assert!(peak < estimate + FIXED_BYTES);
    assert!(estimate / SAMPLE * 30_000 < 992 * MIB);
}
