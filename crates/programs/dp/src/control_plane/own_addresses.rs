//! Tells the control plane which addresses this machine has, and proves them.
//!
//! Calls to an address get mTLS only if a node has seen the proxy connect from it, or the token
//! names it. So the sidecar reports its addresses when it has a new xDS stream, and when the kernel
//! announces a change. For each one that the node calls unproven, it repeats the report on a
//! connection from that address. If the node then sees another source, as behind NAT, the address
//! is not tried again while the machine has it.

use super::{
    StreamForwarder,
    check_in::{self, MAX_RESPONSE},
    connection::NodeConnection,
    nodes::NodeAddress,
};
use crate::host::workdir::write_secret;
use anyhow::{Context, ensure};
use futures::future::join_all;
use http::StatusCode;
use ikada_dp_common::{
    host::{self, AddressChanges},
    net::{collect, within},
    tasks::TaskSet,
};
use ikada_enroll::check_in::{AddressReport, MAX_REPORTED_ADDRESSES, ProxyName, Request, Response};
use ikada_model::dataplane::addresses::is_machine_address;
use std::{
    collections::BTreeSet,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The file in the work directory from which `join` learns whether the main address is proven.
const UNPROVEN_FILE: &str = "unproven-addresses.json";
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// It covers one repeated SYN, because the first may precede the ARP update of a floating address.
const PROOF_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time between two reports, and the first pause after a failure.
const SHORTEST_PAUSE: Duration = Duration::from_millis(250);
/// The longest pause after a failure. A machine with several addresses also repeats its report
/// after this long, because the mesh's mode or an operator may have changed the Dataplane.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// The addresses of the machine on which connections to an inbound's port reach Envoy, besides
/// those that the Dataplane declares.
#[derive(Clone, Copy, PartialEq)]
pub enum RedirectedAddresses {
    None,
    Ipv4,
    All,
}

pub struct AddressConfig {
    pub proxy: ProxyName,
    pub main_address: Option<IpAddr>,
    pub redirected: RedirectedAddresses,
    pub work_dir: PathBuf,
}

/// The main address of the sidecar with this work directory, if it is unproven. It is `None` until
/// the sidecar has tried once to prove each of its addresses.
pub fn unproven(work_dir: &Path) -> Option<Vec<IpAddr>> {
    serde_json::from_slice(&std::fs::read(work_dir.join(UNPROVEN_FILE)).ok()?).ok()
}

/// What an operator should know about an unproven address.
pub fn advice(address: IpAddr) -> String {
    format!(
        "no node has seen this machine connect from {address}, so calls to that address stay plain \
         text, and fail in a strict mesh. Add `--machine-address {address}`, or its network, to \
         `ikadactl enroll`, and join again with that token"
    )
}

#[tracing::instrument(name = "addresses", level = "debug", skip_all)]
pub fn start(
    config: AddressConfig,
    forwarder: Arc<StreamForwarder>,
    tasks: &mut TaskSet,
) -> anyhow::Result<()> {
    let changes = (config.redirected != RedirectedAddresses::None)
        .then(AddressChanges::open)
        .transpose()
        .context("cannot watch the addresses of this machine")?;

    // The answer to an earlier Envoy may have been for another token.
    let _ = std::fs::remove_file(config.work_dir.join(UNPROVEN_FILE));

    let reporter = AddressReporter {
        config,
        forwarder,
        addresses: Vec::new(),
        unprovable: BTreeSet::new(),
        has_proved: false,
        published: None,
    };
    tasks.spawn(reporter.run(changes));
    Ok(())
}

struct AddressReporter {
    config: AddressConfig,
    forwarder: Arc<StreamForwarder>,
    /// Those of the last report.
    addresses: Vec<IpAddr>,
    /// A connection from one of these cannot prove it.
    unprovable: BTreeSet<IpAddr>,
    /// Some address has needed a connection of its own.
    has_proved: bool,
    /// The content of [`UNPROVEN_FILE`].
    published: Option<Vec<IpAddr>>,
}

impl AddressReporter {
    async fn run(mut self, changes: Option<AddressChanges>) {
        let mut streams = self.forwarder.served_streams();
        let mut retry = SHORTEST_PAUSE;

        loop {
            streams.mark_unchanged();
            self.addresses = self.read_addresses();
            let pause = match self.report_and_prove().await {
                Ok(()) => {
                    retry = SHORTEST_PAUSE;
                    (self.addresses.len() > 1 || self.has_proved).then_some(LONGEST_PAUSE)
                }
                Err(e) => {
                    tracing::debug!("cannot prove all addresses of this machine: {e:#}");
                    retry = (2 * retry).min(LONGEST_PAUSE);
                    Some(retry - SHORTEST_PAUSE)
                }
            };

            tokio::time::sleep(SHORTEST_PAUSE).await;
            tokio::select! {
                _ = streams.changed() => retry = SHORTEST_PAUSE,
                () = self.until_addresses_change(changes.as_ref()) => retry = SHORTEST_PAUSE,
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
    }

    /// The kernel also announces each renewal of a lease, and each interface of a container.
    async fn until_addresses_change(&self, changes: Option<&AddressChanges>) {
        let Some(changes) = changes else {
            return std::future::pending().await;
        };
        loop {
            changes.next().await;
            if self.read_addresses() != self.addresses {
                return;
            }
            tokio::time::sleep(SHORTEST_PAUSE).await;
        }
    }

    fn read_addresses(&self) -> Vec<IpAddr> {
        let mut all = match self.config.redirected {
            RedirectedAddresses::None => return Vec::new(),
            RedirectedAddresses::Ipv4 | RedirectedAddresses::All => host::addresses(),
        };
        let has_ipv6 = self.config.redirected == RedirectedAddresses::All;
        all.retain(|address| is_machine_address(*address) && (address.is_ipv4() || has_ipv6));

        all.sort();
        all.dedup();
        all.truncate(MAX_REPORTED_ADDRESSES);
        all
    }

    async fn report_and_prove(&mut self) -> anyhow::Result<()> {
        // Without a stream, the name may be another machine's, and its Dataplane may not exist.
        let connection = self.forwarder.upstream.current();
        let connection = connection
            .filter(|_| self.forwarder.has_xds_stream())
            .context("the proxy has no xDS stream")?;
        let mut unproven = within(REPORT_TIMEOUT, self.report(&connection)).await?;

        self.unprovable.retain(|address| unproven.contains(address));
        let candidates = Vec::from_iter(&unproven - &self.unprovable);
        let proofs = candidates
            .iter()
            .map(|address| within(PROOF_TIMEOUT, self.prove(*address, &connection.address)));
        let proofs = join_all(proofs).await;

        let mut outcome = Ok(());
        for (address, proof) in candidates.into_iter().zip(proofs) {
            match proof {
                Ok(true) => {
                    tracing::info!(%address, "proved an address of this machine");
                    unproven.remove(&address);
                    self.has_proved = true;
                }
                Ok(false) => {
                    tracing::debug!(%address, "no node can see a connection from this address");
                    self.unprovable.insert(address);
                }
                Err(e) => outcome = Err(e.context(format!("from {address}"))),
            }
        }
        self.publish(&unproven);
        outcome
    }

    /// Returns the addresses that are unproven after this report.
    async fn report(&self, connection: &NodeConnection) -> anyhow::Result<BTreeSet<IpAddr>> {
        let request = check_in::request(&Request {
            addresses: Some(AddressReport {
                proxy: self.config.proxy.clone(),
                addresses: self.addresses.clone(),
            }),
            ..Default::default()
        })?;
        let response = connection.send(request, self.forwarder.token()).await?;
        let (head, body) = response.into_parts();
        let body = collect(body, MAX_RESPONSE).await?.to_bytes();

        // Kuma has no calls by address.
        if head.status == StatusCode::NOT_FOUND {
            return Ok(BTreeSet::new());
        }
        ensure!(
            head.status.is_success(),
            "the control plane returned {}: {}",
            head.status,
            String::from_utf8_lossy(&body).trim()
        );
        let response: Response = serde_json::from_slice(&body)?;
        let unproven = response.unproven_addresses.into_iter();
        Ok(unproven.take(MAX_REPORTED_ADDRESSES).collect())
    }

    /// Returns false if no connection from this address can prove it.
    async fn prove(&self, address: IpAddr, own_node: &NodeAddress) -> anyhow::Result<bool> {
        // A node on this machine sees even an address that no other machine can reach.
        let is_main = self.config.main_address == Some(address);
        let is_witness = |node: &NodeAddress| {
            node.socket.is_ipv4() == address.is_ipv4()
                && (is_main || !host::has_address(node.socket.ip()))
        };
        // The node's replies to a shared address reach one of its machines by chance.
        let provable = if is_main {
            host::addresses()
        } else {
            host::unshared_addresses()
        };
        if !provable.contains(&address) {
            return Ok(false);
        }

        let upstream = &self.forwarder.upstream;
        let nodes = if is_witness(own_node) {
            vec![own_node.clone()]
        } else {
            upstream.nodes.resolve(0).await?
        };
        let Some(node) = nodes.into_iter().find(is_witness) else {
            return Ok(false);
        };

        let connection = NodeConnection::dial(node, Some(address), &upstream.tls()?).await?;
        Ok(!self.report(&connection).await?.contains(&address))
    }

    /// Logs and saves whether the main address is unproven, if that has changed.
    fn publish(&mut self, unproven: &BTreeSet<IpAddr>) {
        let main = self.config.main_address;
        let main = Vec::from_iter(main.filter(|address| unproven.contains(address)));
        if self.published.as_ref() == Some(&main) {
            return;
        }

        for address in &main {
            tracing::warn!("{}", advice(*address));
        }
        let file = self.config.work_dir.join(UNPROVEN_FILE);
        if let Err(e) = write_secret(&file, serde_json::json!(main).to_string().as_bytes()) {
            tracing::debug!("cannot save whether the address is proven: {e:#}");
        }
        self.published = Some(main);
    }
}
