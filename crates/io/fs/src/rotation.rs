//! Rotates a file by its size, and deletes rotated files by their number and age. The programs'
//! logs and the audit log use it.

use std::{
    fs::{self, Metadata},
    io,
    path::{Path, PathBuf},
    sync::LazyLock,
    time::{Duration, Instant, SystemTime},
};
use time::{
    OffsetDateTime, PrimitiveDateTime, format_description::BorrowedFormatItem,
    macros::format_description,
};

const STAMP: &[BorrowedFormatItem<'static>] =
    format_description!("[year]-[month]-[day]T[hour]-[minute]-[second].[subsecond digits:3]");
/// These paths can lead to a regular file, and must still not be renamed.
const SPECIAL_PATHS: [&str; 4] = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"];

/// When a file is rotated, and how long rotated files are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// The size at which the file is rotated.
    pub max_bytes: u64,
    /// The number of rotated files that are kept.
    pub max_files: Option<usize>,
    /// The age at which a rotated file is deleted.
    pub max_age: Option<Duration>,
}

/// How the name of a rotated file shows the time of the rotation.
#[derive(Clone, Copy, Debug)]
pub enum Naming {
    /// `cp.log` becomes `cp.log.until-1623057318265000`, in microseconds since 1970.
    Until,
    /// `audit.log` becomes `audit-2021-06-07T09-15-18.265.log`, as in Kong Mesh.
    Dated,
}

impl Naming {
    /// The parts of a rotated file's name before and after the time.
    fn affixes(self, path: &Path) -> (String, String) {
        match self {
            Naming::Until => (
                format!("{}.until-", path.file_name().unwrap_or_default().display()),
                String::new(),
            ),
            Naming::Dated => {
                let extension = path
                    .extension()
                    .map(|extension| format!(".{}", extension.display()))
                    .unwrap_or_default();
                (
                    format!("{}-", path.file_stem().unwrap_or_default().display()),
                    extension,
                )
            }
        }
    }

    fn format(self, time: OffsetDateTime) -> io::Result<String> {
        match self {
            Naming::Until => Ok((time.unix_timestamp_nanos() / 1000).to_string()),
            Naming::Dated => time.format(STAMP).map_err(io::Error::other),
        }
    }

    fn parse(self, text: &str) -> Option<OffsetDateTime> {
        match self {
            Naming::Until => OffsetDateTime::from_unix_timestamp_nanos(
                i128::from(text.parse::<u64>().ok()?) * 1000,
            )
            .ok(),
            Naming::Dated => PrimitiveDateTime::parse(text, STAMP)
                .ok()
                .map(PrimitiveDateTime::assume_utc),
        }
    }
}

/// Whether another program has moved, replaced or deleted the file that was opened at `path`.
/// `open` is the metadata of the open file.
pub fn is_moved(path: &Path, open: &Metadata) -> bool {
    is_ordinary(path, open)
        && !path
            .metadata()
            .is_ok_and(|named| identity(&named) == identity(open))
}

#[cfg(unix)]
fn identity(file: &Metadata) -> (u64, u64) {
    use std::os::unix::fs::MetadataExt;
    (file.dev(), file.ino())
}

#[cfg(not(unix))]
fn identity(file: &Metadata) -> Option<SystemTime> {
    file.created().ok()
}

fn is_ordinary(path: &Path, open: &Metadata) -> bool {
    open.is_file()
        && !SPECIAL_PATHS
            .iter()
            .any(|special| path.starts_with(special))
}

/// Both clocks when the process first wrote to a file that is rotated.
static FIRST_WRITE: LazyLock<(SystemTime, Instant)> =
    LazyLock::new(|| (SystemTime::now(), Instant::now()));

/// The time from which ages are measured. It does not follow a forward step of the clock, which
/// would delete every rotated file.
pub fn retention_time() -> SystemTime {
    let (wall, monotonic) = *FIRST_WRITE;
    SystemTime::now().min(wall + monotonic.elapsed())
}

/// Rotates the file at one path. The caller opens and writes the file.
pub struct Rotator {
    /// The current file.
    pub path: PathBuf,
    pub naming: Naming,
    pub rotation: Rotation,
}

