//! Finds the service that a cluster leads to, by the cluster's name in Envoy's statistics.
//!
//! Those names cannot be parsed, because Envoy gets them with `_` in place of `.` and `:`. So the
//! name of each known service is computed and looked up.

use ikada_model::{Kri, Resource};
use std::collections::HashMap;

/// What a cluster leads to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Destination {
    /// A `kuma.io/service`, of Dataplanes or of an ExternalService.
    Service(String),
    /// One port of a MeshService, MeshMultiZoneService or MeshExternalService.
    Resource {
        /// The resource, without a section.
        kri: Kri,
        /// The number of the port.
        port: u32,
    },
    /// The instances of one service that clients of their zone call by address.
    ByAddress {
        zone: String,
        /// The name of the service's node.
        service: String,
        /// The port of the inbounds.
        port: u32,
    },
}

impl Destination {
    /// The name of the service or the resource.
    pub fn name(&self) -> &str {
        match self {
            Destination::Service(service) | Destination::ByAddress { service, .. } => service,
            Destination::Resource { kri, .. } => &kri.name,
        }
    }

    pub fn is_by_address(&self) -> bool {
        matches!(self, Destination::ByAddress { .. })
    }
}

/// The destinations of a mesh, by the names of their clusters.
#[derive(Default)]
pub struct Destinations {
    by_name: HashMap<String, Vec<Destination>>,
}

/// A name as it appears in statistics.
pub fn stat_name(name: &str) -> String {
    name.chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() || c == '-' {
                c
            } else {
                '_'
            }
        })
        .collect()
}

/// Whether the statistics with this name are those of calls by address.
pub(crate) fn counts_by_address(name: &str) -> bool {
    let rest = name.strip_prefix(ikada_first_use::listed::NAME);
    rest.is_some_and(|rest| rest.starts_with('_'))
}

/// The cluster of a subset or of a gateway ends in a hash of tags.
fn without_hash(name: &str) -> Option<&str> {
    name.rsplit_once('-')
        .filter(|(_, hash)| hash.len() == 16 && hash.bytes().all(|b| b.is_ascii_hexdigit()))
        .map(|(name, _)| name)
}

impl Destinations {
    /// Takes `kuma.io/service` values, and MeshServices, MeshMultiZoneServices and
    /// MeshExternalServices.
    pub fn new<'s, 'r>(
        services: impl IntoIterator<Item = &'s str>,
        resources: impl IntoIterator<Item = &'r Resource>,
    ) -> Destinations {
        let mut all = Destinations::default();
        for service in services {
            all.add(service, Destination::Service(service.to_owned()));
        }
        for resource in resources {
            let kri = Kri::of(resource);
            for (port, section) in ikada_policy::resource::ports(resource) {
                let destination = Destination::Resource {
                    kri: kri.clone(),
                    port,
                };
                let legacy = format!(
                    "{}_{}_{}_{}_{}_{port}",
                    kri.mesh,
                    kri.name,
                    kri.namespace,
                    kri.zone,
                    kri.kind.descriptor().short
                );
                all.add(&legacy, destination.clone());
                all.add(&kri.clone().with_section(section).to_string(), destination);
            }
        }
        all
    }

    /// Adds the names that only `other` knows.
    pub(crate) fn add_missing(&mut self, other: Destinations) {
        for (name, destinations) in other.by_name {
            self.by_name.entry(name).or_insert(destinations);
        }
    }

    pub(crate) fn add(&mut self, cluster: &str, destination: Destination) {
        let same_name = self.by_name.entry(stat_name(cluster)).or_default();
        if !same_name.contains(&destination) {
            same_name.push(destination);
        }
    }

    /// All names that a cluster can have, since proxies differ in how they name it. It reads every
    /// name.
    pub(crate) fn names_of(&self, cluster: &str) -> impl Iterator<Item = &str> {
        let own = self.of_cluster(cluster);
        self.by_name
            .iter()
            .filter(move |(_, others)| others.iter().any(|it| own.contains(it)))
            .map(|(name, _)| name.as_str())
    }

    /// What a cluster leads to. Services such as `a.b` and `a_b` share their statistics, so there
    /// can be several. There is none for the clusters of inbounds, of passthrough and of the proxy
    /// itself.
    pub fn of_cluster(&self, name: &str) -> &[Destination] {
        let name = stat_name(name);
        self.by_name
            .get(&name)
            .or_else(|| self.by_name.get(without_hash(&name)?))
            .map(Vec::as_slice)
            .unwrap_or_default()
    }
}
