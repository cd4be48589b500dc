//! Says with SPIFFE IDs what `from` and TrafficPermissions say with tags.
//!
//! In `from` the last item about a client counts, and in `rules` any denial does. So policies
//! cannot be rewritten one by one. Each workload gets a permission with the outcome of all.
//!
//! Beside `rules`, `from` only denies, and only certificates of the mesh's CA. While those are in
//! use, the new permission also allows their IDs, and a second one denies by tags whom the old
//! permissions do not allow.

use super::{
    clients::{Client, Clients, SharedId, TagSet, by_new_id, has_tags},
    labels::of_workload,
    planner::{Planner, dns_label, proxies},
};
use crate::index::{OverlapIndex, PolicyScope, TagIndex};
use ikada_model::{
    Key, Kind, Labels, Resource, Tags, TargetRef, TargetRefKind,
    dataplane::Inbound,
    labels::{DISPLAY_NAME, TAG_SERVICE, WORKLOAD, ZONE},
};
use ikada_policy::{
    PolicySpec, Proxy,
    index::{candidate_policies, candidate_proxies},
    legacy::{best_for_inbound, destinations, sources},
    order,
    permission::denies,
    select::labels_match,
    selection,
    spec::{is_shadow, tags_of},
};
use ikada_world::World;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const KIND: Kind = Kind::MeshTrafficPermission;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Action {
    Allow,
    AllowWithShadowDeny,
    Deny,
}

impl Action {
    /// Its list in a rule.
    fn list(self) -> &'static str {
        match self {
            Action::Allow => "allow",
            Action::AllowWithShadowDeny => "allowWithShadowDeny",
            Action::Deny => "deny",
        }
    }
}

/// What the old permissions say about one inbound.
#[derive(Default, PartialEq)]
struct Access {
    /// The items, weakest first.
    items: Vec<(Tags, Action)>,
    /// A zone has written one of the items.
    is_of_zone: bool,
}

impl Access {
    fn action(&self, client: &TagSet) -> Action {
        let last = self.items.iter().rfind(|(tags, _)| has_tags(client, tags));
        last.map_or(Action::Deny, |(_, action)| *action)
    }

    /// Whether the IDs of all clients that may ever be denied are known. A denial by another tag
    /// than the service or the zone can match a workload of any name.
    fn names_its_denials(&self, zone: &str) -> bool {
        let stranger = TagSet::from([(ZONE.to_owned(), [zone.to_owned()].into())]);
        let last = self
            .items
            .iter()
            .rposition(|(tags, _)| has_tags(&stranger, tags));
        let is_in_id = |(tag, value): (&String, &String)| {
            tag == ZONE || tag == TAG_SERVICE && dns_label(std::iter::once(value)) == *value
        };
        let mut later = self.items.iter().skip(last.map_or(0, |at| at + 1));
        self.action(&stranger) == Action::Allow
            && later.all(|(tags, action)| *action != Action::Deny || tags.iter().all(is_in_id))
    }
}

struct Server<'w> {
    proxy: &'w Resource,
    inbound: &'w Inbound,
    access: Access,
}

fn enforced(world: &World) -> impl Iterator<Item = (&Resource, &PolicySpec)> {
    let all = world.list(KIND).filter(|policy| !is_shadow(policy));
    all.filter_map(|policy| Some((&**policy, policy.view::<PolicySpec>()?)))
}

fn without_wildcards(selector: &Tags) -> Tags {
    let mut tags = selector.clone();
    tags.retain(|_, value| value != "*");
    tags
}

/// The selectors of clients that can tell two instances of a service in one zone apart.
pub(super) fn narrow_client_selectors(world: &World) -> BTreeSet<Tags> {
    let items = enforced(world).flat_map(|(_, spec)| &spec.from);
    let legacy = world
        .list(Kind::TrafficPermission)
        .flat_map(|it| sources(it));
    let all = items.filter_map(|item| tags_of(&item.target_ref));
    all.chain(legacy.map(without_wildcards))
        .filter(|tags| tags.keys().any(|tag| tag != TAG_SERVICE && tag != ZONE))
        .collect()
}

