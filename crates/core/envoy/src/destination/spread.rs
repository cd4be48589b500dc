//! Which endpoints of a destination a client prefers for where they are.

use crate::{
    destination::{Destination, kubernetes::Nearby, last_resorts, zone_shares},
    view::{MeshView, ProxyView},
    wire::{proto::u32v, resources::MAX_PRIORITY},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use envoy_types::pb::{
    envoy::config::{
        core::v3::{Locality, Metadata},
        endpoint::v3::{
            ClusterLoadAssignment, LbEndpoint, LocalityLbEndpoints, cluster_load_assignment::Policy,
        },
    },
    google::protobuf::{Struct, value::Kind},
};
use ikada_message::message;
use ikada_model::{
    Tags,
    kinds::mesh_load_balancing_strategy::{
        AffinityTag, CrossZone, LocalityAwareness, ToZones, ZonesType,
    },
    labels,
    policy::common::IntOrString,
};
use ikada_pki::sha256;
use ikada_policy::{PolicySpec, TypedMatch, budget};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const TAGS: &str = "envoy.lb";
pub(crate) const LABELS: &str = "io.kuma.labels";
/// Percent: the next priority takes over some traffic when fewer than half of the endpoints are
/// healthy.
const OVERPROVISIONING: u32 = 200;

/// How one client groups endpoints. Clients that are alike have equal ones.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Spread {
    /// Where the client is.
    zone: String,
    /// Other zones are as good as its own.
    everywhere: bool,
    groups: Option<Groups>,
    /// The egress chooses among other zones.
    by_egress: bool,
    nearby: Option<Nearby>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Groups {
    /// Key, value of the client and weight, most preferred first.
    affinity: Vec<(String, String, u32)>,
    /// Labels of endpoints that matter for it.
    keys: BTreeSet<String>,
    /// Priority and zones.
    failover: Vec<(u32, ZoneSet)>,
    /// Envoy applies this factor to the endpoints that it ejects.
    overprovisioning: u32,
    /// This one applies to the instances that are not ready, if those count.
    exact_overprovisioning: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum ZoneSet {
    Only(BTreeSet<String>),
    AnyExcept(BTreeSet<String>),
}

impl ZoneSet {
    fn of(to: &ToZones) -> ZoneSet {
        let zones = || to.zones.iter().flatten().cloned().collect();
        match to.zones_type {
            ZonesType::None => ZoneSet::Only(BTreeSet::new()),
            ZonesType::Only => ZoneSet::Only(zones()),
            ZonesType::Any => ZoneSet::AnyExcept(BTreeSet::new()),
            ZonesType::AnyExcept => ZoneSet::AnyExcept(zones()),
        }
    }
    fn has(&self, zone: &str) -> bool {
        match self {
            ZoneSet::Only(zones) => zones.contains(zone),
            ZoneSet::AnyExcept(zones) => !zones.contains(zone),
        }
    }
}

/// What a client has under the keys that its strategies group endpoints by: a tag, else a label.
pub(crate) fn whereabouts(proxy: &ProxyView<'_>, strategies: &TypedMatch) -> Tags {
    let items = strategies
        .policies
        .iter()
        .filter_map(|p| p.view::<PolicySpec>())
        .flat_map(|spec| &spec.to);
    let wanted = items.filter_map(|item| {
        item.conf
            .get("localityAwareness")?
            .get("localZone")?
            .get("affinityTags")?
            .as_array()
    });
    let keys: BTreeSet<&str> = wanted
        .flatten()
        .filter_map(|tag| tag.get("key")?.as_str())
        .collect();
    if keys.is_empty() {
        return Tags::new();
    }
    let mut all = all_whereabouts(proxy);
    all.retain(|key, _| keys.contains(key.as_str()));
    all
}

/// The same for every key that a strategy could name.
pub(crate) fn all_whereabouts(proxy: &ProxyView<'_>) -> Tags {
    let mut all = Tags::clone(&proxy.context.dataplane.labels);
    let tags = proxy.dataplane.tag_set().into_iter();
    all.extend(tags.filter_map(|(key, mut values)| Some((key, values.pop_first()?))));
    all
}

impl Spread {
    /// What a conf comes to for a client with these [`whereabouts`].
    pub(crate) fn of(
        mesh_view: &MeshView<'_>,
        client: &Tags,
        conf: Option<&LocalityAwareness>,
    ) -> Spread {
        let zone = mesh_view.world.settings().zone.clone();
        let nothing = LocalityAwareness::default();
        let conf = conf.unwrap_or(&nothing);
        let groups = (conf.local_zone.is_some() || conf.cross_zone.is_some()).then(|| {
            let wanted = conf
                .local_zone
                .as_ref()
                .and_then(|l| l.affinity_tags.as_deref())
                .unwrap_or_default();
            let cross_zone = conf.cross_zone.as_ref();
            let counts_instances = mesh_view.behaviour().is_ikada();
            let has_threshold = cross_zone.and_then(threshold_percent).is_some();
            let exact = cross_zone.map_or(OVERPROVISIONING, exact_overprovisioning);
            Groups {
                affinity: affinity(client, wanted),
                keys: wanted.iter().map(|t| t.key.clone()).collect(),
                failover: failover(&zone, cross_zone),
                overprovisioning: if counts_instances {
                    exact
                } else {
                    cross_zone.map_or(OVERPROVISIONING, overprovisioning)
                },
                exact_overprovisioning: (counts_instances || has_threshold).then_some(exact),
            }
        });
        Spread {
            zone,
            everywhere: conf.disabled == Some(true),
            groups,
            by_egress: false,
            nearby: None,
        }
    }

    /// The same among the Pods that a Service chooses. The `affinityTags` of a strategy replace a
    /// mere preference.
    pub(crate) fn among(self, nearby: Option<Nearby>) -> Spread {
        let has_affinity = self.groups.as_ref().is_some_and(|it| !it.keys.is_empty());
        Spread {
            nearby: nearby.filter(|nearby| nearby.is_required || !has_affinity),
            ..self
        }
    }

    /// The same for one destination.
    pub(crate) fn towards(self, mesh_view: &MeshView<'_>, destination: &Destination) -> Spread {
        Spread {
            by_egress: destination.kri.is_none() && mesh_view.topology().routes_by_egress(),
            ..self
        }
    }

    /// Groups the endpoints.
    pub(crate) fn arrange(&self, mut assignment: ClusterLoadAssignment) -> ClusterLoadAssignment {
        let counts = zone_shares::take_counts(&mut assignment);
        // The factor that came with last resorts was for the earlier priorities.
        assignment.policy = None;
        let mut assignment = self.group(assignment);

        let marked = last_resorts::take(&mut assignment);
        if let Some(groups) = &self.groups
            && let Some(factor) = groups.exact_overprovisioning
        {
            zone_shares::apply_threshold(&mut assignment.endpoints, &counts, factor);
        }
        last_resorts::append(&mut assignment, marked);
        assignment
    }

    fn group(&self, mut assignment: ClusterLoadAssignment) -> ClusterLoadAssignment {
        if let Some(nearby) = &self.nearby {
            nearby.narrow(&mut assignment);
        }
        for locality in &mut assignment.endpoints {
            if locality
                .locality
                .as_ref()
                .is_some_and(|l| l.zone != self.zone)
            {
                locality.priority = u32::from(!self.everywhere);
            }
        }
        let Some(groups) = &self.groups else {
            return assignment;
        };
        let mut arranged: BTreeMap<(String, String, u32), LocalityLbEndpoints> = BTreeMap::new();
        for locality in std::mem::take(&mut assignment.endpoints) {
            let of_locality = locality.locality.map(|l| l.zone).unwrap_or_default();
            for mut endpoint in locality.lb_endpoints {
                budget::steps(groups.affinity.len() + groups.failover.len());
                let mut zone = tag(&endpoint, TAGS, labels::ZONE)
                    .unwrap_or(&of_locality)
                    .to_owned();
                let place = if zone == self.zone || zone.is_empty() {
                    Some(groups.near(&endpoint))
                } else if self.by_egress {
                    zone = groups.egress_zone();
                    Some((String::new(), 1, 0))
                } else {
                    groups.far(&zone).map(|p| (String::new(), p, 0))
                };
                // Nobody wants it.
                let Some((sub_zone, priority, weight)) = place else {
                    continue;
                };
                groups.shorten(&mut endpoint);
                let group = arranged
                    .entry((zone.clone(), sub_zone.clone(), priority))
                    .or_insert_with(|| {
                        message!(LocalityLbEndpoints {
                            locality: Some(message!(Locality { zone, sub_zone })),
                            priority,
                            load_balancing_weight: u32v(weight).filter(|w| w.value > 0),
                        })
                    });
                group.lb_endpoints.push(endpoint);
            }
        }
        assignment.endpoints = arranged.into_values().collect();
        for group in &mut assignment.endpoints {
            group
                .lb_endpoints
                .sort_by_cached_key(last_resorts::address_of);
        }
        assignment.policy = Some(message!(Policy {
            overprovisioning_factor: u32v(groups.overprovisioning),
        }));
        assignment
    }
}

impl Groups {
    /// Sub-zone, priority and weight of an endpoint in the client's zone.
    fn near(&self, endpoint: &LbEndpoint) -> (String, u32, u32) {
        let alike = |(key, value, _): &&(String, String, u32)| {
            tag(endpoint, TAGS, key).or_else(|| tag(endpoint, LABELS, key)) == Some(value)
        };
        match self.affinity.iter().find(alike) {
            Some((key, value, weight)) => (format!("{key}={value}"), 0, *weight),
            None => (String::new(), 0, 1),
        }
    }
    /// What stands for all zones behind the egress. It changes with the rules: Envoy then opens new
    /// connections, which the egress sends by them.
    fn egress_zone(&self) -> String {
        let list = |zones: &BTreeSet<String>| {
            budget::steps(zones.iter().map(|zone| 1 + zone.len() / 32).sum());
            zones
                .iter()
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(",")
        };
        let rules = self.failover.iter().map(|(priority, zones)| match zones {
            ZoneSet::Only(zones) if zones.is_empty() => String::new(),
            ZoneSet::Only(zones) => format!("{priority}:{};", list(zones)),
            ZoneSet::AnyExcept(zones) if zones.is_empty() => format!("{priority}:Any;"),
            ZoneSet::AnyExcept(zones) => format!("{priority}:AnyExcept:{};", list(zones)),
        });
        format!(
            "egress_{:.8}",
            STANDARD.encode(sha256(rules.collect::<String>().as_bytes()))
        )
    }

    /// Priority of another zone.
    fn far(&self, zone: &str) -> Option<u32> {
        self.failover
            .iter()
            .find(|(_, zones)| zones.has(zone))
            .map(|(priority, _)| *priority)
    }
    /// Leaves the labels that matter, so that others may change without a new assignment.
    fn shorten(&self, endpoint: &mut LbEndpoint) {
        let Some(Metadata {
            filter_metadata, ..
        }) = &mut endpoint.metadata
        else {
            return;
        };
        if let Some(labels) = filter_metadata.get_mut(LABELS) {
            labels.fields.retain(|key, _| self.keys.contains(key));
            if labels.fields.is_empty() {
                filter_metadata.remove(LABELS);
            }
        }
    }
}

pub(crate) fn tag<'e>(endpoint: &'e LbEndpoint, of: &str, key: &str) -> Option<&'e String> {
    let Struct { fields, .. } = endpoint.metadata.as_ref()?.filter_metadata.get(of)?;
    match &fields.get(key)?.kind {
        Some(Kind::StringValue(value)) => Some(value),
        _ => None,
    }
}

