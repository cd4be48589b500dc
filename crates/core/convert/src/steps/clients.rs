//! The clients of a mesh with their old and new IDs, and the `rules` that name the old ones.

use super::planner::{Planner, dns_label, items_mut, policy_kinds, proxies};
use crate::index::TagIndex;
use ikada_model::{
    Json, JsonExt, Key, Kind, MatchType, Resource, Tags, ValueMatch,
    kinds::mesh_identity::MeshIdentity,
    labels::{TAG_SERVICE, ZONE},
};
use ikada_policy::{PolicySpec, plain_text::is_address_item};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

const ALLOW: &str = "/default/allow";
const ALLOW_WITH_SHADOW: &str = "/default/allowWithShadowDeny";
/// The lists in a rule whose items match clients.
const LISTS: [&str; 4] = ["/matches", ALLOW, ALLOW_WITH_SHADOW, "/default/deny"];

/// The tags in a certificate of the mesh's CA.
pub(super) type TagSet = BTreeMap<String, BTreeSet<String>>;

pub(super) fn has_tags(own: &TagSet, wanted: &Tags) -> bool {
    wanted
        .iter()
        .all(|(tag, value)| own.get(tag).is_some_and(|all| all.contains(value)))
}

pub(super) fn trust_domain(mesh: &str, zone: &str) -> String {
    format!("{mesh}.{zone}.mesh.local")
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Client {
    pub(super) new_id: String,
    pub(super) old_ids: BTreeSet<String>,
    pub(super) zone: String,
    pub(super) tags: TagSet,
}

pub(super) struct Clients {
    mesh: String,
    pub(super) zones: BTreeSet<String>,
    /// These are ordered by their new IDs.
    pub(super) running: Vec<Client>,
    by_tag: TagIndex,
}

/// Clients that a policy treats differently would get this one ID.
#[derive(Debug, thiserror::Error)]
#[error(
    "a policy tells clients apart that would all have the ID {0}. Give them different workloads, \
     or service accounts if they are Pods"
)]
pub(super) struct SharedId(String);

/// The outcome for each new ID.
pub(super) fn by_new_id<'c, T: PartialEq + Copy>(
    clients: impl Iterator<Item = &'c Client>,
    outcome: impl Fn(&Client) -> T,
) -> Result<BTreeMap<&'c str, (&'c Client, T)>, SharedId> {
    let mut all = BTreeMap::new();
    for client in clients {
        let own = outcome(client);
        if all.entry(client.new_id.as_str()).or_insert((client, own)).1 != own {
            return Err(SharedId(client.new_id.clone()));
        }
    }
    Ok(all)
}

fn fits(pattern: &ValueMatch, id: &str) -> bool {
    match pattern.kind {
        MatchType::Exact => id == pattern.value,
        MatchType::Prefix => id.starts_with(&pattern.value),
    }
}

impl Clients {
    pub(super) fn of(planner: &mut Planner<'_>) -> Clients {
        let mesh = planner.mesh_name;
        let identity = Resource::new(Key::new(Kind::MeshIdentity, mesh, "new"), Json::default());
        let world = planner.world.clone();
        let mut running = BTreeSet::<Client>::new();
        for (proxy, spec) in proxies(&world) {
            let zone = planner.zone_of(proxy);
            let services = spec.identities(&proxy.labels);
            let old_ids = services
                .iter()
                .map(|it| format!("spiffe://{mesh}/{it}"))
                .collect();
            let mut tags = spec.tag_set();
            tags.insert(TAG_SERVICE.to_owned(), services);
            match MeshIdentity::default().spiffe_id(&identity, proxy, &zone) {
                Ok(new_id) => running.extend([Client {
                    new_id,
                    old_ids,
                    zone,
                    tags,
                }]),
                Err(error) => planner.obstacle(&proxy.key, format!("it would get no ID: {error}")),
            }
        }

        let mut by_tag = TagIndex::default();
        for client in &running {
            let tags = client.tags.iter();
            by_tag.push(tags.flat_map(|(tag, values)| values.iter().map(move |it| (tag, it))));
        }
        Clients {
            mesh: mesh.to_owned(),
            zones: running.iter().map(|it| it.zone.clone()).collect(),
            running: running.into_iter().collect(),
            by_tag,
        }
    }

