//! Decides which parts of which proxies are generated in one zone.
//!
//! A small answer lists each group of equal proxies with each service that may change. In a large
//! one, a proxy stands for its class of clients, and then a service for its class too.

use super::{
    INBOUND_KINDS,
    groups::{self, ChangedPart, Group},
    is_legacy, is_patch, is_policy,
    likeness::ProxyLikeness,
    services::{ChangedServices, ClassChange, ServiceClasses, ServiceList},
    unreachable::{ReroutedServices, may_reroute},
};
use crate::zone::Zone;
use ikada_envoy::{catalogue::Edition, partial::DnsTable};
use ikada_model::{Key, Kind, Resource};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    rc::Rc,
    slice,
    time::Instant,
};

/// A group of proxies costs about as much as this many of its services.
const PAIRS_PER_GROUP: usize = 10;
/// This many proxies may refer to each listed pair, on average.
const REFERENCES_PER_PAIR: usize = 100;

/// These change other proxies only through their outbounds, their DNS tables, and the service of
/// a global rate limit.
const SERVICE_KINDS: [Kind; 7] = [
    Kind::Dataplane,
    Kind::MeshService,
    Kind::MeshExternalService,
    Kind::MeshMultiZoneService,
    Kind::ExternalService,
    Kind::HostnameGenerator,
    Kind::VirtualOutbound,
];

fn is_target_ref_policy(kind: Kind) -> bool {
    is_policy(kind) && !is_legacy(kind)
}

fn is_policy_or_service(kind: Kind) -> bool {
    is_policy(kind) || SERVICE_KINDS.contains(&kind)
}

/// Some proxies, and what is compared for them.
pub(super) enum PlannedComparison<'a> {
    Whole(Group<'a>),
    /// None of their outbounds changes.
    Own(Group<'a>),
    /// Only their inbounds change.
    Inbounds(Group<'a>),
    Class(Box<ClassComparison<'a>>),
}

impl<'a> PlannedComparison<'a> {
    pub(super) fn groups(&self) -> &[Group<'a>] {
        match self {
            Self::Whole(group) | Self::Own(group) | Self::Inbounds(group) => slice::from_ref(group),
            Self::Class(class) => &class.members,
        }
    }
}

/// What is compared in one zone.
pub(super) struct ZonePlan<'a> {
    pub(super) comparisons: Vec<PlannedComparison<'a>>,
    /// The change cannot alter their configurations.
    pub(super) unaffected: Group<'a>,
}

/// Proxies whose outbounds change alike. Those of the first are generated.
pub(super) struct ClassComparison<'a> {
    /// They are groups of equal proxies, unless their own resources stay as they are.
    pub(super) members: Vec<Group<'a>>,
    /// What may change in their own resources, apart from the DNS table.
    pub(super) own: ChangedPart,
    changed: Rc<ChangedServices>,
    pub(super) rerouted: Rc<ReroutedServices>,
    /// If classes stand for the changed services: one of each, with the number of the others.
    samples: Option<Rc<BTreeMap<String, usize>>>,
    /// The outbounds are generated alone. No name in a certificate changes.
    pub(super) has_only_outbounds: bool,
    pub(super) class: ClassChange,
    list: Rc<ServiceList>,
}

impl ClassComparison<'_> {
    fn changed_names(&self) -> &BTreeSet<String> {
        match &*self.changed {
            ChangedServices::All => &self.list.all,
            ChangedServices::Named(names) => names,
        }
    }

    /// The services that are generated.
    pub(super) fn services(&self) -> BTreeSet<String> {
        match &self.samples {
            Some(samples) => samples.keys().cloned().collect(),
            None => self.changed_names().clone(),
        }
    }

    pub(super) fn dns(&self) -> DnsTable {
        if self.list.changes_dns {
            DnsTable::Included
        } else {
            DnsTable::Omitted
        }
    }

    /// The services that are not generated, and whose outbounds may lead to some of these clusters.
    pub(super) fn other_users<'c>(
        &self,
        clusters: impl Iterator<Item = &'c str>,
    ) -> BTreeSet<String> {
        let owners = clusters.flat_map(|cluster| self.list.owners(cluster));
        let mut users = BTreeSet::from_iter(owners.cloned());
        if users.is_empty() {
            return users;
        }

        let routed = self.class.routed_to(&users, |_| false);
        users.extend(routed.into_iter().flatten());
        &users - &self.services()
    }

    /// The number of services that a listener or a cluster stands for, apart from its own.
    pub(super) fn similar_services(&self, resource: &str) -> usize {
        let Some(samples) = &self.samples else {
            return 0;
        };
        let counts = self
            .list
            .owners(resource)
            .filter_map(|service| samples.get(service));
        counts.copied().max().unwrap_or(0)
    }

    /// What an affinity does depends on the tags of each instance, which no class describes.
    fn changes_affinity(&self) -> bool {
        let mut kinds = self.class.changed_kinds();
        (self.class.before.has_affinity || self.class.after.has_affinity)
            && kinds.any(|[rules, _]| rules.summary.kind == Kind::MeshLoadBalancingStrategy)
    }
}

