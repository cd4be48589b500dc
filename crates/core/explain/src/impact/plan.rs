//! Decides which parts of which proxies are generated in one zone.
//!
//! A small answer lists each group of equal proxies with each service that may change. In a large
//! one, a proxy stands for its class of clients, and then a service for its class too.

use super::{
    groups::{self, Group},
    is_legacy, is_patch, is_policy,
    services::{ChangedServices, ClassChange, ServiceClasses, ServiceList},
};
use crate::zone::Zone;
use ikada_envoy::{catalogue::Edition, partial::DnsTable};
use ikada_model::{Key, Kind, Resource};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    rc::Rc,
    time::Instant,
};

/// A group of proxies costs about as much as this many of its services.
const PAIRS_PER_GROUP: usize = 10;
/// This many proxies may refer to each listed pair, on average.
const REFERENCES_PER_PAIR: usize = 100;

/// No outbound of a proxy that has parts depends on these.
const INBOUND_KINDS: [Kind; 4] = [
    Kind::MeshTrafficPermission,
    Kind::MeshRateLimit,
    Kind::MeshOPA,
    Kind::MeshMetric,
];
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

/// Proxies whose outbounds change alike. Those of the first are generated.
pub(super) struct ClassComparison<'a> {
    pub(super) members: Vec<ClassMember<'a>>,
    pub(super) changed: Rc<ChangedServices>,
    /// If classes stand for the changed services: one of each, with the number of the others.
    samples: Option<BTreeMap<String, usize>>,
    /// No own resource changes, and no name in a certificate.
    pub(super) has_only_outbounds: bool,
    pub(super) class: ClassChange,
    list: Rc<ServiceList>,
}

pub(super) struct ClassMember<'a> {
    pub(super) group: Group<'a>,
    /// Whether its own resources may change, apart from the DNS table.
    pub(super) compares_own: bool,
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
            && kinds.any(|[rules, _]| rules.kind == Kind::MeshLoadBalancingStrategy)
    }
}

/// What a plan is made from.
pub(super) struct PlanInputs<'a> {
    pub(super) zones: &'a [Zone; 2],
    /// The resources that the change writes or deletes.
    pub(super) keys: &'a [&'a Key],
    /// One of them is a MeshTrafficPermission that changes outbounds.
    pub(super) guards_external_service: bool,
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
        zones: &[Zone; 2],
        class: &ClassChange,
        proxy: &Resource,
    ) -> Option<&ServiceClasses> {
        let list = self.list(zones, class, proxy)?;
        let entry = self.classes.entry(editions(class));
        entry
            .or_insert_with(|| ServiceClasses::of(zones, proxy, &list))
            .as_ref()
    }
}

