//! The FIFO to which one Envoy reports its open streams, and its callers in plain text.
//!
//! If the FIFO is deleted, the sidecar logs a warning, creates a new one, and has Envoy reopen its
//! logs.

use crate::host::{descriptors, sockets::open_fifo};
use ikada_listeners::{StreamReport, plain_text::PlainTextEnd};
use ikada_relay::StreamFault;
use std::{
    fs::{self, File},
    io,
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::PathBuf,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    net::unix::pipe,
};

/// A longer line is no report.
const MAX_LINE_BYTES: u64 = 1 << 20;

/// One line of the FIFO.
#[derive(Debug)]
pub enum EnvoyReport {
    Open(StreamReport),
    Ended(PlainTextEnd),
}

impl EnvoyReport {
    fn parse(line: &str) -> serde_json::Result<EnvoyReport> {
        let ended = serde_json::from_str(line).map(EnvoyReport::Ended);
        ended.or_else(|_| serde_json::from_str(line).map(EnvoyReport::Open))
    }
}

pub struct ReportFifo {
    path: PathBuf,
    /// The device and the inode.
    identity: (u64, u64),
    reader: BufReader<pipe::Receiver>,
    line: Vec<u8>,
    /// The previous program may have read the start of the first line.
    is_first_line: bool,
}

impl ReportFifo {
    pub fn open(path: PathBuf) -> io::Result<ReportFifo> {
        let fifo = open_fifo(&path)?;
        let metadata = File::from(fifo.as_fd().try_clone_to_owned()?).metadata()?;
        Ok(ReportFifo {
            path,
            identity: (metadata.dev(), metadata.ino()),
            reader: BufReader::with_capacity(64 << 10, fifo),
            line: Vec::new(),
            is_first_line: true,
        })
    }

    /// If it is not, Envoy writes to a regular file once it reopens its logs.
    pub fn is_at_its_path(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|it| (it.dev(), it.ino()) == self.identity)
    }

    /// Puts a new FIFO at the path. Envoy has to reopen its logs afterwards.
    pub fn replace(&mut self) -> io::Result<()> {
        descriptors::release(&self.path.to_string_lossy());
        *self = ReportFifo::open(self.path.clone())?;
        Ok(())
    }

    /// It is cancel safe.
    pub async fn next(&mut self) -> io::Result<Result<EnvoyReport, StreamFault>> {
        loop {
            let mut limited = (&mut self.reader).take(MAX_LINE_BYTES - self.line.len() as u64);
            limited.read_until(b'\n', &mut self.line).await?;
            let report = EnvoyReport::parse(&String::from_utf8_lossy(&self.line));
            self.line.clear();

            let may_be_partial = std::mem::take(&mut self.is_first_line);
            if report.is_ok() || !may_be_partial {
                return Ok(report.map_err(|_| StreamFault::UnreadableReport));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_replaced_fifo_carries_reports_and_only_its_first_line_may_be_unreadable() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("reports");
        let mut fifo = ReportFifo::open(path.clone()).unwrap();
        assert!(fifo.is_at_its_path());

        fs::remove_file(&path).unwrap();
        fs::write(&path, "").unwrap();
        assert!(!fifo.is_at_its_path());
        fifo.replace().unwrap();

        let report = r#"{"chain": "a", "peer": "10.0.0.1:1", "local": "10.0.0.2:2"}"#;
        fs::write(&path, format!("rest\n{report}\nother\n")).unwrap();
        let report = fifo.next().await.unwrap().unwrap();
        assert!(matches!(report, EnvoyReport::Open(open) if open.chain == "a"));
        let fault = fifo.next().await.unwrap().unwrap_err();
        assert_eq!(fault, StreamFault::UnreadableReport);
    }
}
