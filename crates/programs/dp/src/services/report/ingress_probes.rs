//! Probes the ingresses of other zones when the control plane asks.
//!
//! A probe is a TLS ClientHello for a name that leads to no service. The ingress must read all of
//! it before it can answer or close, so a hung ingress and lost packets both show as silence.

use futures::future::join_all;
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
/// Large packets count as lost only by so many probes of each size.
const COMPARED_PROBES: usize = 8;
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
                tracing::debug!(%address, ?outcome, "probed an ingress");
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
        let _ = timeout(REPORT_DELAY, join_all(started)).await;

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

/// Large packets are lost only if no large probe fares like the small one, and all small ones after
/// them do. A link that loses packets of any size would otherwise look the same. So would an
/// ingress that stops meanwhile, and a load balancer with ingresses of two releases.
async fn probe_large_packets(address: SocketAddr, small: ProbeOutcome) -> ProbeOutcome {
    let attempts = |probe, count| join_all((0..count).map(move |_| attempt(address, probe)));

    for count in [1, COMPARED_PROBES] {
        let mut large = attempts(IngressProbe::LARGE, count).await.into_iter();
        if let Some(passed) = large.find(|it| *it == small || *it == ProbeOutcome::Answered) {
            return passed;
        }
    }

    let later = attempts(IngressProbe::SMALL, COMPARED_PROBES).await;
    if later.iter().all(|it| *it == small) {
        ProbeOutcome::LosesLargePackets
    } else {
        ProbeOutcome::Closed
    }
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
    use tokio::net::TcpListener;

    /// Probes an ingress that closes each connection for which `is_lost` is true. That gets the
    /// number of the connection, and whether it is a large probe.
    async fn probe_with_losses(is_lost: fn(usize, bool) -> bool) -> ProbeOutcome {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let ingress = async {
            for number in 0..usize::MAX {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut header = [0; 5];
                stream.read_exact(&mut header).await.unwrap();
                let mut hello = vec![0; u16::from_be_bytes([header[3], header[4]]).into()];
                stream.read_exact(&mut hello).await.unwrap();

                let is_large = hello.len() > 1500;
                let probe = [IngressProbe::SMALL, IngressProbe::LARGE][usize::from(is_large)];
                if !is_lost(number, is_large) {
                    let answer = IngressProbe::FILLER.repeat(probe.bytes);
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
            }
        };

        tokio::select! {
            outcome = probe(address) => outcome,
            () = ingress => unreachable!(),
        }
    }

    #[tokio::test]
    async fn losses_of_both_sizes_are_not_taken_for_a_low_mtu() {
        let only_large = probe_with_losses(|_, is_large| is_large).await;
        let most_large = probe_with_losses(|number, is_large| is_large && number != 7).await;
        let both = probe_with_losses(|number, is_large| is_large || number == 16).await;

        assert_eq!(only_large, ProbeOutcome::LosesLargePackets);
        assert_eq!(most_large, ProbeOutcome::Answered);
        assert_eq!(both, ProbeOutcome::Closed);
    }

    #[test]
    fn only_the_large_probe_fills_a_packet() {
        assert!(client_hello(IngressProbe::SMALL).unwrap().len() < 500);
        assert!(client_hello(IngressProbe::LARGE).unwrap().len() > 3000);
    }
}
