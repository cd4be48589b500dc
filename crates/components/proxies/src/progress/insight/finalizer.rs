//! Closes the subscriptions that stopped control planes have left open.

use super::{
    plain_text::end_activity,
    stored::{close_subscriptions, is_closed},
};
use crate::{Proxies, ProxyId, subscriptions};
use ikada_model::{Json, JsonExt, ProxyKind};
use ikada_world::{Op, ProposeError, Put, World};
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// The shortest time after which the subscriptions of a stopped control plane are closed.
const SHORTEST_IDLE: Duration = Duration::from_millis(100);

impl Proxies {
    /// On the leader, closes the subscriptions of stopped processes at each idle timeout. That
    /// leaves a process time to restart, and its proxies time to reconnect. `living` returns the
    /// ids of the running processes.
    pub async fn run_finalizer(
        self: Arc<Self>,
        living: impl Fn(&World, Duration) -> BTreeSet<String> + Send,
        stop: CancellationToken,
    ) {
        let interval = self.options.insights.idle_timeout.max(SHORTEST_IDLE);
        let leads = self.store.leadership();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(interval) => {}
            }
            if *leads.borrow() && self.store.fitness().is_fit() {
                let world = self.store.world();
                self.finalize(&world, &living(&world, interval), &stop)
                    .await;
            }
        }
    }

    /// Closes the subscriptions that were left open by this process, and by processes that are not
    /// in `living`.
    pub(crate) async fn finalize(
        &self,
        world: &World,
        living: &BTreeSet<String>,
        stop: &CancellationToken,
    ) {
        let has_left =
            |instance: &str| instance == self.options.instance_id || !living.contains(instance);
        let is_abandoned =
            |subscription: &Value| has_left(subscription["controlPlaneInstanceId"].text());

        let insights = ProxyKind::ALL.map(|kind| world.list(kind.insight()));
        for r in insights.into_iter().flatten() {
            if stop.is_cancelled() {
                return;
            }
            let Some(id) = ProxyId::of(&r.key) else {
                continue;
            };
            if self.connected(&id).is_some() {
                continue;
            }
            let mut open = subscriptions(r)
                .iter()
                .filter(|s| s.disconnect_time.is_none());
            if !open.any(|s| has_left(&s.control_plane_instance_id)) {
                continue;
            }

            let mut spec = r.spec.parsed();
            if !close_subscriptions(&mut spec, is_abandoned) {
                continue;
            }
            if spec["subscriptions"].items().iter().all(is_closed) {
                end_activity(&mut spec);
            }
            let op = Op::Put(Put::replacing(r, Json::from_value(&spec)));
            match self.store.propose_ops(vec![op]).await {
                // A rejection means that another node has just written the insight.
                Ok(_) | Err(ProposeError::Rejected(_)) => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot close the subscriptions of a stopped control plane; retrying later"
                    );
                    break;
                }
            }
        }
    }
}