fn servers<'w>(planner: &Planner<'_>, world: &'w World) -> Vec<Server<'w>> {
    let mut all = Vec::new();
    for proxy in proxies(world).filter_map(|(proxy, _)| Proxy::new(world, proxy)) {
        let candidates = candidate_policies(world, KIND, &proxy).into_iter();
        let selecting = candidates.filter(|it| !is_shadow(it)).filter_map(|policy| {
            let spec = policy.view::<PolicySpec>()?;
            let inbounds = proxy.select(world, policy, spec).ok()?.inbounds;
            (!inbounds.is_empty()).then_some((&**policy, spec, inbounds))
        });
        let selecting = order::stable_sort(selecting.collect(), |a, b| {
            order::policies((a.0, &a.1.target_ref), (b.0, &b.1.target_ref))
        });
        let networking = &proxy.dataplane.networking;
        for inbound in &networking.inbound {
            let address = networking.inbound_address(inbound);
            let mut access = Access::default();
            let mut has_rules = false;
            for (policy, spec, keys) in &selecting {
                if !keys
                    .iter()
                    .any(|key| key.port == inbound.port && key.address == address)
                {
                    continue;
                }
                has_rules |= !spec.rules.is_empty();
                for item in &spec.from {
                    let action = Action::deserialize(&item.conf["action"]).unwrap_or(Action::Deny);
                    access
                        .items
                        .extend(tags_of(&item.target_ref).map(|tags| (tags, action)));
                    access.is_of_zone |= planner.place_of(policy) != planner.options.home;
                }
            }
            if has_rules {
                // The items only deny here, and `check_denials` refuses those that matter.
                access = Access::default();
            } else if access.items.is_empty() {
                let legacy = candidate_policies(world, Kind::TrafficPermission, &proxy);
                let legacy = legacy.into_iter().map(|it| &**it);
                for source in best_for_inbound(legacy, &inbound.tags)
                    .into_iter()
                    .flat_map(sources)
                {
                    access
                        .items
                        .push((without_wildcards(source), Action::Allow));
                }
            }
            all.push(Server {
                proxy: proxy.resource,
                inbound,
                access,
            });
        }
    }
    all
}

/// The tags or labels by which the permissions select servers. One for the whole mesh has none.
fn server_selectors(planner: &Planner<'_>) -> BTreeSet<Tags> {
    let of_policy = |(policy, spec): (&Resource, &PolicySpec)| {
        let target = &spec.target_ref;
        let mut tags = tags_of(target).unwrap_or_else(|| target.labels.clone());
        if !policy.namespace().is_empty() || !target.name.is_empty() {
            tags.entry(WORKLOAD.to_owned()).or_default();
        }
        tags
    };
    let legacy = planner
        .world
        .list(Kind::TrafficPermission)
        .flat_map(|it| destinations(it));
    enforced(&planner.world)
        .map(of_policy)
        .chain(legacy.map(without_wildcards))
        .collect()
}

/// The names of the tags and labels in selectors of servers, by the service that a selector names.
type SelectorKeys<'s> = BTreeMap<Option<&'s String>, BTreeSet<&'s String>>;

fn selector_keys(selectors: &BTreeSet<Tags>) -> SelectorKeys<'_> {
    let mut keys = SelectorKeys::new();
    for selector in selectors {
        let of_service = keys.entry(selector.get(TAG_SERVICE)).or_default();
        of_service.extend(selector.keys());
    }
    keys
}

/// The references that may select a server, from the widest to the narrowest. Each has the labels
/// that the old permissions look at, so that it does not select a later version that they close.
fn references(server: &Server<'_>, keys: &SelectorKeys<'_>) -> Vec<TargetRef> {
    let mut all_labels = Labels::clone(&server.proxy.labels);
    all_labels.remove(DISPLAY_NAME);
    let own = |name: &str| Some((name.to_owned(), all_labels.get(name)?.clone()));
    let mut labels = of_workload(server.proxy);
    let service = server.inbound.tags.get(TAG_SERVICE);
    for names in [keys.get(&None), keys.get(&service)].into_iter().flatten() {
        labels.extend(names.iter().filter_map(|name| own(name)));
    }
    let mut in_zone = labels.clone();
    in_zone.extend(own(ZONE));
    let mut all = Vec::new();
    let widest = (!server.access.is_of_zone).then_some(labels);
    for labels in widest.into_iter().chain([in_zone, all_labels]) {
        all.extend(
            [String::new(), server.inbound.section()].map(|section_name| TargetRef {
                labels: labels.clone(),
                section_name,
                ..TargetRef::of(TargetRefKind::Dataplane)
            }),
        );
    }
    all
}

fn selects(target: &TargetRef, server: &Server<'_>) -> bool {
    labels_match(&target.labels, &server.proxy.labels)
        && (target.section_name.is_empty() || target.section_name == server.inbound.section())
}

