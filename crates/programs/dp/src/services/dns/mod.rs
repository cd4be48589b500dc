//! The DNS server. It answers queries for the addresses of mesh host names and forwards all others.

mod company_names;
mod fallback;
mod lookups;
mod records;
mod sockets;
mod start;
#[cfg(test)]
mod tests;
mod upstream;

pub use fallback::fallback;
pub use lookups::RecentLookups;
pub use records::Records;
pub use start::{DnsConfig, DnsState, start};

use crate::xds::RelayDriver;
use company_names::CompanyNames;
use hickory_proto::op::{Message, ResponseCode};
use ikada_dp_common::{
    dynamic::Latest, logging::ThrottledWarning, net::accept_all, tasks::TaskSet,
};
use ikada_traffic::report::LookupError;
use parking_lot::Mutex;
use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{sleep, timeout},
};
use upstream::{Transport, Upstream, read_message, write_message};

/// Questions that wait for the machine's name servers; more get SERVFAIL.
const MAX_HANDED_ON: usize = 256;
/// Longest question over UDP, in bytes.
const MAX_QUESTION: usize = 4096;
/// A client over TCP may be silent this long.
const IDLE: Duration = Duration::from_secs(10);
/// Pause before a taken port is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// A query is answered after this long, even if its service is not loaded. Its connection is then
/// held.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a name that the company may have too, whose answer depends on the loaded service.
/// Resolvers usually ask again after 5 s.
const COMPANY_LOAD_TIMEOUT: Duration = Duration::from_secs(4);

/// Interfaces come and go, so their addresses are read again after this.
const ADDRESS_AGE: Duration = Duration::from_secs(3);

/// Questions by who answered them.
#[derive(Debug, Default)]
pub struct Counters {
    pub local: AtomicU64,
    pub upstream: AtomicU64,
    pub failed: AtomicU64,
    pub lookups: Mutex<RecentLookups>,
}

/// What all sockets share.
pub struct Server {
    addresses: Mutex<Vec<SocketAddr>>,
    records: Latest<Records>,
    upstream: Upstream,
    counters: Arc<Counters>,
    driver: Arc<RelayDriver>,
    logs_questions: bool,
    handed_on: Semaphore,
    /// Only the scope `mesh` has it. Other proxies keep the virtual IP and its policies.
    company_names: Option<CompanyNames>,
}

impl Server {
    pub fn new(
        addresses: Vec<SocketAddr>,
        records: Latest<Records>,
        upstream: Upstream,
        counters: Arc<Counters>,
        driver: Arc<RelayDriver>,
        logs_questions: bool,
        has_mesh_scope: bool,
    ) -> Arc<Server> {
        Arc::new(Server {
            addresses: Mutex::new(addresses),
            records,
            upstream,
            counters,
            driver,
            logs_questions,
            handed_on: Semaphore::new(MAX_HANDED_ON),
            company_names: has_mesh_scope.then(CompanyNames::default),
        })
    }

    /// Serves each address that is ever `wanted`, until dropped. Unless `at_once`, no port is taken
    /// before there are records, which only a proxy with virtual addresses gets.
    pub async fn run(self: Arc<Self>, at_once: bool, wanted: impl Fn() -> Vec<SocketAddr>) {
        if !at_once
            && self
                .records
                .clone()
                .wait_for(Option::is_some)
                .await
                .is_err()
        {
            return;
        }
        let mut listeners = TaskSet::default();
        loop {
            for address in wanted() {
                let mut known = self.addresses.lock();
                if !known.contains(&address) {
                    known.push(address);
                    let server = self.clone();
                    listeners.spawn(async move { server.listen(address, at_once).await });
                }
            }
            sleep(ADDRESS_AGE).await;
        }
    }

    async fn listen(self: &Arc<Self>, address: SocketAddr, shares_port: bool) {
        let warning = ThrottledWarning::default();
        let (udp, tcp) = loop {
            match sockets::bind(address, shares_port) {
                Ok(sockets) => break sockets,
                Err(e) => warning.log(format_args!(
                    "cannot serve DNS on {address}: {e}; set another --dns-proxy-port, or \
                     --dns-enabled=false"
                )),
            }
            sleep(RETRY).await;
        };
        tracing::info!(%address, "serving DNS");
        self.clone().serve(udp, tcp).await;
    }

    async fn serve(self: Arc<Self>, udp: UdpSocket, tcp: TcpListener) {
        tokio::join!(
            self.serve_udp(Arc::new(udp)),
            accept_all(|| tcp.accept(), |stream| self.clone().serve_tcp(stream))
        );
    }

