//! The log file and its rotation.

use crate::args::{DEFAULT_MAX_SIZE, Rotation};
use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

/// A file that is renamed to `NAME.until-MICROSECONDS` when it is full, and created again when another program has moved or deleted it.
pub struct LogFile {
    path: PathBuf,
    file: File,
    rotation: Rotation,
}

fn append_to(path: &Path) -> io::Result<File> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    File::options().create(true).append(true).open(path)
}

impl LogFile {
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<LogFile> {
        let path = std::path::absolute(path)?;
        Ok(LogFile { file: append_to(&path)?, path, rotation })
    }

    fn maintain(&mut self) -> io::Result<()> {
        let open = self.file.metadata()?;
        // `/dev/stdout` can lead to a regular file, and must still not be renamed.
        if !open.is_file() || ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"].iter().any(|special| self.path.starts_with(special)) {
            return Ok(());
        }
        let max_size = Some(self.rotation.log_max_size).filter(|size| *size > 0).unwrap_or(DEFAULT_MAX_SIZE);
        if !self.path.metadata().is_ok_and(|named| (named.dev(), named.ino()) == (open.dev(), open.ino())) {
            self.file = append_to(&self.path)?;
        } else if open.len() >= u64::from(max_size) << 20 {
            self.rotate()?;
        }
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let (prefix, now) = (format!("{}.until-", self.path.display()), SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros());
        fs::rename(&self.path, format!("{prefix}{now}"))?;
        self.file = append_to(&self.path)?;
        let entries = fs::read_dir(self.path.parent().unwrap_or(&self.path))?.flatten();
        let mut ends: Vec<u128> = entries.filter_map(|entry| entry.path().to_str()?.strip_prefix(&prefix)?.parse().ok()).collect();
        ends.sort_unstable();
        let (count, age) = (self.rotation.log_max_retained_files, Duration::from_hours(24 * u64::from(self.rotation.log_max_age)).as_micros());
        let is_expired = |(newer, end): &(usize, u128)| (count > 0 && *newer >= count) || (age > 0 && now.saturating_sub(*end) > age);
        ends.into_iter().rev().enumerate().filter(is_expired).try_for_each(|(_, end)| fs::remove_file(format!("{prefix}{end}")))
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // A file that is too long is better than a lost line.
        let _ = self.maintain();
        self.file.write(line)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROTATION: Rotation = Rotation { log_max_size: 1, log_max_retained_files: 2, log_max_age: 30 };

    #[test]
    fn rotation_keeps_the_newest_files_and_those_of_other_programs() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("dp.log.1"), [9]).unwrap();
        let mut log = LogFile::open(&dir.path().join("dp.log"), ROTATION).unwrap();
        (0..5).for_each(|n| log.write_all(&vec![n; 1 << 20]).unwrap());
        let mut kept: Vec<u8> = fs::read_dir(dir.path()).unwrap().map(|entry| fs::read(entry.unwrap().path()).unwrap()[0]).collect();
        kept.sort_unstable();
        assert_eq!(kept, [2, 3, 4, 9]);
    }

    #[test]
    fn a_missing_directory_and_a_moved_file_are_created() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("var/log/cp.log");
        let mut log = LogFile::open(&path, ROTATION).unwrap();
        log.write_all(b"before").unwrap();
        fs::rename(&path, dir.path().join("moved")).unwrap();
        log.write_all(b"after").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "after");
    }
}
