//! Keeps a workload's list on disk, for the next start of the guard. Each workload has a directory
//! such as `workload-shop`.
//!
//! What protects the machine is stored in the names of empty files: `intercepting`, `outside`, and
//! one such as `inbound-5432`, `strict-5432` or `loopback-5432` for each port. So it has no content
//! that could be damaged, and a full disk usually still takes it.
//!
//! The file `destinations` has a line such as `+10.0.0.2:5432` or `-10.0.0.2:5432` for each change,
//! and is rewritten when most lines are outdated. The sidecar restores what a crash or damage takes
//! from it, so its appends are not synced, and its faults are only logged.

use super::{Interception, InterceptionChange};
use ikada_dp_common::logging::ThrottledWarning;
use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    io::{self, Read, Write},
    net::SocketAddr,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

pub const STATE_DIRECTORY: &str = "/var/lib/ikada-firewall";

const WORKLOAD: &str = "workload-";
const INTERCEPTING: &str = "intercepting";
const OUTSIDE: &str = "outside";
const INBOUND: &str = "inbound-";
const STRICT: &str = "strict-";
const LOOPBACK: &str = "loopback-";
const DESTINATIONS: &str = "destinations";

/// The file may have this many lines beyond twice the number of destinations.
const SPARE_LINES: usize = 1024;
/// No file that the guard has written is larger.
const MAX_FILE_BYTES: u64 = 32 << 20;

pub struct InterceptionStore {
    directory: PathBuf,
    /// The lines of `destinations`. It is `None` unless that file is known to be current.
    lines: Option<usize>,
    warning: ThrottledWarning,
}

fn port_after(prefix: &str, name: &str) -> Option<u16> {
    name.strip_prefix(prefix)?.parse().ok()
}

fn is_mark(name: &str) -> bool {
    let has_port = |prefix| port_after(prefix, name).is_some();
    [INTERCEPTING, OUTSIDE].contains(&name) || [INBOUND, STRICT, LOOPBACK].into_iter().any(has_port)
}

/// The names of the empty files of a list.
fn marks_of(list: &Interception) -> BTreeSet<String> {
    let mut marks = BTreeSet::from([INTERCEPTING.to_owned()]);
    marks.extend(list.takes_outside.then(|| OUTSIDE.to_owned()));
    for (prefix, ports) in [
        (INBOUND, &list.inbound_ports),
        (STRICT, &list.strict_ports),
        (LOOPBACK, &list.loopback_ports),
    ] {
        marks.extend(ports.iter().map(|port| format!("{prefix}{port}")));
    }
    marks
}

fn lines_of<'a>(sign: char, addresses: impl IntoIterator<Item = &'a SocketAddr>) -> String {
    let lines = addresses.into_iter().map(|it| format!("{sign}{it}\n"));
    lines.collect()
}

/// A missing directory has none.
fn names_in(directory: &Path) -> io::Result<BTreeSet<String>> {
    let entries = match fs::read_dir(directory) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries?,
    };

    let mut names = BTreeSet::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string());
    }
    Ok(names)
}

impl InterceptionStore {
    /// The name must be that of a validated configuration's workload.
    pub fn of(state_directory: &Path, workload: &str) -> InterceptionStore {
        InterceptionStore {
            directory: state_directory.join(format!("{WORKLOAD}{workload}")),
            lines: None,
            warning: ThrottledWarning::default(),
        }
    }

    /// Returns the workloads that may have a stored list.
    pub(crate) fn workloads(state_directory: &Path) -> io::Result<Vec<String>> {
        let names = names_in(state_directory)?;
        let workloads = names.iter().filter_map(|it| it.strip_prefix(WORKLOAD));
        Ok(workloads.map(str::to_owned).collect())
    }

    fn marks(&self) -> io::Result<BTreeSet<String>> {
        let mut marks = names_in(&self.directory)?;
        marks.retain(|name| is_mark(name));
        Ok(marks)
    }