/// What a plan is made from.
pub(super) struct PlanInputs<'a> {
    pub(super) zones: &'a [Zone; 2],
    /// The kinds of the resources that the change writes or deletes.
    pub(super) kinds: &'a BTreeSet<Kind>,
    /// One of them is a MeshTrafficPermission that changes outbounds.
    pub(super) guards_external_service: bool,
    pub(super) likeness: &'a ProxyLikeness<'a>,
    pub(super) shows_content: &'a dyn Fn(&Key) -> bool,
    pub(super) max_listed_pairs: usize,
    pub(super) deadline: Instant,
}

/// The services of each edition, before and after the change.
#[derive(Default)]
struct EditionServices {
    lists: HashMap<[Edition; 2], Option<Rc<ServiceList>>>,
    classes: HashMap<[Edition; 2], Option<ServiceClasses>>,
}

fn editions(class: &ClassChange) -> [Edition; 2] {
    [class.before.edition.clone(), class.after.edition.clone()]
}

impl EditionServices {
    fn list(
        &mut self,
        zones: &[Zone; 2],
        class: &ClassChange,
        proxy: &Resource,
    ) -> Option<Rc<ServiceList>> {
        let entry = self.lists.entry(editions(class));
        entry
            .or_insert_with(|| ServiceList::of(zones, proxy).map(Rc::new))
            .clone()
    }

    fn classes(
        &mut self,
        inputs: &PlanInputs<'_>,
        class: &ClassChange,
        proxy: &Resource,
    ) -> Option<&ServiceClasses> {
        let list = self.list(inputs.zones, class, proxy)?;
        let keeps_traits = inputs.changes_only(is_target_ref_policy)
            && class.before.edition == class.after.edition;

        let entry = self.classes.entry(editions(class));
        entry
            .or_insert_with(|| ServiceClasses::of(inputs.zones, proxy, &list, keeps_traits))
            .as_ref()
    }
}

