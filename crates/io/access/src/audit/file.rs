//! The file backend. Rotated files are named as Kong Mesh names them:
//! `audit-2021-06-07T09-15-18.265.log` beside `audit.log`.

use super::{Activity, Outcome, Position, Record, now};
use ikada_fs::portable::{FileExt, OpenOptionsExt};
use ikada_fs::rotation::{Naming, Rotation, Rotator, is_moved};
use ikada_model::Timestamp;
use serde::Deserialize;
use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
};

/// How much of the end of a file is searched for the last recorded change.
const TAIL: u64 = 4 << 20;

/// A file that receives the records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileBackend {
    /// The current file.
    pub path: PathBuf,
    /// Without it the file grows until another program moves it.
    pub rotation: Option<Rotation>,
}

pub(super) struct AuditFile {
    path: PathBuf,
    rotator: Option<Rotator>,
    /// It is `None` after an error, until the next record.
    file: Option<File>,
    /// The last change that an earlier process recorded. A restart applies log entries again.
    recorded: Option<Position>,
    is_dirty: bool,
    is_failing: bool,
    /// Records that this file lacks, and that no `GAP` record reports yet.
    missing: u64,
}

/// Opens the file for appending, and completes a line that a crash or a full disk has cut off.
fn open(path: &Path) -> io::Result<File> {
    let mut file = OpenOptions::new()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    let mut last = *b"\n";
    if let Some(offset) = file.metadata()?.len().checked_sub(1) {
        file.read_exact_at(&mut last, offset)?;
    }
    if last != *b"\n" {
        file.write_all(b"\n")?;
    }
    Ok(file)
}

fn last_change(file: &File) -> io::Result<Option<Position>> {
    #[derive(Deserialize)]
    struct Change {
        date: Timestamp,
        revision: u64,
    }
    let length = file.metadata()?.len();
    let mut tail = vec![0; length.min(TAIL) as usize];
    file.read_exact_at(&mut tail, length.saturating_sub(TAIL))?;
    let last = tail
        .rsplit(|byte| *byte == b'\n')
        .find_map(|line| serde_json::from_slice::<Change>(line).ok());
    Ok(last.map(|change| Position {
        index: change.revision,
        time: change.date,
    }))
}

impl AuditFile {
    pub fn open(FileBackend { path, rotation }: FileBackend) -> io::Result<AuditFile> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let file = open(&path)?;
        let recorded = last_change(&file)?;
        let rotator = rotation
            .map(|rotation| Rotator {
                path: path.clone(),
                naming: Naming::Dated,
                rotation,
            })
            .inspect(delete_expired);
        Ok(AuditFile {
            path,
            rotator,
            file: Some(file),
            recorded,
            is_dirty: false,
            is_failing: false,
            missing: 0,
        })
    }

    /// Appends whole lines. A failure is logged, and reported in the file once it can be written
    /// again.
    pub fn append(&mut self, lines: &str, position: Option<Position>) {
        if position
            .zip(self.recorded)
            .is_some_and(|(entry, last)| entry.index <= last.index && entry.time <= last.time)
        {
            return;
        }
        if !self.write(lines) {
            self.missing += lines.lines().count() as u64;
        }
    }

    fn write(&mut self, lines: &str) -> bool {
        let result = self.try_write(lines);
        match &result {
            Err(error) if !self.is_failing => {
                tracing::error!(
                    file = %self.path.display(),
                    %error,
                    "audit records cannot be written"
                )
            }
            Ok(()) if self.is_failing => {
                tracing::info!(file = %self.path.display(), "audit records are written again")
            }
            _ => {}
        }
        self.is_failing = result.is_err();
        result.is_ok()
    }

    fn try_write(&mut self, lines: &str) -> io::Result<()> {
        let mut file = self.file.take().map_or_else(|| open(&self.path), Ok)?;
        if let Some(rotator) = &self.rotator
            && rotator.is_due(&file.metadata()?, lines.len())
        {
            file.sync_data()?;
            rotator.rotate()?;
            delete_expired(rotator);
            file = open(&self.path)?;
        }
        file.write_all(lines.as_bytes())?;
        self.file = Some(file);
        self.is_dirty = true;
        Ok(())
    }

    /// Reports missing records and flushes the file. It also notices if another program has moved
    /// the file away.
    pub fn sync(&mut self, dropped: u64, node: &str) {
        self.missing += dropped;
        if self.missing > 0 {
            let reason = format!(
                "{} records are missing: there were too many denied or anonymous requests per \
                 second, or the disk was slow or full",
                self.missing
            );
            if self.write(
                &Record {
                    reason: &reason,
                    ..Record::new(Activity::Gap, Outcome::Unknown)
                }
                .line(now(), node),
            ) {
                self.missing = 0;
            }
        }
        let Some(file) = &self.file else { return };
        // A pipe or a terminal cannot be flushed.
        if std::mem::take(&mut self.is_dirty)
            && let Err(error) = file.sync_data()
            && error.kind() != io::ErrorKind::InvalidInput
        {
            tracing::error!(file = %self.path.display(), %error, "audit file cannot be flushed");
        }
        if file
            .metadata()
            .ok()
            .is_none_or(|open| is_moved(&self.path, &open))
        {
            self.file = None;
        }
    }
}

