//! The files by which proxies know this control plane, in `tls/` of the data directory or in
//! `general.workDir`.
//!
//! ```text
//! kuma-cp.crt   the CA of the servers, the same on every node: what proxies are told to trust
//! kuma-cp.key   only beside a certificate of this node alone: one that the operator put here, or
//!               one of a version that had no such CA
//! earlier.*     that one of a former version, after the change to the CA. It vouches for the CA to
//!               those that still trust only it
//! ```

use anyhow::{Context, Result};
use ikada_pki::PemPair;
use std::{fs, io, os::unix::fs::DirBuilderExt, path::PathBuf};

const SHOWN: &str = "kuma-cp";
const EARLIER: &str = "earlier";

/// What a directory holds when a node starts.
pub(super) enum Found {
    /// No certificate of this node alone.
    Nothing,
    /// A pair that cannot vouch for others, so an operator put it here.
    Given(PemPair),
    /// A pair that a former version made: its own CA, with an empty subject.
    Made(PemPair),
    /// The same, after the change to the CA.
    Retired(PemPair),
}

pub(super) struct Directory(pub PathBuf);

impl Directory {
    fn path(&self, name: &str, kind: &str) -> PathBuf {
        self.0.join(format!("{name}.{kind}"))
    }

    /// `None` when it is not there, or empty as a crash may leave it.
    fn read(&self, name: &str, kind: &str) -> Result<Option<String>> {
        let path = self.path(name, kind);
        match ikada_fs::read_text(&path) {
            Ok(text) => Ok(Some(text).filter(|t| !t.is_empty())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    fn pair(&self, name: &str) -> Result<Option<PemPair>> {
        let cert_pem = self.read(name, "crt")?;
        let key_pem = self.read(name, "key")?;
        Ok(cert_pem
            .zip(key_pem)
            .map(|(cert_pem, key_pem)| PemPair { cert_pem, key_pem }))
    }

    pub fn look(&self) -> Result<Found> {
        if let Some(pair) = self.pair(SHOWN)? {
            let chain = ikada_pki::parse_chain(&pair.cert_pem).unwrap_or_default();
            let made = matches!(
                chain.as_slice(),
                [only] if only.is_ca && only.signs_certificates && only.subject.is_empty()
            );
            return Ok(if made {
                Found::Made(pair)
            } else {
                Found::Given(pair)
            });
        }
        Ok(self.pair(EARLIER)?.map_or(Found::Nothing, Found::Retired))
    }

    /// Puts a pair that a former version made aside. Whenever this is cut off, the next start finds
    /// a whole pair, and finishes it.
    pub fn retire(&self, pair: &PemPair) -> Result<()> {
        self.replace(EARLIER, "key", &pair.key_pem)?;
        self.replace(EARLIER, "crt", &pair.cert_pem)?;
        self.remove_key()
    }

    /// Writes the CA where proxies' machines get it from, unless it is there.
    pub fn publish(&self, ca_pem: &str) -> Result<()> {
        let present = self.read(SHOWN, "crt")?.unwrap_or_default();
        let chain = ikada_pki::parse_chain(&present).unwrap_or_default();
        // The operator is putting a pair here, which the next start uses.
        if self.read(SHOWN, "key")?.is_some() || chain.iter().any(|it| !it.is_ca) {
            tracing::warn!(
                directory = %self.0.display(),
                "kuma-cp.crt is not the node's CA while a certificate or key of yours is there: \
                 restart the node to use that pair, or delete both files"
            );
            return Ok(());
        }
        if present == ca_pem {
            return Ok(());
        }

        self.replace(SHOWN, "crt", ca_pem)?;
        tracing::info!(
            "{} is the CA that proxies trust",
            self.path(SHOWN, "crt").display()
        );
        Ok(())
    }

    fn remove_key(&self) -> Result<()> {
        let path = self.path(SHOWN, "key");
        match fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(e).with_context(|| format!("cannot remove {}", path.display()))
            }
            _ => Ok(()),
        }
    }

    /// Replaced as a whole, or not at all.
    fn replace(&self, name: &str, kind: &str, text: &str) -> Result<()> {
        let path = self.path(name, kind);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
            .and_then(|()| ikada_fs::atomic::write_private(&path, text.as_bytes()))
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_pki::{Ca, server_ca};
    use std::time::{Duration, SystemTime};

    #[test]
    fn a_pair_that_the_operator_adds_while_the_node_runs_stays() {
        let tmp = tempfile::tempdir().unwrap();
        let directory = Directory(tmp.path().to_owned());
        directory.publish("the CA").unwrap();
        let now = SystemTime::now();
        let ca = Ca::from_pair(&server_ca("theirs", now).unwrap()).unwrap();
        let life = Duration::from_secs(3600);
        let theirs = ca
            .server_certificate(&["cp".to_owned()], &[], life, now)
            .unwrap();

        for (kind, text) in [("crt", &theirs.cert_pem), ("key", &theirs.key_pem)] {
            fs::write(directory.path(SHOWN, kind), text).unwrap();
            directory.publish("the CA").unwrap();
        }

        let pair = directory.pair(SHOWN).unwrap().unwrap();
        assert_eq!(pair.cert_pem, theirs.cert_pem);
        assert_eq!(pair.key_pem, theirs.key_pem);
    }
}
