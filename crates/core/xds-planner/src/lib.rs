//! The planner finds the proxies that a change affects.
//!
//! It indexes the connected proxies by their labels and tags, and by the resources that their last
//! generation read. Given a newer `World`, it returns the proxies to regenerate. Its work grows
//! with the change and the affected proxies, not with the mesh. It does no I/O.
//!
//! It may regenerate a proxy without need, but it never misses one. `tests/planner/equivalence.rs`
//! checks that.

mod batches;
mod dataplane;
mod destination;
mod gateways;
mod index;
mod legacy;
mod mesh;
mod mesh_zone_proxies;
mod permitted;
mod policy;
mod proxy;
mod zones;

pub use policy::targeted_names;
pub use proxy::{Outcome, has_only_endpoints};

use ikada_envoy::Policy;
use ikada_model::{Key, Kind, ProxyId, Resource};
use ikada_policy::reachable::Graph;
use ikada_world::{Change, World};
use index::{Fact, FactId, Index, Slot};
use policy::{Policies, SettledSelectors};
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

/// The connected proxies and what wakes them.
pub struct Planner {
    /// The world that the facts are of.
    world: Arc<World>,
    slots: HashMap<ProxyId, Slot>,
    proxies: Vec<Option<Known>>,
    free: Vec<Slot>,
    index: Index,
    /// `None` while there are no proxies: reading a hundred thousand policies takes several times
    /// the memory of their text.
    policies: Option<Policies>,
    /// Of the meshes in which some proxy's reachable services are derived from the permissions.
    graphs: HashMap<Arc<str>, Graph>,
    /// What the proxies that get batches use.
    in_use: HashMap<Slot, Vec<FactId>>,
    /// The meshes with changes that wait for a batch.
    deferred: BTreeSet<Arc<str>>,
}

/// A proxy that was generated.
struct Known {
    id: ProxyId,
    facts: Vec<FactId>,
    /// What the facts were made from.
    basis: Basis,
}

/// Equal ones make equal facts.
#[derive(Default, PartialEq)]
struct Basis {
    dataplane: Option<Arc<Resource>>,
    /// It has a MeshGateway.
    gateway: bool,
    /// Hash of the outcome.
    outcome: u64,
}

/// Slots to wake, and between which worlds.
struct Wake<'a> {
    before: &'a World,
    after: &'a World,
    slots: BTreeSet<Slot>,
    /// It goes with `slots`.
    settled: SettledSelectors,
}

/// The changes whose proxies are found together.
#[derive(Clone, Copy, PartialEq)]
enum Attribution {
    ByResource,
    ByKind,
}

impl Planner {
    /// Nobody is connected yet.
    pub fn new(world: Arc<World>) -> Planner {
        Planner {
            world,
            slots: HashMap::new(),
            proxies: Vec::new(),
            free: Vec::new(),
            index: Index::default(),
            policies: None,
            graphs: HashMap::new(),
            in_use: HashMap::new(),
            deferred: BTreeSet::new(),
        }
    }

    /// The world up to which changes have been planned: generations have to use it.
    pub fn world(&self) -> &Arc<World> {
        &self.world
    }

    /// Number of proxies.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// No proxies.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// A proxy was generated from [`Planner::world`]. Gives whether something else is true of it
    /// than before. When it was generated from an earlier world it then has to be generated again:
    /// changes since were not known to concern it.
    pub fn generated(&mut self, id: &ProxyId, outcome: &Outcome) -> bool {
        self.policies
            .get_or_insert_with(|| Policies::of(&self.world));
        let slot = match self.slots.get(id) {
            Some(slot) => *slot,
            None => {
                let slot = self.free.pop().unwrap_or_else(|| {
                    self.proxies.push(None);
                    (self.proxies.len() - 1) as Slot
                });
                self.slots.insert(id.clone(), slot);
                slot
            }
        };
        let Some(place) = self.proxies.get_mut(slot as usize) else {
            return true;
        };
        let known = place.get_or_insert_with(|| Known {
            id: id.clone(),
            facts: Vec::new(),
            basis: Basis::default(),
        });
        let basis = proxy::basis(&self.world, id, outcome);
        // Most generations read what the one before them read.
        let new = known.facts.is_empty() || known.basis != basis;
        if new {
            self.index
                .set(slot, &mut known.facts, proxy::facts(&basis, id, outcome));
            known.basis = basis;
            self.follow_permissions(&id.mesh);
        }
        new
    }

    /// A proxy left.
    pub fn forget(&mut self, id: &ProxyId) {
        self.set_in_use(id, None);
        let Some(slot) = self.slots.remove(id) else {
            return;
        };
        if let Some(mut known) = self.proxies.get_mut(slot as usize).and_then(Option::take) {
            self.index.set(slot, &mut known.facts, BTreeSet::new());
        }
        self.free.push(slot);
    }

    /// Goes on to a later world. Gives the proxies that have to be generated from it, by the
    /// resource whose change concerns them. What it says of proxies that were to be generated
    /// before and have not been is nothing to go by: they have to be anyway.
    pub fn advance(&mut self, world: Arc<World>) -> Vec<(Key, Vec<ProxyId>)> {
        self.advance_by(world, Attribution::ByResource)
    }

