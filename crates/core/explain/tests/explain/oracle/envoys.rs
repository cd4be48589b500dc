//! The Envoys of a run, and the xDS server that gives them their configurations. Nothing else in
//! the oracle knows how they are started.

use super::{
    control::{Configurations, ProxyDelivery},
    machines::{SidecarMachines, has_machine},
    meshes::Mode,
    retirement::retires_http_inbound,
    sidecar,
    traffic::ClientEntrance,
};
use async_trait::async_trait;
use axum::{Router, serve::ListenerExt};
use ikada_envoy::{Generated, type_urls};
use ikada_harness::machines::PROXY_USER;
use ikada_testkit::free_port;
use ikada_xds::{
    Interner, Nack, Options, Resource, Session, Snapshot, SnapshotBuilder, Source, StreamOpen,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::HashMap,
    io::{Read, Write},
    net::TcpStream,
    os::unix::process::CommandExt,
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

/// What `ikada-dp` says about its services.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SidecarStatus {
    /// It generates them from a catalogue.
    pub catalogue: bool,
    /// How many it has loaded while a connection waited.
    pub loads_by_connection: u64,
}

struct Envoy {
    process: Child,
    admin_port: u16,
    feed: Arc<Feed>,
    loaded: ProxyDelivery,
    /// The port with the [`SidecarStatus`], if `ikada-dp` runs this Envoy.
    status_port: Option<u16>,
    /// The machines, and the name of the one that it runs on.
    machine: Option<(Arc<SidecarMachines>, &'static str)>,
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
            loaded: ProxyDelivery::default(),
            status_port: None,
            machine: None,
        };
        envoy.publish(&ProxyDelivery::default());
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

    fn get(&self, port: u16, path: &str, end: &[u8]) -> Option<String> {
        match &self.machine {
            Some((machines, name)) => machines.on(name, || get(port, path, end)),
            None => get(port, path, end),
        }
    }

    fn publish(&mut self, delivery: &ProxyDelivery) {
        let interner = Interner::default();
        let mut builder = SnapshotBuilder::new(&interner);
        for Generated {
            name,
            type_url,
            version,
            bytes,
        } in delivery.resources.iter().cloned()
        {
            builder.insert(Resource {
                name,
                type_url,
                version,
                body: bytes,
            });
        }
        let mut snapshot = builder.build().unwrap();
        if let Some(paged) = snapshot.with_pages(&interner, delivery.pages.clone()) {
            snapshot = paged;
        }

        *self.feed.answer.lock().unwrap() = None;
        self.feed.snapshot.send_replace(Some(Arc::new(snapshot)));
        self.loaded = delivery.clone();
    }

    /// An open connection keeps its certificates. With `ikada-dp`, it also serves one more request
    /// on a retired chain.
    fn is_missed_by_open_connections(&self, new: &Generated) -> bool {
        let replaced = self.loaded.resources.iter().find(|old| {
            old.type_url == new.type_url && old.name == new.name && old.version != new.version
        });

        replaced.is_some_and(|old| match new.type_url {
            type_urls::SECRET => true,
            type_urls::LISTENER if self.status_port.is_some() => retires_http_inbound(old, new),
            _ => false,
        })
    }

    /// Whether the worker has all listeners and clusters, and none that they replace. An ACK says
    /// only that the main thread has them.
    fn is_quiet(&self) -> bool {
        let Some(page) = self.get(self.admin_port, "/stats", b"\r\n0") else {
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
    feeds: HashMap<&'static str, Arc<Feed>>,
    machines: Option<Arc<SidecarMachines>>,
}

impl Envoys {
    pub fn start(names: &'static [&'static str]) -> Envoys {
        Envoys::start_on(names, None)
    }

    /// `ikada-dp` runs the Envoy of each proxy that has one of these machines.
    pub fn start_on(
        names: &'static [&'static str],
        machines: Option<Arc<SidecarMachines>>,
    ) -> Envoys {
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

        let mut envoys = Envoys {
            names,
            all: Vec::new(),
            modes: None,
            dir: TempDir::new().unwrap(),
            runtime,
            router,
            feeds,
            machines,
        };
        for &name in names {
            let envoy = match &envoys.machines {
                Some(machines) if has_machine(name) => {
                    machines.on(name, || envoys.start_sidecar(name))
                }
                _ => Envoy::start(name, port, envoys.feeds[name].clone()),
            };
            envoys.all.push(envoy);
        }
        envoys.all.iter_mut().try_for_each(Envoy::settle).unwrap();
        envoys
    }

