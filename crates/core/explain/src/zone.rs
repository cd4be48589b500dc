//! One zone's resources, and the configuration that its proxies get from them.

use crate::{Explainer, Settle};
use ikada_api_types::batch::ResourceId;
use ikada_envoy::{
    GenerateError, Generated, Memo, ProxyContext, ProxyMetadata, ProxySecrets, Settings,
    generate_shared, json, type_urls,
};
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, Mesh, ProxyId, Resource,
    kind::kds,
    labels::{DISPLAY_NAME, ORIGIN},
};
use ikada_policy::{
    identity::{Selected, shown_identity},
    reachable::certificate_names,
};
use ikada_world::{Command, EntryMeta, Op, World, record::ResourceRecordV1};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The readiness port that is assumed for a proxy that has never connected.
const READINESS_PORT: u32 = 9902;
/// The JSON form of a resource takes many times its encoded size, so larger ones are not read.
const MAX_READ_BYTES: usize = 4 << 20;

pub(crate) struct Zone {
    pub(crate) world: World,
    settings: Settings,
    memo: Memo,
    /// On a global, the keys of the policies that have another name there than in the zone.
    stored_keys: BTreeMap<Key, Key>,
}

impl Explainer {
    /// The zones that have proxies in this world.
    pub(crate) fn zone_names(&self, world: &World) -> BTreeSet<String> {
        if self.is_global {
            world
                .list(Kind::Dataplane)
                .map(|r| r.zone().to_owned())
                .collect()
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
        let settings = Settings {
            zone: name.to_owned(),
            ..(*self.settings).clone()
        };
        let mut stored_keys = BTreeMap::new();
        let world = if self.is_global {
            let all: Vec<_> = world.iter().collect();
            (self.settle)(as_seen_by(world, &all, name, &mut stored_keys), name)
        } else {
            world.clone()
        };
        Zone {
            world,
            settings,
            memo: Memo::default(),
            stored_keys,
        }
    }

    /// A zone whose proxies are generated without services. A global gives it only `resources`, and
    /// derives nothing from them.
    pub(crate) fn partial_zone<'w>(
        &self,
        world: &World,
        name: &str,
        resources: impl Iterator<Item = &'w Arc<Resource>>,
    ) -> Zone {
        let mut stored_keys = BTreeMap::new();
        let world = if self.is_global {
            let some: Vec<_> = resources.map(|resource| (false, resource)).collect();
            as_seen_by(world, &some, name, &mut stored_keys)
        } else {
            world.clone()
        };
        Zone {
            world,
            settings: Settings {
                zone: name.to_owned(),
                auto_reachable_services: false,
                ..(*self.settings).clone()
            },
            memo: Memo::default(),
            stored_keys,
        }
    }
}

/// The key that a resource had before its zone synced it. On Kubernetes the name ends with the
/// namespace.
fn original_key(resource: &Resource) -> Key {
    let name = match resource.namespace() {
        "" => resource.display_name().to_owned(),
        namespace => format!("{}.{namespace}", resource.display_name()),
    };
    Key::new(resource.kind(), resource.mesh(), &name)
}

/// Whether the global sends a resource to the zones that it is not from.
fn is_sent(global: &World, resource: &Resource) -> bool {
    if resource.label(ORIGIN) != Some("zone") {
        return resource.label("kuma.io/kds-sync") != Some("disabled");
    }
    let kind = resource.kind().descriptor();
    let is_hidden = global
        .find(Kind::Zone, "", resource.zone())
        .is_some_and(|zone| zone.spec.value()["enabled"] == false);
    kind.has(kds::SYNCED_ACROSS_ZONES) && kind.policy.is_none() && !is_hidden
}

/// What a zone has of the global's resources: its own under their original names, and what the
/// global sends it. `entries` are some or all of [`World::iter`].
fn as_seen_by(
    global: &World,
    entries: &[(bool, &Arc<Resource>)],
    zone: &str,
    stored_keys: &mut BTreeMap<Key, Key>,
) -> World {
    let mut world = World::empty().at(global.index(), global.revision(), global.status_revision());
    let mut restore = |is_status, resource: &Resource, stored: &Key| {
        let kind = resource.kind();
        if (kind.descriptor().policy.is_some() || kind == Kind::MeshIdentity)
            && resource.key != *stored
        {
            stored_keys.insert(resource.key.clone(), stored.clone());
        }
        // These records were read from a world, so they are valid.
        let _ = world.restore_resource(&ResourceRecordV1::new(is_status, resource));
    };
    let is_own =
        |resource: &Resource| resource.label(ORIGIN) == Some("zone") && resource.zone() == zone;
    let own_keys: BTreeSet<Key> = entries
        .iter()
        .filter(|(_, resource)| is_own(resource))
        .map(|(_, resource)| original_key(resource))
        .collect();
    for &(is_status, resource) in entries {
        // An insight or a status has the name of its resource, but may lack its labels.
        let subject = match resource.kind() {
            Kind::DataplaneInsight => {
                global.find(Kind::Dataplane, resource.mesh(), resource.name())
            }
            Kind::ZoneIngressInsight => global.find(Kind::ZoneIngress, "", resource.name()),
            Kind::ZoneEgressInsight => global.find(Kind::ZoneEgress, "", resource.name()),
            _ => global.get(&resource.key),
        };
        let Some(subject) = subject else { continue };
        if is_own(subject) {
            let mut own = copy(resource, &original_key(subject).name);
            if matches!(resource.kind(), Kind::ZoneIngress | Kind::ZoneEgress) {
                own.spec = without(&own.spec, "zone");
            }
            restore(is_status, &own, &resource.key);
        } else if !is_status && is_sent(global, resource) {
            // The origin tells a zone's controllers and its order of policies that the resource is
            // not the zone's.
            let mut labels = Labels::clone(&resource.labels);
            labels.insert(ORIGIN.to_owned(), "global".to_owned());
            labels.insert(DISPLAY_NAME.to_owned(), resource.display_name().to_owned());
            // In the zone it has a hash in its name, so it can exist beside the zone's resource of
            // the same name.
            let suffix = if own_keys.contains(&resource.key) {
                "-of-global"
            } else {
                ""
            };
            let mut synced =
                copy(resource, &format!("{}{suffix}", resource.name())).with_labels(labels);
            if resource.label(ORIGIN) == Some("zone") {
                // Each zone gives the services of other zones its own virtual IPs and host names.
                synced.status = Json::default();
            }
            restore(false, &synced, &resource.key);
        }
    }
    world
}

