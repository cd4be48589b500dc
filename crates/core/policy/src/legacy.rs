//! Matches the legacy policies, which select proxies and services by tags. They are never merged:
//! the closest match wins.

pub mod addresses;
mod attachments;
mod cautions;
mod connections;

use crate::select::tags_match;
pub use attachments::{Attachment, OlderPolicies};
pub use cautions::cautions;
pub use connections::{Connections, PASS_THROUGH};
use ikada_model::{Dataplane, JsonExt, Resource, Tags, kinds::selectors::ends};
use std::{cmp::Reverse, ops::Add, sync::Arc};

/// The clients of a policy on connections, or the `selectors` of a policy on whole proxies.
pub fn sources(policy: &Resource) -> impl Iterator<Item = &Tags> {
    ends(policy).0.iter().map(|selector| &selector.tags)
}

/// The servers of a policy on connections.
pub fn destinations(policy: &Resource) -> impl Iterator<Item = &Tags> {
    ends(policy).1.iter().map(|selector| &selector.tags)
}

/// How close a match is. More tags count for more, then more of them that are no wildcard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rank {
    tags: usize,
    exact: usize,
}

impl Add for Rank {
    type Output = Rank;
    fn add(self, other: Rank) -> Rank {
        Rank {
            tags: self.tags + other.tags,
            exact: self.exact + other.exact,
        }
    }
}

/// The rank of a selector.
pub fn rank(selector: &Tags) -> Rank {
    Rank {
        tags: selector.len(),
        exact: selector.values().filter(|value| *value != "*").count(),
    }
}

/// The sets of tags that selectors see of a proxy: that of each inbound, and that of its gateway.
pub fn tags_of(dataplane: &Dataplane) -> Vec<&Tags> {
    let networking = &dataplane.networking;
    networking
        .inbound
        .iter()
        .map(|i| &i.tags)
        .chain(networking.gateway.iter().map(|g| &g.tags))
        .collect()
}

/// The rank of the closest selector that matches one of the sets of tags.
pub fn best_rank<'a>(selectors: impl Iterator<Item = &'a Tags>, own: &[&Tags]) -> Option<Rank> {
    selectors
        .filter(|selector| selector.is_empty() || own.iter().any(|tags| tags_match(selector, tags)))
        .map(rank)
        .max()
}

/// The closer match wins, then the newer policy, then the first name.
fn is_better(a: (Rank, &Resource), b: (Rank, &Resource)) -> bool {
    (a.0, a.1.creation_time, Reverse(a.1.name())) > (b.0, b.1.creation_time, Reverse(b.1.name()))
}

/// The TrafficTrace or ProxyTemplate of a proxy. One without selectors matches every proxy, with
/// the lowest rank.
pub fn for_proxy<'a>(
    policies: impl Iterator<Item = &'a Arc<Resource>>,
    dataplane: &Dataplane,
) -> Option<&'a Arc<Resource>> {
    let own = std::cell::LazyCell::new(|| tags_of(dataplane));
    let ranked = policies.filter_map(|policy| {
        crate::budget::for_kind(policy.kind(), || {
            crate::budget::steps(1 + own.len() * ends(policy).0.len() / 4)
        });
        Some((
            best_rank(sources(policy), &own)
                .or(sources(policy).next().is_none().then(Rank::default))?,
            policy,
        ))
    });
    ranked
        .reduce(|a, b| {
            if is_better((b.0, b.1), (a.0, a.1)) {
                b
            } else {
                a
            }
        })
        .map(|(_, policy)| policy)
}

/// Each policy once for every destination of it that selects these tags.
fn destined<'a>(
    policies: impl Iterator<Item = &'a Resource>,
    tags: &Tags,
) -> impl Iterator<Item = (&'a Resource, &'a Tags)> {
    policies
        .flat_map(|policy| destinations(policy).map(move |s| (policy, s)))
        .filter(|(_, s)| tags_match(s, tags))
}

