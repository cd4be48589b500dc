//! All calls that a mesh's proxies have counted since their Envoys started.

use crate::{
    destinations::{Destination, stat_name},
    directory::Directory,
    graph::inbound_clusters,
    stats::ProxyStats,
};
use std::collections::{BTreeMap, BTreeSet};

/// Why the statistics of a proxy could not be read.
#[derive(Debug, thiserror::Error)]
pub enum StatsError {
    #[error("its Envoy has no statistics")]
    Disabled,
    #[error("{0}")]
    Request(Box<dyn std::error::Error + Send + Sync>),
    #[error("its Envoy did not answer within {limit:?}")]
    Timeout { limit: std::time::Duration },
    #[error("it is not connected")]
    NotConnected,
    #[error("the time ran out before it was asked")]
    NotAsked,
}

/// The calls of the proxies that were read. A proxy is named by its index in the directory.
#[derive(Default)]
pub struct Observed {
    /// For each proxy that was asked, the seconds since its Envoy started, or why it could not be
    /// read.
    pub proxies: BTreeMap<usize, Result<u64, StatsError>>,
    /// The clients of each destination, with the number of their calls.
    pub calls: BTreeMap<Destination, BTreeMap<usize, u64>>,
    /// The inbounds that have passed a call to their application, as a proxy and a position.
    pub served: BTreeSet<(usize, usize)>,
    /// The proxies that have called an instance by its own address. Their statistics do not name
    /// its service.
    pub direct_clients: BTreeSet<usize>,
}

impl Observed {
    /// Adds the one reading of a proxy.
    pub fn add(
        &mut self,
        directory: &Directory,
        proxy: usize,
        stats: Result<ProxyStats, StatsError>,
    ) {
        let stats = match stats {
            // An Envoy whose statistics are switched off would look as if it had called nothing.
            Ok(stats) if stats.concurrency == 0 => Err(StatsError::Disabled),
            other => other,
        };
        let inbounds = inbound_clusters(&directory.proxies[proxy]);
        for (name, cluster) in stats.iter().flat_map(|stats| &stats.clusters) {
            if let Some(position) = inbounds.get(&stat_name(name)) {
                self.served.insert((proxy, *position));
                continue;
            }
            if name.contains("direct_access") {
                self.direct_clients.insert(proxy);
            }
            // Services whose names differ only in punctuation share their statistics, so any of
            // them may have been called.
            for destination in directory.destinations(name) {
                let count = self
                    .calls
                    .entry(destination.clone())
                    .or_default()
                    .entry(proxy)
                    .or_default();
                *count = count.saturating_add(cluster.counters.calls());
            }
        }
        self.proxies
            .insert(proxy, stats.map(|stats| stats.uptime_seconds));
    }
}

/// A time in its largest whole unit.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}
