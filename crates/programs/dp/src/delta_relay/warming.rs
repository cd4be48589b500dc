//! Tells the relays which clusters have become warm, and how long the others have taken.

use super::{
    RelaySession, ServiceLoader,
    state::{RelayState, TICK, WARMING_LIMIT},
};
use ikada_dp_common::admin::{self, AdminAddress};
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
    configs: Vec<ActiveCluster>,
}

#[derive(Deserialize)]
struct ActiveCluster {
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
    Ok(get::<ConfigDump>(admin, ACTIVE_CLUSTERS).await?.configs)
}

async fn probe(session: &RelaySession, admins: &[AdminAddress], epoch: u32) {
    for admin in admins {
        match active_clusters(admin, epoch).await {
            Ok(clusters) => {
                return session.step(|state| {
                    for active in clusters {
                        state.on_cluster_active(&active.cluster.name, &active.version_info);
                    }
                });
            }
            Err(e) => {
                tracing::debug!(target: LOG_TARGET, "cannot learn which clusters are warm: {e:#}")
            }
        }
    }
}

fn tick(state: &mut RelayState) {
    for cluster in state.tick() {
        tracing::warn!(
            target: LOG_TARGET,
            %cluster,
            "a cluster is not warm after {WARMING_LIMIT:?}, so calls no longer wait for it: check \
             its name server and its health check"
        );
    }
}

impl ServiceLoader {
    /// Follows the clusters that warm, until dropped. The Envoy with this restart `epoch` and its
    /// predecessor each have one of the `admins`.
    pub async fn watch_warming(self: Arc<Self>, admins: Vec<AdminAddress>, epoch: u32) {
        loop {
            self.until(|| self.sessions().any(|one| one.read(RelayState::is_warming)))
                .await;
            tokio::time::sleep(TICK).await;
            for (session, epoch) in self.sessions().zip((0..=epoch).rev()) {
                if !session.read(RelayState::is_warming) {
                    continue;
                }
                if session.read(RelayState::needs_probe) {
                    probe(&session, &admins, epoch).await;
                }
                session.step(tick);
            }
        }
    }
}
