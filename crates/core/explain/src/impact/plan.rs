//! Decides which parts of which proxies are generated in one zone.
//!
//! A small answer lists each group of equal proxies with each service that may change. In a large
//! one, a proxy stands for its class of clients, and then a service for its class too. In the
//! largest, most clients get only a service for each [outcome](super::samples).

use super::{
    INBOUND_KINDS,
    groups::{self, ChangedPart, Group},
    is_converted, is_legacy, is_patch, is_policy,
    likeness::ProxyLikeness,
    samples::{OutcomeSamples, ServiceSamples},
    services::{ChangedServices, ClassChange, ServiceClasses, ServiceList},
    unreachable::{ReroutedServices, may_reroute},
};
use crate::zone::Zone;
use ikada_envoy::{
    catalogue::Edition,
    partial::{ClientClass, DnsTable, TUNING_KINDS, fingerprint},
};
use ikada_model::{Key, Kind, Resource};
use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet, HashMap},
    rc::Rc,
    slice,
    time::Instant,
};

/// A group of proxies costs about as much as this many of its services.
const PAIRS_PER_GROUP: usize = 10;
/// This many proxies may refer to each listed pair, on average.
const REFERENCES_PER_PAIR: usize = 100;
/// The same once a service stands for its class.
const REFERENCES_PER_SAMPLE: usize = 500;

/// These change other sidecars only through their outbounds, their DNS tables, and the service of
/// a global rate limit.
const SERVICE_KINDS: [Kind; 8] = [
    Kind::Dataplane,
    Kind::MeshGateway,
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
#[derive(Clone)]
pub(super) struct ClassComparison<'a> {
    /// The own resources of each group change alike.
    pub(super) members: Vec<Group<'a>>,
    /// What may change in their own resources, apart from the DNS table.
    pub(super) own: ChangedPart,
    changed: Rc<ChangedServices>,
    pub(super) rerouted: Rc<ReroutedServices>,
    /// One of each class of the changed services, if they are too many.
    pub(super) samples: Option<Rc<ServiceSamples>>,
    /// It is set if those are still too many. The first comparison that shares it fills it.
    pub(super) by_outcome: Option<Rc<OnceCell<OutcomeSamples>>>,
    /// The outbounds are generated alone. No name in a certificate changes.
    pub(super) has_only_outbounds: bool,
    pub(super) class: Rc<ClassChange>,
    pub(super) list: Rc<ServiceList>,
}

