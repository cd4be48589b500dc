//! The health of one proxy.

use crate::zone::ZoneHealth;
use ikada_api_types::{
    cause::Cause,
    health::{HealthState, HealthStatus},
};
use ikada_model::{
    Dataplane, ProxyId, Resource,
    dataplane::State,
    dataplane_insight::subscriptions,
    labels::{FAILING, NOT_READY},
};
use ikada_world::World;
use serde_json::Value;
use std::{collections::BTreeSet, fmt};

/// Synced insights, and those that earlier releases have stored, report a duplicate name only with
/// a `lastError` that begins with this.
const DUPLICATE_NAME: &str = "two proxies are called";

/// What a node can know about proxies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Visibility {
    /// The node's zone, or `None` on a global.
    pub zone: Option<String>,
    /// The node is in contact with a leader that has a quorum, so its state is current.
    pub is_current: bool,
    /// The control plane writes the insights of proxies.
    pub has_insights: bool,
    /// The ids of the zone's running processes. A stream of any other has ended, although its
    /// insight shows it as open for minutes.
    pub instances: Option<BTreeSet<String>>,
}

/// Why a node cannot know the health of a zone's proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnknownReason {
    NoQuorum,
    NoInsights,
    ZoneOffline,
}

impl fmt::Display for UnknownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            UnknownReason::NoQuorum => "this node has no quorum, so its state may be old",
            UnknownReason::NoInsights => "the control plane writes no insights",
            UnknownReason::ZoneOffline => "the zone is not connected to the global",
        })
    }
}

/// The health of a proxy. If it has several faults, this is the one that harms its clients most.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProxyHealth {
    Healthy,
    Unknown(UnknownReason),
    NeverConnected,
    Disconnected,
    /// The process that it was connected to has ended or is cut off, and it has not connected to
    /// another.
    NodeLost,
    /// It has moved to another address, and still registers this one.
    StaleAddress(String),
    /// Another machine uses its name. The text describes both.
    DuplicateName(String),
    /// It has sent a NACK or no answer, or its configuration cannot be generated.
    Rejects {
        error: String,
        /// The last revision whose configuration it has ACKed, if it has done so on this stream.
        acked_revision: Option<u64>,
    },
    /// Some or all of its inbounds and zone listeners are not ready.
    NotReady {
        ready: usize,
        total: usize,
        /// The watch has taken it out for a hang, for errors or for a lasting stop.
        is_failing: bool,
    },
}

impl ProxyHealth {
    pub fn state(&self) -> HealthState {
        match self {
            ProxyHealth::Healthy => HealthState::Healthy,
            ProxyHealth::Unknown(_) => HealthState::Unknown,
            ProxyHealth::NeverConnected | ProxyHealth::Disconnected | ProxyHealth::NodeLost => {
                HealthState::Offline
            }
            ProxyHealth::NotReady { ready: 1.., .. } => HealthState::Degraded,
            _ => HealthState::Failing,
        }
    }

    /// Whether the proxy is known to have a connection to its control plane.
    pub fn is_connected(&self) -> bool {
        !matches!(self.state(), HealthState::Unknown | HealthState::Offline)
    }

    /// The kind of finding that reports it.
    pub fn cause(&self) -> Option<Cause> {
        Some(match self {
            ProxyHealth::Healthy => return None,
            ProxyHealth::Unknown(_) => Cause::ProxiesUnknown,
            ProxyHealth::NeverConnected | ProxyHealth::Disconnected | ProxyHealth::NodeLost => {
                Cause::ProxyOffline
            }
            ProxyHealth::StaleAddress(_) => Cause::ProxyAddressStale,
            ProxyHealth::DuplicateName(_) => Cause::ProxyDuplicateName,
            ProxyHealth::Rejects { .. } => Cause::ProxyRejects,
            ProxyHealth::NotReady { .. } => Cause::ProxyNotReady,
        })
    }

    pub fn status(&self) -> HealthStatus {
        self.state().because(match self {
            ProxyHealth::Healthy => String::new(),
            ProxyHealth::Unknown(why) => why.to_string(),
            ProxyHealth::NeverConnected => "it has never connected".to_owned(),
            ProxyHealth::Disconnected => "it is not connected".to_owned(),
            ProxyHealth::NodeLost => {
                "its node has stopped or is cut off, and it has not connected to another".to_owned()
            }
            ProxyHealth::StaleAddress(address) => format!(
                "it now connects from another address, but its clients are still sent to {address}"
            ),
            ProxyHealth::DuplicateName(text) => text.clone(),
            ProxyHealth::Rejects { error, .. } => {
                format!("it lacks its current configuration: {error}")
            }
            ProxyHealth::NotReady {
                is_failing: true, ..
            } => {
                "its application is down, hangs or fails its calls, or its sidecar hangs".to_owned()
            }
            ProxyHealth::NotReady { ready, total, .. } => {
                format!("{ready} of its {total} ports are ready")
            }
        })
    }
}