    /// The same by the kinds of those resources, which may repeat. Many changes of one kind then
    /// cost their number plus that of the proxies, and not the product.
    pub fn advance_by_kind(&mut self, world: Arc<World>) -> Vec<(Kind, Vec<ProxyId>)> {
        let woken = self.advance_by(world, Attribution::ByKind).into_iter();
        woken.map(|(key, ids)| (key.kind, ids)).collect()
    }

    fn advance_by(&mut self, world: Arc<World>, by: Attribution) -> Vec<(Key, Vec<ProxyId>)> {
        let before = std::mem::replace(&mut self.world, world);
        if self.slots.is_empty() {
            // Nobody is concerned, and nothing need be read.
            self.policies = None;
            self.graphs.clear();
            return Vec::new();
        }
        let changes = self.world.changes_since(&before);
        for change in &changes.policy {
            self.policies.iter_mut().for_each(|p| p.add(change));
        }
        self.defer(&changes);
        let mut permitted = self.permitted(&changes);
        let mut woken = Vec::new();
        let mut seen: BTreeSet<&Key> = BTreeSet::new();
        let mut wake = Wake::new(&before, &self.world);
        let mut rest = changes
            .policy
            .iter()
            .chain(&changes.status)
            .enumerate()
            .peekable();
        while let Some((i, change)) = rest.next() {
            let Some(key) = change.key() else { continue };
            ikada_policy::deadline::check();

            wake.slots.extend(permitted.remove(key).unwrap_or_default());
            if key.kind.descriptor().is_destination() {
                // It has a part of its status in the other map, and is looked at as a whole.
                if seen.insert(key) {
                    self.destination(&mut wake, key);
                }
            // What is laid over other resources is for people: conditions of policies, for one.
            } else if change.is_material()
                && (i < changes.policy.len() || key.kind.descriptor().insight)
            {
                self.plan(&mut wake, key, change);
            }
            if i < changes.policy.len() {
                self.zones(&mut wake, key, change);
                self.mesh_zone_proxies(&mut wake, key, change);
                self.gateways(&mut wake, key, change);
            }

            let next_kind = rest.peek().and_then(|(_, next)| Some(next.key()?.kind));
            if by == Attribution::ByResource || next_kind != Some(key.kind) {
                let done = std::mem::replace(&mut wake, Wake::new(&before, &self.world));
                if !done.slots.is_empty() {
                    woken.push((key.clone(), self.ids(&done.slots)));
                }
            }
        }

        woken.extend(
            permitted
                .into_iter()
                .map(|(key, slots)| (key, self.ids(&slots))),
        );
        for change in &changes.policy {
            self.policies.iter_mut().for_each(|p| p.remove(change));
        }
        woken
    }

    fn ids(&self, slots: &BTreeSet<Slot>) -> Vec<ProxyId> {
        slots
            .iter()
            .filter_map(|s| self.proxies.get(*s as usize)?.as_ref())
            .map(|k| k.id.clone())
            .collect()
    }

    fn plan(&self, wake: &mut Wake<'_>, key: &Key, change: &Change) {
        match key.kind {
            Kind::Dataplane => self.dataplane(wake, key, change),
            Kind::Mesh => self.mesh(wake, &key.name),
            Kind::Secret => self.secret(wake, key),
            Kind::GlobalSecret => self.global_secret(wake, key),
            Kind::Config => self.virtual_addresses(wake, key, change),
            Kind::MeshGateway => self.gateway(wake, key),
            Kind::MeshIdentity => self.identity(wake, key, change),
            Kind::MeshTrust => self.trust(wake, key, change),
            // Where logs and traces go.
            Kind::MeshOpenTelemetryBackend => self.mesh(wake, &key.mesh),
            Kind::ServiceInsight => self.service_insight(wake, key, change),
            kind if ikada_envoy::legacy_kinds().any(|legacy| legacy == kind) => {
                self.legacy_policy(wake, key, change)
            }
            kind => {
                if let Some(policy) = Policy::of(kind) {
                    self.policy(wake, policy, key, change);
                }
            }
        }
    }

    /// The proxies that have one of these DNS names for an address, or reach somebody who has.
    /// Nothing but their addresses is new.
    pub fn resolved(&self, names: &BTreeSet<String>) -> Vec<ProxyId> {
        let mut wake = Wake::new(&self.world, &self.world);
        for name in names {
            wake.add(self.index.of(&Fact::Host(name.as_str().into())));
        }
        self.zones_resolved(&mut wake, names);
        self.mesh_zone_proxies_resolved(&mut wake);
        self.across_meshes(&mut wake);
        for dataplane in self.world.list(Kind::Dataplane) {
            self.addresses(&mut wake, dataplane, names);
        }
        self.ids(&wake.slots)
    }

    /// Number of different facts: what the index grows with.
    pub fn facts(&self) -> usize {
        self.index.len()
    }

    fn dataplane_of<'w>(&self, world: &'w World, slot: Slot) -> Option<&'w Arc<Resource>> {
        world.get(&self.proxies.get(slot as usize)?.as_ref()?.id.key())
    }
}

impl<'a> Wake<'a> {
    fn new(before: &'a World, after: &'a World) -> Self {
        Wake {
            before,
            after,
            slots: BTreeSet::new(),
            settled: SettledSelectors::default(),
        }
    }

    fn add<'s>(&mut self, slots: impl IntoIterator<Item = &'s Slot>) {
        self.slots.extend(slots);
    }
}
