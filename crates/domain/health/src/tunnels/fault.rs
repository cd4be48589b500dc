//! Why the tunnels to a closed zone do not work or are not known to, and what to do about it.

use crate::UnknownReason;
use ikada_model::tunnel::{LinkState, MAX_CLOSED_INGRESSES, MAX_CLOSED_ZONES, MAX_OPEN_INGRESSES};
use ikada_topology::HostPort;
use std::fmt;

/// Of several causes, the first is the best explanation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TunnelCause {
    /// The global runs Kuma or 0.6.0, which drop the fields of tunnels.
    UnsupportedGlobal,
    /// The calling zone does.
    UnsupportedZone,
    ZoneDisabled,
    /// The calling zone has no ZoneIngress.
    NoIngress,
    /// No other zone has an ingress that advertises an address.
    NoOpenIngress,
    /// The global has revoked the token of the ingress or of its zone.
    Revoked,
    /// An ingress has reported this state of a link.
    Link(LinkState),
    /// An ingress has reported a fault of its own.
    Problem,
    /// The ingress has no tunnel, and no connection to its control plane.
    IngressOffline,
    TooManyOpenIngresses,
    TooManyClosedIngresses,
    TooManyClosedZones,
    /// The ingress has not been sent the key of the other.
    KeyNotSynced,
    /// The open ingress has no tunnel. Only the closed one knows why, and its report is not here.
    NotArrived,
    /// The ingress has a tunnel, and clients have not been told its port.
    NoPort,
    /// The `networking.address` of the ingress is empty or a wildcard.
    WildcardAddress,
    /// The ingress is a `kuma-dp`, or an `ikada-dp` of 0.6.0.
    UnsupportedIngress,
    NoKey,
    /// The ingress is not closed, and advertises no address.
    NoAddress,
    /// One end reports a tunnel, and the other none.
    ReportsDiffer,
    /// Neither end has a current report.
    NoReport,
    /// Both ends are in other zones, as between a relay and another closed zone.
    FarHalf,
}

impl TunnelCause {
    /// Whether it leaves open if the tunnels work.
    pub fn is_unknown(self) -> bool {
        matches!(self, Self::ReportsDiffer | Self::NoReport | Self::FarHalf)
    }

    /// Whether a zone lacks a part or a version that tunnels need, so that none is attempted.
    pub fn is_missing(self) -> bool {
        matches!(
            self,
            Self::UnsupportedGlobal
                | Self::UnsupportedZone
                | Self::ZoneDisabled
                | Self::NoIngress
                | Self::NoOpenIngress
                | Self::UnsupportedIngress
                | Self::NoKey
                | Self::NoAddress
        )
    }
}

/// A zone, or one of its ingresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TunnelPlace<'a> {
    pub zone: &'a str,
    /// The name of the ingress in its zone.
    pub ingress: Option<&'a str>,
}

impl<'a> TunnelPlace<'a> {
    pub(super) fn of_zone(zone: &'a str) -> Self {
        TunnelPlace {
            zone,
            ingress: None,
        }
    }
}

impl fmt::Display for TunnelPlace<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = self.ingress {
            write!(f, "the ingress {name} of ")?;
        }
        write!(f, "zone {:?}", self.zone)
    }
}

/// A cause with its place. It is cheap to copy, and becomes text only when it is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TunnelFault<'a> {
    pub cause: TunnelCause,
    /// What has the fault. For a link, that is its closed end.
    pub place: TunnelPlace<'a>,
    /// The other end, if the fault concerns only one.
    pub peer: TunnelPlace<'a>,
    /// The host and port that the peer advertises.
    pub(super) peer_address: Option<(&'a str, u32)>,
    /// The ingress's own words.
    pub(super) detail: &'a str,
    /// Why this node has no current report of the place.
    pub(super) unknown_reason: Option<UnknownReason>,
}

impl<'a> TunnelFault<'a> {
    pub(super) fn at(cause: TunnelCause, place: TunnelPlace<'a>) -> Self {
        TunnelFault {
            cause,
            place,
            peer: TunnelPlace::default(),
            peer_address: None,
            detail: "",
            unknown_reason: None,
        }
    }

