//! The port on which the clients of this zone call each closed zone.
//!
//! A zone keeps the port that is open for it. Otherwise it gets the one that is published for it,
//! or else the first free one from the hash of its name. So it usually has the same port on all
//! ingresses, and after a restart.
//!
//! A port refuses connections while no call could pass. An egress reads nothing of a call, so only
//! a refusal makes it try another ingress.

use crate::{
    context::Context,
    listen::{accept, bind_port, reserve_port},
};
use ikada_model::{
    Timestamp,
    tunnel::{MAX_CLOSED_ZONES, PORTS, TunnelPlan},
};
use serde::{Deserialize, Serialize};
use socket2::Socket;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::Arc,
};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::DropGuard;

/// For this long, no other zone gets a closed port, because a client may still dial it.
const QUARANTINE_SECONDS: i64 = 3600;

/// After a pause of this process, the first check comes before the tunnels have been read.
const FAILED_CHECKS_BEFORE_REFUSAL: u8 = 2;

/// Takes a call to a zone.
pub(crate) type CallHandler = Arc<dyn Fn(&str, TcpStream) + Send + Sync>;

struct OpenPort {
    address: SocketAddr,
    /// There is none while it refuses connections.
    listening: Option<Listening>,
    /// It keeps the port meanwhile.
    reservation: Option<Socket>,
    is_reported: bool,
    /// The checks in a row at which no call could pass.
    failed_checks: u8,
}

impl OpenPort {
    fn should_listen(&self) -> bool {
        self.failed_checks < FAILED_CHECKS_BEFORE_REFUSAL
    }
}

struct Listening {
    listener: Arc<TcpListener>,
    _accepting: DropGuard,
}

#[derive(Clone, Serialize, Deserialize)]
struct FormerPort {
    zone: String,
    closed_at: Timestamp,
}

/// What a successor needs besides the listeners.
#[derive(Serialize, Deserialize)]
pub(crate) struct PortsState {
    /// The zone of each listener, in their order, and whether its port is reported.
    is_reported: BTreeMap<String, bool>,
    former: BTreeMap<u16, FormerPort>,
}

impl PortsState {
    pub fn listeners(&self) -> usize {
        self.is_reported.len()
    }
}

pub(crate) struct Ports {
    context: Arc<Context>,
    handler: CallHandler,
    open: BTreeMap<String, OpenPort>,
    former: BTreeMap<u16, FormerPort>,
    problem: Option<String>,
}

impl Ports {
    pub fn new(context: Arc<Context>, handler: CallHandler) -> Ports {
        Ports {
            context,
            handler,
            open: BTreeMap::new(),
            former: BTreeMap::new(),
            problem: None,
        }
    }

    pub fn inherit(&mut self, state: PortsState, listeners: Vec<OwnedFd>) -> io::Result<()> {
        self.former = state.former;
        for ((zone, is_reported), listener) in state.is_reported.into_iter().zip(listeners) {
            self.serve(zone, TcpListener::from_std(listener.into())?, is_reported)?;
        }
        Ok(())
    }

    pub fn state(&self) -> PortsState {
        let open = self.open.iter();
        let open = open.filter(|(_, port)| port.listening.is_some());
        PortsState {
            is_reported: open
                .map(|(zone, port)| (zone.clone(), port.is_reported))
                .collect(),
            former: self.former.clone(),
        }
    }

    pub fn listeners(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let ports = self.open.values();
        ports.filter_map(|port| Some(port.listening.as_ref()?.listener.as_fd()))
    }

    pub fn problem(&self) -> Option<String> {
        self.problem.clone()
    }

    /// Returns the ports to publish. One is added when `can_pass` is first true of its zone.
    pub fn report(&mut self, can_pass: impl Fn(&str) -> bool) -> BTreeMap<String, u16> {
        let mut reported = BTreeMap::new();
        for (zone, port) in &mut self.open {
            port.is_reported = port.is_reported || can_pass(zone);
            if port.is_reported {
                reported.insert(zone.clone(), port.address.port());
            }
        }
        reported
    }

    /// Stops listening for the zones to which no call can pass. [`Ports::follow`] listens again.
    pub fn check(&mut self, may_pass: impl Fn(&str) -> bool) {
        for (zone, port) in &mut self.open {
            port.failed_checks = if may_pass(zone) {
                0
            } else {
                port.failed_checks.saturating_add(1)
            };
            if !port.should_listen() && port.listening.take().is_some() {
                tracing::debug!(
                    zone,
                    "the port of a zone without tunnels refuses connections"
                );
            }
        }
    }

