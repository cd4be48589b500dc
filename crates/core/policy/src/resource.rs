//! Rules by real resource, from `to` lists.

use crate::{
    budget,
    http_route::conf_list,
    http_route::{hashes, item_conf},
    inheritance::{self, MemberItem},
    order::{self, PolicyRank},
    rules::{ResourceRule, RuleOrigin},
    select::{kri_of_ref, labels_match},
    spec::{PolicySpec, producer_zone},
};
use ikada_model::{
    Kind, Kri, MeshService, Resource, Tags, TargetRef, TargetRefKind,
    kinds::{
        mesh_external_service::MeshExternalService, mesh_multi_zone_service::MeshMultiZoneService,
    },
    kri::synced_name,
    labels,
};
use ikada_world::World;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

/// The resource with this identifier; the section is not looked at.
pub fn find_by_kri<'a>(world: &'a World, kri: &Kri) -> Option<&'a Arc<Resource>> {
    if kri.kind == Kind::Mesh {
        return world.mesh(&kri.name);
    }
    let is_it = |r: &&Arc<Resource>| {
        r.display_name() == kri.name
            && r.zone() == kri.zone
            && r.namespace() == kri.namespace
            && r.mesh() == kri.mesh
    };
    let direct = world.find(kri.kind, &kri.mesh, &kri.name).filter(is_it);
    let part = |s: &str| Some(s.to_owned()).filter(|s| !s.is_empty());
    let synced = || {
        let name = synced_name(
            &kri.mesh,
            &kri.name,
            part(&kri.zone).as_deref(),
            part(&kri.namespace).as_deref(),
        );
        world.find(kri.kind, &kri.mesh, &name).filter(is_it)
    };
    direct
        .or_else(synced)
        .or_else(|| charged(world.with_display_name(kri.kind, &kri.mesh, &kri.name)).find(is_it))
}

/// Charges the budget for the resources that a search reads.
pub(crate) fn charged<I: Iterator>(resources: I) -> impl Iterator<Item = I::Item> {
    resources.enumerate().map(|(i, resource)| {
        if i % 64 == 63 {
            budget::steps(16);
        }
        resource
    })
}

/// Ports of a destination as (number, section name); empty for kinds without ports.
pub fn ports(r: &Resource) -> Vec<(u32, String)> {
    budget::steps(r.spec.text().len() / 32);
    match r.kind() {
        Kind::MeshService => r
            .view::<MeshService>()
            .map(|ms| ms.ports.iter().map(|p| (p.port, p.section())).collect())
            .unwrap_or_default(),
        Kind::MeshExternalService => r
            .view::<MeshExternalService>()
            .map(|s| s.traffic.port)
            .filter(|p| *p > 0)
            .map(|p| (p, p.to_string()))
            .into_iter()
            .collect(),
        Kind::MeshMultiZoneService => r
            .view::<MeshMultiZoneService>()
            .map(|s| s.ports().iter().map(|p| (p.port, p.section())).collect())
            .unwrap_or_default(),
        _ => Vec::new(),
    }
}

/// A resource or one port of it.
#[derive(Clone, Debug)]
pub struct ResolvedRef {
    /// Resource.
    pub resource: Arc<Resource>,
    /// Section name of the port; empty for the whole resource.
    pub section: String,
}

impl ResolvedRef {
    /// Its identifier.
    pub fn kri(&self) -> Kri {
        Kri::of(&self.resource).with_section(self.section.clone())
    }
}

enum PortFilter {
    None,
    Name(String),
    Number(u32),
}

impl PortFilter {
    /// The section that it means in a resource. It is `None` if there is no such port.
    fn section_in(&self, r: &Resource) -> Option<String> {
        match self {
            PortFilter::None => Some(String::new()),
            PortFilter::Name(n) => ports(r).into_iter().map(|(_, s)| s).find(|s| s == n),
            PortFilter::Number(n) => ports(r).into_iter().find(|(p, _)| p == n).map(|(_, s)| s),
        }
    }
}

