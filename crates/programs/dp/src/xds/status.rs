//! What the other folders show of the relay.

use super::{LoadServices, RelayDriver};
use ikada_relay::{CertificateStatus, ListenerStart, RelayEvent, SidecarRelay};
use serde::Serialize;
use std::sync::atomic::Ordering::Relaxed;

/// What `/services` and the metrics show.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RelayStatus {
    pub mode: LoadServices,
    /// Whether the relay has a stream to the control plane. It is `None` if Envoy has its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connected: Option<bool>,
    /// Whether Envoy was started from an earlier configuration that no node has confirmed.
    pub stale: bool,
    /// The proxy's own certificate, if it has one from the control plane.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateStatus>,
    /// Whether this program generates services from a catalogue.
    pub catalogue: bool,
    /// The listeners that can wait for their first use.
    pub known: usize,
    pub loaded: usize,
    pub loads_by_dns: u64,
    pub loads_by_connection: u64,
    pub held: u64,
}

impl RelayDriver {
    /// Envoy's own `control_plane.connected_state` is about its stream to the relay. This is `None`
    /// if it has none.
    pub fn is_connected(&self) -> Option<bool> {
        self.read(|relay| relay.own().is_connected())
    }

    /// Whether Envoy was started from an earlier configuration that no node has confirmed.
    pub fn is_stale(&self) -> bool {
        self.is(|relay| relay.own().state().is_stale())
    }

    /// Whether the proxy has asked for services on first use.
    pub fn is_on_first_use(&self) -> bool {
        self.is(|relay| relay.own().is_on_first_use())
    }

    /// How far the own Envoy is with its first listeners.
    pub fn listener_start(&self) -> Option<ListenerStart> {
        self.read(|relay| relay.own().stage().start())
    }

    /// Compares the proxy's certificate with the clock. Returns `None` if it has none, or if Envoy
    /// has no delta xDS.
    pub fn check_certificate(&self) -> Option<CertificateStatus> {
        self.handle(RelayEvent::CertificateCheckDue);
        self.read(SidecarRelay::certificate)?
    }

    pub fn status(&self) -> RelayStatus {
        self.read(|relay| self.status_of(relay)).unwrap_or_default()
    }

    fn status_of(&self, relay: &SidecarRelay) -> RelayStatus {
        let own = relay.own();
        let (known, loaded) = own.state().counts();
        RelayStatus {
            mode: if own.is_on_first_use() && !own.is_first_use_unknown() {
                LoadServices::OnFirstUse
            } else {
                LoadServices::All
            },
            connected: Some(own.is_connected()),
            stale: own.state().is_stale(),
            certificate: relay.certificate(),
            catalogue: own.state().has_catalogue(),
            known,
            loaded,
            loads_by_dns: self.first_uses.loads_by_dns.load(Relaxed),
            loads_by_connection: self.first_uses.loads_by_connection.load(Relaxed),
            held: self.first_uses.held.load(Relaxed),
        }
    }
}
