//! Keeps the MeshHTTPRoutes of a gateway merged by listener and host name while they change.
//!
//! The result is that of [`super::mesh_routes::http_hosts`], which merges all routes at once. Here
//! each policy is read once, and only the host names of a changed policy are merged again.

use super::{
    mesh_routes::{is_closest, rule_of},
    reuse::{Previous, Priced},
};
use crate::{policies::conf, view::ProxyView};
use foldhash::{HashMap, HashMapExt};
use ikada_model::{JsonExt, Kind, Resource, TargetRefKind, kinds::mesh_http_route::Conf};
use ikada_policy::{
    ListenerKey, PolicySpec, Proxy, budget,
    gateway::{HostRank, Rule, hostname},
    http_route::{matches_hash, merge_defaults},
    spec::{Role, is_shadow, role},
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

/// When more wildcards change at once, all hosts are collected again without a comparison.
const MAX_COMPARED_WILDCARDS: usize = 16;
/// The bytes that the index needs for one host name of one item on one listener, about.
const PLACE_BYTES: usize = 1024;

/// The rules of a virtual host. It keeps its allocation until one of its policies changes.
pub(super) struct HostRules {
    pub(super) name: Arc<str>,
    pub(super) rules: Vec<Arc<Rule>>,
}

/// The port and the host name of a listener.
type ListenerId = (u32, String);

fn id_of(listener: &ListenerKey) -> ListenerId {
    (listener.listener.port, listener.hostname.clone())
}

#[derive(Default)]
pub(super) struct RouteIndex {
    /// All MeshHTTPRoutes of the mesh, by name.
    policies: Vec<(Arc<str>, Priced<Policy>)>,
    listeners: BTreeMap<ListenerId, ListenerRoutes>,
}

impl RouteIndex {
    /// Takes in the routes of this world. `gateway` must have the same listeners in every call.
    pub(super) fn follow(&mut self, proxy: &ProxyView<'_>, gateway: &Proxy<'_>) {
        let next = Vec::with_capacity(self.policies.len() + 1);
        let mut previous = Previous::new(std::mem::replace(&mut self.policies, next));
        for resource in proxy.world.list_in(Kind::MeshHTTPRoute, proxy.mesh_name) {
            let mut old = previous.take(&resource.key.name);
            if let Some(edited) = old.take_if(|old| !Arc::ptr_eq(&old.value.resource, resource)) {
                self.remove(&edited.value);
            }
            let policy = Priced::reuse_or(old, || {
                let policy = Policy::read(proxy, gateway, resource);
                self.insert(&policy);
                policy
            });
            self.policies.push((resource.key.name.clone(), policy));
        }
        for deleted in previous.into_rest() {
            self.remove(&deleted.value);
        }
        for ((_, own), routes) in &mut self.listeners {
            routes.forget_changed_hosts(own);
        }
    }

    fn insert(&mut self, policy: &Policy) {
        for place in &policy.places {
            let routes = self.listeners.entry(place.listener.clone()).or_default();
            let members = &mut routes.change(&place.name).members;
            members.insert(place.position.clone(), place.member.clone());
        }
    }

    fn remove(&mut self, policy: &Policy) {
        for place in &policy.places {
            let routes = self.listeners.entry(place.listener.clone()).or_default();
            let members = &mut routes.change(&place.name).members;
            members.remove(&place.position);
            if members.is_empty() {
                routes.groups.remove(&place.name);
            }
        }
    }

    /// The strongest effect that any policy has on the gateway.
    pub(super) fn effect(&self) -> Effect {
        let all = self.policies.iter().map(|(_, policy)| policy.value.effect);
        all.max().unwrap_or(Effect::Nothing)
    }

    /// The virtual hosts of a listener. `of_port` has the host names of all listeners of its port.
    pub(super) fn hosts(
        &mut self,
        listener: &ListenerKey,
        of_port: &HashSet<&str>,
    ) -> Vec<Arc<HostRules>> {
        self.listeners
            .get_mut(&id_of(listener))
            .map(|routes| routes.hosts(&listener.hostname, of_port))
            .unwrap_or_default()
    }

    /// The bytes that it holds besides the rules, about.
    pub(super) fn weight(&self) -> usize {
        let of_policy = |policy: &Policy| 128 + PLACE_BYTES * policy.places.len();
        self.policies.iter().map(|(_, p)| of_policy(&p.value)).sum()
    }
}

/// What a MeshHTTPRoute means to a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    Nothing,
    /// It has an item for some listener, so the gateway follows no MeshGatewayRoute for HTTP.
    Routes,
    /// Only the matching of all policies together can tell, and the index must not be used.
    Unknown,
}

