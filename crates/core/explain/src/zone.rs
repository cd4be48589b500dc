//! One zone's resources, and the configuration that its proxies get from them.

use crate::{
    Explainer, Settle,
    cache::{CacheLoan, lock},
    host_names, zone_view,
};
use ikada_api_types::batch::ResourceId;
use ikada_envoy::{
    GenerateError, Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings,
    generate_shared, json,
    partial::{self, ClientClass, DnsTable},
    type_urls,
};
use ikada_model::{Dataplane, Key, Kind, Mesh, ProxyId, Resource, labels::ORIGIN};
use ikada_policy::{
    identity::{Selected, shown_identity},
    reachable::certificate_names,
};
use ikada_world::{Op, World};
use ikada_zone_state::{
    kuma,
    sync::view::{ZoneView, original_key},
};
use serde::Deserialize;
use serde_json::{Value, value::RawValue};
use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

/// The readiness port that is assumed for a proxy that has never connected.
const READINESS_PORT: u32 = 9902;
/// The JSON form of a resource takes many times its encoded size, so larger ones are not read.
const MAX_READ_BYTES: usize = 4 << 20;

pub(crate) struct Zone {
    pub(crate) world: World,
    pub(crate) settings: Settings,
    cache: CacheLoan,
    generates_whole: bool,
    /// The steps of an answer ask about the same proxy several times in a row.
    last_metadata: Mutex<Option<ReadMetadata>>,
    /// See [`ZoneView::stored_keys`].
    stored_keys: Arc<BTreeMap<Key, Key>>,
    /// This control plane is its global, and it runs Kuma.
    pub(crate) runs_kuma: bool,
    /// See [`ZoneView::notes`].
    pub(crate) notes: Arc<BTreeMap<Key, String>>,
}

struct ReadMetadata {
    insight: Option<Arc<Resource>>,
    metadata: Arc<ProxyMetadata>,
}

/// Reading it skips the rest of an insight.
#[derive(Deserialize)]
struct InsightMetadata {
    metadata: Value,
}

/// The same without reading the values.
#[derive(Deserialize)]
struct MetadataFields<'a> {
    #[serde(borrow, default)]
    metadata: BTreeMap<&'a str, &'a RawValue>,
}

/// Whether the proxy of an insight generates its outbounds from the catalogue.
fn has_catalogue(insight: &Resource) -> bool {
    let text = insight.spec.text();
    text.contains(ikada_first_use::FEATURE) && !text.contains("\"noCatalogue\"")
}

impl Explainer {
    /// The zones that have proxies in this world.
    pub(crate) fn zone_names(&self, world: &World) -> BTreeSet<String> {
        if self.is_global {
            let mut names = BTreeSet::new();
            names.extend(world.list(Kind::Dataplane).map(|proxy| proxy.zone()));
            names.into_iter().map(str::to_owned).collect()
        } else {
            [self.settings.zone.clone()].into()
        }
    }

    /// The zone in which a proxy runs.
    pub(crate) fn zone_of<'a>(&'a self, proxy: &'a Resource) -> &'a str {
        if self.is_global {
            proxy.zone()
        } else {
            &self.settings.zone
        }
    }

    /// The key that a resource of `zone` has there.
    pub(crate) fn key_in_zone(&self, resource: &Resource) -> Key {
        if self.is_global {
            original_key(resource)
        } else {
            resource.key.clone()
        }
    }

    pub(crate) fn zone(&self, world: &World, name: &str) -> Zone {
        let mut zone = self.zone_without_view(world, name);
        zone.cache = self.cache.lend(name, world);

        if self.is_global {
            let view = self.settled_view(world, name);
            zone.settings.hosts = view.hosts;
            zone.world = view.world;
            zone.stored_keys = view.stored_keys;
            zone.notes = view.notes;
        }
        zone
    }

