//! Asks each proxy with a MeshGlobalRateLimit whether it reaches its rate limit service.

use ikada_api::{EnvoyQuestion, Envoys};
use ikada_api_types::check::Finding;
use ikada_checks::RateLimitCalls;
use ikada_model::{Key, Resource};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

/// The proxies that are asked at a time, and the time for all of them.
const AT_ONCE: usize = 4;
const TIME_LIMIT: Duration = Duration::from_secs(5);

/// A proxy whose first reading has failures is read again after this time, because the failures may
/// be old.
const INTERVAL: Duration = Duration::from_secs(1);

pub(super) type Readings = BTreeMap<Key, RateLimitCalls>;

/// The pages of the proxies that have answered by the deadline, and the reason why one has not.
async fn read(
    envoys: &Arc<dyn Envoys>,
    proxies: Vec<Arc<Resource>>,
    deadline: Instant,
) -> (Vec<(Arc<Resource>, String)>, String) {
    let mut pages = Vec::new();
    let mut reason = format!("they were not read within {} s", TIME_LIMIT.as_secs());
    let mut waiting = proxies.into_iter();
    let mut questions = JoinSet::new();
    loop {
        for proxy in waiting.by_ref().take(AT_ONCE - questions.len()) {
            let envoys = envoys.clone();
            questions
                .spawn(async move { (envoys.ask(&proxy, EnvoyQuestion::TRAFFIC).await, proxy) });
        }
        let Ok(Some(Ok((page, proxy)))) = timeout_at(deadline, questions.join_next()).await else {
            return (pages, reason);
        };
        match page {
            Ok(page) => pages.push((
                proxy,
                String::from_utf8_lossy(&page)
                    .lines()
                    .filter(|line| line.contains("ratelimit"))
                    .collect::<Vec<_>>()
                    .join("\n"),
            )),
            Err(e) => reason = e.to_string(),
        }
    }
}

/// Proxies that have not answered in time are reported as unknown.
pub(super) async fn findings(
    envoys: &Arc<dyn Envoys>,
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
    let (pages, reason) = read(envoys, proxies, Instant::now() + TIME_LIMIT).await;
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
        for (proxy, page) in read(envoys, failing.clone(), Instant::now() + INTERVAL)
            .await
            .0
        {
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
