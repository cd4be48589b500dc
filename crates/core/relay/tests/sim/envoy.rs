//! A model of one Envoy and its delta ADS stream.
//!
//! - It applies the valid listeners of a response, and ACKs or NACKs before they are warm.
//! - A listener replaces the active one when each of its routes and filters has had a response,
//!   even an invalid one. Identical chains keep their connections, and the others drain.
//! - It stays subscribed for draining chains, and keeps a resource whose successor is invalid.
//! - A new stream claims the versions of the responses that it has ACKed.

use crate::{
    policy::ClientSet,
    resources::{FilterChain, FilterConfigs, ParsedListener},
};
use bytes::Bytes;
use ikada_listeners::FILTER_CONFIG;
use ikada_relay::wire::{CLUSTER, LISTENER, ROUTES, Request, Response, Status};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A `Node` whose build has the minor version 40.
const NODE: Bytes = Bytes::from_static(&[0x42, 4, 0x0a, 2, 0x10, 40]);
const INTERNAL: i32 = 13;

#[derive(Default)]
pub struct EnvoyModel {
    pub is_connected: bool,
    pub inbox: VecDeque<Response>,
    pub outbox: VecDeque<Request>,
    /// It rejects the next listener although that is valid, as if a file were missing.
    pub rejects_next: bool,
    /// Its successor has taken over, so it gets no new connections.
    pub is_replaced: bool,
    /// Their denials were acknowledged while it had no stream, which is a stated limit.
    pub excused: BTreeMap<&'static str, ClientSet>,
    versions: BTreeMap<String, String>,
    active: BTreeMap<String, ParsedListener>,
    warming: BTreeMap<String, ParsedListener>,
    draining: Vec<(String, FilterChain)>,
    subscribed: BTreeSet<(&'static str, String)>,
    answered: BTreeSet<String>,
    held: BTreeMap<String, FilterConfigs>,
}

fn request(type_url: &str) -> Request {
    Request {
        type_url: type_url.to_owned(),
        ..Request::default()
    }
}

impl EnvoyModel {
    pub fn connect(&mut self) {
        self.is_connected = true;
        self.outbox.push_back(Request {
            node: NODE,
            ..request(CLUSTER)
        });
        self.outbox.push_back(Request {
            initial_versions: self.versions.clone(),
            ..request(LISTENER)
        });
        self.subscribed.clear();
        self.update_subscriptions();
    }

    pub fn disconnect(&mut self) {
        self.is_connected = false;
        self.inbox.clear();
        self.outbox.clear();
    }

    /// Applies a response, and returns false if it has rejected that.
    pub fn apply(&mut self, response: Response) -> bool {
        let rejected = match &*response.type_url {
            CLUSTER => Vec::new(),
            LISTENER => self.apply_listeners(&response),
            _ => self.apply_configs(&response),
        };
        let error = (!rejected.is_empty()).then(|| Status {
            code: INTERNAL,
            message: format!("{}: invalid", rejected.join(", ")),
        });
        self.outbox.push_back(Request {
            nonce: response.nonce,
            error,
            ..request(&response.type_url)
        });

        self.activate_warm_listeners();
        self.update_subscriptions();
        rejected.is_empty()
    }

    fn apply_listeners(&mut self, response: &Response) -> Vec<String> {
        for name in &response.removed {
            self.warming.remove(name);
            self.replace(name, None);
        }
        let mut rejected = Vec::new();
        for one in &response.resources {
            let listener = ParsedListener::parse(one.resource.as_ref().unwrap());
            match listener {
                Some(listener) if !std::mem::take(&mut self.rejects_next) => {
                    self.warming.insert(one.name.clone(), listener);
                }
                _ => rejected.push(one.name.clone()),
            }
        }

        if rejected.is_empty() {
            let versions = &mut self.versions;
            versions.retain(|name, _| !response.removed.contains(name));
            for one in &response.resources {
                versions.insert(one.name.clone(), one.version.clone());
            }
        }
        rejected
    }

