//! Keeps what was found on each class of proxies with the world, until one of its inputs changes.
//!
//! Generation has a cache of its own, behind which the world cannot see what is read. So the inputs
//! are listed here. Each result is kept as soon as it is known, and a survey that was cut short
//! therefore continues in the next one.

use super::{
    classes::HASH_KEY,
    flaw::{Obstacle, Outcome},
    inspection::inspect,
    survey::Survey,
};
use ikada_envoy::Settings;
use ikada_model::{Key, Kind, Resource};
use ikada_policy::Proxy;
use ikada_zone_state::sync::reader::Reader;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::{
    collections::HashMap,
    hash::{BuildHasher, Hash, Hasher},
    sync::{Arc, Mutex, PoisonError},
};

/// The most outcomes that are kept for one mesh.
const MAX_OUTCOMES: usize = 500_000;

/// An input that only some results have.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum ExtraInput {
    /// The names in the certificates of all clients.
    Clients,
    /// The first instance of a rate limit service.
    Limiter { zone: String, service: String },
    /// The Secrets of the mesh. A sidecar reads them only for its Rego modules.
    Secrets,
    /// All resources of the mesh, and the zone proxies.
    Everything,
}

/// What the resources do on one class of proxies.
pub(super) struct ClassFindings {
    pub(super) outcomes: Box<[(Key, Outcome)]>,
    pub(super) obstacles: Vec<Obstacle>,
    /// See [`Survey::digest_of_proxy`].
    digest: u64,
    extra_inputs: Vec<(ExtraInput, u64)>,
}

impl ClassFindings {
    fn weight(&self) -> usize {
        1 + self.outcomes.len()
    }
}

#[derive(Default)]
struct MeshFindings {
    by_class: HashMap<u64, Arc<ClassFindings>>,
    weight: usize,
}

/// The findings of all meshes.
#[derive(Default)]
struct FindingsCache(Mutex<HashMap<Arc<str>, MeshFindings>>);

/// The part of an insight that generation reads. The rest changes with every push.
fn metadata_text(insight: &Resource) -> Option<&str> {
    #[derive(Deserialize)]
    struct InsightOutline<'a> {
        #[serde(borrow)]
        metadata: &'a RawValue,
    }

    let outline: InsightOutline<'_> = serde_json::from_str(insight.spec.text()).ok()?;
    Some(outline.metadata.get())
}

