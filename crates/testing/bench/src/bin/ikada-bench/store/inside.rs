//! What the REST API costs inside of a process that has many resources: no network, and without the
//! time that the store takes.

use super::scenarios::at_most;
use anyhow::{Result, bail};
use async_trait::async_trait;
use axum::body::Body;
use http::{Method, Request};
use http_body_util::BodyExt;
use ikada_api::{ApiOptions, ApiState, ConfigInspector, InspectError, handle};
use ikada_bench::report::Row;
use ikada_model::{Json, Key, Kind, Labels};
use ikada_raft::{Options, RaftStore};
use ikada_world::{Applied, ChangeSet, Command, Contact, Op, ProposeError, Put, Replicator, World};
use serde_json::{Value, json};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};
use tokio::sync::{broadcast, watch};

const RESOURCES: usize = 100_000;
const BATCH: usize = 1000;
const REQUESTS: usize = 1000;

/// A store that knows how long it was waited for.
struct Timed {
    store: Arc<RaftStore>,
    nanos: AtomicU64,
}

impl Timed {
    fn add(&self, since: Instant) {
        self.nanos.fetch_add(
            u64::try_from(since.elapsed().as_nanos()).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
    }
}

#[async_trait]
impl Replicator for Timed {
    async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        let start = Instant::now();
        let outcome = self.store.propose(command).await;
        self.add(start);
        outcome
    }
    fn world(&self) -> Arc<World> {
        self.store.world()
    }
    async fn linearizable(&self) -> Result<Arc<World>, ProposeError> {
        let start = Instant::now();
        let world = self.store.linearizable().await;
        self.add(start);
        world
    }
    fn subscribe(&self) -> broadcast::Receiver<Arc<ChangeSet>> {
        self.store.subscribe()
    }
    fn leadership(&self) -> watch::Receiver<bool> {
        self.store.leadership()
    }
    fn contact(&self) -> Contact {
        self.store.contact()
    }
    fn new_id(&self) -> [u8; 16] {
        self.store.new_id()
    }
}

pub struct NoProxies;

#[async_trait]
impl ConfigInspector for NoProxies {
    async fn config(&self, _: &str, _: &str, _: bool, _: bool) -> Result<Value, InspectError> {
        Err(InspectError::NotFound)
    }
}

pub fn policy(i: usize, seconds: usize) -> Value {
    let to = json!([{
        "targetRef": {"kind": "MeshService", "name": format!("s{i}")},
        "default": {"http": {"requestTimeout": format!("{seconds}s")}},
    }]);
    json!({"targetRef": {"kind": "Mesh"}, "to": to})
}

async fn fill(store: &RaftStore) -> Result<()> {
    let put = |kind, name: &str, spec: &Value| {
        Op::Put(Put::new(
            Key::new(kind, "default", name),
            Labels::new(),
            Json::from_value(spec),
        ))
    };
    store
        .propose(Command {
            id: store.new_id(),
            ops: vec![put(Kind::Mesh, "default", &json!({}))],
        })
        .await?;
    for batch in 0..RESOURCES / BATCH {
        let ops = (batch * BATCH..(batch + 1) * BATCH)
            .map(|i| put(Kind::MeshTimeout, &format!("t{i:06}"), &policy(i, 1)))
            .collect();
        store
            .propose(Command {
                id: store.new_id(),
                ops,
            })
            .await?;
    }
    Ok(())
}

/// Microseconds of each request beside the store, in order.
async fn ask(
    timed: &Timed,
    service: &Arc<ApiState>,
    request: impl Fn(usize) -> Result<Request<Body>>,
) -> Result<Vec<f64>> {
    let mut times = Vec::new();
    for i in 0..REQUESTS {
        let request = request(i)?;
        timed.nanos.store(0, Ordering::Relaxed);
        let start = Instant::now();
        let response = handle(service.clone(), request).await;
        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        let all = start.elapsed().as_secs_f64() * 1e6;
        if !status.is_success() {
            bail!("answered {status}: {}", String::from_utf8_lossy(&body));
        }
        times.push(all - timed.nanos.load(Ordering::Relaxed) as f64 / 1000.0);
    }
    times.sort_unstable_by(f64::total_cmp);
    Ok(times)
}

/// A page of a long list, and a PUT.
pub async fn rows(dir: &Path) -> Result<Vec<Row>> {
    // Requests come from a task, as those of a connection do. From the main thread each would wake
    // two threads more.
    tokio::spawn(measure(Options::new(dir.join("inside")))).await?
}

async fn measure(options: Options) -> Result<Vec<Row>> {
    let store = RaftStore::open(options).await?;
    fill(&store).await?;
    let timed = Arc::new(Timed {
        store: store.clone(),
        nanos: AtomicU64::new(0),
    });
    let service = Arc::new(ApiState::new(
        timed.clone(),
        Arc::new(NoProxies),
        ApiOptions::default(),
    ));
    let host = ("host", "localhost:5681");
    let page = ask(&timed, &service, |i| {
        let offset = i * 97 % RESOURCES;
        Ok(Request::builder()
            .uri(format!(
                "/meshes/default/meshtimeouts?size=100&offset={offset}"
            ))
            .header(host.0, host.1)
            .body(Body::empty())?)
    })
    .await?;
    let put = ask(&timed, &service, |i| {
        let n = i * 97 % RESOURCES;
        let mut body = policy(n, i + 2);
        let spec = body.take();
        let body = json!({
            "type": "MeshTimeout",
            "mesh": "default",
            "name": format!("t{n:06}"),
            "spec": spec,
        });
        let request = Request::builder()
            .method(Method::PUT)
            .uri(format!("/meshes/default/meshtimeouts/t{n:06}"));
        Ok(request
            .header(host.0, host.1)
            .header("content-type", "application/json")
            .body(Body::from(body.to_string()))?)
    })
    .await?;
    store.shutdown().await?;
    let row = |what: &str, times: &[f64], target: &str, limit: f64| {
        let p50 = times[times.len() / 2];
        let p99 = times[times.len() * 99 / 100];
        let what = what.to_owned();
        let ours = format!("p50 {p50:.0} µs, p99 {p99:.0} µs");
        let target = target.to_owned();
        Row {
            what,
            ours,
            peer: String::new(),
            ratio: String::new(),
            target,
            met: at_most(p50, limit),
        }
    };
    Ok(vec![
        row(
            "a page of 100 out of 100 000 resources, inside of the process",
            &page,
            "≤ 5 ms",
            5000.0,
        ),
        row(
            "a policy PUT among them, beside what the store takes",
            &put,
            "none",
            f64::INFINITY,
        ),
    ])
}
