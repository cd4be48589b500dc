//! Generates the planned parts of proxies in both worlds, and collects what differs.

use super::{
    Detail, Scope,
    changes::{ChangeList, ResourcePair, differing, short_type},
    drains::{Drains, support_of},
    groups::{ChangedPart, Group},
    likeness::ProxyLikeness,
    permissions::Permissions,
    plan::{ClassComparison, PlannedComparison},
    samples::{OutcomeSamples, ResourceOutcome, ServiceOutcomes},
    unreachable::ChangedCallPaths,
};
use crate::zone::Zone;
use ikada_api_types::{batch::ResourceId, explain::AffectedProxy};
use ikada_envoy::{
    Generated,
    partial::{self, DnsTable, ProxySide},
    type_urls,
};
use ikada_model::Resource;
use std::{
    collections::{BTreeSet, HashSet},
    time::Instant,
};

/// The most references from proxies to changes in one answer.
const MAX_REFERENCES: usize = 4_000_000;

/// One zone of a comparison.
pub(super) struct ComparedZone<'a> {
    /// Its position among all zones.
    pub(super) at: usize,
    pub(super) sides: &'a [Zone; 2],
    pub(super) likeness: &'a ProxyLikeness<'a>,
    /// The zone in which only the patches have changed, if any has.
    pub(super) patched: Option<Zone>,
}

impl ComparedZone<'_> {
    /// Generates an unchanged Dataplane with some services, before and after the change.
    fn generate(
        &self,
        proxy: &Resource,
        services: &BTreeSet<String>,
        dns: DnsTable,
    ) -> Option<[Vec<Generated>; 2]> {
        let [before, after] = self.sides;
        let stored = before.world.get(&proxy.key)?;
        Some([
            before.generate_part(stored, services, dns)?,
            after.generate_part(proxy, services, dns)?,
        ])
    }

    /// The same for one side of it.
    fn generate_side(&self, proxy: &Resource, side: ProxySide<'_>) -> Option<[Vec<Generated>; 2]> {
        let [old, new] = self.sides.each_ref().map(|zone| {
            zone.in_parts(zone.world.get(&proxy.key)?, |context, memo| {
                partial::one_side(context, memo, side)
            })
        });
        Some([old?, new?])
    }

    /// A cluster comes or goes with a route only if no other outbound leads to it.
    fn drop_kept_clusters(
        &self,
        proxy: &Resource,
        class: &ClassComparison<'_>,
        generated: &BTreeSet<String>,
        changed: &mut Vec<ResourcePair<'_>>,
    ) -> Option<()> {
        let clusters = changed
            .iter()
            .filter(|pair| pair.type_url == type_urls::CLUSTER)
            .filter(|pair| pair.sides.iter().any(Option::is_none));
        let users = &class.users(clusters.map(|pair| pair.name)) - generated;
        if users.is_empty() {
            return Some(());
        }

        let of_users = self.generate_side(proxy, ProxySide::Outbounds(&users))?;
        let names = of_users
            .each_ref()
            .map(|all| HashSet::<_>::from_iter(all.iter().map(|it| (it.type_url, &*it.name))));
        changed.retain(|pair| {
            let mut sides = pair.sides.iter().zip(&names);
            ![type_urls::CLUSTER, type_urls::ENDPOINT].contains(&pair.type_url)
                || !sides.any(|(side, kept)| {
                    side.is_none() && kept.contains(&(pair.type_url, pair.name))
                })
        });
        Some(())
    }
}

/// The proxies that a comparison has been through.
#[derive(Default)]
pub(super) struct ComparedProxies {
    pub(super) affected: Vec<AffectedProxy>,
    pub(super) evaluated: usize,
    /// Those that were not compared in full.
    pub(super) skipped: usize,
    references: usize,
}

