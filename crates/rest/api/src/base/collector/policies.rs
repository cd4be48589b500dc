//! Names the policies behind the worst failures. `why` explains a client's call, and the policies
//! that select an instance explain what its own sidecar does.

use super::MeshScope;
use ikada_api_types::{
    batch::ResourceId,
    explain::{CallPath, Verdict},
    incident::IncidentCause,
    top::{Failure, FailureSymptom as Symptom, Rates},
};
use ikada_explain::{CallExplainer, Explainer, Permissions, Question};
use ikada_model::{Dataplane, Kind, Resource};
use ikada_policy::{selection, spec::is_shadow};
use ikada_traffic::{
    Directory, Route,
    diagnosis::DiagnosedFault,
    top::{Line, Rows, name_in_zone},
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

/// Whether the configuration can say more about a cause.
fn is_configured(cause: Symptom) -> bool {
    !matches!(cause, Symptom::Application | Symptom::Unknown)
}

fn needs_explanation(rates: &Rates) -> bool {
    let mut failures = rates.failures.iter();
    failures.any(|failure| is_configured(failure.cause))
}

/// Adds policies and details to the failures of the rows, and to the faults. It blocks.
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
    let instances = rows.instances.iter_mut();
    let instances = instances.filter(|(_, row)| needs_explanation(&row.rates));
    for (_, (proxy, row)) in instances.enumerate().take_while(|it| has_time(it.0)) {
        for failure in &mut row.rates.failures {
            explain_instance(world, &directory.proxies[*proxy].resource, failure);
        }
    }
    let inquiry = explainer.inquiry(world);
    let mut permissions = explainer.permissions(world);
    let lines = rows.lines.iter_mut();
    let lines = lines.filter(|line| line.may_be_denied || needs_explanation(&line.row.rates));
    for (_, line) in lines.enumerate().take_while(|it| has_time(it.0)) {
        let Some(route) = &line.route else { continue };
        let call = worst_call(&inquiry, directory, route);
        if line.may_be_denied && line.is_by_address {
            line.may_be_denied = denies_all(&mut permissions, directory, route);
        }

        let called = directory.node_by_id(&line.row.service.id);
        let behind = called.map(|node| directory.with_members(node));
        let instances = rows.instances.iter().map(|(_, row)| row).filter(|row| {
            let node = directory.node_by_id(&row.service.id);
            (behind.as_ref().zip(node)).is_some_and(|(behind, node)| behind.contains(&node))
        });
        let at_instances: Vec<&Failure> = instances.flat_map(|row| &row.rates.failures).collect();
        explain_line(line, call.as_ref(), &at_instances);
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
    let question = match directory.example_address(&route.destination) {
        Some(address) => Question::to_address(client, address),
        None => Question::to(client, &route.destination),
    };
    let why = inquiry.why(&question).ok()?;

    why.calls
        .into_iter()
        .min_by_key(|call| call.verdict == Verdict::Allowed)
}

/// Whether each instance denies every call of the client. The counters of calls by address name
/// neither the instance nor the request.
fn denies_all(permissions: &mut Permissions<'_>, directory: &Directory, route: &Route) -> bool {
    let client = &directory.proxies[route.client].resource;
    let target = directory.target(&route.destination);

    let mut servers = target.into_iter().flat_map(|target| &target.servers);
    servers.all(|(server, inbound)| {
        let server = &directory.proxies[*server].resource;
        permissions.of_inbound(client, server, *inbound) == Verdict::Denied
    })
}

fn is_of_policy(cause: IncidentCause) -> bool {
    use IncidentCause::*;
    matches!(
        cause,
        Denied | Timeout | CircuitBreaker | RateLimit | FaultInjection | NoRoute | HealthCheck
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

    let (symptom, kinds): (Symptom, &[Kind]) = match incident.cause {
        IncidentCause::Denied => (Symptom::Denied, &[]),
        IncidentCause::Timeout => (Symptom::Timeout, &[Kind::MeshTimeout]),
        IncidentCause::CircuitBreaker => (Symptom::CircuitBreaker, &[Kind::MeshCircuitBreaker]),
        IncidentCause::RateLimit => (
            Symptom::RateLimit,
            &[Kind::MeshRateLimit, Kind::MeshGlobalRateLimit],
        ),
        IncidentCause::FaultInjection => (Symptom::Unknown, &[Kind::MeshFaultInjection]),
        _ => (Symptom::Unknown, &[]),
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
                .any(|it| it.cause == Symptom::Denied)
    });
    let route = fault
        .route
        .as_ref()
        .or(denied_line.and_then(|line| line.route.as_ref()));
    let Some(call) = route.and_then(|route| worst_call(inquiry, directory, route)) else {
        return;
    };
    if incident.cause == IncidentCause::HealthCheck {
        incident.policies = strongest_of_kind(&call, "HealthCheck");
        return;
    }

    let mut failure = Failure::new(symptom, 0.0);
    explain_call(&call, &mut failure);
    if incident.cause == IncidentCause::NoRoute && call.verdict != Verdict::Allowed {
        failure
            .policies
            .extend(call.route.and_then(|route| route.policy));
        failure.detail = Some(call.reason);
    }
    incident.policies = failure.policies;
    incident.evidence.extend(failure.detail);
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

fn explain_instance(world: &World, proxy: &Resource, failure: &mut Failure) {
    let (kinds, detail): (&[Kind], &str) = match failure.cause {
        Symptom::Denied => (
            &[],
            "Its sidecar denies the calls. The row of the client, or `ikadactl why`, names the \
             permission.",
        ),
        Symptom::Timeout => (
            &[Kind::MeshTimeout],
            "Its sidecar does not wait for the answer.",
        ),
        Symptom::CircuitBreaker => (
            &[Kind::MeshCircuitBreaker],
            "Its sidecar's limit of connections or requests is reached.",
        ),
        Symptom::RateLimit => (
            &[Kind::MeshRateLimit, Kind::MeshGlobalRateLimit],
            "Its sidecar limits the rate.",
        ),
        Symptom::ConnectionFailed | Symptom::NoHealthyEndpoint if has_application(proxy) => (
            &[],
            "Its sidecar gets no connection to the application, or loses it.",
        ),
        _ => return,
    };
    failure.policies = selecting(world, proxy, kinds);
    failure.detail = Some(detail.to_owned());
}

fn has_application(proxy: &Resource) -> bool {
    !proxy.view().is_some_and(Dataplane::is_gateway)
}

fn explain_line(line: &mut Line, call: Option<&CallPath>, at_instances: &[&Failure]) {
    let rates = &mut line.row.rates;
    if line.may_be_denied && call.is_some_and(|call| call.verdict == Verdict::Denied) {
        rates.failed = rates.calls;
        rates.failures = vec![Failure::new(Symptom::Denied, rates.calls)];
    }
    for failure in &mut rates.failures {
        let same = at_instances.iter().find(|it| it.cause == failure.cause);
        match (same.filter(|it| !it.policies.is_empty()), call) {
            (Some(same), _) => {
                failure.policies.clone_from(&same.policies);
                failure.detail = Some("The sidecars of the service decide this.".to_owned());
            }
            (None, Some(call)) => explain_call(call, failure),
            (None, None) => {}
        }
    }
}

/// The client's policies of a legacy kind and of its successor, the strongest first.
fn strongest_of_kind(call: &CallPath, kind: &str) -> Vec<ResourceId> {
    let strongest_first = call.policies.iter().rev();
    let of_kind = strongest_first.filter(|it| it.kind.ends_with(kind));
    of_kind.take(MAX_POLICIES).cloned().collect()
}

fn explain_call(call: &CallPath, failure: &mut Failure) {
    let route = call.route.as_ref();
    match failure.cause {
        Symptom::Denied => {
            let decisions = call.permissions.iter();
            let denials = decisions.filter(|decision| decision.verdict != Verdict::Allowed);
            failure.policies = denials.filter_map(|it| it.policy.clone()).collect();
            failure.policies.dedup();
            failure.detail = match call.verdict {
                Verdict::Allowed => Some("The permissions now allow `GET /`.".to_owned()),
                Verdict::Denied if !failure.policies.is_empty() => None,
                _ => Some(call.reason.clone()),
            };
        }
        Symptom::Timeout => {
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
                failure.policies = Vec::from_iter(policy.clone());
                failure.detail = Some(format!("{what} may take {limit:?}."));
            }
        }
        Symptom::CircuitBreaker => failure.policies = strongest_of_kind(call, "CircuitBreaker"),
        Symptom::NoHealthyEndpoint | Symptom::ConnectionFailed => {
            failure.detail = (call.verdict == Verdict::Unreachable).then(|| call.reason.clone());
        }
        _ => {}
    }
}
