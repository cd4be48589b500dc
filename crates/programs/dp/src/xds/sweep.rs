//! Asks Envoy which retired filter chains and withdrawn addresses still have connections.

use super::RelayDriver;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    logging::ThrottledWarning,
};
use ikada_envoy::listed::connections_gauge;
use ikada_first_use::listed;
use ikada_listeners::GAUGE_PREFIX;
use ikada_net::backoff::Backoff;
use ikada_relay::{EnvoyRole, SessionEvent};
use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// Envoy's workers get this long to give new connections to the successor of a chain.
const GRACE: Duration = Duration::from_secs(2);
/// A question makes Envoy read all its gauges, and a connection can last for weeks.
const INTERVAL: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(300));
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Sweeps the listeners of the own Envoy until dropped. The `admin` API must be that of this Envoy,
/// which is not so during a takeover.
pub async fn sweep(driver: Arc<RelayDriver>, admin: Option<AdminAddress>) {
    let admin = admin.as_ref();
    tokio::join!(
        sweep_chains(&driver, admin),
        sweep_withdrawn(&driver, admin)
    );
}

async fn sweep_chains(driver: &RelayDriver, admin: Option<&AdminAddress>) {
    let mut interval = INTERVAL;
    let warning = ThrottledWarning::default();
    let revision = || driver.read(|relay| relay.own().stage().revision());
    loop {
        let known = revision();
        let changed = driver.until(|| revision() != known);
        if !driver.is(|relay| relay.own().stage().has_leftovers()) {
            changed.await;
            interval.reset();
            continue;
        }
        let retired = driver.read(|relay| relay.own().stage().retired());
        let retired = retired.unwrap_or_default();
        sleep(GRACE).await;
        let gauges = match admin.filter(|_| !retired.is_empty()) {
            Some(admin) => gauges(admin, GAUGE_PREFIX).await.unwrap_or_else(|e| {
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
        let counted = SessionEvent::ConnectionsCounted(connections.collect());
        driver.handle_for(EnvoyRole::Own, counted);
        if timeout(interval.next_delay(), changed).await.is_ok() {
            interval.reset();
        }
    }
}

/// Each question covers all addresses, so it waits for its turn even if more are withdrawn.
async fn sweep_withdrawn(driver: &RelayDriver, admin: Option<&AdminAddress>) {
    let Some(admin) = admin else { return };
    let mut interval = INTERVAL;
    let warning = ThrottledWarning::default();
    let revision = || driver.read(|relay| relay.own().state().revision());
    let filter = format!("listener.{}_.*downstream_cx_active", listed::NAME);

    loop {
        let known = revision();
        let withdrawn = driver.read(|relay| relay.own().state().withdrawn_addresses().collect());
        let mut withdrawn: Vec<SocketAddr> = withdrawn.unwrap_or_default();
        if withdrawn.is_empty() {
            driver.until(|| revision() != known).await;
            interval.reset();
            continue;
        }

        sleep(GRACE).await;
        match gauges(admin, &filter).await {
            Ok(gauges) => {
                withdrawn.retain(|it| gauges.get(&connections_gauge(*it)).is_none_or(|n| *n == 0));
                driver.handle_for(EnvoyRole::Own, SessionEvent::WithdrawnIdle(withdrawn));
            }
            Err(e) => warning.log(format_args!(
                "cannot count the connections to withdrawn addresses, so their listeners stay: \
                 {e:#}"
            )),
        }
        sleep(interval.next_delay()).await;
    }
}

async fn gauges(admin: &AdminAddress, filter: &str) -> anyhow::Result<HashMap<String, u64>> {
    let request = http::Request::get(format!("/stats?type=Gauges&filter={filter}"));
    let answer = admin::fetch(admin, request, ADMIN_TIMEOUT).await?;
    let gauges = str::from_utf8(answer.body())?.lines().filter_map(|line| {
        let (name, value) = line.rsplit_once(": ")?;
        Some((name.to_owned(), value.parse().ok()?))
    });
    Ok(gauges.collect())
}
