//! Audiences: the sets of proxies that policies select. A proxy gets the policies of its own
//! audiences only, and each audience can reserve services to the node.

use super::units::{Notes, PolicyNotes, Unit};
use crate::encode::version;
use ikada_first_use::catalogue::EVERY_SERVICE;
use ikada_model::{Key, Resource, TargetRefKind, labels};
use ikada_policy::{
    PolicyIndex, PolicySpec, Proxy,
    select::route_by_display_name,
    spec::{Role, role},
};
use ikada_world::World;
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashMap},
    iter::successors,
    sync::Arc,
};

/// This is longer than any chain of MeshHTTPRoutes that selects a proxy.
const MAX_CHAIN: usize = 16;
/// A change of more audiences than this counts as a change for everybody.
const MAX_CHANGED: usize = 16;

/// The only namespace whose proxies a policy can select.
pub(super) fn scope(policy: &Resource) -> Option<&str> {
    matches!(role(policy), Role::Consumer | Role::WorkloadOwner).then(|| policy.namespace())
}

/// The hash of all that [`Proxy::select`] reads of a policy.
pub(super) fn id_of(world: &World, policy: &Resource) -> u64 {
    let chain = successors(Some(policy), |policy| {
        let target = &policy.view::<PolicySpec>()?.target_ref;
        let name = (target.kind == TargetRefKind::MeshHTTPRoute).then_some(&target.name)?;
        route_by_display_name(world, policy.mesh(), name).map(Arc::as_ref)
    });
    let selectors = chain.take(MAX_CHAIN).filter_map(|policy| {
        let spec = policy.view::<PolicySpec>()?;
        let is_producer = role(policy) == Role::Producer;
        let has_only_to = spec.from.is_empty() && spec.rules.is_empty() && spec.default.is_none();
        Some((
            &spec.target_ref,
            is_producer.then_some(has_only_to),
            scope(policy),
            (!spec.target_ref.name.is_empty()).then(|| policy.namespace()),
            [labels::ORIGIN, labels::ZONE].map(|label| policy.label(label)),
        ))
    });
    version(&serde_json::to_vec(&Vec::from_iter(selectors)).unwrap_or_default())
}

fn selects(world: &World, policy: &Resource, proxy: &Proxy<'_>) -> bool {
    let selection = policy
        .view()
        .and_then(|spec| proxy.select(world, policy, spec).ok());
    selection.is_some_and(|selection| !selection.is_empty())
}

/// Adds the MeshMultiZoneServices that may inherit a policy to its targets.
fn with_inheriting<'n>(
    notes: &'n PolicyNotes,
    by_member: &HashMap<&str, Vec<&str>>,
) -> Cow<'n, PolicyNotes> {
    let mut extended = Cow::Borrowed(notes);
    for target in &notes.targets {
        for service in by_member.get(target.as_str()).into_iter().flatten() {
            extended.to_mut().targets.insert((*service).to_owned());
        }
    }
    extended
}

pub(super) struct Audience {
    pub(super) id: u64,
    /// One of its policies, by which its proxies are found.
    sample: Arc<Resource>,
    reserved: BTreeSet<String>,
}

/// How a `targetRef` of the kind Dataplane selects.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum DataplaneSelector {
    All,
    Labels,
    Name,
}

/// Among all three selectors, Kuma's precedence is not transitive. The order of one service's
/// policies then depends on those of all other services.
fn is_ambiguous(selectors: &BTreeSet<DataplaneSelector>) -> bool {
    selectors.len() == 3
}