    /// Starts an `ikada-dp`, and its port of the xDS server, in the network of this thread.
    fn start_sidecar(&self, name: &'static str) -> Envoy {
        let admin_port = free_port().unwrap();
        let status_port = free_port().unwrap();
        let [program, binary, work_dir] = match &self.machines {
            Some(machines) => ["ikada-dp", "envoy", name].map(|file| machines.dir().join(file)),
            None => [
                ikada_testkit::program("ikada-dp").unwrap(),
                ikada_testkit::envoy(),
                self.dir.path().join("work"),
            ],
        };

        let mut command = Command::new(program);
        self.runtime.block_on(sidecar::serve(
            self.router.clone(),
            |port| bootstrap(name, port, admin_port),
            status_port,
            &mut command,
        ));
        command.arg("--binary-path").arg(binary);
        command.arg("--work-dir").arg(work_dir);
        if let Some(machines) = &self.machines {
            command.uid(PROXY_USER).gid(PROXY_USER);
            command.current_dir(machines.dir());
            command.env("TMPDIR", machines.dir());
        }

        let mut envoy = Envoy::spawn(command, admin_port, self.feeds[name].clone());
        envoy.status_port = Some(status_port);
        envoy.machine = self.machines.clone().map(|machines| (machines, name));
        envoy
    }

    /// Also starts the `ikada-dp` that is the client in the mode `on-first-use`.
    pub fn with_both_modes(mut self) -> Envoys {
        let mut spare = self.start_sidecar(SIDECAR);
        spare.settle().unwrap();
        self.modes = Some(Modes {
            current: Mode::All,
            spare,
        });
        self
    }

    /// The socket that takes the requests of the client in the mode `on-first-use`.
    fn socket(&self) -> PathBuf {
        self.dir.path().join("outbound")
    }

    pub fn entrance(&self) -> ClientEntrance {
        match &self.machines {
            Some(machines) => ClientEntrance::Firewall(machines.clone()),
            None => ClientEntrance::Socket(self.socket()),
        }
    }

    /// The status of the current client. It is empty for a plain Envoy.
    pub fn client_status(&self) -> SidecarStatus {
        let client = &self.all[0];
        let Some(port) = client.status_port else {
            return SidecarStatus::default();
        };
        let page = client.get(port, "/services", b"}").unwrap();
        serde_json::from_str(page.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    /// Prepares the sidecars for a case. `ikada-dp` evicts nothing, so it must first lose the
    /// clusters of the previous one.
    pub fn begin(&mut self, mode: Mode) {
        if mode == Mode::Transparent {
            return self.empty().unwrap();
        }

        let previous = self.modes.as_ref().unwrap().current;
        if (previous, mode) != (Mode::All, Mode::All) {
            self.empty_where(|at, _| at == 0).unwrap();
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
        wanted: impl Fn(usize, &Envoy) -> Option<&'a ProxyDelivery>,
    ) -> Result<(), String> {
        let mut changed = Vec::new();
        for (at, envoy) in self.all.iter_mut().enumerate() {
            if let Some(delivery) = wanted(at, envoy)
                && *delivery != envoy.loaded
            {
                envoy.publish(delivery);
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

    fn empty_where(&mut self, is_chosen: impl Fn(usize, &Envoy) -> bool) -> Result<(), String> {
        let nothing = ProxyDelivery::default();
        self.update(|at, envoy| is_chosen(at, envoy).then_some(&nothing))
    }

    pub(crate) fn empty(&mut self) -> Result<(), String> {
        self.empty_where(|_, _| true)
    }

    /// Loads whole configurations into proxies that have no machines.
    pub(crate) fn load(&mut self, configurations: &Configurations) -> Result<(), String> {
        let mut all = Vec::from_iter(configurations.iter().cloned().map(ProxyDelivery::from));
        all[0].resources = sidecar::redirected(&configurations[0], &self.socket());
        self.deliver(&all)
    }

    pub(crate) fn deliver(&mut self, all: &[ProxyDelivery]) -> Result<(), String> {
        // `why` predicts the requests of new connections, so those that would differ close first.
        self.empty_where(|at, envoy| {
            let mut resources = all[at].resources.iter();
            resources.any(|new| envoy.is_missed_by_open_connections(new))
        })?;

        self.update(|at, _| Some(&all[at]))
    }
}