    async fn serve_udp(self: &Arc<Self>, socket: Arc<UdpSocket>) {
        let mut buffer = vec![0; MAX_QUESTION];
        // More than can be handed on, so that names of the mesh are answered while the name servers
        // are silent.
        let slots = Arc::new(Semaphore::new(2 * MAX_HANDED_ON));
        while let Ok(slot) = slots.clone().acquire_owned().await {
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
                continue;
            };
            let server = self.clone();
            let socket = socket.clone();
            let question = buffer[..length].to_vec();
            tokio::spawn(async move {
                if let Some(answer) = server.answer(&question, Transport::Udp).await {
                    // A client that gets nothing asks again.
                    let _ = sockets::reply(&socket, &answer, client).await;
                }
                drop(slot);
            });
        }
    }

    async fn serve_tcp(self: Arc<Self>, mut stream: TcpStream) -> anyhow::Result<()> {
        while let Ok(question) = timeout(IDLE, read_message(&mut stream)).await? {
            let Some(answer) = self.answer(&question, Transport::Tcp).await else {
                break;
            };
            timeout(IDLE, write_message(&mut stream, &answer)).await??;
        }
        Ok(())
    }

    async fn answer(&self, bytes: &[u8], transport: Transport) -> Option<Vec<u8>> {
        if !records::is_question(bytes) {
            return None;
        }
        let Ok(question) = Message::from_vec(bytes) else {
            return records::format_error(bytes);
        };
        let room = if transport == Transport::Udp {
            question.max_payload()
        } else {
            u16::MAX
        };
        let known = self.records.borrow().clone();
        let addresses = known
            .as_ref()
            .and_then(|records| records.addresses(&question, |name| self.driver.resolve(name)));
        let is_owned = records::is_owned(&question);
        let own_answer = || known.as_ref()?.answer(&question, addresses.as_ref()?, room);
        let local = records::unsupported_version(&question).or_else(|| match known {
            None => records::not_yet(&question),
            Some(_) if is_owned => own_answer(),
            Some(_) => None,
        });
        let mut of_company = None;
        if let Some(addresses) = addresses.as_ref().filter(|_| is_owned) {
            let limit = match self.company_names_for(&question) {
                Some(_) => COMPANY_LOAD_TIMEOUT,
                None => LOAD_TIMEOUT,
            };
            self.driver.load_for_query(addresses, limit).await;
            of_company = self
                .company_answer(&question, bytes, addresses, transport)
                .await;
        }
        let (source, counter, answer) = match (of_company, local) {
            (Some(answer), _) => ("upstream", &self.counters.upstream, answer),
            (None, Some(answer)) => ("local", &self.counters.local, answer),
            (None, None) => match self.hand_on(bytes, transport).await {
                // A cache would apply NXDOMAIN to the mesh's addresses of the name too (RFC 2308).
                Some(answer) if addresses.is_some() && records::denies_name(&answer) => {
                    ("local", &self.counters.local, own_answer()?)
                }
                Some(answer) => ("upstream", &self.counters.upstream, answer),
                None => (
                    "failed",
                    &self.counters.failed,
                    records::reply(&question, ResponseCode::ServFail)
                        .to_vec()
                        .ok()?,
                ),
            },
        };
        counter.fetch_add(1, Ordering::Relaxed);
        self.record_lookup(&question, &answer, addresses.as_deref().unwrap_or_default());

        if let Some(query) = question.queries.first().filter(|_| self.logs_questions) {
            tracing::info!(
                name = query.name().to_ascii(),
                kind = %query.query_type(),
                source,
                "DNS query"
            );
        }
        Some(answer)
    }

    /// It is `None` if the company's name servers are not asked for this name.
    fn company_names_for(&self, question: &Message) -> Option<&CompanyNames> {
        let query = question.queries.first()?;
        (self.company_names.as_ref()).filter(|_| !records::is_in_mesh_domain(query))
    }

    async fn company_answer(
        &self,
        question: &Message,
        bytes: &[u8],
        virtual_ips: &[IpAddr],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let names = self.company_names_for(question)?;
        let driver = &self.driver;
        if !driver.is(|relay| relay.accepting().any(|it| it.state().has_listed())) {
            return None;
        }

        let forward = |bytes: Vec<u8>| async move { self.hand_on(&bytes, transport).await };
        let is_instance = |ip| {
            driver.is(|relay| {
                relay
                    .accepting()
                    .any(|it| it.state().leads_to(virtual_ips, ip))
            })
        };
        let is_vacant = || {
            driver.is(|relay| {
                relay
                    .accepting()
                    .any(|it| it.state().is_vacant(virtual_ips))
            })
        };
        names
            .answer(question, bytes, forward, is_instance, is_vacant)
            .await
    }

    fn record_lookup(&self, question: &Message, answer: &[u8], virtual_ips: &[IpAddr]) {
        let Some(name) = records::name_of_lookup(question) else {
            return;
        };

        let mut lookups = self.counters.lookups.lock();
        if records::is_failure(answer) {
            let error = if records::denies_name(answer) {
                LookupError::NoSuchName
            } else {
                LookupError::ServerFailure
            };
            lookups.add_failure(&name, error, std::time::Instant::now());
        } else if let Some(IpAddr::V4(address)) = virtual_ips.first() {
            lookups.add_success(&name, Some(*address));
        } else {
            lookups.add_success(&name, None);
        }
    }

    async fn hand_on(&self, question: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let _slot = self.handed_on.try_acquire().ok()?;
        let mut servers = self.upstream.servers();
        // On port 53 this server may be in the machine's list.
        servers.retain(|server| !self.addresses.lock().contains(server));
        self.upstream.ask(&servers, question, transport).await
    }
}
