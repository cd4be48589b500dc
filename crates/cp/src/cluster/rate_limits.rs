//! Asks each proxy with a MeshGlobalRateLimit whether it reaches its rate limit service.

use ikada_api::{EnvoyQuestion, Envoys};
use ikada_api_types::check::Finding;
use ikada_model::Resource;
use std::{sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

/// The proxies that are asked at a time, and the time for all of them.
const AT_ONCE: usize = 4;
const TIME_LIMIT: Duration = Duration::from_secs(5);

/// Proxies that have not answered in time are reported as unknown.
pub(super) async fn findings(envoys: &Arc<dyn Envoys>, proxies: Vec<Arc<Resource>>) -> Vec<Finding> {
    let (total, mut read, mut all) = (proxies.len(), 0, Vec::new());
    let mut reason = format!("they were not read within {} s", TIME_LIMIT.as_secs());
    let (mut waiting, mut questions, deadline) = (proxies.into_iter(), JoinSet::new(), Instant::now() + TIME_LIMIT);
    loop {
        for proxy in waiting.by_ref().take(AT_ONCE - questions.len()) {
            let envoys = envoys.clone();
            questions.spawn(async move { (envoys.ask(&proxy, EnvoyQuestion::TRAFFIC).await, proxy) });
        }
        let Ok(Some(Ok((page, proxy)))) = timeout_at(deadline, questions.join_next()).await else { break };
        match page {
            Ok(page) => {
                read += 1;
                all.extend(ikada_checks::of_rate_limit_stats(&proxy.key, &String::from_utf8_lossy(&page)));
            }
            Err(e) => reason = e.to_string(),
        }
    }
    all.extend(ikada_checks::of_unread_rate_limits(total - read, total, &reason));
    all
}
