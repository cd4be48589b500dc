//! What last became of a proxy's connections to each endpoint. It outlasts the window of the rates,
//! because calls between zones can be rare.

use crate::{
    ClusterStats, Counters, Meter,
    destinations::stat_name,
    endpoints::{EndpointChange, Endpoints},
};
use std::{collections::BTreeMap, time::Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionOutcome {
    Works,
    Refused,
    TimedOut,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct LastConnection {
    pub(crate) outcome: ConnectionOutcome,
    pub(crate) at: Instant,
    /// Envoy avoids the endpoint after earlier failures, and has not tried it in this interval.
    pub(crate) is_avoided: bool,
}

/// One endpoint of one cluster.
pub(crate) struct LoggedEndpoint<'a> {
    pub(crate) cluster: &'a str,
    pub(crate) address: &'a str,
    pub(crate) zone: &'a str,
    /// It has carried a call at some time.
    pub(crate) has_worked: bool,
    pub(crate) fails_health_check: bool,
    pub(crate) last: Option<LastConnection>,
}

/// The readings of one proxy's `/clusters`.
#[derive(Clone, Default)]
pub struct ConnectionLog {
    endpoints: Endpoints,
    read_at: Option<Instant>,
    is_compared: bool,
    outcomes: BTreeMap<(String, String), LastConnection>,
}

impl ConnectionLog {
    /// Returns the log with a reading that was taken just after the meter's last.
    #[must_use]
    pub fn with_reading(&self, endpoints: Endpoints, meter: &Meter) -> ConnectionLog {
        let at = meter.read_at();
        let mut outcomes = BTreeMap::new();

        // The meter says how connections have failed, so it must cover most of the interval.
        let seconds = self
            .read_at
            .map(|before| at.saturating_duration_since(before).as_secs_f64());
        let seconds = seconds.filter(|seconds| *seconds <= 2.0 * meter.seconds());
        if let Some(seconds) = seconds {
            let window = meter.latest(seconds);
            let clusters: BTreeMap<_, _> =
                meter.clusters().map(|it| (stat_name(it.0), it)).collect();

            for change in endpoints.since(&self.endpoints) {
                let Some((name, cluster)) = clusters.get(change.cluster) else {
                    continue;
                };
                let counted = window.recent(name).counters;
                let new = evaluate(&change, cluster, &counted, meter.waiting(name) > 0, at);

                let key = (change.cluster.to_owned(), change.address.to_owned());
                if let Some(last) = new.or(self.outcomes.get(&key).copied()) {
                    outcomes.insert(key, last);
                }
            }
        }

        ConnectionLog {
            endpoints,
            read_at: Some(at),
            is_compared: seconds.is_some(),
            outcomes,
        }
    }

    pub fn read_at(&self) -> Option<Instant> {
        self.read_at
    }

    /// Whether it has one reading, and says nothing without another.
    pub fn needs_second_reading(&self) -> bool {
        self.read_at.is_some() && !self.is_compared
    }

    pub(crate) fn endpoints(&self) -> impl Iterator<Item = LoggedEndpoint<'_>> {
        self.endpoints
            .0
            .iter()
            .map(|(key, endpoint)| LoggedEndpoint {
                cluster: &key.0,
                address: &key.1,
                zone: &endpoint.zone,
                has_worked: endpoint.calls > 0,
                fails_health_check: endpoint.fails_health_check,
                last: self.outcomes.get(key).copied(),
            })
    }
}

/// An open connection proves nothing, because Envoy counts it from its first packet. Only a call
/// that got a connection, together with data that came back, does.
fn evaluate(
    change: &EndpointChange<'_>,
    cluster: &ClusterStats,
    counted: &Counters,
    is_waiting: bool,
    at: Instant,
) -> Option<LastConnection> {
    let endpoint = change.endpoint;
    let failure = |timeouts: u64| match timeouts {
        0 => ConnectionOutcome::Refused,
        _ => ConnectionOutcome::TimedOut,
    };
    let is_avoided = (endpoint.is_ejected && endpoint.failed_connections > 0)
        || (endpoint.fails_health_check && counted.unanswered_health_checks > 0);

    let (outcome, is_avoided) = if change.is_used && counted.received_bytes > 0 {
        (ConnectionOutcome::Works, false)
    } else if change.is_stalled && is_waiting && counted.received_bytes == 0 {
        (ConnectionOutcome::TimedOut, false)
    } else if change.has_failed {
        (failure(counted.connect_timeouts), false)
    } else if is_avoided {
        (failure(cluster.counters.connect_timeouts), true)
    } else {
        return None;
    };

    Some(LastConnection {
        outcome,
        at,
        is_avoided,
    })
}
