//! `POST /_preview` and `GET …/_why`: what a change would do, and what happens to a call.

use crate::{
    base::{
        auth::Action,
        call::Call,
        error::{ApiError, title},
        fair_queue::FairQueue,
        path::Target,
        reply::{Json, Unparsed, read_json},
        require::require_mesh,
        stale_zones::with_stale_zones,
        state::ApiState,
        write_examiner,
    },
    handlers::{
        writes::{
            batch::{self, Checked},
            exports, protection, rollback,
        },
        zone::recovery::skip_prefixes,
    },
};
use http::StatusCode;
use ikada_api_types::{
    batch::{BatchItem, ItemOutcome, ResourceText},
    explain::{Impact, PermissionsOutcome, Preview, PreviewRequest, PreviewedResource, Why},
    reachable::{ReachableProposals, ReachableRequest},
    zone::AboutZones,
};
use ikada_explain::{CallExplainer, Explainer, Question, Request, Scope, WhyError};
use ikada_model::{Key, Kind, Mode, rest};
use ikada_world::World;
use serde_json::Value;
use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

/// Each answer generates the configuration of many proxies, so few are computed at a time.
static QUEUE: FairQueue = FairQueue::new(2, 64);
/// The forecast of a large batch takes long, and must not keep `why` and `diff` waiting.
static FORECAST_QUEUE: FairQueue = FairQueue::new(2, 64);
/// A write waits for this answer.
pub(crate) const DRAINS_TIME_LIMIT: Duration = Duration::from_secs(1);
/// How long `diff` examines the protections, before it compares the proxies.
const PROTECTION_TIME_LIMIT: Duration = Duration::from_secs(5);

/// A change can affect every proxy, so a large store gets this much time for each Dataplane.
const IMPACT_TIME_PER_PROXY: Duration = Duration::from_micros(1500);
/// With the protections, this stays below the minute for which `ikadactl` waits.
const MAX_IMPACT_TIME: Duration = Duration::from_secs(45);

fn impact_time_limit(usual: Duration, dataplanes: usize) -> Duration {
    let dataplanes = u32::try_from(dataplanes).unwrap_or(u32::MAX);
    (IMPACT_TIME_PER_PROXY * dataplanes)
        .min(MAX_IMPACT_TIME)
        .max(usual)
}

/// An explainer with the settings of this node.
pub fn explainer(state: &ApiState) -> Explainer {
    let is_global = state.options.mode == Mode::Global;
    Explainer {
        settings: state.inspector.settings(),
        settle: state.settle.clone(),
        is_global,
        skip_prefixes: skip_prefixes(state),
        cache: state.answer_cache.clone(),
        ..Explainer::default()
    }
}

/// Computes an answer away from the threads that serve requests, and adds the zones for which it
/// may be wrong.
pub(crate) async fn compute<T: Send + 'static>(
    call: Call,
    answer: impl FnOnce(&Call, &Explainer) -> Result<T, ApiError> + Send + 'static,
) -> Result<Json<AboutZones<T>>, ApiError> {
    let work = QUEUE.run(call.caller.holder(), move || {
        answer(&call, &explainer(&call.state)).map(|answer| with_stale_zones(&call, answer))
    });
    work.await?
}

/// Runs a step of an answer in the same queue.
pub(crate) async fn queued<T: Send + 'static>(
    call: &Call,
    work: impl FnOnce(&Explainer) -> T + Send + 'static,
) -> Result<T, ApiError> {
    let explainer = explainer(&call.state);
    QUEUE
        .run(call.caller.holder(), move || work(&explainer))
        .await
}

/// `POST /_preview`
pub async fn preview(
    mut call: Call,
    body: Unparsed<Json<PreviewRequest>>,
) -> Result<Json<AboutZones<Preview>>, ApiError> {
    let before = call.fresh_world().await?;
    let mut asked = read_json::<PreviewRequest<ResourceText>>(&body.0, title::PROCESS)?;
    // `ikadactl` asks this before a write, whose own denial is recorded.
    if asked.drains_only {
        call.caller.only_ask();
    }
    let checked = match (asked.batch.take(), asked.rollback.take()) {
        (Some(request), None) => {
            batch::check(&call, &before, &request, batch::Purpose::Preview).await?
        }
        (None, Some(request)) => {
            rollback::check(&call, &before, &request, batch::Purpose::Preview).await?
        }
        _ => {
            return Err(ApiError::bad_request(
                "bad request: a preview needs exactly one of batch and rollback",
            ));
        }
    };
    let Checked { after, result, .. } = checked;

    let answer = QUEUE.run(call.caller.holder(), move || {
        let preview = Preview {
            resources: shown_items(&call, [&*before, &after], &asked, result.items)
                .into_iter()
                .map(|item| compared(&call, [&*before, &after], item))
                .collect(),
            companions: result.companions,
            unlisted_companions: result.unlisted_companions,
            preview_id: result.preview_id,
            impact: if asked.skip_impact {
                Impact::default()
            } else {
                impact(&call, [&*before, &after], &asked, DRAINS_TIME_LIMIT)
            },
        };
        with_stale_zones(&call, preview)
    });
    answer.await
}