    /// Closes and opens ports. Calling it again retries those that have failed.
    pub fn follow(&mut self, plan: &TunnelPlan) {
        self.close_unwanted(plan);

        let mut problem = None;
        for (zone, wanted) in plan.closed_zones.iter().take(MAX_CLOSED_ZONES) {
            if let Err(error) = self.open_port(plan, zone, wanted.port) {
                let port = wanted
                    .port
                    .map_or("a port".to_owned(), |it| format!("port {it}"));
                let ip = plan.listener.ip();
                problem.get_or_insert(format!(
                    "cannot open {port} on {ip} for zone {zone}: {error}"
                ));
            }
        }

        if let Some(problem) = &problem
            && self.problem.as_ref() != Some(problem)
        {
            tracing::warn!(problem, "a closed zone has no port");
        }
        self.problem = problem;
    }

    fn close_unwanted(&mut self, plan: &TunnelPlan) {
        let now = ikada_model::now();
        self.former.retain(|_, port| {
            (now.seconds() - port.closed_at.seconds()).abs() < QUARANTINE_SECONDS
        });

        let unwanted = self.open.extract_if(.., |zone, port| {
            !plan.closed_zones.contains_key(zone) || port.address.ip() != plan.listener.ip()
        });
        for (zone, port) in unwanted {
            tracing::debug!(zone, address = %port.address, "closed the port of a closed zone");
            self.former.insert(
                port.address.port(),
                FormerPort {
                    zone,
                    closed_at: now,
                },
            );
        }
    }

    fn open_port(
        &mut self,
        plan: &TunnelPlan,
        zone: &str,
        published: Option<u16>,
    ) -> io::Result<()> {
        if let Some(port) = self.open.get_mut(zone) {
            port.is_reported |= published.is_some();
            if port.listening.is_some() {
                return Ok(());
            }
            if !port.should_listen() {
                // This fails until the task of the listener has ended.
                if port.reservation.is_none() {
                    port.reservation = reserve_port(port.address).ok();
                }
                return Ok(());
            }

            let listener = bind_port(port.address)?;
            let is_reported = port.is_reported;
            return self.serve(zone.to_owned(), listener, is_reported);
        }

        let ip = plan.listener.ip();
        let listener = match published {
            Some(port) => bind_port(SocketAddr::new(ip, port))?,
            None => bind_first_free(ip, zone, &self.ports_of_others(plan, zone))?,
        };
        self.serve(zone.to_owned(), listener, published.is_some())
    }

    fn ports_of_others(&self, plan: &TunnelPlan, zone: &str) -> BTreeSet<u16> {
        let published = plan.closed_zones.values().filter_map(|other| other.port);
        let open = self.open.values().map(|port| port.address.port());
        let former = self.former.iter().filter(|(_, port)| port.zone != zone);
        published
            .chain(open)
            .chain(former.map(|(number, _)| *number))
            .chain([plan.listener.port()])
            .collect()
    }

    fn serve(&mut self, zone: String, listener: TcpListener, is_reported: bool) -> io::Result<()> {
        let address = listener.local_addr()?;
        let listener = Arc::new(listener);
        let closed = self.context.retired.child_token();
        let accepting = accept_calls(listener.clone(), zone.clone(), self.handler.clone());
        self.context.spawn(&closed, accepting);
        tracing::debug!(zone, %address, "opened the port of a closed zone");

        let listening = Listening {
            listener,
            _accepting: closed.drop_guard(),
        };
        let port = OpenPort {
            address,
            listening: Some(listening),
            reservation: None,
            is_reported,
            failed_checks: 0,
        };
        self.open.insert(zone, port);
        Ok(())
    }
}

async fn accept_calls(listener: Arc<TcpListener>, zone: String, handler: CallHandler) {
    loop {
        handler(&zone, accept(|| listener.accept()).await);
    }
}

/// All ports, in the order in which this zone tries them.
pub(crate) fn candidates(zone: &str) -> impl Iterator<Item = u16> + use<> {
    let [high, low, ..] = ikada_pki::sha256(zone.as_bytes());
    let first = usize::from(u16::from_be_bytes([high, low])) % PORTS.len();
    PORTS.skip(first).chain(PORTS.take(first))
}

fn bind_first_free(ip: IpAddr, zone: &str, taken: &BTreeSet<u16>) -> io::Result<TcpListener> {
    for port in candidates(zone).filter(|port| !taken.contains(port)) {
        match bind_port(SocketAddr::new(ip, port)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            bound => return bound,
        }
    }
    let (first, last) = PORTS.into_inner();
    Err(io::Error::other(format!(
        "all from {first} to {last} are taken"
    )))
}
