//! Finds the filter chains with which a proxy takes calls, and asks their permissions.

use super::flaw::Obstacle;
use crate::{
    rbac::{self, Caller},
    reader::{ChainView, ListenerView, ProxyConfig, ReadError, is_inbound, listener_at},
};
use envoy_types::pb::envoy::config::route::v3::VirtualHost;
use ikada_api_types::explain::Verdict;
use ikada_policy::InboundKey;
use std::collections::BTreeMap;

/// The listeners for incoming calls, by their ports.
pub(super) struct IncomingListeners<'c>(BTreeMap<u32, Vec<&'c ListenerView>>);

impl<'c> IncomingListeners<'c> {
    /// With `has_other_names`, such a listener need not be named like an inbound.
    pub(super) fn of(config: &'c ProxyConfig, has_other_names: bool) -> Result<Self, Obstacle> {
        let listeners = config.listeners(move |it| {
            is_inbound(&it.name) || (has_other_names && !it.name.starts_with("outbound:"))
        });
        let mut by_port: BTreeMap<u32, Vec<&ListenerView>> = BTreeMap::new();
        for listener in listeners.filter(|it| !it.is_outbound) {
            by_port.entry(listener.port).or_default().push(listener);
        }

        if config.has_unreadable() {
            return Err(Obstacle::TooLarge);
        }
        Ok(IncomingListeners(by_port))
    }

    /// The filter chains that take calls at an address. There are none if nothing listens there.
    pub(super) fn chains(&self, key: &InboundKey) -> Vec<&'c ChainView> {
        let on_port = self.0.get(&key.port).into_iter().flatten().copied();
        let listener = listener_at(on_port, &key.address, key.port);
        listener
            .into_iter()
            .flat_map(|it| it.all_chains())
            .collect()
    }
}

pub(super) fn virtual_hosts<'c>(
    config: &'c ProxyConfig,
    chain: &'c ChainView,
) -> Result<&'c [VirtualHost], Obstacle> {
    match chain.manager().map(|manager| config.routes(manager)) {
        Some(Ok(routes)) => Ok(&routes.virtual_hosts),
        Some(Err(ReadError::TooLarge)) => Err(Obstacle::TooLarge),
        Some(Err(ReadError::Missing)) | None => Ok(&[]),
    }
}

/// What the permissions decide about all calls of a client with these names.
pub(super) fn verdict(chain: &ChainView, names: &[String]) -> Verdict {
    rbac::decide(chain, caller(names)).verdict
}

pub(super) fn caller(names: &[String]) -> Caller<'_> {
    Caller {
        identities: names,
        server_name: None,
        request: None,
    }
}
