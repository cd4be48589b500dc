//! Asks each proxy with a MeshGlobalRateLimit whether it reaches its rate limit service.

use futures::StreamExt;
use ikada_api::TrafficCollector;
use ikada_api_types::check::Finding;
use ikada_checks::RateLimitCalls;
use ikada_model::{Key, Resource};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::sleep;

/// The time for reading all proxies.
const TIME_LIMIT: Duration = Duration::from_secs(5);

/// A proxy whose first reading has failures is read again after this time, because the failures may
/// be old.
const INTERVAL: Duration = Duration::from_secs(1);

pub(super) type Readings = BTreeMap<Key, RateLimitCalls>;

/// The pages of the proxies that have answered in time, and the reason why one has not.
async fn read(
    collector: &Arc<TrafficCollector>,
    proxies: Vec<Arc<Resource>>,
    time_limit: Duration,
) -> (Vec<(Arc<Resource>, String)>, String) {
    let mut pages = Vec::new();
    let mut reason = format!("they were not read within {} s", TIME_LIMIT.as_secs());
    let mut readings = collector.read_each(
        Vec::from_iter(proxies.iter().cloned().enumerate()),
        time_limit,
    );

    while let Some((index, page)) = readings.next().await {
        match page {
            Ok(page) => {
                let lines = page.text.lines().filter(|line| line.contains("ratelimit"));
                pages.push((proxies[index].clone(), Vec::from_iter(lines).join("\n")));
            }
            Err(error) => reason = error.to_string(),
        }
    }
    (pages, reason)
}

/// Proxies that have not answered in time are reported as unknown.
pub(super) async fn findings(
    collector: &Arc<TrafficCollector>,
    readings: &mut Readings,
    proxies: Vec<Arc<Resource>>,
) -> Vec<Finding> {
    *readings = proxies
        .iter()
        .map(|proxy| {
            (
                proxy.key.clone(),
                readings.get(&proxy.key).copied().unwrap_or_default(),
            )
        })
        .collect();
    let (pages, reason) = read(collector, proxies, TIME_LIMIT).await;
    let mut all = Vec::from_iter(ikada_checks::of_unread_rate_limits(
        readings.len() - pages.len(),
        readings.len(),
        &reason,
    ));
    let mut failing = Vec::new();
    for (proxy, page) in pages {
        let calls = readings.entry(proxy.key.clone()).or_default();
        calls.read(&page);
        match ikada_checks::of_rate_limit_stats(&proxy.key, &page) {
            Some(unreachable) => all.push(unreachable),
            None if calls.may_be_old() => failing.push(proxy),
            None => all.extend(calls.finding(&proxy.key)),
        }
    }
    if !failing.is_empty() {
        sleep(INTERVAL).await;
        for (proxy, page) in read(collector, failing.clone(), INTERVAL).await.0 {
            readings.entry(proxy.key.clone()).or_default().read(&page);
        }
    }
    all.extend(
        failing
            .iter()
            .filter_map(|proxy| readings.get(&proxy.key)?.finding(&proxy.key)),
    );
    all
}