    /// A zone whose proxies are generated without services. A global gives it only `resources`, and
    /// derives nothing from them.
    pub(crate) fn partial_zone<'w>(
        &self,
        world: &World,
        name: &str,
        resources: impl Iterator<Item = &'w Arc<Resource>>,
    ) -> Zone {
        let mut zone = self.zone_without_view(world, name);
        zone.settings.auto_reachable_services = false;

        if self.is_global {
            let entries = resources.map(|resource| (false, resource));
            let view = ZoneView::of(world, entries, name, &self.skip_prefixes);
            zone.settings.hosts = Arc::new(host_names::placeholders(&view.world));
            zone.world = view.world;
            zone.stored_keys = Arc::new(view.stored_keys);
            zone.notes = Arc::new(view.notes);
        } else {
            zone.cache = self.cache.lend(name, world);
        }
        zone
    }

    /// This zone. On a global it has the settings of the named one, and still needs its view.
    fn zone_without_view(&self, world: &World, name: &str) -> Zone {
        let mut zone = Zone {
            world: world.clone(),
            settings: Settings {
                zone: name.to_owned(),
                ..(*self.settings).clone()
            },
            cache: CacheLoan::default(),
            generates_whole: self.generates_whole,
            last_metadata: Mutex::default(),
            stored_keys: Arc::default(),
            runs_kuma: false,
            notes: Arc::default(),
        };
        if self.is_global {
            let reported = kuma::settings_of(world, name).unwrap_or_default();
            if let Some(is_on) = reported["experimental"]["autoReachableServices"].as_bool() {
                zone.settings.auto_reachable_services = is_on;
            }
            zone.runs_kuma = kuma::runs_kuma(world, name);
        }
        zone
    }
}

impl Zone {
    pub(crate) fn name(&self) -> &str {
        &self.settings.zone
    }

    /// A policy of the zone, by the name under which this control plane serves it.
    pub(crate) fn stored_id(&self, policy: &Key) -> ResourceId {
        ResourceId::from(self.stored_key(policy))
    }

    /// The key under which this control plane stores a policy or a MeshIdentity of the zone.
    pub(crate) fn stored_key<'a>(&'a self, key: &'a Key) -> &'a Key {
        self.stored_keys.get(key).unwrap_or(key)
    }

    /// The key by which a text names a resource of the zone: the one that its writer gave it, if
    /// this control plane knows that.
    pub(crate) fn shown_key<'a>(&'a self, key: &'a Key) -> &'a Key {
        match self.world.get(key).and_then(|it| it.label(ORIGIN)) {
            Some("global") => self.stored_key(key),
            _ => key,
        }
    }

    /// An address of the generated configuration, with the name for which it has a placeholder.
    pub(crate) fn shown_address(&self, address: &str) -> String {
        host_names::name_of(&self.settings.hosts, address).map_or_else(
            || address.to_owned(),
            |(name, port)| format!("{name}:{port}"),
        )
    }

    /// Adds what the zone's controllers would derive from its resources.
    pub(crate) fn settled(self, settle: &Settle) -> Zone {
        Zone {
            world: settle(self.world, &self.settings.zone),
            ..self
        }
    }

    /// The same zone after some writes that have no preconditions.
    pub(crate) fn edited(&self, ops: Vec<Op>) -> Zone {
        self.with_world(zone_view::edited(&self.world, ops), self.cache.another())
    }

    /// The same for one generation after a few writes. It finds the services in this zone's cache.
    pub(crate) fn edited_briefly(&self, ops: Vec<Op>) -> Zone {
        self.with_world(zone_view::edited(&self.world, ops), self.cache.shared())
    }

    fn with_world(&self, world: World, cache: CacheLoan) -> Zone {
        Zone {
            world,
            settings: self.settings.clone(),
            cache,
            generates_whole: self.generates_whole,
            last_metadata: Mutex::default(),
            stored_keys: self.stored_keys.clone(),
            runs_kuma: self.runs_kuma,
            notes: self.notes.clone(),
        }
    }

    /// The same zone without `experimental.autoReachableServices`, if that is on.
    pub(crate) fn with_all_services(&self) -> Option<Zone> {
        let settings = Settings {
            auto_reachable_services: false,
            ..self.settings.clone()
        };
        self.settings.auto_reachable_services.then(|| Zone {
            settings,
            ..self.with_world(self.world.clone(), self.cache.another())
        })
    }

