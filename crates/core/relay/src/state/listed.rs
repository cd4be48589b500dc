//! The listed addresses that a node has sent, and the resources of those that are in use.
//!
//! An address is in use from its first connection. When it is withdrawn, its listener stays for the
//! open connections and passes new ones as plain text, until a sweep has found it idle.
//!
//! The port of a neighbour counts as listed at every local address. That may be too much, as with a
//! Dataplane that is left over. The firewall uses only the ports that are enrolled on this machine.

use super::{
    catalogue::{CatalogueError, resource},
    expansions::Outbounds,
    held::{Held, version_text},
};
use crate::{
    FIRST_USE_LOG_TARGET as LOG_TARGET, SessionWarning,
    saved::SavedAddresses,
    wire::{Resource, UNKNOWN_VERSION},
};
use bytes::Bytes;
use ikada_envoy::{
    Generated,
    listed::{AddressCall, expand_call, expand_withdrawn, is_excluded, is_service_in_zone},
};
use ikada_first_use::{
    Needs,
    catalogue::{PageError, Replica, Table},
    listed::{CallTemplate, NAME, Owner, PAGES_TYPE, TEMPLATE_TYPE},
    mark,
};
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    mem::{replace, take},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// Further ports of neighbours are listed only where the node lists them.
const MAX_NEIGHBOUR_PORTS: usize = 4096;

struct HeldTemplate {
    /// It is kept encoded, because the next program may know more of its fields.
    resource: Resource,
    decoded: CallTemplate,
    own_addresses: BTreeSet<SocketAddr>,
    local_ips: BTreeSet<IpAddr>,
}

impl HeldTemplate {
    fn can_call(&self, address: SocketAddr) -> bool {
        (address.is_ipv4() || self.decoded.has_ipv6) && !self.own_addresses.contains(&address)
    }
}

#[derive(Default)]
pub struct ListedAddresses {
    /// A node or a saved configuration has said which addresses there are.
    pub is_known: bool,
    template: Option<HeldTemplate>,
    replica: Replica,
    /// The addresses of each page, in order.
    index: BTreeMap<String, Box<[SocketAddr]>>,
    /// The hashes of the identities of each page, in order.
    identities: BTreeMap<String, Box<[u64]>>,
    /// The other workloads of this machine, by their ports.
    neighbours: BTreeMap<u16, Vec<Owner>>,
    /// The last update of each of these pages has failed.
    damaged: BTreeSet<String>,
    /// Connections to these may still be on their way from the library.
    last_withdrawn: BTreeSet<SocketAddr>,
    calls: BTreeMap<SocketAddr, Outbounds>,
    /// These are to be generated, for the first time or again.
    stale: BTreeSet<SocketAddr>,
}

impl ListedAddresses {
    pub fn is_empty(&self) -> bool {
        self.template.is_none() && self.index.is_empty()
    }

    fn can_call(&self, address: SocketAddr) -> bool {
        self.template.iter().any(|it| it.can_call(address))
    }

    fn is_local(&self, ip: IpAddr) -> bool {
        self.template.iter().any(|it| it.local_ips.contains(&ip))
    }

    fn local_addresses(&self, port: u16) -> impl Iterator<Item = SocketAddr> {
        let ips = self.template.iter().flat_map(|it| &it.local_ips);
        ips.map(move |ip| SocketAddr::new(*ip, port))
    }

    fn neighbours_at(&self, address: SocketAddr) -> Option<&Vec<Owner>> {
        let owners = self.neighbours.get(&address.port())?;
        self.is_local(address.ip()).then_some(owners)
    }