impl<'a> PlanInputs<'a> {
    pub(super) fn plan(&self, groups: Vec<Group<'a>>) -> Vec<PlannedComparison<'a>> {
        // A patch can single out any resource by its name.
        if self.guards_external_service || self.keys.iter().any(|key| is_patch(key.kind)) {
            return groups.into_iter().map(PlannedComparison::Whole).collect();
        }

        let shares_clients = groups.len() > self.max_listed_pairs / PAIRS_PER_GROUP;
        if shares_clients && self.changes_only(|kind| kind == Kind::MeshTrafficPermission) {
            return groups
                .into_iter()
                .map(PlannedComparison::Inbounds)
                .collect();
        }
        if self.changes_only(|kind| INBOUND_KINDS.contains(&kind)) {
            return groups.into_iter().map(PlannedComparison::Own).collect();
        }

        let mut services = EditionServices::default();
        let mut plan = self.by_class(groups, shares_clients, &mut services);
        if self.is_too_large(&plan) {
            self.choose_samples(&mut plan, &mut services);
        }

        // If the time runs out, a few proxies with all services must not have taken it.
        if shares_clients {
            plan.sort_by_key(|step| matches!(step, PlannedComparison::Whole(_)));
        }
        plan
    }

    fn changes_only(&self, has_kind: fn(Kind) -> bool) -> bool {
        self.keys.iter().all(|key| has_kind(key.kind))
    }

    fn by_class(
        &self,
        groups: Vec<Group<'a>>,
        shares_clients: bool,
        services: &mut EditionServices,
    ) -> Vec<PlannedComparison<'a>> {
        let unchanged = if shares_clients {
            self.with_same_own_resources(&groups)
        } else {
            HashSet::new()
        };

        let mut plan = Vec::new();
        let mut has_tried_budget = false;
        let mut places = HashMap::<_, usize>::new();
        for group in groups {
            let proxy = group[0];
            let has_time = Instant::now() < self.deadline;
            let Some(class) = has_time
                .then(|| ClassChange::of(self.zones.each_ref(), proxy))
                .flatten()
            else {
                plan.push(PlannedComparison::Whole(group));
                continue;
            };

            // Such a proxy can exceed its budget, which only whole generation shows.
            if class.checks_all_services() && !std::mem::replace(&mut has_tried_budget, true) {
                plan.push(PlannedComparison::Whole(group));
                continue;
            }

            let member = ClassMember {
                compares_own: !unchanged.contains(&proxy.key),
                group,
            };
            let key = (
                class.fingerprint(|_| true),
                member.compares_own,
                (self.shows_content)(&proxy.key),
            );
            if shares_clients
                && let Some(PlannedComparison::Class(known)) =
                    places.get(&key).map(|at| &mut plan[*at])
            {
                known.members.push(member);
            } else {
                places.insert(key, plan.len());
                plan.push(self.new_class(class, member, services));
            }
        }
        plan
    }

    /// The first proxies of the groups whose own resources cannot change.
    fn with_same_own_resources(&self, groups: &[Group<'a>]) -> HashSet<Key> {
        let mut limits = self.zones[1].world.list(Kind::MeshGlobalRateLimit);
        if self.changes_only(is_policy)
            || (self.changes_only(is_policy_or_service) && limits.next().is_none())
        {
            groups::with_same_own_resources(self.zones, groups)
        } else {
            HashSet::new()
        }
    }

    fn new_class(
        &self,
        class: ClassChange,
        member: ClassMember<'a>,
        services: &mut EditionServices,
    ) -> PlannedComparison<'a> {
        let proxy = member.group[0];
        let Some(list) = services.list(self.zones, &class, proxy) else {
            return PlannedComparison::Whole(member.group);
        };

        let changed = if self.changes_only(|kind| is_policy(kind) && !is_legacy(kind)) {
            class.changed_services(&list, BTreeSet::new())
        } else if self.changes_only(is_policy_or_service)
            && let Some(classes) = services.classes(self.zones, &class, proxy)
        {
            class.changed_services(&list, classes.changed.clone())
        } else {
            ChangedServices::All
        };

        PlannedComparison::Class(Box::new(ClassComparison {
            has_only_outbounds: !member.compares_own
                && !list.changes_dns
                && self.changes_only(is_policy),
            members: vec![member],
            changed: Rc::new(changed),
            samples: None,
            class,
            list,
        }))
    }

    fn is_too_large(&self, plan: &[PlannedComparison<'a>]) -> bool {
        let mut pairs = 0;
        let mut references = 0;
        for step in plan {
            if let PlannedComparison::Class(class) = step {
                let proxies: usize = class.members.iter().map(|member| member.group.len()).sum();
                pairs += class.changed_names().len();
                references += class.changed_names().len() * proxies;
            }
        }
        pairs.max(references / REFERENCES_PER_PAIR) > self.max_listed_pairs
    }

    fn choose_samples(&self, plan: &mut [PlannedComparison<'a>], services: &mut EditionServices) {
        for step in plan
            .iter_mut()
            .take_while(|_| Instant::now() < self.deadline)
        {
            if let PlannedComparison::Class(step) = step
                && step.changed_names().len() > 1
                && !step.changes_affinity()
                && let Some(classes) =
                    services.classes(self.zones, &step.class, step.members[0].group[0])
            {
                step.samples = Some(step.class.samples(&step.changed, classes));
            }
        }
    }
}