/// The labels and the port that a `to` reference asks for. Without labels, it goes by its name.
fn labels_and_port(kind: Kind, target: &TargetRef) -> (Tags, PortFilter) {
    if target.labels.is_empty()
        && kind == Kind::MeshService
        && target.section_name.is_empty()
        && let Some((labels, number)) = legacy_service_name(&target.name)
    {
        return (labels, number.map_or(PortFilter::None, PortFilter::Number));
    }
    let port = if target.section_name.is_empty() || kind == Kind::MeshHTTPRoute {
        PortFilter::None
    } else {
        PortFilter::Name(target.section_name.clone())
    };
    (target.labels.clone(), port)
}

/// The section with which [`resolve_target_ref`] returns a service, which need not be stored yet.
pub(crate) fn section_meant(
    policy: &Resource,
    target: &TargetRef,
    service: &Resource,
) -> Option<String> {
    let kind = service.kind();
    if target.kind.resource() != Some(kind)
        || producer_zone(policy).is_some_and(|zone| zone != service.zone())
    {
        return None;
    }

    let (wanted, port) = labels_and_port(kind, target);
    let is_meant = if wanted.is_empty() {
        service.display_name() == target.name
            && Kri::of(service) == kri_of_ref(policy, kind, &target.name, &target.namespace)
    } else {
        labels_match(&wanted, &service.labels)
    };
    if !is_meant {
        return None;
    }
    port.section_in(service)
}

/// Resources that a `to` reference means.
pub fn resolve_target_ref(
    world: &World,
    policy: &Resource,
    target: &TargetRef,
) -> Vec<ResolvedRef> {
    let mut resolved = resolve_in_any_zone(world, policy, target);
    if let Some(zone) = producer_zone(policy) {
        resolved.retain(|r| r.resource.kind() != Kind::Mesh && r.resource.zone() == zone);
    }
    resolved
}

fn resolve_in_any_zone(world: &World, policy: &Resource, target: &TargetRef) -> Vec<ResolvedRef> {
    let Some(kind) = target.kind.resource() else {
        return Vec::new();
    };
    if kind == Kind::Mesh {
        return world
            .mesh(policy.mesh())
            .map(|m| ResolvedRef {
                resource: m.clone(),
                section: String::new(),
            })
            .into_iter()
            .collect();
    }
    let (wanted, port) = labels_and_port(kind, target);
    let resources: Vec<&Arc<Resource>> = if wanted.is_empty() {
        find_by_kri(
            world,
            &kri_of_ref(policy, kind, &target.name, &target.namespace),
        )
        .into_iter()
        .collect()
    } else {
        charged(world.candidates(kind, policy.mesh(), &wanted))
            .filter(|r| labels_match(&wanted, &r.labels))
            .collect()
    };
    resources
        .into_iter()
        .filter_map(|r| {
            port.section_in(r).map(|section| ResolvedRef {
                resource: r.clone(),
                section,
            })
        })
        .collect()
}

/// `<name>_<namespace>_svc[_<port>]`, the `kuma.io/service` of a Kubernetes Service, as labels and
/// a port.
fn legacy_service_name(name: &str) -> Option<(Tags, Option<u32>)> {
    let parts: Vec<&str> = name.split('_').collect();
    let (name, namespace, port) = match parts.as_slice() {
        [name, namespace, _] => (name, namespace, None),
        [name, namespace, _, port] => (name, namespace, Some(port.parse().ok()?)),
        _ => return None,
    };
    let labels = [(labels::DISPLAY_NAME, name), (labels::NAMESPACE, namespace)];
    Some((
        labels
            .into_iter()
            .map(|(k, v)| (k.to_owned(), (*v).to_owned()))
            .collect(),
        port,
    ))
}

/// A `to` item of a matched policy.
#[derive(Clone)]
pub struct ToEntry<'a> {
    /// Policy.
    pub policy: &'a Arc<Resource>,
    /// Its spec.
    pub spec: &'a PolicySpec,
    /// Index of the item.
    pub index: usize,
    /// Its reference.
    pub target: &'a TargetRef,
    /// Its conf.
    pub conf: Arc<Value>,
}

