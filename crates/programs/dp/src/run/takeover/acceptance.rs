//! Asks the admin APIs of two Envoys, until the relay can tell whether the new one has accepted all
//! that the old one serves.

use super::TakeoverError;
use crate::xds::RelayDriver;
use ikada_dp_common::admin::{self, AdminAddress};
use ikada_model::JsonExt;
use ikada_net::backoff::Backoff;
use ikada_relay::{ActiveConfig, ListenerStart};
use serde_json::Value;
use std::{cell::Cell, time::Duration};

/// The counters of every subscription.
const STATISTICS: &str = "/stats?usedonly&filter=%5C.update_(attempt%7Csuccess%7Crejected)$";
/// Envoy does not answer while it loads clusters.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The most bytes of Envoy's reason in a message.
const MAX_REASON: usize = 1000;

async fn get(admin: &AdminAddress, path: &str) -> anyhow::Result<String> {
    let answer = admin::fetch(admin, http::Request::get(path), TIMEOUT).await?;
    anyhow::ensure!(
        answer.status().is_success(),
        "Envoy's admin API returned {} for {path}",
        answer.status()
    );
    Ok(String::from_utf8_lossy(answer.body()).into_owned())
}

async fn get_json(admin: &AdminAddress, path: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&get(admin, path).await?)?)
}

/// Returns `None` if nobody listens on the admin API.
pub async fn active_config(admin: &AdminAddress) -> anyhow::Result<Option<ActiveConfig>> {
    let mut config = match get(admin, STATISTICS).await {
        Ok(statistics) => ActiveConfig::parse(&statistics),
        Err(e) if admin::is_closed(&e) => return Ok(None),
        Err(e) => return Err(e),
    };

    let info = get_json(admin, "/server_info").await?;
    let uptime = info["uptime_all_epochs"]
        .as_str()
        .and_then(|text| text.trim_end_matches('s').parse().ok())
        .unwrap_or(0);
    config.uptime = Duration::from_secs(uptime);
    with_names(config, admin).await.map(Some)
}

async fn with_names(
    mut config: ActiveConfig,
    admin: &AdminAddress,
) -> anyhow::Result<ActiveConfig> {
    let listeners = get_json(admin, "/listeners?format=json").await?;
    config.listeners = listeners["listener_statuses"]
        .items()
        .iter()
        .filter_map(|listener| Some(listener["name"].as_str()?.to_owned()))
        .collect();
    let clusters = get_json(
        admin,
        "/config_dump?resource=dynamic_active_clusters&mask=cluster.name",
    )
    .await?;
    config.clusters = clusters["configs"]
        .items()
        .iter()
        .filter_map(|active| Some(active["cluster"]["name"].as_str()?.to_owned()))
        .collect();
    Ok(config)
}

/// Envoy keeps its reasons only for listeners.
async fn reason(admin: &AdminAddress) -> String {
    let dump = get_json(
        admin,
        "/config_dump?resource=dynamic_listeners&mask=error_state.details",
    )
    .await
    .unwrap_or_default();
    match dump["configs"]
        .items()
        .iter()
        .find_map(|listener| listener["error_state"]["details"].as_str())
    {
        Some(details) => details[..details.floor_char_boundary(MAX_REASON)].to_owned(),
        None => "the proxy's log has Envoy's reason".to_owned(),
    }
}

/// Returns `None` until the Envoy of this epoch has all its answers.
async fn poll_config(
    admin: &AdminAddress,
    epoch: u32,
    old: Option<&ActiveConfig>,
    awaited: &Cell<String>,
) -> anyhow::Result<Option<ActiveConfig>> {
    // On a TCP port the old Envoy answers at first.
    if get_json(admin, "/server_info").await?["command_line_options"]["restart_epoch"] != epoch {
        return Ok(None);
    }
    let new = ActiveConfig::parse(&get(admin, STATISTICS).await?);
    let Some(missing) = new.describe_awaited(old) else {
        return with_names(new, admin).await.map(Some);
    };
    awaited.set(format!("the control plane's answer to {missing}"));
    Ok(None)
}

/// Waits until the new Envoy has its configuration, and keeps in `awaited` what it lacks. The error
/// says what it has rejected.
pub async fn wait(
    admin: &AdminAddress,
    epoch: u32,
    old: Option<&ActiveConfig>,
    driver: &RelayDriver,
    awaited: &Cell<String>,
) -> Result<(), TakeoverError> {
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
    loop {
        backoff.wait().await;
        let before = driver.listener_start();
        match poll_config(admin, epoch, old, awaited).await {
            Ok(Some(_))
                if before == Some(ListenerStart::Pending) || before != driver.listener_start() =>
            {
                awaited.set("the routes of its listeners".to_owned());
            }
            Ok(Some(new)) => {
                let rejected = driver.read(|relay| relay.rejected_in_takeover(&new, old));
                let Some(rejected) = rejected.unwrap_or_else(|| new.rejected(old)) else {
                    return Ok(());
                };
                let reason = reason(admin).await;
                return Err(TakeoverError::Rejected(format!("{rejected} ({reason})")));
            }
            Ok(None) => {}
            Err(e) => tracing::debug!("the new Envoy does not answer yet: {e:#}"),
        }
    }
}
