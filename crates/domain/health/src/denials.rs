//! Which proxies cannot keep the promise of a denial: that no new call of the denied client reaches
//! the application, and that its open connections end.

use ikada_model::{
    Dataplane, Kind, Resource,
    kinds::mesh_traffic_permission::{DECIDES_BEFORE_CONNECTING, DENIAL_FEATURE},
};
use ikada_world::World;
use std::fmt;

/// The feature of an `ikada-dp` that runs with `--envoy-library=false`.
pub const LIBRARY_OFF_FEATURE: &str = "feature-without-envoy-library";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenialLimit {
    NotConnected,
    /// It runs `kuma-dp`, or an `ikada-dp` without delta xDS or its library in Envoy.
    UnsupportedProgram,
    /// Its operator has turned the library in Envoy off.
    LibraryOff,
    /// It has a TCP inbound, and an Envoy that decides only at the client's first byte.
    OlderEnvoy,
}

impl DenialLimit {
    /// What a sidecar's program and its Envoy lack. It is `None` for one that has never connected.
    pub fn of_programs(world: &World, proxy: &Resource) -> Option<DenialLimit> {
        let inbounds = Vec::from_iter(proxy.view::<Dataplane>()?.networking.ports());
        let insight = world.find(Kind::DataplaneInsight, proxy.mesh(), proxy.name())?;
        let insight = (!inbounds.is_empty()).then_some(insight.spec.parsed())?;
        let stream = insight["subscriptions"].as_array()?.last()?;

        let mut features = insight["metadata"]["features"]
            .as_array()
            .into_iter()
            .flatten();
        if features
            .clone()
            .any(|feature| feature == LIBRARY_OFF_FEATURE)
        {
            return Some(DenialLimit::LibraryOff);
        }
        if !features.any(|feature| feature == DENIAL_FEATURE) {
            return Some(DenialLimit::UnsupportedProgram);
        }

        let version = stream["version"]["envoy"]["version"].as_str()?;
        let minor: u32 = version.split('.').nth(1)?.parse().ok()?;
        let mut protocols = inbounds.iter().map(|inbound| inbound.protocol());
        let has_tcp = protocols.any(|it| !matches!(it, Some("http" | "http2" | "grpc")));
        (has_tcp && minor < DECIDES_BEFORE_CONNECTING).then_some(DenialLimit::OlderEnvoy)
    }
}

impl fmt::Display for DenialLimit {
    /// Completes a sentence that begins with "these proxies".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DenialLimit::NotConnected => f.write_str(
                "are not connected, so one that still runs keeps its earlier policies until it is",
            ),
            DenialLimit::UnsupportedProgram => f.write_str(
                "run kuma-dp, or an ikada-dp that lacks delta xDS or its library in Envoy. There a \
                 denial drains all connections of an inbound, and a denied TCP client may reach \
                 the application until it sends a byte",
            ),
            DenialLimit::LibraryOff => f.write_str(
                "run with --envoy-library=false, so they load all services, which takes more \
                 memory in a large mesh. There a denial drains all connections of an inbound, and \
                 a denied TCP client may reach the application until it sends a byte",
            ),
            DenialLimit::OlderEnvoy => write!(
                f,
                "run an Envoy before 1.{DECIDES_BEFORE_CONNECTING}, so a denied TCP client with a \
                 certificate still reaches the application until it sends a byte, or for 10 s"
            ),
        }
    }
}