    /// The zone's own proxies: the Dataplanes of the meshes that `wanted` accepts, then its
    /// ingresses and egresses.
    pub(crate) fn proxies<'a>(
        &'a self,
        wanted: impl Fn(&str) -> bool + 'a,
    ) -> impl Iterator<Item = &'a Arc<Resource>> {
        let is_own = |r: &&Arc<Resource>| {
            r.spec.value()["zone"]
                .as_str()
                .is_none_or(|zone| zone == self.name())
        };
        let zone_proxies = self
            .world
            .list(Kind::ZoneIngress)
            .chain(self.world.list(Kind::ZoneEgress))
            .filter(is_own);
        self.world
            .list(Kind::Dataplane)
            .filter(move |r| wanted(r.mesh()))
            .chain(zone_proxies)
    }

    /// The configuration of a proxy, with placeholders for keys.
    pub(crate) fn generate(&self, proxy: &Resource) -> Result<Vec<Generated>, GenerateError> {
        self.with_context(proxy, generate_shared)
    }

    /// A proxy without the outbounds of virtual IPs, or all of it if it has no such part.
    pub(crate) fn generate_own(&self, proxy: &Resource) -> Result<Vec<Generated>, GenerateError> {
        self.in_parts(proxy, partial::own_resources)
            .map_or_else(|| self.generate(proxy), Ok)
    }

    /// A proxy with at least the outbounds of these services. It may lack the DNS table.
    pub(crate) fn generate_with(
        &self,
        proxy: &Resource,
        services: &BTreeSet<String>,
    ) -> Result<Vec<Generated>, GenerateError> {
        self.generate_part(proxy, services, DnsTable::Omitted)
            .map_or_else(|| self.generate(proxy), Ok)
    }

    /// A proxy with exactly these services. It is `None` if it must be generated whole.
    pub(crate) fn generate_part(
        &self,
        proxy: &Resource,
        services: &BTreeSet<String>,
        dns: DnsTable,
    ) -> Option<Vec<Generated>> {
        self.in_parts(proxy, |context, memo| match dns {
            DnsTable::Omitted if services.is_empty() => partial::own_resources(context, memo),
            _ => partial::with_services(context, memo, services, dns),
        })
    }

    pub(crate) fn client_class(&self, proxy: &Resource) -> Option<ClientClass> {
        self.in_parts(proxy, ClientClass::of)
    }

    /// Calls a function of [`partial`], unless the proxy gets all its services at once. One
    /// service can then spend the budget of the others.
    pub(crate) fn in_parts<T>(
        &self,
        proxy: &Resource,
        work: impl FnOnce(&ProxyContext<'_>, &Memo) -> Option<T>,
    ) -> Option<T> {
        if self.generates_whole || !self.insight(proxy).is_none_or(|it| has_catalogue(it)) {
            return None;
        }
        self.with_context(proxy, work)
    }

    /// An index of a mesh, which later answers share until a resource of these kinds changes.
    pub(crate) fn derived<T: Any + Send + Sync>(
        &self,
        mesh: &str,
        kinds: &[Kind],
        make: impl FnOnce() -> T,
    ) -> Arc<T> {
        self.cache.follow(&self.world, &self.settings);
        self.cache.index(mesh, kinds, make)
    }

    fn insight(&self, proxy: &Resource) -> Option<&Arc<Resource>> {
        self.world.get(&ProxyId::of(&proxy.key)?.insight())
    }

    /// What a proxy with this insight has said about itself.
    pub(crate) fn metadata(&self, insight: Option<&Arc<Resource>>) -> ProxyMetadata {
        let read: Option<InsightMetadata> =
            insight.and_then(|insight| serde_json::from_str(insight.spec.text()).ok());
        let mut metadata =
            ProxyMetadata::from_json(&read.map_or(Value::Null, |read| read.metadata));
        // A service that is loaded at its first use takes the same calls in the same way.
        metadata.features.remove(ikada_first_use::FEATURE);
        // A proxy that has never connected is taken to run ikada-dp.
        if insight.is_none() {
            let features = [
                ikada_model::kinds::mesh_opa::FEATURE,
                ikada_listeners::FEATURE,
                ikada_listeners::DENIAL_FEATURE,
                ikada_listeners::plain_text::FEATURE,
                ikada_first_use::listed::FEATURE,
            ];
            metadata.features.extend(features.map(str::to_owned));
        }
        if metadata.readiness_port == 0 && self.settings.readiness_port == 0 {
            metadata.readiness_port = READINESS_PORT;
        }
        metadata
    }

    pub(crate) fn metadata_of(&self, proxy: &Resource) -> Arc<ProxyMetadata> {
        let insight = self.insight(proxy);
        let mut last = lock(&self.last_metadata);
        last.take_if(|last| last.insight.as_ref() != insight);

        let read = last.get_or_insert_with(|| ReadMetadata {
            insight: insight.cloned(),
            metadata: Arc::new(self.metadata(insight)),
        });
        read.metadata.clone()
    }

    /// Equal for proxies that have said the same about themselves, apart from their names.
    pub(crate) fn metadata_without_names(&self, proxy: &Resource) -> u64 {
        let Some(insight) = self.insight(proxy) else {
            return 0;
        };
        let Ok(MetadataFields { mut metadata }) = serde_json::from_str(insight.spec.text()) else {
            return partial::fingerprint(insight.spec.text());
        };

        // Paths and the copy of the Dataplane contain the proxy's name. The node adds receipts.
        let socket = metadata.remove("dataplane.admin.socketPath");
        let fields = metadata
            .into_iter()
            .filter(|(name, _)| !matches!(*name, "workdir" | "dataplane.resource"))
            .filter(|(name, _)| !name.starts_with("ikada."));
        partial::fingerprint((
            Vec::from_iter(fields.map(|(name, value)| (name, value.get()))),
            socket.is_some_and(|path| path.get() != "\"\""),
            has_catalogue(insight),
        ))
    }

    /// Does some work with the inputs of a proxy's generation.
    pub(crate) fn with_context<T>(
        &self,
        proxy: &Resource,
        work: impl FnOnce(&ProxyContext<'_>, &Memo) -> T,
    ) -> T {
        let metadata = self.metadata_of(proxy);
        let mut secrets = ProxySecrets {
            redacted: true,
            ..ProxySecrets::dummy()
        };
        if proxy.kind() == Kind::ZoneEgress {
            secrets.meshes = self
                .world
                .list(Kind::Mesh)
                .map(|mesh| (mesh.name().to_owned(), secrets.clone()))
                .collect();
        }
        let world = &self.world;
        let settings = &self.settings;
        work(
            &ProxyContext {
                world,
                dataplane: proxy,
                metadata: &metadata,
                settings,
                secrets: &secrets,
                include_shadow: false,
            },
            &self.cache.memo,
        )
    }

    fn mesh_of(&self, proxy: &Resource) -> Option<&Mesh> {
        self.world.mesh(proxy.mesh())?.view()
    }

    /// Whether a Dataplane's certificate comes from a MeshIdentity.
    pub(crate) fn has_mesh_identity(&self, proxy: &Resource) -> bool {
        let mesh = self.mesh_of(proxy);
        mesh.is_some_and(|mesh| {
            matches!(
                shown_identity(&self.world, mesh, proxy, self.name(), true),
                Selected::Identity(..)
            )
        })
    }

    /// The names in a Dataplane's certificate. There are none without mTLS.
    pub(crate) fn identities(&self, proxy: &Resource) -> Vec<String> {
        let mesh = self.mesh_of(proxy);
        let Some((mesh, dataplane)) = mesh.zip(proxy.view::<Dataplane>()) else {
            return Vec::new();
        };
        match shown_identity(&self.world, mesh, proxy, self.name(), true) {
            Selected::Identity(identity, terms) => terms
                .spec
                .spiffe_id(identity, proxy, self.name())
                .into_iter()
                .collect(),
            _ if mesh.mtls_enabled() => certificate_names(proxy, dataplane),
            _ => Vec::new(),
        }
    }
}

/// The JSON form of a resource, if it is small enough to read.
pub(crate) fn read(resource: &Generated) -> Option<Value> {
    (resource.bytes.len() <= MAX_READ_BYTES)
        .then(|| json::to_value(resource.type_url, &resource.bytes).ok())?
}

/// The listeners of a configuration.
pub(crate) fn listeners(resources: &[Generated]) -> impl Iterator<Item = &Generated> {
    resources
        .iter()
        .filter(|r| r.type_url == type_urls::LISTENER)
}

/// The name by which people know a Dataplane's service.
pub(crate) fn service_name(proxy: &Resource) -> String {
    let services = proxy
        .view::<Dataplane>()
        .map(|dataplane| dataplane.identities(&proxy.labels))
        .unwrap_or_default();
    if services.is_empty() {
        proxy.display_name().to_owned()
    } else {
        Vec::from_iter(services).join(",")
    }
}
