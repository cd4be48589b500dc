//! The sizes of the caches of generation.

use crate::number;
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};

type ByCache = Family<[(&'static str, &'static str); 1], Gauge>;

/// A cache appears at its first use.
#[derive(Default)]
pub struct CacheMetrics {
    bytes: ByCache,
    entries: ByCache,
    budget: Gauge,
}

impl CacheMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let metrics = CacheMetrics::default();
        registry.register(
            "ikada_cache_bytes",
            "Estimated memory of each cache of generation",
            metrics.bytes.clone(),
        );
        registry.register(
            "ikada_cache_entries",
            "Entries in each cache of generation",
            metrics.entries.clone(),
        );
        registry.register(
            "ikada_cache_budget_bytes",
            "Memory that the caches of generation may take together",
            metrics.budget.clone(),
        );
        metrics
    }

    /// Sets the size of one cache.
    pub fn set_size(&self, cache: &'static str, entries: usize, bytes: usize) {
        let labels = [("cache", cache)];
        self.entries.get_or_create(&labels).set(number(entries));
        self.bytes.get_or_create(&labels).set(number(bytes));
    }

    /// Sets the budget of all caches.
    pub fn set_budget(&self, bytes: usize) {
        self.budget.set(number(bytes));
    }
}