    /// The addresses that the proxy calls with mTLS. Some are repeated.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let ports = self.neighbours.keys();
        let of_neighbours = ports.flat_map(|port| self.local_addresses(*port));
        let all = self.index.values().flatten().copied().chain(of_neighbours);
        all.filter(|address| self.can_call(*address))
    }

    pub fn has(&self, address: SocketAddr) -> bool {
        let mut pages = self.index.values();
        self.can_call(address)
            && (self.neighbours_at(address).is_some()
                || pages.any(|page| page.binary_search(&address).is_ok()))
    }

    /// Whether it is listed, or was until a moment ago.
    pub fn had(&self, address: SocketAddr) -> bool {
        self.has(address) || self.last_withdrawn.contains(&address)
    }

    /// The SPIFFE IDs of the instances that list an address, the own one included.
    pub fn identities_at(&self, address: SocketAddr) -> BTreeSet<String> {
        let owners = self.owners(&[address].into());
        let owners = owners.unwrap_or_default().into_values().flatten();
        owners.flat_map(|owner| owner.identities).collect()
    }

    /// Whether any instance of a cluster with these SPIFFE IDs may be in the mesh. That is known
    /// only for a MeshService of this zone.
    pub fn may_have_instance<'a>(
        &self,
        cluster: &str,
        identities: impl Iterator<Item = &'a str>,
    ) -> bool {
        let mut zones = self.template.iter().map(|it| &it.decoded.zone);
        !zones.any(|zone| is_service_in_zone(cluster, zone))
            || identities.map(hash_identity).any(|hash| {
                let mut pages = self.identities.values();
                pages.any(|page| page.binary_search(&hash).is_ok())
            })
    }

    /// Decompresses each page only once.
    fn owners(
        &self,
        addresses: &BTreeSet<SocketAddr>,
    ) -> Result<BTreeMap<SocketAddr, Vec<Owner>>, PageError> {
        let page_of = |address: &SocketAddr| Table::Listed.page_of(&address.to_string());
        let pages: BTreeSet<String> = addresses.iter().map(page_of).collect();

        let mut owners = BTreeMap::<_, Vec<_>>::new();
        for page in pages {
            for ((address, _), value) in self.replica.content(&page)? {
                if let Some(address) = address.parse().ok().filter(|it| addresses.contains(it)) {
                    owners
                        .entry(address)
                        .or_default()
                        .push(Owner::decode(value)?);
                }
            }
        }
        Ok(owners)
    }

    /// Reads the neighbours from the rows. Returns the addresses whose owners have changed.
    fn update_neighbours(&mut self) -> Result<Vec<SocketAddr>, PageError> {
        let own = self.template.iter().flat_map(|it| &it.own_addresses);
        let own_ports = BTreeSet::from_iter(own.map(SocketAddr::port));
        let listed = self.index.values().flatten().copied();
        let local = listed.filter(|it| self.is_local(it.ip()) && !own_ports.contains(&it.port()));

        let mut found = BTreeMap::<u16, Vec<Owner>>::new();
        for (address, mut owners) in self.owners(&local.collect())? {
            owners.retain(|owner| owner.is_on_local_ips);
            if !owners.is_empty() && found.len() < MAX_NEIGHBOUR_PORTS {
                found.entry(address.port()).or_default().append(&mut owners);
            }
        }

        let before = replace(&mut self.neighbours, found);
        let ports = before.keys().chain(self.neighbours.keys());
        let changed = ports.filter(|port| before.get(port) != self.neighbours.get(port));
        Ok(Vec::from_iter(
            changed.flat_map(|port| self.local_addresses(*port)),
        ))
    }

    pub fn secrets(&self) -> impl Iterator<Item = &String> {
        self.template.iter().flat_map(|it| &it.decoded.secrets)
    }

    /// Takes the template, or its removal. Returns true if it has changed.
    pub fn set_template(&mut self, sent: Option<Resource>) -> Result<bool, CatalogueError> {
        if sent.as_ref() == self.template.as_ref().map(|it| &it.resource) {
            return Ok(false);
        }

        self.template = match sent {
            Some(sent) => {
                // A clone would keep the whole response in memory.
                let body = Bytes::copy_from_slice(&sent.resource.unwrap_or_default().value);
                let decoded = CallTemplate::decode(&*body)?;
                let own = decoded.own_addresses.iter();
                let local = decoded.local_ips.iter();
                Some(HeldTemplate {
                    own_addresses: own.filter_map(|text| text.parse().ok()).collect(),
                    local_ips: local.filter_map(|text| text.parse().ok()).collect(),
                    resource: resource(TEMPLATE_TYPE, NAME, sent.version, body),
                    decoded,
                })
            }
            None => None,
        };
        self.stale.extend(self.calls.keys());
        self.update_neighbours()?;
        Ok(true)
    }

    /// Applies all pages that it can. One that fails keeps its rows until it arrives again.
    pub fn apply_pages(
        &mut self,
        pages: Vec<Resource>,
        removed: &[String],
    ) -> Result<(), CatalogueError> {
        let mut changed = BTreeSet::new();
        for name in removed {
            self.damaged.remove(name);
            self.index.remove(name);
            self.identities.remove(name);
            changed.append(&mut self.replica.remove(name));
        }

        let mut outcome = Ok(());
        for page in pages {
            self.damaged.remove(&page.name);
            if let Err(error) = self.apply_page(&page, &mut changed) {
                self.damaged.insert(page.name);
                outcome = Err(error);
            }
        }

        let mut changed: Vec<SocketAddr> =
            Vec::from_iter(changed.iter().filter_map(|text| text.parse().ok()));
        if changed.iter().any(|address| self.is_local(address.ip())) {
            match self.update_neighbours() {
                Ok(addresses) => changed.extend(addresses),
                Err(error) => outcome = Err(error.into()),
            }
        }

        let mut withdrawn = BTreeSet::new();
        for address in changed {
            if self.calls.contains_key(&address) {
                self.stale.insert(address);
            }
            if self.can_call(address) && !self.has(address) {
                withdrawn.insert(address);
            }
        }
        if !withdrawn.is_empty() {
            self.last_withdrawn = withdrawn;
        }
        outcome
    }

    fn apply_page(
        &mut self,
        page: &Resource,
        changed: &mut BTreeSet<String>,
    ) -> Result<(), CatalogueError> {
        let version = u64::from_str_radix(&page.version, 16)?;
        let body = page.resource.as_ref().map_or(&[][..], |it| &it.value);
        changed.extend(self.replica.apply(&page.name, version, body)?);

        let rows = self.replica.content(&page.name)?;
        let owners = rows.values().filter_map(|it| Owner::decode(&**it).ok());
        let identities = owners.flat_map(|owner| owner.identities);
        let hashes = BTreeSet::from_iter(identities.map(|it| hash_identity(&it)));
        self.identities
            .insert(page.name.clone(), hashes.into_iter().collect());

        let addresses: BTreeSet<_> = rows
            .keys()
            .filter_map(|(text, _)| text.parse().ok())
            .collect();
        self.index
            .insert(page.name.clone(), addresses.into_iter().collect());
        Ok(())
    }

    /// The version of the template to claim on a new stream.
    pub fn template_versions(&self) -> BTreeMap<String, String> {
        let held = self.template.iter().map(|it| &it.resource);
        held.map(|it| (it.name.clone(), it.version.clone()))
            .collect()
    }

    /// The same for the pages.
    pub fn page_versions(&self) -> BTreeMap<String, String> {
        let mut versions = BTreeMap::new();
        for (name, version) in self.replica.versions() {
            versions.insert(name.to_owned(), version_text(version));
        }
        for name in &self.damaged {
            versions.insert(name.clone(), UNKNOWN_VERSION.to_owned());
        }
        versions
    }

    pub fn is_in_use(&self, address: SocketAddr) -> bool {
        self.calls.contains_key(&address) || self.stale.contains(&address)
    }

    pub fn begin_use(&mut self, address: SocketAddr) {
        if !self.calls.contains_key(&address) {
            self.stale.insert(address);
        }
    }

    /// The addresses in use that are no longer listed.
    pub fn withdrawn(&self) -> impl Iterator<Item = SocketAddr> {
        let in_use = self.calls.keys().copied();
        in_use.filter(|address| !self.has(*address))
    }

    /// Ends the use of an address, unless it is listed again. Returns true if it has.
    pub fn end_use(&mut self, address: SocketAddr) -> bool {
        !self.has(address) && self.calls.remove(&address).is_some()
    }

    pub fn calls(&self) -> impl Iterator<Item = &Outbounds> {
        self.calls.values()
    }

    pub fn has_stale(&self) -> bool {
        self.is_known && !self.stale.is_empty()
    }

    /// Generates the stale addresses. One that fails keeps what it has, and is returned.
    pub fn generate(&mut self) -> Option<SessionWarning> {
        let stale = take(&mut self.stale);
        let Some(template) = &self.template else {
            self.calls.clear();
            return None;
        };
        let owners = self.owners(&stale);

        let mut warning = None;
        for address in stale {
            let of_rows = owners.as_ref().ok().and_then(|all| all.get(&address));
            let is_listed = self.has(address)
                && !of_rows.is_some_and(|owners| is_excluded(&template.decoded, address, owners));
            let call = if is_listed {
                let owners = of_rows.or_else(|| self.neighbours_at(address));
                owners.and_then(|owners| expand_call(&template.decoded, address, owners))
            } else {
                expand_withdrawn(&template.decoded, address)
            };
            tracing::debug!(target: LOG_TARGET, %address, is_listed, "generated a call by address");

            if let Some(call) = call {
                let secrets = &template.decoded.secrets[..];
                let secrets = if is_listed { secrets } else { &[] };
                self.calls.insert(address, marked(address, call, secrets));
            } else if is_listed {
                warning = Some(SessionWarning::CannotGenerate {
                    ip: address.ip(),
                    error: "its owners or the proxy's template cannot be read".to_owned(),
                });
            } else {
                self.calls.remove(&address);
            }
        }
        warning
    }

    pub fn save(&self) -> Option<SavedAddresses> {
        let pages = self.replica.versions().filter_map(|(name, version)| {
            let body = self.replica.save(name)?.into();
            Some(resource(PAGES_TYPE, name, version_text(version), body))
        });
        let in_use = self.calls.keys().chain(&self.stale);

        (!self.is_empty()).then(|| SavedAddresses {
            template: self.template.as_ref().map(|it| it.resource.clone()),
            pages: pages.collect(),
            in_use: in_use.map(SocketAddr::to_string).collect(),
        })
    }

    /// Undoes [`ListedAddresses::save`], unless a node has sent newer addresses.
    pub fn restore(&mut self, saved: SavedAddresses) {
        for address in saved.in_use.iter().filter_map(|text| text.parse().ok()) {
            self.begin_use(address);
        }
        if self.is_known {
            return;
        }

        self.is_known = true;
        // The next stream brings what cannot be read.
        let _ = self.set_template(saved.template);
        let _ = self.apply_pages(saved.pages, &[]);
    }
}

fn hash_identity(identity: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(identity)
}

fn marked(address: SocketAddr, call: AddressCall, secrets: &[String]) -> Outbounds {
    let held = |generated: Generated, needs: Needs| {
        let version = version_text(generated.version);
        let body = mark(&generated.bytes, &needs);
        let held = Held::new(generated.type_url, &generated.name, version, &body, None);
        BTreeMap::from([(generated.name, Arc::new(held))])
    };
    let of_listener = Needs {
        addresses: vec![address.to_string()],
        clusters: vec![call.cluster.name.to_string()],
        ..Needs::default()
    };
    let of_cluster = Needs {
        secrets: secrets.to_vec(),
        ..Needs::default()
    };

    Outbounds {
        listeners: held(call.listener, of_listener),
        clusters: held(call.cluster, of_cluster),
        ..Outbounds::default()
    }
}