struct Policy {
    resource: Arc<Resource>,
    effect: Effect,
    places: Vec<Place>,
}

/// One host name of one item on one listener.
struct Place {
    listener: ListenerId,
    name: Name,
    position: Position,
    member: Member,
}

/// The name of a policy and a number within it. A later position is stronger.
type Position = (Arc<str>, usize);

#[derive(Clone)]
struct Member {
    /// The host name as it was written. Only items with the same spelling are merged.
    spelling: Option<Arc<str>>,
    conf: Arc<Value>,
    /// The rules of `conf`, in their order.
    rules: Arc<[Arc<Rule>]>,
}

impl Policy {
    fn read(proxy: &ProxyView<'_>, gateway: &Proxy<'_>, resource: &Arc<Resource>) -> Policy {
        let mut policy = Policy {
            resource: resource.clone(),
            effect: Effect::Nothing,
            places: Vec::new(),
        };
        let is_in_force = proxy.context.include_shadow || !is_shadow(resource);
        let Some(spec) = resource.view::<PolicySpec>().filter(|_| is_in_force) else {
            return policy;
        };
        // This is the only selection that reads the world.
        if spec.target_ref.kind == TargetRefKind::MeshHTTPRoute {
            policy.effect = Effect::Unknown;
            return policy;
        }
        let selection = gateway.select(proxy.world.unrecorded(), resource, spec);
        let listeners = selection.unwrap_or_default().gateway_listeners;
        budget::steps(2 * listeners.len());
        if let Some(conf) = proxy.shares.and_then(|shares| shares.stand_in(resource)) {
            policy.add_item(&conf, &listeners);
        }
        for item in spec.to.iter().filter(|_| !listeners.is_empty()) {
            let effect = match item.target_ref.kind {
                TargetRefKind::Mesh if proxy.leaves_out(resource) => Effect::Routes,
                TargetRefKind::Mesh if role(resource) != Role::Producer => {
                    policy.add_item(&item.conf, &listeners)
                }
                // Such an item is for the clients inside the mesh, and must not be published.
                TargetRefKind::MeshService
                | TargetRefKind::MeshExternalService
                | TargetRefKind::MeshMultiZoneService => Effect::Nothing,
                _ => Effect::Unknown,
            };
            policy.effect = policy.effect.max(effect);
        }
        policy
    }