impl ClassComparison<'_> {
    fn changed_names(&self) -> &BTreeSet<String> {
        match &*self.changed {
            ChangedServices::All => &self.list.all,
            ChangedServices::Named(names) => names,
        }
    }

    fn service_count(&self) -> usize {
        let samples = self.samples.as_ref();
        samples.map_or(self.changed_names().len(), |samples| samples.0.len())
    }

    /// The services that are generated with these samples.
    pub(super) fn services(&self, samples: Option<&ServiceSamples>) -> BTreeSet<String> {
        match samples {
            Some(samples) => samples.0.keys().cloned().collect(),
            None => self.changed_names().clone(),
        }
    }

    /// Moves its first proxy to a comparison of its own, which may leave it without members.
    fn split_off_first(&mut self) -> Self {
        let first = self.members[0].remove(0);
        self.members.retain(|group| !group.is_empty());
        ClassComparison {
            members: vec![vec![first]],
            ..self.clone()
        }
    }

    pub(super) fn dns(&self) -> DnsTable {
        if self.list.changes_dns {
            DnsTable::Included
        } else {
            DnsTable::Omitted
        }
    }

    /// The services whose outbounds may lead to some of these clusters.
    pub(super) fn users<'c>(&self, clusters: impl Iterator<Item = &'c str>) -> BTreeSet<String> {
        let owners = clusters.flat_map(|cluster| self.list.owners(cluster));
        let mut users = BTreeSet::from_iter(owners.cloned());
        if users.is_empty() {
            return users;
        }

        let routed = self.class.routed_to(&users, |_| false);
        users.extend(routed.into_iter().flatten());
        users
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
    pub(super) kinds: BTreeSet<Kind>,
    /// The timeouts, retries and circuit breakers of outbounds do not matter to the answer. `kinds`
    /// does not count the resources that have nothing else.
    pub(super) ignores_tuning: bool,
    /// One of them is a MeshTrafficPermission that changes outbounds.
    pub(super) guards_external_service: bool,
    /// One of them is a MeshTrafficPermission for addresses, which changes the passthrough too.
    pub(super) guards_addresses: bool,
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
        if proxies.is_empty() || self.kinds.is_empty() {
            return ZonePlan {
                comparisons: Vec::new(),
                unaffected: proxies,
            };
        }
        if !self.changes_only(is_policy) {
            return ZonePlan {
                comparisons: self.comparisons(self.likeness.equal(proxies)),
                unaffected: Vec::new(),
            };
        }

        let [before, after] = self.zones;
        let changes = after.world.changes_since(&before.world).policy;
        let groups = self.likeness.for_planner(proxies, &changes);
        let parts =
            groups::changes_of_proxies(self.zones, &groups, &changes, &self.ignored_kinds());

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
        let has_only_permissions = self.changes_only(|kind| kind == Kind::MeshTrafficPermission);
        if shares_clients && has_only_permissions && !self.guards_addresses {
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

    /// Whether the rules of a kind for outbounds matter to the answer.
    fn reads_rules_of(&self, kind: Kind) -> bool {
        !self.ignores_tuning || !TUNING_KINDS.contains(&kind)
    }

    /// The kinds of which no change matters to the answer.
    fn ignored_kinds(&self) -> Vec<Kind> {
        let mut kinds = TUNING_KINDS.to_vec();
        kinds.retain(|kind| self.ignores_tuning && !self.kinds.contains(kind));
        kinds
    }

    /// Whether the own resources of proxies that are alike as clients change alike, apart from
    /// their names. Their permissions differ, but no log and no trace depends on those.
    fn changes_clients_alike(&self, own: ChangedPart) -> bool {
        let only_reports =
            self.changes_only(|kind| matches!(kind, Kind::MeshAccessLog | Kind::MeshTrace));
        own == ChangedPart::Nothing || (only_reports && !self.likeness.has_patches)
    }

    /// Equal for classes whose outbounds change alike.
    fn fingerprint_of_change(&self, class: &ClassChange) -> u64 {
        // A service can change its protocol, which shows all timeouts of its clients.
        if !self.changes_only(is_target_ref_policy) || self.likeness.has_patches {
            return fingerprint(class.fingerprint(|_| true));
        }

        let mut changed = Vec::from_iter(self.kinds.iter().copied());
        changed.retain(|kind| !INBOUND_KINDS.contains(kind));
        ClientClass::fingerprint_of_change([&class.before, &class.after], &changed)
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

        let parts = groups::changes_of_own_resources(self.zones, &groups, &self.ignored_kinds());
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
type ClassKey = (u64, ChangedPart, bool);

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

        let has_kind = |kind| inputs.reads_rules_of(kind);
        for group in inputs.likeness.clients(groups.concat(), has_kind) {
            self.add_clients(group, own);
        }
    }

    fn class_of(&mut self, proxy: &Resource) -> Option<(ClassChange, Rc<ServiceList>)> {
        if Instant::now() >= self.inputs.deadline {
            return None;
        }

        let mut class = ClassChange::of(self.inputs.zones.each_ref(), proxy)?;
        class.retain_kinds(|kind| self.inputs.reads_rules_of(kind));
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
        } else if self.inputs.changes_clients_alike(own) && !class.checks_all_services() {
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
        let has_inbounds_alone =
            has_sides && !inputs.likeness.has_patches && !inputs.guards_addresses;
        if own == ChangedPart::Permissions && !has_inbounds_alone {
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
                by_outcome: None,
                has_only_outbounds: has_sides && own != ChangedPart::Anything,
                class: Rc::new(class),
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
        if self.is_too_large(REFERENCES_PER_PAIR) {
            self.choose_samples();
        }
        // A conversion of legacy policies is judged by the values of each class of services.
        let may_convert = self.inputs.kinds.iter().any(|kind| is_converted(*kind));
        if !may_convert && self.is_too_large(REFERENCES_PER_SAMPLE) {
            self.share_outcomes();
        }

        // If the time runs out, a few proxies with all services must not have taken it.
        if self.shares_clients {
            self.plan
                .sort_by_key(|step| matches!(step, PlannedComparison::Whole(_)));
        }
        self.plan
    }

    fn is_too_large(&self, references_per_pair: usize) -> bool {
        let mut pairs = 0;
        let mut references = 0;
        for step in &self.plan {
            if let PlannedComparison::Class(class) = step {
                let proxies: usize = class.members.iter().map(Vec::len).sum();
                pairs += class.service_count();
                references += class.service_count() * proxies;
            }
        }
        pairs.max(references / references_per_pair) > self.inputs.max_listed_pairs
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

    /// Of the classes that differ only in the values of their overrides, one proxy gets all
    /// samples.
    fn share_outcomes(&mut self) {
        let mut known = HashMap::<u64, Rc<OnceCell<OutcomeSamples>>>::new();
        let mut plan = Vec::new();

        for mut step in self.plan.drain(..) {
            if let PlannedComparison::Class(class) = &mut step
                && class.samples.as_ref().is_some_and(|it| it.0.len() > 1)
            {
                let key = class.class.fingerprint_of_fields();
                let is_first = !known.contains_key(&key);
                class.by_outcome = Some(Rc::clone(known.entry(key).or_default()));
                if is_first {
                    plan.push(PlannedComparison::Class(Box::new(class.split_off_first())));
                }
            }

            if !step.groups().is_empty() {
                plan.push(step);
            }
        }
        self.plan = plan;
    }
}
