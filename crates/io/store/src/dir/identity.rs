//! `IDENTITY`: whose data it is, and what a start has to know before it believes the rest of the
//! directory.

use super::IDENTITY;
use crate::{
    disk::{Disk, read_all, replace_file},
    error::{Result, StoreError},
    types::{FORMAT_VERSION, Identity},
};
use parking_lot::Mutex;
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

const TITLE: &str = "ikada data directory";
/// Far above any identity file; a larger one is not ours.
const MAX_IDENTITY_BYTES: usize = 4096;

/// What the file says of log and snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    /// Id of the key with which everything was sealed when it was written.
    pub sealed: Option<String>,
    /// Number of a segment of the log that was durable: it, or a later one, is there for good.
    pub segment: Option<u64>,
    /// How many records of the log, counted from its creation, were durable when this was written.
    /// The number never decreases.
    pub records: u64,
}

/// What was read.
pub(super) struct Found {
    pub identity: Identity,
    pub format: u16,
    pub contents: Contents,
}

/// The file of an open data directory.
pub struct IdentityFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    identity: Identity,
    contents: Mutex<Contents>,
}

impl IdentityFile {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        identity: Identity,
        contents: Contents,
    ) -> Arc<IdentityFile> {
        Arc::new(IdentityFile {
            disk,
            dir: dir.to_path_buf(),
            identity,
            contents: Mutex::new(contents),
        })
    }

    pub(super) fn contents(&self) -> Contents {
        self.contents.lock().clone()
    }

    /// Writes the file if that makes another one.
    pub(super) fn change(&self, change: impl FnOnce(&mut Contents)) -> Result<()> {
        let mut now = self.contents.lock();
        let mut next = now.clone();
        change(&mut next);
        if next != *now {
            write_identity(
                &*self.disk,
                &self.dir,
                &Found {
                    identity: self.identity,
                    format: FORMAT_VERSION,
                    contents: next.clone(),
                },
            )?;
            *now = next;
        }
        Ok(())
    }

    /// Notes that the log is durable up to this segment and this many records. A shorter log is
    /// refused from then on.
    pub(crate) fn note_log(&self, segment: u64, records: u64) -> Result<()> {
        self.change(|contents| {
            contents.segment = contents.segment.max(Some(segment));
            contents.records = contents.records.max(records);
        })
    }
}

pub(super) fn write_identity(disk: &dyn Disk, path: &Path, found: &Found) -> Result<()> {
    let Found {
        identity: Identity { cluster, node },
        format,
        contents: Contents {
            sealed,
            segment,
            records,
        },
    } = found;
    let mut body = format!(
        "{TITLE}\nformat {format}\ncluster {cluster}\nnode {node}\nprogram {}\n",
        env!("CARGO_PKG_VERSION")
    );
    if let Some(id) = sealed {
        body += &format!("encryption {id}\n");
    }
    if let Some(number) = segment {
        body += &format!("segment {number}\n");
    }
    // Versions that do not know this line skip it.
    if *records > 0 {
        body += &format!("records {records}\n");
    }
    let text = format!("{body}crc32c {:08x}\n", crc32c::crc32c(body.as_bytes()));
    replace_file(disk, path, IDENTITY, text.as_bytes())
        .map_err(|e| StoreError::io("write to", &path.join(IDENTITY), e))
}

pub(super) fn read_identity(disk: &dyn Disk, dir: &Path) -> Result<Found> {
    let path = dir.join(IDENTITY);
    let bytes = read_all(disk, &path, MAX_IDENTITY_BYTES).map_err(|e| match e.kind() {
        io::ErrorKind::InvalidData => StoreError::damaged(&path, 0, "it is too large"),
        _ => StoreError::io("read", &path, e),
    })?;
    let damaged = |what: &str| StoreError::damaged(&path, 0, what);
    let text = String::from_utf8(bytes).map_err(|_| damaged("it is not text"))?;
    let (body, sum) = text
        .rsplit_once("crc32c ")
        .ok_or_else(|| damaged("the checksum is missing"))?;
    if u32::from_str_radix(sum.trim_end(), 16).ok() != Some(crc32c::crc32c(body.as_bytes())) {
        return Err(damaged("the checksum does not match"));
    }
    let optional = |name: &str| {
        body.lines()
            .find_map(|l| l.strip_prefix(name)?.strip_prefix(' '))
    };
    let field = |name: &str| optional(name).ok_or_else(|| damaged("a line is missing"));
    if body.lines().next() != Some(TITLE) {
        return Err(damaged("the first line is not ours"));
    }
    let found: u16 = field("format")?
        .parse()
        .map_err(|_| damaged("the format is not a number"))?;
    if found > FORMAT_VERSION {
        let by = optional("program").map(str::to_owned);
        return Err(StoreError::NewerFormat {
            path,
            found,
            supported: FORMAT_VERSION,
            by,
        });
    }
    if found == 0 {
        return Err(damaged("there is no format 0"));
    }
    let identity = Identity {
        cluster: field("cluster")?
            .parse()
            .map_err(|_| damaged("the cluster is not a UUID"))?,
        node: field("node")?
            .parse()
            .map_err(|_| damaged("the node is not a number"))?,
    };
    let segment = optional("segment")
        .map(str::parse)
        .transpose()
        .map_err(|_| damaged("the segment is not a number"))?;
    let records = optional("records")
        .map_or(Ok(0), str::parse)
        .map_err(|_| damaged("the count of records is not a number"))?;
    Ok(Found {
        identity,
        format: found,
        contents: Contents {
            sealed: optional("encryption").map(str::to_owned),
            segment,
            records,
        },
    })
}
