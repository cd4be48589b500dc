//! The work of the leader's controllers, under the names of the Kuma components that do the same.

use super::{Timed, plain::Plain};
use prometheus_client::{
    metrics::{
        counter::Counter,
        family::Family,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};
use std::time::Duration;

/// A part of the controllers' work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    /// Gives services their host names.
    HostnameGenerator,
    /// Generates MeshServices and their status.
    MeshServiceStatus,
    /// Generates the status of MeshMultiZoneServices.
    MultiZoneServiceStatus,
    /// Generates Workloads and their status.
    WorkloadStatus,
    /// Counts the resources for `resources_count`.
    StoreCounter,
}

/// The name and the help of each [`Component`], in order.
const COMPONENTS: [(&str, &str); 5] = [
    (
        "component_hostname_generator",
        "Milliseconds to generate the host names of changed services",
    ),
    (
        "component_ms_status_updater",
        "Milliseconds to generate the changed MeshServices of a mesh and their status",
    ),
    (
        "component_mzms_status_updater",
        "Milliseconds to generate the status of changed MeshMultiZoneServices",
    ),
    (
        "component_workload_status_updater",
        "Milliseconds to generate changed Workloads and their status",
    ),
    (
        "component_store_counter",
        "Milliseconds to count the resources",
    ),
];

/// Milliseconds from 0.01 to about 40 s.
fn histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.01, 4.0, 12))
}

/// The metrics of the controllers.
pub struct ComponentMetrics {
    durations: [Histogram; COMPONENTS.len()],
    insight_counts: Timed<[(&'static str, &'static str); 2]>,
    insight_pauses: Histogram,
    pub(super) exhaustions: Family<super::MeshLabel, Counter>,
    pub(super) stopped: Family<super::MeshLabel, Counter>,
    missed_changes: Plain,
}

impl ComponentMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let m = ComponentMetrics {
            durations: COMPONENTS.map(|_| histogram()),
            insight_counts: Family::new_with_constructor(histogram),
            insight_pauses: Histogram::new(exponential_buckets(250.0, 2.0, 12)),
            exhaustions: Family::default(),
            stopped: Family::default(),
            missed_changes: Plain::default(),
        };
        for ((name, help), durations) in COMPONENTS.iter().zip(&m.durations) {
            registry.register(*name, *help, durations.clone());
        }
        registry.register(
            "insights_resyncer_event_time_processing",
            "Milliseconds to update the ServiceInsights",
            m.insight_counts.clone(),
        );
        registry.register(
            "insights_resyncer_processor_idle_time",
            "Milliseconds between two of those updates",
            m.insight_pauses.clone(),
        );
        registry.register(
            "vip_allocation_exhaustion",
            "Times that no virtual IP was left for a service",
            m.exhaustions.clone(),
        );
        registry.register(
            "ikada_derivations_stopped",
            "Times that the derived resources of a mesh exceeded a limit and were not updated",
            m.stopped.clone(),
        );
        registry.register(
            "events_dropped",
            "Changes that the planner or the service controller missed before it started over",
            m.missed_changes.clone(),
        );
        m
    }

    /// Records one run of a component.
    pub fn ran(&self, component: Component, took: Duration) {
        self.durations[component as usize].observe(took.as_secs_f64() * 1e3);
    }

    /// Records one update of the ServiceInsights. `is_resync` is true for the first one and for a
    /// retry, which no change has caused.
    pub fn counted_insights(
        &self,
        is_resync: bool,
        is_changed: bool,
        idle: Duration,
        took: Duration,
    ) {
        let labels = [
            ("reason", if is_resync { "resync" } else { "event" }),
            ("result", if is_changed { "changed" } else { "no_changes" }),
        ];
        self.insight_counts
            .get_or_create(&labels)
            .observe(took.as_secs_f64() * 1e3);
        self.insight_pauses.observe(idle.as_secs_f64() * 1e3);
    }

    /// Records that a subscriber of the store fell behind by this many changes.
    pub fn missed(&self, changes: u64) {
        self.missed_changes.inc_by(changes);
    }
}
