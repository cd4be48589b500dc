//! Remembers how new the proxy's configuration is, so that no stale node replaces it.

use crate::{cli::Run, delta_relay::ServiceLoader};
use ikada_dp_common::input::read_file;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{path::PathBuf, sync::Arc};

#[derive(Default, Serialize, Deserialize)]
struct Position {
    /// The revisions of two clusters cannot be compared.
    cluster: String,
    revision: u64,
}

/// The revision that the node which served the proxy has last reported.
#[derive(Default)]
pub struct ReceivedRevision {
    position: Mutex<Position>,
    file: Option<PathBuf>,
    loader: Arc<ServiceLoader>,
}

impl ReceivedRevision {
    /// The revision of the previous process counts only if its configuration can still be used.
    pub fn load(
        args: &Run,
        has_configuration: bool,
        loader: Arc<ServiceLoader>,
    ) -> ReceivedRevision {
        let directory = args.state_dir.as_ref().or(args.work_dir.as_ref());
        let file = directory.map(|directory| directory.join("revision.json"));

        let mut position = Position::default();
        if has_configuration
            && let Some(file) = &file
            && let Ok(text) = read_file(file, "saved revision")
        {
            position = serde_json::from_str(&text).unwrap_or_default();
        }
        ReceivedRevision {
            position: Mutex::new(position),
            file,
            loader,
        }
    }

    /// Whether the proxy may need a certificate so much that it takes older policies with it. A
    /// node that has been down for long cannot tell, because it knows only an earlier certificate.
    pub(super) fn may_go_back(&self) -> bool {
        !self.loader.has_lasting_certificate()
    }

    pub(super) fn of(&self, cluster: &str) -> u64 {
        let position = self.position.lock();
        if position.cluster == cluster {
            position.revision
        } else {
            0
        }
    }

    pub(super) fn set(&self, cluster: &str, revision: u64) {
        *self.position.lock() = Position {
            cluster: cluster.to_owned(),
            revision,
        };
    }

    pub(super) async fn save(&self) -> anyhow::Result<()> {
        let Some(file) = self.file.clone() else {
            return Ok(());
        };
        let content = serde_json::to_vec(&*self.position.lock())?;
        tokio::task::spawn_blocking(move || crate::workdir::write_secret(&file, &content)).await?
    }
}
