//! Takes the detour's filter chains out of the passthrough listeners.
//!
//! Without the chains for the pools, a virtual IP that has no service is treated and logged as when
//! all services are loaded. The chain of a ClusterIP stays without its filters, and so closes a
//! connection that finds no listener. That one could otherwise reach the Service around the mesh.

use crate::wire::{LISTENER, Listener, Response};
use ikada_first_use::NAME;
use prost::{
    Message,
    encoding::{DecodeContext, decode_key, message, skip_field},
};
use std::net::IpAddr;

const FILTER_CHAINS_FIELD: u32 = 3;

/// A `FilterChain` without filters.
#[derive(Clone, PartialEq, Message)]
struct Chain {
    #[prost(bytes = "vec", tag = "1")]
    filter_chain_match: Vec<u8>,
    #[prost(string, tag = "7")]
    name: String,
}

/// A listener on a Unix socket keeps the detour, because the library finds no destination there.
pub fn remove_detour(response: &mut Response) {
    if response.type_url != LISTENER {
        return;
    }
    for resource in &mut response.resources {
        if let Some(listener) = &mut resource.resource
            && let Some(edited) = without_detour(&listener.value)
            && Listener::decode(&*edited).is_ok_and(|listener| listener.socket().is_some())
        {
            listener.value = edited.into();
        }
    }
}

/// Whether this is an outbound passthrough listener on which the node expects connections to wait.
pub fn has_detour(listener: &[u8]) -> bool {
    without_detour(listener).is_some()
}

/// Returns `None` if the listener has no chain of the detour. All other bytes stay as they are.
fn without_detour(listener: &[u8]) -> Option<Vec<u8>> {
    let mut edited = Vec::new();
    let mut is_edited = false;
    let mut rest = listener;
    while !rest.is_empty() {
        let start = rest;
        let mut chain = Chain::default();
        let context = DecodeContext::default();
        match decode_key(&mut rest).ok()? {
            (FILTER_CHAINS_FIELD, kind) => message::merge(kind, &mut chain, &mut rest, context),
            (field, kind) => skip_field(kind, field, &mut rest, context),
        }
        .ok()?;
        let Some(suffix) = chain.name.strip_prefix(NAME) else {
            edited.extend_from_slice(start.get(..start.len() - rest.len())?);
            continue;
        };
        is_edited = true;
        if suffix.split('_').any(|part| part.parse::<IpAddr>().is_ok()) {
            message::encode(FILTER_CHAINS_FIELD, &chain, &mut edited);
        }
    }
    is_edited.then_some(edited)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An encoded field 3 with one empty filter.
    const FILTER: &[u8] = &[0x1a, 0];
    /// An encoded field 1 with the name of a listener.
    const LISTENER_NAME: &[u8] = &[0x0a, 1, b'a'];

    fn chain(name: &str, filters: &[u8]) -> Vec<u8> {
        let chain = Chain {
            filter_chain_match: vec![0x42, 0],
            name: name.to_owned(),
        };
        let body = [&chain.encode_to_vec(), filters].concat();
        let mut field = Vec::new();
        prost::encoding::bytes::encode(FILTER_CHAINS_FIELD, &body, &mut field);
        field
    }

    #[test]
    fn chains_of_pools_go_and_those_of_cluster_ips_lose_their_filters() {
        let plain = [&chain("outside", FILTER), LISTENER_NAME].concat();
        let pools = ["system_first_use", "system_first_use_443"];
        let cluster_ips = ["system_first_use_10.96.0.9", "system_first_use_fd00::9_443"];
        let chains = |names: [&str; 2], filters| names.map(|name| chain(name, filters)).concat();
        let added = [chains(pools, FILTER), chains(cluster_ips, FILTER)].concat();
        let listener = [plain.clone(), added].concat();
        assert!(!has_detour(&plain));
        let expected = [plain, chains(cluster_ips, &[])].concat();
        assert_eq!(without_detour(&listener), Some(expected));
        assert!(!has_detour(&listener[..listener.len() - 1]));
    }
}