fn copy(resource: &Resource, name: &str) -> Resource {
    let mut copy = Resource::new(
        Key::new(resource.kind(), resource.mesh(), name),
        resource.spec.clone(),
    )
    .with_labels(resource.labels.clone());
    copy.status = resource.status.clone();
    copy.creation_time = resource.creation_time;
    copy.modification_time = resource.modification_time;
    copy.version = resource.version;
    copy
}

fn without(json: &Json, field: &str) -> Json {
    let mut value = json.parsed();
    value
        .as_object_mut()
        .and_then(|fields| fields.remove(field));
    Json::from_value(&value)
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

    /// Adds what the zone's controllers would derive from its resources.
    pub(crate) fn settled(self, settle: &Settle) -> Zone {
        Zone {
            world: settle(self.world, &self.settings.zone),
            ..self
        }
    }

    /// The same zone after some writes that have no preconditions.
    pub(crate) fn edited(&self, ops: Vec<Op>) -> Zone {
        let entry = EntryMeta {
            index: self.world.index() + 1,
            time: ikada_model::now(),
        };
        let (world, ..) = self.world.apply(
            entry,
            &Command {
                id: u128::from(entry.index).to_be_bytes(),
                ops,
            },
        );
        Zone {
            world,
            settings: self.settings.clone(),
            memo: Memo::default(),
            stored_keys: self.stored_keys.clone(),
        }
    }

    /// The same zone without `experimental.autoReachableServices`, if that is on.
    pub(crate) fn with_all_services(&self) -> Option<Zone> {
        let settings = Settings {
            auto_reachable_services: false,
            ..self.settings.clone()
        };
        self.settings.auto_reachable_services.then(|| Zone {
            world: self.world.clone(),
            settings,
            memo: Memo::default(),
            stored_keys: self.stored_keys.clone(),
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

    /// What a proxy with this insight has said about itself.
    pub(crate) fn metadata(&self, insight: Option<&Arc<Resource>>) -> ProxyMetadata {
        let mut metadata = ProxyMetadata::from_json(
            &insight.map_or(Value::Null, |i| i.spec.parsed()["metadata"].take()),
        );
        // A service that is loaded at its first use takes the same calls in the same way.
        metadata.features.remove(ikada_first_use::FEATURE);
        // A proxy that has never connected is taken to run ikada-dp.
        if insight.is_none() {
            let features = [
                ikada_model::kinds::mesh_opa::FEATURE,
                ikada_listeners::FEATURE,
            ];
            metadata.features.extend(features.map(str::to_owned));
        }
        if metadata.readiness_port == 0 && self.settings.readiness_port == 0 {
            metadata.readiness_port = READINESS_PORT;
        }
        metadata
    }

    /// Does some work with the inputs of a proxy's generation.
    pub(crate) fn with_context<T>(
        &self,
        proxy: &Resource,
        work: impl FnOnce(&ProxyContext<'_>, &Memo) -> T,
    ) -> T {
        let insight = ProxyId::of(&proxy.key).and_then(|id| self.world.get(&id.insight()));
        let metadata = self.metadata(insight);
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
            &self.memo,
        )
    }

    /// Whether a Dataplane's certificate comes from a MeshIdentity.
    pub(crate) fn has_mesh_identity(&self, proxy: &Resource) -> bool {
        let mesh = self
            .world
            .mesh(proxy.mesh())
            .and_then(|mesh| mesh.view::<Mesh>());
        mesh.is_some_and(|mesh| {
            matches!(
                shown_identity(&self.world, mesh, proxy, self.name(), true),
                Selected::Identity(..)
            )
        })
    }

    /// The names in a Dataplane's certificate. There are none without mTLS.
    pub(crate) fn identities(&self, proxy: &Resource) -> Vec<String> {
        let mesh = self
            .world
            .mesh(proxy.mesh())
            .and_then(|mesh| mesh.view::<Mesh>());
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
