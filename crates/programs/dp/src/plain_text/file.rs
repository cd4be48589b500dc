//! Keeps the ledger across reloads and restarts. A failure stops nothing, and the node keeps the
//! callers that it has been told of.

use crate::host::workdir::write_secret;
use ikada_dp_common::logging::ThrottledWarning;
use ikada_enroll::check_in::{PlainTextUpload, ProxyName};
use ikada_model::{now, plain_text::PlainTextReport};
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{sync::Mutex, task::spawn_blocking, time::timeout};

const FILE: &str = "plain-text-callers.json";
/// A slow disk delays a report, a reload or a stop by this long at most.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

pub struct LedgerFile {
    path: PathBuf,
    proxy: ProxyName,
    /// What the file has, if this program knows. The lock orders the writes.
    written: Mutex<Option<PlainTextReport>>,
    warning: ThrottledWarning,
}

impl LedgerFile {
    pub fn new(state_dir: &Path, proxy: ProxyName) -> LedgerFile {
        LedgerFile {
            path: state_dir.join(FILE),
            proxy,
            written: Mutex::default(),
            warning: ThrottledWarning::default(),
        }
    }

    /// The clone of a machine has another name, and has seen nothing yet.
    pub fn read(&self) -> PlainTextReport {
        let content = fs::read(&self.path);
        let saved = content.and_then(|it| Ok(serde_json::from_slice::<PlainTextUpload>(&it)?));
        let is_own = |it: &ProxyName| it.mesh == self.proxy.mesh && it.name == self.proxy.name;

        match saved {
            Ok(saved) if is_own(&saved.proxy) => return saved.report,
            Err(error) if error.kind() != io::ErrorKind::NotFound => tracing::warn!(
                path = %self.path.display(),
                %error,
                "cannot read the callers in plain text, so their observation begins again"
            ),
            _ => {}
        }
        PlainTextReport::default()
    }

    pub async fn write(&self, report: PlainTextReport) {
        let mut written = self.written.lock().await;
        let is_needless = report == PlainTextReport::default() && !self.path.exists();
        if is_needless || written.as_ref() == Some(&report) {
            return;
        }

        *written = None;
        match self.replace(report.clone()).await {
            Ok(()) => *written = Some(report),
            Err(error) => self.warning.log(format_args!(
                "cannot save the callers in plain text, so a restart would forget those that no \
                 node has got yet: {error:#}"
            )),
        }
    }

    async fn replace(&self, report: PlainTextReport) -> anyhow::Result<()> {
        let content = serde_json::to_vec(&PlainTextUpload {
            proxy: self.proxy.clone(),
            now: now(),
            report,
        })?;
        let path = self.path.clone();
        let writing = spawn_blocking(move || write_secret(&path, &content));
        timeout(WRITE_TIMEOUT, writing).await??
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Timestamp;

    fn file_of(dir: &Path, name: &str) -> LedgerFile {
        let proxy = ProxyName {
            proxy_type: "dataplane".to_owned(),
            mesh: "default".to_owned(),
            name: name.to_owned(),
        };
        LedgerFile::new(dir, proxy)
    }

    #[tokio::test]
    async fn only_an_intact_file_of_the_same_proxy_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let report = PlainTextReport {
            lost_accepted: Some(Timestamp::from_millis(5000)),
            ..PlainTextReport::default()
        };
        file_of(dir.path(), "db").write(report.clone()).await;

        assert_eq!(file_of(dir.path(), "db").read(), report);
        assert_eq!(file_of(dir.path(), "clone").read().lost_accepted, None);

        fs::write(dir.path().join(FILE), "{\"proxy\"").unwrap();
        assert_eq!(file_of(dir.path(), "db").read().lost_accepted, None);
    }
}
