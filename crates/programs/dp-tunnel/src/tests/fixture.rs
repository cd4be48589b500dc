//! Ingresses and calls for the tests.

use super::wire::Wire;
use crate::{
    WorkerConfig, WorkerEvent, WorkerOrder,
    context::{Context, Limits},
    identity::Identity,
    message::Message,
    transport::{Socket, Transport},
    tunnel::Tunnel,
    worker::Worker,
};
use ikada_model::tunnel::{ClosedZone, LinkState, OpenIngress, TunnelPlan, TunnelReport};
use ikada_net::proxy::Proxies;
use parking_lot::Mutex;
use socket2::SockRef;
use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UnixStream},
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

pub const DEADLINE: Duration = Duration::from_secs(90);
/// A wait that no test outlasts.
pub const NEVER: Duration = Duration::from_secs(3600);

/// Calls do not give up, so that a starved machine fails none.
pub fn limits() -> Limits {
    Limits {
        call_wait: NEVER,
        expectation: NEVER,
        ..Limits::for_open_files(200_000)
    }
}

#[track_caller]
pub fn soon<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    async move {
        let result = timeout(DEADLINE, future).await;
        result.unwrap_or_else(|_| panic!("timed out at {caller}"))
    }
}

#[track_caller]
pub fn until(mut condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    soon(async move {
        while !condition() {
            sleep(Duration::from_millis(20)).await;
        }
    })
}

/// An address of the loopback network, so that tests do not compete for the ports of closed zones.
pub fn own_address() -> Ipv4Addr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let process = 256 + std::process::id() % 60_000;
    let index = 1 + NEXT.fetch_add(1, Ordering::Relaxed) % 254;
    Ipv4Addr::from_bits((127 << 24) | (process << 8) | index)
}

/// What stands for a tunnel process. Dropping it kills that.
pub struct Process {
    orders: mpsc::Sender<WorkerOrder>,
    events: Arc<Mutex<Vec<WorkerEvent>>>,
    task: AbortOnDropHandle<()>,
}

impl Process {
    async fn start(config: &WorkerConfig, limits: Limits, proxies: Proxies) -> Process {
        let identity = Identity::load_or_create(&config.key_file).unwrap();
        let context = Context::new(identity, limits, Arc::new(proxies));
        let (orders, order_receiver) = mpsc::channel(16);
        let (event_sender, mut event_receiver) = mpsc::channel(16);
        let worker = Worker::start(config, context, event_sender).await.unwrap();

        let events = Arc::<Mutex<Vec<WorkerEvent>>>::default();
        let collected = events.clone();
        tokio::spawn(async move {
            while let Some(event) = event_receiver.recv().await {
                collected.lock().push(event);
            }
        });
        let task = AbortOnDropHandle::new(tokio::spawn(worker.run(order_receiver)));
        Process {
            orders,
            events,
            task,
        }
    }

    pub fn order(&self, order: WorkerOrder) {
        self.orders.try_send(order).unwrap();
    }

    pub fn events(&self) -> Vec<WorkerEvent> {
        self.events.lock().clone()
    }

    pub fn reports(&self) -> Vec<TunnelReport> {
        let reports = self.events().into_iter().filter_map(|event| match event {
            WorkerEvent::Report(report) => Some(report),
            WorkerEvent::TookOverFrom(_) => None,
        });
        reports.collect()
    }

    pub fn has_ended(&self) -> bool {
        self.task.is_finished()
    }
}

pub struct Ingress {
    pub config: WorkerConfig,
    pub key: String,
    pub plan: TunnelPlan,
    pub process: Process,
    /// Leads to its tunnel socket.
    pub wire: Wire,
    /// The listener of its Envoy.
    pub envoy: TcpListener,
    limits: Limits,
    _directory: TempDir,
}

impl Ingress {
    pub async fn new(zone: &str) -> Ingress {
        Ingress::with(zone, limits(), Proxies::default()).await
    }

    pub async fn with(zone: &str, limits: Limits, proxies: Proxies) -> Ingress {
        let directory = TempDir::new().unwrap();
        let config = WorkerConfig {
            tunnel_socket: directory.path().join("tunnels"),
            handover_socket: directory.path().join("handover"),
            key_file: directory.path().join("key"),
            threads: 1,
        };
        let envoy = TcpListener::bind((own_address(), 0)).await.unwrap();
        Ingress {
            key: Identity::load_or_create(&config.key_file).unwrap().key,
            plan: TunnelPlan {
                zone: zone.to_owned(),
                listener: envoy.local_addr().unwrap(),
                is_closed: false,
                open_ingresses: Vec::new(),
                closed_zones: [].into(),
                withdrawn: [].into(),
            },
            process: Process::start(&config, limits, proxies).await,
            wire: Wire::to(config.tunnel_socket.clone()).await,
            config,
            envoy,
            limits,
            _directory: directory,
        }
    }

    pub fn change_plan(&mut self, change: impl FnOnce(&mut TunnelPlan)) {
        change(&mut self.plan);
        self.process.order(WorkerOrder::Follow(self.plan.clone()));
    }

    /// Lists a closed zone, with a port that is published already.
    pub fn list_zone(&mut self, zone: &str, key: Option<&str>) {
        self.change_plan(|plan| {
            let entry = plan.closed_zones.entry(zone.to_owned());
            let listed = entry.or_insert_with(|| ClosedZone {
                keys: Vec::new(),
                port: Some(ikada_testkit::free_port().unwrap()),
            });
            listed.keys.extend(key.map(str::to_owned));
        });
    }

