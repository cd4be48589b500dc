//! Finds the writers whose policies exceed a share before any destination is generated.

use super::{SHARES, Suspended, Suspension, divided};
use crate::{
    POLICIES,
    memo::{Remembered, inputs::Input, weight},
    view::{MeshView, ProxyView},
};
use envoy_types::pb::envoy::config::route::v3::Route;
use ikada_model::{JsonExt, Kind, Resource, TargetRefKind, kinds::mesh_gateway::MeshGateway};
use ikada_policy::{
    MatchOptions, Matched, PolicySpec, Proxy, budget,
    matching::to_rules,
    spec::is_shadow,
    writer::{Omission, Writer},
};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A virtual host of a gateway takes about this many bytes without its routes.
const HOST_BYTES: usize = 8192;
/// A gateway keeps this many host names of a writer whose routes are left out.
const MAX_KEPT_HOSTS: usize = 64;

/// Returns the writers whose policies are too large for a proxy.
pub(crate) fn suspended(proxy: &ProxyView<'_>) -> Suspended {
    let Some(selected) = Proxy::new(proxy.world.unrecorded(), proxy.context.dataplane) else {
        return Suspended::new();
    };
    let gateway = selected.gateway.and_then(|own| own.view::<MeshGateway>());
    let key = MergeKey {
        listeners: gateway.map_or(0, |gateway| gateway.listeners().len()),
    };
    let mut all = proxy.derived(key, |_| true, too_large_to_merge);
    if gateway.is_some() {
        suspend_routes(proxy, &selected, &mut all);
    }
    all
}

/// Merges the rules that otherwise wait for their first use, so that no destination is blamed for
/// them.
pub(crate) fn merge_deferred(matched: &Matched) {
    for (_, of_kind) in matched.iter() {
        let of_ports = of_kind.gateway.by_listener.values();
        let of_hosts = of_kind.gateway.by_listener_and_hostname.values();
        for rules in of_ports.chain(of_hosts).chain([&of_kind.to]) {
            budget::steps(rules.subset.len() / 8);
        }
    }
}

fn suspension(writer: Writer, policies: &[&Arc<Resource>]) -> Option<(Writer, Suspension)> {
    let largest = policies.iter().max_by_key(|one| one.spec.text().len())?;
    let omission = Omission {
        resource: largest.key.to_string(),
        message: format!(
            "the routes and services of {writer} are left out, because its policies exceed its \
             share of the generation budget"
        ),
    };
    let hosts = BTreeMap::new();
    Some((writer, Suspension { omission, hosts }))
}

#[derive(PartialEq, Eq, Hash)]
struct MergeKey {
    /// A gateway has rules for the port and for the host of each listener. A sidecar has none.
    listeners: usize,
}

impl Remembered for MergeKey {
    type Value = Suspended;
    const NAME: &'static str = "suspended_writers";
    fn weight(&self, suspended: &Suspended) -> usize {
        weight::of_hashed(suspended)
    }
}

fn too_large_to_merge(mesh_view: &MeshView<'_>, key: &MergeKey) -> Suspended {
    let world = &mesh_view.world;
    world.note(Input::All(Kind::MeshService, mesh_view.mesh_name.into()));
    let is_merged = |policy: &Resource| {
        let is_for_sidecars =
            |spec: &PolicySpec| spec.target_ref.kind != TargetRefKind::MeshGateway;
        policy.kind() != Kind::MeshHTTPRoute
            || (key.listeners == 0 && policy.view().is_some_and(is_for_sidecars))
    };
    let mut by_writer = BTreeMap::<Writer, Vec<&Arc<Resource>>>::new();
    for kind in POLICIES.iter().map(|policy| policy.kind) {
        for policy in world.list_in(kind, mesh_view.mesh_name) {
            if let Some(writer) = Writer::of_shared_policy(policy).filter(|_| is_merged(policy)) {
                by_writer.entry(writer).or_default().push(policy);
            }
        }
    }
    let limits = divided(world.settings().budget, SHARES * (1 + 2 * key.listeners));
    let merge = |policies: &[&Arc<Resource>]| {
        for of_kind in policies.chunk_by(|a, b| a.kind() == b.kind()) {
            let (rules, _) = to_rules(world.unrecorded(), of_kind, &MatchOptions::default());
            budget::steps(rules.subset.len());
        }
    };
    by_writer
        .into_iter()
        .filter(|(_, policies)| budget::run(limits, || merge(policies)).is_err())
        .filter_map(|(writer, policies)| suspension(writer, &policies))
        .collect()
}