/// Weights in the same proportions that Envoy takes: those of a priority, and 1 for the endpoints
/// that are in no group, must not exceed `u32::MAX` together. None becomes 0 by it.
fn weights(wanted: &[f64]) -> Vec<u32> {
    let sum: f64 = wanted.iter().sum();
    // Each may be rounded up to 1.
    let room = f64::from(u32::MAX) - wanted.len() as f64 - 1.0;
    let scale = if sum > room { room / sum } else { 1.0 };
    wanted
        .iter()
        .map(|w| {
            if *w > 0.0 {
                (w * scale).max(1.0) as u32
            } else {
                0
            }
        })
        .collect()
}

/// What a tag weighs without a weight of its own, when so many come after it. Of more than 300 tags
/// the last ones weigh the same: it is next to nothing, and a double has an end.
fn usual_weight(after: usize, all: usize) -> f64 {
    let beyond = all.saturating_sub(300);
    9.0 * 10f64.powi(i32::try_from(after.saturating_sub(beyond)).unwrap_or_default())
}

/// The tags that the client has. Without weights nine of ten requests go to the first group, nine
/// of ten of the rest to the second, and so on.
fn affinity(client: &Tags, wanted: &[AffinityTag]) -> Vec<(String, String, u32)> {
    let with_place = wanted.iter().zip((0..wanted.len()).rev());
    let (had, wished): (Vec<_>, Vec<_>) = with_place
        .filter_map(|(t, after)| {
            let value = client.get(&t.key)?.clone();
            Some((
                (t.key.clone(), value),
                t.weight
                    .map_or_else(|| usual_weight(after, wanted.len()), f64::from),
            ))
        })
        .unzip();
    had.into_iter()
        .zip(weights(&wished))
        .map(|((key, value), weight)| (key, value, weight))
        .collect()
}

