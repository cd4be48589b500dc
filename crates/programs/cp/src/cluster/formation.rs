//! The part of a node that runs in a StatefulSet (`raft.join.statefulSet`).

use crate::tls::Identity;
use anyhow::{Context, Result};
use ikada_cluster::{ClusterNode, Join};
use ikada_config::Config;
use std::{path::Path, sync::Arc};

#[cfg(feature = "kubernetes")]
async fn of(c: &Config) -> Result<Option<ikada_k8s::formation::Formation>> {
    let Some((namespace, name)) = &c.raft.stateful_set else {
        return Ok(None);
    };
    let kubeconfig = c.kubernetes.as_ref().and_then(|k| k.kubeconfig.as_deref());
    ikada_k8s::formation::Formation::new(kubeconfig, namespace, name)
        .await
        .map(Some)
}

/// Waits until a node with an empty data directory may join a cluster, or create one (`None`).
#[cfg(feature = "kubernetes")]
pub async fn wait(c: &Config, pod: &str) -> Result<Option<Join>> {
    let Some(formation) = of(c).await? else {
        return Ok(None);
    };
    formation.wait(pod, &c.raft.advertise, c.raft.learner).await
}

/// Does the leader's part whenever this node leads. `identity` is the certificate that proxies or
/// zones see.
#[cfg(feature = "kubernetes")]
pub async fn lead(c: Arc<Config>, node: Arc<ClusterNode>, identity: Option<Identity>) {
    match of(&c).await {
        Ok(Some(formation)) => {
            formation
                .lead(node, move || {
                    Some(identity.as_ref()?.current()?.anchor_pem.clone())
                })
                .await
        }
        Ok(None) => {}
        Err(error) => {
            tracing::error!("{error:#}; a Pod with an empty volume may not be able to join")
        }
    }
}

/// Leaves the cluster if this node stops because its StatefulSet was scaled down.
#[cfg(feature = "kubernetes")]
pub async fn leave_if_surplus(c: &Config, node: &ClusterNode) {
    if let Ok(Some(formation)) = of(c).await {
        formation.leave_if_surplus(node).await;
    }
}

/// A StatefulSet that grows again gives a Pod the volume of a member that has left. This moves that
/// data to `DIRECTORY.removed`, so that the node joins as a new member.
pub fn set_aside(data_dir: &Path) -> Result<()> {
    let aside = data_dir.with_added_extension("removed");
    if aside.exists() {
        std::fs::remove_dir_all(&aside)
            .with_context(|| format!("cannot delete {}", aside.display()))?;
    }
    std::fs::rename(data_dir, &aside)
        .with_context(|| format!("cannot move {} away", data_dir.display()))?;
    tracing::info!(
        old_data = %aside.display(),
        "this volume's member was removed from the cluster; joining as a new member"
    );
    Ok(())
}

#[cfg(not(feature = "kubernetes"))]
pub async fn leave_if_surplus(_: &Config, _: &ClusterNode) {}

#[cfg(not(feature = "kubernetes"))]
pub async fn wait(c: &Config, _: &str) -> Result<Option<Join>> {
    anyhow::ensure!(
        c.raft.stateful_set.is_none(),
        "raft.join.statefulSet needs a build with the feature `kubernetes`"
    );
    Ok(None)
}

#[cfg(not(feature = "kubernetes"))]
pub async fn lead(_: Arc<Config>, _: Arc<ClusterNode>, _: Option<Identity>) {}