    fn add_item(&mut self, conf: &Arc<Value>, listeners: &[ListenerKey]) -> Effect {
        budget::copy(conf);
        let Ok(typed) = Conf::deserialize(&**conf) else {
            return Effect::Unknown;
        };
        let rules_with = |rank| {
            let pairs = typed.rules.iter().zip(conf["rules"].items());
            Arc::<[Arc<Rule>]>::from_iter(pairs.map(|(rule, written)| {
                let name = matches_hash(&written["matches"]);
                rule_of(name, &self.resource, rule.clone(), written, rank)
            }))
        };
        let mut by_rank: BTreeMap<HostRank, Arc<[Arc<Rule>]>> = BTreeMap::new();
        let spellings = match typed.hostnames {
            Some(names) if !names.is_empty() => names.into_iter().map(Some).collect(),
            _ => vec![None],
        };
        for spelling in spellings {
            let Some(name) = hostname::of_route(spelling.as_slice()).pop() else {
                continue;
            };
            let rank = HostRank::of(&name);
            if !by_rank.is_empty() && !by_rank.contains_key(&rank) {
                budget::copy(conf);
            }
            let rules = by_rank.entry(rank).or_insert_with(|| rules_with(rank));
            let name = Name(name.into());
            let position = (self.resource.key.name.clone(), self.places.len());
            let member = Member {
                spelling: spelling.map(Arc::from),
                conf: conf.clone(),
                rules: rules.clone(),
            };
            budget::steps(listeners.len());
            for listener in listeners {
                if hostname::intersection(&name.0, &listener.hostname).is_some() {
                    budget::bytes(PLACE_BYTES);
                    self.places.push(Place {
                        listener: id_of(listener),
                        name: name.clone(),
                        position: position.clone(),
                        member: member.clone(),
                    });
                }
            }
        }
        Effect::Routes
    }
}

/// A host name in lower case. It sorts before all names that contain it.
#[derive(Clone, PartialEq, Eq)]
struct Name(Arc<str>);

impl Ord for Name {
    fn cmp(&self, other: &Self) -> Ordering {
        hostname::exactness(&self.0).cmp(&hostname::exactness(&other.0))
    }
}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// It is empty until the host is collected. It has no host if another listener serves the name.
type HostSlot = Option<Priced<Option<Arc<HostRules>>>>;

#[derive(Default)]
struct ListenerRoutes {
    groups: BTreeMap<Name, Group>,
    /// The host with the listener's own name, which all wider names lead to.
    own: HostSlot,
    changed: BTreeSet<Name>,
}

/// The items that list one host name.
#[derive(Default)]
struct Group {
    members: BTreeMap<Position, Member>,
    merged: Option<Priced<Vec<Arc<Rule>>>>,
    host: HostSlot,
}

impl ListenerRoutes {
    fn change(&mut self, name: &Name) -> &mut Group {
        self.changed.insert(name.clone());
        let group = self.groups.entry(name.clone()).or_default();
        group.merged = None;
        group.host = None;
        group
    }

    /// Forgets the hosts that inherit the rules of a changed name.
    fn forget_changed_hosts(&mut self, own: &str) {
        let mut changed = std::mem::take(&mut self.changed);
        if changed.iter().any(|name| hostname::contains(&name.0, own)) {
            self.own = None;
        }
        changed.retain(|name| name.0.contains('*'));
        if changed.is_empty() {
            return;
        }
        for (name, group) in &mut self.groups {
            let contains = |wide: &Name| hostname::contains(&wide.0, &name.0);
            if changed.len() > MAX_COMPARED_WILDCARDS || changed.iter().any(contains) {
                group.host = None;
            }
        }
    }

    fn hosts(&mut self, own: &str, of_port: &HashSet<&str>) -> Vec<Arc<HostRules>> {
        let mut hosts = Vec::with_capacity(self.groups.len());
        let mut wider: HashMap<&str, &[Arc<Rule>]> = HashMap::new();
        let collect = |name: &str, first: &[Arc<Rule>], wider: &HashMap<&str, &[Arc<Rule>]>| {
            is_closest(own, name, of_port).then(|| {
                let mut rules = first.to_vec();
                for name in hostname::containing(name) {
                    rules.extend_from_slice(wider.get(name.as_str()).copied().unwrap_or_default());
                }
                budget::bytes(size_of::<HostRules>() + name.len() + 8 * rules.len());
                let name = name.into();
                Arc::new(HostRules { name, rules })
            })
        };
        let mut has_own = false;
        // The widest name comes first, so that a host finds the rules that it inherits.
        for (Name(name), group) in self.groups.iter_mut().rev() {
            let merged = Priced::fill(&mut group.merged, || merge_group(&group.members));
            let covers_listener = hostname::contains(name, own);
            has_own |= covers_listener;
            if !covers_listener {
                let host = Priced::fill(&mut group.host, || collect(name, merged, &wider));
                hosts.extend(host.clone());
            }
            if covers_listener || name.starts_with('*') || name.ends_with('*') {
                wider.insert(name, merged);
            }
        }
        hosts.reverse();
        if has_own {
            hosts.extend(Priced::fill(&mut self.own, || collect(own, &[], &wider)).clone());
        }
        hosts
    }
}

