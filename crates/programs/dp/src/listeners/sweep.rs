//! Asks Envoy which retired filter chains still have connections.

use super::Stage;
use crate::delta_relay::RelaySession;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    logging::ThrottledWarning,
};
use ikada_listeners::GAUGE_PREFIX;
use ikada_net::backoff::Backoff;
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// Envoy's workers get this long to give new connections to the successor of a chain.
const GRACE: Duration = Duration::from_secs(2);
/// A question makes Envoy read all its gauges, and a connection can last for weeks.
const INTERVAL: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(300));
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Sweeps the listeners of a session until dropped. The `admin` API must be that of its Envoy,
/// which is not so during a takeover.
pub async fn sweep(session: Arc<RelaySession>, admin: Option<AdminAddress>) {
    let mut interval = INTERVAL;
    let warning = ThrottledWarning::default();
    loop {
        let revision = session.read_stage(Stage::revision);
        let changed = session.until_stage(|stage| stage.revision() != revision);
        if !session.read_stage(Stage::has_leftovers) {
            changed.await;
            interval.reset();
            continue;
        }
        let retired = session.read_stage(Stage::retired);
        sleep(GRACE).await;
        let gauges = match admin.as_ref().filter(|_| !retired.is_empty()) {
            Some(admin) => gauges(admin).await.unwrap_or_else(|e| {
                warning.log(format_args!(
                    "cannot count the connections of earlier filter chains, so they stay: {e:#}"
                ));
                HashMap::new()
            }),
            None => HashMap::new(),
        };
        let connections = retired
            .iter()
            .filter_map(|chain| Some((chain.retirement, *gauges.get(&chain.gauge)?)));
        session.step_stage(|stage| stage.on_counted(connections.collect()));
        if timeout(interval.next_delay(), changed).await.is_ok() {
            interval.reset();
        }
    }
}

async fn gauges(admin: &AdminAddress) -> anyhow::Result<HashMap<String, u64>> {
    let request = http::Request::get(format!("/stats?type=Gauges&filter={GAUGE_PREFIX}"));
    let answer = admin::fetch(admin, request, ADMIN_TIMEOUT).await?;
    let gauges = str::from_utf8(answer.body())?.lines().filter_map(|line| {
        let (name, value) = line.rsplit_once(": ")?;
        Some((name.to_owned(), value.parse().ok()?))
    });
    Ok(gauges.collect())
}
