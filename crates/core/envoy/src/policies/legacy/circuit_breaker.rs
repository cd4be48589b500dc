//! CircuitBreaker.

use super::{ChosenBy, Legacy};
use crate::{
    policies::{circuit_breaker as successor, conf::wrapped},
    wire::resources::{ClusterItem, Protocol},
};
use ikada_model::{
    Kind, Resource,
    kinds::circuit_breaker::{CircuitBreaker, Errors},
};

pub(in crate::policies) const LEGACY: Legacy = Legacy {
    chosen: ChosenBy::RoutedService,
    cluster: Some(cluster),
    ..Legacy::of(Kind::CircuitBreaker)
};

/// Sets the limits and the outlier detection of a cluster.
pub(crate) fn cluster(item: &mut ClusterItem, policy: Option<&Resource>, _: Protocol) {
    let Some(CircuitBreaker { conf, .. }) =
        policy.and_then(|policy| policy.view::<CircuitBreaker>())
    else {
        return;
    };
    let mut converted = conf.successor();
    // Kuma writes a detection that ejects nothing for a policy without detectors. That must not
    // replace the one for dead zone proxies.
    if conf.detectors.is_some() || item.cluster.outlier_detection.is_none() {
        converted.outlier_detection = Some(conf.outlier_detection());
    }
    successor::configure(item, &converted);
    let Some(detection) = item
        .cluster
        .outlier_detection
        .as_mut()
        .filter(|_| converted.outlier_detection.is_some())
    else {
        return;
    };
    // Kuma leaves to Envoy's defaults what the successor writes out.
    let given = conf.detectors.clone().unwrap_or_default();
    let number = |errors: Option<Errors>| wrapped(errors.and_then(|errors| errors.consecutive));
    detection.consecutive_5xx = number(given.total_errors);
    detection.consecutive_gateway_failure = number(given.gateway_errors);
    detection.consecutive_local_origin_failure = number(given.local_errors);
    detection
        .enforcing_local_origin_success_rate
        .take_if(|percent| percent.value == 0);
    detection
        .enforcing_failure_percentage_local_origin
        .take_if(|percent| percent.value == 0);
}
