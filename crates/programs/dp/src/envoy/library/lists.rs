//! Writes the files from which the library in one Envoy learns which connections must wait. It
//! needs no answer from this program for any other connection.

use ikada_dp_common::logging::ThrottledWarning;
use ikada_dp_hold::protocol::{List, Record, Stamp, encode};
use ikada_relay::RelayState;
use std::{
    collections::BTreeMap,
    fs,
    hash::{BuildHasher, RandomState},
    io::{self, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
};

pub struct Lists {
    work_dir: PathBuf,
    epoch: u32,
    /// The hash of each file's content.
    written: BTreeMap<List, [u8; 32]>,
    /// The relay's revisions that the files reflect.
    revision: Option<u64>,
    address_revision: Option<u64>,
    warning: ThrottledWarning,
}

impl Lists {
    pub(super) fn path(work_dir: &Path, epoch: u32, list: List) -> PathBuf {
        let name = match list {
            List::Passthrough => "passthrough",
            List::Known => "known",
            List::Loaded => "loaded",
            List::Called => "called",
        };
        work_dir.join(format!("hold-{epoch}.{name}"))
    }

    fn new(work_dir: &Path, epoch: u32) -> Lists {
        Lists {
            work_dir: work_dir.to_owned(),
            epoch,
            written: BTreeMap::new(),
            revision: None,
            address_revision: None,
            warning: ThrottledWarning::default(),
        }
    }

    /// Returns the lists of an Envoy whose library holds connections.
    pub fn existing(work_dir: &Path, epoch: u32) -> Option<Lists> {
        let exists = Lists::path(work_dir, epoch, List::Known).exists();
        exists.then(|| Lists::new(work_dir, epoch))
    }

    /// Files that exist stay, because after a failed reload their Envoy is running.
    pub fn create(work_dir: &Path, epoch: u32) -> io::Result<Lists> {
        if let Some(lists) = Lists::existing(work_dir, epoch) {
            return Ok(lists);
        }
        let mut lists = Lists::new(work_dir, epoch);
        lists.write(List::Known, std::iter::empty())?;
        Ok(lists)
    }

    pub fn remove(work_dir: &Path, epoch: u32) {
        for list in List::ALL {
            // The file may never have been written.
            let _ = fs::remove_file(Lists::path(work_dir, epoch, list));
        }
    }

    /// Makes the library pass every connection to Envoy.
    pub fn suspend(&mut self) {
        Lists::remove(&self.work_dir, self.epoch);
        self.forget_written();
    }

    /// Brings the files in line with the relay. Returns false if one cannot be written.
    pub fn follow(&mut self, state: &RelayState) -> bool {
        let updated = self.update(state);
        if let Err(e) = &updated {
            self.warning.log(format_args!(
                "cannot write to {}, so connections to new services pass Envoy twice: {e}",
                self.work_dir.display()
            ));
        }
        updated.is_ok()
    }

    pub fn has_deleted_file(&self) -> bool {
        let exists = |list: &List| Lists::path(&self.work_dir, self.epoch, *list).exists();
        !self.written.keys().all(exists)
    }

    /// Makes the next update write all files.
    pub fn forget_written(&mut self) {
        self.written.clear();
        self.revision = None;
        self.address_revision = None;
    }

    fn update(&mut self, state: &RelayState) -> io::Result<()> {
        // A new passthrough listener cannot wait for the periodic check.
        if self.revision != Some(state.revision()) && self.has_deleted_file() {
            self.forget_written();
        }
        // A list that cannot be written must not keep the other one out of date.
        let known = self.update_known(state);
        if self.revision != Some(state.revision()) {
            let called = self.write(List::Called, state.called_addresses());
            let loaded = self.write(List::Loaded, state.loaded_addresses());
            called.and(loaded)?;
            self.revision = Some(state.revision());
        }
        known
    }

    fn update_known(&mut self, state: &RelayState) -> io::Result<()> {
        if self.address_revision != Some(state.address_revision()) {
            self.write(List::Passthrough, state.passthrough_addresses())?;
            self.write(List::Known, state.known_addresses())?;
            self.address_revision = Some(state.address_revision());
        }
        Ok(())
    }

    /// The file is not synced, because no Envoy outlasts the machine.
    pub(super) fn write(
        &mut self,
        list: List,
        addresses: impl Iterator<Item = SocketAddr>,
    ) -> io::Result<()> {
        let mut records: Vec<Record> = addresses.map(encode).collect();
        records.sort_unstable();
        records.dedup();
        let hash = ikada_pki::sha256(records.as_flattened());
        if self.written.get(&list) != Some(&hash) {
            let mut file = tempfile::NamedTempFile::new_in(&self.work_dir)?;
            file.write_all(records.as_flattened())?;
            let stamp: Stamp = RandomState::new().hash_one(hash).to_ne_bytes();
            file.write_all(&stamp)?;
            file.persist(Lists::path(&self.work_dir, self.epoch, list))?;
            self.written.insert(list, hash);
        }
        Ok(())
    }
}
