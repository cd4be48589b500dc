//! Keeps the record of the members' capabilities current, and reports a member that cannot read
//! what is stored.

use crate::context::NodeContext;
use ikada_world::Replicator;
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// The time after which a member that restarted with another program is noticed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// A node without peers only waits for the membership to change. The notice may come before the
/// status has the new member.
const ALONE_INTERVAL: Duration = Duration::from_secs(30);

impl NodeContext {
    /// Keeps the record current, because a member can restart with another program.
    pub(crate) async fn run_capabilities(self: Arc<Self>, stop: CancellationToken) {
        let mut changed = self.store.watch_status();
        let refreshing = async {
            loop {
                let is_alone = self.store.status().members.len() < 2;
                if !is_alone
                    && self.store.contact().is_recent()
                    && let Err(error) = self.store.refresh_capabilities().await
                {
                    tracing::debug!(%error, "the capabilities of the members were not recorded");
                }
                tokio::time::timeout(
                    if is_alone {
                        ALONE_INTERVAL
                    } else {
                        REFRESH_INTERVAL
                    },
                    changed.changed(),
                )
                .await
                .ok();
            }
        };
        stop.run_until_cancelled(refreshing).await;
    }

    /// One warning for each capability that a stored resource needs and a member lacks. That
    /// happens when the member goes back to an older release.
    pub(crate) fn capability_warnings(&self) -> Vec<String> {
        let world = self.store.world();
        let members = self.store.member_capabilities();
        let used = members.missing().filter_map(|(member, capability)| {
            Some((member, capability, capability.first_use(&world)?))
        });
        used.map(|(member, capability, key)| {
            format!("{member} does not know {capability}, which {key} uses: upgrade it")
        })
        .collect()
    }
}
