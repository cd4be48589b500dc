//! The certificates that the operator gave as files, which a reload reads again.
//!
//! `run --check` is another process, and finds only the new files. So the node keeps a record of
//! the certificates that it presents.

use super::{Certificate, Identity, identity::DialledNames};
use anyhow::{Context, Result};
use ikada_config::TlsFiles;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::SystemTime,
};
use tokio::sync::watch;

/// The name of the record in the data directory.
const RECORD: &str = "server-certificates.json";

/// The chain that the node has taken from each file, as PEM.
type Record = BTreeMap<PathBuf, String>;

/// A pair of files that a server presents.
#[derive(Clone)]
struct PresentedFiles {
    files: TlsFiles,
    shown: watch::Sender<Option<Arc<Certificate>>>,
    dialled: DialledNames,
}

/// The files of all servers of this node.
#[derive(Clone)]
pub struct CertificateFiles {
    presented: Arc<Mutex<Vec<PresentedFiles>>>,
    /// The names and addresses that the settings give to this node. They are always in use.
    configured_names: Vec<String>,
    record: Arc<OnceLock<PathBuf>>,
}

fn check(current_pem: &str, new: &Certificate, files: &TlsFiles, names: &[String]) -> Result<()> {
    ikada_pki::check_replacement(current_pem, &new.chain_pem(), names, SystemTime::now())
        .with_context(|| format!("clients would reject {}", files.cert.display()))
}

impl CertificateFiles {
    pub fn new(configured_names: Vec<String>) -> CertificateFiles {
        CertificateFiles {
            presented: Arc::default(),
            configured_names,
            record: Arc::default(),
        }
    }

    /// The identity of a server with these files. Errors name them.
    pub fn identity(&self, files: &TlsFiles) -> Result<Identity> {
        let certificate = Certificate::read(files)?;
        let (shown, identity) = Identity::pending();
        shown.send_replace(Some(Arc::new(certificate)));

        let mut all = self.presented.lock();
        all.retain(|it| !it.shown.is_closed());
        all.push(PresentedFiles {
            files: files.clone(),
            shown,
            dialled: identity.dialled.clone(),
        });
        self.write_record(&all);
        Ok(identity)
    }

    /// Reads those of the files again that are still `named` in the settings. New connections then
    /// get them. It changes nothing if one is invalid or would fail a client, and returns whether
    /// any has changed.
    pub fn reload(&self, named: &[&TlsFiles]) -> Result<bool> {
        let all = self.presented.lock().clone();
        let mut renewed = Vec::new();
        for server in all.iter().filter(|it| named.contains(&&it.files)) {
            let certificate = Certificate::read(&server.files)?;
            let current = server.shown.borrow().clone();
            let Some(current) = current.filter(|it| !it.has_chain_of(&certificate)) else {
                continue;
            };

            let in_use = [self.configured_names.clone(), server.dialled.list()].concat();
            check(&current.chain_pem(), &certificate, &server.files, &in_use)?;
            renewed.push((server, certificate));
        }

        let has_changed = !renewed.is_empty();
        for (server, certificate) in renewed {
            server.shown.send_replace(Some(Arc::new(certificate)));
        }
        self.write_record(&self.presented.lock());
        Ok(has_changed)
    }

    /// Fails if the node that runs in `data_dir` would not reload these files. It knows only the
    /// configured names.
    pub fn try_reload(&self, named: &[&TlsFiles], data_dir: &Path) -> Result<()> {
        let bytes = fs::read(data_dir.join(RECORD)).unwrap_or_default();
        let record: Record = serde_json::from_slice(&bytes).unwrap_or_default();

        for files in named {
            let current = record.get(&files.cert).map_or("", String::as_str);
            let new = Certificate::read(files)?;
            check(current, &new, files, &self.configured_names)?;
        }
        Ok(())
    }

    /// Keeps the record from now on. The store must have accepted the directory.
    pub fn record_in(&self, data_dir: &Path) {
        self.record.get_or_init(|| data_dir.join(RECORD));
        self.write_record(&self.presented.lock());
    }

    fn write_record(&self, all: &[PresentedFiles]) {
        let Some(path) = self.record.get().filter(|_| !all.is_empty()) else {
            return;
        };
        let record: Record = all
            .iter()
            .filter_map(|it| {
                Some((
                    it.files.cert.clone(),
                    it.shown.borrow().as_ref()?.chain_pem(),
                ))
            })
            .collect();

        if let Err(error) = fs::write(path, serde_json::to_vec(&record).unwrap_or_default()) {
            tracing::warn!(file = %path.display(), %error, "cannot record the server certificates");
        }
    }
}