    /// The positions of the running clients whose new IDs match.
    fn with_new_id(&self, kind: MatchType, id: &str) -> Range<usize> {
        let start = self.running.partition_point(|it| it.new_id.as_str() < id);
        let count = self.running[start..].partition_point(|it| match kind {
            MatchType::Exact => it.new_id == id,
            MatchType::Prefix => it.new_id.starts_with(id),
        });
        start..start + count
    }

    /// The running clients at these positions, and all that would share an ID with one of them.
    fn sharing_ids(&self, positions: impl Iterator<Item = usize>) -> Vec<&Client> {
        let ids = BTreeSet::from_iter(positions.map(|at| &self.running[at].new_id));
        ids.into_iter()
            .flat_map(|id| &self.running[self.with_new_id(MatchType::Exact, id)])
            .collect()
    }

    /// The running clients that a selector may match, and all that would share an ID with one.
    pub(super) fn candidates<'t>(&self, selectors: impl Iterator<Item = &'t Tags>) -> Vec<&Client> {
        let positions = selectors.flat_map(|tags| self.by_tag.candidates(tags));
        self.sharing_ids(positions.copied())
    }

    /// The start of all new IDs in a zone.
    pub(super) fn prefix(&self, zone: &str) -> String {
        format!("spiffe://{}", trust_domain(&self.mesh, zone))
    }

    /// The instances of a service that may start later: its workloads in the other zones, and one
    /// that is named after it.
    pub(super) fn absent(&self, service: &str) -> Vec<Client> {
        let workload = dns_label(std::iter::once(&service.to_owned()));
        let client = |zone: &String| Client {
            new_id: format!("{}/workload/{workload}", self.prefix(zone)),
            old_ids: [format!("spiffe://{}/{service}", self.mesh)].into(),
            zone: zone.clone(),
            tags: TagSet::from([
                (TAG_SERVICE.to_owned(), [service.to_owned()].into()),
                (ZONE.to_owned(), [zone.clone()].into()),
            ]),
        };
        let mut all = Vec::new();
        for at in self.by_tag.with_value(TAG_SERVICE, service) {
            let known = &self.running[*at];
            let others = self.zones.iter().filter(|zone| **zone != known.zone);
            all.extend(others.map(|zone| self.moved(known, zone)));
        }
        all.extend(self.zones.iter().map(client));
        let mut seen = BTreeSet::new();
        all.retain(|it| {
            self.with_new_id(MatchType::Exact, &it.new_id).is_empty()
                && seen.insert(it.new_id.clone())
        });
        all
    }

    /// The same client in another zone.
    fn moved(&self, client: &Client, zone: &str) -> Client {
        let mut tags = client.tags.clone();
        tags.insert(ZONE.to_owned(), [zone.to_owned()].into());
        Client {
            new_id: client
                .new_id
                .replacen(&self.prefix(&client.zone), &self.prefix(zone), 1),
            old_ids: client.old_ids.clone(),
            zone: zone.to_owned(),
            tags,
        }
    }

    /// The service, or its start, in an ID that only the mesh's CA issues.
    fn old_service<'i>(&self, id: &'i str) -> Option<&'i str> {
        id.strip_prefix(&format!("spiffe://{}/", self.mesh))
    }

    /// The patterns for the new IDs of the clients whose old IDs a pattern matches.
    fn successors(&self, old: &ValueMatch, service: &str) -> Result<Vec<ValueMatch>, SharedId> {
        let of_zone = |zone: &String| ValueMatch {
            kind: old.kind,
            value: format!("{}/workload/{service}", self.prefix(zone)),
        };
        let mut all = Vec::from_iter(self.zones.iter().map(of_zone));

        // Only the clients that the old pattern or a new one matches can change the result.
        let mut matched = match old.kind {
            MatchType::Exact => self.by_tag.with_value(TAG_SERVICE, service).to_vec(),
            MatchType::Prefix => self.by_tag.with_prefix(TAG_SERVICE, service),
        };
        matched.extend(
            all.iter()
                .flat_map(|new| self.with_new_id(new.kind, &new.value)),
        );
        let absent = self.absent(service);
        let running = self.sharing_ids(matched.into_iter());
        let is_meant = |client: &Client| client.old_ids.iter().any(|id| fits(old, id));
        let meant = by_new_id(running.into_iter().chain(&absent), is_meant)?;

        all.retain(|new| {
            meant
                .iter()
                .all(|(id, (_, is_meant))| *is_meant || !fits(new, id))
        });
        for (id, (_, is_meant)) in meant {
            if is_meant && !all.iter().any(|new| fits(new, id)) {
                all.push(ValueMatch {
                    kind: MatchType::Exact,
                    value: id.to_owned(),
                });
            }
        }
        Ok(all)
    }

    /// Repeats each match of an old ID with the new ones.
    pub(super) fn add_new_ids(&self, planner: &mut Planner<'_>) {
        edit_matches(planner, &LISTS, |planner, policy, list| {
            for item in list.clone() {
                let Ok(old) = ValueMatch::deserialize(&item["spiffeID"]) else {
                    continue;
                };
                let Some(service) = self.old_service(&old.value) else {
                    let is_for_all = fits(&old, &format!("spiffe://{}/", self.mesh));
                    if !is_for_all && !self.with_new_id(old.kind, &old.value).is_empty() {
                        let reason = format!("{} matches no client now, and would then", old.value);
                        planner.obstacle(policy, reason);
                    }
                    continue;
                };
                match self.successors(&old, service) {
                    Ok(all) => list.extend(all.iter().map(|new| {
                        let mut repeated = item.clone();
                        repeated["spiffeID"] = json!(new);
                        repeated
                    })),
                    Err(error) => planner.obstacle(policy, error),
                }
            }
        });
    }

    /// A prefix that allows the whole mesh also matches the new IDs of every later zone, whereas
    /// denials name only the known zones. So it is replaced with the prefixes of those.
    pub(super) fn narrow_prefixes(&self, planner: &mut Planner<'_>) {
        let permissions = planner.list(Kind::MeshTrafficPermission);
        let specs = permissions.iter().filter_map(|it| it.view::<PolicySpec>());
        if specs.flat_map(|spec| &spec.rules).all(|rule| {
            rule.default
                .tree_if_mentions("deny")
                .is_none_or(|conf| conf["deny"].items().iter().all(is_address_item))
        }) {
            return;
        }
        let any_id = format!("spiffe://{}/", self.mesh);
        edit_matches(planner, &[ALLOW, ALLOW_WITH_SHADOW], |_, _, list| {
            for mut item in std::mem::take(list) {
                if !ValueMatch::deserialize(&item["spiffeID"]).is_ok_and(|it| fits(&it, &any_id)) {
                    list.push(item);
                    continue;
                }
                for zone in &self.zones {
                    item["spiffeID"]["value"] = self.prefix(zone).into();
                    list.push(item.clone());
                }
            }
        });
    }

    pub(super) fn remove_old_ids(&self, planner: &mut Planner<'_>) {
        let is_new = |item: &Value| self.old_service(item["spiffeID"]["value"].text()).is_none();
        edit_matches(planner, &LISTS, |_, _, list| {
            // A rule without matches would apply to every client.
            if list.iter().any(is_new) {
                list.retain(is_new);
            }
        });
    }
}

fn edit_matches(
    planner: &mut Planner<'_>,
    lists: &[&str],
    edit: impl Fn(&mut Planner<'_>, &Key, &mut Vec<Value>),
) {
    for policy in Vec::from_iter(policy_kinds().flat_map(|kind| planner.list(kind))) {
        if policy
            .view::<PolicySpec>()
            .is_none_or(|spec| spec.rules.is_empty())
        {
            continue;
        }
        let mut spec = policy.spec.parsed();
        for rule in items_mut(&mut spec, "/rules") {
            for pointer in lists {
                if let Some(Value::Array(list)) = rule.pointer_mut(pointer) {
                    edit(planner, &policy.key, list);
                }
            }
        }
        planner.update(&policy, &spec);
    }
}