/// The impact of a write, as a preview with `drainsOnly` has it.
pub(crate) async fn forecast(
    call: Arc<Call>,
    before: World,
    after: World,
    time_limit: Duration,
) -> Result<Impact, ApiError> {
    let asked = PreviewRequest {
        drains_only: true,
        ..PreviewRequest::default()
    };
    let holder = call.caller.holder();
    let search = move || impact(&call, [&before, &after], &asked, time_limit);
    FORECAST_QUEUE.run(holder, search).await
}

/// The items of a preview, with the warnings about protections that the write would get.
fn shown_items(
    call: &Call,
    [before, after]: [&World; 2],
    asked: &PreviewRequest<ResourceText>,
    mut items: Vec<BatchItem>,
) -> Vec<BatchItem> {
    if asked.drains_only {
        return Vec::new();
    }
    let mut explainer = explainer(&call.state);
    // The GUI's editor asks without the impact whenever the user stops typing.
    explainer.time_limit = if asked.skip_impact {
        write_examiner::TIME_LIMIT
    } else {
        PROTECTION_TIME_LIMIT
    };
    let change = explainer.protection_change(before, after);
    protection::add_to_items(&call.caller, &mut items, change);
    items
}

fn impact(
    call: &Call,
    [before, after]: [&World; 2],
    asked: &PreviewRequest<ResourceText>,
    drains_time_limit: Duration,
) -> Impact {
    let name = &asked.proxy;
    // The proxies come mesh by mesh, and one may have thousands.
    let last_decision = RefCell::new(None::<(Arc<str>, bool)>);
    let may_inspect = |mesh: &Arc<str>| {
        let mut last = last_decision.borrow_mut();
        last.take_if(|(known, _)| known != mesh);
        let (_, is_allowed) = last.get_or_insert_with(|| {
            let action = Action::Inspect {
                mesh: Some(&**mesh).filter(|mesh| !mesh.is_empty()),
            };
            (mesh.clone(), call.caller.may(action))
        });
        *is_allowed
    };
    let hides_meshes = Cell::new(false);
    let hides_zone_proxies = Cell::new(false);
    let includes = |proxy: &Key| {
        let is_allowed = may_inspect(&proxy.mesh);
        let is_hiding = if proxy.mesh.is_empty() {
            &hides_zone_proxies
        } else {
            &hides_meshes
        };
        is_hiding.set(is_hiding.get() || !is_allowed);
        is_allowed && proxy.name.contains(name)
    };
    let shows_content = |proxy: &Key| {
        call.caller.may(Action::ConfigDump {
            mesh: &proxy.mesh,
            name: &proxy.name,
        })
    };
    let scope = Scope {
        includes: &includes,
        shows_content: &shows_content,
    };
    if asked.drains_only {
        let explainer = Explainer {
            time_limit: drains_time_limit,
            ..explainer(&call.state)
        };
        return explainer.drains(before, after, &scope);
    }

    let mut for_all = explainer(&call.state);
    let (dataplanes, _) = before.page(ikada_model::Kind::Dataplane, None, 0, 0);
    for_all.time_limit = impact_time_limit(for_all.time_limit, dataplanes);
    let started = std::time::Instant::now();
    let mut impact = for_all.impact(before, after, &scope);
    let hidden_change = Cell::new(false);
    // Zone proxies serve every mesh, so a user of one mesh is told only whether a permission
    // changes on them.
    let zone_proxies_matter = || {
        let scope = Scope {
            includes: &|proxy| proxy.mesh.is_empty(),
            shows_content: &|_| false,
        };
        let mut for_hidden = explainer(&call.state);
        for_hidden.time_limit = for_hidden
            .time_limit
            .min(MAX_IMPACT_TIME.saturating_sub(started.elapsed()));
        let hidden = for_hidden.impact(before, after, &scope);
        hidden_change.set(!hidden.proxies.is_empty());
        hidden.permissions_outcome != PermissionsOutcome::Unchanged
    };
    if hides_meshes.get() || (hides_zone_proxies.get() && zone_proxies_matter()) {
        impact
            .incomplete
            .push("Some proxies were not compared, because you may not inspect them.".to_owned());
    }
    if let Some(unreachable) = &mut impact.unreachable {
        // The way of a call through an ingress is followed only if the ingress was compared.
        let hidden = (hides_meshes.get() || hidden_change.get())
            .then_some("Some proxies were not compared, because you may not inspect them.");
        let remote = exports::affects_other_zones(&call.state, before, after).then_some(
            "The change may affect clients in other zones, which this zone does not know.",
        );
        let reasons = hidden.into_iter().chain(remote);
        unreachable.incomplete.extend(reasons.map(str::to_owned));
    }
    match impact.concluded() {
        // The proxies that the caller has left out may have changes.
        impact if !name.is_empty() && impact.permissions.is_empty() => Impact {
            permissions_outcome: PermissionsOutcome::Unknown,
            ..impact
        },
        impact => impact,
    }
}