/// The policy with the closest destination for an inbound, then the youngest, then the first.
pub fn best_for_inbound<'a>(
    policies: impl Iterator<Item = &'a Resource>,
    tags: &Tags,
) -> Option<&'a Resource> {
    destined(policies, tags)
        .min_by_key(|(policy, selector)| Reverse((rank(selector), policy.creation_time)))
        .map(|(policy, _)| policy)
}

/// All policies for an inbound, that with the closest first source first, then the youngest.
pub fn all_for_inbound<'a>(
    policies: impl Iterator<Item = &'a Resource>,
    tags: &Tags,
) -> Vec<&'a Resource> {
    let mut all: Vec<&Resource> = destined(policies, tags).map(|(policy, _)| policy).collect();
    all.sort_by_cached_key(|policy| {
        Reverse((sources(policy).next().map(rank), policy.creation_time))
    });
    all
}

/// The selectors of a legacy policy.
pub struct Selectors(Vec<Tags>);

impl Selectors {
    /// Of a policy.
    pub fn of(policy: &Resource) -> Selectors {
        let of_gateways = policy.spec.value()["selectors"].items().iter();
        let of_gateways = of_gateways
            .filter(|_| ends(policy).0.is_empty())
            .filter_map(|selector| serde_json::from_value(selector["match"].clone()).ok());
        Selectors(
            sources(policy)
                .chain(destinations(policy))
                .cloned()
                .chain(of_gateways)
                .collect(),
        )
    }
    /// Whether they select a proxy, by itself or as one end of a connection.
    pub fn select(&self, dataplane: &Dataplane) -> bool {
        tags_of(dataplane)
            .into_iter()
            .any(|tags| self.0.iter().any(|selector| tags_match(selector, tags)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Kind};
    use serde_json::{Value, json};

    #[test]
    fn the_closest_permission_counts_and_ties_are_told() {
        let permission = |name: &str, service: &str| {
            Resource::new(
                Key::new(Kind::TrafficPermission, "m", name),
                Json::from_value(
                    &json!({"destinations": [{"match": {"kuma.io/service": service}}]}),
                ),
            )
        };
        let all = [permission("all", "*"), permission("web", "web")];
        let best = |service: &str| {
            best_for_inbound(
                all.iter(),
                &Tags::from([("kuma.io/service".into(), service.into())]),
            )
            .unwrap()
            .name()
        };
        assert_eq!(["web", "db"].map(best), ["web", "all"]);
        let mesh = Resource::new(Key::new(Kind::Mesh, "", "m"), Json::default());
        let world = crate::testing::world([&all[..], &[mesh]].concat());
        let written = [
            permission("web", "web"),
            permission("db", "db"),
            permission("again", "web"),
        ];
        assert_eq!(
            written.map(|p| cautions(&world, &p.key, &p.spec).len()),
            [0, 0, 1]
        );
    }

    #[test]
    fn all_tags_of_a_selector_are_on_one_inbound() {
        let networking = json!({
            "address": "10.0.0.1",
            "inbound": [
                {"port": 1, "tags": {"kuma.io/service": "a", "v": "1"}},
                {"port": 2, "tags": {"kuma.io/service": "b"}},
            ],
        });
        let dataplane = Resource::new(
            Key::new(Kind::Dataplane, "m", "d"),
            Json::from_value(&json!({ "networking": networking })),
        );
        let dataplane = dataplane.view::<Dataplane>().unwrap();
        let selects = |spec: Value| {
            Selectors::of(&Resource::new(
                Key::new(Kind::Retry, "m", "r"),
                Json::from_value(&spec),
            ))
            .select(dataplane)
        };
        let of = |list: &str, tags: Value| json!({ list: [{ "match": tags }] });
        assert!(selects(of(
            "sources",
            json!({"kuma.io/service": "a", "v": "*"})
        )));
        assert!(selects(of("destinations", json!({"kuma.io/service": "b"}))));
        assert!(selects(of("sources", json!({"kuma.io/service": "*"}))));
        assert!(!selects(of(
            "sources",
            json!({"kuma.io/service": "b", "v": "1"})
        )));
        assert!(!selects(json!({})));
    }
}
