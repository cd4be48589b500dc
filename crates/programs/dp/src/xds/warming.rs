//! Tells the relay which clusters have become warm, and how long the others have taken.

use super::RelayDriver;
use ikada_dp_common::admin::{self, AdminAddress};
use ikada_relay::{ActiveCluster, EnvoyRole, SessionEvent, WARMING_TICK};
use serde::{Deserialize, de::DeserializeOwned};
use std::{sync::Arc, time::Duration};

const LOG_TARGET: &str = "ikada_dp::first_use::warming";

const ACTIVE_CLUSTERS: &str =
    "/config_dump?resource=dynamic_active_clusters&mask=cluster.name,version_info";
/// Envoy does not answer while it loads clusters. That time does not count as a wait.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
struct ServerInfo {
    command_line_options: Options,
}

#[derive(Deserialize)]
struct Options {
    restart_epoch: u32,
}

#[derive(Deserialize)]
struct ConfigDump {
    #[serde(default)]
    configs: Vec<DumpedCluster>,
}

#[derive(Deserialize)]
struct DumpedCluster {
    #[serde(default)]
    version_info: String,
    cluster: Cluster,
}

#[derive(Deserialize)]
struct Cluster {
    name: String,
}

async fn get<T: DeserializeOwned>(admin: &AdminAddress, path: &str) -> anyhow::Result<T> {
    let response = admin::fetch(admin, http::Request::get(path), ADMIN_TIMEOUT).await?;
    Ok(serde_json::from_slice(response.body())?)
}

/// Asks the Envoy with this restart epoch. During a hot restart another one may have its address.
async fn active_clusters(admin: &AdminAddress, epoch: u32) -> anyhow::Result<Vec<ActiveCluster>> {
    let info: ServerInfo = get(admin, "/server_info").await?;
    let found = info.command_line_options.restart_epoch;
    anyhow::ensure!(found == epoch, "the Envoy of epoch {found} has answered");

    let dump: ConfigDump = get(admin, ACTIVE_CLUSTERS).await?;
    let clusters = dump.configs.into_iter().map(|dumped| ActiveCluster {
        name: dumped.cluster.name,
        version: dumped.version_info,
    });
    Ok(clusters.collect())
}

async fn probe(admins: &[AdminAddress], epoch: u32) -> Option<Vec<ActiveCluster>> {
    for admin in admins {
        match active_clusters(admin, epoch).await {
            Ok(clusters) => return Some(clusters),
            Err(e) => {
                tracing::debug!(target: LOG_TARGET, "cannot learn which clusters are warm: {e:#}")
            }
        }
    }
    None
}

impl RelayDriver {
    /// Follows the clusters that warm, until dropped. The Envoy with this restart `epoch` and its
    /// predecessor each have one of the `admins`.
    pub async fn watch_warming(self: Arc<Self>, admins: Vec<AdminAddress>, epoch: u32) {
        let roles = [EnvoyRole::Own, EnvoyRole::Predecessor];
        let is_warming = |role| self.session_is(role, |it| it.state().is_warming());
        loop {
            self.until(|| roles.into_iter().any(is_warming)).await;
            tokio::time::sleep(WARMING_TICK).await;

            for (role, epoch) in roles.into_iter().zip((0..=epoch).rev()) {
                if !is_warming(role) {
                    continue;
                }
                if self.session_is(role, |it| it.state().needs_probe())
                    && let Some(clusters) = probe(&admins, epoch).await
                {
                    self.handle_for(role, SessionEvent::ClustersActive(clusters));
                }
                self.handle_for(role, SessionEvent::WarmingTick);
            }
        }
    }
}