/// Rules for clients elsewhere keep their place.
fn failover(zone: &str, conf: Option<&CrossZone>) -> Vec<(u32, ZoneSet)> {
    let rules = conf.and_then(|c| c.failover.as_deref()).unwrap_or_default();
    let for_us = rules.iter().zip(1..).filter(|(rule, _)| {
        rule.from
            .as_ref()
            .is_none_or(|from| from.zones.iter().any(|z| z == zone))
    });
    for_us
        .map(|(rule, priority)| (MAX_PRIORITY.min(priority), ZoneSet::of(&rule.to)))
        .collect()
}

/// Whole hundreds, as upstream.
fn overprovisioning(conf: &CrossZone) -> u32 {
    threshold_percent(conf).map_or(OVERPROVISIONING, |p| (100.0 / p).trunc() as u32 * 100)
}

/// It is rounded up, so that a zone at its threshold keeps all calls.
fn exact_overprovisioning(conf: &CrossZone) -> u32 {
    threshold_percent(conf).map_or(OVERPROVISIONING, |p| (10_000.0 / p).ceil() as u32)
}

fn threshold_percent(conf: &CrossZone) -> Option<f64> {
    let percentage = conf
        .failover_threshold
        .as_ref()
        .and_then(|t| match &t.percentage {
            IntOrString::Text(text) => text.parse().ok(),
            n @ IntOrString::Int(_) => n.as_f64(),
        });
    percentage.filter(|p| (1.0..=100.0).contains(p))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        destination::{endpoints::assignment, multi_address::MultiAddressEndpoint},
        wire::proto::{socket, string_struct},
    };
    use envoy_types::pb::envoy::config::endpoint::v3::{Endpoint, lb_endpoint::HostIdentifier};
    use ikada_model::kinds::mesh_load_balancing_strategy::FailoverThreshold;

    fn endpoint(n: u32, zone: &str, more: (&str, &str), labels: &[(&str, &str)]) -> LbEndpoint {
        let tags = [(labels::ZONE, zone), more].map(|(k, v)| (k.to_owned(), v.to_owned()));
        let labels: BTreeMap<String, String> = labels
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect();
        let filter_metadata = [
            (TAGS.to_owned(), string_struct(&tags.into())),
            (LABELS.to_owned(), string_struct(&labels)),
        ]
        .into();
        message!(LbEndpoint {
            metadata: Some(message!(Metadata { filter_metadata })),
            host_identifier: Some(HostIdentifier::Endpoint(message!(Endpoint {
                address: socket("10.0.0.1", n),
            }))),
        })
    }

    /// Zone, sub-zone, priority, weight and number of endpoints.
    fn arranged(spread: &Spread) -> Vec<(String, String, u32, u32, usize)> {
        let of = |zone: &str, all: Vec<LbEndpoint>| {
            let endpoints = all.into_iter().map(MultiAddressEndpoint::from);
            ((zone.to_owned(), 0), Vec::from_iter(endpoints))
        };
        let local = vec![
            endpoint(1, "east", ("node", "n1"), &[("app", "a")]),
            endpoint(2, "east", ("node", "n2"), &[("az", "a"), ("app", "a")]),
            endpoint(3, "east", ("node", "n2"), &[]),
        ];
        let all = [
            of("east", local),
            of("west", vec![endpoint(4, "west", ("node", "n1"), &[])]),
            of("north", vec![endpoint(5, "north", ("x", "y"), &[])]),
        ];
        let out = spread.arrange(assignment("c", all.into()));
        let one = |l: &LocalityLbEndpoints| {
            let locality = l.locality.clone().unwrap();
            let weight = l.load_balancing_weight.map_or(0, |w| w.value);
            (
                locality.zone,
                locality.sub_zone,
                l.priority,
                weight,
                l.lb_endpoints.len(),
            )
        };
        assert_eq!(out.policy.is_some(), spread.groups.is_some());
        assert!(
            out.endpoints
                .iter()
                .flat_map(|l| &l.lb_endpoints)
                .all(|e| spread.groups.is_none() || tag(e, LABELS, "app").is_none())
        );
        out.endpoints.iter().map(one).collect()
    }

    #[test]
    fn near_ones_first_then_the_zones_that_take_over() {
        let text = str::to_owned;
        let set = |zones: &[&str]| zones.iter().map(|z| text(z)).collect();
        let groups = Groups {
            affinity: vec![(text("node"), text("n1"), 90), (text("az"), text("a"), 9)],
            keys: set(&["node", "az"]),
            failover: vec![
                (1, ZoneSet::Only(set(&["west"]))),
                (2, ZoneSet::Only(set(&[]))),
            ],
            overprovisioning: 200,
            exact_overprovisioning: None,
        };
        let spread = Spread {
            zone: text("east"),
            everywhere: false,
            by_egress: false,
            nearby: None,
            groups: Some(groups),
        };
        let row =
            |zone: &str, sub: &str, priority, weight| (text(zone), text(sub), priority, weight, 1);
        assert_eq!(
            arranged(&spread),
            [
                row("east", "", 0, 1),
                row("east", "az=a", 0, 9),
                row("east", "node=n1", 0, 90),
                row("west", "", 1, 0)
            ]
        );
    }

    #[test]
    fn without_groups_other_zones_come_second_or_are_as_good() {
        let priorities = |everywhere| {
            let spread = Spread {
                zone: "east".to_owned(),
                everywhere,
                by_egress: false,
                nearby: None,
                groups: None,
            };
            arranged(&spread)
                .into_iter()
                .map(|(zone, _, priority, _, n)| (zone, priority, n))
                .collect::<Vec<_>>()
        };
        let of = |other| {
            vec![
                ("east".to_owned(), 0, 3),
                ("north".to_owned(), other, 1),
                ("west".to_owned(), other, 1),
            ]
        };
        assert_eq!((priorities(false), priorities(true)), (of(1), of(0)));
    }

    #[test]
    fn weights_of_many_tags_fit_together() {
        let of = |n: usize| {
            weights(
                &(0..n)
                    .rev()
                    .map(|after| usual_weight(after, n))
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(of(3), [900, 90, 9]);
        for n in [9, 10, 11, 40, 400] {
            let all = of(n);
            assert!(
                all.iter().map(|w| u64::from(*w)).sum::<u64>() < u64::from(u32::MAX),
                "{n}: {all:?}"
            );
            assert!(
                all.is_sorted_by(|a, b| a >= b) && all[0] / 10 == all[1] && all[n - 1] >= 1,
                "{n}: {all:?}"
            );
        }
        assert_eq!(
            weights(&[f64::from(u32::MAX), 0.0, f64::from(u32::MAX)]),
            [u32::MAX / 2 - 2, 0, u32::MAX / 2 - 2]
        );
    }

    #[test]
    fn thresholds_become_whole_hundreds() {
        let of = |percentage: &str| {
            let failover_threshold = Some(FailoverThreshold {
                percentage: IntOrString::Text(percentage.to_owned()),
            });
            overprovisioning(&CrossZone {
                failover_threshold,
                ..Default::default()
            })
        };
        assert_eq!(["50", "33", "70", "x"].map(of), [200, 300, 100, 200]);
    }
}
