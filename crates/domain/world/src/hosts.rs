//! The addresses by which a Dataplane is indexed.

use ikada_model::{Dataplane, Resource, dataplane::addresses::second_addresses};
use std::net::IpAddr;

/// All spellings of an IP address are one host.
#[derive(Clone, Copy, Hash)]
pub(crate) enum IndexedHost<'a> {
    Ip(IpAddr),
    Name(&'a str),
}

impl<'a> IndexedHost<'a> {
    pub(crate) fn of(text: &'a str) -> Self {
        text.parse()
            .map_or(IndexedHost::Name(text), IndexedHost::Ip)
    }
}

/// Those of a Dataplane. Other kinds have none.
pub(crate) fn hosts_of(resource: &Resource) -> Vec<IndexedHost<'_>> {
    let Some(Dataplane { networking, .. }) = resource.view::<Dataplane>() else {
        return Vec::new();
    };

    let of_inbounds = networking.inbound.iter().map(|inbound| &inbound.address);
    let written = [&networking.address, &networking.advertised_address]
        .into_iter()
        .chain(of_inbounds)
        .filter(|host| !host.is_empty());
    let mut all = Vec::from_iter(written.map(|host| IndexedHost::of(host)));

    let second = second_addresses(resource).into_iter();
    all.extend(second.map(|(ip, _)| IndexedHost::Ip(ip)));
    all
}
