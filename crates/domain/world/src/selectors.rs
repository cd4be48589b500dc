//! Reduces a selector to one label or tag, by which it and what it selects find each other.

use ikada_model::{
    Dataplane, Kind, MeshService, Resource, Tags, TargetRef, TargetRefKind,
    kinds::{mesh_multi_zone_service::MeshMultiZoneService, selectors::ends},
    labels::{self, DISPLAY_NAME, NAMESPACE, TAG_SERVICE, WORKLOAD},
    mesh_service::SelectorRule,
    policy::target_ref::or_default,
};
use serde::{Deserialize, de::IgnoredAny};
use std::{
    hash::{BuildHasher, RandomState},
    sync::LazyLock,
};

/// The key is random, so that nobody can choose a collision. No result depends on it.
pub(crate) static HASH_KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// A policy with more `to` items counts as one for any destination.
const MAX_DESTINATIONS: usize = 64;

/// The hash of one label or tag with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SelectorTerm(u64);

impl SelectorTerm {
    /// Every resource has this term.
    pub const ANY: SelectorTerm = SelectorTerm(0);
    pub const BUILTIN_GATEWAY: SelectorTerm = SelectorTerm(1);

    pub(crate) fn new(key: &str, value: &str) -> SelectorTerm {
        SelectorTerm(HASH_KEY.hash_one((key, value)))
    }

    /// The terms of those labels or tags that are worth an index.
    pub fn of_tags(tags: &Tags) -> impl Iterator<Item = SelectorTerm> {
        indexed_pairs(tags).map(|(key, value)| SelectorTerm::new(key, value))
    }

    /// The terms of all selectors that may select a Dataplane or a service, in order. The listeners
    /// of a builtin gateway have further tags.
    pub fn of_selected(resource: &Resource) -> Vec<SelectorTerm> {
        let mut terms = indexed_terms(resource);
        terms.push(SelectorTerm::ANY);
        terms.push(SelectorTerm::new(DISPLAY_NAME, resource.display_name()));
        terms.sort_unstable();
        terms.dedup();
        terms
    }

    /// The term of a Kubernetes Service's selector that names one Dataplane.
    pub fn of_name(dataplane: &str) -> SelectorTerm {
        SelectorTerm::new("", dataplane)
    }

    /// A term that every proxy has which this top-level `targetRef` of a policy selects.
    pub fn of_target(policy: &Resource, target: &TargetRef) -> SelectorTerm {
        if target.kind == TargetRefKind::MeshGateway {
            return SelectorTerm::BUILTIN_GATEWAY;
        }
        SelectorTerm::of_pairs(required_pairs(policy, target))
    }

    /// The term of the pair that is likely to be the rarest.
    fn of_pairs<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> SelectorTerm {
        let rarest = pairs.min_by_key(|(key, _)| match *key {
            TAG_SERVICE | DISPLAY_NAME | WORKLOAD | "app" | "app.kubernetes.io/name" => 0,
            NAMESPACE => 2,
            _ => 1,
        });
        rarest.map_or(SelectorTerm::ANY, |(key, value)| {
            SelectorTerm::new(key, value)
        })
    }
}

/// Leaves out wildcards, and the computed labels that would narrow no search.
pub(crate) fn indexed_pairs(tags: &Tags) -> impl Iterator<Item = (&str, &str)> {
    const NOT_INDEXED: [&str; 8] = [
        labels::MESH,
        labels::ORIGIN,
        labels::ZONE,
        labels::ENV,
        labels::PROXY_TYPE,
        labels::MANAGED_BY,
        labels::KUBERNETES_UID,
        labels::TAG_PROTOCOL,
    ];
    tags.iter()
        .map(|(key, value)| (key.as_str(), value.as_str()))
        .filter(|(key, value)| !matches!(*value, "" | "*") && !NOT_INDEXED.contains(key))
}

/// The terms under which a Dataplane, a service or a route is indexed. Its display name has an
/// index of its own.
pub(crate) fn indexed_terms(resource: &Resource) -> Vec<SelectorTerm> {
    let mut terms: Vec<SelectorTerm> = indexed_pairs(&resource.labels)
        .filter(|(key, _)| *key != DISPLAY_NAME)
        .map(|(key, value)| SelectorTerm::new(key, value))
        .collect();

    if let Some(dataplane) = resource.view::<Dataplane>() {
        for inbound in &dataplane.networking.inbound {
            terms.extend(SelectorTerm::of_tags(&inbound.tags));
        }
        if let Some(gateway) = &dataplane.networking.gateway {
            terms.extend(SelectorTerm::of_tags(&gateway.tags));
        }
        if dataplane.is_builtin_gateway() {
            terms.push(SelectorTerm::BUILTIN_GATEWAY);
        }
    }
    terms
}

