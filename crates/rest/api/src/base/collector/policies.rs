//! Names the policies behind the worst incidents. `why` explains a client's call, and the policies
//! that select an instance explain what its own sidecar does.

use super::MeshScope;
use ikada_api_types::{
    batch::ResourceId,
    explain::{CallPath, Verdict},
    incident::{Incident, IncidentCause as Cause},
    top::{Failure, FailureCause},
};
use ikada_explain::{CallExplainer, Explainer, Question};
use ikada_model::{Dataplane, Kind, Resource};
use ikada_policy::{selection, spec::is_shadow};
use ikada_traffic::{
    Directory, Route,
    diagnosis::DiagnosedFault,
    top::{Rows, name_in_zone},
};
use ikada_world::World;
use std::time::{Duration, Instant};

/// No further row is explained after this time.
const TIME_LIMIT: Duration = Duration::from_millis(300);
/// The first rows of each list are explained in any case.
const MIN_ROWS: usize = 2;
/// The longest that `why` may take for one row.
const ROW_TIME_LIMIT: Duration = Duration::from_secs(2);
const MAX_POLICIES: usize = 5;

/// Adds policies to the faults, and marks the rows whose TCP connections are denied. It blocks.
pub fn explain(
    explainer: &Explainer,
    scope: &MeshScope,
    rows: &mut Rows,
    faults: &mut [DiagnosedFault],
) {
    let world = &*scope.world;
    let directory = &*scope.directory;
    let explainer = Explainer {
        time_limit: ROW_TIME_LIMIT,
        ..explainer.clone()
    };
    let started = Instant::now();
    let has_time = |position: usize| position < MIN_ROWS || started.elapsed() < TIME_LIMIT;
    let inquiry = explainer.inquiry(world);

    let lines = rows.lines.iter_mut().filter(|line| line.may_be_denied);
    for (_, line) in lines.enumerate().take_while(|it| has_time(it.0)) {
        let Some(route) = &line.route else { continue };
        if worst_call(&inquiry, directory, route).is_some_and(|it| it.verdict == Verdict::Denied) {
            let rates = &mut line.row.rates;
            rates.failed = rates.calls;
            rates.failures = vec![Failure {
                cause: FailureCause::Denied,
                symptom: None,
                rate: rates.calls,
                policies: Vec::new(),
                detail: None,
            }];
        }
    }

    let faults = faults
        .iter_mut()
        .filter(|it| is_of_policy(it.incident.cause));
    for (_, fault) in faults.enumerate().take_while(|it| has_time(it.0)) {
        explain_fault(&inquiry, scope, rows, fault);
    }
}

fn worst_call(
    inquiry: &CallExplainer<'_>,
    directory: &Directory,
    route: &Route,
) -> Option<CallPath> {
    let client = &directory.proxies[route.client].resource;
    let why = inquiry
        .why(&Question::to(client, &route.destination))
        .ok()?;

    why.calls
        .into_iter()
        .min_by_key(|call| call.verdict == Verdict::Allowed)
}

fn is_of_policy(cause: Cause) -> bool {
    use Cause::*;
    matches!(
        cause,
        Denied | Timeout | CircuitBreaker | RateLimit | FaultInjection | NoRoute
    )
}

fn explain_fault(
    inquiry: &CallExplainer<'_>,
    scope: &MeshScope,
    rows: &Rows,
    fault: &mut DiagnosedFault,
) {
    let directory = &*scope.directory;
    let incident = &mut fault.incident;

    let kinds: &[Kind] = match incident.cause {
        Cause::Timeout => &[Kind::MeshTimeout],
        Cause::CircuitBreaker => &[Kind::MeshCircuitBreaker],
        Cause::RateLimit => &[Kind::MeshRateLimit, Kind::MeshGlobalRateLimit],
        Cause::FaultInjection => &[Kind::MeshFaultInjection],
        _ => &[],
    };
    if let Some(instance) = fault.instance
        && !kinds.is_empty()
    {
        incident.policies = selecting(&scope.world, &directory.proxies[instance].resource, kinds);
        return;
    }

    // Only `why` can tell whose TCP connections are the denied ones.
    let denied_line = rows.lines.iter().find(|line| {
        incident.services.contains(&line.row.service)
            && line
                .row
                .rates
                .failures
                .iter()
                .any(|it| it.cause == FailureCause::Denied)
    });
    let route = fault
        .route
        .as_ref()
        .or(denied_line.and_then(|line| line.route.as_ref()));
    if let Some(call) = route.and_then(|route| worst_call(inquiry, directory, route)) {
        explain_call(&call, incident);
    }
}

