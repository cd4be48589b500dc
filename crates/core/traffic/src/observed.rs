//! All calls that a mesh's proxies have counted, and for how long their counters are complete.

use crate::{
    destinations::{Destination, counts_by_address, stat_name},
    directory::Directory,
    graph::inbound_clusters,
    plain_text::{PlainTextView, is_known},
    stats::ProxyStats,
};
use ikada_model::Timestamp;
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

/// How far back the counters of a proxy reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coverage {
    /// No call of the last so many seconds is missing.
    pub seconds: u64,
    /// Whether Envoy has dropped counters. It is `None` if the reading does not say.
    pub has_dropped: Option<bool>,
}

impl Coverage {
    /// Envoy drops the counters of a cluster that is removed or renamed, or that the Envoy after a
    /// hot restart has not loaded. It does not say which those were. But it cannot have dropped any
    /// since its last update of clusters.
    fn of(stats: &ProxyStats, now: Timestamp) -> Coverage {
        let has_dropped = stats.removed_clusters > 0 || stats.epoch > 0;
        let age = |millis| {
            let updated = Timestamp::from_millis(millis).system_time();
            now.system_time()
                .duration_since(updated)
                .unwrap_or_default()
                .as_secs()
        };
        let since_update = stats
            .clusters_updated_at
            .filter(|_| has_dropped)
            .map_or(u64::MAX, age);
        Coverage {
            seconds: stats.uptime_seconds.min(since_update),
            has_dropped: (has_dropped || stats.clusters_updated_at.is_some())
                .then_some(has_dropped),
        }
    }
}

/// The calls of the proxies that were read. A proxy is named by its index in the directory.
#[derive(Default)]
pub struct Observed {
    /// For each proxy that was asked, how far back its counters reach, or why it could not be read.
    pub proxies: BTreeMap<usize, Result<Coverage, StatsError>>,
    /// The clients of each destination, with the number of their calls.
    pub calls: BTreeMap<Destination, BTreeMap<usize, u64>>,
    /// The inbounds that have passed calls to their application, as a proxy and a position, with
    /// the number of those. One whose count has calls in plain text is missing, because those need
    /// no permission for an identity.
    pub served: BTreeMap<(usize, usize), u64>,
    /// The proxies that have called an instance whose service is not known: with direct access, or
    /// at an address that is no longer listed.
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
        let uptime = stats.as_ref().map_or(0, |it| it.uptime_seconds);
        for (name, cluster) in stats.iter().flat_map(|stats| &stats.clusters) {
            if let Some(position) = inbounds.get(&stat_name(name)) {
                if !has_plain_text_callers(directory, (proxy, *position), uptime) {
                    self.served
                        .insert((proxy, *position), cluster.counters.calls());
                }
                continue;
            }

            let mut destinations = directory.destinations_of(proxy, name).peekable();
            let is_by_address = name.contains("direct_access") || counts_by_address(name);
            if is_by_address && destinations.peek().is_none() {
                self.direct_clients.insert(proxy);
            }

            // Services whose names differ only in punctuation share their statistics, so any of
            // them may have been called.
            for destination in destinations {
                let count = self
                    .calls
                    .entry(destination.clone())
                    .or_default()
                    .entry(proxy)
                    .or_default();
                *count = count.saturating_add(cluster.counters.calls());
            }
        }
        let now = ikada_model::now();
        self.proxies
            .insert(proxy, stats.map(|stats| Coverage::of(&stats, now)));
    }

    /// The nodes that have served more calls than all clients have counted, each with the nodes
    /// that may have made those: they have dropped counters, and are not known to call it.
    pub fn forgotten(&self, directory: &Directory) -> BTreeMap<usize, BTreeSet<usize>> {
        let may_forget = |reading: &Result<Coverage, StatsError>| {
            reading
                .as_ref()
                .is_ok_and(|it| it.has_dropped != Some(false))
        };
        let forgetful: BTreeSet<usize> = self
            .proxies
            .iter()
            .filter(|(_, reading)| may_forget(reading))
            .map(|(proxy, _)| directory.proxies[*proxy].node)
            .collect();
        let node_of =
            |(proxy, position): &(usize, usize)| directory.proxies[*proxy].inbound_nodes[*position];
        let mut served = BTreeMap::<usize, u64>::new();
        for (inbound, count) in self.served.iter().filter(|_| !forgetful.is_empty()) {
            let total = served.entry(node_of(inbound)).or_default();
            *total = total.saturating_add(*count);
        }
        // The calls to a name with several nodes behind it may all have gone to any of them.
        let mut known = BTreeMap::<usize, BTreeSet<usize>>::new();
        for (destination, clients) in &self.calls {
            let inbounds = directory
                .target(destination)
                .into_iter()
                .flat_map(|it| &it.inbounds);
            for node in inbounds.map(node_of).collect::<BTreeSet<_>>() {
                for (client, count) in clients {
                    served
                        .entry(node)
                        .and_modify(|left| *left = left.saturating_sub(*count));
                    known
                        .entry(node)
                        .or_default()
                        .insert(directory.proxies[*client].node);
                }
            }
        }
        served
            .into_iter()
            .filter(|(_, left)| *left > 0)
            .map(|(node, _)| {
                let mut clients = &forgetful - &known.remove(&node).unwrap_or_default();
                clients.remove(&node);
                (node, clients)
            })
            .filter(|(_, clients)| !clients.is_empty())
            .collect()
    }
}

/// Whether an inbound has passed on plain text within so many seconds.
fn has_plain_text_callers(directory: &Directory, inbound: (usize, usize), seconds: u64) -> bool {
    let (proxy, position) = inbound;
    let own_zone = directory.own_zone.as_deref();
    let now = ikada_model::now();
    let view = PlainTextView::new(&directory.world, &directory.mesh, own_zone, now);

    let proxy = &directory.proxies[proxy];
    let callers = view.callers(&proxy.resource).iter();
    let mut own = callers.filter(|it| Some(it.port.into()) == proxy.port(position));
    own.any(|it| is_known(it) && view.seconds_ago(it) <= seconds)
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
