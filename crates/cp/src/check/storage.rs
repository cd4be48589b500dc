//! Collects the figures of `GET /cluster/storage` from all members.

use super::{ANSWER, Checks};
use crate::backup::disk_space;
use ikada_api_types::storage::{NodeBackups, NodeStorage};
use std::time::Duration;

/// What a node asks the others. Older versions do not answer it.
pub(super) const QUESTION: &[u8] = b"\0storage";

impl Checks {
    pub(super) fn own_storage(&self) -> NodeStorage {
        let (config, store) = (self.agreement.current(), self.cluster.store());
        let (space, fsync) = (disk_space(&config.data_dir).ok(), store.timings().fsync);
        let ms = |time: Duration| (fsync.count > 0).then_some(time.as_secs_f64() * 1000.0);
        let backups = self.backups.as_ref().map(|backups| {
            let newest = backups.newest();
            NodeBackups {
                directory: backups.settings.directory.display().to_string(),
                interval_seconds: backups.settings.interval.as_secs(),
                newest_time: newest.map(|(time, _)| time.to_string()),
                newest_bytes: newest.map(|(_, bytes)| bytes),
                error: backups.status().error,
            }
        });
        NodeStorage {
            id: store.node_id(),
            data_dir: config.data_dir.display().to_string(),
            free_bytes: space.map(|(free, _)| free),
            size_bytes: space.map(|(_, size)| size),
            fsync_p50_ms: ms(fsync.p50),
            fsync_p99_ms: ms(fsync.p99),
            backups,
        }
    }

    pub(super) async fn storage_of_members(&self) -> Vec<NodeStorage> {
        let answers = self.cluster.ask_each(QUESTION, ANSWER).await;
        let mut all: Vec<NodeStorage> = answers.values().filter_map(|answer| serde_json::from_slice(&answer.content).ok()).collect();
        all.push(self.own_storage());
        all.sort_by_key(|node| node.id);
        all
    }
}
