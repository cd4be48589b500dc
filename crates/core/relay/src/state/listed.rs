//! The listed addresses that a node has sent, and the resources of those that are in use.
//!
//! An address is in use from its first connection. When it is withdrawn, its listener stays for the
//! open connections and passes new ones as plain text, until a sweep has found it idle.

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
    listed::{AddressCall, expand_call, expand_withdrawn},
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
    mem::take,
    net::SocketAddr,
    sync::Arc,
};

struct HeldTemplate {
    /// It is kept encoded, because the next program may know more of its fields.
    resource: Resource,
    decoded: CallTemplate,
    own_addresses: BTreeSet<SocketAddr>,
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

    /// The addresses that the proxy calls with mTLS.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let all = self.index.values().flatten().copied();
        all.filter(|address| self.can_call(*address))
    }

    pub fn has(&self, address: SocketAddr) -> bool {
        let mut pages = self.index.values();
        self.can_call(address) && pages.any(|page| page.binary_search(&address).is_ok())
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
                Some(HeldTemplate {
                    own_addresses: own.filter_map(|text| text.parse().ok()).collect(),
                    resource: resource(TEMPLATE_TYPE, NAME, sent.version, body),
                    decoded,
                })
            }
            None => None,
        };
        self.stale.extend(self.calls.keys());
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

        let mut withdrawn = BTreeSet::new();
        for address in changed.iter().filter_map(|text| text.parse().ok()) {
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

        let rows = self.replica.content(&page.name)?.into_keys();
        let addresses: BTreeSet<_> = rows.filter_map(|(text, _)| text.parse().ok()).collect();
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
            let is_listed = self.has(address);
            let call = if is_listed {
                let owners = owners.as_ref().ok().and_then(|all| all.get(&address));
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