/// Estimates the routes of one writer on a gateway. They are merged with those of others by host
/// name, so they cannot be measured alone.
#[derive(Default)]
struct Routes<'w> {
    policies: Vec<&'w Arc<Resource>>,
    hosts: BTreeSet<&'w str>,
    /// Each exact host name comes with the name of its route.
    exact: BTreeSet<(&'w str, &'w str)>,
    bytes: usize,
    /// Every host may inherit this many of the bytes.
    wildcard_bytes: usize,
}

impl<'w> Routes<'w> {
    fn add(&mut self, policy: &'w Arc<Resource>, conf: &'w Value, listeners: usize) {
        self.policies.push(policy);
        // A prefix becomes two routes.
        let of_rule = |rule: &Value| {
            let route = size_of::<Route>() + 3 * budget::weight(&rule["default"]);
            2 * (rule["matches"].items().len() * route + budget::weight(rule))
        };
        let of_rules: usize = conf["rules"].items().iter().map(of_rule).sum();
        let bytes = (HOST_BYTES + of_rules).saturating_mul(listeners);
        let written = conf["hostnames"].items();
        let names = written.iter().filter_map(Value::as_str);
        for name in names.chain(written.is_empty().then_some("*")) {
            self.bytes = self.bytes.saturating_add(bytes);
            if name.contains('*') {
                self.wildcard_bytes = self.wildcard_bytes.saturating_add(of_rules);
            } else {
                self.exact.insert((name, policy.name()));
            }
            if name != "*" {
                self.hosts.insert(name);
            }
        }
    }
}

fn suspend_routes(proxy: &ProxyView<'_>, gateway: &Proxy<'_>, suspended: &mut Suspended) {
    let mut by_writer = BTreeMap::<Option<Writer>, Routes<'_>>::new();
    for route in proxy.world.list_in(Kind::MeshHTTPRoute, proxy.mesh_name) {
        let Some(spec) = route.view::<PolicySpec>().filter(|_| !is_shadow(route)) else {
            continue;
        };
        let selection = gateway.select(proxy.world.unrecorded(), route, spec);
        let listeners = selection.unwrap_or_default().gateway_listeners.len();
        for item in &spec.to {
            if listeners > 0 && item.target_ref.kind == TargetRefKind::Mesh {
                let writer = Writer::of_shared_policy(route);
                let routes = by_writer.entry(writer).or_default();
                routes.add(route, &item.conf, listeners);
            }
        }
    }
    // Where the wildcards of one writer multiply the hosts of another, the larger writer pays.
    let mut writers = Vec::from_iter(by_writer);
    writers.sort_by_key(|(writer, routes)| (writer.is_some(), routes.bytes));
    let share = proxy.world.settings().budget.bytes / SHARES;
    let mut hosts = BTreeSet::<&str>::new();
    let mut wildcard_bytes: usize = 0;
    for (writer, routes) in &writers {
        let new_hosts = routes.hosts.difference(&hosts).count();
        let inherited = wildcard_bytes.saturating_mul(new_hosts);
        let handed_on = routes
            .wildcard_bytes
            .saturating_mul(hosts.len() + new_hosts);
        let bytes = routes
            .bytes
            .saturating_add(inherited)
            .saturating_add(handed_on);
        match writer {
            Some(writer) if suspended.contains_key(writer) => {}
            Some(writer) if bytes > share => {
                suspended.extend(suspension(writer.clone(), &routes.policies));
            }
            _ => {
                hosts.extend(routes.hosts.iter().copied());
                wildcard_bytes = wildcard_bytes.saturating_add(routes.wildcard_bytes);
            }
        }
    }
    for (writer, routes) in &writers {
        if let Some(writer) = writer
            && let Some(suspension) = suspended.get_mut(writer)
        {
            let own = routes
                .exact
                .iter()
                .filter(|(host, _)| !hosts.contains(host));
            for &(host, route) in own.take(MAX_KEPT_HOSTS) {
                let of_route = suspension.hosts.entry(route.into()).or_default();
                of_route.insert(host.to_owned());
            }
        }
    }
}
