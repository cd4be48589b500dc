//! Says for how long each proxy was observed, and why enforcing may deny a legitimate call.

use super::{calls::Calls, is_proposed};
use ikada_api_types::observed_permissions::{CallStatus, ObservedProxy, PermissionPlan};
use ikada_model::Kind;
use ikada_policy::{Proxy, index::candidate_policies, selection};
use ikada_traffic::{Directory, Observed, StatsError, first_names, span};
use ikada_world::World;
use std::collections::{BTreeMap, BTreeSet};

/// The names that a sentence lists before it only counts.
const NAMED: usize = 5;
/// Envoy updates its uptime only when it flushes its statistics, and reading all proxies takes
/// time.
const UPTIME_LAG_SECONDS: u64 = 60;

/// A sentence that ends with a list of names, unless there are none.
fn naming<T: AsRef<str>>(sentence: &str, names: impl IntoIterator<Item = T>) -> Option<String> {
    let all: BTreeSet<String> = names
        .into_iter()
        .map(|name| name.as_ref().to_owned())
        .collect();
    (!all.is_empty()).then(|| format!("{sentence}: {}.", first_names(&all, NAMED)))
}

fn proxies(directory: &Directory, observed: &Observed) -> Vec<ObservedProxy> {
    let not_asked = Err(StatsError::NotAsked);
    let mut all = Vec::new();
    for (index, proxy) in directory.proxies.iter().enumerate() {
        let reading = observed.proxies.get(&index).unwrap_or(&not_asked);
        let name = proxy.resource.name().to_owned();
        let node = &directory.nodes[proxy.node];
        let coverage = reading.as_ref().ok();
        let error = reading.as_ref().err().map(StatsError::to_string);
        all.push(ObservedProxy {
            name,
            service: node.name.clone(),
            zone: node.zone.clone(),
            observed_seconds: coverage.map(|it| it.seconds),
            dropped_counters: coverage.is_some_and(|it| it.has_dropped == Some(true)),
            error,
        });
    }
    all.sort_by_key(|proxy| proxy.observed_seconds);
    all
}

/// Names the proposals that select several ports of a proxy in the `enforced` world. They select by
/// tag, or were stored by 0.6.0 or before the service had its second port.
pub(super) fn note_on_shared_permissions(
    directory: &Directory,
    enforced: &World,
) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut names = BTreeSet::new();

    for proxy in &directory.proxies {
        if proxy.inbound_nodes.len() < 2 || !seen.insert(proxy.variant) {
            continue;
        }
        let Some(view) = Proxy::new(enforced, &proxy.resource) else {
            continue;
        };
        for policy in candidate_policies(enforced, Kind::MeshTrafficPermission, &view) {
            let inbounds = selection(enforced, &proxy.resource, policy).inbounds;
            let ports = BTreeSet::from_iter(inbounds.iter().map(|it| it.port));
            if is_proposed(policy) && ports.len() > 1 {
                names.insert(policy.name());
            }
        }
    }

    naming(
        "These permissions also open the ports of their service that a client has not called. \
         Once a label sets its Dataplanes apart, delete them and store the proposal again",
        names,
    )
}

/// Adds the proxies, the risks and the notes to a plan that has its calls.
pub(super) fn describe(
    plan: &mut PermissionPlan,
    directory: &Directory,
    observed: &Observed,
    calls: &Calls,
    min_seconds: u64,
) {
    plan.proxies = proxies(directory, observed);
    // The proxies are sorted, so each service keeps the time of its oldest.
    let longest: BTreeMap<(&str, &str), u64> = plan
        .proxies
        .iter()
        .filter_map(|proxy| {
            Some((
                (proxy.service.as_str(), proxy.zone.as_str()),
                proxy.observed_seconds?,
            ))
        })
        .collect();
    let younger_than = |seconds: u64| {
        longest
            .iter()
            .filter(move |(_, age)| **age < seconds)
            .map(|((service, _), _)| *service)
    };
    let calls_with = |status: CallStatus| {
        plan.calls
            .iter()
            .filter(move |call| call.status == status)
            .map(|call| format!("{} to {}", call.client, call.service))
    };
    let nodes = |nodes: &BTreeSet<usize>| {
        nodes
            .iter()
            .map(|node| directory.nodes[*node].name.clone())
            .collect::<Vec<_>>()
    };
    let forgotten = observed.forgotten(directory);
    let undercounted = naming(
        "These services have served more calls than their clients have counted",
        nodes(&forgotten.keys().copied().collect()),
    );
    let forgetful = naming(
        "Those calls may be from these services, whose Envoys may have dropped counters",
        nodes(&forgotten.values().flatten().copied().collect()),
    );
    let risks = [
        naming(
            "These calls were seen, and would be denied",
            calls_with(CallStatus::WouldBeDenied),
        ),
        naming(
            "Some instances deny these calls now, and the stored proposal would allow them",
            &calls.widened,
        ),
        naming(
            "Ikada cannot tell whether these calls would be allowed",
            calls_with(CallStatus::Unknown),
        ),
        naming(
            "These proxies were not observed, so their calls are unknown",
            plan.proxies
                .iter()
                .filter(|p| p.error.is_some())
                .map(|p| &p.name),
        ),
        naming(
            &format!(
                "These services were observed for less than {}",
                span(min_seconds)
            ),
            younger_than(min_seconds),
        ),
        naming(
            "All Envoys of these services have started or may have dropped counters since the \
             proposal was stored, so earlier calls are unknown",
            younger_than(
                plan.shadow_seconds
                    .unwrap_or_default()
                    .saturating_sub(UPTIME_LAG_SECONDS),
            ),
        ),
        naming(
            "These services have served calls whose client was not observed",
            nodes(&calls.without_known_client),
        ),
        undercounted
            .zip(forgetful)
            .map(|(servers, clients)| format!("{servers} {clients}")),
        naming(
            "These services were called but have no proxy now, so they get no permission",
            nodes(&calls.without_proxies),
        ),
        naming(
            "These proxies call instances by their addresses, so the called services are unknown",
            observed
                .direct_clients
                .iter()
                .map(|proxy| directory.proxies[*proxy].resource.name()),
        ),
        naming(
            "Beside the proposed `rules`, the `from` of these permissions no longer allows a \
             client that was not seen",
            calls.displaced.iter().map(|id| &id.name),
        ),
    ];
    let notes = [
        naming(
            "No call to these services was seen, so they get no permission",
            nodes(&calls.never_called),
        ),
        naming(
            "No call to these ports was seen, so they get no permission",
            calls
                .never_called_ports
                .iter()
                .map(|(node, port)| format!("{}:{port}", directory.nodes[*node].name)),
        ),
        naming(
            "No label sets the Dataplanes of these services apart, so their permissions select by \
             tag, which is deprecated. Give them a label of their own, such as `app`",
            calls
                .clients
                .values()
                .filter(|(selector, _)| selector.is_by_tag())
                .map(|(selector, _)| &selector.name),
        ),
        Some(
            "A client that has no proxy now, such as a monthly job, was not observed. Write a \
             permission for it yourself."
                .to_owned(),
        ),
    ];
    plan.risks.extend(risks.into_iter().flatten());
    plan.notes.extend(notes.into_iter().flatten());
}