    pub(super) fn of_zone(cause: TunnelCause, zone: &'a str) -> Self {
        TunnelFault::at(cause, TunnelPlace::of_zone(zone))
    }

    /// Whether a zone other than the closed one is not set up for tunnels. That matters only if it
    /// calls the closed zone.
    pub fn is_about_caller(&self, closed_zone: &str) -> bool {
        self.cause.is_missing() && !["", closed_zone].contains(&self.place.zone)
    }

    /// What is wrong, as a clause.
    pub fn message(&self) -> String {
        let place = self.place;
        let peer = match self.peer_address {
            Some((host, port)) => format!("{} at {}", self.peer, HostPort::new(host, port)),
            None => self.peer.to_string(),
        };

        let message = match self.cause {
            TunnelCause::UnsupportedGlobal => {
                "the global runs Kuma or Ikada 0.6.0, which cannot pass on the keys of tunnels"
                    .to_owned()
            }
            TunnelCause::UnsupportedZone => {
                format!("{place} runs Kuma or Ikada 0.6.0, which cannot use tunnels")
            }
            TunnelCause::ZoneDisabled => format!("{place} is disabled, so it has no tunnels"),
            TunnelCause::NoIngress => {
                format!(
                    "{place} has no ZoneIngress, through which its clients would enter a tunnel"
                )
            }
            TunnelCause::NoOpenIngress => {
                "no zone has an open ingress that a closed one could dial".to_owned()
            }
            TunnelCause::Revoked => {
                format!("the token of {place}, or that of its zone, is revoked")
            }
            TunnelCause::WildcardAddress => {
                format!("{place} has no address at which the clients of its zone can dial it")
            }
            TunnelCause::Link(state) => {
                format!(
                    "{place} has no usable tunnel to {peer}: {}",
                    link_words(state).0
                )
            }
            TunnelCause::Problem => format!("{place} reports a fault of its tunnels"),
            TunnelCause::IngressOffline => {
                format!("{place} has no tunnel, and is not connected to its control plane")
            }
            TunnelCause::TooManyOpenIngresses => {
                format!("{place} dials only {MAX_OPEN_INGRESSES} open ingresses, and not {peer}")
            }
            TunnelCause::TooManyClosedIngresses => format!(
                "{place} accepts only {MAX_CLOSED_INGRESSES} ingresses of a zone, and not {peer}"
            ),
            TunnelCause::TooManyClosedZones => {
                format!("{place} serves only {MAX_CLOSED_ZONES} closed zones, and not {peer}")
            }
            TunnelCause::KeyNotSynced => format!("{place} has not yet got the key of {peer}"),
            TunnelCause::NotArrived => {
                format!(
                    "no tunnel from {place} arrives at {peer}, and only the closed side knows why"
                )
            }
            TunnelCause::NoPort => format!("{place} has not yet published a port for {peer}"),
            TunnelCause::UnsupportedIngress => {
                format!("{place} runs kuma-dp or ikada-dp 0.6.0, which have no tunnels")
            }
            TunnelCause::NoKey => format!("{place} has not yet published a key for tunnels"),
            TunnelCause::NoAddress => format!("{place} is not closed, and advertises no address"),
            TunnelCause::ReportsDiffer => {
                format!("{place} and {peer} disagree on whether they have a tunnel")
            }
            TunnelCause::NoReport => format!("{place} has no current report of its tunnels"),
            TunnelCause::FarHalf => {
                format!("this zone does not see the tunnels between {place} and {peer}")
            }
        };

        match (self.unknown_reason, self.detail) {
            (Some(reason), _) => format!("{message} ({reason})"),
            (None, "") => message,
            (None, detail) => format!("{message} ({detail:?})"),
        }
    }

