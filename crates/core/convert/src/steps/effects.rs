//! Compares what the policies of a kind say, with the matching and merging that proxies get.

use super::planner::proxies;
use ikada_model::{
    Key, Kind, Match, Resource,
    kinds::mesh_opa::{Conf, Document, Policies},
};
use ikada_policy::{InboundRule, MatchOptions, PolicySpec, Proxy, ToRules, TypedMatch, match_kind};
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
    let mut seen = BTreeSet::new();
    proxies(worlds[1]).find_map(|(resource, _)| {
        let proxy = Proxy::new(worlds[1], resource)?;
        let signature = worlds.map(|world| {
            let selected = |policy: &Arc<Resource>| {
                let selection = proxy
                    .select(world, policy, policy.view::<PolicySpec>()?)
                    .ok()?;
                let ports = Vec::from_iter(selection.inbounds.iter().map(|it| it.port));
                (!selection.is_empty()).then(|| (policy.key.clone(), ports))
            };
            Vec::from_iter(world.list(kind).filter_map(selected))
        });
        if !seen.insert(signature) {
            return None;
        }
        let options = MatchOptions::default();
        let [before, after] =
            worlds.map(|world| match_kind(world, &proxy, world.list(kind), &options));
        Some((resource.key.clone(), compare(&before, &after)?))
    })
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
            all.push((inbound.port, rule.r#match.as_ref(), rule.conf.clone()));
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