/// The policies of these kinds that select a proxy and have rules for its inbounds, the most
/// recently changed first.
fn selecting(world: &World, proxy: &Resource, kinds: &[Kind]) -> Vec<ResourceId> {
    let is_in_zone = |policy: &Resource| policy.zone().is_empty() || policy.zone() == proxy.zone();
    let has_inbound_rules = |policy: &Resource| {
        let spec = policy.spec.parsed();
        spec["rules"].is_array() || spec["from"].is_array()
    };
    let all = kinds
        .iter()
        .flat_map(|kind| world.list_in(*kind, proxy.mesh()));
    let mut found: Vec<_> = all
        .filter(|policy| !is_shadow(policy) && (proxy.zone().is_empty() || is_in_zone(policy)))
        .filter(|policy| !selection(world, proxy, policy).is_empty())
        .filter(|policy| has_inbound_rules(policy) || !has_application(proxy))
        .collect();
    found.sort_by_key(|policy| std::cmp::Reverse(policy.modification_time));
    let newest = found.into_iter().take(MAX_POLICIES);
    newest.map(|policy| name_in_zone(policy)).collect()
}

fn has_application(proxy: &Resource) -> bool {
    !proxy.view().is_some_and(Dataplane::is_gateway)
}

fn explain_call(call: &CallPath, incident: &mut Incident) {
    let route = call.route.as_ref();
    match incident.cause {
        Cause::Denied => {
            let decisions = call.permissions.iter();
            let denials = decisions.filter(|decision| decision.verdict != Verdict::Allowed);
            incident.policies = denials.filter_map(|it| it.policy.clone()).collect();
            incident.policies.dedup();
            incident.evidence.extend(match call.verdict {
                Verdict::Allowed => Some("The permissions now allow `GET /`.".to_owned()),
                Verdict::Denied if !incident.policies.is_empty() => None,
                _ => Some(call.reason.clone()),
            });
        }
        Cause::Timeout => {
            let Some(route) = route else { return };
            let duration = |text: &Option<String>| {
                let seconds = text.as_ref()?.strip_suffix('s')?.parse::<f64>().ok()?;
                Duration::try_from_secs_f64(seconds)
                    .ok()
                    .filter(|it| !it.is_zero())
            };
            let limits = [
                (&route.timeout, &route.timeout_policy, "A request"),
                (&route.per_try_timeout, &route.retry_policy, "One attempt"),
            ];
            let limits = limits.into_iter();
            let limits = limits.filter_map(|(text, by, what)| Some((duration(text)?, by, what)));
            if let Some((limit, policy, what)) = limits.min_by_key(|it| it.0) {
                incident.policies = Vec::from_iter(policy.clone());
                incident
                    .evidence
                    .push(format!("{what} may take {limit:?}."));
            }
        }
        Cause::CircuitBreaker => {
            let strongest_first = call.policies.iter().rev();
            let breakers = strongest_first.filter(|it| it.kind.ends_with("CircuitBreaker"));
            incident.policies = breakers.take(MAX_POLICIES).cloned().collect();
        }
        Cause::NoRoute if call.verdict != Verdict::Allowed => {
            incident.policies = Vec::from_iter(route.and_then(|it| it.policy.clone()));
            incident.evidence.push(call.reason.clone());
        }
        _ => {}
    }
}
