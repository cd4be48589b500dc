//! Rewrites a listener so that a change closes only the connections that it may forbid.
//!
//! Envoy drains a filter chain if any byte of it changes. A [`Layout`] avoids that in two ways:
//!
//! - Routes leave the chain and travel by RDS. Permissions, local rate limits and faults go with
//!   them as per-route configurations, so that one update changes all at once. ECDS would rename
//!   the statistics of those filters.
//! - After any other harmless change, the previous chain is *retired*. It stays in the listener for
//!   its open connections, and new ones go to its successor.
//!
//! A change is harmless if `chain` knows all that it touches, and `access` proves that it denies
//! nobody. Otherwise the previous chain is dropped, and Envoy drains it with its old routes.
//!
//! With the [`Support`] of a sidecar, a denial by permissions is harmless too:
//!
//! - They reach each new request by RDS, and each new `tcp` connection by ECDS, also on a chain
//!   that drains or that Envoy no longer updates.
//! - Envoy `reports` each stream that stays open, and `ikada-dp` closes its connection if the
//!   newest [`Permissions`] deny it.
//!
//! A sidecar's inbound with mTLS also reports its callers in [`plain_text`].
//!
//! Messages are edited in their encoded form, so fields of a newer Envoy survive.

mod access;
mod chain;
pub mod closed_port;
mod fields;
mod filter;
mod layout;
mod listener;
mod manager;
mod paths;
pub mod plain_text;
mod reports;
mod selection;
mod support;
mod tcp;
#[cfg(test)]
mod tests;

pub use access::Permissions;
pub use chain::SourceRanges;
pub use ikada_model::kinds::mesh_traffic_permission::{DECIDES_BEFORE_CONNECTING, DENIAL_FEATURE};
pub use layout::{Ids, Layout, RetiredChain, Routes, with_permissions_of};
pub use reports::{Call, REPORT_INTERVAL, StreamReport};
pub use support::Support;
pub use tcp::FILTER_CONFIG;

use bytes::Bytes;
use listener::Listener;
use std::fmt;

/// A proxy with this feature in its metadata rewrites its listeners.
pub const FEATURE: &str = "feature-stable-listeners";
/// A denied TCP connection leads to this cluster in place of the application.
pub const DENIED_CLUSTER: &str = "ikada_denied";
/// The names of the [`Routes`] of a [`Layout`] begin with this.
pub const ROUTES_PREFIX: &str = "ikada_routes";
/// The gauges of open connections have a `stat_prefix` that begins with this.
pub const GAUGE_PREFIX: &str = "ikada_chain";
/// The extensions that a [`Layout`] adds to a listener.
pub const EXTENSIONS: [&str; 4] = [
    "envoy.filters.http.fault",
    "envoy.filters.http.local_ratelimit",
    "envoy.filters.http.lua",
    "envoy.filters.network.connection_limit",
];

/// Why a change closes connections after the drain time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainReason {
    Denial,
    Tls,
    DestinationRemoved,
    ListenerRemoved,
    ListenerSettings,
    Filters,
    TooManyRetired,
    /// The proxy lacks [`FEATURE`].
    Program,
}

impl fmt::Display for DrainReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Denial => "a client that is allowed now may be denied",
            Self::Tls => "the TLS settings change",
            Self::DestinationRemoved => "a destination or a protocol is no longer accepted",
            Self::ListenerRemoved => "the listener is removed",
            Self::ListenerSettings => "the listener's tags, inspectors or socket settings change",
            Self::Filters => "the protocol changes, or a filter that cannot change in place",
            Self::TooManyRetired => "too many earlier versions still have connections",
            Self::Program => {
                "the proxy runs kuma-dp, or an ikada-dp that is older or has no delta xDS"
            }
        })
    }
}

/// Says why the change of an encoded listener drains connections of applications, if it does.
/// `support` is `None` if the proxy lacks [`FEATURE`].
pub fn drain_reason(
    old: &Bytes,
    new: Option<&Bytes>,
    support: Option<&Support>,
) -> Option<DrainReason> {
    let before = Listener::parse(old).filter(Listener::serves_applications)?;
    let Some(new) = new else {
        return Some(DrainReason::ListenerRemoved);
    };
    if let Some(support) = support {
        let mut ids = Ids::starting_at(0);
        let layout = Layout::first(old, support, &mut ids);
        layout.update(new, support, &mut ids).1
    } else {
        let after = Listener::parse(new)?;
        before.loses_chain(&after).then_some(DrainReason::Program)
    }
}