impl Survey<'_> {
    fn with_cache<T>(&self, work: impl FnOnce(&mut MeshFindings) -> T) -> T {
        let cache = self.world.shared::<FindingsCache>();
        let mut meshes = cache.0.lock().unwrap_or_else(PoisonError::into_inner);
        if self.keeps_findings && !meshes.contains_key(self.name()) {
            meshes.retain(|name, _| self.world.mesh(name).is_some());
            meshes.insert(self.resource.key.name.clone(), MeshFindings::default());
        }

        match meshes.get_mut(self.name()) {
            Some(findings) => work(findings),
            None => work(&mut MeshFindings::default()),
        }
    }

    /// What an earlier survey has found on the first proxy of a class, if that is still true.
    pub(super) fn known_findings(
        &self,
        class: u64,
        proxy: &Resource,
    ) -> Option<Arc<ClassFindings>> {
        let known = self.with_cache(|mesh| mesh.by_class.get(&class).cloned())?;
        let mut extra = known.extra_inputs.iter();
        let is_current = known.digest == self.digest_of_proxy(proxy)
            && extra.all(|(input, digest)| self.digest_of_input(input) == *digest);
        is_current.then_some(known)
    }

    /// Inspects the first proxy of a class.
    pub(super) fn new_findings(&self, class: u64, proxy: &Resource) -> Arc<ClassFindings> {
        let earlier = self.obstacles.take();
        self.extra_inputs.take();
        let mut outcomes = inspect(self, proxy);
        outcomes.dedup();
        let extra_inputs = self.extra_inputs.take().into_iter().map(|input| {
            let digest = self.digest_of_input(&input);
            (input, digest)
        });

        let found = Arc::new(ClassFindings {
            outcomes: outcomes.into(),
            digest: self.digest_of_proxy(proxy),
            extra_inputs: extra_inputs.collect(),
            obstacles: Vec::from_iter(self.obstacles.replace(earlier)),
        });
        let mut obstacles = found.obstacles.iter();
        let is_transient =
            obstacles.any(|it| matches!(it, Obstacle::Deadline | Obstacle::NotCompiled));
        if self.keeps_findings && !is_transient {
            self.keep(class, found.clone());
        }
        found
    }

    fn keep(&self, class: u64, found: Arc<ClassFindings>) {
        self.with_cache(|mesh| {
            mesh.weight -= mesh.by_class.remove(&class).map_or(0, |old| old.weight());
            if mesh.weight + found.weight() <= MAX_OUTCOMES {
                mesh.weight += found.weight();
                mesh.by_class.insert(class, found);
            }
        });
    }

    pub(super) fn retain_classes(&self, exists: impl Fn(u64) -> bool) {
        self.with_cache(|mesh| {
            mesh.by_class.retain(|class, _| exists(*class));
            mesh.weight = mesh.by_class.values().map(|it| it.weight()).sum();
        });
    }

    /// Only a complete survey knows which classes are gone. Without one, all are dropped when most
    /// of them must be.
    pub(super) fn drop_surplus_classes(&self) {
        let (proxies, _) = self.world.page(Kind::Dataplane, Some(self.name()), 0, 0);
        self.with_cache(|mesh| {
            if mesh.by_class.len() > 2 * proxies {
                *mesh = MeshFindings::default();
            }
        });
    }

    /// Adds an input to the findings of the proxy that is being inspected.
    pub(super) fn depend_on(&self, input: ExtraInput) {
        self.extra_inputs.borrow_mut().insert(input);
    }

    /// A hash of the inputs that the findings of every proxy have.
    fn digest_of_proxy(&self, proxy: &Resource) -> u64 {
        let hasher = &mut HASH_KEY.build_hasher();
        self.digest_of_zone(self.explainer.zone_of(proxy))
            .hash(hasher);
        (proxy.name(), &*proxy.labels, proxy.spec.text()).hash(hasher);
        self.written.contains(&proxy.key).hash(hasher);
        self.insight(proxy)
            .and_then(|it| metadata_text(it))
            .hash(hasher);

        for term in Proxy::new(self.world, proxy).iter().flat_map(Proxy::terms) {
            self.world.stamp_of_policies(self.name(), term).hash(hasher);
        }
        if self.explainer.is_global {
            for policy in self.policies_for_view(proxy) {
                (&policy.key, &*policy.labels).hash(hasher);
            }
        }
        hasher.finish()
    }

    /// A hash of the inputs that all proxies of a zone share.
    fn digest_of_zone(&self, zone: &str) -> u64 {
        if let Some(known) = self.zone_digests.borrow().get(zone) {
            return *known;
        }

        let explainer = self.explainer;
        let hasher = &mut HASH_KEY.build_hasher();
        // Host names are replaced before a proxy is generated.
        let settings = Settings {
            hosts: Arc::default(),
            ..(*explainer.settings).clone()
        };
        (format!("{settings:?}"), explainer.is_global).hash(hasher);
        if explainer.is_global {
            let insight = self.world.find(Kind::ZoneInsight, "", zone);
            let reader = insight.and_then(|it| Reader::of_insight(it));
            (format!("{reader:?}"), &explainer.skip_prefixes).hash(hasher);
            self.world.stamp(Kind::Zone, "").hash(hasher);
        }

        (
            &*self.resource.labels,
            self.resource.spec.text(),
            self.has_patches(),
        )
            .hash(hasher);
        for kind in self.shared_kinds() {
            self.world.stamp(kind, self.name()).hash(hasher);
        }
        for key in self
            .written
            .iter()
            .filter(|it| it.kind == Kind::MeshIdentity)
        {
            key.hash(hasher);
        }

        let digest = hasher.finish();
        self.zone_digests
            .borrow_mut()
            .insert(zone.to_owned(), digest);
        digest
    }

    fn digest_of_input(&self, input: &ExtraInput) -> u64 {
        if let Some(known) = self.input_digests.borrow().get(input) {
            return *known;
        }

        let hasher = &mut HASH_KEY.build_hasher();
        match input {
            ExtraInput::Clients => {
                self.only_clients.is_some().hash(hasher);
                self.clients().hash_names(hasher);
            }
            ExtraInput::Limiter { zone, service } => {
                let instance = self.first_instance(zone, service);
                instance
                    .map(|it| (self.class(it), self.digest_of_proxy(it)))
                    .hash(hasher);
            }
            ExtraInput::Secrets => self.world.stamp(Kind::Secret, self.name()).hash(hasher),
            ExtraInput::Everything => {
                for kind in Kind::all().filter(|kind| !kind.descriptor().insight) {
                    if kind.is_mesh_scoped() {
                        self.world.stamp(kind, self.name()).hash(hasher);
                    } else if kind.descriptor().is_proxy() {
                        self.world.stamp(kind, "").hash(hasher);
                    }
                }
                self.explainer.settings.hosts.hash(hasher);
            }
        }

        let digest = hasher.finish();
        self.input_digests
            .borrow_mut()
            .insert(input.clone(), digest);
        digest
    }
}
