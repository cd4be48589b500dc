//! Follows the control plane to a new CA of its servers.
//!
//! What the nodes have said is saved, and edits the configured CA at every start. It applies while
//! that has any present or former CA of the cluster, whatever else the user adds. So a withdrawn CA
//! never returns, and the CA of another control plane is left as it is.

use super::ControlPlaneSettings;
use crate::host::lasting;
use anyhow::Context;
use ikada_dp_common::input::read_file;
use ikada_enroll::fingerprint;
use ikada_pki::tls::ServerCas;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The file in `--ca-dir`, or else in the state directory.
pub const SERVER_CAS_FILE: &str = "server-cas.json";

#[derive(Serialize, Deserialize)]
struct SavedCas {
    /// The fingerprint of the configured CA, or of the addresses if there is none.
    configured: String,
    cas: ServerCas,
}

/// Reads the content of a [`SERVER_CAS_FILE`], if it applies to a proxy with this CA.
pub fn read_saved_cas(text: &str, configured: &str) -> Option<ServerCas> {
    let saved: SavedCas = serde_json::from_str(text).ok()?;
    let applies =
        saved.configured == fingerprint(configured.trim()) || saved.cas.concerns(configured);
    applies.then_some(saved.cas)
}

/// Returns the content of a [`SERVER_CAS_FILE`] with only its withdrawals, for a proxy that has
/// this CA from now on.
pub fn without_trusted_cas(text: &str, configured: &str) -> Option<String> {
    let mut saved: SavedCas = serde_json::from_str(text).ok()?;
    saved.configured = fingerprint(configured.trim());
    saved.cas.trusted.clear();
    serde_json::to_string(&saved).ok()
}

#[derive(Default)]
struct Known {
    cas: Option<ServerCas>,
    is_saved: bool,
}

#[derive(Default)]
pub struct FollowedCas {
    known: Mutex<Known>,
    /// The configured CA, or the addresses if there is none.
    configured: String,
    configured_file: Option<PathBuf>,
    file: Option<PathBuf>,
}

impl FollowedCas {
    pub fn load(settings: &ControlPlaneSettings) -> FollowedCas {
        let configured = settings.configured_ca().ok().flatten();
        let configured = configured.unwrap_or_else(|| settings.addresses.clone());
        let dir = settings.ca_dir.as_ref().or(settings.state_dir.as_ref());
        let configured_file = settings.ca_cert_file.clone();

        let loaded = FollowedCas::with(configured, dir.map(|dir| dir.join(SERVER_CAS_FILE)));
        loaded.known.lock().is_saved =
            dir.is_some_and(|dir| lasting::is_lasting(dir, configured_file.as_deref()));
        FollowedCas {
            configured_file,
            ..loaded
        }
    }

    fn with(configured: String, file: Option<PathBuf>) -> FollowedCas {
        let text = (file.as_ref()).and_then(|file| read_file(file, "list of CAs").ok());
        let cas = text.and_then(|text| read_saved_cas(&text, &configured));
        FollowedCas {
            known: Mutex::new(Known {
                cas,
                is_saved: true,
            }),
            configured,
            configured_file: None,
            file,
        }
    }

    /// Returns a bundle as the control plane has edited it.
    pub fn apply_to(&self, bundle: &str) -> String {
        let known = self.known.lock();
        let edited = known.cas.as_ref().and_then(|cas| cas.apply_to(bundle).ok());
        edited.unwrap_or_else(|| bundle.to_owned())
    }

    /// The id of the CAs that the proxy would also trust after a power loss.
    pub fn saved_id(&self) -> Option<String> {
        let known = self.known.lock();
        let saved = known.cas.as_ref().filter(|_| known.is_saved);
        saved.map(ServerCas::id)
    }