    fn apply_configs(&mut self, response: &Response) -> Vec<String> {
        let mut rejected = Vec::new();
        for one in &response.resources {
            if !self.subscribed.iter().any(|(_, name)| *name == one.name) {
                continue;
            }
            self.answered.insert(one.name.clone());
            match FilterConfigs::parse(&one.version, one.resource.as_ref().unwrap()) {
                Some(configs) => drop(self.held.insert(one.name.clone(), configs)),
                None => rejected.push(one.name.clone()),
            }
        }
        rejected
    }

    fn activate_warm_listeners(&mut self) {
        for (name, listener) in std::mem::take(&mut self.warming) {
            let mut needs = listener.chains.iter().flat_map(|chain| &chain.needs);
            if needs.all(|(_, name)| self.answered.contains(name)) {
                self.replace(&name, Some(listener));
            } else {
                self.warming.insert(name, listener);
            }
        }
    }

    fn replace(&mut self, name: &str, mut next: Option<ParsedListener>) {
        for old in self
            .active
            .remove(name)
            .into_iter()
            .flat_map(|it| it.chains)
        {
            let mut chains = next.iter_mut().flat_map(|it| &mut it.chains);
            match chains.find(|new| new.encoded == old.encoded) {
                Some(same) => same.has_connections = old.has_connections,
                None => self.draining.push((name.to_owned(), old)),
            }
        }
        if let Some(mut next) = next {
            next.chains[0].has_connections |= !self.is_replaced;
            self.active.insert(name.to_owned(), next);
        }
    }

    fn update_subscriptions(&mut self) {
        let listeners = self.active.values().chain(self.warming.values());
        let chains = listeners.flat_map(|listener| &listener.chains);
        let chains = chains.chain(self.draining.iter().map(|(_, chain)| chain));
        let needed: BTreeSet<_> = chains.flat_map(|it| it.needs.iter().cloned()).collect();
        if needed == self.subscribed {
            return;
        }

        for type_url in [ROUTES, FILTER_CONFIG] {
            let mut change = request(type_url);
            let added = needed.difference(&self.subscribed);
            for (_, name) in added.filter(|it| it.0 == type_url) {
                change.subscribe.push(name.clone());
                if let Some(held) = self.held.get(name) {
                    let version = held.version.clone();
                    change.initial_versions.insert(name.clone(), version);
                }
            }
            let dropped = self.subscribed.difference(&needed);
            for (_, name) in dropped.filter(|it| it.0 == type_url) {
                change.unsubscribe.push(name.clone());
                self.held.remove(name);
                self.answered.remove(name);
            }
            if change != request(type_url) {
                self.outbox.push_back(change);
            }
        }
        self.subscribed = needed;
    }

    /// The connections of all retired and draining chains end.
    pub fn end_old_connections(&mut self) {
        for listener in self.active.values_mut() {
            for retired in &mut listener.chains[1..] {
                retired.has_connections = false;
            }
        }
        if self.is_connected {
            self.draining.clear();
            self.update_subscriptions();
        }
    }

    pub fn has_listener(&self, name: &str) -> bool {
        self.active.contains_key(name)
    }

    pub fn has_draining_chain(&self) -> bool {
        self.draining.iter().any(|(_, it)| it.has_connections)
    }

    /// Whose new connections reach the application.
    pub fn allowed_to_connect(&self, inbound: &str) -> ClientSet {
        let listener = self.active.get(inbound).filter(|_| !self.is_replaced);
        listener.map_or(0, |it| it.chains[0].allowed(&self.held))
    }

    /// Whose new connections, or new requests on any open one, reach the application.
    pub fn allowed(&self, inbound: &str) -> ClientSet {
        let active = self.active.get(inbound).into_iter();
        let draining = self.draining.iter().filter(|(name, _)| name == inbound);
        let chains = active.flat_map(|it| &it.chains);
        let chains = chains.chain(draining.map(|(_, chain)| chain));

        let mut allowed = self.allowed_to_connect(inbound);
        for chain in chains.filter(|it| it.is_http && it.has_connections) {
            allowed |= chain.allowed(&self.held);
        }
        allowed
    }
}
