//! Scheduled backups: the section `backup:`.

use super::load::Values;
use anyhow::{Result, bail};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// Unlike other settings, it means something else when a file leaves it empty: no backups.
pub(super) const DIRECTORY: &str = "backup.directory";

/// Where and how often a node writes backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// The directory.
    pub directory: PathBuf,
    /// The operator has named no directory, so it is in the data directory.
    pub is_in_data_dir: bool,
    /// The time between two backups, at least a second.
    pub interval: Duration,
    /// The number of backups that this node keeps, at least one.
    pub keep: usize,
}

impl Backup {
    /// `None` if backups are off. By default they are in the data directory, because a unit or a
    /// container may let the node write nowhere else.
    pub(super) fn read(v: &Values, data_dir: &Path) -> Result<Option<Backup>> {
        let interval = v.duration("backup.interval")?;
        let keep = v.number("backup.keep")?;
        if interval.is_zero() {
            return Ok(None);
        }
        if interval < Duration::from_secs(1) {
            bail!(
                "backup.interval{}: must be at least 1s, or 0s to turn backups off",
                v.origin("backup.interval")
            );
        }
        if keep == 0 {
            bail!("backup.keep{}: must be at least 1", v.origin("backup.keep"));
        }

        let is_in_data_dir = !v.is_set(DIRECTORY);
        let directory = if is_in_data_dir {
            Some(data_dir.join(ikada_store::BACKUPS_DIR))
        } else {
            v.optional(DIRECTORY).map(PathBuf::from)
        };
        Ok(directory.map(|directory| Backup {
            directory,
            is_in_data_dir,
            interval,
            keep,
        }))
    }
}
