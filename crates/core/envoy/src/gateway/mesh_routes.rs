//! The virtual hosts that MeshHTTPRoutes and MeshTCPRoutes give a listener.

use crate::policies::conf;
use ikada_model::{
    Resource,
    kinds::{
        mesh_http_route::{self, Conf, Match},
        mesh_tcp_route,
    },
};
use ikada_policy::{
    ListenerKey, SubsetRule, TypedMatch, budget,
    gateway::{Host, HostRank, Listener, Port, Rule, hostname},
    http_route::matches_hash,
    route_options::RuleOptions,
};
use serde_json::Value;
use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

/// The rules of items that target the mesh. An item that targets a service is for the clients
/// inside the mesh, and must not be published.
fn rules_of<'m>(
    matched: &'m TypedMatch,
    listener: &ListenerKey,
) -> impl Iterator<Item = &'m SubsetRule> + use<'m> {
    let all = matched
        .gateway
        .by_listener_and_hostname
        .get(listener)
        .map_or(&[][..], |rules| &rules.subset);
    all.iter().filter(|rule| rule.subset.is_empty())
}

/// Whether some listener has routes of this kind. They then replace the MeshGatewayRoutes of all
/// listeners with such protocols.
pub(super) fn has_any(matched: &TypedMatch) -> bool {
    matched
        .gateway
        .by_listener_and_hostname
        .keys()
        .any(|listener| rules_of(matched, listener).next().is_some())
}

/// The virtual hosts of some listeners of a port. A host name that a more exact listener of the
/// `port` covers is left to that listener.
pub(super) fn http_hosts<'l>(
    port: &Port<'_>,
    listeners: &'l [Listener<'l>],
    matched: &TypedMatch,
) -> Vec<Host<'l>> {
    let of_port: HashSet<&str> = port.hostnames().collect();
    let mut hosts = Vec::new();
    for listener in listeners {
        let own = listener.key.hostname.as_str();
        let mut by_hostname: BTreeMap<String, Vec<Arc<Rule>>> = BTreeMap::new();
        for merged in rules_of(matched, &listener.key) {
            let written: Vec<String> = merged
                .conf
                .get("hostnames")
                .map(conf::read)
                .unwrap_or_default();
            budget::steps(1);
            for name in hostname::of_route(&written)
                .into_iter()
                .filter(|name| hostname::intersection(name, own).is_some())
            {
                let rules = http_rules(merged, HostRank::of(&name));
                by_hostname.entry(name).or_default().extend(rules);
            }
        }
        let mut names: Vec<&str> = by_hostname
            .keys()
            .filter_map(|name| hostname::intersection(name, own))
            .collect();
        names.sort_by_key(|name| hostname::exactness(name));
        names.dedup();
        names.retain(|name| is_closest(own, name, &of_port));
        for name in names {
            let rules: Vec<Arc<Rule>> = hostname::containing(name)
                .filter_map(|wider| by_hostname.get(&wider))
                .flatten()
                .cloned()
                .collect();
            budget::bytes(size_of::<Host<'_>>() + name.len() + 8 * rules.len());
            hosts.push(Host {
                name: name.to_owned(),
                listener,
                rules,
            });
        }
    }
    hosts
}

/// Whether `own` is the most exact of a port's listeners that cover this host name.
pub(super) fn is_closest(own: &str, name: &str, of_port: &HashSet<&str>) -> bool {
    hostname::containing(name)
        .find(|wider| of_port.contains(wider.as_str()))
        .is_some_and(|closest| closest == own)
}

/// `rule` is the typed form of `written`, and `name` the hash of its matches.
pub(super) fn rule_of(
    name: String,
    route: &Arc<Resource>,
    rule: mesh_http_route::Rule,
    written: &Value,
    host_rank: HostRank,
) -> Arc<Rule> {
    Arc::new(Rule {
        name,
        route: route.clone(),
        matches: rule.matches,
        host_rank,
        options: RuleOptions::of(&rule.default),
        backends: rule.default.backends(),
        filters: rule.default.filters.unwrap_or_default(),
        weight: written.get("default").map_or(0, budget::weight),
    })
}

fn http_rules(merged: &SubsetRule, host_rank: HostRank) -> impl Iterator<Item = Arc<Rule>> {
    let written = merged
        .conf
        .get("rules")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    conf::read::<Conf>(&merged.conf)
        .rules
        .into_iter()
        .zip(written)
        .filter_map(move |(rule, written)| {
            let name = matches_hash(written.get("matches").unwrap_or(&Value::Null));
            let route = merged
                .origin_by_matches
                .get(&name)
                .or(merged.origins.last())?;
            Some(rule_of(name, route, rule, written, host_rank))
        })
}

/// One host for each listener that has a MeshTCPRoute.
pub(super) fn tcp_hosts<'l>(listeners: &'l [Listener<'l>], matched: &TypedMatch) -> Vec<Host<'l>> {
    let host = |listener: &'l Listener<'l>| {
        let merged = rules_of(matched, &listener.key).next()?;
        let backends = conf::read::<mesh_tcp_route::Rule>(&merged.conf)
            .default
            .backend_refs
            .unwrap_or_default();
        let route = merged.origins.last()?.clone();
        let rule = Rule {
            name: String::new(),
            route,
            matches: vec![Match::default()],
            filters: Vec::new(),
            backends,
            weight: 0,
            options: RuleOptions::default(),
            host_rank: HostRank::default(),
        };
        Some(Host {
            name: listener.key.hostname.clone(),
            listener,
            rules: vec![Arc::new(rule)],
        })
    };
    listeners.iter().filter_map(host).collect()
}
