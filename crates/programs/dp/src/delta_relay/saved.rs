//! What outlasts an Envoy or this program: the addresses in use, and the configuration.

use super::wire::{Resource, Response};
use crate::{handover, listeners::SavedListeners};
use ikada_dp_common::logging::ThrottledWarning;
use ikada_first_use::catalogue::Manifest;
use nix::sys::memfd::{MFdFlags, memfd_create};
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read, Seek, Write},
    net::IpAddr,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

/// It has one address in each line.
const IN_USE_FILE: &str = "services-in-use";
const DESCRIPTOR: &str = "services";

/// The addresses whose services have been used.
#[derive(Default)]
pub struct InUse {
    pub addresses: BTreeSet<IpAddr>,
    /// Those that are in the file.
    recorded: BTreeSet<IpAddr>,
    file: PathBuf,
    /// A crash may have cut the last line.
    lacks_line_break: bool,
    warning: ThrottledWarning,
}

impl InUse {
    /// A missing or damaged file only makes services cold.
    pub fn read(dir: &Path, saved: Option<&Saved>) -> InUse {
        let file = dir.join(IN_USE_FILE);
        let bytes = fs::read(&file).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let parse = |line: &str| line.trim().parse::<IpAddr>().ok();
        let recorded: BTreeSet<IpAddr> = text.lines().filter_map(parse).collect();
        let inherited = saved.into_iter().flat_map(|saved| &saved.in_use);
        let mut addresses = recorded.clone();
        addresses.extend(inherited.map(String::as_str).filter_map(parse));
        InUse {
            addresses,
            recorded,
            file,
            lacks_line_break: bytes.last().is_some_and(|last| *last != b'\n'),
            warning: ThrottledWarning::default(),
        }
    }

    /// Leaves to the next start only the addresses that are used from now on.
    pub fn clear_file(&mut self) {
        if fs::remove_file(&self.file).is_ok() {
            self.recorded.clear();
            self.lacks_line_break = false;
        }
    }

    /// Returns whether the address is new.
    pub fn insert(&mut self, ip: IpAddr) -> bool {
        if self.recorded.insert(ip) {
            self.append(ip);
        }
        self.addresses.insert(ip)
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

/// All that the control plane has sent for an Envoy. One program passes it to the next across a
/// reload or in the state directory, so fields may only be added.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct Saved {
    /// The restart epoch of the Envoy that it is for.
    #[prost(uint32, tag = "1")]
    pub epoch: u32,
    #[prost(message, repeated, tag = "2")]
    pub(super) responses: Vec<Response>,
    #[prost(string, repeated, tag = "3")]
    pub(super) in_use: Vec<String>,
    /// The form in which Envoy has its listeners.
    #[prost(message, optional, tag = "20")]
    pub(super) listeners: Option<SavedListeners>,
    /// The same for the Envoy before it, while that lingers.
    #[prost(message, optional, tag = "21")]
    pub(super) lingering_listeners: Option<SavedListeners>,
    /// The versions that Envoy keeps, because it has not accepted those in the responses.
    #[prost(message, repeated, tag = "30")]
    pub(super) superseded: Vec<Resource>,
    /// No node has confirmed it to the Envoy that uses it.
    #[prost(bool, tag = "31")]
    pub(super) is_stale: bool,
    /// The pages and the manifest of the catalogue.
    #[prost(message, repeated, tag = "4")]
    pub(super) catalogue: Vec<Resource>,
    #[prost(message, optional, tag = "5")]
    pub(super) earlier_manifests: Option<EarlierManifests>,
    #[prost(message, repeated, tag = "6")]
    pub(super) expansions: Vec<SavedExpansion>,
    /// The key is the name of an assignment.
    #[prost(btree_map = "string, message", tag = "40")]
    pub(super) last_known: BTreeMap<String, KnownInstances>,
}

/// The instances that an assignment has, or has had last.
#[derive(Clone, PartialEq, Message)]
pub(super) struct KnownInstances {
    #[prost(message, repeated, tag = "3")]
    pub addresses: Vec<KnownAddress>,
    /// The assignment is empty now.
    #[prost(bool, tag = "2")]
    pub has_lost_all: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct KnownAddress {
    /// It is an `Address` of Envoy.
    #[prost(bytes = "vec", tag = "1")]
    pub encoded: Vec<u8>,
    /// When it left the assignment, in Unix seconds.
    #[prost(uint64, optional, tag = "2")]
    pub left_at: Option<u64>,
}

/// What a first use falls back to if the current manifest fails.
#[derive(Clone, PartialEq, Message)]
pub(super) struct EarlierManifests {
    /// The last one with which nothing has failed. It may never have been tried.
    #[prost(message, optional, tag = "1")]
    pub faultless: Option<Manifest>,
    /// The last one with which something has also succeeded.
    #[prost(message, optional, tag = "2")]
    pub proven: Option<Manifest>,
}

/// The resources of an address, which the next program may be unable to generate.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SavedExpansion {
    #[prost(string, tag = "1")]
    pub ip: String,
    #[prost(message, repeated, tag = "2")]
    pub resources: Vec<Resource>,
    #[prost(string, repeated, tag = "3")]
    pub services: Vec<String>,
    /// It was generated from the saved catalogue, without an error.
    #[prost(bool, tag = "4")]
    pub is_current: bool,
}

impl Saved {
    /// Passes it on to the next program in memory, because it has private keys.
    pub fn pass_on(mut self, epoch: u32) -> io::Result<()> {
        self.epoch = epoch;
        let mut memory = match memfd_create(DESCRIPTOR, MFdFlags::MFD_CLOEXEC) {
            Ok(memory) => fs::File::from(memory),
            // A security policy may forbid that call. Envoy's hot restart needs this directory too.
            Err(_) => tempfile::tempfile_in("/dev/shm")?,
        };
        memory.write_all(&self.encode_to_vec())?;
        memory.rewind()?;
        handover::keep(DESCRIPTOR, memory.into());
        Ok(())
    }

    /// Undoes [`Saved::pass_on`].
    pub fn withdraw() {
        drop(handover::release(DESCRIPTOR));
    }

    /// Takes what the previous program has passed on.
    pub fn inherit() -> Option<Saved> {
        let mut bytes = Vec::new();
        fs::File::from(handover::release(DESCRIPTOR)?)
            .read_to_end(&mut bytes)
            .ok()?;
        Saved::decode(bytes::Bytes::from(bytes)).ok()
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
            let mut in_use = InUse::read(dir.path(), None);
            in_use.clear_file();
            in_use
        };
        let once = IpAddr::from([241, 0, 0, 1]);
        let always = IpAddr::from([241, 0, 0, 2]);

        let mut first = start();
        first.insert(once);
        first.insert(always);
        let mut second = start();
        assert!(!second.insert(always));

        assert_eq!(second.addresses, [once, always].into());
        assert_eq!(start().addresses, [always].into());
    }

    #[test]
    fn the_addresses_in_use_survive_a_restart_and_a_damaged_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(IN_USE_FILE);
        let read = || InUse::read(dir.path(), None);
        let [first, second] = ["241.0.0.1", "fd00::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert!(read().insert(first) && !read().insert(first));
        assert_eq!(
            fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o600
        );
        fs::write(&file, b"\xff\xfe\n241.0.0.1\n241.0.").unwrap();
        assert!(read().insert(second));
        assert_eq!(read().addresses, [first, second].into());
    }
}
