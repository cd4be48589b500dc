//! Follows the control plane to a new CA of its servers.
//!
//! What the nodes have said is saved in the state directory, and edits the configured CA at every
//! start. It applies only while that CA is unchanged, so a new file of the user wins.

use super::ControlPlaneSettings;
use crate::host::workdir::write_secret;
use anyhow::Context;
use ikada_dp_common::input::read_file;
use ikada_enroll::fingerprint;
use ikada_pki::tls::ServerCas;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The file in the state directory.
pub const SERVER_CAS_FILE: &str = "server-cas.json";

#[derive(Serialize, Deserialize)]
struct SavedCas {
    /// The fingerprint of the configured CA.
    configured: String,
    cas: ServerCas,
}

fn read_saved(text: &str, configured: &str) -> Option<ServerCas> {
    let saved: SavedCas = serde_json::from_str(text).ok()?;
    (saved.configured == fingerprint(configured.trim())).then_some(saved.cas)
}

/// Returns what a proxy with this CA and this content of its [`SERVER_CAS_FILE`] trusts, if that
/// differs from the CA.
pub fn with_saved_cas(configured: &str, saved: &str) -> Option<String> {
    read_saved(saved, configured)?.apply_to(configured).ok()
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
    file: Option<PathBuf>,
}

impl FollowedCas {
    pub fn load(settings: &ControlPlaneSettings) -> FollowedCas {
        let configured = settings.configured_ca().ok().flatten();
        let file = settings
            .state_dir
            .as_ref()
            .map(|dir| dir.join(SERVER_CAS_FILE));
        FollowedCas::with(
            configured.unwrap_or_else(|| settings.addresses.clone()),
            file,
        )
    }

    fn with(configured: String, file: Option<PathBuf>) -> FollowedCas {
        let text = (file.as_ref()).and_then(|file| read_file(file, "list of CAs").ok());
        let cas = text.and_then(|text| read_saved(&text, &configured));
        FollowedCas {
            known: Mutex::new(Known {
                cas,
                is_saved: true,
            }),
            configured,
            file,
        }
    }

    /// Returns a bundle as the control plane has edited it.
    pub fn apply_to(&self, bundle: &str) -> String {
        let known = self.known.lock();
        let edited = known.cas.as_ref().and_then(|cas| cas.apply_to(bundle).ok());
        edited.unwrap_or_else(|| bundle.to_owned())
    }

    /// The id of the CAs that the proxy would also trust after a restart.
    pub fn saved_id(&self) -> Option<String> {
        let known = self.known.lock();
        let saved = known.cas.as_ref().filter(|_| known.is_saved);
        saved.map(ServerCas::id)
    }

    /// Takes what a node has said, and returns whether that is saved now and was not before. After
    /// an error the CAs may be in use without being saved.
    pub fn update(&self, told: &ServerCas) -> anyhow::Result<bool> {
        let mut known = self.known.lock();
        let cas = told
            .after(&known.cas.clone().unwrap_or_default())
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
        write_secret(file, &serde_json::to_vec(&SavedCas { configured, cas })?)?;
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

    #[test]
    fn a_new_ca_outlives_a_restart_but_not_another_configured_ca() {
        let [old, new, other] = ["old", "new", "other"].map(ca);
        let dir = tempfile::tempdir().unwrap();
        let start = |ca: &str| FollowedCas::with(ca.to_owned(), Some(dir.path().join("cas")));
        let told = ServerCas {
            trusted: new.clone(),
            withdrawn: old.clone(),
        };

        assert!(start(&old).update(&told).unwrap());

        assert_eq!(start(&old).apply_to(&old), new);
        assert_eq!(start(&old).saved_id(), Some(told.id()));
        assert!(!start(&old).update(&told).unwrap());
        assert_eq!(start(&other).apply_to(&other), other);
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
