//! Scheduled backups: the section `backup:`.

use super::load::Values;
use anyhow::{Result, bail};
use std::{path::PathBuf, time::Duration};

/// Where and how often a node writes backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// The directory.
    pub directory: PathBuf,
    /// The time between two backups, at least a second.
    pub interval: Duration,
    /// The number of backups that this node keeps, at least one.
    pub keep: usize,
}

impl Backup {
    /// `None` if no directory is set.
    pub(super) fn read(v: &Values) -> Result<Option<Backup>> {
        let interval = v.duration("backup.interval")?;
        let keep = v.number("backup.keep")?;
        if interval < Duration::from_secs(1) {
            bail!(
                "backup.interval{}: must be at least 1s; to turn backups off, leave \
                 backup.directory empty",
                v.origin("backup.interval")
            );
        }
        if keep == 0 {
            bail!("backup.keep{}: must be at least 1", v.origin("backup.keep"));
        }
        Ok(v.optional("backup.directory").map(|directory| Backup {
            directory: directory.into(),
            interval,
            keep,
        }))
    }
}
