//! One mesh in one world, with what all its proxies share. Each part is computed at its first use.

use super::{
    cache::ExtraInput,
    classes::ClassInputs,
    clients::Clients,
    flaw::Obstacle,
    generation::ZoneSites,
    intent::{protects, restricts},
    zone_overrides::may_admit_plain_text,
};
use crate::Explainer;
use ikada_api_types::protection::Unexamined;
use ikada_model::{Key, Kind, Mesh, Resource, labels::ORIGIN};
use ikada_policy::{index::candidate_proxies, legacy};
use ikada_world::{ResourceIter, World};
use ikada_zone_state::sync::reader::Reader;
use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Instant,
};

const PATCHES: [Kind; 2] = [Kind::MeshProxyPatch, Kind::ProxyTemplate];

/// The kinds of which each resource may change the protection of any proxy.
const SHARED_KINDS: [Kind; 6] = [
    Kind::MeshIdentity,
    Kind::MeshTrust,
    Kind::MeshGateway,
    Kind::ProxyTemplate,
    Kind::RateLimit,
    Kind::OPAPolicy,
];

pub(super) struct Survey<'w> {
    pub(super) explainer: &'w Explainer,
    pub(super) world: &'w World,
    pub(super) resource: &'w Arc<Resource>,
    pub(super) mesh: &'w Mesh,
    pub(super) deadline: Cell<Instant>,
    /// The resources that were just written, and whose status is therefore out of date.
    pub(super) written: BTreeSet<Key>,
    /// The only Dataplanes that count as clients, if not all do.
    pub(super) only_clients: Option<Vec<&'w Arc<Resource>>>,
    /// The findings of a world that is only a preview must not displace those of the stored one.
    pub(super) keeps_findings: bool,
    pub(super) inspections_left: Cell<usize>,
    /// The other kinds that protect or patch, if the mesh has any. The world finds their resources
    /// by the proxy.
    pub(super) indexed_kinds: Vec<Kind>,
    pub(super) sites: RefCell<ZoneSites>,
    pub(super) class_inputs: ClassInputs<'w>,
    pub(super) obstacles: RefCell<BTreeSet<Obstacle>>,
    pub(super) extra_inputs: RefCell<BTreeSet<ExtraInput>>,
    pub(super) input_digests: RefCell<HashMap<ExtraInput, u64>>,
    pub(super) zone_digests: RefCell<HashMap<String, u64>>,
    rewrites_targets: OnceCell<bool>,
    clients: OnceCell<Clients<'w>>,
}

impl<'w> Survey<'w> {
    /// It is `None` if the mesh does not exist.
    pub(super) fn new(
        explainer: &'w Explainer,
        world: &'w World,
        mesh: &str,
        deadline: Instant,
    ) -> Option<Self> {
        let resource = world.mesh(mesh)?;
        let indexed_kinds = Kind::all()
            .filter(|kind| protects(*kind) || PATCHES.contains(kind))
            .filter(|kind| !SHARED_KINDS.contains(kind) && world.has_any(*kind, mesh));

        Some(Survey {
            explainer,
            world,
            resource,
            mesh: resource.view::<Mesh>()?,
            deadline: Cell::new(deadline),
            written: BTreeSet::new(),
            only_clients: None,
            sites: RefCell::default(),
            keeps_findings: false,
            inspections_left: Cell::new(usize::MAX),
            indexed_kinds: indexed_kinds.collect(),
            class_inputs: ClassInputs::default(),
            extra_inputs: RefCell::default(),
            input_digests: RefCell::default(),
            zone_digests: RefCell::default(),
            rewrites_targets: OnceCell::new(),
            clients: OnceCell::new(),
            obstacles: RefCell::default(),
        })
    }

