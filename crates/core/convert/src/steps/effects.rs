//! Compares what the policies of a kind say, with the matching and merging that proxies get.

use super::planner::proxies;
use ikada_model::{
    Key, Kind, Match,
    kinds::mesh_opa::{Conf, Document, Policies},
};
use ikada_policy::{
    InboundRule, MatchOptions, PolicyIndex, PolicySpec, Proxy, ToRules, TypedMatch, match_kind,
};
use ikada_world::World;
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc};

/// Finds a proxy for which the rules of a kind in two worlds fail a comparison. Proxies that the
/// same policies select are compared once.
pub(super) fn first_failure<T>(
    kind: Kind,
    worlds: [&World; 2],
    compare: impl Fn(&TypedMatch, &TypedMatch) -> Option<T>,
) -> Option<(Key, T)> {
    let sides = worlds.map(|world| (world, PolicyIndex::new(world.list(kind))));
    let mut seen = BTreeSet::new();
    proxies(worlds[1]).find_map(|(resource, _)| {
        let proxy = Proxy::new(worlds[1], resource)?;
        let signature = sides.each_ref().map(|(world, index)| {
            let selections = index.selections(world, &proxy).into_iter();
            Vec::from_iter(selections.map(|(class, selection)| {
                let ports = selection.inbounds.iter().map(|it| it.port);
                (class, Vec::from_iter(ports))
            }))
        });
        if !seen.insert(signature) {
            return None;
        }

        let options = MatchOptions::default();
        let [before, after] = sides
            .each_ref()
            .map(|(world, index)| match_kind(world, &proxy, index.candidates(&proxy), &options));
        Some((resource.key.clone(), compare(&before, &after)?))
    })
}

/// The values by which rules tell one `kuma.io/service` from another.
pub(super) fn named_services(rules: &ToRules) -> impl Iterator<Item = &str> {
    let tags = rules.subset.iter().flat_map(|rule| &rule.subset);
    tags.map(|tag| tag.value.as_str())
}

/// The `named` ones among `all` services, and one that stands for the others.
pub(super) fn sample_services<'s, 'n>(
    all: &BTreeSet<&'s str>,
    named: impl Iterator<Item = &'n str>,
) -> BTreeSet<&'s str> {
    let mut sample: BTreeSet<&str> = named.filter_map(|name| all.get(name).copied()).collect();
    let other = all.iter().copied().find(|name| !sample.contains(name));
    sample.extend(other);
    sample
}

/// The conf for calls to a `kuma.io/service`. A route has one for each host name.
pub(super) fn for_service<'r>(rules: &'r ToRules, service: &str) -> Option<&'r Value> {
    let conf: &Value = &rules.for_service(service)?.conf;
    Some(conf.get(0).unwrap_or(conf))
}

/// Each port's confs: the one for all clients, then those for some.
fn of_inbounds(matched: &TypedMatch) -> Vec<(u32, Option<&Match>, Arc<Value>)> {
    let mut all = Vec::new();
    for (inbound, rules) in &matched.inbound {
        all.extend(InboundRule::all_traffic(rules).map(|conf| (inbound.port, None, conf)));
        for rule in rules.iter().filter(|rule| rule.r#match.is_some()) {
            all.push((inbound.port, rule.r#match.as_ref(), rule.conf.tree()));
        }
    }
    all
}

/// The Rego programs of a proxy. The targets of its policies decide which modules share one.
fn programs(kind: Kind, matched: &TypedMatch) -> Option<Document> {
    let with_confs = matched.policies.iter().filter(|_| kind == Kind::MeshOPA);
    let with_confs = with_confs.map(|it| Some((&**it, Conf::of(kind, it.spec.value())?)));
    let policies = Policies::new(with_confs.collect::<Option<_>>()?, None);
    Some(policies.document(|_| None))
}

/// Whether every proxy gets the same from a kind in both worlds.
pub(super) fn are_equal(kind: Kind, worlds: [&World; 2]) -> bool {
    let specs = worlds[0]
        .list(kind)
        .filter_map(|it| it.view::<PolicySpec>());
    let items = specs.flat_map(|spec| &spec.to);
    let services: BTreeSet<&str> = items.map(|item| item.target_ref.name.as_str()).collect();
    let reads_from = kind.descriptor().policy.is_some_and(|it| !it.from_as_rules);
    let compare = |before: &TypedMatch, after: &TypedMatch| {
        let named = named_services(&before.to).chain(named_services(&after.to));
        let services = sample_services(&services, named);
        let [old, new] = [before, after].map(|matched| {
            let by_tag = services.iter().map(|name| for_service(&matched.to, name));
            let by_resource = matched
                .to
                .resource
                .iter()
                .map(|(kri, rule)| (kri, &rule.conf));
            let from = matched.from.values().filter(|_| reads_from);
            (
                matched.single.as_ref().map(|rule| &rule.conf),
                of_inbounds(matched),
                Vec::from_iter(from.flat_map(|rules| rules.items())),
                Vec::from_iter(by_tag),
                Vec::from_iter(by_resource),
            )
        });
        (old != new || programs(kind, before) != programs(kind, after)).then_some(())
    };
    first_failure(kind, worlds, compare).is_none()
}
