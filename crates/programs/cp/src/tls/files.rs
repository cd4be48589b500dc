//! The certificates that the operator gave as files, which a reload reads again.

use super::{Certificate, Identity};
use anyhow::Result;
use ikada_config::TlsFiles;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::watch;

type Shown = watch::Sender<Option<Arc<Certificate>>>;

/// Each pair of files that a server of this node presents.
#[derive(Clone, Default)]
pub struct CertificateFiles(Arc<Mutex<Vec<(TlsFiles, Shown)>>>);

impl CertificateFiles {
    /// The identity of a server with these files. Errors name them.
    pub fn identity(&self, files: &TlsFiles) -> Result<Identity> {
        let certificate = Certificate::read(files)?;
        let (shown, identity) = Identity::pending();
        shown.send_replace(Some(Arc::new(certificate)));

        let mut all = self.0.lock();
        all.retain(|(_, shown)| !shown.is_closed());
        all.push((files.clone(), shown));
        Ok(identity)
    }

    /// Reads those of the files again that are still `named` in the settings. New connections then
    /// get them. It changes nothing if one is invalid, and returns whether any has changed.
    pub fn reload(&self, named: &[&TlsFiles]) -> Result<bool> {
        let all = self.0.lock().clone();
        let mut renewed = Vec::new();
        for (files, shown) in all.iter().filter(|(files, _)| named.contains(&files)) {
            let certificate = Certificate::read(files)?;
            let current = shown.borrow().clone();
            if current.is_none_or(|current| !current.has_chain_of(&certificate)) {
                renewed.push((shown, certificate));
            }
        }

        let has_changed = !renewed.is_empty();
        for (shown, certificate) in renewed {
            shown.send_replace(Some(Arc::new(certificate)));
        }
        Ok(has_changed)
    }
}
