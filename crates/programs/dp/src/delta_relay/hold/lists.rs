//! Writes the files from which the library in one Envoy learns which connections must wait. It
//! needs no answer from this program for any other connection.

use super::chains;
use crate::delta_relay::state::{Output, RelayState};
use ikada_dp_common::logging::ThrottledWarning;
use ikada_dp_hold::protocol::{List, Record, Stamp, encode};
use std::{
    collections::BTreeMap,
    fs,
    hash::{BuildHasher, RandomState},
    io::{self, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
};

/// Where Envoy holds connections. A reload to 0.3.0 takes these steps in order.
#[derive(Clone, Copy, PartialEq)]
enum Holding {
    Library,
    /// Envoy also gets the filter chains of the detour. It stays so if a list cannot be written.
    Both,
    Detour,
}

pub struct Lists {
    work_dir: PathBuf,
    epoch: u32,
    holding: Holding,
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
        };
        work_dir.join(format!("hold-{epoch}.{name}"))
    }

    fn new(work_dir: &Path, epoch: u32) -> Lists {
        Lists {
            work_dir: work_dir.to_owned(),
            epoch,
            holding: Holding::Library,
            written: BTreeMap::new(),
            revision: None,
            address_revision: None,
            warning: ThrottledWarning::default(),
        }
    }

    /// Returns the lists of an Envoy whose library holds connections.
    pub(super) fn existing(work_dir: &Path, epoch: u32) -> Option<Lists> {
        let exists = Lists::path(work_dir, epoch, List::Known).exists();
        exists.then(|| Lists::new(work_dir, epoch))
    }

    /// Files that exist stay, because after a failed reload their Envoy is running.
    pub(super) fn create(work_dir: &Path, epoch: u32) -> io::Result<Lists> {
        if let Some(lists) = Lists::existing(work_dir, epoch) {
            return Ok(lists);
        }
        let mut lists = Lists::new(work_dir, epoch);
        lists.write(List::Known, std::iter::empty())?;
        Ok(lists)
    }

    pub(super) fn remove(work_dir: &Path, epoch: u32) {
        for list in List::ALL {
            // The file may never have been written.
            let _ = fs::remove_file(Lists::path(work_dir, epoch, list));
        }
    }

    pub(super) fn restore_chains(&mut self, state: &mut RelayState) {
        self.holding = Holding::Both;
        state.repeat_passthrough();
    }

    /// Makes the library pass every connection to Envoy.
    pub(super) fn suspend(&mut self) {
        self.holding = Holding::Detour;
        Lists::remove(&self.work_dir, self.epoch);
    }

    /// Undoes [`Lists::restore_chains`] and [`Lists::suspend`].
    pub(super) fn resume(&mut self, state: &mut RelayState) {
        *self = Lists::new(&self.work_dir, self.epoch);
        state.repeat_passthrough();
    }

    /// Call this before Envoy gets the `output` of a step. The library looks a passthrough listener
    /// up only once, when Envoy starts it.
    pub fn follow(&mut self, state: &mut RelayState, output: &mut Output) {
        if self.holding != Holding::Detour
            && state.knows_addresses()
            && let Err(e) = self.update(state)
        {
            self.warning.log(format_args!(
                "cannot write to {}, so connections to new services pass Envoy twice: {e}",
                self.work_dir.display()
            ));
            // The library lets pass what its lists lack, and that must not go around the mesh.
            if self.holding == Holding::Library {
                self.restore_chains(state);
                let repeated = state.poll();
                output.to_envoy.extend(repeated.to_envoy);
                output.to_control_plane.extend(repeated.to_control_plane);
            }
        }
        if self.holding == Holding::Library {
            output.to_envoy.iter_mut().for_each(chains::remove_detour);
        }
    }

    pub fn has_deleted_file(&self) -> bool {
        let exists = |list: &List| Lists::path(&self.work_dir, self.epoch, *list).exists();
        self.holding != Holding::Detour && !self.written.keys().all(exists)
    }

    /// Makes the next step write all files.
    pub(super) fn forget_written(&mut self) {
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
            self.write(List::Loaded, state.loaded_addresses())?;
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
