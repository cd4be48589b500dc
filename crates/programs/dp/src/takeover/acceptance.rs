//! Decides from the admin APIs of two Envoys whether the new one has accepted all that the old one
//! serves.
//!
//! What the control plane no longer sends is not required, so a reload can change the Dataplane.
//! What the old Envoy has never accepted is not required either, and neither is a service that the
//! new one gets only at its first use.

use super::{TakeoverError, gate};
use crate::{
    delta_relay::ServiceLoader,
    listeners::{Stage, Start},
};
use ikada_dp_common::admin::{self, AdminAddress};
use ikada_model::JsonExt;
use ikada_net::backoff::Backoff;
use serde_json::Value;
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

/// The counters of every subscription.
const STATISTICS: &str = "/stats?usedonly&filter=%5C.update_(attempt%7Csuccess%7Crejected)$";
const LISTENERS: &str = "listener_manager.lds";
const CLUSTERS: &str = "cluster_manager.cds";
/// Envoy does not answer while it loads clusters.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The most names in a message, and the most bytes of Envoy's reason.
const SHOWN: usize = 5;
const MAX_REASON: usize = 1000;

#[derive(Clone, Copy, Default)]
struct Updates {
    accepted: bool,
    rejected: bool,
}

impl Updates {
    fn is_answered(self) -> bool {
        self.accepted || self.rejected
    }
}

/// The xDS subscriptions, listeners and clusters of a running Envoy.
#[derive(Default)]
pub struct ActiveConfig {
    /// By the prefix of their statistics.
    subscriptions: BTreeMap<String, Updates>,
    listeners: BTreeSet<String>,
    clusters: BTreeSet<String>,
    uptime: u64,
}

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

