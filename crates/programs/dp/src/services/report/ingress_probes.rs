//! Probes the ingresses of other zones when the control plane asks.
//!
//! A probe is a TLS ClientHello for a name that leads to no service. The ingress must read all of
//! it before it can answer or close, so a hung ingress and lost packets both show as silence.

use ikada_envoy::IngressProbe;
use ikada_traffic::report::{MAX_ENTRIES, ProbeOutcome};
use parking_lot::Mutex;
use rustls::{ClientConfig, ClientConnection, RootCertStore, crypto::aws_lc_rs};
use std::{collections::BTreeMap, io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

const LOG_TARGET: &str = "ikada_dp::report::ingress_probes";

/// An address is probed at most this often.
const MIN_INTERVAL: Duration = Duration::from_secs(3);
/// An outcome counts for this long, unless the next probe has ended.
const OUTCOME_LIFE: Duration = Duration::from_secs(10);
/// A success no longer counts when the next probe has taken this long.
const USUAL_DURATION: Duration = Duration::from_millis(1500);
/// A report waits this long for the probes that it has started.
const REPORT_DELAY: Duration = Duration::from_millis(150);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Attempts are repeated until one succeeds, within these limits.
const MAX_ATTEMPTS: usize = 5;
const RETRY_TIME: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The length of each ALPN protocol with which a large probe is padded.
const PADDING_BYTES: usize = 250;

struct ProbeState {
    outcome: ProbeOutcome,
    /// When the running probe began, or else when the last one ended.
    changed_at: Instant,
    is_running: bool,
}

impl ProbeState {
    fn current(&self) -> ProbeOutcome {
        let is_late = self.is_running && self.changed_at.elapsed() > USUAL_DURATION;
        if is_late && is_success(self.outcome) {
            ProbeOutcome::Pending
        } else {
            self.outcome
        }
    }
}

#[derive(Default)]
pub struct IngressProbes(Mutex<BTreeMap<SocketAddr, ProbeState>>);

impl IngressProbes {
    /// Starts the probes that are due, and returns what is known.
    pub async fn outcomes(
        self: &Arc<Self>,
        mut addresses: Vec<SocketAddr>,
    ) -> BTreeMap<SocketAddr, ProbeOutcome> {
        addresses.truncate(MAX_ENTRIES);

        let mut started = Vec::new();
        for address in addresses
            .iter()
            .copied()
            .filter(|it| self.begin_if_due(*it))
        {
            let probes = self.clone();
            started.push(tokio::spawn(async move {
                let outcome = probe(address).await;
                tracing::debug!(target: LOG_TARGET, %address, ?outcome, "probed an ingress");
                probes.0.lock().insert(
                    address,
                    ProbeState {
                        outcome,
                        changed_at: Instant::now(),
                        is_running: false,
                    },
                );
            }));
        }
        let _ = timeout(REPORT_DELAY, futures::future::join_all(started)).await;

        let states = self.0.lock();
        addresses
            .into_iter()
            .filter_map(|address| Some((address, states.get(&address)?.current())))
            .collect()
    }

    fn begin_if_due(&self, address: SocketAddr) -> bool {
        let mut states = self.0.lock();
        states.retain(|_, state| state.is_running || state.changed_at.elapsed() < OUTCOME_LIFE);

        let outcome = match states.get(&address) {
            Some(state) if state.is_running || state.changed_at.elapsed() < MIN_INTERVAL => {
                return false;
            }
            None if states.len() >= 4 * MAX_ENTRIES => return false,
            Some(state) => state.outcome,
            None => ProbeOutcome::Pending,
        };
        states.insert(
            address,
            ProbeState {
                outcome,
                changed_at: Instant::now(),
                is_running: true,
            },
        );
        true
    }
}

fn is_success(outcome: ProbeOutcome) -> bool {
    matches!(outcome, ProbeOutcome::Answered | ProbeOutcome::Closed)
}

async fn probe(address: SocketAddr) -> ProbeOutcome {
    let started = Instant::now();
    let mut outcome = ProbeOutcome::Silent;

    for _ in 0..MAX_ATTEMPTS {
        outcome = attempt(address, IngressProbe::SMALL).await;
        if is_success(outcome) {
            return probe_large_packets(address, outcome).await;
        }
        if started.elapsed() > RETRY_TIME {
            break;
        }
        sleep(RETRY_PAUSE).await;
    }
    outcome
}

/// Large packets are lost only if no large probe fares like the small one, and two small ones after
/// each do. An ingress that stops meanwhile would otherwise look the same, and so would a load
/// balancer that alternates between ingresses of two releases.
async fn probe_large_packets(address: SocketAddr, small: ProbeOutcome) -> ProbeOutcome {
    let started = Instant::now();

    for _ in 0..MAX_ATTEMPTS {
        let large = attempt(address, IngressProbe::LARGE).await;
        if large == small || large == ProbeOutcome::Answered {
            return large;
        }

        for _ in 0..2 {
            if attempt(address, IngressProbe::SMALL).await != small {
                return ProbeOutcome::Closed;
            }
        }
        if started.elapsed() > RETRY_TIME {
            break;
        }
    }
    ProbeOutcome::LosesLargePackets
}

async fn attempt(address: SocketAddr, probe: IngressProbe) -> ProbeOutcome {
    let Some(hello) = client_hello(probe) else {
        return ProbeOutcome::Pending;
    };

    let exchange = async {
        let mut stream = match TcpStream::connect(address).await {
            Ok(stream) => stream,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                return ProbeOutcome::Refused;
            }
            Err(_) => return ProbeOutcome::Silent,
        };

        let mut answer = vec![0; probe.bytes];
        let is_complete =
            stream.write_all(&hello).await.is_ok() && stream.read_exact(&mut answer).await.is_ok();
        if is_complete && answer == IngressProbe::FILLER.repeat(probe.bytes).as_bytes() {
            ProbeOutcome::Answered
        } else {
            ProbeOutcome::Closed
        }
    };
    timeout(ATTEMPT_TIMEOUT, exchange)
        .await
        .unwrap_or(ProbeOutcome::Silent)
}

fn client_hello(probe: IngressProbe) -> Option<Vec<u8>> {
    let mut provider = aws_lc_rs::default_provider();
    // A post-quantum key would fill a packet by itself.
    provider.kx_groups = vec![aws_lc_rs::kx_group::SECP256R1];

    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .ok()?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    config.alpn_protocols = vec![vec![b'x'; PADDING_BYTES]; probe.bytes / PADDING_BYTES];

    let mut hello = Vec::new();
    let mut connection =
        ClientConnection::new(Arc::new(config), probe.server_name.try_into().ok()?).ok()?;
    connection.write_tls(&mut hello).ok()?;
    Some(hello)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_large_probe_fills_a_packet() {
        assert!(client_hello(IngressProbe::SMALL).unwrap().len() < 500);
        assert!(client_hello(IngressProbe::LARGE).unwrap().len() > 3000);
    }
}