pub(super) struct ProxyComparison<'a> {
    pub(super) scope: &'a Scope<'a>,
    pub(super) detail: Detail,
    pub(super) deadline: Instant,
    pub(super) is_global: bool,
    pub(super) proxies: ComparedProxies,
    pub(super) changes: ChangeList,
    pub(super) permissions: Permissions<'a>,
    pub(super) drains: Drains,
    pub(super) paths: ChangedCallPaths,
}

/// The changes that all proxies of a class have, as they were generated for its first one.
struct SharedChanges<'a> {
    class: &'a ClassComparison<'a>,
    first: &'a Resource,
    configurations: [&'a [Generated]; 2],
    changed: Vec<ResourcePair<'a>>,
}

impl ProxyComparison<'_> {
    pub(super) fn run<'z>(&mut self, zone: &ComparedZone<'z>, planned: &PlannedComparison<'z>) {
        for group in planned.groups() {
            self.paths.add_clients(zone.at, group);
        }

        match planned {
            PlannedComparison::Whole(group) => self.compare_whole(zone, group),
            PlannedComparison::Own(group) => self.compare_part(zone, group, |proxy| {
                zone.generate(proxy, &BTreeSet::new(), DnsTable::Omitted)
            }),
            PlannedComparison::Inbounds(group) => self.compare_part(zone, group, |proxy| {
                zone.generate_side(proxy, ProxySide::Inbounds)
            }),
            PlannedComparison::Class(class) => {
                let few = class.by_outcome.as_ref().and_then(|it| it.get());
                let compared = few
                    .and_then(|few| self.compare_class(zone, class, Some(few)))
                    .or_else(|| self.compare_class(zone, class, None));
                if compared.is_none() {
                    for member in &class.members {
                        self.compare_each_whole(zone, member);
                    }
                }
            }
        }
    }

    fn compare_each_whole<'z>(&mut self, zone: &ComparedZone<'z>, member: &Group<'z>) {
        for group in zone.likeness.equal(member.clone()) {
            self.paths.add_clients(zone.at, &group);
            self.compare_whole(zone, &group);
        }
    }

    fn has_room(&self) -> bool {
        ikada_policy::deadline::check();
        self.changes.has_room()
            && self.proxies.references < MAX_REFERENCES
            && Instant::now() < self.deadline
    }

    fn compare_whole(&mut self, zone: &ComparedZone<'_>, group: &Group<'_>) {
        if !self.has_room() {
            self.proxies.skipped += group.len();
            return;
        }

        let [before, after] = zone.sides;
        let proxy = &**group[0];
        let stored = before.world.get(&proxy.key);
        let old = stored.map_or(Ok(Vec::new()), |stored| before.generate(stored));
        let new = after.generate(proxy);
        self.proxies.evaluated += 1;

        if let Some(error) = new.as_ref().err().or(old.as_ref().err()) {
            // The proxy runs a configuration that was generated from some earlier state.
            self.permissions.unknown.insert(format!(
                "The configuration of {} cannot be generated: {error}.",
                proxy.name()
            ));
        }

        match (&old, &new) {
            (_, Err(_)) if self.detail == Detail::Drains || old == new => {}
            (_, Err(error)) => {
                let failed = AffectedProxy {
                    error: Some(error.to_string()),
                    ..unchanged(after, proxy)
                };
                self.add_proxies(group, &failed);
            }
            (_, Ok(new)) => {
                let changed = differing(old.as_deref().unwrap_or_default(), new, self.is_global);
                if let Ok(old) = &old {
                    self.evaluate(zone, proxy, [old, new], &changed);
                }
                self.report(zone, group, proxy, &changed);
            }
        }
    }

    fn compare_part(
        &mut self,
        zone: &ComparedZone<'_>,
        group: &Group<'_>,
        generate: impl Fn(&Resource) -> Option<[Vec<Generated>; 2]>,
    ) {
        let proxy = &**group[0];
        if self.has_room()
            && let Some([old, new]) = generate(proxy)
        {
            let changed = differing(&old, &new, self.is_global);
            self.proxies.evaluated += 1;
            self.evaluate(zone, proxy, [&old, &new], &changed);
            self.report(zone, group, proxy, &changed);
        } else {
            self.compare_whole(zone, group);
        }
    }

    /// Generates the `few` services, or else those of the class. It is `None` if it has compared no
    /// proxy.
    fn compare_class<'z>(
        &mut self,
        zone: &ComparedZone<'z>,
        class: &ClassComparison<'z>,
        few: Option<&OutcomeSamples>,
    ) -> Option<()> {
        let (member, mut others) = class.members.split_first()?;
        if !self.has_room() {
            return None;
        }

        let first = &**member[0];
        let samples = few.map(|it| &it.samples).or(class.samples.as_deref());
        let services = class.services(samples);
        let [old, new] = if class.has_only_outbounds {
            zone.generate_side(first, ProxySide::Outbounds(&services))?
        } else {
            zone.generate(first, &services, class.dns())?
        };
        let mut changed = differing(&old, &new, self.is_global);
        zone.drop_kept_clusters(first, class, &services, &mut changed)?;
        if let Some(samples) = samples {
            for pair in &mut changed {
                pair.similar_services = samples.similar_services(class.list.owners(pair.name));
            }
        }

        if let Some((samples, by_outcome)) = samples.zip(class.by_outcome.as_ref()) {
            let outcomes = self.outcomes(zone, class, first, &changed);
            match few {
                Some(few) if !few.agree_with(&outcomes) => return None,
                Some(_) => {}
                None => _ = by_outcome.get_or_init(|| OutcomeSamples::new(samples, outcomes)),
            }
        }

        let mut shared = SharedChanges {
            class,
            first,
            configurations: [&old, &new],
            changed: changed.clone(),
        };
        if class.own == ChangedPart::Anything && !others.is_empty() {
            let own = zone.generate(first, &BTreeSet::new(), class.dns())?;
            shared
                .changed
                .retain(|pair| !own.iter().flatten().any(|resource| pair.is_of(resource)));
        }

        self.evaluate(zone, first, [&old, &new], &changed);
        if class.own == ChangedPart::Permissions {
            others = &class.members;
        } else {
            self.proxies.evaluated += 1;
            self.paths.set_class(zone.at, first, class);
            self.report(zone, member, first, &changed);
        }

        for member in others {
            if self.compare_member(zone, member, &shared).is_none() {
                self.compare_each_whole(zone, member);
            }
        }
        Some(())
    }

    fn outcomes(
        &mut self,
        zone: &ComparedZone<'_>,
        class: &ClassComparison<'_>,
        proxy: &Resource,
        changed: &[ResourcePair<'_>],
    ) -> ServiceOutcomes {
        let support = support_of(&zone.sides[0], proxy);
        let mut outcomes = ServiceOutcomes::new();
        for pair in changed {
            for service in class.list.owners(pair.name) {
                let outcome = ResourceOutcome {
                    type_url: pair.type_url.to_owned(),
                    exists: pair.sides.map(|side| side.is_some()),
                    drain: self.drains.reason(support.as_ref(), pair),
                };
                outcomes.entry(service.clone()).or_default().insert(outcome);
            }
        }
        outcomes
    }

    /// It is `None` if it has not compared the member.
    fn compare_member(
        &mut self,
        zone: &ComparedZone<'_>,
        member: &Group<'_>,
        shared: &SharedChanges<'_>,
    ) -> Option<()> {
        if !self.has_room() {
            return None;
        }

        let proxy = &**member[0];
        let own = shared.class.own;
        let [old, new] = match own {
            ChangedPart::Nothing => Default::default(),
            ChangedPart::Permissions => zone.generate_side(proxy, ProxySide::Inbounds)?,
            ChangedPart::Anything => zone.generate(proxy, &BTreeSet::new(), shared.class.dns())?,
        };
        let mut changed = differing(&old, &new, self.is_global);
        self.proxies.evaluated += usize::from(own != ChangedPart::Nothing);

        if self.detail == Detail::Everything {
            match own {
                ChangedPart::Nothing => {}
                // A permission leaves every call its path.
                ChangedPart::Permissions => {
                    self.permissions
                        .compare(zone.sides, [proxy, proxy], [&old, &new], &changed);
                }
                ChangedPart::Anything => self.evaluate(zone, proxy, [&old, &new], &changed),
            }

            self.permissions.compare_outside(
                zone.sides,
                proxy,
                shared.configurations,
                &shared.changed,
            );
            self.paths
                .add_changes(zone.at, zone.sides, [proxy, proxy], &shared.changed);
            self.paths.set_class(zone.at, proxy, shared.class);
        }

        let generated = if changed.is_empty() {
            shared.first
        } else {
            proxy
        };
        changed.extend(&shared.changed);
        changed.sort_by_key(|pair| (pair.type_url, pair.name));
        self.report(zone, member, generated, &changed);
        Some(())
    }

    /// Notes what the changes of a proxy mean for permissions, and for the paths of calls.
    fn evaluate(
        &mut self,
        zone: &ComparedZone<'_>,
        proxy: &Resource,
        configurations: [&[Generated]; 2],
        changed: &[ResourcePair<'_>],
    ) {
        let stored = zone.sides[0].world.get(&proxy.key);
        let (Some(stored), Detail::Everything) = (stored, self.detail) else {
            return;
        };

        self.permissions
            .compare(zone.sides, [stored, proxy], configurations, changed);
        self.paths
            .add_changes(zone.at, zone.sides, [stored, proxy], changed);

        if let Some(patched) = &zone.patched
            && !changed.is_empty()
        {
            self.evaluate_patches(patched, stored, configurations[0]);
        }
    }

    /// A patch can write any field, so the permissions are known only if it changes nothing but
    /// harmless ones.
    fn evaluate_patches(&mut self, patched: &Zone, proxy: &Resource, old: &[Generated]) {
        let new = patched.generate(proxy).unwrap_or_default();
        let changed = differing(old, &new, self.is_global);

        if let Some(pair) = changed.iter().find(|pair| !pair.is_harmless()) {
            self.permissions.unknown.insert(format!(
                "A patch changes {} {} of {}. Ikada cannot tell which calls that allows or denies.",
                short_type(pair.type_url),
                pair.name,
                proxy.name()
            ));
        }
    }

    /// Lists the proxies of a group with changes that were generated for one proxy.
    fn report(
        &mut self,
        zone: &ComparedZone<'_>,
        group: &Group<'_>,
        generated: &Resource,
        changed: &[ResourcePair<'_>],
    ) {
        if changed.is_empty() {
            return;
        }
        let [before, after] = zone.sides;
        let Some(drains) = self.drains.of(before, generated, changed, self.deadline) else {
            self.proxies.skipped += group.len();
            return;
        };

        let mut affected = AffectedProxy {
            drains,
            ..unchanged(after, generated)
        };
        if self.detail == Detail::Everything {
            let shows_content = (self.scope.shows_content)(&group[0].key);
            let indexes = changed
                .iter()
                .map(|pair| self.changes.add(pair, shows_content));
            affected.changes = indexes.collect();
        }

        if !affected.changes.is_empty() || !affected.drains.is_empty() {
            self.add_proxies(group, &affected);
        }
    }

    fn add_proxies(&mut self, group: &Group<'_>, generated: &AffectedProxy) {
        let name = &generated.id.name;
        self.proxies.references += generated.changes.len() * group.len();
        self.proxies
            .affected
            .extend(group.iter().map(|member| AffectedProxy {
                id: ResourceId::from(&member.key),
                same_as: (member.name() != name).then(|| name.clone()),
                ..generated.clone()
            }));
    }
}

fn unchanged(zone: &Zone, proxy: &Resource) -> AffectedProxy {
    AffectedProxy {
        id: ResourceId::from(&proxy.key),
        zone: zone.name().to_owned(),
        changes: Vec::new(),
        error: None,
        same_as: None,
        drains: Vec::new(),
    }
}
