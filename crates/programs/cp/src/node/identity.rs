//! Before a node serves, it checks that it belongs to its cluster, and completes a rename of the
//! zone.

use super::Node;
use crate::{
    cluster::{Identity, Readiness, Step},
    diagnostics::Diagnostics,
};
use ikada_world::{Op, Replicator};
use ikada_zone_state::rename;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The interval at which a starting node polls the other members.
const PAUSE: Duration = Duration::from_millis(200);
/// How long a start waits until the other members have this node's settings. A cluster that cannot
/// write must not keep a node from serving.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(2);

impl Node {
    /// Returns when this node is configured with its cluster's mode and zone name.
    pub(super) async fn agree_on_identity(&self, diagnostics: &Diagnostics) {
        let own = Identity::of(&self.config);
        let node = self.store.node_id();
        let start = Instant::now();
        while !self.agreement.is_published() && start.elapsed() < PUBLISH_TIMEOUT {
            sleep(Duration::from_millis(2)).await;
        }
        let before = Identity::of_cluster(&self.store.world(), &own, node);
        let mut reported = String::new();
        loop {
            let world = self.store.world();
            match own.step(&world, node, &self.agreement.members(&world)) {
                Step::Serve => break,
                Step::Propose(ops) => {
                    diagnostics
                        .readiness
                        .send_replace(Readiness::waiting(format!("changing the cluster to {own}")));
                    if !self.commit(ops).await {
                        sleep(PAUSE).await;
                    }
                }
                Step::Wait(why) => {
                    if why != reported {
                        tracing::error!("not ready: {why}");
                        sd_notify::notify(&[sd_notify::NotifyState::Status(&why)]).ok();
                    }
                    diagnostics
                        .readiness
                        .send_replace(Readiness::waiting(why.clone()));
                    reported = why;
                    self.hand_over_to_serving_member().await;
                    sleep(PAUSE).await;
                }
            }
        }
        self.agreement.refresh();
        let Identity::Zone { name } = &own else {
            return;
        };
        if let Identity::Zone { name: former } = &before
            && former != name
        {
            self.report_rename(former, name);
        }
        self.relabel_leftovers(name).await;
    }

    async fn commit(&self, ops: Vec<Op>) -> bool {
        let proposed = self.store.propose_ops(ops).await;
        proposed
            .inspect_err(
                |error| tracing::debug!(%error, "a change of the zone's name was not committed"),
            )
            .is_ok()
    }

    /// A leader that does not serve runs no controllers and holds no KDS connection.
    async fn hand_over_to_serving_member(&self) {
        if !*self.store.leadership().borrow() {
            return;
        }
        let world = self.store.world();
        let node = self.store.node_id();
        let cluster = Identity::of_cluster(&world, &Identity::of(&self.config), node);
        let serving =
            self.agreement.members(&world).into_iter().filter(|m| {
                m.id != node && m.record.as_ref().is_none_or(|r| r.identity == cluster)
            });
        for member in serving {
            if self.cluster.transfer_leader(Some(member.id)).await.is_ok() {
                return tracing::info!(
                    leader = member.id,
                    "handed the leadership to a member that serves"
                );
            }
        }
    }

    fn report_rename(&self, former: &str, name: &str) {
        tracing::warn!(
            former,
            name,
            "the zone was renamed and its own resources were relabelled; zone tokens, and the \
             files of proxies that name the zone, need the new name too"
        );
        let world = self.store.world();
        let keys: Vec<String> = rename::references_of_global(&world, former)
            .take(20)
            .map(ToString::to_string)
            .collect();
        if !keys.is_empty() {
            tracing::warn!(
                former,
                "these resources of the global still select the former name, change them there: {}",
                keys.join(", ")
            );
        }
    }

    /// Earlier versions renamed a zone without relabelling. What cannot be written now is left for
    /// the next start.
    async fn relabel_leftovers(&self, name: &str) {
        loop {
            let ops = rename::next_command(&self.store.world(), None, name);
            let resources = ops.len();
            if resources == 0 || !self.commit(ops).await {
                return;
            }
            tracing::warn!(
                resources,
                "resources with the label of a former zone name were relabelled, and apply again"
            );
        }
    }
}
