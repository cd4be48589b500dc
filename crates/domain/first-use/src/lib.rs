//! What the control plane and `ikada-dp` agree on so that Envoy gets a service at its first use.
//!
//! The control plane [`mark`]s the listeners and clusters that can wait, and gives the outbound
//! passthrough listeners a filter chain for the virtual IPs. That chain is a detour: it holds a
//! connection in a rate limit filter until its service is loaded, and then leads it back into
//! Envoy. With its library in Envoy, `ikada-dp` takes the chain out, and holds a connection before
//! Envoy accepts it.
//!
//! `ikada-dp` ACKs a response when Envoy has ACKed the part that is loaded. If Envoy rejects a
//! resource at its first use, `ikada-dp` subscribes to it again, and NACKs the response.
//!
//! Marked resources cost a node memory and time for each proxy and each service. So a proxy that
//! reaches the whole mesh gets a [`catalogue`] instead, from which `ikada-dp` generates them.
//!
//! The [`listed`] addresses of instances are loaded at their first use too.
#![forbid(unsafe_code)]

pub mod catalogue;
pub mod listed;

use prost::{
    Message,
    encoding::{DecodeContext, decode_key, message, skip_field},
};
use std::time::Duration;

/// The feature with which a proxy asks for marks and for the filter chain.
pub const FEATURE: &str = "feature-services-on-first-use";
/// The key of a proxy's `dynamicMetadata` that says why it cannot load services on first use.
pub const OBSTACLE_KEY: &str = "ikada.firstUseObstacle";
/// The obstacle of a proxy that has only the outbounds that it lists.
pub const NOT_TRANSPARENT: &str = "the proxy is not transparent";
/// The response header of a delta ADS stream whose server knows the feature, and takes a
/// [`Report`].
pub const HEADER: &str = "ikada-first-use";

/// The prefix of the filter chain's statistics, and the name of the listener that hands a held
/// connection to its service.
pub const NAME: &str = "system_first_use";
/// The static cluster through which the rate limit filter asks `ikada-dp`.
pub const HOLD_CLUSTER: &str = "system_first_use_hold";
/// The static cluster that leads to the listener [`NAME`].
pub const RETURN_CLUSTER: &str = "system_first_use_return";
/// The value of the rate limit filter's only descriptor entry.
pub const DESTINATION: &str = "%DOWNSTREAM_LOCAL_ADDRESS%";
/// The longest time for which Envoy holds a connection.
pub const HOLD_TIMEOUT: Duration = Duration::from_secs(60);

/// The type URL of a request that carries a [`Report`]. It gets no response.
pub const REPORT_TYPE: &str = "type.googleapis.com/ikada.first_use.Report";
/// The field of that `DeltaDiscoveryRequest` that has the report.
pub const REPORT_FIELD: u32 = 1000;

/// No message of Envoy has a field with this number.
const NEEDS_FIELD: u32 = 100_000;

/// What a listener or cluster that can wait needs when it is loaded.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct Needs {
    /// The addresses of a listener, each with its port.
    #[prost(string, repeated, tag = "1")]
    pub addresses: Vec<String>,
    /// Every cluster that a listener may use, directly or through another cluster.
    #[prost(string, repeated, tag = "2")]
    pub clusters: Vec<String>,
    /// The secrets that the resource takes from SDS.
    #[prost(string, repeated, tag = "3")]
    pub secrets: Vec<String>,
}

/// All that a proxy has loaded.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Report {
    /// The marked listeners that are loaded.
    #[prost(string, repeated, tag = "1")]
    pub listeners: Vec<String>,
    /// The marked clusters that are loaded.
    #[prost(string, repeated, tag = "2")]
    pub clusters: Vec<String>,
    /// Every assignment that Envoy subscribes to.
    #[prost(string, repeated, tag = "3")]
    pub endpoints: Vec<String>,
    /// The fingerprint of the sidecar's generator. A sidecar asks for the [`catalogue`] by setting
    /// it in a report that is part of the first request of its stream.
    #[prost(string, tag = "4")]
    pub generator: String,
    /// The services of the catalogue from which the addresses in use are generated.
    #[prost(string, repeated, tag = "5")]
    pub services: Vec<String>,
}

/// Returns an encoded listener or cluster with a last field that says that it can wait for its
/// first use.
pub fn mark(body: &[u8], needs: &Needs) -> Vec<u8> {
    let mut marked = Vec::with_capacity(body.len() + message::encoded_len(NEEDS_FIELD, needs));
    marked.extend_from_slice(body);
    message::encode(NEEDS_FIELD, needs, &mut marked);
    marked
}

/// Undoes [`mark`]. Returns `None` for a resource that has no mark as its last field.
pub fn unmark(marked: &[u8]) -> Option<(&[u8], Needs)> {
    let mut rest = marked;
    loop {
        let body = marked.get(..marked.len() - rest.len())?;
        let (field, wire_type) = decode_key(&mut rest).ok()?;
        if field == NEEDS_FIELD {
            let mut needs = Needs::default();
            message::merge(wire_type, &mut needs, &mut rest, DecodeContext::default()).ok()?;
            return rest.is_empty().then_some((body, needs));
        }
        skip_field(wire_type, field, &mut rest, DecodeContext::default()).ok()?;
    }
}
