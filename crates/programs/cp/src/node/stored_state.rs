//! Decides when a node that has restarted, and cannot catch up, serves proxies from its own store.
//!
//! It is then an unfit node like one that has lost the quorum while it ran. The same rules keep it
//! from giving a proxy older policies, and stop it when its cluster is replaced.

use super::Node;
use crate::cluster::{Identity, Step};
use ikada_world::Replicator;
use std::time::Duration;

/// The node waits for a failover and this much longer. In that time it has asked the other members
/// whether it was removed, and has compared its clock with theirs.
const MARGIN: Duration = Duration::from_secs(8);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    /// Returns once this node's stored state is the best that its proxies can get.
    pub(super) async fn stored_state_is_needed(&self) {
        let failover = self.cluster.settings().derived().worst_failover;
        tokio::time::sleep(failover + MARGIN).await;

        while !self.should_serve_stored_state() {
            crate::ticks::next(CHECK_INTERVAL).await;
        }
    }

    fn should_serve_stored_state(&self) -> bool {
        if self.config.dp.is_none()
            || self.store.fitness().stale.is_none()
            || self.store.has_fit_peer()
        {
            return false;
        }

        // A node that was removed is no member, and one that is still joining has no record.
        let world = self.store.world();
        let node = self.store.node_id();
        let members = self.agreement.members(&world);
        let has_caught_up_before = members
            .iter()
            .any(|member| member.id == node && member.record.is_some());

        has_caught_up_before
            && Identity::of(&self.config).step(&world, node, &members) == Step::Serve
    }
}
