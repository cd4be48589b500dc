//! Remembers how new the proxy's configuration is, so that no stale node replaces it.

use super::ControlPlaneSettings;
use ikada_dp_common::input::read_file;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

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
    has_lasting_certificate: Option<Box<dyn Fn() -> bool + Send + Sync>>,
}

impl ReceivedRevision {
    /// The revision of the previous process counts only if its configuration can still be used.
    pub fn load(
        settings: &ControlPlaneSettings,
        has_configuration: bool,
        has_lasting_certificate: impl Fn() -> bool + Send + Sync + 'static,
    ) -> ReceivedRevision {
        let directory = settings.lasting_dir();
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
            has_lasting_certificate: Some(Box::new(has_lasting_certificate)),
        }
    }

    /// Whether the proxy may need a certificate so much that it takes older policies with it. A
    /// node that has been down for long cannot tell, because it knows only an earlier certificate.
    pub(super) fn may_go_back(&self) -> bool {
        !self.has_lasting_certificate.iter().any(|has| has())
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
        tokio::task::spawn_blocking(move || crate::host::workdir::write_secret(&file, &content))
            .await?
    }
}
