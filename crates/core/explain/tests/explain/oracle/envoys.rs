//! The Envoys of a run, and the xDS server that gives them their configurations. Nothing else in
//! the oracle knows how they are started.

use super::{control::Configurations, meshes::Mode, sidecar};
use async_trait::async_trait;
use axum::{Router, serve::ListenerExt};
use ikada_envoy::{Generated, type_urls};
use ikada_testkit::free_port;
use ikada_xds::{
    Interner, Nack, Options, Resource, Session, Snapshot, SnapshotBuilder, Source, StreamOpen,
};
use serde_json::{Value, json};
use std::{
    collections::HashMap,
    io::{Read, Write},
    net::TcpStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Arc, Condvar, Mutex},
    time::{Duration, Instant},
};
use tempfile::TempDir;
use tokio::{runtime::Runtime, sync::watch};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The id of the client's Envoy that `ikada-dp` runs.
const SIDECAR: &str = "sidecar";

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

struct Feeds(HashMap<&'static str, Arc<Feed>>);
struct Stream(Arc<Feed>);

#[async_trait]
impl Source for Feeds {
    type Session = Stream;
    async fn open(&self, open: StreamOpen) -> Result<Stream, tonic::Status> {
        Ok(Stream(self.0[open.node.id.as_str()].clone()))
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

fn bootstrap(name: &str, xds_port: u16, admin_port: u16) -> Value {
    let address = |port: u16| json!({"socketAddress": {"address": "127.0.0.1", "portValue": port}});
    let ads = json!({"ads": {}, "resourceApiVersion": "V3", "initialFetchTimeout": "0s"});
    let endpoints = json!({
        "clusterName": "ads",
        "endpoints": [{"lbEndpoints": [{"endpoint": {"address": address(xds_port)}}]}],
    });
    json!({
        "node": {"id": name, "cluster": name},
        "admin": {"address": address(admin_port)},
        "statsConfig": {
            "useAllDefaultTags": false,
            "statsMatcher": {
                "inclusionList": {
                    "patterns": [{"prefix": "listener_manager."}, {"prefix": "cluster_manager."}],
                },
            },
        },
        "layeredRuntime": {
            "layers": [{
                "name": "limits",
                "staticLayer": {"re2.max_program_size.error_level": u32::MAX},
            }],
        },
        "dynamicResources": {
            "ldsConfig": ads,
            "cdsConfig": ads,
            "adsConfig": {
                "apiType": "DELTA_GRPC",
                "transportApiVersion": "V3",
                "setNodeOnFirstMessageOnly": true,
                "grpcServices": [{"envoyGrpc": {"clusterName": "ads"}}],
            },
        },
        "staticResources": {
            "clusters": [{
                "name": "ads",
                "connectTimeout": "60s",
                "http2ProtocolOptions": {},
                "loadAssignment": endpoints,
            }],
        },
    })
}

/// The response to a GET, up to the bytes that end it. It is `None` if nothing listens.
fn get(port: u16, path: &str, end: &[u8]) -> Option<String> {
    let mut connection = TcpStream::connect(("127.0.0.1", port)).ok()?;
    connection
        .write_all(format!("GET {path} HTTP/1.1\r\nhost: admin\r\n\r\n").as_bytes())
        .unwrap();
    let mut page = Vec::new();
    let mut chunk = [0; 4096];
    while !page.trim_ascii_end().ends_with(end) {
        let length = connection.read(&mut chunk).unwrap();
        assert!(length > 0, "the connection for {path} has closed");
        page.extend_from_slice(&chunk[..length]);
    }
    Some(String::from_utf8_lossy(&page).into_owned())
}

impl Envoy {
    fn spawn(mut command: Command, admin_port: u16, feed: Arc<Feed>) -> Envoy {
        let mut envoy = Envoy {
            process: command.stdin(Stdio::null()).spawn().unwrap(),
            admin_port,
            feed,
            loaded: Vec::new(),
        };
        envoy.publish(&[]);
        envoy
    }

    fn start(name: &str, xds_port: u16, feed: Arc<Feed>) -> Envoy {
        let mut command = Command::new(ikada_testkit::envoy());
        let admin_port = free_port().unwrap();
        command.args([
            "--concurrency",
            "1",
            "--disable-hot-restart",
            "--drain-time-s",
            "0",
            "--drain-strategy",
            "immediate",
            "-l",
            "critical",
        ]);
        command
            .arg("--config-yaml")
            .arg(bootstrap(name, xds_port, admin_port).to_string());
        Envoy::spawn(command, admin_port, feed)
    }

    fn publish(&mut self, resources: &[Generated]) {
        let interner = Interner::default();
        let mut builder = SnapshotBuilder::new(&interner);
        for Generated {
            name,
            type_url,
            version,
            bytes,
        } in resources.iter().cloned()
        {
            builder.insert(Resource {
                name,
                type_url,
                version,
                body: bytes,
            });
        }
        *self.feed.answer.lock().unwrap() = None;
        self.feed
            .snapshot
            .send_replace(Some(Arc::new(builder.build().unwrap())));
        self.loaded = resources.to_vec();
    }

    /// Whether the worker has all listeners and clusters, and none that they replace. An ACK says
    /// only that the main thread has them.
    fn is_quiet(&self) -> bool {
        let Some(page) = get(self.admin_port, "/stats", b"\r\n0") else {
            return false;
        };
        let idle = [
            "listeners_warming: 0",
            "listeners_draining: 0",
            "filter_chains_draining: 0",
            "warming_clusters: 0",
            "workers_started: 1",
        ];
        idle.iter().all(|line| page.contains(line))
    }

    /// Waits until requests meet the published configuration. The error is Envoy's NACK.
    fn settle(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + TIMEOUT;
        let digest = self
            .feed
            .snapshot
            .borrow()
            .as_ref()
            .map(|snapshot| snapshot.digest());
        let is_pending = |answer: &mut Option<Result<u64, String>>| {
            answer
                .as_ref()
                .is_none_or(|answer| answer.as_ref().is_ok_and(|of| Some(*of) != digest))
        };
        loop {
            let answer = self
                .feed
                .answered
                .wait_timeout_while(self.feed.answer.lock().unwrap(), TIMEOUT, is_pending)
                .unwrap()
                .0
                .clone();
            assert!(
                Instant::now() < deadline,
                "an Envoy does not take its configuration; its exit status is {:?}",
                self.process.try_wait()
            );
            answer.transpose()?;
            if self.is_quiet() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// What a run needs to switch its client between the modes.
struct Modes {
    current: Mode,
    /// The client of the other mode, which has no configuration.
    spare: Envoy,
    /// The port on which `ikada-dp` says what it has loaded.
    status_port: u16,
}

pub struct Envoys {
    names: &'static [&'static str],
    /// One for each name. The first is the client of the current mode.
    all: Vec<Envoy>,
    modes: Option<Modes>,
    dir: TempDir,
    /// It runs the xDS server.
    runtime: Runtime,
    router: Router,
    sidecar_feed: Arc<Feed>,
}

impl Envoys {
    pub fn start(names: &'static [&'static str]) -> Envoys {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let feed = |name| {
            (
                name,
                Arc::new(Feed {
                    snapshot: watch::channel(None).0,
                    answer: Mutex::default(),
                    answered: Condvar::new(),
                }),
            )
        };
        let feeds: HashMap<_, _> = names.iter().copied().chain([SIDECAR]).map(feed).collect();
        let (port, router) = runtime.block_on(async {
            let options = Options {
                warming_grace: TIMEOUT,
                warming_limit: TIMEOUT,
                nack_backoff: Duration::ZERO,
                ..Options::default()
            };
            let router: Router = Router::new()
                .fallback_service(ikada_xds::service(Arc::new(Feeds(feeds.clone())), options));
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let served = router.clone();
            tokio::spawn(async move {
                axum::serve(
                    listener.tap_io(|stream| stream.set_nodelay(true).unwrap()),
                    served,
                )
                .await
            });
            (port, router)
        });
        let mut all: Vec<Envoy> = names
            .iter()
            .map(|name| Envoy::start(name, port, feeds[*name].clone()))
            .collect();
        all.iter_mut().try_for_each(Envoy::settle).unwrap();
        Envoys {
            names,
            all,
            modes: None,
            dir: TempDir::new().unwrap(),
            runtime,
            router,
            sidecar_feed: feeds[SIDECAR].clone(),
        }
    }

    /// Also starts the `ikada-dp` that is the client in the mode `on-first-use`.
    pub fn with_both_modes(mut self) -> Envoys {
        let admin_port = free_port().unwrap();
        let status_port = free_port().unwrap();
        let command = self.runtime.block_on(sidecar::serve(
            self.router.clone(),
            |port| bootstrap(SIDECAR, port, admin_port),
            &self.dir.path().join("work"),
            status_port,
        ));
        let mut spare = Envoy::spawn(command, admin_port, self.sidecar_feed.clone());
        spare.settle().unwrap();
        self.modes = Some(Modes {
            current: Mode::All,
            spare,
            status_port,
        });
        self
    }

    /// The socket that takes the requests of the client in the mode `on-first-use`.
    pub fn entrance(&self) -> PathBuf {
        self.dir.path().join("outbound")
    }

    /// How many services `ikada-dp` has loaded while a connection waited.
    pub fn first_uses(&self) -> u64 {
        let port = self.modes.as_ref().unwrap().status_port;
        let page = get(port, "/services", b"}").unwrap();
        serde_json::from_str::<Value>(page.split_once("\r\n\r\n").unwrap().1).unwrap()
            ["loadsByConnection"]
            .as_u64()
            .unwrap()
    }

    /// Prepares the client for a case. `ikada-dp` evicts nothing, so it must first lose the
    /// clusters of the previous one.
    pub fn begin(&mut self, mode: Mode) {
        let previous = self.modes.as_ref().unwrap().current;
        if (previous, mode) != (Mode::All, Mode::All) {
            self.update(|at, _| (at == 0).then_some(&[][..])).unwrap();
        }
        if previous != mode {
            let modes = self.modes.as_mut().unwrap();
            modes.current = mode;
            std::mem::swap(&mut self.all[0], &mut modes.spare);
        }
    }

    /// Gives each Envoy what `wanted` returns for it, and waits for those whose configuration
    /// changes.
    fn update<'a>(
        &mut self,
        wanted: impl Fn(usize, &Envoy) -> Option<&'a [Generated]>,
    ) -> Result<(), String> {
        let mut changed = Vec::new();
        for (at, envoy) in self.all.iter_mut().enumerate() {
            if let Some(resources) =
                wanted(at, envoy).filter(|resources| **resources != *envoy.loaded)
            {
                envoy.publish(resources);
                changed.push((self.names[at], envoy));
            }
        }
        let answers: Vec<_> = changed
            .into_iter()
            .map(|(name, envoy)| {
                envoy
                    .settle()
                    .map_err(|nack| format!("{name} rejects: {nack}"))
            })
            .collect();
        answers.into_iter().collect()
    }

    pub(crate) fn empty(&mut self) -> Result<(), String> {
        self.update(|_, _| Some(&[]))
    }

    pub(crate) fn load(&mut self, configurations: &Configurations) -> Result<(), String> {
        // A connection keeps the certificates with which it was opened, so an Envoy whose secrets
        // change closes all first.
        let replaces = |old: &Generated, new: &Generated| {
            old.type_url == type_urls::SECRET && old.name == new.name && old.version != new.version
        };
        self.update(|at, envoy| {
            envoy
                .loaded
                .iter()
                .any(|old| configurations[at].iter().any(|new| replaces(old, new)))
                .then_some(&[][..])
        })?;
        let client = sidecar::redirected(&configurations[0], &self.entrance());
        self.update(|at, _| {
            Some(if at == 0 {
                &client[..]
            } else {
                &configurations[at][..]
            })
        })
    }
}