    /// Returns `None` if no list is stored. Fails only if the directory cannot be listed.
    pub fn load(&self) -> io::Result<Option<Interception>> {
        let marks = self.marks()?;
        if marks.is_empty() {
            return Ok(None);
        }

        let ports = |prefix| marks.iter().filter_map(move |it| port_after(prefix, it));
        let mut list = Interception {
            inbound_ports: ports(INBOUND).collect(),
            strict_ports: ports(STRICT).collect(),
            loopback_ports: ports(LOOPBACK).collect(),
            destinations: BTreeSet::new(),
            takes_outside: marks.contains(OUTSIDE),
        };
        if let Err(e) = self.read_destinations(&mut list.destinations) {
            tracing::warn!(
                directory = %self.directory.display(),
                "calls by address may lack mTLS until the sidecar runs, because the stored \
                 destinations cannot all be read: {e}"
            );
        }
        Ok(Some(list))
    }

    /// Takes every line that can be read, also if it fails.
    fn read_destinations(&self, destinations: &mut BTreeSet<SocketAddr>) -> io::Result<()> {
        let mut content = Vec::new();
        let file = File::open(self.directory.join(DESTINATIONS))?;
        file.take(MAX_FILE_BYTES).read_to_end(&mut content)?;

        let mut result = Ok(());
        for line in String::from_utf8_lossy(&content).split_inclusive('\n') {
            let parts = line
                .strip_suffix('\n')
                .and_then(|it| it.split_at_checked(1));
            match parts.map(|(sign, address)| (sign, address.parse())) {
                Some(("+", Ok(address))) => drop(destinations.insert(address)),
                Some(("-", Ok(address))) => drop(destinations.remove(&address)),
                _ => result = Err(io::ErrorKind::InvalidData.into()),
            }
        }
        result
    }

    /// Stores a list in place of any other. Fails if a start would find other ports, or would treat
    /// the outside differently.
    pub fn save(&mut self, list: &Interception) -> io::Result<()> {
        self.lines = None;
        self.save_change(list, &InterceptionChange::default())
    }

    /// The same for a list that differs by this `change` from the one that was saved last.
    pub(crate) fn save_change(
        &mut self,
        list: &Interception,
        change: &InterceptionChange,
    ) -> io::Result<()> {
        let marked = self.set_marks(&marks_of(list));

        if let Err(e) = self.write_destinations(list, change) {
            self.warning.log(format_args!(
                "cannot store the destinations in {}, so after a reboot calls by address may lack \
                 mTLS until the sidecar runs: {e}",
                self.directory.display()
            ));
        }
        marked
    }

    /// New marks come first, so a crash never leaves a port open that both lists have.
    fn set_marks(&self, wanted: &BTreeSet<String>) -> io::Result<()> {
        let present = self.marks()?;
        if present == *wanted {
            return Ok(());
        }

        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(&self.directory)?;
        for name in wanted.difference(&present) {
            File::create(self.directory.join(name))?;
        }
        for name in present.difference(wanted) {
            fs::remove_file(self.directory.join(name))?;
        }

        // The directory itself may be new.
        let directories = self.directory.ancestors();
        directories
            .take(2)
            .try_for_each(ikada_fs::portable::sync_dir)
    }

    fn write_destinations(
        &mut self,
        list: &Interception,
        change: &InterceptionChange,
    ) -> io::Result<()> {
        let path = self.directory.join(DESTINATIONS);
        let lines = self.lines.take();
        let lines = lines.map(|it| it + change.added.len() + change.removed.len());

        if lines.is_some_and(|it| it <= 2 * list.destinations.len() + SPARE_LINES) {
            let text = lines_of('+', &change.added) + &lines_of('-', &change.removed);
            let mut file = File::options().append(true).open(&path)?;
            file.write_all(text.as_bytes())?;
            self.lines = lines;
        } else {
            ikada_fs::atomic::remove_unfinished(&path);
            let text = lines_of('+', &list.destinations);
            ikada_fs::atomic::write_private(&path, text.as_bytes())?;
            self.lines = Some(list.destinations.len());
        }
        Ok(())
    }

    /// Removes the list. The marks go first, because only their removal is synced.
    pub fn forget(&mut self) -> io::Result<()> {
        self.lines = None;
        self.set_marks(&BTreeSet::new())?;

        if self.directory.exists() {
            fs::remove_dir_all(&self.directory)?;
        }
        Ok(())
    }
}