impl Audience {
    fn dataplane_selector(&self) -> Option<DataplaneSelector> {
        let target = &self.sample.view::<PolicySpec>()?.target_ref;
        match target.kind {
            TargetRefKind::Dataplane if !target.labels.is_empty() => {
                Some(DataplaneSelector::Labels)
            }
            TargetRefKind::Dataplane if !target.name.is_empty() => Some(DataplaneSelector::Name),
            TargetRefKind::Dataplane => Some(DataplaneSelector::All),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(super) struct Audiences {
    by_id: BTreeMap<u64, Audience>,
    id_of_sample: HashMap<Key, u64>,
    /// The samples by their [`scope`]. Those without one are under the empty name.
    samples: BTreeMap<String, PolicyIndex>,
    /// The services that are reserved for every proxy.
    reserved: BTreeSet<String>,
}

impl Audiences {
    /// No proxy can use a catalogue with these audiences.
    pub(super) fn reserving_all() -> Audiences {
        Audiences {
            reserved: BTreeSet::from([EVERY_SERVICE.to_owned()]),
            ..Audiences::default()
        }
    }

    pub(super) fn new(world: &World, units: &[(&Unit, &Notes)]) -> Audiences {
        let reserved = units.iter().filter_map(|(_, notes)| notes.reserved.clone());
        let mut all = Audiences {
            reserved: reserved.collect(),
            ..Audiences::default()
        };
        // Which of two clusters with one name a proxy gets depends on all its outbounds.
        let mut owners = foldhash::HashMap::default();
        for (cluster, service) in units.iter().flat_map(|(_, notes)| &notes.clusters) {
            if let Some(other) = owners.insert(cluster, service) {
                all.reserved.extend([service.clone(), other.clone()]);
            }
        }
        let policies = units.iter().filter_map(|(unit, notes)| match unit {
            Unit::Policy(key) => Some((world.get(key)?, notes.policy.as_deref()?)),
            _ => None,
        });
        let mut by_member = HashMap::<&str, Vec<&str>>::new();
        for (member, service) in units.iter().flat_map(|(_, notes)| &notes.members) {
            by_member.entry(member).or_default().push(service);
        }
        let policies: Vec<_> = policies
            .map(|(policy, notes)| (policy, with_inheriting(notes, &by_member)))
            .collect();
        // Each backend, with the services whose routes lead to it.
        let mut sources = HashMap::<&String, Vec<&BTreeSet<String>>>::new();
        for (_, notes) in &policies {
            for backend in &notes.backends {
                sources.entry(backend).or_default().push(&notes.targets);
            }
        }
        let mut samples = BTreeMap::<&str, Vec<&Arc<Resource>>>::new();
        for (policy, notes) in &policies {
            let policy = *policy;
            let audience = all.by_id.entry(notes.audience).or_insert_with(|| {
                all.id_of_sample.insert(policy.key.clone(), notes.audience);
                samples
                    .entry(scope(policy).unwrap_or_default())
                    .or_default()
                    .push(policy);
                Audience {
                    id: notes.audience,
                    sample: policy.clone(),
                    reserved: BTreeSet::new(),
                }
            });
            if notes.is_reserving || !notes.backends.is_disjoint(&all.reserved) {
                audience.reserved.extend(notes.targets.iter().cloned());
            }
            if notes.is_reserving {
                let routed = notes
                    .targets
                    .iter()
                    .filter_map(|target| sources.get(target));
                audience
                    .reserved
                    .extend(routed.flatten().copied().flatten().cloned());
            }
        }
        for (scope, policies) in samples {
            all.samples
                .insert(scope.to_owned(), PolicyIndex::new(policies));
        }
        all.reserve_rivals(units);
        all
    }

    /// Services with the same address and port compete for one listener. They are reserved
    /// together, so that the node finds the winner.
    fn reserve_rivals(&mut self, units: &[(&Unit, &Notes)]) {
        let of_audiences = self
            .by_id
            .values_mut()
            .map(|audience| &mut audience.reserved);
        let mut sets: Vec<_> = of_audiences.chain([&mut self.reserved]).collect();
        sets.retain(|set| !set.is_empty());
        if sets.is_empty() {
            return;
        }
        let mut first_at = HashMap::new();
        let mut rivals = HashMap::<&String, Vec<&String>>::new();
        for (address, service) in units.iter().flat_map(|(_, notes)| &notes.addresses) {
            let first = *first_at.entry(address).or_insert(service);
            if first != service {
                rivals.entry(first).or_default().push(service);
                rivals.entry(service).or_default().push(first);
            }
        }
        for set in sets {
            let mut unvisited: Vec<String> = set.iter().cloned().collect();
            while let Some(service) = unvisited.pop() {
                let found = rivals.get(&service).into_iter().flatten().copied();
                unvisited.extend(found.filter(|rival| set.insert((*rival).clone())).cloned());
            }
        }
    }

    /// The audiences that a proxy belongs to.
    pub(super) fn of(&self, world: &World, dataplane: &Resource) -> Vec<&Audience> {
        let Some(proxy) = Proxy::new(world, dataplane) else {
            return Vec::new();
        };
        BTreeSet::from(["", dataplane.namespace()])
            .into_iter()
            .filter_map(|scope| self.samples.get(scope))
            .flat_map(|index| index.candidates(&proxy))
            .filter(|sample| selects(world, sample, &proxy))
            .filter_map(|sample| self.by_id.get(self.id_of_sample.get(&sample.key)?))
            .collect()
    }

    /// The services that the node generates for a proxy. It is `None` if that is all of them.
    pub(super) fn reserved(&self, world: &World, dataplane: &Resource) -> Option<BTreeSet<String>> {
        let mut reserved = self.reserved.clone();
        let mut selectors = BTreeSet::new();
        for audience in self.of(world, dataplane) {
            reserved.extend(audience.reserved.iter().cloned());
            selectors.extend(audience.dataplane_selector());
        }
        (!is_ambiguous(&selectors) && !reserved.contains(EVERY_SERVICE)).then_some(reserved)
    }
}

/// What a change asks for, whichever services a proxy uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// The proxy needs the current pages.
    Pages,
    /// The proxy must be generated again.
    Generation,
}

/// How a catalogue differs from the one before.
#[derive(Default)]
pub struct Changes {
    /// The services whose rows have changed.
    pub services: BTreeSet<String>,
    /// Those of them that have not merely gained instances beside ready ones. Requests can fail
    /// until their clients know.
    pub pressing: BTreeSet<String>,
    /// Whether an address or a DNS name has changed.
    pub has_addresses: bool,
    /// Whether a row of a policy has changed.
    pub has_policies: bool,
    on_everybody: Option<Effect>,
    /// Each effect is on the proxies that its policy selects.
    on_audiences: Vec<(Arc<Resource>, Effect)>,
}

impl Changes {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && !self.has_effects()
    }

    /// Whether [`Changes::effect_on`] may return an effect for some proxy.
    pub fn has_effects(&self) -> bool {
        self.on_everybody.is_some() || !self.on_audiences.is_empty()
    }

    pub fn effect_on(&self, world: &World, dataplane: &Resource) -> Option<Effect> {
        let proxy = Proxy::new(world, dataplane)?;
        let all = self.on_audiences.iter();
        let own = all.filter(|(sample, _)| selects(world, sample, &proxy));
        own.map(|(_, effect)| *effect).max().max(self.on_everybody)
    }

    fn add(&mut self, audience: &Audience, effect: Effect) {
        // The route may select other proxies by now.
        let spec = audience.sample.view::<PolicySpec>();
        let is_on_route =
            spec.is_some_and(|spec| spec.target_ref.kind == TargetRefKind::MeshHTTPRoute);
        if is_on_route || self.on_audiences.len() >= MAX_CHANGED {
            self.on_everybody = self.on_everybody.max(Some(effect));
        } else {
            self.on_audiences.push((audience.sample.clone(), effect));
        }
    }

    /// Notes that a row for every service has changed in the table of an audience.
    pub(super) fn add_general_row(&mut self, id: u64, before: &Audiences, after: &Audiences) {
        if let Some(audience) = after.by_id.get(&id).or(before.by_id.get(&id)) {
            self.add(audience, Effect::Pages);
        }
    }

    /// Notes the proxies for which [`Audiences::reserved`] may differ.
    pub(super) fn add_reservations(&mut self, before: &Audiences, after: &Audiences) {
        if before.reserved != after.reserved {
            self.on_everybody = Some(Effect::Generation);
        }
        for (one, other) in [(before, after), (after, before)] {
            let selectors = one.by_id.values().filter_map(Audience::dataplane_selector);
            let may_be_ambiguous = is_ambiguous(&selectors.collect());
            for (id, audience) in &one.by_id {
                let differs = match other.by_id.get(id) {
                    Some(same) => same.reserved != audience.reserved,
                    None => {
                        !audience.reserved.is_empty()
                            || may_be_ambiguous && audience.dataplane_selector().is_some()
                    }
                };
                if differs {
                    self.add(audience, Effect::Generation);
                }
            }
        }
    }
}
