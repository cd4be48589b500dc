//! Failover between the priorities of a MeshExternalService.
//!
//! Envoy moves to the next priority only when the endpoints of the current one are unhealthy, and
//! nothing marks them so by default. The egress therefore ejects endpoints that it cannot reach,
//! and retries a failed connection on another endpoint. It sends no probes of its own: some
//! servers, MySQL for one, block a client that connects and hangs up.

use crate::{
    destination::failover::{self, FAILURES},
    parts::resilience,
    wire::{
        proto::u32v,
        resources::{Chain, ClusterItem},
    },
};
use envoy_types::pb::{
    envoy::config::{
        core::v3::BackoffStrategy,
        route::v3::{RetryPolicy, route},
    },
    google::protobuf::Duration,
};
use ikada_message::message;
use ikada_model::{Resource, kinds::mesh_external_service::MeshExternalService};
use std::collections::BTreeMap;

/// The most endpoints that one request or connection skips.
const MAX_SKIPPED: u32 = 5;

/// The shape of a service whose endpoints have more than one priority.
#[derive(Clone, Copy)]
pub(crate) struct Standby {
    /// How many endpoints a request may have to skip.
    skipped: u32,
    /// The most endpoints that share a priority.
    widest: u32,
}

impl Standby {
    /// `None` if all endpoints have the same priority.
    pub(crate) fn of(resource: &Resource) -> Option<Standby> {
        let mut counts: BTreeMap<u32, u32> = BTreeMap::new();
        for endpoint in resource
            .view::<MeshExternalService>()?
            .endpoints
            .iter()
            .flatten()
        {
            *counts.entry(endpoint.priority.unwrap_or(0)).or_default() += 1;
        }
        let widest = counts
            .values()
            .copied()
            .max()
            .filter(|_| counts.len() > 1)?;
        Some(Standby {
            skipped: (counts.values().sum::<u32>() - 1).min(MAX_SKIPPED),
            widest: widest.min(MAX_SKIPPED),
        })
    }

    /// Ejects endpoints that cannot be reached, and lets every waiting request move on to the next
    /// one.
    pub(crate) fn edit_cluster(item: &mut ClusterItem) {
        failover::eject_unreachable(item);
        item.thresholds().retry_budget = Some(resilience::failover_budget());
    }

    /// Retries only connection attempts, so a server never sees a request twice.
    pub(crate) fn edit_chain(self, chain: &mut Chain) {
        for r in chain.hcms_mut().flat_map(|hcm| hcm.routes_mut()) {
            if let Some(route::Action::Route(action)) = &mut r.action {
                action.retry_policy = Some(self.retry_policy());
            }
        }
        for tcp in chain.tcp_proxies_mut() {
            // A TCP proxy cannot skip a priority. It tries until the endpoints are ejected, with
            // pauses in which the ejection reaches the workers.
            tcp.max_connect_attempts = u32v((FAILURES + 2) * self.skipped + 1);
            let millis = |n: i32| {
                Some(message!(Duration {
                    seconds: 0,
                    nanos: n * 1_000_000,
                }))
            };
            tcp.backoff_options = Some(message!(BackoffStrategy {
                base_interval: millis(25),
                max_interval: millis(250),
            }));
        }
    }

    fn retry_policy(self) -> RetryPolicy {
        let attempts = i32::try_from(self.widest).unwrap_or(1);
        message!(RetryPolicy {
            retry_on: "connect-failure".to_owned(),
            num_retries: u32v(self.skipped),
            retry_host_predicate: vec![failover::omit_previous_hosts()],
            host_selection_retry_max_attempts: self.widest.into(),
            retry_priority: Some(resilience::omit_previous_priorities(attempts)),
        })
    }
}
