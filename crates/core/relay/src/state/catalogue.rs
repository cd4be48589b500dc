//! The pages and the manifest that a node has sent.

use super::held::version_text;
use crate::{
    names::Names,
    wire::{Any, Resource, UNKNOWN_VERSION},
};
use bytes::Bytes;
use ikada_envoy::catalogue::Directory;
use ikada_first_use::catalogue::{MANIFEST, Manifest, PageError, Replica, TYPE_URL, Table};
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    net::{IpAddr, SocketAddr},
};

/// Why a resource of the catalogue cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum CatalogueError {
    #[error(transparent)]
    Page(#[from] PageError),
    #[error("the version of a page of the catalogue is invalid")]
    Version(#[from] std::num::ParseIntError),
    #[error("the manifest of the catalogue cannot be decoded")]
    Manifest(#[from] prost::DecodeError),
}

#[derive(Default)]
pub enum ManifestChange {
    #[default]
    None,
    Replaced(Manifest),
    Removed,
}

/// What a response has changed.
#[derive(Default)]
pub struct Changes {
    pub services: BTreeSet<String>,
    pub addresses: BTreeSet<IpAddr>,
    pub manifest: ManifestChange,
}

#[derive(Default)]
pub struct Catalogue {
    pub replica: Replica,
    pub names: Names,
    pub former_names: Option<Names>,
    /// It is kept encoded, because the next program may know more of its fields.
    manifest: Option<Resource>,
    /// The proxy has inbounds on these addresses.
    taken: BTreeSet<SocketAddr>,
    /// The last update of each of these has failed. Its rows stay in use until it arrives again,
    /// because services would otherwise lose their listeners or policies.
    damaged: BTreeSet<String>,
    pub error: Option<CatalogueError>,
}

pub(super) fn resource(type_url: &str, name: &str, version: String, value: Bytes) -> Resource {
    Resource {
        name: name.to_owned(),
        version,
        resource: Some(Any {
            type_url: type_url.to_owned(),
            value,
        }),
    }
}

impl Catalogue {
    pub fn directory(&self) -> &Directory {
        &self.names.directory
    }

    fn is_outbound(&self, address: &SocketAddr) -> bool {
        self.manifest.is_some() && !self.taken.contains(address)
    }

    /// The addresses of the proxy's outbounds.
    pub fn ports(&self) -> impl Iterator<Item = SocketAddr> {
        let all = self.directory().ports().map(|port| port.address);
        all.filter(|address| self.is_outbound(address))
    }

    pub fn ports_at(&self, ip: IpAddr) -> impl Iterator<Item = SocketAddr> {
        let all = self.directory().ports_at(ip).map(|port| port.address);
        all.filter(|address| self.is_outbound(address))
    }

    pub fn has(&self, ip: IpAddr) -> bool {
        self.ports_at(ip).next().is_some()
    }

    pub fn has_port(&self, address: SocketAddr) -> bool {
        self.ports_at(address.ip()).any(|port| port == address)
    }

    pub fn apply(&mut self, resources: Vec<Resource>, removed: &[String]) -> Changes {
        let mut changes = Changes::default();
        let mut pages: BTreeSet<String> = removed.iter().cloned().collect();
        if pages.contains(MANIFEST) && self.manifest.take().is_some() {
            changes.manifest = ManifestChange::Removed;
            self.former_names = Some(take(&mut self.names));
            pages.extend(self.replica.versions().map(|(name, _)| name.to_owned()));
        }
        for name in removed {
            self.damaged.remove(name);
            changes.services.extend(self.replica.remove(name));
        }
        for resource in resources {
            self.damaged.remove(&resource.name);
            if let Err(error) = self.upsert(&resource, &mut changes) {
                self.fail(&resource.name, error);
            }
            pages.insert(resource.name);
        }
        pages.retain(|name| Table::of_page(name) == Some(Table::Addresses));
        for name in &pages {
            match self.names.directory.update(&self.replica, name) {
                Ok(addresses) => changes.addresses.extend(addresses),
                Err(error) => self.fail(name, error.into()),
            }
        }
        changes
    }

    fn fail(&mut self, name: &str, error: CatalogueError) {
        self.damaged.insert(name.to_owned());
        self.error = Some(error);
    }

    fn upsert(&mut self, sent: &Resource, changes: &mut Changes) -> Result<(), CatalogueError> {
        let Some(Any { value, .. }) = &sent.resource else {
            return Ok(());
        };
        if sent.name != MANIFEST {
            let version = u64::from_str_radix(&sent.version, 16)?;
            changes
                .services
                .extend(self.replica.apply(&sent.name, version, value)?);
        } else if self.manifest.as_ref() != Some(sent) {
            let manifest = Manifest::decode(&**value)?;
            self.taken = manifest
                .taken
                .iter()
                .filter_map(|text| text.parse().ok())
                .collect();
            self.names.maps_to_ipv6 = manifest.maps_to_ipv6;
            // A clone would keep the whole response in memory.
            let value = Bytes::copy_from_slice(value);
            self.manifest = Some(resource(TYPE_URL, MANIFEST, sent.version.clone(), value));
            changes.manifest = ManifestChange::Replaced(manifest);
        }
        Ok(())
    }

    /// Drops the manifest and all pages.
    pub fn clear(&mut self) -> Changes {
        self.replica = Replica::default();
        self.damaged.clear();
        self.apply(Vec::new(), &[MANIFEST.to_owned()])
    }

    /// The versions to claim on a new stream.
    pub fn versions(&self) -> BTreeMap<String, String> {
        let mut versions = BTreeMap::new();
        for (name, version) in self.replica.versions() {
            versions.insert(name.to_owned(), version_text(version));
        }
        if let Some(manifest) = &self.manifest {
            versions.insert(MANIFEST.to_owned(), manifest.version.clone());
        }
        for name in &self.damaged {
            versions.insert(name.clone(), UNKNOWN_VERSION.to_owned());
        }
        versions
    }

    /// The resources from which [`Catalogue::apply`] restores it.
    pub fn save(&self) -> Vec<Resource> {
        let pages = self.replica.versions().filter_map(|(name, version)| {
            Some(resource(
                TYPE_URL,
                name,
                version_text(version),
                self.replica.save(name)?.into(),
            ))
        });
        pages.chain(self.manifest.clone()).collect()
    }
}