fn merge_group(members: &BTreeMap<Position, Member>) -> Vec<Arc<Rule>> {
    let mut places: HashMap<Option<&str>, usize> = HashMap::new();
    let mut by_spelling: Vec<Vec<&Member>> = Vec::new();
    for member in members.values() {
        budget::bytes(64 * member.rules.len());
        let next = by_spelling.len();
        let at = *places.entry(member.spelling.as_deref()).or_insert(next);
        match by_spelling.get_mut(at) {
            Some(alike) => alike.push(member),
            None => by_spelling.push(vec![member]),
        }
    }
    by_spelling
        .iter()
        .flat_map(|alike| merge_members(alike))
        .collect()
}

/// Merges the rules with equal matches, and puts those of the strongest member first. A rule that
/// shares its matches with no other keeps its allocation.
fn merge_members(members: &[&Member]) -> Vec<Arc<Rule>> {
    static NO_MATCHES: Value = Value::Array(Vec::new());
    // Both have the strongest rule of a name, but the second only for names that occur again.
    let mut strongest: HashMap<&str, &Rule> = HashMap::with_capacity(members.len());
    let mut repeated: HashMap<&str, &Rule> = HashMap::new();
    for rule in members.iter().rev().flat_map(|member| &*member.rules) {
        match strongest.get(rule.name.as_str()) {
            Some(first) => repeated.insert(&rule.name, first),
            None => strongest.insert(&rule.name, rule),
        };
    }
    let mut rules = Vec::with_capacity(strongest.len());
    let mut overlaps: Vec<Overlap<'_>> = Vec::new();
    let mut by_matches: HashMap<&Value, usize> = HashMap::new();
    for member in members.iter().rev() {
        for (number, rule) in member.rules.iter().enumerate() {
            let Some(&strongest) = repeated.get(rule.name.as_str()) else {
                rules.push(rule.clone());
                continue;
            };
            let written = &member.conf["rules"][number];
            budget::copy(written);
            let matches = written.get("matches").unwrap_or(&NO_MATCHES);
            let conf = Arc::new(written.get("default").cloned().unwrap_or_else(|| json!({})));
            let at = *by_matches.entry(matches).or_insert(overlaps.len());
            if let Some(overlap) = overlaps.get_mut(at) {
                overlap.confs.push(conf);
                continue;
            }
            overlaps.push(Overlap {
                place: rules.len(),
                strongest,
                matches,
                confs: vec![conf],
            });
            rules.push(rule.clone());
        }
    }
    for overlap in overlaps {
        if let Some(rule) = rules.get_mut(overlap.place) {
            *rule = overlap.merged();
        }
    }
    rules
}

/// Some rules with equal matches.
struct Overlap<'m> {
    /// The index of the merged rule among those of its host name.
    place: usize,
    strongest: &'m Rule,
    matches: &'m Value,
    /// The strongest comes first.
    confs: Vec<Arc<Value>>,
}

impl Overlap<'_> {
    fn merged(mut self) -> Arc<Rule> {
        self.confs.reverse();
        let written = json!({"matches": self.matches, "default": *merge_defaults(&self.confs)});
        let name = self.strongest.name.clone();
        rule_of(
            name,
            &self.strongest.route,
            conf::read(&written),
            &written,
            self.strongest.host_rank,
        )
    }
}
