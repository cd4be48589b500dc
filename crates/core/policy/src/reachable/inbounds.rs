//! Finds the permissions that guard an inbound.

use super::permission::Permission;
use crate::{
    InboundKey, PolicyIndex, PolicySpec, Proxy, deadline,
    identity::{Selected, selected_identity},
    inbound::inbound_rules,
    legacy::{best_for_inbound, destinations},
    order,
    spec::{Role, is_shadow, role, tags_of},
};
use ikada_model::{
    Json, Key, Kind, Mesh, Resource, Tags, TargetRef, TargetRefKind, labels::TAG_SERVICE,
    mesh::TlsMode,
};
use ikada_world::World;
use serde_json::json;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    hash::{Hash, Hasher},
    sync::Arc,
};

/// The kinds of policy that decide which clients an inbound accepts.
pub(super) const KINDS: [Kind; 3] = [
    Kind::MeshTrafficPermission,
    Kind::MeshTLS,
    Kind::TrafficPermission,
];

/// What an inbound that accepts only mTLS enforces. Two guards are equal if they have the same
/// versions of the same policies.
#[derive(Clone, Debug)]
pub(super) struct Guard {
    /// The weakest comes first.
    pub(super) permissions: Arc<[Arc<Permission>]>,
    /// Only `rules` allow a client, and `from` can only deny it.
    pub(super) by_rules: bool,
}

impl Guard {
    fn versions(&self) -> impl Iterator<Item = usize> {
        self.permissions
            .iter()
            .map(|permission| Arc::as_ptr(&permission.source).addr())
    }
}

impl PartialEq for Guard {
    fn eq(&self, other: &Guard) -> bool {
        self.by_rules == other.by_rules
            && (Arc::ptr_eq(&self.permissions, &other.permissions)
                || self.versions().eq(other.versions()))
    }
}

impl Eq for Guard {}

impl Hash for Guard {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.versions().for_each(|version| version.hash(state));
    }
}

/// The policies of one kind, and what was concluded from those that select an inbound.
#[derive(Default)]
struct Selecting<T> {
    index: PolicyIndex,
    /// By the classes of the index that select a proxy, each with whether it selects the inbound.
    known: HashMap<Vec<(usize, bool)>, T>,
}

impl<T: Clone> Selecting<T> {
    fn of_inbound(
        &mut self,
        world: &World,
        proxy: &Proxy<'_>,
        inbound: &InboundKey,
        conclude: impl FnOnce(Vec<&Arc<Resource>>) -> T,
    ) -> T {
        deadline::check_time();
        let Selecting { index, known } = self;
        let classes = index
            .selections(world, proxy)
            .into_iter()
            .map(|(class, selection)| (class, selection.inbounds.contains(inbound)))
            .collect();
        known
            .entry(classes)
            .or_insert_with_key(|classes| conclude(weakest_first(index, classes)))
            .clone()
    }
}

/// A policy that selects a proxy.
struct Candidate<'a> {
    policy: &'a Arc<Resource>,
    target: &'a TargetRef,
    name: &'a str,
    place: usize,
    class: usize,
    selects_inbound: bool,
}

/// The policies of the classes that select an inbound. The order of policies is not transitive.
/// Matching sorts all that select the proxy, so this does too.
fn weakest_first<'a>(index: &'a PolicyIndex, classes: &[(usize, bool)]) -> Vec<&'a Arc<Resource>> {
    let mut all: Vec<Candidate<'a>> = Vec::new();
    for &(class, selects_inbound) in classes {
        all.extend(index.members(class).filter_map(|(place, policy)| {
            Some(Candidate {
                policy,
                target: &policy.view::<PolicySpec>()?.target_ref,
                name: policy.display_name(),
                place,
                class,
                selects_inbound,
            })
        }));
    }
    all.sort_by_key(|candidate| candidate.place);
    // This runs for each service that has a policy of its own. The many policies for the whole mesh
    // are one class, in which only the names decide.
    let sorted = order::stable_sort(all, |a, b| {
        if a.class == b.class {
            b.name.cmp(a.name)
        } else {
            order::policies((a.policy, a.target), (b.policy, b.target))
        }
    });
    sorted
        .into_iter()
        .filter(|candidate| candidate.selects_inbound)
        .map(|candidate| candidate.policy)
        .collect()
}

