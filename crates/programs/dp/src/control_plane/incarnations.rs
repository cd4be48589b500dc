//! Keeps a proxy away from clusters that a recovery or a restore has replaced. Their nodes have the
//! same keys, but older policies.

use crate::host::workdir::write_secret;
use anyhow::bail;
use ikada_api_types::incarnation::Incarnation;
use ikada_dp_common::input::read_file;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};

/// The most lineages that are remembered. A proxy meets a second one only when it is migrated.
const MAX_LINEAGES: usize = 8;

/// The latest cluster of each lineage that this proxy has connected to.
#[derive(Default)]
pub struct Incarnations {
    latest: Mutex<Vec<Incarnation>>,
    file: Option<PathBuf>,
}

impl Incarnations {
    /// Without a directory, they are forgotten when the process ends.
    pub fn load(directory: Option<&Path>) -> Incarnations {
        let file = directory.map(|directory| directory.join("cluster.json"));
        let saved = file.as_ref().and_then(|file| {
            serde_json::from_str(&read_file(file, "record of clusters").ok()?).ok()
        });
        Incarnations {
            latest: Mutex::new(saved.unwrap_or_default()),
            file,
        }
    }

    /// Fails if the cluster of a node was replaced, and otherwise remembers it.
    pub fn admit(&self, offered: Incarnation) -> anyhow::Result<()> {
        let mut latest = self.latest.lock();
        match latest.iter().find(|known| known.lineage == offered.lineage) {
            Some(known) if offered.is_replaced_by(known) => bail!(
                "its cluster {} was replaced by the cluster {}; to use the old one again, run \
                 `ikadactl cluster recover` on it",
                offered.cluster,
                known.cluster
            ),
            Some(known) if known.cluster == offered.cluster && known.since >= offered.since => {
                return Ok(());
            }
            Some(known) if known.cluster != offered.cluster => {
                tracing::info!(
                    former = known.cluster,
                    cluster = offered.cluster,
                    "the control plane was recovered or restored"
                );
            }
            _ => {}
        }
        latest.retain(|known| known.lineage != offered.lineage);
        latest.insert(0, offered);
        latest.truncate(MAX_LINEAGES);
        // A full disk must not cut the proxy off.
        if let Some(file) = &self.file
            && let Err(e) = write_secret(file, &serde_json::to_vec(&*latest)?)
        {
            tracing::warn!("after a restart this proxy may connect to a replaced cluster: {e:#}");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_never_goes_back_also_after_a_restart_and_a_visit_to_another_lineage() {
        let dir = tempfile::tempdir().unwrap();
        let admits = |header: &str| {
            Incarnations::load(Some(dir.path()))
                .admit(Incarnation::from_header(header.as_bytes()).unwrap())
                .is_ok()
        };
        for (header, expected) in [
            ("l/a/0/false", true),
            ("l/b/20/true", true),
            ("l/a/0/false", false),
            ("l/sibling/10/false", false),
            ("other/x/0/false", true),
            ("l/a/0/false", false),
            // The first cluster has overruled the second, and one of its nodes is behind.
            ("l/a/30/false", true),
            ("l/a/0/false", true),
            ("l/b/20/true", false),
        ] {
            assert_eq!(admits(header), expected, "{header}");
        }
    }
}
