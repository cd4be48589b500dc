//! What can be set.

use crate::{counts::CallCounts, machine::Variant};
use ikada_request_budget::Load;
use std::{sync::Arc, time::Duration};

/// Settings of the service.
#[derive(Debug, Clone)]
pub struct Options {
    /// `control_plane.identifier` of responses: the instance id.
    pub identifier: String,
    /// Largest request, bytes.
    pub max_request_bytes: usize,
    /// The memory budget that requests share with the other services of the process.
    pub load: Load,
    /// Most names (subscribed or claimed) of one type on one stream.
    pub max_names: usize,
    /// How long the first request may take.
    pub first_request_timeout: Duration,
    /// How long a response may wait without the transport taking any of it; then the stream ends
    /// ([`crate::CloseReason::SlowReader`]).
    pub write_timeout: Duration,
    /// When an unanswered response is reported ([`crate::Session::on_unacknowledged`]).
    pub ack_timeout: Duration,
    /// How long a response may stay unanswered; then the stream ends
    /// ([`crate::CloseReason::Stuck`]). A proxy that warms up what it got may take minutes.
    pub stuck_timeout: Duration,
    /// Pause of a type after a rejected response (`xdsServer.nackBackoff`).
    pub nack_backoff: Duration,
    /// Interval at which rejected resources are sent again.
    pub nack_retry: Duration,
    /// How long listeners wait for clusters that they do not name, and newer clusters for the
    /// answer to older ones.
    pub warming_grace: Duration,
    /// How long listeners wait for the clusters that they name.
    pub warming_limit: Duration,
    /// How long listeners wait for the client to ask for the endpoints of clusters it just got.
    pub endpoint_grace: Duration,
    /// Counts the delta streams and their messages.
    pub delta_counts: Arc<CallCounts>,
    /// Counts the state-of-the-world streams and their messages.
    pub full_counts: Arc<CallCounts>,
}

impl Options {
    pub(crate) fn counts(&self, variant: Variant) -> &CallCounts {
        if variant == Variant::Delta {
            &self.delta_counts
        } else {
            &self.full_counts
        }
    }
}

impl Default for Options {
    fn default() -> Self {
        Options {
            identifier: String::new(),
            max_request_bytes: 4 << 20,
            load: Load::default(),
            max_names: 50_000,
            first_request_timeout: Duration::from_secs(30),
            write_timeout: Duration::from_secs(30),
            ack_timeout: Duration::from_secs(60),
            stuck_timeout: Duration::from_secs(600),
            nack_backoff: Duration::from_secs(5),
            nack_retry: Duration::from_secs(15),
            warming_grace: Duration::from_secs(1),
            warming_limit: Duration::from_secs(3),
            endpoint_grace: Duration::from_secs(1),
            delta_counts: Arc::default(),
            full_counts: Arc::default(),
        }
    }
}
