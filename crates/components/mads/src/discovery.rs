//! Gives clients their lists, and lets them wait for a new one.

use crate::{catalog::Catalog, formats::List};
use ikada_envoy::scrape::KINDS;
use ikada_world::{Change, Replicator};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex, broadcast::error::RecvError, watch},
    task::{JoinError, spawn_blocking},
};

pub struct Discovery {
    store: Arc<dyn Replicator>,
    catalog: Arc<Mutex<Catalog>>,
    /// The waiting request that holds this follows the store for all of them.
    follower: Mutex<()>,
    /// Tells the waiting requests to look at their lists again.
    updates: watch::Sender<()>,
    refresh_interval: Duration,
}

impl Discovery {
    pub fn new(store: Arc<dyn Replicator>, refresh_interval: Duration) -> Discovery {
        Discovery {
            store,
            catalog: Arc::default(),
            follower: Mutex::new(()),
            updates: watch::Sender::new(()),
            refresh_interval,
        }
    }

    /// The client's list in this node's latest world. One request at a time computes, off the
    /// threads that serve connections.
    pub async fn list(&self, client: &str) -> Result<Arc<List>, JoinError> {
        let mut catalog = self.catalog.clone().lock_owned().await;
        let world = self.store.world();
        if let Some(list) = catalog.cached(&world, client) {
            return Ok(list);
        }
        let client = client.to_owned();
        spawn_blocking(move || catalog.list(&world, &client)).await
    }

    /// Waits until the client's list has another version than this one.
    pub async fn next_list(&self, client: &str, version: &str) -> Result<Arc<List>, JoinError> {
        let mut updates = self.updates.subscribe();
        let changed = async {
            loop {
                let list = self.list(client).await?;
                if list.version != version {
                    return Ok::<_, JoinError>(list);
                }
                // `self` holds the sender, so this cannot fail.
                updates.changed().await.ok();
            }
        };
        tokio::select! {
            list = changed => list,
            never = self.follow() => never,
        }
    }

    async fn follow(&self) -> ! {
        let _follower = self.follower.lock().await;
        let mut changes = self.store.subscribe();
        let is_relevant = |change: &Change| {
            change.key().is_some_and(|key| KINDS.contains(&key.kind)) && change.is_material()
        };
        loop {
            // The first round covers what changed while no request followed the store.
            self.updates.send_replace(());
            tokio::time::sleep(self.refresh_interval).await;
            loop {
                match changes.recv().await {
                    Ok(set) if !set.policy.iter().any(is_relevant) => {}
                    Ok(_) | Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => std::future::pending().await,
                }
            }
            // The next round reads the latest world, which has all changes that are still queued.
            changes = changes.resubscribe();
        }
    }
}
