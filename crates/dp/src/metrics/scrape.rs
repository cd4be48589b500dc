//! Asks Envoy and the applications for their metrics.

use super::{
    labels::Packed,
    selection::{self, Selection},
    text::{self, Families, Family, Kind, Sample},
};
use crate::{
    admin::{self, AdminAddress},
    dns,
    host::{self, Family as AddressFamily},
    logging::Complaint,
    net::{exchange, within},
};
use anyhow::{Context, ensure};
use bytes::Bytes;
use serde::Deserialize;
use std::{
    io,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    net::{TcpSocket, TcpStream},
    sync::OwnedSemaphorePermit,
    task::JoinHandle,
};

/// Longest answer of an application, in bytes.
const MAX_ANSWER: usize = 32 << 20;
const UP: &str = "ikada_dp_scrape_up";

/// The right to have all metrics in memory. Work on other threads holds it too: that goes on when nobody waits for it any more.
pub type Slot = Arc<OwnedSemaphorePermit>;

/// Works beside the main thread, which answers DNS.
pub fn beside<T: Send + 'static>(slot: &Slot, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let slot = slot.clone();
    tokio::task::spawn_blocking(move || {
        let _held = slot;
        work()
    })
}

/// Where an application has its metrics.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Application {
    name: Option<String>,
    /// Empty: that of the proxy.
    address: String,
    /// `Mesh.metrics` takes any number.
    port: u32,
    path: String,
}

/// The metrics of one source.
#[derive(Debug)]
pub struct Scope {
    /// Of an application; `None`: the proxy.
    pub name: Option<String>,
    pub families: Families,
}

/// What one scrape is about.
pub struct Wanted<'a> {
    pub applications: &'a [Application],
    /// Parameters of Envoy's `/stats`, each after a `&`.
    pub query: &'a str,
    pub selection: Option<&'a Selection>,
    pub timeout: Duration,
    pub slot: &'a Slot,
}

/// Knows where things are on this machine.
pub struct Scraper {
    pub admin: Option<AdminAddress>,
    /// `networking.address`.
    pub address: String,
    pub dns: Arc<dns::Counters>,
    pub complaint: Complaint,
}

impl Application {
    fn title(&self) -> String {
        self.name.clone().filter(|name| !name.is_empty()).unwrap_or_else(|| format!("{}:{}{}", self.address, self.port, self.path))
    }
}

impl Scraper {
    /// Asks all at once. A source that fails is left out, and `ikada_dp_scrape_up` says so, selected or not.
    pub async fn scrape(&self, wanted: &Wanted<'_>) -> Vec<Scope> {
        let applications = wanted.applications.iter().map(|application| within(wanted.timeout, self.of_application(application, wanted.slot)));
        let (envoy, applications) = tokio::join!(self.of_envoy(wanted), futures::future::join_all(applications));
        let mut up = Vec::new();
        let mut scope = |name: Option<String>, result: anyhow::Result<Families>| {
            let source = name.as_deref().unwrap_or("envoy");
            up.push(by_source(source, f64::from(result.is_ok())));
            let families =
                result.inspect_err(|e| self.complaint.make(format_args!("the metrics of {source} are left out: {e:#}"))).unwrap_or_default();
            Scope { name, families }
        };
        let mut own = scope(None, envoy);
        let others: Vec<Scope> =
            wanted.applications.iter().zip(applications).map(|(application, result)| scope(Some(application.title()), result)).collect();
        let mut of_launcher = self.of_launcher(up);
        if let Some(selection) = wanted.selection {
            own.families.extend(of_launcher.clone());
            selection.apply(&mut own.families);
        }
        own.families.extend(of_launcher.remove_entry(UP).filter(|(_, up)| up.samples.iter().any(|source| source.value == 0.0)));
        std::iter::once(own).chain(others).collect()
    }

    fn of_launcher(&self, up: Vec<Sample>) -> Families {
        let counters = [("local", &self.dns.local), ("upstream", &self.dns.upstream), ("failed", &self.dns.failed)];
        let questions = counters.map(|(source, count)| by_source(source, count.load(Ordering::Relaxed) as f64)).into();
        let family = |name: &str, kind, help: &str, samples| (name.to_owned(), Family { kind, help: help.to_owned(), samples });
        Families::from([
            family(UP, Kind::Gauge, "Whether the metrics of a source could be read.", up),
            family("kuma_dp_dns_queries_total", Kind::Counter, "DNS questions by who answered them.", questions),
        ])
    }

    async fn of_envoy(&self, wanted: &Wanted<'_>) -> anyhow::Result<Families> {
        let admin = self.admin.as_ref().context("Envoy's admin is switched off")?;
        let request = http::Request::get(format!("/stats?format=prometheus&text_readouts{}", wanted.query));
        read(admin::fetch(admin, request, wanted.timeout).await?, selection::tidy, wanted.slot).await
    }

    async fn of_application(&self, application: &Application, slot: &Slot) -> anyhow::Result<Families> {
        let (host, port) = (if application.address.is_empty() { &self.address } else { &application.address }, u16::try_from(application.port)?);
        let authority = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let stream = connect(host, port).await.with_context(|| format!("cannot connect to {authority}"))?;
        let path = if application.path.is_empty() { "metrics" } else { application.path.trim_start_matches('/') };
        let request = http::Request::get(format!("/{path}")).header("host", authority).header("user-agent", "ikada-dp");
        read(exchange(stream, request.header("accept", "text/plain;version=0.0.4,*/*;q=0.1"), MAX_ANSWER).await?, |_| {}, slot).await
    }
}

fn by_source(source: &str, value: f64) -> Sample {
    Sample { labels: Packed::new([("source", source)]), value, ..Sample::default() }
}

async fn read(answer: http::Response<Bytes>, tidy: fn(&mut Families), slot: &Slot) -> anyhow::Result<Families> {
    ensure!(answer.status().is_success(), "the answer is {}", answer.status());
    let parse = move || {
        let mut families = text::parse(&String::from_utf8_lossy(answer.body())).map_err(anyhow::Error::msg)?;
        tidy(&mut families);
        Ok(families)
    };
    beside(slot, parse).await?
}

async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut result = Err(io::ErrorKind::NotFound.into());
    for target in tokio::net::lookup_host((host, port)).await? {
        let socket = if target.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if !target.ip().is_loopback() && host::addresses().contains(&target.ip()) {
            // Where this address is missing, nothing is redirected that it would have to pass.
            let _ = socket.bind(SocketAddr::new(AddressFamily::of(target.ip()).passing_source(), 0));
        }
        result = socket.connect(target).await;
        if result.is_ok() {
            break;
        }
    }
    result
}
