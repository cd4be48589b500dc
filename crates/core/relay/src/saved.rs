//! The configuration that outlasts an Envoy or this program.

use crate::{
    listeners::SavedListeners,
    wire::{LISTENER, Resource, Response, UNKNOWN_VERSION},
};
use bytes::Bytes;
use ikada_first_use::catalogue::Manifest;
use prost::Message;
use std::collections::BTreeMap;

/// All that the control plane has sent for an Envoy. One program passes it to the next across a
/// reload or in the state directory, so fields may only be added.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct SavedConfiguration {
    /// The restart epoch of the Envoy that it is for.
    #[prost(uint32, tag = "1")]
    pub epoch: u32,
    #[prost(message, repeated, tag = "2")]
    pub(crate) responses: Vec<Response>,
    #[prost(string, repeated, tag = "3")]
    pub(crate) in_use: Vec<String>,
    /// The form in which Envoy has its listeners.
    #[prost(message, optional, tag = "20")]
    pub(crate) listeners: Option<SavedListeners>,
    /// The same for the Envoy before it, while that lingers.
    #[prost(message, optional, tag = "21")]
    pub(crate) lingering_listeners: Option<SavedListeners>,
    /// The versions that Envoy keeps, because it has not accepted those in the responses.
    #[prost(message, repeated, tag = "30")]
    pub(crate) superseded: Vec<Resource>,
    /// No node has confirmed it to the Envoy that uses it.
    #[prost(bool, tag = "31")]
    pub(crate) is_stale: bool,
    /// The pages and the manifest of the catalogue.
    #[prost(message, repeated, tag = "4")]
    pub(crate) catalogue: Vec<Resource>,
    #[prost(message, optional, tag = "5")]
    pub(crate) earlier_manifests: Option<EarlierManifests>,
    #[prost(message, repeated, tag = "6")]
    pub(crate) expansions: Vec<SavedExpansion>,
    /// The key is the name of an assignment.
    #[prost(btree_map = "string, message", tag = "40")]
    pub(crate) last_known: BTreeMap<String, KnownInstances>,
    #[prost(message, optional, tag = "50")]
    pub(crate) listed: Option<SavedAddresses>,
}

impl SavedConfiguration {
    /// Makes its inbounds also deny whom the `newer` ones of the same names deny. Returns true if
    /// that has changed one.
    pub fn restrict(&mut self, newer: &BTreeMap<String, Bytes>) -> bool {
        let mut is_changed = false;
        for listener in self.listeners_mut() {
            if let Some((old, newer)) = listener.resource.as_mut().zip(newer.get(&listener.name))
                && let Some(restricted) = ikada_listeners::with_permissions_of(&old.value, newer)
            {
                old.value = restricted;
                UNKNOWN_VERSION.clone_into(&mut listener.version);
                is_changed = true;
            }
        }
        is_changed
    }

    pub(crate) fn listeners_mut(&mut self) -> impl Iterator<Item = &mut Resource> {
        let responses = self.responses.iter_mut();
        let listeners = responses.filter(|response| response.type_url == LISTENER);
        listeners.flat_map(|response| &mut response.resources)
    }
}

/// The instances that an assignment has, or has had last.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct KnownInstances {
    #[prost(message, repeated, tag = "3")]
    pub addresses: Vec<KnownAddress>,
    /// The assignment is empty now.
    #[prost(bool, tag = "2")]
    pub has_lost_all: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct KnownAddress {
    /// It is an `Address` of Envoy.
    #[prost(bytes = "vec", tag = "1")]
    pub encoded: Vec<u8>,
    /// When it left the assignment, in Unix seconds.
    #[prost(uint64, optional, tag = "2")]
    pub left_at: Option<u64>,
}

/// What a first use falls back to if the current manifest fails.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct EarlierManifests {
    /// The last one with which nothing has failed. It may never have been tried.
    #[prost(message, optional, tag = "1")]
    pub faultless: Option<Manifest>,
    /// The last one with which something has also succeeded.
    #[prost(message, optional, tag = "2")]
    pub proven: Option<Manifest>,
}

/// The resources of an address, which the next program may be unable to generate.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SavedExpansion {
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

/// The listed addresses of the mesh.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SavedAddresses {
    #[prost(message, optional, tag = "1")]
    pub template: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    pub pages: Vec<Resource>,
    /// The addresses with their ports that have a listener.
    #[prost(string, repeated, tag = "3")]
    pub in_use: Vec<String>,
}
