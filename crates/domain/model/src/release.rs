//! The releases of Kuma that Ikada works with, and what each understands as a proxy, a zone, a
//! global or a `kumactl`. No other code compares the versions of Kuma.
//!
//! The forms of resources that a release lacks are rows of `ikada_zone_state::sync::forms`, beside
//! their translations.

use crate::kind::Kind;
use std::fmt;

/// The feature of a control plane that reads a policy without a `targetRef`.
pub const OPTIONAL_TARGET: &str = "optional-top-level-target-ref";

/// What a peer sends that has no version: nothing, or the placeholder of Kuma's tests.
const NO_VERSION: [&str; 2] = ["", "0.0.1"];

/// A minor release of Kuma. The default is the one that Ikada's own programs report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// Kuma 2.13.
    V2_13,
    /// Kuma 2.14.
    #[default]
    V2_14,
    /// Kuma 3.0, as of a development commit. Only its `kuma-dp` and its `kumactl` are served.
    V3_0,
}

/// What a release understands.
#[derive(Debug)]
pub struct Traits {
    /// The major and the minor version.
    number: [u32; 2],
    /// The features that its proxies or control planes always have, and no longer list.
    implied_features: &'static [&'static str],
    /// The features that no later release lists or has.
    last_features: &'static [&'static str],
    /// The kinds of Kuma 2.14 that it lacks.
    pub missing_kinds: &'static [Kind],
    /// Its `kuma-dp` can reach Envoy's admin API on a Unix socket.
    pub has_admin_socket: bool,
    /// It knows a proxy by its workload and its labels, and every mesh has Exclusive services.
    pub has_workloads_only: bool,
}

const KUMA_2_13: Traits = Traits {
    number: [2, 13],
    last_features: &["feature-readiness-unix-socket"],
    implied_features: &[],
    missing_kinds: &[Kind::MeshZoneAddress, Kind::MeshOpenTelemetryBackend],
    has_admin_socket: false,
    has_workloads_only: false,
};

const KUMA_2_14: Traits = Traits {
    number: [2, 14],
    last_features: &[],
    implied_features: &[],
    missing_kinds: &[],
    has_admin_socket: true,
    has_workloads_only: false,
};

const KUMA_3_0: Traits = Traits {
    number: [3, 0],
    last_features: &[],
    implied_features: &[
        "feature-embedded-dns",
        "feature-delta-grpc",
        "feature-unified-resource-naming",
        OPTIONAL_TARGET,
    ],
    missing_kinds: &[
        Kind::CircuitBreaker,
        Kind::ExternalService,
        Kind::FaultInjection,
        Kind::HealthCheck,
        Kind::MeshGateway,
        Kind::MeshGatewayRoute,
        Kind::ProxyTemplate,
        Kind::RateLimit,
        Kind::Retry,
        Kind::Timeout,
        Kind::TrafficLog,
        Kind::TrafficPermission,
        Kind::TrafficRoute,
        Kind::TrafficTrace,
        Kind::VirtualOutbound,
        Kind::ZoneEgress,
        Kind::ZoneEgressInsight,
        Kind::ZoneIngress,
        Kind::ZoneIngressInsight,
    ],
    has_admin_socket: true,
    has_workloads_only: true,
};

/// The major and the minor version. A development build has the number 0.0, which says nothing.
fn number(version: &str) -> Option<[u32; 2]> {
    let mut parts = version.trim_start_matches('v').split('.');
    let number = [parts.next()?.parse().ok()?, parts.next()?.parse().ok()?];
    (number != [0, 0]).then_some(number)
}

impl Release {
    /// All releases, the oldest first.
    pub const ALL: [Release; 3] = [Release::V2_13, Release::V2_14, Release::V3_0];
    /// The releases that may be a zone or a global of Ikada.
    pub const SYNCED: [Release; 2] = [Release::V2_13, Release::V2_14];

    /// Its row of the table.
    pub fn traits(self) -> &'static Traits {
        match self {
            Release::V2_13 => &KUMA_2_13,
            Release::V2_14 => &KUMA_2_14,
            Release::V3_0 => &KUMA_3_0,
        }
    }

    /// The release of a version such as `2.13.10`, if the table has it.
    pub fn known(version: &str) -> Option<Release> {
        let number = number(version)?;
        Release::ALL
            .into_iter()
            .find(|release| release.traits().number == number)
    }

    /// Whether a peer names a version that the table lacks.
    pub fn is_unknown(version: &str) -> bool {
        !NO_VERSION.contains(&version) && Release::known(version).is_none()
    }

    /// The release that a peer is treated as. `lists` says whether it has listed a feature.
    ///
    /// An unknown version gets the newest row, unless the peer shows that it is older: by its
    /// number, or by listing a feature that later releases imply or have dropped.
    pub fn of(version: &str, lists: impl Fn(&str) -> bool) -> Release {
        let [oldest, ..] = Release::ALL;
        if !Release::is_unknown(version) {
            return Release::known(version).unwrap_or_default();
        }
        let fits = |release: &Release| {
            let implied = release.traits().implied_features;
            !implied.iter().copied().any(&lists)
        };
        let is_last =
            |release: &Release| release.traits().last_features.iter().copied().any(&lists);
        let mut all = Release::ALL.into_iter();
        let found = match number(version) {
            Some(number) => all.rfind(|release| release.traits().number < number),
            None => all.clone().find(is_last).or_else(|| all.rfind(fits)),
        };
        found.unwrap_or(oldest)
    }

    /// The release of the `kumactl` that sends this `User-Agent`, if it is one.
    pub fn of_kumactl(user_agent: &str) -> Option<Release> {
        let version = user_agent.strip_prefix("kumactl/")?.split(' ').next()?;
        Some(Release::of(version, |_| false))
    }

    /// Whether its peers have a feature without listing it.
    pub fn implies(self, feature: &str) -> bool {
        self.traits().implied_features.contains(&feature)
    }

    /// The features that its proxies have without listing them.
    pub fn implied_proxy_features(self) -> impl Iterator<Item = &'static str> {
        let all = self.traits().implied_features.iter().copied();
        all.filter(|feature| feature.starts_with("feature-"))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor] = self.traits().number;
        write!(f, "{major}.{minor}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_and_the_features_choose_the_row() {
        for (version, listed, expected, is_unknown) in [
            ("2.13.10", "", Release::V2_13, false),
            ("v2.14.3", "", Release::V2_14, false),
            ("3.0.0-rc.1", OPTIONAL_TARGET, Release::V3_0, false),
            ("", "", Release::V2_14, false),
            ("2.9.4", "", Release::V2_13, true),
            ("3.7.0", OPTIONAL_TARGET, Release::V3_0, true),
            ("0.0.0-preview.v348b6528bc", "", Release::V3_0, true),
            ("99999999999.1", "", Release::V3_0, true),
            ("2.15.0", "", Release::V2_14, true),
            ("dev", "feature-readiness-unix-socket", Release::V2_13, true),
            ("unknown", "feature-embedded-dns", Release::V2_14, true),
        ] {
            let found = Release::of(version, |feature| feature == listed);
            assert_eq!(found, expected, "{version}");
            assert_eq!(Release::is_unknown(version), is_unknown, "{version}");
        }
    }
}
