//! A TCP load balancer before the nodes of one zone. As the manual advises, it checks `/ready`. It
//! keeps open connections to a node that fails the check, and takes any node if all fail.

use crate::{
    bed::{net, sys::NetNs},
    topology::{DIAGNOSTICS_PORT, PROXY_PORT, Site},
};
use anyhow::{Result, ensure};
use std::{sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream},
    runtime::Handle,
    sync::{oneshot, watch},
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// It runs on the switch.
pub struct LoadBalancer {
    switch: Arc<NetNs>,
    zone: Site,
    runtime: Handle,
    running: Option<(oneshot::Sender<()>, JoinHandle<usize>)>,
}

#[derive(Clone)]
struct Backend {
    address: String,
    is_ready: watch::Receiver<bool>,
}

impl LoadBalancer {
    pub fn new(switch: Arc<NetNs>, zone: Site, runtime: Handle) -> LoadBalancer {
        LoadBalancer {
            switch,
            zone,
            runtime,
            running: None,
        }
    }

    pub fn start(&mut self) -> Result<()> {
        let _context = self.runtime.enter();
        let listener = self.switch.listen(PROXY_PORT)?;
        let (end, ended) = oneshot::channel();
        let task = tokio::spawn(serve(
            listener,
            self.switch.clone(),
            self.zone.clone(),
            ended,
        ));
        self.running = Some((end, task));
        Ok(())
    }

    /// Closes the port and all connections, and returns how many there were.
    pub fn stop(&mut self) -> usize {
        let Some((end, task)) = self.running.take() else {
            return 0;
        };
        drop(end);
        self.runtime.block_on(task).unwrap_or(0)
    }
}

async fn serve(
    listener: TcpListener,
    switch: Arc<NetNs>,
    zone: Site,
    mut ended: oneshot::Receiver<()>,
) -> usize {
    let mut checks = JoinSet::new();
    let mut backends = Vec::new();
    for address in zone.hosts.map(net::address) {
        let (report, is_ready) = watch::channel(true);
        checks.spawn(keep_checking(switch.clone(), address.clone(), report));
        backends.push(Backend { address, is_ready });
    }

    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            _ = &mut ended => return connections.len(),
            Some(_) = connections.join_next() => {}
            Ok((client, _)) = listener.accept() => {
                backends.rotate_left(1);
                connections.spawn(forward(client, switch.clone(), backends.clone()));
            }
        }
    }
}

async fn keep_checking(switch: Arc<NetNs>, address: String, report: watch::Sender<bool>) {
    loop {
        let answer = timeout(CONNECT_TIMEOUT, require_ready(&switch, &address)).await;
        report.send_replace(matches!(answer, Ok(Ok(()))));
        sleep(CHECK_INTERVAL).await;
    }
}

async fn require_ready(switch: &NetNs, address: &str) -> Result<()> {
    let mut stream = switch.connect(address.parse()?, DIAGNOSTICS_PORT).await?;
    stream.write_all(b"GET /ready HTTP/1.0\r\n\r\n").await?;

    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    ensure!(answer.split(' ').nth(1) == Some("200"), "not ready");
    Ok(())
}

async fn forward(
    mut client: TcpStream,
    switch: Arc<NetNs>,
    mut backends: Vec<Backend>,
) -> Result<()> {
    client.set_nodelay(true)?;
    backends.sort_by_cached_key(|backend| !*backend.is_ready.borrow());

    for backend in backends {
        let connecting = switch.connect(backend.address.parse()?, PROXY_PORT);
        if let Ok(Ok(mut node)) = timeout(CONNECT_TIMEOUT, connecting).await {
            copy_bidirectional(&mut client, &mut node).await?;
            break;
        }
    }
    Ok(())
}
