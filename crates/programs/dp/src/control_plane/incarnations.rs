//! Keeps a proxy away from other clusters than its own.
//!
//! One that a recovery or a restore has replaced has the same keys, but older policies. An empty or
//! foreign one may have the same address and certificate, but knows nothing of the mesh. So the
//! proxy names its cluster in its requests. Another answers with `421 Misdirected Request`, which
//! is an outage and no rejection, unless it has the key of the proxy's token, as after a migration.

use crate::host::workdir::write_secret;
use anyhow::bail;
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use ikada_api_types::incarnation::{self, Incarnation};
use ikada_dp_common::input::read_file;
use parking_lot::Mutex;
use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

/// The most lineages that are remembered. A proxy meets a second one only when it is migrated.
const MAX_LINEAGES: usize = 8;

/// The latest cluster of each lineage that this proxy has connected to.
#[derive(Default)]
pub struct Incarnations {
    /// The first one is its own.
    latest: Mutex<Vec<Incarnation>>,
    /// The proxy has no configuration to lose, so any cluster may become its own.
    is_released: AtomicBool,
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
            is_released: AtomicBool::new(false),
            file,
        }
    }

    /// Lets any cluster answer, until the proxy has connected to one.
    pub fn release(&self) {
        self.is_released.store(true, Ordering::Relaxed);
    }

    /// The headers by which a node tells whether this proxy is one of its own.
    pub fn request_headers(&self, token: Option<&str>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if self.is_released.load(Ordering::Relaxed) {
            return headers;
        }

        let own = self.latest.lock().first().map(Incarnation::header);
        if let Some(Ok(own)) = own.map(HeaderValue::try_from) {
            headers.insert(incarnation::HEADER, own);
            if let Some(Ok(mut token)) = token.map(HeaderValue::from_str) {
                token.set_sensitive(true);
                headers.insert(AUTHORIZATION, token);
            }
        }
        headers
    }

    /// Fails if the cluster of a node was replaced, and otherwise makes it the proxy's own.
    pub fn admit(&self, mut offered: Incarnation) -> anyhow::Result<()> {
        let mut latest = self.latest.lock();
        let known = latest.iter().position(|it| it.lineage == offered.lineage);
        if let Some(known) = known.map(|index| &latest[index])
            && offered.is_replaced_by(known)
        {
            bail!(
                "its cluster {} was replaced by the cluster {}; to use the old one again, run \
                 `ikadactl cluster recover` on it",
                offered.cluster,
                known.cluster
            );
        }
        self.is_released.store(false, Ordering::Relaxed);

        match known.map(|index| &latest[index]) {
            Some(same) if same.cluster == offered.cluster && same.since >= offered.since => {
                if known == Some(0) {
                    return Ok(());
                }
                offered.since = same.since;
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

    #[test]
    fn a_proxy_names_its_last_cluster_unless_it_was_released() {
        let incarnations = Incarnations::default();
        let admit = |header: &str| {
            let offered = Incarnation::from_header(header.as_bytes()).unwrap();
            incarnations.admit(offered).unwrap();
        };
        for header in ["l/a/0/false", "other/x/0/false", "l/a/0/false"] {
            incarnations.release();
            assert!(incarnations.request_headers(Some("token")).is_empty());

            admit(header);

            let headers = incarnations.request_headers(Some("token"));
            assert_eq!(headers[incarnation::HEADER], header);
            assert_eq!(headers[AUTHORIZATION], "token");
        }
    }
}