    /// What to do, as sentences.
    pub fn fix(&self) -> String {
        let zone = self.place.zone;
        match self.cause {
            TunnelCause::UnsupportedGlobal => "Run this release of Ikada on the global.".to_owned(),
            TunnelCause::UnsupportedZone => format!(
                "Run this release of Ikada in zone {zone:?}, or give the called zone an open \
                 ingress."
            ),
            TunnelCause::ZoneDisabled => "Enable the Zone on the global.".to_owned(),
            TunnelCause::NoIngress => format!(
                "Run `ikadactl enroll --ingress` in zone {zone:?}, with --closed if it accepts no \
                 connections."
            ),
            TunnelCause::NoOpenIngress => {
                "Run `ikadactl enroll --ingress` in a zone that accepts connections.".to_owned()
            }
            TunnelCause::Link(state) => link_words(state).1.to_owned(),
            TunnelCause::Revoked => {
                "Give the ingress or its zone a new token, or delete the ingress.".to_owned()
            }
            TunnelCause::WildcardAddress => {
                "Set networking.address of the ZoneIngress to an address of its machine.".to_owned()
            }
            TunnelCause::Problem => "Read the log of that ingress.".to_owned(),
            TunnelCause::IngressOffline => {
                "Start that ingress, or delete it if it is retired. If it runs, read its log."
                    .to_owned()
            }
            TunnelCause::TooManyOpenIngresses
            | TunnelCause::TooManyClosedIngresses
            | TunnelCause::TooManyClosedZones => {
                "Delete the ZoneIngresses that are retired, or run fewer.".to_owned()
            }
            TunnelCause::KeyNotSynced | TunnelCause::ReportsDiffer => {
                "If this lasts, check with `ikadactl inspect zones` that both zones are in sync."
                    .to_owned()
            }
            TunnelCause::NotArrived => {
                format!("Run `ikadactl check` in zone {zone:?}, which names the cause.")
            }
            TunnelCause::NoPort => "If this lasts, read the log of that ingress.".to_owned(),
            TunnelCause::UnsupportedIngress => {
                "Run that ingress with this release of ikada-dp.".to_owned()
            }
            TunnelCause::NoKey => format!(
                "If this lasts, check that the ingress and zone {zone:?} run this release of \
                 Ikada, and read the ingress's log."
            ),
            TunnelCause::NoAddress => {
                "Set advertisedAddress and advertisedPort of the ZoneIngress, or networking.closed."
                    .to_owned()
            }
            TunnelCause::NoReport => format!(
                "Check in zone {zone:?} that the ingress is online. Its tunnels may still work."
            ),
            TunnelCause::FarHalf => {
                "Ask the global control plane, which sees all zones.".to_owned()
            }
        }
    }
}

/// The clause that describes the state of a link, and its fix.
fn link_words(state: LinkState) -> (&'static str, &'static str) {
    match state {
        LinkState::Up | LinkState::Absent => (
            "its first attempt has not ended",
            "If this lasts, read the log of the closed ingress.",
        ),
        LinkState::Unresolved => (
            "that name does not resolve",
            "Correct the open ingress's advertisedAddress, or the closed site's DNS. If the site \
             needs an HTTP proxy, set HTTPS_PROXY for the closed ingress.",
        ),
        LinkState::Refused => (
            "that address refuses connections",
            "Check that the open ingress runs, and that its advertised address and port lead to \
             it.",
        ),
        LinkState::Silent => (
            "that address does not answer",
            "Let the closed ingress connect to that address in the firewalls of both sites. If its \
             site needs an HTTP proxy, set HTTPS_PROXY for it.",
        ),
        LinkState::ProxyFailed => (
            "the HTTP proxy fails or denies the connection",
            "Correct HTTPS_PROXY of the closed ingress, or allow CONNECT to that address in the \
             proxy. Many proxies allow only port 443.",
        ),
        LinkState::WrongPeer => (
            "something else answers at that address",
            "Check the advertised address and port. Exempt them from TLS inspection, and let any \
             load balancer pass TCP on unchanged.",
        ),
        LinkState::Rejected => (
            "its key is rejected",
            "If this lasts, check with `ikadactl inspect zones` that both zones are enabled and in \
             sync.",
        ),
        LinkState::Full => (
            "the zone has all the connections that it may have",
            "Add an ingress to the open zone, or find the clients that hold so many connections.",
        ),
        LinkState::NotServing => (
            "it stops, or its Envoy takes no connections",
            "If this lasts, read the log of the closed ingress.",
        ),
        LinkState::Unknown => (
            "the reported state is one of a later release",
            "Read the log of the closed ingress, and upgrade this control plane.",
        ),
    }
}