/// `to` items of policies for real resources, weakest first. Policies with a top-level
/// MeshHTTPRoute have none.
pub fn sorted_to_entries<'a>(
    policies: impl IntoIterator<Item = &'a Arc<Resource>>,
) -> Vec<ToEntry<'a>> {
    let mut entries = Vec::new();
    for policy in policies {
        let Some(spec) = policy
            .view::<PolicySpec>()
            .filter(|s| s.target_ref.kind != TargetRefKind::MeshHTTPRoute)
        else {
            continue;
        };

        let rank = PolicyRank::new(policy, &spec.target_ref);
        for (index, item) in spec.to.iter().enumerate() {
            let entry = ToEntry {
                policy,
                spec,
                index,
                target: &item.target_ref,
                conf: item_conf(policy.kind(), item),
            };
            entries.push((rank, entry));
        }
    }

    let sorted = order::stable_sort(entries, |(rank, entry), (other_rank, other)| {
        rank.compare_to_items(entry.target, other_rank, other.target)
    });
    sorted.into_iter().map(|(_, entry)| entry).collect()
}

/// The confs of a MeshMultiZoneService's inherited routes, by the indices of their entries.
type InheritedRoutes = HashMap<usize, Arc<Value>>;

/// Gives each MeshMultiZoneService the entries that it inherits.
fn add_inherited(
    world: &World,
    entries: &[ToEntry<'_>],
    by_resource: &mut HashMap<Kri, Vec<(usize, String)>>,
    keys: &mut BTreeMap<Kri, ResolvedRef>,
) -> HashMap<Kri, InheritedRoutes> {
    let mut routes: HashMap<Kri, InheritedRoutes> = HashMap::new();
    let Some(mesh) = entries
        .iter()
        .find(|entry| entry.target.kind == TargetRefKind::MeshService)
        .map(|entry| entry.policy.mesh())
        .filter(|mesh| world.mesh_behaviour(mesh).is_ikada())
    else {
        return routes;
    };

    let named = keys.values().map(|resolved| &*resolved.resource);
    for service in inheritance::services_of(world, mesh, named) {
        let Some(set) = inheritance::members_of(world, service)
            .filter(|set| inheritance::can_inherit(set.spec, set.members.len()))
        else {
            continue;
        };
        let mut items = Vec::new();
        for (member, resource) in set.members.iter().enumerate() {
            let about = by_resource.get(&Kri::of(resource)).into_iter().flatten();
            items.extend(about.map(|(id, section)| MemberItem {
                id: *id,
                policy: entries[*id].policy,
                conf: &entries[*id].conf,
                member,
                section: section.clone(),
            }));
        }
        budget::steps(4 * (set.members.len() + items.len()));
        if items.is_empty() {
            continue;
        }

        let whole = Kri::of(service);
        for (id, outcome) in set.evaluate(&items) {
            if !outcome.sections.is_empty()
                && let Some(conf) = set.inherited_route(&entries[id])
            {
                routes.entry(whole.clone()).or_default().insert(id, conf);
            }
            for section in outcome.sections {
                let about = by_resource.entry(whole.clone()).or_default();
                about.push((id, section.clone()));
                let resolved = ResolvedRef {
                    resource: service.clone(),
                    section,
                };
                keys.insert(resolved.kri(), resolved);
            }
        }
    }
    routes
}

/// Lets the items for a MeshMultiZoneService itself win over inherited ones, whatever their origin.
/// Lowering the inherited ones instead would let an item for the whole mesh undo them.
fn rank_own_above_inherited(entries: &[ToEntry<'_>], relevant: &mut [usize]) {
    let strongest_inherited = relevant
        .iter()
        .rposition(|i| entries[*i].target.kind == TargetRefKind::MeshService);
    if let Some(last) = strongest_inherited {
        relevant[..=last]
            .sort_by_key(|i| entries[*i].target.kind == TargetRefKind::MeshMultiZoneService);
    }
}

/// Rules of matched policies by resource: one for each resource, or port, that some item means or
/// that [inherits](inheritance) an item.
pub fn resource_rules<'a>(
    world: &World,
    policies: impl IntoIterator<Item = &'a Arc<Resource>>,
) -> BTreeMap<Kri, ResourceRule> {
    let entries = sorted_to_entries(policies);
    let mut keys: BTreeMap<Kri, ResolvedRef> = BTreeMap::new();
    // Which entries speak about a mesh, and about a resource with which section.
    let mut by_mesh: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    let mut by_resource: HashMap<Kri, Vec<(usize, String)>> = HashMap::new();
    for (i, e) in entries.iter().enumerate() {
        for resolved in resolve_target_ref(world, e.policy, e.target) {
            budget::bytes(64 + resolved.section.len());
            let whole = Kri::of(&resolved.resource);
            if whole.kind == Kind::Mesh {
                by_mesh.entry(whole.name.clone()).or_default().push(i);
            } else {
                by_resource
                    .entry(whole.clone())
                    .or_default()
                    .push((i, resolved.section.clone()));
            }
            keys.insert(whole.with_section(resolved.section.clone()), resolved);
        }
    }
    let inherited_routes = add_inherited(world, &entries, &mut by_resource, &mut keys);

    // A selector by labels gives many resources the same items: they share the merged conf.
    let mut merged: HashMap<Vec<usize>, Vec<Arc<Value>>> = HashMap::new();
    let mut rules = BTreeMap::new();
    for (key, resolved) in keys {
        let mesh = if key.kind == Kind::Mesh {
            &key.name
        } else {
            &key.mesh
        };
        let mut relevant: BTreeSet<usize> =
            by_mesh.get(mesh).into_iter().flatten().copied().collect();
        let by_port = matches!(key.kind, Kind::MeshService | Kind::MeshMultiZoneService);
        let whole = key.without_section();
        let about = by_resource.get(&whole).into_iter().flatten();
        relevant.extend(
            about
                .filter(|(_, s)| !by_port || s.is_empty() || *s == key.section)
                .map(|(i, _)| *i),
        );
        let mut relevant: Vec<usize> = relevant.into_iter().collect();
        if key.kind == Kind::MeshMultiZoneService {
            rank_own_above_inherited(&entries, &mut relevant);
        }
        budget::bytes(size_of::<ResourceRule>() + 2 * size_of::<Kri>() + 32 * relevant.len());
        let items: Vec<&ToEntry> = relevant.iter().filter_map(|i| entries.get(*i)).collect();
        let Some(kind) = items.first().map(|e| e.policy.kind()) else {
            continue;
        };
        let conf = match inherited_routes.get(&whole) {
            Some(routes) => {
                let confs = relevant
                    .iter()
                    .map(|i| routes.get(i).unwrap_or(&entries[*i].conf).clone());
                conf_list(kind, &Vec::from_iter(confs))
            }
            None => {
                let confs = items.iter().map(|e| e.conf.clone());
                merged
                    .entry(relevant)
                    .or_insert_with(|| conf_list(kind, &Vec::from_iter(confs)))
                    .clone()
            }
        };
        let mut seen = BTreeSet::new();
        let origin = |e: &ToEntry| RuleOrigin {
            policy: e.policy.clone(),
            index: e.index,
        };
        let origins = items
            .iter()
            .filter(|e| seen.insert((&e.policy.key, e.index)))
            .map(|e| origin(e))
            .collect();
        let by_hash = items
            .iter()
            .flat_map(|e| hashes(kind, &e.conf).into_iter().map(|h| (h, origin(e))))
            .collect();
        let section = resolved.section;
        rules.insert(
            key,
            ResourceRule {
                resource: resolved.resource,
                section,
                conf,
                origins,
                origin_by_matches: by_hash,
            },
        );
    }
    rules
}
