//! The log file and its rotation.

use ikada_fs::rotation::{Naming, Rotation, Rotator, is_moved};
use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

/// A file that is rotated when it is full, and created again when another program has moved or
/// deleted it.
pub struct LogFile {
    file: File,
    rotator: Rotator,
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
        Ok(LogFile {
            file: append_to(&path)?,
            rotator: Rotator {
                path,
                naming: Naming::Until,
                rotation,
            },
        })
    }

    fn maintain(&mut self, incoming: usize) -> io::Result<()> {
        let open = self.file.metadata()?;
        let path = &self.rotator.path;
        if is_moved(path, &open) {
            self.file = append_to(path)?;
        } else if self.rotator.is_due(&open, incoming) {
            self.rotator.rotate()?;
            self.file = append_to(path)?;
            // This thread writes the log, so it cannot log. The next rotation tries again.
            self.rotator.delete_expired(|_, _| {});
        }
        Ok(())
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // A file that is too long is better than a lost line.
        let _ = self.maintain(line.len());
        self.file.write(line)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROTATION: Rotation = Rotation {
        max_bytes: 1 << 20,
        max_files: Some(2),
        max_age: None,
    };

    #[test]
    fn rotation_keeps_the_newest_files_and_those_of_other_programs() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("dp.log.1"), [9]).unwrap();
        let mut log = LogFile::open(&dir.path().join("dp.log"), ROTATION).unwrap();
        (0..5).for_each(|n| log.write_all(&vec![n; 1 << 20]).unwrap());
        let mut kept: Vec<u8> = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| fs::read(entry.unwrap().path()).unwrap()[0])
            .collect();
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
