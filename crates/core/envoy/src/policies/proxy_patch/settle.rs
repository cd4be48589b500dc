//! The last step for a patched resource: puts what the modifications appended where Envoy obeys it.

use super::additions::{drop_second_upgrade, keep_patched_upgrades, move_own_mapper_last};
use crate::wire::resources::{HCM, ROUTER, TCP_PROXY};
use ikada_policy::merge;
use serde_json::Value;
use std::sync::Arc;

/// Changes a cluster or a listener.
pub(super) fn settle(resource: &mut Value) {
    for list in [
        "/circuitBreakers/thresholds",
        "/circuitBreakers/perHostThresholds",
    ] {
        resource
            .pointer_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .for_each(merge_thresholds);
    }
    for chain in resource
        .get_mut("filterChains")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        let Some(filters) = chain.get_mut("filters").and_then(Value::as_array_mut) else {
            continue;
        };
        terminal_last(filters, &[HCM, TCP_PROXY]);
        for config in filters.iter_mut().filter_map(|f| f.get_mut("typedConfig")) {
            drop_second_upgrade(config);
            keep_patched_upgrades(config);
            move_own_mapper_last(config);
        }
        for http_filters in filters.iter_mut().filter_map(|filter| {
            filter
                .pointer_mut("/typedConfig/httpFilters")?
                .as_array_mut()
        }) {
            terminal_last(http_filters, &[ROUTER]);
        }
    }
}

/// Envoy reads only the first threshold of each priority, so later ones are merged into it.
fn merge_thresholds(thresholds: &mut Vec<Value>) {
    let mut by_priority: Vec<(Value, Vec<Arc<Value>>)> = Vec::new();
    for threshold in thresholds.drain(..) {
        ikada_policy::budget::steps(by_priority.len());
        match by_priority
            .iter_mut()
            .find(|(priority, _)| *priority == threshold["priority"])
        {
            Some((_, same)) => same.push(Arc::new(threshold)),
            None => by_priority.push((threshold["priority"].clone(), vec![Arc::new(threshold)])),
        }
    }
    thresholds.extend(
        by_priority
            .iter()
            .map(|(_, same)| Arc::unwrap_or_clone(merge(same))),
    );
}

/// Envoy rejects a listener with a filter after the one that forwards the traffic, which is where
/// `AddLast` puts it.
fn terminal_last(filters: &mut [Value], terminal: &[&str]) {
    if let Some(at) = filters
        .iter()
        .rposition(|filter| terminal.iter().any(|name| filter["name"] == *name))
    {
        filters[at..].rotate_left(1);
    }
}
