//! The older policies, which find proxies by the tags of their inbounds.

mod attachments;

use crate::select::tags_match;
pub use attachments::{Attachment, OlderPolicies};
use ikada_model::{Dataplane, Json, Key, Kind, Mesh, Resource, Tags, View, kinds::mesh_gateway::Selector, mesh::MeshServicesMode};
use ikada_world::World;
use serde::Deserialize;
use std::cmp::Reverse;

/// Lists of selectors: `selectors` of policies on proxies, the others of policies on connections.
const LISTS: [&str; 3] = ["selectors", "sources", "destinations"];
/// Destinations of a written policy that are compared with those of the others.
const COMPARED: usize = 32;

fn selectors(policy: &Resource, list: &str) -> Vec<Tags> {
    policy.spec.value()[list].as_array().into_iter().flatten().filter_map(|selector| Tags::deserialize(selector.get("match")?).ok()).collect()
}

/// Both ends of a policy that acts on inbounds.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Ends {
    sources: Vec<Selector>,
    destinations: Vec<Selector>,
}

impl View for Ends {
    const KIND: Kind = Kind::TrafficPermission;
    fn reads(kind: Kind) -> bool {
        matches!(kind, Kind::TrafficPermission | Kind::FaultInjection | Kind::RateLimit)
    }
}

/// The clients of a policy that acts on inbounds.
pub fn sources(policy: &Resource) -> impl Iterator<Item = &Tags> {
    policy.view::<Ends>().into_iter().flat_map(|ends| &ends.sources).map(|s| &s.tags)
}

/// Its inbounds.
pub fn destinations(policy: &Resource) -> impl Iterator<Item = &Tags> {
    policy.view::<Ends>().into_iter().flat_map(|ends| &ends.destinations).map(|s| &s.tags)
}

/// What the writer of a policy that acts on inbounds should know; nothing for other kinds.
pub fn cautions(world: &World, key: &Key, spec: &Json) -> Vec<String> {
    let mut all = Vec::new();
    if Ends::reads(key.kind)
        && world.mesh(&key.mesh).and_then(|m| m.view::<Mesh>()).is_some_and(|m| m.mesh_services.mode == MeshServicesMode::Exclusive)
    {
        all.push(format!("{0}: it has no effect on proxies with unified naming, which take a Mesh{0}", key.kind));
    }
    if key.kind == Kind::TrafficPermission {
        let policy = Resource::new(key.clone(), spec.clone());
        let own: Vec<&Tags> = destinations(&policy).take(COMPARED).collect();
        let rival = world.list_in(key.kind, &key.mesh).find(|other| other.key != *key && destinations(other).any(|a| own.iter().any(|b| tie(a, b))));
        all.extend(rival.map(|r| {
            format!("destinations: {:?} may match an inbound as closely as this policy, and then only the newer one applies in each zone", r.name())
        }));
    }
    all
}

/// Both have the same rank, and some inbound may fit both.
fn tie(a: &Tags, b: &Tags) -> bool {
    rank(a) == rank(b) && a.iter().all(|(key, value)| b.get(key).is_none_or(|other| value == other || value == "*" || other == "*"))
}

/// More tags count for more, then more of them that are no wildcard.
fn rank(selector: &Tags) -> (usize, usize) {
    (selector.len(), selector.values().filter(|value| *value != "*").count())
}

/// Each policy once for every destination of it that selects these tags.
fn destined<'a>(policies: impl Iterator<Item = &'a Resource>, tags: &Tags) -> impl Iterator<Item = (&'a Resource, &'a Tags)> {
    policies.flat_map(|policy| destinations(policy).map(move |s| (policy, s))).filter(|(_, s)| tags_match(s, tags))
}

/// The policy with the closest destination for an inbound, then the youngest, then the first.
pub fn best_for_inbound<'a>(policies: impl Iterator<Item = &'a Resource>, tags: &Tags) -> Option<&'a Resource> {
    destined(policies, tags).min_by_key(|(policy, selector)| Reverse((rank(selector), policy.creation_time))).map(|(policy, _)| policy)
}

/// All policies for an inbound, that with the closest first source first, then the youngest.
pub fn all_for_inbound<'a>(policies: impl Iterator<Item = &'a Resource>, tags: &Tags) -> Vec<&'a Resource> {
    let mut all: Vec<&Resource> = destined(policies, tags).map(|(policy, _)| policy).collect();
    all.sort_by_cached_key(|policy| Reverse((sources(policy).next().map(rank), policy.creation_time)));
    all
}

/// Whom an older policy speaks about.
pub struct Selectors(Vec<Tags>);

impl Selectors {
    /// Of a policy.
    pub fn of(policy: &Resource) -> Selectors {
        Selectors(LISTS.iter().flat_map(|list| selectors(policy, list)).collect())
    }
    /// Whether it speaks about a proxy, by itself or as one end of a connection.
    pub fn select(&self, dataplane: &Dataplane) -> bool {
        let networking = &dataplane.networking;
        let mut own = networking.inbound.iter().map(|i| &i.tags).chain(networking.gateway.iter().map(|g| &g.tags));
        own.any(|tags| self.0.iter().any(|selector| tags_match(selector, tags)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn the_closest_permission_counts_and_ties_are_told() {
        let permission = |name: &str, service: &str| {
            Resource::new(
                Key::new(Kind::TrafficPermission, "m", name),
                Json::from_value(&json!({"destinations": [{"match": {"kuma.io/service": service}}]})),
            )
        };
        let all = [permission("all", "*"), permission("web", "web")];
        let best = |service: &str| best_for_inbound(all.iter(), &Tags::from([("kuma.io/service".into(), service.into())])).unwrap().name();
        assert_eq!(["web", "db"].map(best), ["web", "all"]);
        let world = crate::testing::world(all.to_vec());
        let written = [permission("web", "web"), permission("db", "db"), permission("again", "web")];
        assert_eq!(written.map(|p| cautions(&world, &p.key, &p.spec).len()), [0, 0, 1]);
    }

    #[test]
    fn all_tags_of_a_selector_are_on_one_inbound() {
        let networking = json!({"address": "10.0.0.1", "inbound": [{"port": 1, "tags": {"kuma.io/service": "a", "v": "1"}}, {"port": 2, "tags": {"kuma.io/service": "b"}}]});
        let dataplane = Resource::new(Key::new(Kind::Dataplane, "m", "d"), Json::from_value(&json!({ "networking": networking })));
        let dataplane = dataplane.view::<Dataplane>().unwrap();
        let selects = |spec: Value| Selectors::of(&Resource::new(Key::new(Kind::Retry, "m", "r"), Json::from_value(&spec))).select(dataplane);
        let of = |list: &str, tags: Value| json!({ list: [{ "match": tags }] });
        assert!(selects(of("sources", json!({"kuma.io/service": "a", "v": "*"}))));
        assert!(selects(of("destinations", json!({"kuma.io/service": "b"}))));
        assert!(selects(of("selectors", json!({"kuma.io/service": "*"}))));
        assert!(!selects(of("selectors", json!({"kuma.io/service": "b", "v": "1"}))));
        assert!(!selects(json!({})));
    }
}
