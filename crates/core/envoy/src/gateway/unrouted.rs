//! The host names that a filter chain answers itself: those of listeners without routes, and those
//! of the other listeners of its port.

use super::{
    encoding::ListenerHost,
    routes::{answer_all, virtual_host},
};
use envoy_types::pb::envoy::config::route::v3::VirtualHost;
use foldhash::HashSet;
use ikada_message::message;
use ikada_model::mesh::MeshBehaviour;
use ikada_policy::{
    budget,
    gateway::{Listener, Port, hostname},
};
use std::cell::LazyCell;

/// Up to this many listeners on a port, each filter chain names all the others. Beyond it, a host
/// name of no listener gets 421 too.
const MAX_NAMED: usize = 128;
const MISDIRECTED: &str =
    "Another listener of this MeshGateway serves this host. Open a new connection.\n";

pub(super) struct Unrouted<'p> {
    /// They get 404.
    not_found: Vec<&'p str>,
    /// They get 421. A browser reuses an HTTP/2 connection for all names of its certificate, and
    /// opens a new one upon that status.
    misdirected: Vec<&'p str>,
}

impl<'p> Unrouted<'p> {
    /// `listeners` and `hosts` are those of the filter chain.
    pub(super) fn of(
        port: &'p Port<'_>,
        listeners: &'p [Listener<'_>],
        hosts: &[ListenerHost<'_>],
    ) -> Self {
        let routed = LazyCell::new(|| HashSet::from_iter(hosts.iter().map(|one| &*one.host.name)));
        let mut not_found = Vec::new();
        let mut misdirected = Vec::new();
        if let ([listener], true) = (listeners, port.has_server_names()) {
            let own = listener.key.hostname.as_str();
            let count = port.hostnames().count();
            let is_large = count > MAX_NAMED;
            budget::steps(count / 8);
            let others = port.hostnames().filter(|other| *other != own);
            misdirected.extend(others.filter(|other| !is_large || hostname::contains(own, other)));
            misdirected.extend((is_large && own != hostname::ANY).then_some(hostname::ANY));
            not_found.extend(
                (misdirected
                    .iter()
                    .any(|wider| hostname::contains(wider, own))
                    && !routed.contains(own))
                .then_some(own),
            );
        } else {
            // The routes of a wildcard would take the requests of a listener that has none.
            let used: HashSet<&str> = hosts
                .iter()
                .map(|host| host.listener.key.hostname.as_str())
                .collect();
            let unused = listeners
                .iter()
                .map(|listener| listener.key.hostname.as_str())
                .filter(|own| !used.contains(own) && !routed.contains(own));
            not_found.extend(unused.filter(|own| {
                hostname::containing(own).any(|wider| routed.contains(wider.as_str()))
            }));
        }
        not_found.extend((hosts.is_empty() && not_found.is_empty()).then_some(hostname::ANY));
        Unrouted {
            not_found,
            misdirected,
        }
    }

    pub(super) fn virtual_hosts(
        self,
        port: &Port<'_>,
        listener: &Listener<'_>,
        behaviour: MeshBehaviour,
    ) -> Vec<VirtualHost> {
        let mut all: Vec<VirtualHost> = self
            .not_found
            .iter()
            .map(|name| virtual_host(name, port, listener, behaviour))
            .collect();
        if !self.misdirected.is_empty() {
            budget::bytes(
                size_of::<VirtualHost>()
                    + self
                        .misdirected
                        .iter()
                        .map(|name| 32 + name.len())
                        .sum::<usize>(),
            );
            let domains = self.misdirected.into_iter().map(str::to_owned).collect();
            all.push(message!(VirtualHost {
                name: "misdirected".to_owned(),
                domains,
                routes: vec![answer_all(421, MISDIRECTED)],
            }));
        }
        all
    }
}
