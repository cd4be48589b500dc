//! What a proxy rejects by itself, apart from the denials of permissions and from rate limits.
//!
//! Envoy has a counter for some reasons only. But each request that a listener ends by itself has
//! entered it, has got an error, and has not reached the router. So those requests are counted
//! first, and are then handed out to the reasons, each up to its own counter.

use crate::{
    destinations::stat_name,
    meter::{MeterWindow, Recent},
    stats::{ClusterStats, Rejection},
};

/// Why a proxy has rejected a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RejectionReason {
    Upgrade,
    InvalidPath,
    HeaderTimeout,
    InvalidHttp,
    Overload,
    /// A filter has got no decision from OPA, and does not fail open.
    NoAuthorization,
    /// The same for a rate limit service.
    NoRateLimitService,
    /// The destination is outside of the mesh, and not allowed.
    Passthrough,
    NoFilterChain,
    ConnectionLimit,
    /// A gateway has no route for the host.
    NoRoute,
    /// Envoy has no counter for the reason, as for the filter of a patch.
    Other,
}

impl RejectionReason {
    /// The reason behind a counter of an HTTP connection manager.
    pub(crate) fn of_request(stat: &str) -> Option<RejectionReason> {
        Some(match stat {
            "downstream_rq_ws_on_non_ws_route" => Self::Upgrade,
            "downstream_rq_failed_path_normalization" => Self::InvalidPath,
            "downstream_rq_header_timeout" => Self::HeaderTimeout,
            "downstream_cx_protocol_error" => Self::InvalidHttp,
            "downstream_rq_overload_close" => Self::Overload,
            "ext_authz.error" => Self::NoAuthorization,
            _ => return None,
        })
    }

    /// The reason behind a counter of a listener.
    pub(crate) fn of_connection(stat: &str) -> Option<RejectionReason> {
        Some(match stat {
            "no_filter_chain_match" => Self::NoFilterChain,
            "downstream_cx_overflow" | "downstream_global_cx_overflow" => Self::ConnectionLimit,
            "downstream_cx_overload_reject" => Self::Overload,
            _ => return None,
        })
    }

    /// Whether the proxy would reject any call, however it is made.
    pub(crate) fn is_fault_of_proxy(self) -> bool {
        matches!(
            self,
            Self::Overload
                | Self::ConnectionLimit
                | Self::NoAuthorization
                | Self::NoRateLimitService
        )
    }
}

const REASONS_OF_REQUESTS: [RejectionReason; 7] = [
    RejectionReason::Upgrade,
    RejectionReason::InvalidPath,
    RejectionReason::HeaderTimeout,
    RejectionReason::InvalidHttp,
    RejectionReason::Overload,
    RejectionReason::NoAuthorization,
    RejectionReason::NoRateLimitService,
];

/// The requests that the listener with this name has rejected before its router.
pub(crate) fn rejected_requests(
    window: MeterWindow<'_>,
    (name, listener): (&String, &ClusterStats),
    recent: &Recent,
) -> Vec<(RejectionReason, u64)> {
    let counted = &recent.counters;
    let total = &listener.counters;

    let own_client_errors = counted
        .answered_client_errors
        .saturating_sub(counted.client_errors);
    let own_server_errors = counted
        .answered_errors
        .saturating_sub(counted.server_errors);
    let own_errors = own_client_errors.saturating_add(own_server_errors);
    let unrouted = counted
        .entered
        .saturating_sub(counted.routed)
        .min(total.entered.saturating_sub(total.routed));
    let all = unrouted.min(own_errors);
    if all == 0 {
        return Vec::new();
    }

    let scope = stat_name(name);
    let explained = [
        window.rejected(&Rejection::DeniedRequest(scope.clone())),
        window.rejected(&Rejection::LimitedRequest),
        window.rejected_in_clusters(),
        counted.injected_aborts,
        counted.injected_delays,
        recent.opened_at_listener.max(0.0) as u64,
    ];
    let unexplained = explained
        .into_iter()
        .fold(unrouted, u64::saturating_sub)
        .min(all);

    let mut found = Vec::new();
    let mut named = 0;
    for reason in REASONS_OF_REQUESTS {
        let limit = match reason {
            // A filter that fails open counts its errors too, while another one denies the request.
            RejectionReason::NoAuthorization | RejectionReason::NoRateLimitService => unexplained,
            _ => all,
        };
        let count = window
            .rejected(&Rejection::Request(scope.clone(), reason))
            .min(limit.saturating_sub(named));
        named += count;
        found.push((reason, count));
    }
    found.push((RejectionReason::Other, unexplained.saturating_sub(named)));

    found.retain(|(_, count)| *count > 0);
    found
}