impl<'a> PlanInputs<'a> {
    pub(super) fn plan(&self, proxies: Group<'a>) -> ZonePlan<'a> {
        if !self.changes_only(is_policy) {
            return ZonePlan {
                comparisons: self.comparisons(self.likeness.equal(proxies)),
                unaffected: Vec::new(),
            };
        }

        let [before, after] = self.zones;
        let changes = after.world.changes_since(&before.world).policy;
        let groups = self.likeness.for_planner(proxies, &changes);
        let parts = groups::changes_of_proxies(self.zones, &groups, &changes);

        let mut affected = Vec::new();
        let mut unaffected = Vec::new();
        for (group, part) in groups.into_iter().zip(parts) {
            match part {
                ChangedPart::Nothing => unaffected.extend(group),
                _ => affected.push(group),
            }
        }
        ZonePlan {
            comparisons: self.comparisons(affected),
            unaffected,
        }
    }

    /// The planner treats the proxies of each group alike.
    fn comparisons(&self, groups: Vec<Group<'a>>) -> Vec<PlannedComparison<'a>> {
        // A patch can single out any resource by its name.
        if self.guards_external_service || self.kinds.iter().any(|kind| is_patch(*kind)) {
            return self.equal(groups).map(PlannedComparison::Whole).collect();
        }

        let most_listed = self.max_listed_pairs / PAIRS_PER_GROUP;
        let shares_clients = self.likeness.has_more_groups(&groups, most_listed);
        if shares_clients && self.changes_only(|kind| kind == Kind::MeshTrafficPermission) {
            return self
                .equal(groups)
                .map(PlannedComparison::Inbounds)
                .collect();
        }
        if self.changes_only(|kind| INBOUND_KINDS.contains(&kind)) {
            return self.equal(groups).map(PlannedComparison::Own).collect();
        }

        let mut planner = ClassPlanner {
            inputs: self,
            shares_clients,
            services: EditionServices::default(),
            outbounds: HashMap::new(),
            plan: Vec::new(),
            places: HashMap::new(),
            has_tried_budget: false,
        };
        for (own, groups) in self.by_own_change(groups, shares_clients) {
            planner.add_all(groups, own);
        }
        planner.finish()
    }

    fn equal(&self, groups: Vec<Group<'a>>) -> impl Iterator<Item = Group<'a>> + use<'a> {
        let likeness = self.likeness;
        groups
            .into_iter()
            .flat_map(move |group| likeness.equal(group))
    }

    fn changes_only(&self, has_kind: fn(Kind) -> bool) -> bool {
        self.kinds.iter().all(|kind| has_kind(*kind))
    }

    fn has_any(&self, kind: Kind) -> bool {
        self.zones.iter().any(|zone| zone.world.has_any(kind, ""))
    }

    /// Equal for classes whose outbounds change alike.
    fn fingerprint_of_change(&self, class: &ClassChange) -> [u64; 2] {
        // Another kind can add a route or a cluster, which then shows all timeouts of its client.
        // A patch can copy any of them.
        if self.changes_only(|kind| kind == Kind::MeshTimeout) && !self.likeness.has_patches {
            class.fingerprint_of_timeout_change()
        } else {
            class.fingerprint(|_| true)
        }
    }

    /// Divides the groups by what may change in their own resources.
    fn by_own_change(
        &self,
        groups: Vec<Group<'a>>,
        shares_clients: bool,
    ) -> BTreeMap<ChangedPart, Vec<Group<'a>>> {
        let planner_knows = self.changes_only(is_policy)
            || (self.changes_only(is_policy_or_service)
                && !self.has_any(Kind::MeshGlobalRateLimit));
        if !shares_clients || !planner_knows {
            return [(ChangedPart::Anything, groups)].into();
        }

        let parts = groups::changes_of_own_resources(self.zones, &groups);
        let mut divided = BTreeMap::<_, Vec<_>>::new();
        for (group, part) in groups.into_iter().zip(parts) {
            divided.entry(part).or_default().push(group);
        }
        divided
    }
}

/// The services whose outbounds may change for the clients of some classes.
#[derive(Clone)]
struct ChangedOutbounds {
    all: Rc<ChangedServices>,
    rerouted: Rc<ReroutedServices>,
}

/// A class of clients, what may change in their own resources, and whether that is shown.
type ClassKey = ([u64; 2], ChangedPart, bool);

/// Puts proxies into classes of clients.
struct ClassPlanner<'i, 'a> {
    inputs: &'i PlanInputs<'a>,
    shares_clients: bool,
    services: EditionServices,
    /// These are keyed by [`ClassChange::fingerprint_of_services`].
    outbounds: HashMap<u64, ChangedOutbounds>,
    plan: Vec<PlannedComparison<'a>>,
    places: HashMap<ClassKey, usize>,
    has_tried_budget: bool,
}

impl<'a> ClassPlanner<'_, 'a> {
    fn add_all(&mut self, groups: Vec<Group<'a>>, own: ChangedPart) {
        let inputs = self.inputs;
        // Faults and the permissions of ExternalServices tell clients apart by any tag.
        let shares_likeness = self.shares_clients
            && inputs.changes_only(|kind| {
                is_target_ref_policy(kind) && kind != Kind::MeshFaultInjection
            })
            && !inputs.has_any(Kind::ExternalService);
        if !shares_likeness {
            return inputs
                .equal(groups)
                .for_each(|group| self.add_equal(group, own));
        }

        for group in inputs.likeness.clients(groups.concat()) {
            self.add_clients(group, own);
        }
    }

    fn class_of(&mut self, proxy: &Resource) -> Option<(ClassChange, Rc<ServiceList>)> {
        if Instant::now() >= self.inputs.deadline {
            return None;
        }

        let class = ClassChange::of(self.inputs.zones.each_ref(), proxy)?;
        let list = self.services.list(self.inputs.zones, &class, proxy)?;
        Some((class, list))
    }

    /// Adds proxies that are alike as clients.
    fn add_clients(&mut self, clients: Group<'a>, own: ChangedPart) {
        let likeness = self.inputs.likeness;
        let Some((class, list)) = self.class_of(clients[0]) else {
            for group in likeness.equal(clients) {
                self.add_equal(group, own);
            }
            return;
        };

        if clients.iter().any(|proxy| list.has_outbound_at(proxy)) {
            let (at_outbounds, others): (Group<'a>, Group<'a>) = clients
                .into_iter()
                .partition(|proxy| list.has_outbound_at(proxy));
            if !others.is_empty() {
                self.add_clients(others, own);
            }
            for group in likeness.equal(at_outbounds) {
                self.add_equal(group, own);
            }
        } else if own == ChangedPart::Nothing && !class.checks_all_services() {
            self.add_members(vec![clients], own, class, list);
        } else {
            self.add_members(likeness.equal(clients), own, class, list);
        }
    }

