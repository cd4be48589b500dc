//! The part of a node that runs in a StatefulSet (`raft.join.statefulSet`).

use crate::tls::Identity;
use anyhow::Result;
use ikada_cluster::{ClusterNode, Join};
use ikada_config::Config;
use std::sync::Arc;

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
