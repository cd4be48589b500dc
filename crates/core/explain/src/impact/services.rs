//! Finds the services whose outbounds may change for a class of clients, and divides them into
//! classes of their own.

use super::samples::{Sample, ServiceSamples};
use crate::zone::Zone;
use ikada_envoy::partial::{
    ClientClass, KindRules, ServiceNames, ServiceRules, fingerprint, service_names, service_traits,
};
use ikada_model::{Dataplane, Kind, Resource, dataplane::addresses::AddressRecord};
use ikada_policy::deadline;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

/// The services whose outbounds may differ between two worlds.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum ChangedServices {
    All,
    Named(BTreeSet<String>),
}

/// The services that the sidecars of one edition can call, before or after a change.
pub(super) struct ServiceList {
    pub(super) all: BTreeSet<String>,
    pub(super) changes_dns: bool,
    display_names: HashSet<String>,
    names: [Arc<ServiceNames>; 2],
}

impl ServiceList {
    pub(super) fn of(zones: &[Zone; 2], proxy: &Resource) -> Option<ServiceList> {
        let old = zones[0].in_parts(proxy, service_names)?;
        let new = zones[1].in_parts(proxy, service_names)?;

        let all = &old.all | &new.all;
        Some(ServiceList {
            display_names: all
                .iter()
                .map(|name| display_name(name).to_owned())
                .collect(),
            all,
            changes_dns: old.dns != new.dns,
            names: [old, new],
        })
    }

    /// Whether a proxy may have an inbound in place of an outbound, as the instances of a headless
    /// service do.
    pub(super) fn has_outbound_at(&self, proxy: &Resource) -> bool {
        let dataplane = proxy.view::<Dataplane>();
        let own = dataplane.and_then(|it| it.networking.address.parse().ok());
        let record = AddressRecord::read(&proxy.labels);

        let mut addresses = record.entries().map(|(ip, _)| ip).chain(own);
        addresses.any(|ip| self.names.iter().any(|names| names.addresses.contains(&ip)))
    }

    /// The services that a MeshProxyPatch may single out, by their name or that of a resource.
    fn named_by_patches(&self, zone: &Zone, mesh: &str) -> HashSet<&String> {
        let patches = zone.world.list_in(Kind::MeshProxyPatch, mesh);
        let texts: HashSet<&str> = patches
            .flat_map(|patch| patch.spec.text().split('"'))
            .collect();
        let words: HashSet<&str> = texts.iter().flat_map(|text| text.split('_')).collect();

        let resources = self.names.iter().flat_map(|names| &names.by_resource);
        resources
            .filter(|(resource, service)| {
                texts.contains(resource.as_str())
                    || texts.contains(service.as_str())
                    || words.contains(display_name(service))
            })
            .map(|(_, service)| service)
            .collect()
    }

    /// The services of a listener or a cluster. An address can pass from one to another.
    pub(super) fn owners(&self, resource: &str) -> impl Iterator<Item = &String> {
        self.names
            .iter()
            .filter_map(move |names| names.by_resource.get(resource))
    }
}

/// The same services by what the mesh makes of them, apart from any policy.
#[derive(Default)]
pub(super) struct ServiceClasses {
    class_of: HashMap<String, u64>,
    members: HashMap<u64, Vec<String>>,
    /// Those whose addresses, clusters or endpoints may change.
    pub(super) changed: BTreeSet<String>,
}

impl ServiceClasses {
    /// With `keeps_traits`, the services of the second world are known to be those of the first.
    pub(super) fn of(
        zones: &[Zone; 2],
        proxy: &Resource,
        list: &ServiceList,
        keeps_traits: bool,
    ) -> Option<Self> {
        let before = zones[0].in_parts(proxy, service_traits)?;
        let after = if keeps_traits {
            &before
        } else {
            &zones[1].in_parts(proxy, service_traits)?
        };

        let patched = list.named_by_patches(&zones[1], proxy.mesh());

        let mut classes = ServiceClasses::default();
        for name in &list.all {
            deadline::check();
            let old = before.get(name);
            let new = after.get(name);
            let is_external = old.into_iter().chain(new).any(|it| it.is_external);
            let has_other_content = old.map(|it| it.content) != new.map(|it| it.content);
            let has_other_endpoints = old.map(|it| it.endpoints) != new.map(|it| it.endpoints);
            if is_external || has_other_content || has_other_endpoints {
                classes.changed.insert(name.clone());
            }

            let class = fingerprint((
                old.map(|it| it.class),
                new.map(|it| it.class),
                has_other_content,
                has_other_endpoints,
                (is_external || patched.contains(name)).then_some(name),
            ));
            classes.class_of.insert(name.clone(), class);
            classes.members.entry(class).or_default().push(name.clone());
        }
        Some(classes)
    }
}

