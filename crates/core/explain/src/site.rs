//! One mesh in one zone, with the configurations of its proxies.

use crate::{
    reader::ProxyConfig,
    why::{alike_servers::AlikeServers, ports::SitePorts},
    zone::Zone,
};
use ikada_envoy::{
    GenerateError, Generated, listed,
    partial::{self, DnsTable},
};
use ikada_model::{Dataplane, Key, Kind, Resource};
use ikada_policy::{MatchOptions, Proxy, index::candidate_policies, legacy, match_kind};
use ikada_topology::{AddressOwner, Topology};
use ikada_world::{Expect, Op};
use std::{
    cell::{OnceCell, RefCell},
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
};

/// The most configurations that a site caches. A service can have thousands of instances.
const MAX_CACHED: usize = 16;
const PATCH_KINDS: [Kind; 2] = [Kind::MeshProxyPatch, Kind::ProxyTemplate];

/// The type URL and the name of an Envoy resource.
pub(crate) type ResourceName = (&'static str, String);

/// A proxy, and the services that were asked for.
type ConfigKey = (Key, Option<BTreeSet<String>>);

pub(crate) struct MeshSite {
    pub(crate) zone: Rc<Zone>,
    pub(crate) mesh: String,
    configs: RefCell<HashMap<ConfigKey, Rc<ProxyConfig>>>,
    pub(crate) alike_servers: AlikeServers,
    /// The service of the outbound at each address, for the clients that are generated in parts.
    outbounds: OnceCell<HashMap<SocketAddr, String>>,
    /// The same site without its patches.
    unpatched: OnceCell<Box<MeshSite>>,
}

impl MeshSite {
    pub(crate) fn new(zone: Rc<Zone>, mesh: &str) -> MeshSite {
        MeshSite {
            zone,
            mesh: mesh.to_owned(),
            configs: RefCell::default(),
            alike_servers: AlikeServers::default(),
            outbounds: OnceCell::new(),
            unpatched: OnceCell::new(),
        }
    }

    /// The same mesh in a variant of the zone.
    pub(crate) fn with(&self, zone: Zone) -> MeshSite {
        MeshSite::new(Rc::new(zone), &self.mesh)
    }

    pub(crate) fn topology(&self) -> Topology<'_> {
        Topology::new(&self.zone.world, &self.mesh, Some(self.zone.name()))
    }

    fn cached<E>(
        &self,
        key: ConfigKey,
        generate: impl FnOnce() -> Result<ProxyConfig, E>,
    ) -> Result<Rc<ProxyConfig>, E> {
        if let Some(known) = self.configs.borrow().get(&key) {
            return Ok(Rc::clone(known));
        }
        let config = Rc::new(generate()?);

        let mut all = self.configs.borrow_mut();
        if all.len() >= MAX_CACHED {
            all.clear();
        }
        all.insert(key, Rc::clone(&config));
        Ok(config)
    }

    /// A proxy's own resources, for a site whose owner generates them in a way of its own.
    pub(crate) fn cached_config<E>(
        &self,
        proxy: &Key,
        generate: impl FnOnce() -> Result<Vec<Generated>, E>,
    ) -> Result<Rc<ProxyConfig>, E> {
        let key = (proxy.clone(), Some(BTreeSet::new()));
        self.cached(key, || generate().map(ProxyConfig::new))
    }

    /// At least the resources with which a proxy takes calls.
    pub(crate) fn own_config(&self, proxy: &Resource) -> Result<Rc<ProxyConfig>, GenerateError> {
        self.config(proxy, Some(&BTreeSet::new()))
    }

    /// A proxy with at least the outbounds of these services, or with all for `None`.
    pub(crate) fn config(
        &self,
        proxy: &Resource,
        services: Option<&BTreeSet<String>>,
    ) -> Result<Rc<ProxyConfig>, GenerateError> {
        self.cached((proxy.key.clone(), services.cloned()), || {
            let part =
                services.and_then(|it| self.zone.generate_part(proxy, it, DnsTable::Omitted));
            let Some(part) = part else {
                return self.zone.generate(proxy).map(ProxyConfig::new);
            };

            let mut config = ProxyConfig::new(part);
            config.only_services = services.cloned();
            Ok(config)
        })
    }

    /// The services that a client must be generated with, to have its outbound at an address.
    pub(crate) fn services_at(&self, client: &Resource, address: SocketAddr) -> BTreeSet<String> {
        if self.outbounds.get().is_none()
            && let Some(all) = self.zone.in_parts(client, partial::services_by_address)
        {
            self.outbounds.get_or_init(|| all);
        }

        let service = self.outbounds.get().and_then(|all| all.get(&address));
        service.into_iter().cloned().collect()
    }

    /// The listener and the cluster with which a client calls an instance at its own address. They
    /// come from the node for direct access. Otherwise the sidecar generates them.
    pub(crate) fn config_for_address(
        &self,
        client: &Resource,
        address: SocketAddr,
    ) -> Option<ProxyConfig> {
        let own = self.own_config(client).ok()?;

        let resources = if let Some(listener) = own.outbound_at(address) {
            let mut names = own.names_of_listener(&listener.name).clusters;
            names.insert(listener.name.clone());
            let all = own.resources().iter();
            Vec::from_iter(all.filter(|it| names.contains(&*it.name)).cloned())
        } else {
            let ports = SitePorts::of(self);
            let instances = ports.instances_for(client, address);
            let listing = instances.iter().filter(|it| it.is_listed);
            let owners = Vec::from_iter(listing.filter_map(AddressOwner::instance));
            self.zone.with_context(client, |context, memo| {
                listed::generate_call(context, memo, address, &owners)
            })?
        };

        let mut config = ProxyConfig::new(resources);
        config.only_address = Some(address);
        Some(config)
    }

    /// The MeshProxyPatches and the ProxyTemplate that select a proxy.
    pub(crate) fn patches(&self, proxy: &Resource) -> Vec<Arc<Resource>> {
        let world = &self.zone.world;
        let Some((selected, dataplane)) = Proxy::new(world, proxy).zip(proxy.view::<Dataplane>())
        else {
            return Vec::new();
        };

        let patches = candidate_policies(world, Kind::MeshProxyPatch, &selected);
        let templates = world.list_in(Kind::ProxyTemplate, &self.mesh);
        let matched = match_kind(world, &selected, patches, &MatchOptions::default());
        let mut all = matched.policies.to_vec();
        all.extend(legacy::for_proxy(templates, dataplane).cloned());
        all
    }

    /// The configuration that a proxy would have without patches. It is `None` if it has none.
    pub(crate) fn unpatched(
        &self,
        proxy: &Resource,
        services: Option<&BTreeSet<String>>,
    ) -> Option<Rc<ProxyConfig>> {
        self.without_patches(proxy)?.config(proxy, services).ok()
    }

    /// It is `None` if the proxy has no patches.
    fn without_patches(&self, proxy: &Resource) -> Option<&MeshSite> {
        if self.patches(proxy).is_empty() {
            return None;
        }

        let site = self.unpatched.get_or_init(|| {
            let deletions = PATCH_KINDS
                .into_iter()
                .flat_map(|kind| self.zone.world.list_in(kind, &self.mesh))
                .map(|patch| Op::Delete {
                    key: patch.key.clone(),
                    expect: Expect::Any,
                });
            Box::new(self.with(self.zone.edited(deletions.collect())))
        });
        Some(site)
    }

    /// Says which patches add, change or remove one of the `used` resources of a proxy, if any do.
    pub(crate) fn patch_of(
        &self,
        proxy: &Resource,
        config: &ProxyConfig,
        used: &[ResourceName],
    ) -> Option<String> {
        let unpatched = if let Some(address) = config.only_address {
            let found = self
                .without_patches(proxy)?
                .config_for_address(proxy, address);
            Rc::new(found.unwrap_or_else(|| ProxyConfig::new(Vec::new())))
        } else {
            self.unpatched(proxy, config.only_services.as_ref())?
        };
        let (type_url, name) = used.iter().find(|(type_url, name)| {
            config.get(type_url, name).map(|it| it.version)
                != unpatched.get(type_url, name).map(|it| it.version)
        })?;

        let patches = self.patches(proxy).into_iter().map(|patch| {
            let id = self.zone.stored_id(&patch.key);
            format!("{} {}", id.kind, id.name)
        });
        let kind = type_url.rsplit('.').next().unwrap_or_default();
        Some(format!(
            "{} changes the {kind} {name}, and the effect of a patch cannot be predicted.",
            Vec::from_iter(patches).join(" or ")
        ))
    }
}