    pub(super) fn name(&self) -> &'w str {
        self.resource.name()
    }

    pub(super) fn all(&self, kind: Kind) -> impl Iterator<Item = &'w Arc<Resource>> + use<'w> {
        self.world.list_in(kind, self.name())
    }

    pub(super) fn has(&self, kind: Kind) -> bool {
        self.world.has_any(kind, self.name())
    }

    pub(super) fn dataplanes(&self) -> impl Iterator<Item = &'w Arc<Resource>> + use<'w> {
        self.all(Kind::Dataplane)
    }

    /// The resources of the protective kinds, without the Mesh.
    pub(super) fn protective(&self) -> impl Iterator<Item = &'w Arc<Resource>> {
        Kind::all()
            .filter(|kind| protects(*kind) && kind.is_mesh_scoped())
            .flat_map(|kind| self.all(kind))
    }

    pub(super) fn has_patches(&self) -> bool {
        PATCHES.into_iter().any(|kind| self.has(kind))
    }

    /// Whether any resource can have a gap or be weakened. Only a patch or a zone's policy undoes
    /// what the Mesh says.
    pub(super) fn may_have_gaps(&self) -> bool {
        let may_weaken = |policy: &Arc<Resource>| {
            policy.label(ORIGIN) != Some("global") && may_admit_plain_text(policy)
        };
        self.has_patches()
            || self.protective().any(|resource| restricts(resource))
            || (self.has_global() && self.protective().any(may_weaken))
    }

    /// Whether a global has written the Mesh.
    pub(super) fn has_global(&self) -> bool {
        self.explainer.is_global || self.is_from_global(self.resource)
    }

    /// Whether a zone has the resource from its global, which may have meant it for other zones.
    pub(super) fn is_from_global(&self, resource: &Resource) -> bool {
        !self.explainer.is_global && resource.label(ORIGIN) == Some("global")
    }

    pub(super) fn insight(&self, proxy: &Resource) -> Option<&'w Arc<Resource>> {
        self.world.get(&Key {
            kind: Kind::DataplaneInsight,
            ..proxy.key.clone()
        })
    }

    /// Whether this is a global that may send a zone policies with wider targets, because the zone
    /// cannot read the written ones.
    pub(super) fn rewrites_targets(&self) -> bool {
        *self.rewrites_targets.get_or_init(|| {
            let mut readers = self
                .world
                .list(Kind::ZoneInsight)
                .filter_map(|insight| Reader::of_insight(insight));
            self.explainer.is_global
                && self.mesh.is_v3()
                && readers.any(|reader| !reader.knows_v3())
        })
    }

    /// The kinds of which all resources count for every proxy.
    pub(super) fn shared_kinds(&self) -> Vec<Kind> {
        let mut kinds = SHARED_KINDS.to_vec();
        if self.rewrites_targets() {
            kinds.extend(&self.indexed_kinds);
        }
        kinds
    }

    /// At least the proxies on which a protective resource or a patch acts.
    pub(super) fn candidates(&self, resource: &Resource) -> ResourceIter<'w> {
        match resource.kind() {
            _ if self.rewrites_targets() => Box::new(self.dataplanes()),
            kind if kind.is_target_ref_policy() => candidate_proxies(self.world, resource),
            Kind::TrafficPermission | Kind::RateLimit => {
                let all: BTreeMap<_, _> = legacy::destinations(resource)
                    .take_while(|_| self.has_time())
                    .flat_map(|tags| self.world.candidates(Kind::Dataplane, self.name(), tags))
                    .map(|proxy| (proxy.name(), proxy))
                    .collect();
                Box::new(all.into_values())
            }
            _ => Box::new(self.dataplanes()),
        }
    }

    pub(super) fn first_instance(&self, zone: &str, service: &str) -> Option<&'w Arc<Resource>> {
        let mut instances = self.world.dataplanes_of_service(self.name(), service);
        instances.find(|it| self.explainer.zone_of(it) == zone)
    }

    pub(super) fn clients(&self) -> &Clients<'w> {
        self.clients.get_or_init(|| Clients::of(self))
    }

    pub(super) fn knows_clients(&self) -> bool {
        self.clients.get().is_some()
    }

    /// Whether more work may begin. If not, the answer is marked as incomplete.
    pub(super) fn has_time(&self) -> bool {
        ikada_policy::deadline::check();
        if let Some(between_steps) = &self.explainer.between_steps {
            between_steps();
        }

        let has_time = Instant::now() < self.deadline.get();
        if !has_time {
            self.note(Obstacle::Deadline);
        }
        has_time
    }

    /// The same for the inspection of one more proxy.
    pub(super) fn may_inspect(&self) -> bool {
        let Some(left) = self.inspections_left.get().checked_sub(1) else {
            self.note(Obstacle::Deadline);
            return false;
        };
        self.inspections_left.set(left);
        self.has_time()
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.obstacles.borrow().contains(&Obstacle::Deadline)
    }

    pub(super) fn note(&self, obstacle: Obstacle) {
        self.obstacles.borrow_mut().insert(obstacle);
    }

    pub(super) fn unexamined(&self) -> Vec<Unexamined> {
        let unexamined = |obstacle: &Obstacle| Unexamined {
            mesh: self.name().to_owned(),
            reason: obstacle.to_string(),
        };
        self.obstacles.borrow().iter().map(unexamined).collect()
    }
}