fn list(names: &[&String]) -> String {
    let shown = names
        .iter()
        .take(SHOWN)
        .map(|name| name.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    if names.len() > SHOWN {
        format!("{shown} and {} more", names.len() - SHOWN)
    } else {
        shown
    }
}

impl ActiveConfig {
    /// Returns `None` if nobody listens on the admin API.
    pub async fn of(admin: &AdminAddress) -> anyhow::Result<Option<ActiveConfig>> {
        let is_closed = |e: &io::Error| {
            matches!(
                e.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
            )
        };
        match get(admin, STATISTICS).await {
            Ok(statistics) => {
                let info = get_json(admin, "/server_info").await?;
                let uptime = info["uptime_all_epochs"]
                    .as_str()
                    .and_then(|text| text.trim_end_matches('s').parse().ok())
                    .unwrap_or(0);
                ActiveConfig {
                    uptime,
                    ..ActiveConfig::parse(&statistics)
                }
                .with_names(admin)
                .await
                .map(Some)
            }
            Err(e) if e.downcast_ref().is_some_and(is_closed) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub fn uptime(&self) -> Duration {
        Duration::from_secs(self.uptime)
    }

    fn parse(statistics: &str) -> ActiveConfig {
        let mut served = ActiveConfig::default();
        for (name, value) in statistics
            .lines()
            .filter(|line| !line.contains(gate::NAME))
            .filter_map(|line| line.rsplit_once(": "))
        {
            let value: u64 = value.parse().unwrap_or(0);
            let Some((subscription, event)) = name.rsplit_once(".update_") else {
                continue;
            };
            let updates = served
                .subscriptions
                .entry(subscription.to_owned())
                .or_default();
            updates.accepted |= event == "success" && value > 0;
            updates.rejected |= event == "rejected" && value > 0;
        }
        served
    }

    async fn with_names(mut self, admin: &AdminAddress) -> anyhow::Result<ActiveConfig> {
        let listeners = get_json(admin, "/listeners?format=json").await?;
        self.listeners = listeners["listener_statuses"]
            .items()
            .iter()
            .filter_map(|listener| Some(listener["name"].as_str()?.to_owned()))
            .collect();
        let clusters = get_json(
            admin,
            "/config_dump?resource=dynamic_active_clusters&mask=cluster.name",
        )
        .await?;
        self.clusters = clusters["configs"]
            .items()
            .iter()
            .filter_map(|active| Some(active["cluster"]["name"].as_str()?.to_owned()))
            .collect();
        Ok(self)
    }

    fn updates(&self, subscription: &str) -> Updates {
        self.subscriptions
            .get(subscription)
            .copied()
            .unwrap_or_default()
    }

    /// The subscriptions that the `old` Envoy has an answer for, and this one not yet.
    fn awaited(&self, old: Option<&ActiveConfig>) -> Vec<String> {
        let names: BTreeSet<&str> = self
            .subscriptions
            .keys()
            .map(String::as_str)
            .chain([CLUSTERS, LISTENERS])
            .collect();
        let is_needed = |name: &str| {
            old.map_or([CLUSTERS, LISTENERS].contains(&name), |old| {
                old.updates(name).is_answered()
            })
        };
        names
            .into_iter()
            .filter(|name| is_needed(name) && !self.updates(name).is_answered())
            .map(str::to_owned)
            .collect()
    }

    /// Names what this Envoy has rejected of that which the `old` one serves.
    fn rejected(
        &self,
        old: Option<&ActiveConfig>,
        is_held_back: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let rejected = self
            .subscriptions
            .iter()
            .filter(|(_, updates)| updates.rejected)
            .map(|(name, _)| name);
        let Some(old) = old else {
            let all: Vec<&String> = rejected.collect();
            return (!all.is_empty()).then(|| format!("updates of {}", list(&all)));
        };
        for (subscription, kind, theirs, own) in [
            (CLUSTERS, "clusters", &old.clusters, &self.clusters),
            (LISTENERS, "listeners", &old.listeners, &self.listeners),
        ] {
            let missing: Vec<&String> = theirs
                .difference(own)
                .filter(|name| !is_held_back(name))
                .collect();
            if self.updates(subscription).rejected && !missing.is_empty() {
                return Some(format!(
                    "{kind} that the old one serves: {}",
                    list(&missing)
                ));
            }
        }
        // These are routes, secrets and endpoints, each of which has a subscription of its own.
        let is_lost = |name: &&String| {
            ![CLUSTERS, LISTENERS].contains(&name.as_str())
                && old.updates(name).accepted
                && !self.updates(name).accepted
        };
        let lost: Vec<&String> = rejected.filter(is_lost).collect();
        (!lost.is_empty())
            .then(|| format!("updates that the old one has accepted: {}", list(&lost)))
    }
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
    let missing = new.awaited(old);
    if missing.is_empty() {
        return new.with_names(admin).await.map(Some);
    }
    awaited.set(format!(
        "the control plane's answer to {}",
        list(&missing.iter().collect::<Vec<_>>())
    ));
    Ok(None)
}

/// Waits until the new Envoy has its configuration, and keeps in `awaited` what it lacks. The error
/// says what it has rejected.
pub async fn wait(
    admin: &AdminAddress,
    epoch: u32,
    old: Option<&ActiveConfig>,
    loader: &ServiceLoader,
    awaited: &Cell<String>,
) -> Result<(), TakeoverError> {
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
    let start = || loader.session().map(|own| own.read_stage(Stage::start));
    loop {
        backoff.wait().await;
        let before = start();
        match poll_config(admin, epoch, old, awaited).await {
            Ok(Some(_)) if before == Some(Start::Pending) || before != start() => {
                awaited.set("the routes of its listeners".to_owned());
            }
            Ok(Some(new)) => {
                let Some(rejected) = new.rejected(old, |name| loader.is_held_back(name)) else {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// `updates` has words such as `cds:success`, and `names` has the listeners and the clusters.
    fn envoy(updates: &str, names: &str) -> ActiveConfig {
        let line = |word: &str| {
            format!(
                "{}: 1\n",
                word.replace("cds", CLUSTERS)
                    .replace("lds", LISTENERS)
                    .replace(':', ".update_")
            )
        };
        let named = |prefix: char| {
            names
                .split(' ')
                .filter(|name| name.starts_with(prefix))
                .map(str::to_owned)
                .collect()
        };
        ActiveConfig {
            listeners: named('l'),
            clusters: named('c'),
            ..ActiveConfig::parse(&updates.split(' ').map(line).collect::<String>())
        }
    }

    #[test]
    fn the_new_envoy_waits_for_what_the_old_one_has_got() {
        let old = envoy(
            "cds:success lds:success sds.ca:success cluster.gone:success cluster.mute:attempt \
             http.system_reload_gate:success",
            "",
        );
        let awaited = |updates: &str| envoy(updates, "").awaited(Some(&old));
        assert_eq!(awaited("cds:attempt"), [CLUSTERS, LISTENERS]);
        assert_eq!(
            awaited(
                "cds:success lds:rejected sds.ca:attempt cluster.mute:attempt \
                 http.system_reload_gate:attempt"
            ),
            ["sds.ca"]
        );
    }

    #[test]
    fn only_a_rejection_of_what_is_served_fails() {
        let old = envoy(
            "cds:success lds:success lds:rejected rds.a:success rds.b:rejected",
            "l1 l2 l-unused c1",
        );
        let rejected = |updates: &str, names: &str| {
            envoy(updates, names)
                .rejected(Some(&old), |name| name == "l-unused")
                .unwrap_or_default()
        };
        assert_eq!(
            rejected("cds:success lds:rejected", "l1 c1"),
            "listeners that the old one serves: l2"
        );
        assert_eq!(
            rejected("cds:rejected lds:success", "l1 l2"),
            "clusters that the old one serves: c1"
        );
        assert_eq!(
            rejected("cds:success lds:success rds.a:rejected", "l1 l2 c1"),
            "updates that the old one has accepted: rds.a"
        );
        assert_eq!(
            rejected("cds:success lds:rejected rds.b:rejected", "l1 l2 c1"),
            "",
            "the old Envoy lacks those too"
        );
        assert_eq!(
            rejected("cds:success lds:success", "l3"),
            "",
            "the control plane has removed them"
        );
        assert!(
            envoy("cds:success lds:rejected", "l1 l2 c1")
                .rejected(None, |_| false)
                .is_some()
        );
    }
}