/// The lists of a rule, each with the type and the value of its IDs.
#[derive(Clone, Default)]
struct Rule(BTreeMap<Action, BTreeSet<(&'static str, String)>>);

impl Rule {
    fn add(&mut self, action: Action, form: &'static str, id: &str) {
        self.0
            .entry(action)
            .or_default()
            .insert((form, id.to_owned()));
    }

    fn spec(&self, target: &TargetRef) -> Value {
        let mut conf = json!({});
        for (action, ids) in &self.0 {
            let item = |(form, id): &(&str, String)| {
                let id = json!({"type": form, "value": id});
                json!({"spiffeID": id})
            };
            conf[action.list()] = ids.iter().map(item).collect();
        }
        json!({"targetRef": target, "rules": [{"default": conf}]})
    }
}

/// The rule for the new IDs, and the same with the old IDs too.
fn rules(mesh: &str, access: &Access, clients: &Clients) -> Result<[Rule; 2], SharedId> {
    let named = access
        .items
        .iter()
        .filter_map(|(tags, _)| tags.get(TAG_SERVICE));
    let absent: Vec<Client> = named.flat_map(|service| clients.absent(service)).collect();
    let open: BTreeSet<&String> = clients
        .zones
        .iter()
        .filter(|zone| access.names_its_denials(zone))
        .collect();
    let is_open = open.len() == clients.zones.len();

    // The clients that no item selects by a tag have one action, which mostly needs no entry.
    let lists_others = match access.action(&TagSet::new()) {
        Action::Deny => !open.is_empty(),
        Action::Allow => !is_open,
        Action::AllowWithShadowDeny => true,
    };
    let running: Vec<&Client> = if lists_others {
        clients.running.iter().collect()
    } else {
        let selectors = access.items.iter().map(|(tags, _)| tags);
        clients.candidates(selectors.filter(|tags| !tags.is_empty()))
    };
    let all = running.into_iter().chain(&absent);

    let mut new = Rule::default();
    for (id, (client, action)) in by_new_id(all.clone(), |it| access.action(&it.tags))? {
        let is_listed = match action {
            Action::Deny => open.contains(&client.zone),
            Action::Allow => !open.contains(&client.zone),
            Action::AllowWithShadowDeny => true,
        };
        if is_listed {
            new.add(action, "Exact", id);
        }
    }
    for zone in open {
        new.add(Action::Allow, "Prefix", &clients.prefix(zone));
    }
    let mut both = new.clone();
    if is_open {
        // This prefix matches the new IDs too, and one with a final slash would be invalid.
        both.add(Action::Allow, "Prefix", &format!("spiffe://{mesh}"));
    } else {
        let allowed = all.filter(|client| access.action(&client.tags) != Action::Deny);
        for id in allowed.flat_map(|client| &client.old_ids) {
            both.add(Action::Allow, "Exact", id);
        }
    }
    Ok([new, both])
}

/// A permission that denies everybody, and then repeats the items. The old permissions that are
/// stronger than it repeat its last items, so the outcome is the same wherever it is sorted.
fn denial_by_tags(target: &TargetRef, access: &Access) -> Value {
    let item = |(tags, action): &(Tags, Action)| json!({"targetRef": crate::draft::proxies(tags), "default": {"action": action}});
    let first = (Tags::new(), Action::Deny);
    let from: Value = std::iter::once(&first)
        .chain(&access.items)
        .map(item)
        .collect();
    json!({"targetRef": target, "from": from})
}

/// The tags and labels of proxies on which a permission depends.
pub(super) fn telling_names(planner: &Planner<'_>) -> BTreeSet<String> {
    let selectors = narrow_client_selectors(&planner.world)
        .into_iter()
        .chain(server_selectors(planner));
    selectors.flat_map(Tags::into_keys).collect()
}

/// Whether two references may select one inbound, now or later.
fn may_overlap(a: &TargetRef, b: &TargetRef) -> bool {
    let agree = |a: &Tags, b: &Tags| {
        a.iter()
            .all(|(name, own)| b.get(name).is_none_or(|it| it == own))
    };
    let [own, other] = [a, b].map(|it| without_wildcards(&tags_of(it).unwrap_or_default()));
    agree(&own, &other) && agree(&a.labels, &b.labels)
}

fn scope_of(target: &TargetRef) -> PolicyScope {
    [Vec::from_iter(tags_of(target)), vec![target.labels.clone()]]
}

/// Refuses the denials that would lapse for a server that starts later. Any other such server gets
/// no permission, and so denies everybody.
fn check_denials(planner: &mut Planner<'_>) {
    let world = planner.original.clone();
    let allows = |spec: &PolicySpec| {
        let lists = [Action::Allow, Action::AllowWithShadowDeny].map(Action::list);
        spec.rules
            .iter()
            .map(|rule| rule.default.tree())
            .any(|conf| lists.iter().any(|list| conf[*list].is_array()))
    };
    let allowing = Vec::from_iter(enforced(&world).filter(|(_, spec)| allows(spec)));
    let index = OverlapIndex::of(allowing.iter().map(|(_, spec)| scope_of(&spec.target_ref)));
    let mut is_label_missing = BTreeMap::new();

    for (policy, spec) in enforced(&world) {
        if !spec.from.iter().any(|item| denies(&item.conf)) {
            continue;
        }
        let target = &spec.target_ref;
        let candidates = index.candidates(&scope_of(target)).into_iter();
        if let Some((other, _)) = candidates
            .map(|at| allowing[at])
            .find(|it| may_overlap(target, &it.1.target_ref))
        {
            let reason = format!(
                "its `from` denies clients that the `rules` of {:?} may allow. Write both in the \
                 same form",
                other.display_name()
            );
            planner.obstacle(&policy.key, reason);
        }
        let mut names = target.tags.keys().chain(target.labels.keys());
        let is_unknown = |name: &String| {
            name != TAG_SERVICE
                && *is_label_missing
                    .entry(name.clone())
                    .or_insert_with(|| proxies(&planner.world).any(|it| it.0.label(name).is_none()))
        };
        let is_by_name = target.kind == TargetRefKind::Dataplane && !target.name.is_empty();
        if (is_by_name || names.any(is_unknown))
            && candidate_proxies(&world, policy)
                .all(|proxy| selection(&world, proxy, policy).is_empty())
        {
            let reason =
                "it denies clients of proxies that do not run now. Start one, or delete it";
            planner.obstacle(&policy.key, reason);
        }
    }
}

/// Creates the new permissions. Returns the spec that each has once the old IDs are gone.
pub(super) fn add(planner: &mut Planner<'_>, clients: &Clients) -> Vec<(Key, Value)> {
    let world = planner.world.clone();
    check_denials(planner);
    let servers = servers(planner, &world);
    let selectors = server_selectors(planner);
    let is_uniform = selectors.iter().all(Tags::is_empty)
        && servers
            .iter()
            .all(|it| it.access == servers[0].access && !it.access.is_of_zone);
    let keys = selector_keys(&selectors);
    let mut by_label = TagIndex::default();
    for server in &servers {
        by_label.push(server.proxy.labels.iter());
    }

    let mut is_pending = Vec::from_iter(servers.iter().map(|it| !it.access.items.is_empty()));
    let mut finals = Vec::new();
    for (position, server) in servers.iter().enumerate() {
        if !is_pending[position] {
            continue;
        }

        let access = &server.access;
        let is_exact = |target: &TargetRef| {
            let others = by_label.candidates(&target.labels).iter();
            others
                .map(|at| &servers[*at])
                .all(|other| !selects(target, other) || other.access == *access)
        };
        let whole_mesh = is_uniform.then(|| TargetRef::of(TargetRefKind::Mesh));
        let mut candidates = whole_mesh.into_iter().chain(references(server, &keys));
        let Some(target) = candidates.find(is_exact) else {
            let reason = "it has other permissions than a proxy with the same labels. Give one \
                          of them another label";
            planner.obstacle(&server.proxy.key, reason);
            continue;
        };
        for at in by_label.candidates(&target.labels) {
            is_pending[*at] &= !selects(&target, &servers[*at]);
        }

        let [new, both] = match rules(planner.mesh_name, access, clients) {
            Ok([new, _]) if new.0.is_empty() => continue,
            Ok(rules) => rules,
            Err(error) => {
                planner.obstacle(&server.proxy.key, error);
                continue;
            }
        };
        let name = target.labels.get(WORKLOAD).map_or("all", String::as_str);
        let key = planner.create(KIND, &format!("clients-of-{name}"), &both.spec(&target));
        if access.items.iter().all(|(tags, _)| !tags.is_empty()) {
            let name = format!("{}-by-tags", key.name);
            planner.create(KIND, &name, &denial_by_tags(&target, access));
        }
        finals.push((key, new.spec(&target)));
    }
    if !finals.is_empty() {
        planner.note(
            "The permissions clients-of-NAME are written for the workloads and zones that run \
             now. A later one may be denied, as a client or a server, until you add it.",
        );
    }
    finals
}

/// Deletes the permissions by tags.
pub(super) fn remove_old(planner: &mut Planner<'_>) {
    let world = planner.world.clone();
    for (policy, _) in enforced(&world).filter(|(_, spec)| spec.rules.is_empty()) {
        planner.delete(&policy.key);
    }
    for policy in world.list(Kind::TrafficPermission) {
        planner.delete(&policy.key);
    }
}