fn delete_expired(rotator: &Rotator) {
    // The files are deleted in any case, because the cause may be a full disk.
    if let Err(error) = super::retained::update(rotator) {
        tracing::error!(
            file = %rotator.path.display(),
            %error,
            "records of old audit files cannot be retained"
        );
    }
    rotator.delete_expired(|path, error| {
        tracing::warn!(
            file = %path.display(),
            %error,
            "old audit file cannot be deleted"
        )
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn change(index: u64, seconds: u64) -> (String, Option<Position>) {
        let time = Timestamp::from_millis(seconds * 1000 + 123);
        let record = Record {
            revision: Some(index),
            ..Record::new(Activity::Logout, Outcome::Allowed)
        };
        (record.line(time, "n"), Some(Position { index, time }))
    }

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn rotation_keeps_the_newest_files_and_touches_no_others() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["audit-2001-01-01T00-00-00.000.log", "audit-notes.log"] {
            fs::write(directory.path().join(name), "x").unwrap();
        }
        let rotation = Some(Rotation {
            max_bytes: 10,
            max_files: Some(2),
            max_age: Some(Duration::from_secs(3600)),
        });
        let mut file = AuditFile::open(FileBackend {
            path: directory.path().join("audit.log"),
            rotation,
        })
        .unwrap();
        assert_eq!(names(directory.path()), ["audit-notes.log", "audit.log"]);
        for n in 0..6 {
            std::thread::sleep(Duration::from_millis(2));
            file.append(&format!("line {n}\n"), None);
        }
        let contents: Vec<String> = names(directory.path())
            .iter()
            .map(|name| fs::read_to_string(directory.path().join(name)).unwrap())
            .collect();
        assert_eq!(contents, ["line 3\n", "line 4\n", "x", "line 5\n"]);
    }

    #[test]
    fn a_restart_repeats_no_change_and_a_new_cluster_loses_none() {
        let directory = tempfile::tempdir().unwrap();
        let backend = FileBackend {
            path: directory.path().join("audit.log"),
            rotation: None,
        };
        fs::write(&backend.path, change(7, 100).0 + "{\"date\":\"cut off").unwrap();
        let mut file = AuditFile::open(backend.clone()).unwrap();
        for (lines, position) in [
            change(6, 99),
            change(7, 100),
            change(8, 100),
            change(2, 500),
        ] {
            file.append(&lines, position);
        }
        let text = fs::read_to_string(&backend.path).unwrap();
        let revisions: Vec<u64> = text
            .lines()
            .filter_map(|line| {
                serde_json::from_str::<serde_json::Value>(line).ok()?["revision"].as_u64()
            })
            .collect();
        assert_eq!(revisions, [7, 8, 2]);
    }

    #[test]
    fn records_that_could_not_be_written_are_reported_later() {
        let directory = tempfile::tempdir().unwrap();
        let logs = directory.path().join("logs");
        let mut file = AuditFile::open(FileBackend {
            path: logs.join("audit.log"),
            rotation: None,
        })
        .unwrap();
        fs::remove_dir_all(&logs).unwrap();
        file.sync(0, "n");
        file.append("a\nb\n", None);
        file.sync(0, "n");
        fs::create_dir(&logs).unwrap();
        file.sync(1, "n");
        let text = fs::read_to_string(logs.join("audit.log")).unwrap();
        assert!(
            text.lines().count() == 1
                && text.contains("\"GAP\"")
                && text.contains("3 records are missing"),
            "{text}"
        );
    }
}