/// The class of some clients before and after a change.
pub(super) struct ClassChange {
    pub(super) before: ClientClass,
    pub(super) after: ClientClass,
}

/// The keys whose rules differ.
fn differing<'r, K: Ord>(
    old: &'r BTreeMap<K, ServiceRules>,
    new: &'r BTreeMap<K, ServiceRules>,
) -> impl Iterator<Item = &'r K> {
    let keys = old.keys().chain(new.keys());
    keys.filter(|key| old.get(key).map(|it| it.content) != new.get(key).map(|it| it.content))
}

fn display_name(service: &str) -> &str {
    service.rsplit_once('/').map_or(service, |(name, _)| name)
}

impl ClassChange {
    pub(super) fn of([before, after]: [&Zone; 2], proxy: &Resource) -> Option<ClassChange> {
        let stored = before.world.get(&proxy.key)?;
        let written = after.world.get(&proxy.key)?;
        // A class does not contain the names and the address of a proxy.
        if stored.spec != written.spec || stored.labels != written.labels {
            return None;
        }

        Some(ClassChange {
            before: before.client_class(stored)?,
            after: after.client_class(written)?,
        })
    }

    /// See [`ClientClass::fingerprint`].
    pub(super) fn fingerprint(&self, has_kind: fn(Kind) -> bool) -> [u64; 2] {
        [&self.before, &self.after].map(|class| class.fingerprint(has_kind))
    }

    /// Forgets the rules of the other kinds, as if no client had any.
    pub(super) fn retain_kinds(&mut self, has_kind: impl Fn(Kind) -> bool) {
        for class in [&mut self.before, &mut self.after] {
            class.rules.retain(|rules| has_kind(rules.summary.kind));
        }
    }

    /// Equal for classes that differ only in the values of their overrides.
    pub(super) fn fingerprint_of_fields(&self) -> u64 {
        let kinds = self.kinds().flatten();
        let fields = kinds.map(|rules| rules.overrides.fingerprint_of_fields());
        fingerprint((
            self.fingerprint_of_services(),
            [self.before.settings, self.after.settings],
            Vec::from_iter(fields),
        ))
    }

    /// Equal for classes that have the same [changed services](Self::changed_services) and the same
    /// [samples](Self::samples). These do not depend on what the overrides say.
    pub(super) fn fingerprint_of_services(&self) -> u64 {
        let kinds = self.kinds().map(|[old, new]| {
            let contents = [old, new].map(|rules| rules.summary.content);
            (contents, old.overrides.content == new.overrides.content)
        });
        fingerprint((
            [&self.before.edition, &self.after.edition],
            self.before.settings == self.after.settings,
            Vec::from_iter(kinds),
        ))
    }

    fn kinds(&self) -> impl Iterator<Item = [&KindRules; 2]> {
        let pairs = self.before.rules.iter().zip(&self.after.rules);
        pairs.map(|(old, new)| [old, new])
    }

    pub(super) fn changed_kinds(&self) -> impl Iterator<Item = [&KindRules; 2]> {
        self.kinds()
            .filter(|[old, new]| old.content() != new.content())
    }

    /// `changed` has the services that change whichever policies a client has. Of the policies,
    /// only some kinds count.
    pub(super) fn changed_services(
        &self,
        list: &ServiceList,
        mut changed: BTreeSet<String>,
        has_kind: fn(Kind) -> bool,
    ) -> ChangedServices {
        if self.before.settings != self.after.settings {
            return ChangedServices::All;
        }

        let mut changes_backends = !changed.is_empty();
        let mut routes = BTreeSet::new();
        for [old, new] in self
            .changed_kinds()
            .filter(|[it, _]| has_kind(it.summary.kind))
        {
            let has_same_overrides = old.overrides.content == new.overrides.content;
            let [old, new] = [&old.summary, &new.summary];
            if !has_same_overrides || old.for_mesh.content != new.for_mesh.content {
                return ChangedServices::All;
            }

            // A route changes only the listener of its service, which no other route leads to.
            changes_backends |= !matches!(old.kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute);
            changed.extend(differing(&old.by_service, &new.by_service).cloned());
            routes.extend(differing(&old.by_route, &new.by_route).cloned());
        }

        if changes_backends {
            // A backend that has no outbound of its own is compared only through its routes.
            let is_changed = |rules: &ServiceRules| {
                !rules.routes.is_disjoint(&routes)
                    || rules
                        .backends
                        .iter()
                        .any(|name| !list.display_names.contains(name))
            };
            let Some(routed) = self.routed_to(&changed, is_changed) else {
                return ChangedServices::All;
            };
            changed.extend(routed);
        }

        changed.retain(|name| list.all.contains(name));
        ChangedServices::Named(changed)
    }

