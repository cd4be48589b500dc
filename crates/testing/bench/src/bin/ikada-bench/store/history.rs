//! What the version history adds to a PUT, and how large it gets.

use super::inside::{NoProxies, policy};
use anyhow::{Result, ensure};
use axum::body::Body;
use http::{Method, Request};
use ikada_api::{ApiOptions, ApiState, handle};
use ikada_bench::report::{Row, median};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_raft::{Options, RaftStore, Retention};
use ikada_world::{Author, Command, Op, Put, Replicator};
use serde_json::json;
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::task::JoinSet;

const POLICIES: usize = 1000;
const WRITERS: usize = 200;
/// The two stores take turns, because a shared disk changes from second to second.
const TURNS: usize = 40;
const PUTS_PER_TURN: usize = 100;
const MIB: f64 = (1 << 20) as f64;

async fn open(dir: &Path, history: Retention) -> Result<Arc<RaftStore>> {
    let store = RaftStore::open(Options {
        history,
        ..Options::new(dir)
    })
    .await?;
    let mesh = Put::new(
        Key::new(Kind::Mesh, "", "default"),
        Labels::new(),
        Json::default(),
    );
    store
        .propose(Command {
            id: store.new_id(),
            ops: vec![Op::Put(mesh)],
        })
        .await?;
    Ok(store)
}

/// Changes a policy so many times, each in a command of its own. Returns the largest size that the
/// history had.
async fn churn(store: &Arc<RaftStore>, writes: usize) -> Result<u64> {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let store = store.clone();
        writers.spawn(async move {
            let mut largest = 0;
            for n in (writer..writes).step_by(WRITERS) {
                let key = Key::new(Kind::MeshTimeout, "default", &format!("t{}", n % POLICIES));
                let ops = vec![Op::Put(Put::new(
                    key,
                    Labels::new(),
                    Json::from_value(&policy(n % POLICIES, n + 1)),
                ))];
                store
                    .propose_as(
                        Command {
                            id: store.new_id(),
                            ops,
                        },
                        Author::user("bench", ["bench"]),
                    )
                    .await?;
                largest = largest.max(store.world().versions().bytes());
            }
            anyhow::Ok(largest)
        });
    }
    writers
        .join_all()
        .await
        .into_iter()
        .try_fold(0, |largest: u64, found| Ok(largest.max(found?)))
}

/// The microseconds of one PUT that changes a policy, through the API and the durable store.
async fn put(api: &Arc<ApiState>, n: usize) -> Result<f64> {
    let name = format!("t{}", n % POLICIES);
    let body = json!({
        "type": "MeshTimeout",
        "mesh": "default",
        "name": name,
        "spec": policy(n % POLICIES, n + 1),
    });
    let request = Request::builder()
        .method(Method::PUT)
        .uri(format!("/meshes/default/meshtimeouts/{name}"))
        .header("host", "localhost:5681");
    let request = request
        .header("content-type", "application/json")
        .body(Body::from(body.to_string()))?;
    let start = Instant::now();
    let status = handle(api.clone(), request).await.status();
    ensure!(status.is_success(), "a PUT was answered with {status}");
    Ok(start.elapsed().as_secs_f64() * 1e6)
}

/// A PUT with a full history, so that each also drops a version, beside a PUT without history.
pub async fn cost(dir: &Path) -> Result<Vec<Row>> {
    let off = Retention {
        max_bytes: 0,
        ..Retention::default()
    };
    let stores = [
        open(&dir.join("on"), Retention::default()).await?,
        open(&dir.join("off"), off).await?,
    ];
    for store in &stores {
        churn(store, 40_000).await?;
    }
    ensure!(
        stores[0].world().versions().oldest_complete(None) > Some(1),
        "the history is not full"
    );
    let apis = stores.clone().map(|store| {
        Arc::new(ApiState::new(
            store,
            Arc::new(NoProxies),
            ApiOptions::default(),
        ))
    });
    // Requests come from a task, as those of a connection do.
    let measure = async move {
        let mut times = [Vec::new(), Vec::new()];
        for turn in 0..TURNS {
            for (api, times) in apis.iter().zip(&mut times) {
                for n in 0..PUTS_PER_TURN {
                    times.push(put(api, turn * PUTS_PER_TURN + n).await?);
                }
            }
        }
        anyhow::Ok(times.map(|times| median(&times)))
    };
    let [with, without] = tokio::spawn(measure).await??;
    for store in stores {
        store.shutdown().await?;
    }
    Ok(vec![Row {
        what: "a policy PUT on one node, with a full history: p50".to_owned(),
        ours: format!("{with:.0} µs"),
        peer: format!("{without:.0} µs without history"),
        ratio: format!("{:.2}", with / without),
        target: "≤ 1.1 × without".to_owned(),
        met: with <= without * 1.1,
    }])
}

fn size_of_files(dir: &Path) -> Result<u64> {
    let size = |entry: std::fs::DirEntry| {
        if entry.file_type()?.is_dir() {
            size_of_files(&entry.path())
        } else {
            Ok(entry.metadata()?.len())
        }
    };
    std::fs::read_dir(dir)?.map(|entry| size(entry?)).sum()
}

/// The size of the history after many writes, and after a restart.
pub async fn bound(dir: &Path, writes: usize) -> Result<Vec<Row>> {
    let data = dir.join("data");
    let retention = Retention::default();
    let store = open(&data, retention).await?;
    let start = Instant::now();
    let largest = churn(&store, writes).await?;
    let seconds = start.elapsed().max(Duration::from_millis(1)).as_secs_f64();
    let kept = store.world().versions().clone();
    store.shutdown().await?;
    let store = RaftStore::open(Options::new(&data)).await?;
    ensure!(
        *store.world().versions() == kept,
        "the history is different after a restart"
    );
    store.shutdown().await?;
    let cache = size_of_files(&data.join("state"))? as f64 / MIB;
    let snapshots = size_of_files(&data.join("snapshots"))? as f64 / MIB;
    Ok(vec![Row {
        what: format!(
            "the history during {writes} writes ({:.0}/s)",
            writes as f64 / seconds
        ),
        ours: format!(
            "at most {:.2} MiB, {} versions; state cache {cache:.0} MiB, snapshots {snapshots:.0} \
             MiB",
            largest as f64 / MIB,
            kept.edits().len()
        ),
        peer: String::new(),
        ratio: String::new(),
        target: format!("≤ {:.0} MiB", retention.max_bytes as f64 / MIB),
        met: largest <= retention.max_bytes,
    }])
}