/// The policies of [`KINDS`] in one mesh.
#[derive(Default)]
pub(super) struct InboundPolicies {
    permissions: Selecting<Arc<[Arc<Permission>]>>,
    /// Whether an inbound accepts only mTLS, if a MeshTLS sets that.
    is_strict: Selecting<Option<bool>>,
    /// The TrafficPermissions in the order of their names.
    legacy: Vec<Arc<Resource>>,
    /// Their positions by the services that their destinations name. `*` has those that may be for
    /// any service.
    legacy_by_service: HashMap<String, BTreeSet<usize>>,
    compiled: HashMap<Key, Arc<Permission>>,
    /// The services of which a policy selects only some instances. `*` stands for every service.
    by_instance: HashSet<String>,
    /// Whether a policy selects proxies by way of a MeshHTTPRoute.
    pub(super) targets_routes: bool,
}

fn service_of(selector: &Tags) -> &str {
    selector.get(TAG_SERVICE).map_or("*", String::as_str)
}

impl InboundPolicies {
    /// Reads the policies again. Those that have not changed are not compiled again.
    pub(super) fn reload(&mut self, world: &World, mesh: &str, include_shadow: bool) {
        let compiled = std::mem::take(self).compiled;
        let in_force = |kind| {
            world
                .list_in(kind, mesh)
                .filter(move |policy| include_shadow || !is_shadow(policy))
        };
        self.permissions.index = PolicyIndex::new(in_force(Kind::MeshTrafficPermission));
        self.is_strict.index = PolicyIndex::new(in_force(Kind::MeshTLS));
        self.legacy = world
            .list_in(Kind::TrafficPermission, mesh)
            .cloned()
            .collect();
        for policy in in_force(Kind::MeshTrafficPermission).chain(&self.legacy) {
            let known = compiled
                .get(&policy.key)
                .filter(|known| Arc::ptr_eq(&known.source, policy))
                .cloned();
            self.compiled.insert(
                policy.key.clone(),
                known.unwrap_or_else(|| Arc::new(Permission::new(policy))),
            );
        }
        let has_more = |selector: &Tags| selector.keys().any(|tag| tag != TAG_SERVICE);
        for (position, policy) in self.legacy.iter().enumerate() {
            for selector in destinations(policy) {
                self.legacy_by_service
                    .entry(service_of(selector).to_owned())
                    .or_default()
                    .insert(position);
                self.by_instance
                    .extend(has_more(selector).then(|| service_of(selector).to_owned()));
            }
        }
        for policy in in_force(Kind::MeshTrafficPermission).chain(in_force(Kind::MeshTLS)) {
            let Some(target) = policy.view::<PolicySpec>().map(|spec| &spec.target_ref) else {
                continue;
            };
            self.targets_routes |= target.kind == TargetRefKind::MeshHTTPRoute;
            let selector = tags_of(target).unwrap_or_default();
            let is_narrow = match target.kind {
                TargetRefKind::Dataplane => {
                    !(target.labels.is_empty()
                        && target.name.is_empty()
                        && target.section_name.is_empty())
                }
                TargetRefKind::MeshHTTPRoute => true,
                _ => has_more(&selector),
            };
            if is_narrow || matches!(role(policy), Role::Consumer | Role::WorkloadOwner) {
                self.by_instance.insert(service_of(&selector).to_owned());
            }
        }
    }

    /// Whether the name of a service is enough to tell which policies would select its instances.
    pub(super) fn select_by_name(&self, service: &str) -> bool {
        !self.by_instance.contains("*") && !self.by_instance.contains(service)
    }

    /// The guards of an instance that has no tag or label but this `kuma.io/service`.
    pub(super) fn of_stand_in(
        &mut self,
        world: &World,
        mesh: &str,
        zone: &str,
        service: &str,
    ) -> Vec<Option<Guard>> {
        let spec = json!({
            "networking": {
                "address": "192.0.2.1",
                "inbound": [{"port": 1, "tags": {TAG_SERVICE: service}}],
            },
        });
        let stand_in = Resource::new(Key::new(Kind::Dataplane, mesh, ""), Json::from_value(&spec));
        self.of_dataplane(world, zone, &stand_in)
            .pop()
            .unwrap_or_else(|| vec![None])
    }

