//! One mesh in one world, with what all its proxies share. Each part is computed at its first use.

use super::{
    classes::Vocabulary,
    clients::Clients,
    flaw::Obstacle,
    intent::{protects, restricts},
    site::Site,
};
use crate::Explainer;
use ikada_api_types::protection::Unexamined;
use ikada_model::{Key, Kind, Mesh, Resource, labels::ORIGIN};
use ikada_world::World;
use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeSet, HashMap},
    rc::Rc,
    sync::Arc,
    time::Instant,
};

const PATCHES: [Kind; 2] = [Kind::MeshProxyPatch, Kind::ProxyTemplate];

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
    sites: RefCell<HashMap<String, Rc<Site>>>,
    vocabulary: OnceCell<Vocabulary<'w>>,
    clients: OnceCell<Clients<'w>>,
    obstacles: RefCell<BTreeSet<Obstacle>>,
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
        Some(Survey {
            explainer,
            world,
            resource,
            mesh: resource.view::<Mesh>()?,
            deadline: Cell::new(deadline),
            written: BTreeSet::new(),
            only_clients: None,
            sites: RefCell::default(),
            vocabulary: OnceCell::new(),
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
        self.all(kind).next().is_some()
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

    /// Whether any resource can have a gap. Only a patch undoes what the Mesh says.
    pub(super) fn may_have_gaps(&self) -> bool {
        self.has_patches() || self.protective().any(|resource| restricts(resource))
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

    /// A hash that alike proxies share.
    pub(super) fn class(&self, proxy: &Resource) -> u64 {
        let vocabulary = self.vocabulary.get_or_init(|| {
            let others = PATCHES.into_iter().chain([Kind::MeshGateway]);
            Vocabulary::of(
                self.protective()
                    .chain(others.flat_map(|kind| self.all(kind))),
            )
        });
        vocabulary.class(proxy, self.insight(proxy))
    }

    /// The zone in which a proxy runs.
    pub(super) fn site(&self, proxy: &Resource) -> Rc<Site> {
        let zone = self.explainer.zone_of(proxy);
        let mut sites = self.sites.borrow_mut();
        let site = sites.entry(zone.to_owned());
        Rc::clone(site.or_insert_with(|| Rc::new(Site::new(self, zone))))
    }

    pub(super) fn clients(&self) -> &Clients<'w> {
        self.clients.get_or_init(|| Clients::of(self))
    }

    /// Whether more work may begin. If not, the answer is marked as incomplete.
    pub(super) fn has_time(&self) -> bool {
        let has_time = Instant::now() < self.deadline.get();
        if !has_time {
            self.note(Obstacle::Deadline);
        }
        has_time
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