    /// The services whose routes may lead to one of `backends`, or that `also` accepts. It is
    /// `None` if a route applies to all services.
    pub(super) fn routed_to(
        &self,
        backends: &BTreeSet<String>,
        also: impl Fn(&ServiceRules) -> bool,
    ) -> Option<Vec<String>> {
        let backends: HashSet<&str> = backends.iter().map(|name| display_name(name)).collect();

        let mut routed = Vec::new();
        let before = self.kinds().map(|[old, _]| old);
        let after = self.changed_kinds().map(|[_, new]| new);
        for summary in before.chain(after).map(|rules| &rules.summary) {
            if !summary.for_mesh.routes.is_empty() {
                return None;
            }
            for (service, rules) in &summary.by_service {
                if rules.has_unnamed_backend
                    || rules
                        .backends
                        .iter()
                        .any(|name| backends.contains(name.as_str()))
                    || also(rules)
                {
                    routed.push(service.clone());
                }
            }
        }
        Some(routed)
    }

    /// Whether a health check makes the node generate every service for these clients.
    pub(super) fn checks_all_services(&self) -> bool {
        let mut summaries = self.kinds().flatten().map(|rules| &rules.summary);
        summaries.any(|rules| rules.kind == Kind::MeshHealthCheck && rules.for_mesh.content != 0)
    }

    /// One of the `changed` services for each class.
    ///
    /// The services of a class have the same confs of the changed kinds. Of the other kinds, they
    /// have the same fields.
    pub(super) fn samples(
        &self,
        changed: &ChangedServices,
        classes: &ServiceClasses,
    ) -> ServiceSamples {
        let mut policies = self.policies_by_service();
        let mut samples = BTreeMap::new();

        match changed {
            ChangedServices::Named(names) => {
                policies = names
                    .iter()
                    .map(|name| {
                        (
                            name.as_str(),
                            policies.get(name.as_str()).copied().unwrap_or(0),
                        )
                    })
                    .collect();
            }
            // Most services have no policy of their own, and are not visited.
            ChangedServices::All => {
                let mut with_policies = HashMap::<u64, usize>::new();
                for class in policies
                    .keys()
                    .filter_map(|name| classes.class_of.get(*name))
                {
                    *with_policies.entry(*class).or_default() += 1;
                }
                for (class, members) in &classes.members {
                    let count = members.len() - with_policies.get(class).unwrap_or(&0);
                    if let Some(first) = members
                        .iter()
                        .find(|it| !policies.contains_key(it.as_str()))
                    {
                        samples.insert(
                            first.clone(),
                            Sample {
                                class: *class,
                                count,
                            },
                        );
                    }
                }
            }
        }

        let mut groups = HashMap::<_, (&str, usize)>::new();
        for (name, policies) in policies {
            if let Some(class) = classes.class_of.get(name) {
                let (first, count) = groups.entry((class, policies)).or_insert((name, 0));
                *first = name.min(*first);
                *count += 1;
            }
        }
        for ((&class, _), (first, count)) in groups {
            samples.insert(first.to_owned(), Sample { class, count });
        }
        ServiceSamples(samples)
    }

    /// The fingerprint of the policies that single out each service.
    fn policies_by_service(&self) -> HashMap<&str, u64> {
        let mut on_routes = HashMap::new();
        for (side, kind) in self.changed_kinds().flatten().enumerate() {
            for (route, rules) in &kind.summary.by_route {
                let known = on_routes.entry(route).or_insert(0);
                *known = fingerprint((*known, side, rules.confs));
            }
        }

        let mut all = HashMap::new();
        for [old, new] in self.kinds() {
            let is_changed = old.content() != new.content();
            let [old, new] = [&old.summary, &new.summary];
            let sides = if is_changed {
                &[old, new][..]
            } else {
                &[old][..]
            };
            for (side, summary) in sides.iter().enumerate() {
                for (service, rules) in &summary.by_service {
                    let own = if is_changed {
                        rules.confs
                    } else {
                        rules.fields
                    };
                    let attached: Vec<_> = rules
                        .routes
                        .iter()
                        .filter_map(|it| on_routes.get(it))
                        .collect();

                    let known = all.entry(service.as_str()).or_insert(0);
                    *known = fingerprint((*known, summary.kind, side, own, attached));
                }
            }
        }
        all
    }
}
