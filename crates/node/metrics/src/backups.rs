//! The scheduled backups of this node.

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

/// All values stay 0 on a node without `backup.directory`.
#[derive(Clone, Default)]
pub struct BackupMetrics {
    /// `backup.interval` in seconds.
    pub interval: Gauge,
    /// When the newest verified backup was written, in seconds since 1970.
    pub last_success: Gauge,
    /// The size of that backup.
    pub bytes: Gauge,
    /// Attempts that failed.
    pub failures: Counter,
}

impl BackupMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let m = BackupMetrics::default();
        registry.register(
            "ikada_backup_interval_seconds",
            "Time between scheduled backups, or 0 if there are none",
            m.interval.clone(),
        );
        registry.register(
            "ikada_backup_last_success_timestamp_seconds",
            "When the newest verified backup was written",
            m.last_success.clone(),
        );
        registry.register(
            "ikada_backup_size_bytes",
            "Size of the newest verified backup",
            m.bytes.clone(),
        );
        registry.register(
            "ikada_backup_failures",
            "Scheduled backups that failed",
            m.failures.clone(),
        );
        m
    }
}
