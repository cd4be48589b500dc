//! The part of a mesh that a question is about, and the proxies that can tell.

use crate::{
    destinations::Destination,
    directory::{Directory, Proxy},
    graph::nodes_of,
    reference::ServiceReference,
};
use std::collections::{BTreeMap, BTreeSet};

/// For each proxy of another service, this many instances of the named one are read.
const INSTANCES_PER_TURN: usize = 16;

/// A question names something that the mesh does not have.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FocusError {
    /// The service is unknown.
    #[error("the mesh has no service named {0:?}")]
    Service(String),
    /// The client is unknown.
    #[error("the mesh has no service or Dataplane named {0:?} whose calls are known here")]
    Client(String),
    /// The zone is unknown.
    #[error("the mesh has no proxy in a zone named {0:?} that can be read from here")]
    Zone(String),
}

/// Selects calls. The default selects all.
#[derive(Clone, Debug, Default)]
pub struct Focus {
    /// The nodes that are called.
    called: Option<BTreeSet<usize>>,
    /// The nodes of their instances.
    serving: Option<BTreeSet<usize>>,
    /// The proxies that call.
    clients: Option<BTreeSet<usize>>,
    zone: Option<String>,
}

fn is_in(set: &Option<BTreeSet<usize>>, index: usize) -> bool {
    set.as_ref().is_none_or(|set| set.contains(&index))
}

impl Focus {
    /// A service or a client is given as for [`Directory::find`], and a client also by the name of
    /// its Dataplane. A zone limits the proxies that are read.
    pub fn new(
        directory: &Directory,
        service: Option<&str>,
        client: Option<&str>,
        zone: Option<&str>,
    ) -> Result<Focus, FocusError> {
        let mut focus = Focus {
            zone: zone.map(str::to_owned),
            ..Focus::default()
        };
        let proxies = || directory.proxies.iter();
        if let Some(zone) = zone
            && proxies().all(|proxy| directory.nodes[proxy.node].zone != zone)
        {
            return Err(FocusError::Zone(zone.to_owned()));
        }
        if let Some(service) = service {
            let mut called = directory.find(service);
            if called.is_empty() {
                return Err(match ServiceReference::parse(service).zone {
                    Some(zone) if directory.nodes.iter().all(|node| node.zone != zone) => {
                        FocusError::Zone(zone)
                    }
                    _ => FocusError::Service(service.to_owned()),
                });
            }
            let members = |node: &usize| directory.with_members(*node);
            focus.serving = Some(called.iter().flat_map(members).collect());
            // An id stands for one line of the map. A name includes the multi-zone services that
            // lead to it.
            if directory.node_by_id(service).is_none() {
                let leads_here = |node: &usize| !members(node).is_disjoint(&called);
                called = (0..directory.nodes.len()).filter(leads_here).collect();
            }
            focus.called = Some(called);
        }
        if let Some(client) = client {
            let nodes = directory.find(client);
            let is_client = |(_, proxy): &(usize, &Proxy)| {
                let names = [proxy.resource.name(), proxy.resource.display_name()];
                nodes.contains(&proxy.node) || names.contains(&client)
            };
            let clients = proxies().enumerate().filter(is_client);
            let clients: BTreeSet<usize> = clients.map(|(index, _)| index).collect();
            if clients.is_empty() {
                return Err(FocusError::Client(client.to_owned()));
            }
            focus.clients = Some(clients);
        }
        Ok(focus)
    }

    /// Selects the calls of all clients to the same services.
    #[must_use]
    pub fn without_client(&self) -> Focus {
        Focus {
            clients: None,
            ..self.clone()
        }
    }

    /// Whether a service was named.
    pub fn has_service(&self) -> bool {
        self.called.is_some()
    }

    /// Whether a client was named.
    pub fn has_client(&self) -> bool {
        self.clients.is_some()
    }

    /// Whether the calls to a node are selected.
    pub fn is_called(&self, node: usize) -> bool {
        is_in(&self.called, node)
    }

    /// Whether the instances of a node get selected calls.
    pub fn is_serving(&self, node: usize) -> bool {
        is_in(&self.serving, node)
    }

    /// Whether the calls of the proxy with this index are selected.
    pub fn is_client(&self, proxy: usize) -> bool {
        is_in(&self.clients, proxy)
    }

    /// Whether the rates of a service include all its clients.
    pub fn has_all_clients(&self) -> bool {
        self.clients.is_none() && self.zone.is_none()
    }

    /// Whether the proxies of a zone are read.
    pub fn covers(&self, zone: &str) -> bool {
        self.zone.as_ref().is_none_or(|own| own == zone)
    }

    /// The proxies that can tell, in the order in which to read them. The services take turns, so
    /// that any beginning of the list is a fair sample.
    pub fn proxies(&self, directory: &Directory) -> Vec<usize> {
        let is_declared = |destination: &Destination| {
            let target = directory.target(destination);
            target.is_some_and(|target| self.is_called(target.node))
        };
        let mut turns: BTreeMap<usize, usize> = BTreeMap::new();
        let mut all = Vec::new();
        for (index, proxy) in directory.proxies.iter().enumerate() {
            let serves = nodes_of(proxy).iter().any(|node| self.is_serving(*node));
            let is_wanted = serves || self.is_client(index);
            if !is_wanted || !self.covers(&directory.nodes[proxy.node].zone) {
                continue;
            }
            let earlier = turns.entry(proxy.node).or_default();
            let is_named_client = self.has_client() && self.is_client(index);
            let is_named = is_named_client || (serves && self.has_service());
            let turn = *earlier / if is_named { INSTANCES_PER_TURN } else { 1 };
            *earlier += 1;
            let may_call = proxy.declared.iter().any(is_declared);
            all.push((turn, !is_named, !may_call, index));
        }
        all.sort_unstable();
        all.into_iter().map(|(.., index)| index).collect()
    }
}
