//! A global resolves no names, because they mean something only in the network of a zone. It
//! assumes that the zone resolves each, and generates with a placeholder in place of its IP
//! address.

use ikada_envoy::host_names::{WITH_ADDRESSES, names};
use ikada_model::kri::fnv1a64;
use ikada_topology::{HostAddresses, ResolvedHosts};
use ikada_world::World;
use std::{collections::BTreeSet, net::Ipv4Addr};

/// The placeholders are in `0.0.0.0/8`, where no machine has its address.
const LAST: u32 = 0x00ff_ffff;

/// A placeholder for each name in a zone's world. It follows from the name, so that two worlds can
/// be compared.
pub(crate) fn placeholders(world: &World) -> ResolvedHosts {
    let all: BTreeSet<&String> = WITH_ADDRESSES
        .into_iter()
        .flat_map(|kind| world.list(kind))
        .flat_map(|resource| names(resource))
        .collect();
    let mut taken = BTreeSet::new();
    let placeholder = |name: &String| {
        let hash = u32::try_from(fnv1a64(&[name.as_str()]) % u64::from(LAST)).ok()?;
        let free = (hash + 1..=LAST)
            .chain(1..=hash)
            .find(|number| taken.insert(*number))?;
        Some((
            name.clone(),
            HostAddresses::of([Ipv4Addr::from(free).into()])?,
        ))
    };
    all.into_iter().filter_map(placeholder).collect()
}

/// The name for which an address such as `0.1.2.3:80` has a placeholder, and its port.
pub(crate) fn name_of<'a>(
    hosts: &'a ResolvedHosts,
    address: &'a str,
) -> Option<(&'a str, &'a str)> {
    let (host, port) = address
        .rsplit_once(':')
        .filter(|(host, _)| host.starts_with("0."))?;
    let (name, _) = hosts
        .iter()
        .find(|(_, placeholder)| placeholder.first() == host)?;
    Some((name, port))
}
