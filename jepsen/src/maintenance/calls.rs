//! The application and the client of each machine. A call names the service that it is meant for,
//! and the application that gets it compares that with its own.
//!
//! A client calls the address that it has just resolved, and also each one that any client has ever
//! resolved, as a program does that looks a name up only once.

use crate::{
    bed::sys::NetNs,
    mesh::{self, layout::PORT},
};
use anyhow::{Context, Result, ensure};
use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

const CALL_INTERVAL: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_PREFIX: &str = "POST /for/";
const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

#[derive(Default)]
pub struct CallRecord {
    /// The services that have joined.
    pub services: Vec<&'static str>,
    /// Every answer of DNS so far.
    pub addresses: Vec<(&'static str, Ipv4Addr)>,
    /// How many calls have reached the service that they were meant for.
    pub delivered: u64,
    /// How many have not, by a description of the call.
    pub misdirected: BTreeMap<String, u64>,
    /// The start and the result of the latest call by name, for each client and service.
    latest: BTreeMap<(&'static str, &'static str), (Instant, Result<()>)>,
}

impl CallRecord {
    /// Fails unless each client's latest call to each service began after `since`, and succeeded.
    pub fn require_success(&self, since: Instant) -> Result<()> {
        for &client in &self.services {
            for &service in &self.services {
                let latest = self.latest.get(&(client, service));
                let latest = latest.filter(|(began, _)| *began >= since);
                let (_, result) = latest.context("a client has not called yet")?;
                if let Err(error) = result {
                    anyhow::bail!("{client} cannot call {service}: {error:#}");
                }
            }
        }
        Ok(())
    }
}

#[derive(Clone, Default)]
pub struct Calls(Arc<Mutex<CallRecord>>);

impl Calls {
    pub fn record(&self) -> MutexGuard<'_, CallRecord> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub async fn serve(self, service: &'static str, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(self.clone().answer(service, stream));
        }
    }

    async fn answer(self, service: &'static str, stream: TcpStream) -> Result<()> {
        let mut lines = BufReader::new(stream).lines();
        let request = lines.next_line().await?.context("closed")?;
        while lines
            .next_line()
            .await?
            .is_some_and(|line| !line.is_empty())
        {}

        // The sidecar's probes have other paths.
        let target = request.strip_prefix(REQUEST_PREFIX);
        if let Some((meant, rest)) = target.and_then(|it| it.split_once('/')) {
            let mut record = self.record();
            if meant == service {
                record.delivered += 1;
            } else {
                let address = rest.split(' ').next().unwrap_or_default();
                let call = format!("for {meant} at {address} reached {service}");
                *record.misdirected.entry(call).or_default() += 1;
            }
        }
        Ok(lines.get_mut().write_all(ANSWER).await?)
    }

    pub async fn keep_calling(self, client: &'static str, network: Arc<NetNs>) {
        for turn in 0.. {
            sleep(CALL_INTERVAL).await;
            let service = in_turn(&self.record().services, turn);
            if let Some(service) = service {
                let began = Instant::now();
                let result = timeout(CALL_TIMEOUT, self.call_name(&network, service)).await;
                let result = result.context("no answer").flatten();
                let pair = (client, service);
                self.record().latest.insert(pair, (began, result));
            }

            // An address may lead nowhere, but never to another service.
            let earlier = in_turn(&self.record().addresses, turn);
            if let Some((service, address)) = earlier {
                let _ = timeout(CALL_TIMEOUT, call(&network, service, address)).await;
            }
        }
    }

    async fn call_name(&self, network: &NetNs, service: &'static str) -> Result<()> {
        let address = resolve(network, service).await?;
        {
            let mut record = self.record();
            if !record.addresses.contains(&(service, address)) {
                record.addresses.push((service, address));
            }
        }
        call(network, service, address).await
    }
}

fn in_turn<T: Copy>(all: &[T], turn: usize) -> Option<T> {
    all.get(turn.checked_rem(all.len())?).copied()
}

fn host_name(service: &str) -> String {
    format!("{service}.svc.mesh.local")
}

pub async fn resolve(network: &NetNs, service: &str) -> Result<Ipv4Addr> {
    let address = timeout(CALL_TIMEOUT, mesh::resolve(network, &host_name(service))).await;
    address.context("no answer").flatten().context("lookup")
}

async fn call(network: &NetNs, service: &str, address: Ipv4Addr) -> Result<()> {
    let mut stream = network.connect(address, PORT).await?;
    let request = format!(
        "{REQUEST_PREFIX}{service}/{address} HTTP/1.1\r\nhost: {}\r\ncontent-length: 0\r\n\r\n",
        host_name(service)
    );
    stream.write_all(request.as_bytes()).await?;

    let status = BufReader::new(stream).lines().next_line().await?;
    let status = status.context("closed")?;
    ensure!(status.starts_with("HTTP/1.1 200"), status);
    Ok(())
}
