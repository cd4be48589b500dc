//! What one Envoy and its `ikada-dp` can do about permissions.

use crate::{DECIDES_BEFORE_CONNECTING, DENIAL_FEATURE, FEATURE, plain_text};
use prost::Message;

/// From this minor version on, Envoy 1 can wait for the TLS handshake before it connects.
const WAITS_FOR_HANDSHAKE: u32 = 38;
/// From this one on, a token bucket may be empty.
const HAS_EMPTY_BUCKETS: u32 = 39;

/// A [`crate::Layout`] keeps the value that it was first made with. With the default, every
/// denial drains.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct Support {
    /// Permissions reach a chain that no longer changes, and a TCP inbound connects to the
    /// application only after the handshake.
    #[prost(bool, tag = "1")]
    pub updates_permissions: bool,
    /// A TCP inbound does not connect to the application for a denied client.
    #[prost(bool, tag = "2")]
    pub decides_before_connecting: bool,
    /// The file to which Envoy reports long streams. It is empty unless `ikada-dp` can close them.
    #[prost(string, tag = "3")]
    pub stream_reports: String,
    /// A TCP inbound closes connections before the handshake while its port is closed.
    #[prost(bool, tag = "4")]
    pub follows_closed_ports: bool,
    /// The file to which Envoy reports callers without mTLS. If it is empty, each change of the
    /// addresses that may call in plain text drains their chains.
    #[prost(string, tag = "5")]
    pub plain_text_reports: String,
}

impl Support {
    /// What the control plane assumes of a proxy with these features. It is `None` if the proxy
    /// does not rewrite its listeners.
    pub fn of_features(has_feature: impl Fn(&str) -> bool) -> Option<Support> {
        let mut support = match has_feature(DENIAL_FEATURE) {
            true => Support::of_envoy(WAITS_FOR_HANDSHAKE, "reports".to_owned()),
            false => Support::default(),
        };
        if has_feature(plain_text::FEATURE) {
            "reports".clone_into(&mut support.plain_text_reports);
        }
        has_feature(FEATURE).then_some(support)
    }

    /// The support of a sidecar whose Envoy has this minor version.
    pub fn of_envoy(minor_version: u32, stream_reports: String) -> Support {
        if minor_version < WAITS_FOR_HANDSHAKE {
            return Support::default();
        }
        Support {
            updates_permissions: true,
            decides_before_connecting: minor_version >= DECIDES_BEFORE_CONNECTING,
            stream_reports,
            follows_closed_ports: minor_version >= HAS_EMPTY_BUCKETS,
            plain_text_reports: String::new(),
        }
    }
}
