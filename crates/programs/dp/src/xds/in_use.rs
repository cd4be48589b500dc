//! The file with the addresses whose services have been used, which outlasts this program.

use ikada_dp_common::logging::ThrottledWarning;
use std::{
    collections::BTreeSet,
    fs,
    io::Write,
    net::IpAddr,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

/// It has one address in each line.
const IN_USE_FILE: &str = "services-in-use";

#[derive(Default)]
pub struct InUseFile {
    recorded: BTreeSet<IpAddr>,
    file: PathBuf,
    /// A crash may have cut the last line.
    lacks_line_break: bool,
    warning: ThrottledWarning,
}

impl InUseFile {
    /// A missing or damaged file only makes services cold.
    pub fn read(dir: &Path) -> InUseFile {
        let file = dir.join(IN_USE_FILE);
        let bytes = fs::read(&file).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let addresses = text.lines().filter_map(|line| line.trim().parse().ok());
        InUseFile {
            recorded: addresses.collect(),
            file,
            lacks_line_break: bytes.last().is_some_and(|last| *last != b'\n'),
            warning: ThrottledWarning::default(),
        }
    }

    pub fn addresses(&self) -> &BTreeSet<IpAddr> {
        &self.recorded
    }

    /// Leaves to the next start only the addresses that are used from now on.
    pub fn clear(&mut self) {
        if fs::remove_file(&self.file).is_ok() {
            self.recorded.clear();
            self.lacks_line_break = false;
        }
    }

    pub fn record(&mut self, ip: IpAddr) {
        if self.recorded.insert(ip) {
            self.append(ip);
        }
    }

    fn append(&mut self, ip: IpAddr) {
        let line = format!("{}{ip}\n", if self.lacks_line_break { "\n" } else { "" });
        let written = fs::OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&self.file)
            .and_then(|mut to| to.write_all(line.as_bytes()));
        self.lacks_line_break = written.is_err();
        if let Err(e) = written {
            self.warning.log(format_args!(
                "cannot write {}, so services will be loaded again after a restart: {e}",
                self.file.display()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_start_loads_only_what_the_previous_run_has_used() {
        let dir = tempfile::tempdir().unwrap();
        let start = || {
            let mut file = InUseFile::read(dir.path());
            let loaded = file.addresses().clone();
            file.clear();
            (file, loaded)
        };
        let once = IpAddr::from([241, 0, 0, 1]);
        let always = IpAddr::from([241, 0, 0, 2]);

        let (mut first, _) = start();
        first.record(once);
        first.record(always);
        let (mut second, loaded) = start();
        second.record(always);

        assert_eq!(loaded, [once, always].into());
        assert_eq!(start().1, [always].into());
    }

    #[test]
    fn the_addresses_in_use_survive_a_restart_and_a_damaged_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(IN_USE_FILE);
        let read = || InUseFile::read(dir.path());
        let [first, second] = ["241.0.0.1", "fd00::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        read().record(first);
        read().record(first);
        assert_eq!(fs::read_to_string(&file).unwrap(), "241.0.0.1\n");
        assert_eq!(
            fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o600
        );
        fs::write(&file, b"\xff\xfe\n241.0.0.1\n241.0.").unwrap();
        read().record(second);
        assert_eq!(*read().addresses(), [first, second].into());
    }
}