    /// Takes what a node has said, and returns whether that is saved now and was not before. After
    /// an error the CAs may be in use without being saved, and the next call saves them.
    pub fn update(&self, told: &ServerCas) -> anyhow::Result<bool> {
        let mut known = self.known.lock();
        let mut earlier = known.cas.clone().unwrap_or_default();
        if told.is_ahead_of(&earlier) && !earlier.has_withdrawn(&told.trusted) {
            // No node would ever withdraw a CA of a thief, or one that a restore has undone.
            earlier.trusted.clear();
        }

        let cas = told
            .after(&earlier)
            .context("the control plane's CAs cannot be used")?;
        if known.cas.as_ref() != Some(&cas) {
            tracing::info!(id = cas.id(), "the control plane has changed its CAs");
            known.cas = Some(cas.clone());
            known.is_saved = false;
        }
        if known.is_saved {
            return Ok(false);
        }

        let Some(file) = &self.file else {
            tracing::warn!("those CAs are lost at the next start, because --state-dir is not set");
            return Ok(false);
        };
        let configured = fingerprint(self.configured.trim());
        let content = serde_json::to_vec(&SavedCas { configured, cas })?;
        lasting::save(file, &content, self.configured_file.as_deref())?;
        known.is_saved = true;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::SystemTime;

    fn ca(name: &str) -> String {
        let pair = ikada_pki::server_ca(name, SystemTime::now()).unwrap();
        ikada_pki::bundle_pem(&pair.cert_pem).unwrap()
    }

    fn start(dir: &tempfile::TempDir, configured: &str) -> FollowedCas {
        FollowedCas {
            configured_file: Some(dir.path().to_owned()),
            ..FollowedCas::with(configured.to_owned(), Some(dir.path().join("state/cas")))
        }
    }

    fn replacement(old: &str, new: &str) -> ServerCas {
        ServerCas {
            trusted: new.to_owned(),
            withdrawn: old.to_owned(),
        }
    }

    #[test]
    fn a_new_ca_outlives_a_restart_but_not_the_ca_of_another_control_plane() {
        let [old, new, other] = ["old", "new", "other"].map(ca);
        let dir = tempfile::tempdir().unwrap();
        let told = replacement(&old, &new);

        assert!(start(&dir, &old).update(&told).unwrap());

        assert_eq!(start(&dir, &old).apply_to(&old), new);
        assert_eq!(start(&dir, &old).saved_id(), Some(told.id()));
        assert!(!start(&dir, &old).update(&told).unwrap());
        assert_eq!(start(&dir, &other).apply_to(&other), other);
    }

    #[test]
    fn an_edit_of_the_ca_file_neither_loses_the_new_ca_nor_brings_the_old_one_back() {
        let [old, new, root] = ["old", "new", "root"].map(ca);
        let dir = tempfile::tempdir().unwrap();
        start(&dir, &old).update(&replacement(&old, &new)).unwrap();

        for edited in [format!("{old}{root}"), format!("{root}{old}{new}")] {
            let trusted = start(&dir, &edited).apply_to(&edited);

            assert_eq!(trusted, format!("{new}{root}"));
        }
    }

    #[test]
    fn a_failed_save_is_repeated_and_only_then_acknowledged() {
        let [old, new] = ["old", "new"].map(ca);
        let dir = tempfile::tempdir().unwrap();
        let told = replacement(&old, &new);
        let followed = start(&dir, &old);
        std::fs::write(dir.path().join("state"), "no directory").unwrap();

        assert!(followed.update(&told).is_err());
        assert_eq!(followed.saved_id(), None);

        std::fs::remove_file(dir.path().join("state")).unwrap();
        assert!(followed.update(&told).unwrap());
        assert_eq!(followed.saved_id(), Some(told.id()));
        assert_eq!(start(&dir, &old).apply_to(&old), new);
    }

    #[test]
    fn the_next_rotation_ends_the_trust_in_a_ca_that_the_cluster_does_not_know() {
        let [old, forgotten, new] = ["old", "forgotten", "new"].map(ca);
        let dir = tempfile::tempdir().unwrap();
        let followed = start(&dir, &old);
        followed
            .update(&replacement("", &format!("{old}{forgotten}")))
            .unwrap();
        let told = replacement("", &format!("{old}{new}"));

        assert!(followed.update(&told).unwrap());

        assert_eq!(followed.saved_id(), Some(told.id()));
        assert_eq!(followed.apply_to(&old), told.trusted);
    }

    #[test]
    fn a_new_enrollment_keeps_only_the_withdrawals() {
        let [old, thiefs, new] = ["old", "thief", "new"].map(ca);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("state/cas");
        let told = replacement(&old, &format!("{thiefs}{new}"));
        start(&dir, &old).update(&told).unwrap();

        let saved = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, without_trusted_cas(&saved, &new).unwrap()).unwrap();

        assert_eq!(start(&dir, &new).apply_to(&format!("{old}{new}")), new);
    }

    #[test]
    fn cas_that_were_not_saved_are_used_and_not_acknowledged() {
        let [old, new] = ["old", "new"].map(ca);
        let told = ServerCas {
            trusted: format!("{old}{new}"),
            withdrawn: String::new(),
        };

        for file in [None, Some(PathBuf::from("/dev/null/cas"))] {
            let followed = FollowedCas::with(old.clone(), file);
            assert!(!followed.update(&told).unwrap_or(false));

            assert_eq!(followed.apply_to(&old), told.trusted);
            assert_eq!(followed.saved_id(), None);
        }
    }
}