    /// The guards that each inbound of a Dataplane may have. `None` means that it may accept any
    /// client.
    pub(super) fn of_dataplane(
        &mut self,
        world: &World,
        zone: &str,
        resource: &Resource,
    ) -> Vec<Vec<Option<Guard>>> {
        let Some(proxy) = Proxy::new(world, resource) else {
            return Vec::new();
        };
        let networking = &proxy.dataplane.networking;
        let certificates =
            certificates(world, zone, resource).filter(|_| !proxy.dataplane.is_gateway());
        let Some(certificates) = certificates else {
            return vec![vec![None]; networking.inbound.len()];
        };
        let mut all = Vec::new();
        for inbound in &networking.inbound {
            let key = InboundKey {
                address: networking.inbound_address(inbound).to_owned(),
                port: inbound.port,
            };
            let compiled = &self.compiled;
            let permissions = self
                .permissions
                .of_inbound(world, &proxy, &key, |policies| {
                    policies
                        .iter()
                        .filter_map(|policy| compiled.get(&policy.key))
                        .filter(|permission| permission.decides)
                        .cloned()
                        .collect()
                });
            let is_strict = self.is_strict.of_inbound(world, &proxy, &key, |policies| {
                let rules = inbound_rules(policies);
                rules
                    .iter()
                    .rev()
                    .filter(|rule| rule.r#match.is_none())
                    .find_map(|rule| rule.conf.tree().get("mode").map(|mode| mode == "Strict"))
            });
            // Inbounds with one address and port share a listener, which has the tags of the last.
            let last = networking
                .inbound
                .iter()
                .rfind(|i| i.port == key.port && networking.inbound_address(i) == key.address)
                .unwrap_or(inbound);
            let guard = |certificate: &Certificate| {
                is_strict.unwrap_or(certificate.is_strict).then(|| {
                    if permissions.is_empty() && !certificate.is_of_identity {
                        return Guard {
                            permissions: self.legacy_permission(&last.tags).into_iter().collect(),
                            by_rules: false,
                        };
                    }
                    Guard {
                        permissions: permissions.clone(),
                        by_rules: certificate.is_of_identity
                            || permissions.iter().any(|p| p.has_rules),
                    }
                })
            };
            all.push(certificates.iter().map(guard).collect());
        }
        all
    }

    fn legacy_permission(&self, tags: &Tags) -> Option<Arc<Permission>> {
        let positions: BTreeSet<&usize> = [service_of(tags), "*"]
            .into_iter()
            .filter_map(|s| self.legacy_by_service.get(s))
            .flatten()
            .collect();
        let best = best_for_inbound(
            positions
                .into_iter()
                .map(|position| &*self.legacy[*position]),
            tags,
        )?;
        self.compiled.get(&best.key).cloned()
    }
}

#[derive(PartialEq)]
struct Certificate {
    is_of_identity: bool,
    /// Whether inbounds accept only mTLS unless a MeshTLS sets their mode.
    is_strict: bool,
}

/// The certificates that a proxy may have. Which one it gets can depend on its token, which only
/// its own node knows. `None` means that it may have none.
fn certificates(world: &World, zone: &str, dataplane: &Resource) -> Option<Vec<Certificate>> {
    let mesh = world.mesh(dataplane.mesh())?.view::<Mesh>()?;
    let certificate = |is_bound| match selected_identity(world, mesh, dataplane, zone, is_bound) {
        Selected::Identity(..) => Some(Certificate {
            is_of_identity: true,
            is_strict: true,
        }),
        Selected::None => Some(Certificate {
            is_of_identity: false,
            is_strict: mesh.enabled_backend()?.mode == TlsMode::Strict,
        }),
        Selected::Awaited(_) => None,
    };
    let mut all = vec![certificate(true)?, certificate(false)?];
    all.dedup();
    Some(all)
}