pub(crate) fn insight_of<'w>(world: &'w World, proxy: &Resource) -> Option<&'w Resource> {
    world
        .get(&ProxyId::of(&proxy.key)?.insight())
        .map(|insight| &**insight)
}

/// The insight, if it may have the field. The search of the text spares parsing the insights of
/// healthy proxies.
fn parsed_for(insight: &Resource, quoted_field: &str) -> Option<Value> {
    insight
        .spec
        .text()
        .contains(quoted_field)
        .then(|| insight.spec.parsed())
}

fn stale_address(insight: &Resource) -> Option<ProxyHealth> {
    Some(ProxyHealth::StaleAddress(
        parsed_for(insight, "\"staleAddress\"")?["staleAddress"]
            .as_str()?
            .to_owned(),
    ))
}

/// The error that the proxy's node has recorded. A proxy can have one beside a stale address.
pub(crate) fn recorded_error(insight: &Resource) -> Option<ProxyHealth> {
    let insight = parsed_for(insight, "\"lastError\"")?;
    let error = insight["lastError"].as_str()?.to_owned();
    Some(if error.starts_with(DUPLICATE_NAME) {
        ProxyHealth::DuplicateName(error)
    } else {
        ProxyHealth::Rejects {
            error,
            acked_revision: insight["ackedRevision"].as_u64(),
        }
    })
}

fn readiness(proxy: &Resource) -> Option<ProxyHealth> {
    let networking = &proxy
        .view::<Dataplane>()
        .filter(|dataplane| !dataplane.is_gateway())?
        .networking;
    let inbounds = networking
        .inbound
        .iter()
        .filter(|inbound| inbound.state != State::Ignored)
        .map(|inbound| inbound.is_healthy());
    let ports = inbounds.chain(
        networking
            .listeners
            .iter()
            .map(|listener| listener.state == State::Ready),
    );
    let (ready, total) = ports.fold((0, 0), |(ready, total), is_ready| {
        (ready + usize::from(is_ready), total + 1)
    });
    (ready < total).then_some(ProxyHealth::NotReady {
        ready,
        total,
        is_failing: proxy.label(NOT_READY) == Some(FAILING),
    })
}

impl Visibility {
    /// The zone of a proxy or of a MeshService.
    pub fn zone_of<'a>(&'a self, resource: &'a Resource) -> &'a str {
        ikada_topology::zone_of(resource, self.zone.as_deref())
    }

    /// Whether this control plane has the proxies of a zone.
    pub fn covers(&self, zone: &str) -> bool {
        self.zone.as_deref().is_none_or(|own| own == zone)
    }

    /// Why the health of a zone's proxies is unknown, if it is.
    pub fn unknown_reason(&self, world: &World, zone: &str) -> Option<UnknownReason> {
        match self.zone {
            _ if !self.is_current => Some(UnknownReason::NoQuorum),
            Some(_) => (!self.has_insights).then_some(UnknownReason::NoInsights),
            None => {
                (!ZoneHealth::of(world, zone).is_connected).then_some(UnknownReason::ZoneOffline)
            }
        }
    }

    /// Why a zone may have other resources in a mesh than this global, although it is connected.
    /// The health of its proxies is still known.
    pub fn out_of_sync(&self, world: &World, zone: &str, mesh: &str) -> Option<&'static str> {
        self.zone
            .is_none()
            .then(|| ZoneHealth::of(world, zone))?
            .difference(Some(mesh))
    }

    /// The health of a Dataplane, ZoneIngress or ZoneEgress.
    pub fn proxy(&self, world: &World, proxy: &Resource) -> ProxyHealth {
        self.unknown_reason(world, self.zone_of(proxy))
            .map_or_else(|| self.last_report(world, proxy), ProxyHealth::Unknown)
    }

    /// The health of a proxy as it was last recorded, even if that may be old.
    pub fn last_report(&self, world: &World, proxy: &Resource) -> ProxyHealth {
        let insight = insight_of(world, proxy).filter(|insight| !subscriptions(insight).is_empty());
        let Some(insight) = insight else {
            return ProxyHealth::NeverConnected;
        };
        let mut open = subscriptions(insight)
            .iter()
            .filter(|stream| stream.connect_time.is_some() && stream.disconnect_time.is_none())
            .peekable();
        if open.peek().is_none() {
            return ProxyHealth::Disconnected;
        }
        if !open.any(|stream| {
            self.instances
                .as_ref()
                .is_none_or(|running| running.contains(&*stream.control_plane_instance_id))
        }) {
            return ProxyHealth::NodeLost;
        }
        stale_address(insight)
            .or_else(|| recorded_error(insight))
            .or_else(|| readiness(proxy))
            .unwrap_or(ProxyHealth::Healthy)
    }
}
