//! Reads the traffic statistics of many proxies, a few at a time in each zone.

use crate::base::backends::{EnvoyQuestion, Envoys};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use ikada_model::Resource;
use ikada_traffic::{Directory, ProxyStats, StatsError};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A zone makes four calls to Envoys at a time. One is left for people who open a proxy's pages.
const READS_PER_ZONE: usize = 3;
const ZONES_AT_A_TIME: usize = 8;

/// The index of a proxy in its directory, and its statistics or why they could not be read.
pub type Reading = (usize, Result<ProxyStats, StatsError>);

async fn read_one(envoys: Arc<dyn Envoys>, index: usize, proxy: Arc<Resource>) -> Reading {
    let stats = match tokio::time::timeout(READ_TIMEOUT, envoys.ask(&proxy, EnvoyQuestion::TRAFFIC))
        .await
    {
        Ok(Ok(page)) => {
            ikada_shares::spawn_blocking(move || ProxyStats::parse(&String::from_utf8_lossy(&page)))
                .await
                .map_err(|error| StatsError::Request(error.into()))
        }
        Ok(Err(error)) => Err(StatsError::Request(error.into())),
        Err(_) => Err(StatsError::Timeout {
            limit: READ_TIMEOUT,
        }),
    };
    (index, stats)
}

/// Reads these proxies of a directory, in their order within each zone. Those that are left after
/// `time_limit` are missing from the stream.
pub fn read(
    envoys: &Arc<dyn Envoys>,
    directory: &Directory,
    proxies: &[usize],
    time_limit: Duration,
) -> BoxStream<'static, Reading> {
    let mut zones: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for index in proxies {
        let proxy = &directory.proxies[*index];
        zones
            .entry(&directory.nodes[proxy.node].zone)
            .or_default()
            .push(read_one(envoys.clone(), *index, proxy.resource.clone()));
    }
    let zones: Vec<BoxStream<'static, Reading>> = zones
        .into_values()
        .map(|reads| stream::iter(reads).buffer_unordered(READS_PER_ZONE).boxed())
        .collect();
    stream::iter(zones)
        .flatten_unordered(ZONES_AT_A_TIME)
        .take_until(tokio::time::sleep(time_limit))
        .boxed()
}