/// Labels or tags that a proxy needs for a top-level `targetRef` to select it.
pub(crate) fn required_pairs<'a>(
    policy: &'a Resource,
    target: &'a TargetRef,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let name = target.name.as_str();
    let (tags, named) = match target.kind {
        TargetRefKind::MeshSubset => (Some(&target.tags), None),
        TargetRefKind::MeshService | TargetRefKind::MeshServiceSubset => {
            (None, Some((TAG_SERVICE, name)))
        }
        TargetRefKind::Dataplane if target.labels.is_empty() => (None, Some((DISPLAY_NAME, name))),
        TargetRefKind::Dataplane => (Some(&target.labels), None),
        _ => (None, None),
    };
    let role = policy.label(labels::POLICY_ROLE);
    let namespace = matches!(role, Some("consumer" | "workload-owner"))
        .then(|| (NAMESPACE, policy.namespace()));

    tags.into_iter()
        .flat_map(indexed_pairs)
        .chain(named)
        .chain(namespace)
        .filter(|(_, value)| !matches!(*value, "" | "*"))
}

/// The terms of the selectors in a TrafficPermission, a MeshMultiZoneService, or the MeshService of
/// a Kubernetes Service.
pub(crate) fn other_selectors(resource: &Resource) -> Vec<SelectorTerm> {
    if resource.kind() == Kind::TrafficPermission {
        let destinations = ends(resource).1.iter();
        return destinations
            .map(|selector| SelectorTerm::of_pairs(indexed_pairs(&selector.tags)))
            .collect();
    }

    if resource.is_derived_from_kubernetes()
        && let Some(service) = resource.view::<MeshService>()
    {
        return match service.selector.rule() {
            SelectorRule::Tags(tags) => vec![SelectorTerm::of_pairs(indexed_pairs(tags))],
            SelectorRule::Labels(wanted) => {
                vec![SelectorTerm::of_pairs(indexed_pairs(&wanted.match_labels))]
            }
            SelectorRule::Name(name) => vec![SelectorTerm::of_name(name)],
            SelectorRule::Nothing => Vec::new(),
        };
    }

    let spec = resource.view::<MeshMultiZoneService>();
    let labels = spec.map(|spec| &spec.selector.mesh_service.match_labels);
    Vec::from_iter(labels.map(|labels| SelectorTerm::of_pairs(indexed_pairs(labels))))
}

/// The name of the services or routes that a `to` item means, if they all have one name. Items with
/// different names have no destination in common.
pub fn destination_name(target: &TargetRef) -> Option<&str> {
    target.kind.resource().filter(|kind| *kind != Kind::Mesh)?;
    let name = match (target.name.as_str(), target.labels.is_empty()) {
        (name, true) => name,
        ("", false) => target.labels.get(DISPLAY_NAME)?.as_str(),
        _ => return None,
    };
    Some(without_namespace(name)).filter(|name| !matches!(*name, "" | "*"))
}

/// `web_shop_svc_80` also means the MeshService `web`.
pub fn without_namespace(name: &str) -> &str {
    match name.split_once('_') {
        Some((first, rest)) if rest.contains('_') => first,
        _ => name,
    }
}

/// The references of a targetRef policy. Reading them skips its confs.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PolicyOutline {
    #[serde(deserialize_with = "or_default")]
    pub(crate) target_ref: TargetRef,
    #[serde(deserialize_with = "or_default")]
    to: Vec<ItemOutline>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) from: Vec<IgnoredAny>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) rules: Vec<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ItemOutline {
    #[serde(deserialize_with = "or_default")]
    target_ref: TargetRef,
}

impl PolicyOutline {
    /// A policy that cannot be read counts as one for all proxies and all traffic.
    pub(crate) fn of(policy: &Resource) -> PolicyOutline {
        serde_json::from_str(policy.spec.text()).unwrap_or_default()
    }

    pub(crate) fn has_only_to(&self) -> bool {
        !self.to.is_empty() && self.from.is_empty() && self.rules.is_empty()
    }

    /// The names of its destinations, if it applies to nothing else.
    pub(crate) fn destinations(&self) -> Option<Vec<&str>> {
        let has_only_items = self.has_only_to()
            && self.to.len() <= MAX_DESTINATIONS
            && self.target_ref.kind != TargetRefKind::MeshHTTPRoute;
        if !has_only_items {
            return None;
        }
        let targets = self.to.iter().map(|item| &item.target_ref);
        targets.map(destination_name).collect()
    }
}
