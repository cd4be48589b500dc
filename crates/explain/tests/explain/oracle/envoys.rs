//! The Envoys of a run, and the xDS server that gives them their configurations. Nothing else in the oracle knows how they are started.

use super::{control::Configurations, meshes::PROXIES};
use async_trait::async_trait;
use axum::{Router, serve::ListenerExt};
use ikada_envoy::{Generated, type_urls};
use ikada_xds::{Interner, Nack, Options, Resource, Session, Snapshot, SnapshotBuilder, Source, StreamOpen};
use serde_json::json;
use std::{
    io::{Read, Write},
    net::TcpStream,
    process::{Child, Command, Stdio},
    sync::{Arc, Condvar, Mutex},
    time::{Duration, Instant},
};
use tokio::{runtime::Runtime, sync::watch};

const TIMEOUT: Duration = Duration::from_secs(120);

/// What is sent to one Envoy, and its answer to the latest snapshot.
struct Feed {
    snapshot: watch::Sender<Option<Arc<Snapshot>>>,
    /// The digest that it has ACKed, or its NACK.
    answer: Mutex<Option<Result<u64, String>>>,
    answered: Condvar,
}

impl Feed {
    fn record(&self, answer: Result<u64, String>) {
        *self.answer.lock().unwrap() = Some(answer);
        self.answered.notify_all();
    }
}

struct Feeds(Vec<Arc<Feed>>);
struct Stream(Arc<Feed>);

#[async_trait]
impl Source for Feeds {
    type Session = Stream;
    async fn open(&self, open: StreamOpen) -> Result<Stream, tonic::Status> {
        Ok(Stream(self.0[PROXIES.iter().position(|name| *name == open.node.id).unwrap()].clone()))
    }
}

impl Session for Stream {
    fn snapshots(&self) -> watch::Receiver<Option<Arc<Snapshot>>> {
        self.0.snapshot.subscribe()
    }
    fn on_synced(&self, digest: u64) {
        self.0.record(Ok(digest));
    }
    fn on_nack(&self, nack: &Nack<'_>) {
        self.0.record(Err(nack.message.to_owned()));
    }
}

struct Envoy {
    process: Child,
    admin_port: u16,
    feed: Arc<Feed>,
    loaded: Vec<Generated>,
}

impl Drop for Envoy {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

impl Envoy {
    fn start(name: &str, xds_port: u16, feed: Arc<Feed>) -> Envoy {
        let admin_port = ikada_testkit::free_port().unwrap();
        let address = |port: u16| json!({"socketAddress": {"address": "127.0.0.1", "portValue": port}});
        let ads = json!({"ads": {}, "resourceApiVersion": "V3", "initialFetchTimeout": "0s"});
        let endpoints = json!({"clusterName": "ads", "endpoints": [{"lbEndpoints": [{"endpoint": {"address": address(xds_port)}}]}]});
        let bootstrap = json!({
            "node": {"id": name, "cluster": name},
            "admin": {"address": address(admin_port)},
            "statsConfig": {"useAllDefaultTags": false,
                "statsMatcher": {"inclusionList": {"patterns": [{"prefix": "listener_manager."}, {"prefix": "cluster_manager."}]}}},
            "layeredRuntime": {"layers": [{"name": "limits", "staticLayer": {"re2.max_program_size.error_level": u32::MAX}}]},
            "dynamicResources": {"ldsConfig": ads, "cdsConfig": ads, "adsConfig": {"apiType": "DELTA_GRPC", "transportApiVersion": "V3",
                "setNodeOnFirstMessageOnly": true, "grpcServices": [{"envoyGrpc": {"clusterName": "ads"}}]}},
            "staticResources": {"clusters": [{"name": "ads", "connectTimeout": "60s", "http2ProtocolOptions": {}, "loadAssignment": endpoints}]},
        });
        let mut command = Command::new(ikada_testkit::envoy());
        command.args(["--concurrency", "1", "--disable-hot-restart", "--drain-time-s", "0", "--drain-strategy", "immediate", "-l", "critical"]);
        let process = command.arg("--config-yaml").arg(bootstrap.to_string()).stdin(Stdio::null()).spawn().unwrap();
        Envoy { process, admin_port, feed, loaded: Vec::new() }
    }

    fn publish(&mut self, resources: &[Generated]) {
        let interner = Interner::default();
        let mut builder = SnapshotBuilder::new(&interner);
        for Generated { name, type_url, version, bytes } in resources.iter().cloned() {
            builder.insert(Resource { name, type_url, version, body: bytes });
        }
        *self.feed.answer.lock().unwrap() = None;
        self.feed.snapshot.send_replace(Some(Arc::new(builder.build().unwrap())));
        self.loaded = resources.to_vec();
    }

