//! A model of the state directory. Orders are carried out in their order, and each is atomic.

use crate::{
    policy::ClientSet,
    resources::{MessageFields, ParsedListener},
};
use bytes::Bytes;
use ikada_relay::{
    DiskOrder, DiskOutcome, SavedConfiguration,
    wire::{LISTENER, Response},
};
use prost::Message;
use std::collections::{BTreeMap, VecDeque};

/// The field of a [`SavedConfiguration`] that has the responses.
const RESPONSES: u32 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum DiskHealth {
    #[default]
    Working,
    Full,
    ReadOnly,
    Hanging,
}

#[derive(Default)]
pub struct DiskModel {
    pub health: DiskHealth,
    /// Each has the number of the relay that gave it.
    pub orders: VecDeque<(u64, DiskOrder)>,
    file: Option<Bytes>,
    /// Whom an Envoy that starts from the file would allow, by inbound.
    allowed: BTreeMap<String, ClientSet>,
}

impl DiskModel {
    pub fn read(&self) -> Option<SavedConfiguration> {
        let file = self.file.clone()?;
        Some(SavedConfiguration::decode(file).unwrap())
    }

    pub fn allowed(&self, inbound: &str) -> ClientSet {
        self.allowed.get(inbound).copied().unwrap_or(0)
    }

    pub fn carry_out(&mut self, order: DiskOrder) -> DiskOutcome {
        match order {
            DiskOrder::Write {
                configuration,
                has_new_policies,
            } => match self.write(&configuration) {
                Some(written) => written,
                None if has_new_policies => self.remove(),
                None => DiskOutcome::Unchanged,
            },
            DiskOrder::Restrict(inbounds) => {
                let Some(mut saved) = self.read() else {
                    return DiskOutcome::Unchanged;
                };
                match saved.restrict(&inbounds) {
                    true => self.write(&saved).unwrap_or_else(|| self.remove()),
                    false => DiskOutcome::Unchanged,
                }
            }
            DiskOrder::Remove(_) => self.remove(),
        }
    }

    fn remove(&mut self) -> DiskOutcome {
        if self.health == DiskHealth::ReadOnly && self.file.is_some() {
            return DiskOutcome::RemovalFailed;
        }
        self.file = None;
        self.allowed.clear();
        DiskOutcome::Removed
    }

    fn write(&mut self, saved: &SavedConfiguration) -> Option<DiskOutcome> {
        if matches!(self.health, DiskHealth::Full | DiskHealth::ReadOnly) {
            return None;
        }
        let file = Bytes::from(saved.encode_to_vec());

        self.allowed.clear();
        for encoded in MessageFields::of(file.clone()).all(RESPONSES) {
            let response = Response::decode(encoded.clone()).unwrap();
            if response.type_url != LISTENER {
                continue;
            }
            for one in response.resources {
                if let Some(listener) = ParsedListener::parse(&one.resource.unwrap()) {
                    let allowed = listener.chains[0].allowed(&BTreeMap::new());
                    self.allowed.insert(one.name, allowed);
                }
            }
        }

        let bytes = file.len() as u64;
        self.file = Some(file);
        Some(DiskOutcome::Written { bytes })
    }
}
