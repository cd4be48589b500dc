//! The DNS names in the addresses of proxies. A zone resolves them into [`crate::Settings::hosts`].

use crate::zone_proxy_addresses;
use ikada_model::{Dataplane, Kind, Resource, kinds::mesh_zone_address::MeshZoneAddress};
use std::net::IpAddr;

/// The kinds that have such addresses.
pub const WITH_ADDRESSES: [Kind; 4] = [
    Kind::Dataplane,
    Kind::ZoneIngress,
    Kind::ZoneEgress,
    Kind::MeshZoneAddress,
];

/// The names in a proxy's addresses.
pub fn names(r: &Resource) -> impl Iterator<Item = &String> {
    let addresses = r
        .view::<Dataplane>()
        .into_iter()
        .flat_map(|dp| [&dp.networking.address, &dp.networking.advertised_address]);
    addresses
        .chain(zone_proxy_addresses(r))
        .chain(r.view::<MeshZoneAddress>().map(|a| &a.address))
        .filter(|a| !a.is_empty() && a.parse::<IpAddr>().is_err())
}