    /// Whether the worker has all listeners and clusters, and none that they replace. An ACK says only that the main thread has them.
    fn is_quiet(&self) -> bool {
        let Ok(mut connection) = TcpStream::connect(("127.0.0.1", self.admin_port)) else { return false };
        connection.write_all(b"GET /stats HTTP/1.1\r\nhost: admin\r\n\r\n").unwrap();
        let (mut page, mut chunk) = (Vec::new(), [0; 4096]);
        while !page.ends_with(b"\r\n0\r\n\r\n") {
            let length = connection.read(&mut chunk).unwrap();
            assert!(length > 0, "Envoy has closed its admin connection");
            page.extend_from_slice(&chunk[..length]);
        }
        let page = String::from_utf8_lossy(&page);
        let idle = ["listeners_warming: 0", "listeners_draining: 0", "filter_chains_draining: 0", "warming_clusters: 0", "workers_started: 1"];
        idle.iter().all(|line| page.contains(line))
    }

    /// Waits until requests meet the published configuration. The error is Envoy's NACK.
    fn settle(&mut self) -> Result<(), String> {
        let (deadline, digest) = (Instant::now() + TIMEOUT, self.feed.snapshot.borrow().as_ref().map(|snapshot| snapshot.digest()));
        let is_pending =
            |answer: &mut Option<Result<u64, String>>| answer.as_ref().is_none_or(|answer| answer.as_ref().is_ok_and(|of| Some(*of) != digest));
        loop {
            let answer = self.feed.answered.wait_timeout_while(self.feed.answer.lock().unwrap(), TIMEOUT, is_pending).unwrap().0.clone();
            assert!(Instant::now() < deadline, "an Envoy does not take its configuration; its exit status is {:?}", self.process.try_wait());
            answer.transpose()?;
            if self.is_quiet() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

pub struct Envoys {
    all: Vec<Envoy>,
    /// It runs the xDS server.
    _runtime: Runtime,
}

impl Envoys {
    pub fn start() -> Envoys {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let feed = |_| Arc::new(Feed { snapshot: watch::channel(None).0, answer: Mutex::default(), answered: Condvar::new() });
        let feeds = PROXIES.map(feed);
        let port = runtime.block_on(async {
            let options = Options { warming_grace: TIMEOUT, warming_limit: TIMEOUT, nack_backoff: Duration::ZERO, ..Options::default() };
            let router = Router::new().fallback_service(ikada_xds::service(Arc::new(Feeds(feeds.to_vec())), options));
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            tokio::spawn(async move { axum::serve(listener.tap_io(|stream| stream.set_nodelay(true).unwrap()), router).await });
            port
        });
        let mut all: Vec<Envoy> = PROXIES.into_iter().zip(feeds).map(|(name, feed)| Envoy::start(name, port, feed)).collect();
        all.iter_mut().for_each(|envoy| envoy.publish(&[]));
        all.iter_mut().try_for_each(Envoy::settle).unwrap();
        Envoys { all, _runtime: runtime }
    }

    /// Gives each Envoy what `wanted` returns for it, and waits for those whose configuration changes.
    fn update<'a>(&mut self, wanted: impl Fn(usize, &Envoy) -> Option<&'a [Generated]>) -> Result<(), String> {
        let mut changed = Vec::new();
        for (at, envoy) in self.all.iter_mut().enumerate() {
            if let Some(resources) = wanted(at, envoy).filter(|resources| **resources != *envoy.loaded) {
                envoy.publish(resources);
                changed.push((PROXIES[at], envoy));
            }
        }
        let answers: Vec<_> = changed.into_iter().map(|(name, envoy)| envoy.settle().map_err(|nack| format!("{name} rejects: {nack}"))).collect();
        answers.into_iter().collect()
    }

    pub fn empty(&mut self) -> Result<(), String> {
        self.update(|_, _| Some(&[]))
    }

    pub fn load(&mut self, configurations: &Configurations) -> Result<(), String> {
        // A connection keeps the certificates with which it was opened, so an Envoy whose secrets change closes all first.
        let replaces = |old: &Generated, new: &Generated| old.type_url == type_urls::SECRET && old.name == new.name && old.version != new.version;
        self.update(|at, envoy| envoy.loaded.iter().any(|old| configurations[at].iter().any(|new| replaces(old, new))).then_some(&[][..]))?;
        self.update(|at, _| Some(configurations[at].as_slice()))
    }
}
