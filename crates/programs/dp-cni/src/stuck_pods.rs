//! Evicts the Pods that have started on this node before the plugin was installed.
//!
//! A runtime runs the plugin only when it creates a Pod's network, so such a Pod never gets its
//! rules, and fails their validation for ever. Its controller replaces it.
//!
//! Only the Pods that exist at the installation are candidates. A replacement that fails for
//! another reason therefore stays, with its log.

use crate::{
    annotations::needs_plugin,
    api::{Credentials, Metadata},
};
use anyhow::Context;
use ikada_dp_common::logging::ThrottledWarning;
use serde::Deserialize;
use std::{collections::BTreeSet, time::Duration};

const INTERVAL: Duration = Duration::from_secs(10);
/// A candidate may first have to pull its images, for which this leaves half an hour.
const ROUNDS: u32 = 180;
/// After a reboot, a Pod's status can still be that from before it for so many rounds.
const STALE_ROUNDS: u32 = 6;
/// The exit code of `ikada-dp` after an error. A reboot or a kill gives another.
const FAILURE: i32 = 1;

#[derive(Deserialize)]
struct PodList {
    items: Vec<Pod>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Pod {
    metadata: Metadata,
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodStatus {
    init_container_statuses: Vec<ContainerStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    name: String,
    ready: bool,
    state: ContainerState,
    last_state: ContainerState,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ContainerState {
    terminated: Option<Termination>,
    waiting: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Termination {
    exit_code: i32,
}

impl Pod {
    /// Whether it needs the plugin, and would be replaced.
    fn is_candidate(&self) -> bool {
        let metadata = &self.metadata;
        needs_plugin(&metadata.annotations)
            && metadata.deletion_timestamp.is_none()
            && metadata.owner_references.iter().any(|it| it.controller)
    }

    /// A gateway has no `kuma-validation`, and its sidecar validates the rules.
    fn validator(&self) -> Option<&ContainerStatus> {
        let statuses = &self.status.init_container_statuses;
        let named = |name: &str| statuses.iter().find(|status| status.name == name);
        named("kuma-validation").or_else(|| named("kuma-sidecar"))
    }

    fn has_failed_validation(&self) -> bool {
        let Some(validator) = self.validator() else {
            return false;
        };

        // A container that runs again may succeed this time.
        let latest = if validator.state.waiting.is_some() {
            &validator.last_state
        } else {
            &validator.state
        };
        let exit_code = latest.terminated.as_ref().map(|it| it.exit_code);
        exit_code == Some(FAILURE)
    }
}

/// The candidates on one node.
struct Candidates {
    node: String,
    /// The uids of the first list.
    uids: Option<BTreeSet<String>>,
    rounds: u32,
}

impl Candidates {
    fn new(node: String) -> Candidates {
        Candidates {
            node,
            uids: None,
            rounds: 0,
        }
    }

    /// Returns those of the node's Pods that must be evicted.
    fn stuck(&mut self, mut pods: Vec<Pod>) -> Vec<Metadata> {
        self.rounds += 1;
        pods.retain(Pod::is_candidate);
        if self.rounds > STALE_ROUNDS {
            pods.retain(|pod| pod.validator().is_none_or(|it| !it.ready));
        }

        let present: BTreeSet<String> = pods.iter().map(|pod| pod.metadata.uid.clone()).collect();
        let uids = self.uids.get_or_insert_with(|| present.clone());
        uids.retain(|uid| present.contains(uid));

        pods.into_iter()
            .filter(|pod| uids.contains(&pod.metadata.uid) && pod.has_failed_validation())
            .map(|pod| pod.metadata)
            .collect()
    }

    async fn evict_stuck(&mut self, warning: &ThrottledWarning) -> anyhow::Result<()> {
        let api = Credentials::of_pod()?;
        // With this version, the API server answers from its cache.
        let path = format!(
            "/api/v1/pods?resourceVersion=0&fieldSelector=spec.nodeName%3D{}",
            self.node
        );
        let pods: PodList = api.get(&path).await?.context("there is no list of Pods")?;

        for pod in self.stuck(pods.items) {
            match api.evict(&pod).await {
                Ok(()) => tracing::info!(
                    namespace = pod.namespace,
                    name = pod.name,
                    "evicted a Pod that started before the CNI plugin"
                ),
                Err(e) => warning.log(format_args!(
                    "cannot evict a Pod that started before the CNI plugin: {e:#}"
                )),
            }
        }
        Ok(())
    }
}

/// Runs after the plugin was installed, until no candidate is left or [`ROUNDS`] have passed.
pub async fn evict() {
    let Ok(node) = std::env::var("NODE_NAME") else {
        tracing::warn!("NODE_NAME is not set, so no stuck Pod is evicted");
        return;
    };
    let mut candidates = Candidates::new(node);
    let warning = ThrottledWarning::default();

    for _ in 0..ROUNDS {
        if let Err(e) = candidates.evict_stuck(&warning).await {
            warning.log(format_args!("cannot list the node's Pods: {e:#}"));
        }
        if candidates.uids.as_ref().is_some_and(BTreeSet::is_empty) {
            return;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_k8s_annotations::{CNI_NETWORK, CNI_NETWORKS, INJECTED};
    use serde_json::{Value, json};

    fn waiting_after(name: &str, exit_code: i32) -> Value {
        let last = json!({"terminated": {"exitCode": exit_code}});
        json!({"name": name, "state": {"waiting": {}}, "lastState": last})
    }

    fn pod(name: &str, init_containers: &[Value]) -> Value {
        let metadata = json!({
            "name": name,
            "uid": name,
            "annotations": {CNI_NETWORKS.key: CNI_NETWORK, INJECTED.key: "true"},
            "ownerReferences": [{"controller": true}],
        });
        json!({"metadata": metadata, "status": {"initContainerStatuses": init_containers}})
    }

    fn stuck(candidates: &mut Candidates, pods: &[Value]) -> Vec<String> {
        let pods = serde_json::from_value(json!(pods)).unwrap();
        let stuck = candidates.stuck(pods);
        stuck.into_iter().map(|pod| pod.name).collect()
    }

    fn candidates() -> Candidates {
        Candidates::new("node-1".to_owned())
    }

    #[test]
    fn only_a_replaceable_pod_that_fails_its_validation_is_stuck() {
        let failing = [waiting_after("kuma-validation", 1)];
        let mut bare = pod("bare", &failing);
        bare["metadata"]["ownerReferences"] = json!([]);
        let mut foreign = pod("foreign", &failing);
        foreign["metadata"]["annotations"] = json!({});
        let mut passed = waiting_after("kuma-validation", 1);
        passed["state"] = json!({"terminated": {"exitCode": 0}});
        let mut running = waiting_after("kuma-sidecar", 1);
        running["state"] = json!({"running": {}});
        let pods = [
            pod("web", &failing),
            pod("gateway", &[waiting_after("kuma-sidecar", 1)]),
            pod("rebooted", &[waiting_after("kuma-sidecar", 255)]),
            pod("restarted", &[running]),
            pod("redirected", &[passed, waiting_after("kuma-sidecar", 1)]),
            pod("own-failure", &[waiting_after("migration", 1)]),
            bare,
            foreign,
        ];

        assert_eq!(stuck(&mut candidates(), &pods), ["web", "gateway"]);
    }

    #[test]
    fn a_pod_that_was_created_after_the_installation_stays() {
        let failing = [waiting_after("kuma-validation", 1)];
        let mut candidates = candidates();
        assert!(stuck(&mut candidates, &[pod("early", &[])]).is_empty());

        let later = [pod("early", &failing), pod("late", &failing)];

        assert_eq!(stuck(&mut candidates, &later), ["early"]);
    }

    #[test]
    fn a_pod_that_has_passed_is_a_candidate_only_while_its_status_can_be_stale() {
        let passed = [pod(
            "web",
            &[json!({"name": "kuma-validation", "ready": true})],
        )];
        let failed = [pod("web", &[waiting_after("kuma-validation", 1)])];

        for (rounds, expected) in [(STALE_ROUNDS, 1), (STALE_ROUNDS + 1, 0)] {
            let mut candidates = candidates();
            for _ in 0..rounds {
                stuck(&mut candidates, &passed);
            }

            assert_eq!(stuck(&mut candidates, &failed).len(), expected);
        }
    }
}
