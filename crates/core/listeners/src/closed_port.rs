//! Makes a TCP inbound refuse connections while its application does.
//!
//! The inbound connects to the application only after the TLS handshake, by when the client counts
//! the connection as a success. This filter closes it before, so that the client's retries, outlier
//! detection and health checks see the fault. It is a rate limit of zero, because `ikada-dp` can
//! switch that through Envoy's runtime, without a change of the listener.

use crate::{fields::pack, filter};
use bytes::Bytes;
use envoy_types::pb::{
    envoy::{
        config::core::v3::RuntimeFeatureFlag,
        extensions::filters::network::local_ratelimit::v3::LocalRateLimit, r#type::v3::TokenBucket,
    },
    google::protobuf::{BoolValue, Duration},
};
use ikada_message::message;

pub const EXTENSION: &str = "envoy.filters.network.local_ratelimit";
/// The statistic that counts the refused connections of all inbounds.
pub const REFUSALS: &str = "local_rate_limit.ikada_closed_port.rate_limited";
const STAT_PREFIX: &str = "ikada_closed_port";

/// The runtime key that is `true` while the port behind a cluster is closed. It is the same for the
/// cluster's name and for its name in statistics.
pub fn runtime_key(cluster: &str) -> String {
    let name = cluster.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    format!("ikada.closed_port.{name}")
}

pub(crate) fn render_filter(cluster: &str) -> Bytes {
    let limit = message!(LocalRateLimit {
        stat_prefix: STAT_PREFIX.to_owned(),
        token_bucket: Some(message!(TokenBucket {
            max_tokens: 0,
            tokens_per_fill: None,
            fill_interval: Some(message!(Duration {
                seconds: 3600,
                nanos: 0,
            })),
        })),
        runtime_enabled: Some(message!(RuntimeFeatureFlag {
            default_value: Some(message!(BoolValue { value: false })),
            runtime_key: runtime_key(cluster),
        })),
    });
    filter::encode("ikada.closed_port", &pack(&limit))
}