fn compared(call: &Call, worlds: [&World; 2], item: BatchItem) -> PreviewedResource {
    let key = batch::key_of(&item.id)
        .ok()
        .filter(|key| !key.kind.descriptor().admin_only && item.outcome != ItemOutcome::Unchanged);
    let [before, after] = worlds.map(|world| {
        let resource = world
            .get(key.as_ref()?)
            .filter(|resource| call.caller.sees(resource))?;
        let mut shown = rest::to_value(resource, &Value::Null);
        shown.as_object_mut()?.retain(|field, _| {
            !["creationTime", "modificationTime", "kri", "snis", "status"].contains(&field.as_str())
        });
        Some(shown)
    });
    PreviewedResource {
        item,
        before,
        after,
    }
}

/// The answer is derived from the whole mesh.
pub fn permission(target: &Target) -> Vec<Action<'_>> {
    vec![Action::Inspect {
        mesh: Some(target.mesh()),
    }]
}

/// `GET /meshes/{mesh}/_why`
pub async fn why(call: Call) -> Result<Json<AboutZones<Why>>, ApiError> {
    let answer = predict(&call, question(&call)?, |_, _, why| why).await?;
    Ok(with_stale_zones(&call, answer))
}

/// Follows a call through the proxies' configuration. `finish` gets the resolved question and its
/// answer, and runs in the same queue.
pub(super) async fn predict<T: Send + 'static>(
    call: &Call,
    question: Question,
    finish: fn(&CallExplainer<'_>, Question, Why) -> T,
) -> Result<T, ApiError> {
    let world = call.world();
    require_mesh(&world, Kind::Dataplane, &question.mesh)?;
    let visibility = Some(call.state.visibility().await);
    let readable_meshes = world
        .list(Kind::MeshGateway)
        .map(|gateway| gateway.mesh())
        .filter(|mesh| call.caller.may(Action::Inspect { mesh: Some(mesh) }))
        .map(str::to_owned)
        .collect();

    let why = move |explainer: &Explainer| {
        let explainer = Explainer {
            visibility,
            ..explainer.clone()
        };
        let inquiry = explainer
            .inquiry(&world)
            .with_readable_meshes(readable_meshes);
        let question = inquiry
            .resolve(question)
            .map_err(|e| unexplained(&world, &e))?;
        let why = inquiry
            .why(&question)
            .map_err(|e| unexplained(&world, &e))?;
        Ok(finish(&inquiry, question, why))
    };
    queued(call, why).await?
}

fn unexplained(world: &World, error: &WhyError) -> ApiError {
    let status = match error {
        WhyError::Generation(_) => StatusCode::CONFLICT,
        WhyError::Ambiguous(_) | WhyError::NoPort(_) => StatusCode::BAD_REQUEST,
        _ => StatusCode::NOT_FOUND,
    };
    let detail = format!("{error}{}", error.suggestion(world));
    ApiError::new(status, "Could not explain the call", detail)
}

/// `POST /meshes/{mesh}/_reachable`
pub async fn reachable(
    call: Call,
    Json(request): Json<ReachableRequest>,
) -> Result<Json<AboutZones<ReachableProposals>>, ApiError> {
    let world = call.world();
    let mesh = call.target.mesh().to_owned();
    require_mesh(&world, Kind::Dataplane, &mesh)?;
    compute(call, move |_, explainer| {
        let items = explainer.reachable(&world, &mesh, &request.workloads);
        Ok(ReachableProposals { items })
    })
    .await
}

fn question(call: &Call) -> Result<Question, ApiError> {
    let invalid = |what: String| ApiError::bad_request(format!("bad request: {what}"));
    let text = |name| call.query.non_empty(name).map(str::to_owned);
    let required =
        |name| text(name).ok_or_else(|| invalid(format!("the query parameter {name} is required")));
    let number = |name| {
        text(name)
            .map(|port| {
                port.parse::<u16>()
                    .map(u32::from)
                    .map_err(|_| invalid(format!("{port:?} is not a port")))
            })
            .transpose()
    };
    let port = number("port")?;
    let listener = number("listener")?;
    let any_path = text("path").is_none();
    let header = |header: &str| {
        header
            .split_once(':')
            .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
    };
    let headers = call.query.all("header").map(|h| {
        header(h).ok_or_else(|| invalid(format!("the header {h:?} must have the form NAME:VALUE")))
    });
    let Request { method, path, .. } = Request::default();
    let method = text("method").unwrap_or(method).to_uppercase();
    let path = text("path").unwrap_or(path);
    if !path.starts_with('/') {
        return Err(invalid(format!(
            "the path {path:?} must begin with a slash"
        )));
    }
    let request = Request {
        method,
        path,
        headers: headers.collect::<Result<_, _>>()?,
    };
    let mesh = call.target.mesh().to_owned();
    let zone = text("zone").unwrap_or_default();
    let service_zone = text("serviceZone").unwrap_or_default();
    Ok(Question {
        mesh,
        zone,
        client: required("client")?,
        service: required("service")?,
        service_zone,
        reference: None,
        port,
        request,
        any_path,
        listener,
    })
}
