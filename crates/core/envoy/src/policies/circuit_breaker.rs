//! MeshCircuitBreaker.

use super::{
    OnOutbounds, Outgoing,
    conf::{self, decimal, duration, wrapped},
};
use crate::{
    destination::{Destination, failover},
    parts::resilience,
    policies::outbound_rules::Lookup,
    view::{MeshView, ProxyView},
    wire::{
        proto::u32v,
        resources::{ClusterItem, ProxyPart, ResourceSet},
    },
};
use envoy_types::pb::envoy::{
    config::cluster::v3::{OutlierDetection, circuit_breakers::thresholds::RetryBudget},
    r#type::v3::Percent,
};
use ikada_message::message;
use ikada_model::kinds::mesh_circuit_breaker::{self, Conf, ConnectionLimits, Consecutive};
use ikada_policy::{ToRules, TypedMatch, no_effect::is_default_policy, provenance::Source};
use serde::Deserialize;

pub(super) const OUTBOUND: OnOutbounds = OnOutbounds::Edits {
    found: Lookup::Compute,
    chain: None,
    cluster: Some(outbound_cluster),
};

/// The `maxRetries` of Envoy and of a mesh's default policy.
const DEFAULT_MAX_RETRIES: u32 = 3;
/// The other limits of Envoy and of a mesh's default policy.
const DEFAULT_LIMIT: u32 = 1024;

/// The limits that a mesh's default policy sets, each with its initial value.
fn preset_fields(limits: &mut ConnectionLimits) -> [(&mut Option<u32>, u32); 4] {
    [
        (&mut limits.max_retries, DEFAULT_MAX_RETRIES),
        (&mut limits.max_connections, DEFAULT_LIMIT),
        (&mut limits.max_pending_requests, DEFAULT_LIMIT),
        (&mut limits.max_requests, DEFAULT_LIMIT),
    ]
}

/// The values that users have written for the [`preset_fields`] of a destination. A merged conf
/// does not tell them from the initial values of the default policy.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct ChosenLimits([Option<u32>; 4]);

impl ChosenLimits {
    /// It is `None` unless the default policy applies to the destination.
    pub(super) fn of(
        rules: &ToRules,
        destination: &Destination,
        mesh: &str,
    ) -> Option<ChosenLimits> {
        let layers = Lookup::Compute.layers(rules, destination, mesh)?;

        ikada_policy::budget::steps(layers.len());
        let mut chosen = ChosenLimits::default();
        let mut has_default_policy = false;
        for layer in layers {
            let is_default =
                matches!(&layer.source, Source::Resource(policy) if is_default_policy(policy));
            has_default_policy |= is_default;

            let written = layer.conf.get("connectionLimits");
            let Some(Ok(mut limits)) = written.map(ConnectionLimits::deserialize) else {
                continue;
            };
            for (slot, (value, initial)) in chosen.0.iter_mut().zip(preset_fields(&mut limits)) {
                if !is_default || *value != Some(initial) {
                    *slot = value.or(*slot);
                }
            }
        }
        has_default_policy.then_some(chosen)
    }

    fn replace_initial_values(self, limits: &mut ConnectionLimits) {
        for (chosen, (value, initial)) in self.0.into_iter().zip(preset_fields(limits)) {
            if *value == Some(initial) {
                *value = chosen;
            }
        }
    }
}

/// Gives a client's cluster the [`resilience::failover_budget`], unless a user limits its retries.
/// In a mesh with older defaults, only a cluster that `fails_over` through zone proxies gets it.
pub(crate) fn budget_retries(
    mesh_view: &MeshView<'_>,
    item: &mut ClusterItem,
    chosen: Option<ChosenLimits>,
    fails_over: bool,
) {
    if !fails_over && !mesh_view.behaviour().is_ikada() {
        return;
    }

    let limits = item.thresholds();
    let is_initial = limits.max_retries == u32v(DEFAULT_MAX_RETRIES)
        && chosen.is_some_and(|ChosenLimits([max_retries, ..])| max_retries.is_none());
    if limits.retry_budget.is_none() && (limits.max_retries.is_none() || is_initial) {
        limits.retry_budget = Some(resilience::failover_budget());
    }
}

/// Every cluster counts what is left of its limits; those of inbounds get what policies say.
pub(super) fn own(proxy: &ProxyView<'_>, set: &mut ResourceSet, rules: &TypedMatch) {
    for item in set.clusters.values_mut() {
        item.track();
        if let ProxyPart::Inbound(key, _) = item.part.clone()
            && let Some(conf) = rules
                .inbound
                .get(&key)
                .and_then(|r| conf::of_all_traffic(proxy, r))
        {
            configure(item, &conf);
        }
    }
}