    pub fn dial(&mut self, open: &Ingress, address: SocketAddr) {
        self.change_plan(|plan| {
            plan.is_closed = true;
            plan.open_ingresses.push(OpenIngress {
                zone: open.plan.zone.clone(),
                key: open.key.clone(),
                host: address.ip().to_string(),
                port: address.port(),
            });
        });
    }

    pub fn join(&mut self, open: &mut Ingress) {
        open.list_zone(&self.plan.zone, Some(&self.key));
        self.dial(open, open.wire.address);
    }

    /// Returns the predecessor.
    pub async fn reload(&mut self) -> Process {
        let successor = Process::start(&self.config, self.limits, Proxies::default()).await;
        let predecessor = std::mem::replace(&mut self.process, successor);
        self.change_plan(|_| {});
        predecessor
    }

    pub fn report(&self) -> TunnelReport {
        self.process.reports().pop().unwrap_or_default()
    }

    /// Waits until it has links, and all are in this state.
    #[track_caller]
    pub fn reaches(&self, state: LinkState) -> impl Future<Output = ()> {
        let keys = self.plan.closed_zones.values().map(|zone| zone.keys.len());
        let count = keys.sum::<usize>() + self.plan.open_ingresses.len();
        until(move || {
            let links = self.report().links;
            links.len() == count && links.iter().all(|link| link.state == state)
        })
    }

    pub async fn port(&self, zone: &str) -> SocketAddr {
        until(|| self.report().ports.contains_key(zone)).await;
        SocketAddr::new(self.plan.listener.ip(), self.report().ports[zone])
    }

    pub async fn call(&self, zone: &str) -> TcpStream {
        TcpStream::connect(self.port(zone).await).await.unwrap()
    }

    /// Returns the connection to its Envoy on which this byte arrives. Others are probes, or the
    /// claims that a call has made beside the one that it took.
    pub async fn accept(&self, byte: u8) -> TcpStream {
        use futures::{StreamExt, stream::FuturesUnordered};

        let mut reading = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.envoy.accept() => reading.push(async {
                    let (mut stream, _) = accepted.unwrap();
                    (stream.read_u8().await.ok() == Some(byte)).then_some(stream)
                }),
                Some(read) = reading.next() => {
                    if let Some(stream) = read {
                        return stream;
                    }
                }
            }
        }
    }

    /// Makes its Envoy echo, for as long as the result exists.
    pub fn echo(&self) -> AbortOnDropHandle<()> {
        let listener = SockRef::from(&self.envoy).try_clone().unwrap();
        let listener = TcpListener::from_std(listener.into()).unwrap();
        AbortOnDropHandle::new(tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut from, mut to) = stream.split();
                    tokio::io::copy(&mut from, &mut to).await.ok();
                });
            }
        }))
    }

    /// Dials `open` by hand with this ingress's key. Returns the tunnel and the first answer.
    pub async fn greet(&self, open: &Ingress, greeting: Message) -> (Tunnel, Message) {
        let identity = Identity::load_or_create(&self.config.key_file).unwrap();
        let connector = identity.connector(&open.key).unwrap();
        let attempt = || async {
            let socket = Socket::Unix(UnixStream::connect(&open.config.tunnel_socket).await?);
            let name = "open.test".try_into().unwrap();
            let mut tunnel = Tunnel::new(connector.connect(name, Transport::new(socket)).await?);
            tunnel.mark_authenticated();
            tunnel.send(&greeting)?;
            let answer = tunnel.receive().await?;
            io::Result::Ok((tunnel, answer))
        };
        // On a starved machine, a handshake can time out.
        soon(async {
            loop {
                if let Ok(greeted) = attempt().await {
                    return greeted;
                }
            }
        })
        .await
    }
}

/// An open ingress of the zone `cloud`, and a closed one of `site`.
pub async fn cloud_and_site() -> (Ingress, Ingress) {
    let mut cloud = Ingress::new("cloud").await;
    let mut site = Ingress::new("site").await;
    site.join(&mut cloud);
    (cloud, site)
}

/// Returns the client's and the server's end of a call that has passed.
pub async fn connect(from: &Ingress, to: &Ingress) -> (TcpStream, TcpStream) {
    let mut client = from.call(&to.plan.zone).await;
    client.write_u8(7).await.unwrap();
    (client, soon(to.accept(7)).await)
}

pub async fn assert_passes(from: &mut TcpStream, to: &mut TcpStream) {
    from.write_u8(42).await.unwrap();
    assert_eq!(soon(to.read_u8()).await.unwrap(), 42);
}

pub async fn assert_echoes(client: &mut TcpStream) {
    client.write_u8(42).await.unwrap();
    assert_eq!(soon(client.read_u8()).await.unwrap(), 42);
}

pub async fn assert_reset(stream: &mut TcpStream) {
    let read = soon(stream.read_to_end(&mut Vec::new())).await;
    assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

/// Waits until the port for a zone refuses connections, or else until it accepts them.
pub async fn until_refusal_is(from: &Ingress, zone: &str, is_wanted: bool) {
    let port = from.port(zone).await;
    let is_refused = || async {
        let connected = TcpStream::connect(port).await;
        connected.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    };
    soon(async {
        while is_refused().await != is_wanted {
            sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
}

/// The reset can arrive before `connect` has returned.
pub async fn assert_call_is_reset(from: &Ingress, zone: &str) {
    match TcpStream::connect(from.port(zone).await).await {
        Ok(mut client) => assert_reset(&mut client).await,
        Err(error) => assert_eq!(error.kind(), io::ErrorKind::ConnectionReset),
    }
}

pub fn reset(stream: TcpStream) {
    SockRef::from(&stream)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
}
