//! The sidecar's index of the catalogue's addresses and DNS names.

use ikada_first_use::catalogue::{Addresses, PageError, Replica};
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

/// One port of a virtual address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub address: SocketAddr,
    pub is_cluster_ip: bool,
}

/// The index of one page. Both lists are sorted.
#[derive(Default)]
struct Index {
    /// Each port with its service.
    ports: Box<[(Port, Box<str>)]>,
    /// Each DNS name in lower case, with one of its addresses.
    names: Box<[(Box<str>, Answer)]>,
}

/// An address of a DNS name, with one of its ports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Answer {
    ip: IpAddr,
    port: u16,
    /// It leads to a `kuma.io/service`, and not to a service resource.
    is_legacy: bool,
}

/// Finds services by their address, and addresses by their name.
#[derive(Default)]
pub struct Directory {
    pages: BTreeMap<String, Index>,
}

impl Directory {
    /// Reads a page of addresses that has changed or gone, and returns the addresses whose ports or
    /// services have changed.
    pub fn update(&mut self, replica: &Replica, page: &str) -> Result<BTreeSet<IpAddr>, PageError> {
        let mut ports = BTreeSet::new();
        let mut names = BTreeSet::new();
        for ((service, _), value) in replica.content(page)? {
            let row = Addresses::decode(value)?;
            for outbound in &row.outbounds {
                let Some((ip, port)) = outbound.ip.parse().ok().zip(outbound.port.try_into().ok())
                else {
                    continue;
                };
                let answer = Answer {
                    ip,
                    port,
                    is_legacy: !outbound.tags.is_empty(),
                };
                let port = Port {
                    address: SocketAddr::new(ip, port),
                    is_cluster_ip: outbound.is_cluster_ip,
                };
                ports.insert((port, Box::from(service.as_str())));
                names.extend(
                    row.names
                        .iter()
                        .map(|name| (name.to_ascii_lowercase().into(), answer)),
                );
            }
        }
        let before = BTreeSet::from_iter(self.pages.remove(page).unwrap_or_default().ports);
        let changed = ports.symmetric_difference(&before);
        let changed = changed.map(|(port, _)| port.address.ip()).collect();
        if !ports.is_empty() {
            let index = Index {
                ports: ports.into_iter().collect(),
                names: names.into_iter().collect(),
            };
            self.pages.insert(page.to_owned(), index);
        }
        Ok(changed)
    }

    /// All ports. One that several services have comes once for each.
    pub fn ports(&self) -> impl Iterator<Item = Port> {
        let all = self.pages.values().flat_map(|index| &index.ports);
        all.map(|(port, _)| *port)
    }

    pub fn ports_at(&self, ip: IpAddr) -> impl Iterator<Item = Port> {
        self.at(ip).map(|(port, _)| *port)
    }

    pub fn services_at(&self, ip: IpAddr) -> BTreeSet<String> {
        self.at(ip)
            .map(|(_, service)| service.to_string())
            .collect()
    }

    fn at(&self, ip: IpAddr) -> impl Iterator<Item = &(Port, Box<str>)> {
        self.pages.values().flat_map(move |index| {
            let first = index
                .ports
                .partition_point(|(port, _)| port.address.ip() < ip);
            let rest = index.ports.iter().skip(first);
            rest.take_while(move |(port, _)| port.address.ip() == ip)
        })
    }

    /// The addresses of a name in lower case, in order. A legacy address counts only for ports
    /// that no service resource has under that name.
    pub fn resolve(&self, name: &str) -> Vec<IpAddr> {
        let found = self.pages.values().flat_map(|index| {
            let first = index.names.partition_point(|(other, _)| **other < *name);
            let rest = index.names.iter().skip(first);
            rest.take_while(|(other, _)| **other == *name)
        });
        let found: Vec<Answer> = found.map(|(_, answer)| *answer).collect();
        let of_resources = found.iter().filter(|answer| !answer.is_legacy);
        let succeeded: BTreeSet<u16> = of_resources.map(|answer| answer.port).collect();
        let kept = found
            .iter()
            .filter(|it| !it.is_legacy || !succeeded.contains(&it.port));
        let addresses: BTreeSet<IpAddr> = kept.map(|answer| answer.ip).collect();
        addresses.into_iter().collect()
    }
}