/// The cluster of a destination.
fn outbound_cluster(item: &mut ClusterItem, outbound: &Outgoing<'_>) {
    item.track();
    let Some(mut conf) = outbound.conf::<Conf>() else {
        return;
    };

    if outbound.behaviour.is_ikada()
        && let Some(chosen) = outbound.rules.chosen_limits
        && let Some(limits) = &mut conf.connection_limits
    {
        chosen.replace_initial_values(limits);
    }
    configure(item, &conf);
}

pub(super) fn configure(item: &mut ClusterItem, conf: &Conf) {
    if let Some(limits) = &conf.connection_limits {
        let t = item.thresholds();
        for (slot, limit) in [
            (&mut t.max_connections, limits.max_connections),
            (&mut t.max_connection_pools, limits.max_connection_pools),
            (&mut t.max_pending_requests, limits.max_pending_requests),
            (&mut t.max_retries, limits.max_retries),
            (&mut t.max_requests, limits.max_requests),
        ] {
            *slot = wrapped(limit).or(*slot);
        }
        if limits
            .max_retries
            .is_some_and(|limit| limit != DEFAULT_MAX_RETRIES)
        {
            // The unlimited budget of an egress with standby endpoints would override the limit.
            t.retry_budget
                .take_if(|budget| *budget == resilience::failover_budget());
        }
        if let Some(budget) = &limits.retry_budget {
            let budget_percent = budget.percent.map(|percent| {
                message!(Percent {
                    value: percent.min(100).into(),
                })
            });
            t.retry_budget = Some(message!(RetryBudget {
                budget_percent,
                min_retry_concurrency: wrapped(budget.min_concurrency),
            }));
        }
    }
    let Some(outliers) = &conf.outlier_detection else {
        return;
    };
    failover::restore_panic_threshold(item);
    if outliers.disabled == Some(true) {
        // Also that of ways through zone proxies.
        item.cluster.outlier_detection = None;
        return;
    }
    if let Some(value) = decimal(outliers.healthy_panic_threshold.as_ref()) {
        item.cluster
            .common_lb_config
            .get_or_insert_default()
            .healthy_panic_threshold = Some(message!(Percent { value }));
    }
    item.cluster.outlier_detection = Some(outlier_detection(outliers));
}

/// A detector that is configured ejects always (100), one that is not never (0).
fn outlier_detection(conf: &mesh_circuit_breaker::OutlierDetection) -> OutlierDetection {
    let enforce = |configured: bool| u32v(if configured { 100 } else { 0 });
    let detectors = conf.detectors.clone().unwrap_or_default();
    let consecutive = |d: &Option<Consecutive>| wrapped(d.as_ref().and_then(|d| d.consecutive));
    let total = consecutive(&detectors.total_failures);
    let gateway = consecutive(&detectors.gateway_failures);
    let local = consecutive(&detectors.local_origin_failures);
    let mut out = message!(OutlierDetection {
        interval: duration(conf.interval),
        base_ejection_time: duration(conf.base_ejection_time),
        max_ejection_percent: wrapped(conf.max_ejection_percent),
        split_external_local_origin_errors: conf.split_external_and_local_errors.unwrap_or(false),
        consecutive_5xx: total,
        enforcing_consecutive_5xx: enforce(total.is_some()),
        consecutive_gateway_failure: gateway,
        enforcing_consecutive_gateway_failure: enforce(gateway.is_some()),
        consecutive_local_origin_failure: local,
        enforcing_consecutive_local_origin_failure: enforce(local.is_some()),
    });
    if conf.detectors.is_none() {
        return out;
    }
    out.enforcing_success_rate = enforce(detectors.success_rate.is_some());
    out.enforcing_local_origin_success_rate = enforce(detectors.success_rate.is_some());
    if let Some(rate) = &detectors.success_rate {
        out.success_rate_minimum_hosts = wrapped(rate.minimum_hosts);
        out.success_rate_request_volume = wrapped(rate.request_volume);
        // A float would turn 1.9 · 1000 into 1899.999…; half a unit of the last digit makes the
        // truncation exact.
        out.success_rate_stdev_factor = decimal(rate.standard_deviation_factor.as_ref())
            .and_then(|f| u32v((f * 1000.0 + 1e-6) as u32));
    }
    out.enforcing_failure_percentage = enforce(detectors.failure_percentage.is_some());
    out.enforcing_failure_percentage_local_origin = enforce(detectors.failure_percentage.is_some());
    if let Some(percentage) = &detectors.failure_percentage {
        out.failure_percentage_minimum_hosts = wrapped(percentage.minimum_hosts);
        out.failure_percentage_request_volume = wrapped(percentage.request_volume);
        out.failure_percentage_threshold = wrapped(percentage.threshold);
    }
    out
}