impl Rotator {
    /// Whether the open file has to be rotated before `incoming` more bytes are written. An empty
    /// file, a pipe or a device never is.
    pub fn is_due(&self, open: &Metadata, incoming: usize) -> bool {
        LazyLock::force(&FIRST_WRITE);
        open.len() > 0
            && open.len().saturating_add(incoming as u64) > self.rotation.max_bytes
            && is_ordinary(&self.path, open)
    }

    /// Renames the current file. It never replaces a file that was rotated earlier.
    ///
    /// # Errors
    /// The file cannot be renamed.
    pub fn rotate(&self) -> io::Result<()> {
        let (prefix, suffix) = self.naming.affixes(&self.path);
        let mut time = OffsetDateTime::now_utc();
        loop {
            let rotated = self
                .path
                .with_file_name(format!("{prefix}{}{suffix}", self.naming.format(time)?));
            if !rotated.exists() {
                return fs::rename(&self.path, rotated);
            }
            time += Duration::from_millis(1);
        }
    }

    /// Deletes the rotated files that are too many or too old. It passes each one that cannot be
    /// deleted to `on_error`.
    pub fn delete_expired(&self, on_error: impl Fn(&Path, io::Error)) {
        for path in self.expired() {
            fs::remove_file(&path).unwrap_or_else(|error| on_error(&path, error));
        }
    }

    /// The rotated files that are too many or too old, oldest first.
    pub fn expired(&self) -> Vec<PathBuf> {
        let (prefix, suffix) = self.naming.affixes(&self.path);
        let directory = self
            .path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let dated = |entry: fs::DirEntry| {
            Some((
                self.naming.parse(
                    entry
                        .file_name()
                        .to_str()?
                        .strip_prefix(&prefix)?
                        .strip_suffix(&suffix)?,
                )?,
                entry.path(),
            ))
        };
        let mut rotated: Vec<(OffsetDateTime, PathBuf)> = fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(dated)
            .collect();
        rotated.sort_by(|a, b| b.cmp(a));
        let is_expired = |newer: usize, time: OffsetDateTime| {
            self.rotation
                .max_age
                .is_some_and(|age| OffsetDateTime::from(retention_time()) - time > age)
                || self.rotation.max_files.is_some_and(|most| newer >= most)
        };
        rotated
            .into_iter()
            .enumerate()
            .rev()
            .filter(|(newer, (time, _))| is_expired(*newer, *time))
            .map(|(_, (_, path))| path)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROTATION: Rotation = Rotation {
        max_bytes: 10,
        max_files: None,
        max_age: Some(Duration::from_secs(3600)),
    };

    #[test]
    fn quick_rotations_lose_no_file_and_only_expired_files_of_this_naming_are_deleted() {
        let until = "a.log.until-978307200000000";
        let dated = "a-2001-01-01T00-00-00.000.log";
        for (naming, own, other) in [(Naming::Until, until, dated), (Naming::Dated, dated, until)] {
            let directory = tempfile::tempdir().unwrap();
            let rotator = Rotator {
                path: directory.path().join("a.log"),
                naming,
                rotation: ROTATION,
            };
            [own, other]
                .into_iter()
                .for_each(|name| fs::write(directory.path().join(name), "x").unwrap());
            for _ in 0..20 {
                fs::write(&rotator.path, "x").unwrap();
                rotator.rotate().unwrap();
            }
            rotator.delete_expired(|path, error| panic!("{path:?}: {error}"));
            assert_eq!(
                fs::read_dir(directory.path()).unwrap().count(),
                21,
                "{naming:?}"
            );
            assert!(
                !directory.path().join(own).exists() && directory.path().join(other).exists(),
                "{naming:?}"
            );
        }
    }

    #[test]
    fn a_file_behind_standard_output_is_never_due() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "12345").unwrap();
        let is_due = |path: &Path, incoming| {
            Rotator {
                path: path.to_owned(),
                naming: Naming::Dated,
                rotation: ROTATION,
            }
            .is_due(&file.as_file().metadata().unwrap(), incoming)
        };
        assert_eq!(
            [
                is_due(file.path(), 5),
                is_due(file.path(), 6),
                is_due(Path::new("/dev/stdout"), 6)
            ],
            [false, true, false]
        );
    }
}
