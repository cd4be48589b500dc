//! `GET /meshes/{mesh}/_top`: live rates of calls, and the causes of their failures.

use crate::{
    base::{
        auth::Action,
        backends::EnvoyPage,
        call::Call,
        collector::{MeshScope, ProxyReadings, ReadPace, ScopedProxy, TrafficCollector, policies},
        error::ApiError,
        fair_queue::FairQueue,
        reply::Json,
        require::require_mesh,
    },
    handlers::inspection::{explain, outages},
};
use http::StatusCode;
use ikada_api_types::top::{SilentProxy, Top};
use ikada_explain::Explainer;
use ikada_health::{ProxyHealth, Visibility};
use ikada_model::{Kind, Resource, now};
use ikada_shares::Pool;
use ikada_traffic::{
    Directory,
    diagnosis::MeshDiagnosis,
    top::{Focus, name_in_zone, plain_text::current_callers, shared_machines},
};
use ikada_world::World;
use std::sync::Arc;

const TITLE: &str = "Could not measure the traffic";
const DEFAULT_LIMIT: usize = 50;
const MAX_LIMIT: usize = 1000;
/// Further proxies are not read. Those that are stand for them.
const MAX_PROXIES: usize = 5000;
/// The first services of an answer have a history.
const SERVICES_WITH_HISTORY: usize = 10;

static QUEUE: FairQueue = FairQueue::new(2, 64);
/// A request holds a list of its proxies while it reads them.
static REQUESTS: Pool = Pool::with_share(64, 8);

fn limit(call: &Call) -> Result<usize, ApiError> {
    let Some(text) = call.query.non_empty("limit") else {
        return Ok(DEFAULT_LIMIT);
    };
    let limit = text.parse().ok().filter(|n| (1..=MAX_LIMIT).contains(n));
    limit.ok_or_else(|| {
        ApiError::bad_request(format!(
            "bad request: limit must be a number from 1 to {MAX_LIMIT}"
        ))
    })
}

/// Reads the proxies that can tell, and answers within about two seconds.
pub async fn answer(call: Call) -> Result<Json<Top>, ApiError> {
    let call = Arc::new(call);
    let world = call.world();
    let mesh = call.target.mesh();
    require_mesh(&world, Kind::Dataplane, mesh)?;
    let limit = limit(&call)?;
    let wants_history = call.flag("history", false)?;

    let collector = call.state.collector.clone();
    let view_stats = Action::envoy(EnvoyPage::Stats, Kind::Dataplane, mesh, "");
    // This is polled, so the audit log gets one record when a user begins.
    if !call.caller.may(view_stats)
        || collector
            .as_ref()
            .is_none_or(|it| it.is_new_viewer(mesh, &call.caller.user.name))
    {
        call.caller.require(view_stats)?;
    }
    let collector = collector.ok_or_else(|| ApiError::not_implemented(TITLE, "asking an Envoy"))?;

    let holder = call.caller.holder();
    let _turn = REQUESTS.acquire(holder.clone()).await;
    let visibility = call.state.visibility().await;
    let explainer = Explainer {
        visibility: Some(visibility.clone()),
        ..explain::explainer(&call.state)
    };
    let asked = call.clone();
    let known = visibility.clone();
    let scope = QUEUE.run(holder.clone(), move || {
        scope_of_query(&asked, world, &known)
    });
    let scope = Arc::new(scope.await??);
    let (readings, mut diagnosis) = diagnose(&call, &collector, &scope).await?;

    // Only that client and that service were read, and the root of a chain is beyond them.
    let has_chain = diagnosis.faults.iter().any(|it| !it.affected.is_empty());
    if has_chain && scope.focus.has_client() && scope.focus.has_service() {
        let asked = call.clone();
        let world = scope.world.clone();
        let directory = scope.directory.clone();
        let focus = scope.focus.without_client();
        let wider = QUEUE.run(holder.clone(), move || {
            Arc::new(scope_of_caller(
                &asked,
                world,
                &visibility,
                directory,
                focus,
            ))
        });
        (_, diagnosis) = diagnose(&call, &collector, &wider.await?).await?;
    }

    let summarize = move || {
        let mut top = summarize(&explainer, &scope, &readings, diagnosis, limit);
        let first = top.services.iter().take(SERVICES_WITH_HISTORY);
        if scope.focus.has_all_clients() {
            collector.record(&scope.mesh, first.clone());
        }
        if wants_history {
            top.history = first
                .map(|row| collector.history(&scope.mesh, &row.service))
                .collect();
        }
        top
    };
    let top = QUEUE.run(holder, summarize).await?;

    outages::follow(&call.state, &top.incidents);
    Ok(Json(top))
}

/// Reads the proxies of a scope once.
async fn diagnose(
    call: &Call,
    collector: &Arc<TrafficCollector>,
    scope: &Arc<MeshScope>,
) -> Result<(ProxyReadings, MeshDiagnosis), ApiError> {
    let chosen = scope.choose(|position, _| position < MAX_PROXIES);
    let mut readings = collector.read(scope, &chosen, ReadPace::LIVE).await;
    scope.restrict(&mut readings);

    let collector = collector.clone();
    let scope = scope.clone();
    let diagnose = move || {
        let diagnosis = collector.diagnose(&scope, &readings);
        (readings, diagnosis)
    };
    QUEUE.run(call.caller.holder(), diagnose).await
}

