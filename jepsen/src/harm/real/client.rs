//! Makes calls from one host. Each has a connection of its own.

use crate::{
    bed::{net, sys::NetNs},
    facts::ServiceProtocol,
    harm::layout::{ChainLayout, SERVICES},
    mesh::{self, grpc, layout::PORT},
};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::{
    io::ErrorKind,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    task::JoinSet,
};

/// How a caller finds the instances.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum InstanceLookup {
    /// Its sidecar gets the lookups and the connections.
    Mesh,
    /// It knows the hosts, which begin with this one.
    Plain { first_host: usize },
}

#[derive(Clone, Copy)]
pub struct CallDestination {
    pub service: usize,
    /// It names the service of the standby zone.
    pub is_standby: bool,
}

pub struct ChainClient {
    pub network: Arc<NetNs>,
    layout: ChainLayout,
    lookup: InstanceLookup,
    turns: [AtomicUsize; SERVICES.len()],
}

impl ChainClient {
    pub fn new(network: Arc<NetNs>, layout: &ChainLayout, lookup: InstanceLookup) -> ChainClient {
        ChainClient {
            network,
            layout: layout.clone(),
            lookup,
            turns: Default::default(),
        }
    }

    /// Sends a word, and returns the size of a successful answer.
    pub async fn call(&self, to: CallDestination, word: &str, is_get: bool) -> Result<usize> {
        let name = self.host_name(to);
        let stream = match self.lookup {
            InstanceLookup::Mesh => {
                let address = mesh::resolve(&self.network, &name).await;
                let address = address.context("lookup")?;
                self.network.connect(address, PORT).await?
            }
            InstanceLookup::Plain { first_host } => self.connect_in_turn(to, first_host).await?,
        };

        let authority = format!("{name}:{PORT}");
        match self.layout.protocols[to.service] {
            ServiceProtocol::Http => call_http(stream, &authority, word, is_get).await,
            ServiceProtocol::Grpc => call_grpc(stream, &authority, word).await,
            ServiceProtocol::Tcp => call_tcp(stream, word).await,
        }
    }

    fn host_name(&self, to: CallDestination) -> String {
        let domain = if to.is_standby {
            "svc.west"
        } else if self.layout.standby_of(to.service).is_empty() {
            "svc"
        } else {
            "mzsvc"
        };
        format!("{}.{domain}.mesh.local", SERVICES[to.service])
    }

    async fn connect_in_turn(&self, to: CallDestination, first_host: usize) -> Result<TcpStream> {
        let mut instances = Vec::new();
        if !to.is_standby {
            instances.extend(self.layout.local[to.service].iter());
            let turn = self.turns[to.service].fetch_add(1, Ordering::Relaxed) % instances.len();
            instances.rotate_left(turn);
        }
        instances.extend(self.layout.standby_of(to.service).iter());

        for instance in instances {
            let address = net::address(first_host + instance).parse()?;
            match self.network.connect(address, PORT).await {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
                result => return Ok(result?),
            }
        }
        bail!("all instances refuse connections")
    }
}

async fn call_http(stream: TcpStream, authority: &str, word: &str, is_get: bool) -> Result<usize> {
    let (mut sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
    // A call that is given up closes its connection.
    let mut drivers = JoinSet::new();
    drivers.spawn(driver);

    let request = Request::builder()
        .method(if is_get { Method::GET } else { Method::POST })
        .uri(format!("/{word}"))
        .header("host", authority)
        .body(Full::<Bytes>::default())?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = body.collect().await?.to_bytes();
    ensure!(
        head.status.is_success(),
        "{} {}",
        head.status.as_u16(),
        String::from_utf8_lossy(&body)
    );
    Ok(body.len())
}

async fn call_grpc(stream: TcpStream, authority: &str, word: &str) -> Result<usize> {
    let (mut sender, driver) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(driver);

    let request = grpc::request(Request::builder(), authority, word)?;
    let response = sender.send_request(request).await?;
    Ok(grpc::read_answer(response).await?.len())
}

async fn call_tcp(mut stream: TcpStream, word: &str) -> Result<usize> {
    stream.write_all(format!("{word}\n").as_bytes()).await?;

    let mut answer = Vec::new();
    let mut reader = BufReader::new(stream);
    reader.read_until(b'\n', &mut answer).await?;
    ensure!(answer.pop() == Some(b'\n'), "closed");
    Ok(answer.len())
}