    fn add_equal(&mut self, group: Group<'a>, own: ChangedPart) {
        match self.class_of(group[0]) {
            Some((class, list)) => self.add_members(vec![group], own, class, list),
            None => self.plan.push(PlannedComparison::Whole(group)),
        }
    }

    fn add_members(
        &mut self,
        mut members: Vec<Group<'a>>,
        mut own: ChangedPart,
        class: ClassChange,
        list: Rc<ServiceList>,
    ) {
        let inputs = self.inputs;

        // Such a proxy can exceed its budget, which only whole generation shows.
        if class.checks_all_services() && !std::mem::replace(&mut self.has_tried_budget, true) {
            self.plan.push(PlannedComparison::Whole(members.remove(0)));
        }
        let Some(first) = members.first().map(|group| group[0]) else {
            return;
        };

        let has_sides = !list.changes_dns && inputs.changes_only(is_policy);
        // A patch is applied to both sides together.
        if own == ChangedPart::Permissions && (!has_sides || inputs.likeness.has_patches) {
            own = ChangedPart::Anything;
        }

        let key = (
            inputs.fingerprint_of_change(&class),
            own,
            (inputs.shows_content)(&first.key),
        );
        if self.shares_clients
            && let Some(PlannedComparison::Class(known)) =
                self.places.get(&key).map(|at| &mut self.plan[*at])
        {
            return known.members.append(&mut members);
        }

        let ChangedOutbounds { all, rerouted } = self.changed_outbounds(&class, &list, first);
        self.places.insert(key, self.plan.len());
        self.plan
            .push(PlannedComparison::Class(Box::new(ClassComparison {
                members,
                own,
                changed: all,
                rerouted,
                samples: None,
                has_only_outbounds: has_sides && own != ChangedPart::Anything,
                class,
                list,
            })));
    }

    fn changed_outbounds(
        &mut self,
        class: &ClassChange,
        list: &ServiceList,
        proxy: &Resource,
    ) -> ChangedOutbounds {
        let inputs = self.inputs;
        let entry = self.outbounds.entry(class.fingerprint_of_services());
        let outbounds = entry.or_insert_with(|| {
            let for_everyone = if inputs.changes_only(is_target_ref_policy) {
                Some(BTreeSet::new())
            } else if inputs.changes_only(is_policy_or_service) {
                let classes = self.services.classes(inputs, class, proxy);
                classes.map(|it| it.changed.clone())
            } else {
                None
            };

            let by_kinds = |has_kind: fn(Kind) -> bool| match &for_everyone {
                Some(changed) => class.changed_services(list, changed.clone(), has_kind),
                None => ChangedServices::All,
            };
            ChangedOutbounds {
                all: Rc::new(by_kinds(|_| true)),
                rerouted: Rc::new(ReroutedServices::new(by_kinds(may_reroute))),
            }
        });
        outbounds.clone()
    }

    fn finish(mut self) -> Vec<PlannedComparison<'a>> {
        if self.is_too_large() {
            self.choose_samples();
        }

        // If the time runs out, a few proxies with all services must not have taken it.
        if self.shares_clients {
            self.plan
                .sort_by_key(|step| matches!(step, PlannedComparison::Whole(_)));
        }
        self.plan
    }

    fn is_too_large(&self) -> bool {
        let mut pairs = 0;
        let mut references = 0;
        for step in &self.plan {
            if let PlannedComparison::Class(class) = step {
                let proxies: usize = class.members.iter().map(Vec::len).sum();
                pairs += class.changed_names().len();
                references += class.changed_names().len() * proxies;
            }
        }
        pairs.max(references / REFERENCES_PER_PAIR) > self.inputs.max_listed_pairs
    }

    fn choose_samples(&mut self) {
        let inputs = self.inputs;
        let mut known = HashMap::new();

        for step in self
            .plan
            .iter_mut()
            .take_while(|_| Instant::now() < inputs.deadline)
        {
            if let PlannedComparison::Class(step) = step
                && step.changed_names().len() > 1
                && !step.changes_affinity()
                && let Some(classes) =
                    self.services
                        .classes(inputs, &step.class, step.members[0][0])
            {
                let samples = known
                    .entry(step.class.fingerprint_of_services())
                    .or_insert_with(|| Rc::new(step.class.samples(&step.changed, classes)));
                step.samples = Some(Rc::clone(samples));
            }
        }
    }
}