fn scope_of_query(
    call: &Call,
    world: Arc<World>,
    visibility: &Visibility,
) -> Result<MeshScope, ApiError> {
    let directory = explain::explainer(&call.state).directory(&world, call.target.mesh());
    let text = |name| call.query.non_empty(name);
    let focus = Focus::new(&directory, text("service"), text("client"), text("zone"))
        .map_err(|error| ApiError::new(StatusCode::NOT_FOUND, TITLE, error.to_string()))?;

    Ok(scope_of_caller(call, world, visibility, directory, focus))
}

/// The proxies of a focus, with the zone proxies and pages that the caller may view. It blocks.
pub(super) fn scope_of_caller(
    call: &Call,
    world: Arc<World>,
    visibility: &Visibility,
    directory: Arc<Directory>,
    focus: Focus,
) -> MeshScope {
    let mesh = call.target.mesh();
    let may_view = |proxy: &Resource| {
        let pages = [EnvoyPage::Stats, EnvoyPage::Clusters];
        let action = |page| Action::envoy(page, proxy.kind(), proxy.mesh(), proxy.name());
        call.caller.reads(&proxy.key) && pages.into_iter().all(|it| call.caller.may(action(it)))
    };

    let mut scope = MeshScope::new(world, visibility, mesh, directory, focus, &may_view);
    let view_clusters = Action::envoy(EnvoyPage::Clusters, Kind::Dataplane, mesh, "");
    scope.views_endpoints = call.caller.may(view_clusters);
    scope
}

/// Turns the readings of a round into the answer.
fn summarize(
    explainer: &Explainer,
    scope: &MeshScope,
    readings: &ProxyReadings,
    mut diagnosis: MeshDiagnosis,
    limit: usize,
) -> Top {
    let mut rows = scope.rows(readings, limit);
    policies::explain(explainer, scope, &mut rows, &mut diagnosis.faults);

    let (machines, omitted_machines) =
        shared_machines(&scope.directory, &scope.world, &scope.focus, limit);
    let (plain_text, omitted_plain_text) =
        current_callers(&scope.directory, &scope.world, &scope.focus, limit, now());

    let mut pending = 0;
    for coverage in scope.coverage(readings) {
        if coverage.connected {
            pending += coverage.online - coverage.read - coverage.failed;
        }
        let zone = rows.zone(&coverage.name);
        zone.coverage = coverage;
    }

    let meters = readings
        .values()
        .filter(|it| it.has_rates())
        .filter_map(|it| it.meter.as_ref());
    let windows: Vec<f64> = meters.map(|meter| meter.seconds()).collect();
    let window = windows.iter().sum::<f64>() / windows.len().max(1) as f64;

    let silent = Vec::from_iter(scope.proxies.iter().filter_map(|it| silent(it, readings)));
    let lengths = [
        diagnosis.faults.len(),
        diagnosis.endpoints.len(),
        silent.len(),
    ];
    let omitted: usize = lengths
        .iter()
        .map(|length| length.saturating_sub(limit))
        .sum();

    Top {
        time: now().0 / 1_000_000,
        window_seconds: (window.abs() * 10.0).round() / 10.0,
        pending,
        provisional: diagnosis.is_provisional
            || readings
                .values()
                .any(|it| it.has_pending_probe() || it.is_overdue),
        incidents: diagnosis
            .faults
            .into_iter()
            .take(limit)
            .map(|fault| fault.incident)
            .collect(),
        history: Vec::new(),
        services: rows.services,
        clients: rows.lines.into_iter().map(|line| line.row).collect(),
        instances: rows.instances.into_iter().map(|(_, row)| row).collect(),
        machines,
        omitted_machines,
        plain_text,
        omitted_plain_text,
        zones: rows.zones.into_values().collect(),
        endpoints: diagnosis.endpoints.into_iter().take(limit).collect(),
        silent: silent.into_iter().take(limit).collect(),
        omitted: rows.omitted + omitted,
    }
}

/// The proxies of a zone that is offline are not listed one by one.
fn silent(proxy: &ScopedProxy, readings: &ProxyReadings) -> Option<SilentProxy> {
    let reason = match readings.get(&proxy.resource.key) {
        _ if !proxy.is_in_reach => return None,
        _ if !proxy.health.is_connected() => proxy.health.status().reason,
        // It has left its service, so its rates do not show that its application is down.
        _ if proxy.is_instance && matches!(proxy.health, ProxyHealth::NotReady { .. }) => {
            proxy.health.status().reason
        }
        Some(reading) if reading.is_overdue => "it has not answered yet".to_owned(),
        reading => reading?.error.clone()?,
    };

    Some(SilentProxy {
        proxy: name_in_zone(&proxy.resource),
        zone: proxy.zone.clone(),
        reason,
    })
}
