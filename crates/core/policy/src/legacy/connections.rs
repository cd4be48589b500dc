//! Chooses the legacy policies of a client's outbounds.

use super::{Rank, best_rank, destinations, is_better, rank, sources};
use crate::budget;
use ikada_model::{
    Kind, Resource, Tags,
    kinds::traffic_route::{TrafficRoute, resolve},
    labels::TAG_SERVICE,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The destination that stands for all traffic that a transparent proxy passes through.
pub const PASS_THROUGH: &str = "pass_through";

/// The least bytes of one more destination of an outbound: its tags, its weight in the listener,
/// and its cluster.
const SHARE_BYTES: usize = 2048;

/// The best policy of each kind for each service that policies name, and for `*`.
#[derive(Default)]
pub struct Connections(BTreeMap<Kind, BTreeMap<String, (Rank, Arc<Resource>)>>);

impl Connections {
    /// The kinds that clients apply.
    pub const KINDS: [Kind; 7] = [
        Kind::TrafficRoute,
        Kind::TrafficLog,
        Kind::Timeout,
        Kind::RateLimit,
        Kind::HealthCheck,
        Kind::CircuitBreaker,
        Kind::Retry,
    ];

    /// Of a client with these sets of tags.
    pub fn of<'w>(policies: impl Iterator<Item = &'w Arc<Resource>>, own: &[&Tags]) -> Connections {
        let mut all = Connections::default();
        for policy in policies {
            budget::for_kind(policy.kind(), || {
                budget::steps(1 + own.len() * policy.spec.text().len() / 256)
            });
            let Some(source) = best_rank(sources(policy), own) else {
                continue;
            };
            // A client knows only the name of the service that it calls.
            for (selector, service) in destinations(policy)
                .filter(|tags| tags.len() == 1)
                .filter_map(|tags| Some((tags, tags.get(TAG_SERVICE)?)))
            {
                let best = all.0.entry(policy.kind()).or_default();
                let rank = source + rank(selector);
                if best.get(service).is_none_or(|(other_rank, other)| {
                    is_better((rank, policy), (*other_rank, other))
                }) {
                    budget::for_kind(policy.kind(), || budget::bytes(128 + service.len()));
                    best.insert(service.clone(), (rank, policy.clone()));
                }
            }
        }
        all
    }

    /// The policy of a kind that applies to calls of a service.
    pub fn winner(&self, kind: Kind, service: &str) -> Option<&Arc<Resource>> {
        let best = self.0.get(&kind)?;
        let found = [service, "*"].into_iter().filter_map(|name| best.get(name));
        found
            .reduce(|a, b| {
                if is_better((b.0, &b.1), (a.0, &a.1)) {
                    b
                } else {
                    a
                }
            })
            .map(|(_, policy)| policy)
    }

    /// Some policy of the kind selects the client.
    pub fn has(&self, kind: Kind) -> bool {
        self.0.contains_key(&kind)
    }

    /// The number of entries, as a measure of its size.
    pub fn entries(&self) -> usize {
        self.0.values().map(BTreeMap::len).sum()
    }

    /// Charges for every further destination that TrafficRoutes give these outbounds, before the
    /// first of them is built.
    pub fn charge_splits<'t>(&self, outbounds: impl Iterator<Item = &'t Tags>) {
        let routes = outbounds.filter_map(|tags| {
            self.winner(Kind::TrafficRoute, tags.get(TAG_SERVICE)?)?
                .view::<TrafficRoute>()
        });
        for TrafficRoute { conf, .. } in routes {
            let shares = conf.shares().count()
                + conf
                    .http
                    .iter()
                    .map(|http| http.shares().count())
                    .sum::<usize>();
            budget::for_kind(Kind::TrafficRoute, || {
                budget::bytes(SHARE_BYTES * shares.saturating_sub(1))
            });
        }
    }

    /// The services that HealthChecks, CircuitBreakers and Retries apply to: those that the
    /// outbounds lead to by default. As in Kuma, a service that only a rule of `http` names is not
    /// among them.
    pub fn reached<'t>(&self, outbounds: impl Iterator<Item = &'t Tags>) -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        for (tags, service) in outbounds.filter_map(|tags| Some((tags, tags.get(TAG_SERVICE)?))) {
            let Some(route) = self
                .winner(Kind::TrafficRoute, service)
                .and_then(|route| route.view::<TrafficRoute>())
            else {
                all.insert(service.clone());
                continue;
            };
            budget::for_kind(Kind::TrafficRoute, || {
                budget::steps(4 * (1 + route.conf.split.len()))
            });
            let named = route
                .conf
                .split
                .iter()
                .map(|share| &share.destination)
                .chain([&route.conf.destination])
                .filter(|to| !to.is_empty());
            all.extend(named.filter_map(|to| resolve(to, tags).remove(TAG_SERVICE)));
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Timestamp};
    use serde_json::{Value, json};

    fn policy(
        kind: Kind,
        name: &str,
        created: i64,
        source: Value,
        service: &str,
        conf: Value,
    ) -> Arc<Resource> {
        let spec = json!({
            "sources": [{"match": source}],
            "destinations": [{"match": {TAG_SERVICE: service}}],
            "conf": conf,
        });
        let mut resource = Resource::new(Key::new(kind, "m", name), Json::from_value(&spec));
        resource.creation_time = Timestamp(created);
        Arc::new(resource)
    }

    fn tags(value: Value) -> Tags {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn more_tags_win_then_exact_values_then_the_newer_then_the_first_name() {
        let own = tags(json!({TAG_SERVICE: "cli", "team": "front"}));
        let timeout = |name: &str, created: i64, source: Value, service: &str| {
            policy(Kind::Timeout, name, created, source, service, json!({}))
        };
        let any = || json!({TAG_SERVICE: "*"});
        let cli = || json!({TAG_SERVICE: "cli"});
        let all = [
            timeout("more-tags", 1, json!({TAG_SERVICE: "*", "team": "*"}), "a"),
            timeout("exact", 2, cli(), "a"),
            timeout(
                "absent-tag",
                3,
                json!({TAG_SERVICE: "cli", "colour": "*"}),
                "a",
            ),
            timeout("exact-source", 4, cli(), "*"),
            timeout("newer", 5, any(), "b"),
            timeout("older", 3, any(), "c"),
            timeout("second", 6, cli(), "d"),
            timeout("first", 6, cli(), "d"),
        ];
        let connections = Connections::of(all.iter(), &[&own]);
        let winners = ["a", "b", "c", "d", "e"]
            .map(|service| connections.winner(Kind::Timeout, service).unwrap().name());
        assert_eq!(
            winners,
            [
                "more-tags",
                "newer",
                "exact-source",
                "first",
                "exact-source"
            ]
        );
        assert!(connections.winner(Kind::Retry, "a").is_none());
    }

    #[test]
    fn splits_times_outbounds_are_charged() {
        let split: Vec<Value> = (0..400)
            .map(
                |n| json!({"weight": 1, "destination": {TAG_SERVICE: "*", "shard": n.to_string()}}),
            )
            .collect();
        let all = [policy(
            Kind::TrafficRoute,
            "r",
            1,
            json!({TAG_SERVICE: "*"}),
            "*",
            json!({"http": [{"split": split}]}),
        )];
        let own = tags(json!({TAG_SERVICE: "cli"}));
        let connections = Connections::of(all.iter(), &[&own]);
        let charge = |outbounds| {
            budget::run(budget::Limits::PROXY, || {
                connections.charge_splits(std::iter::repeat_n(&own, outbounds))
            })
        };
        assert_eq!(
            (charge(100), charge(1000).unwrap_err().kinds),
            (Ok(()), vec![Kind::TrafficRoute])
        );
    }

    #[test]
    fn reached_services_follow_the_default_route() {
        let conf = json!({
            "destination": {TAG_SERVICE: "new"},
            "http": [{"destination": {TAG_SERVICE: "beta"}}],
        });
        let all = [policy(
            Kind::TrafficRoute,
            "r",
            1,
            json!({TAG_SERVICE: "*"}),
            "old",
            conf,
        )];
        let [own, old, db] =
            ["cli", "old", "db"].map(|service| tags(json!({TAG_SERVICE: service})));
        assert_eq!(
            Vec::from_iter(Connections::of(all.iter(), &[&own]).reached([&old, &db].into_iter())),
            ["db", "new"]
        );
    }
}
