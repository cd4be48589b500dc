//! The older policies, which find proxies by the tags of their inbounds (reference: legacy contract §1.3).

use crate::select::tags_match;
use ikada_model::{Dataplane, Resource, Tags};
use serde::Deserialize;
use std::cmp::Reverse;

/// Lists of selectors: `selectors` of policies on proxies, the others of policies on connections.
const LISTS: [&str; 3] = ["selectors", "sources", "destinations"];

fn selectors(policy: &Resource, list: &str) -> Vec<Tags> {
    policy.spec.value()[list].as_array().into_iter().flatten().filter_map(|selector| Tags::deserialize(selector.get("match")?).ok()).collect()
}

/// The clients of a policy on connections.
pub fn sources(policy: &Resource) -> Vec<Tags> {
    selectors(policy, "sources")
}

/// More tags count for more, then more of them that are no wildcard.
fn rank(selector: &Tags) -> (usize, usize) {
    (selector.len(), selector.values().filter(|value| *value != "*").count())
}

/// Each policy once for every destination of it that selects these tags.
fn destined<'a>(policies: impl Iterator<Item = &'a Resource>, tags: &Tags) -> impl Iterator<Item = (&'a Resource, Tags)> {
    policies.flat_map(|policy| selectors(policy, "destinations").into_iter().map(move |s| (policy, s))).filter(|(_, s)| tags_match(s, tags))
}

/// The policy with the closest destination for an inbound, then the youngest, then the first (§2.4).
pub fn best_for_inbound<'a>(policies: impl Iterator<Item = &'a Resource>, tags: &Tags) -> Option<&'a Resource> {
    destined(policies, tags).min_by_key(|(policy, selector)| Reverse((rank(selector), policy.creation_time))).map(|(policy, _)| policy)
}

/// All policies for an inbound, that with the closest first source first, then the youngest (§2.5).
pub fn all_for_inbound<'a>(policies: impl Iterator<Item = &'a Resource>, tags: &Tags) -> Vec<&'a Resource> {
    let mut all: Vec<&Resource> = destined(policies, tags).map(|(policy, _)| policy).collect();
    all.sort_by_cached_key(|policy| Reverse((sources(policy).first().map(rank), policy.creation_time)));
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
    use ikada_model::{Json, Key, Kind};
    use serde_json::{Value, json};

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
