//! `POST /meshes/{mesh}/_send`: one real call from a client's sidecar.

use crate::{
    base::{
        audit,
        auth::Action,
        backends::{EnvoyPage, EnvoyQuestion, Envoys},
        call::Call,
        error::ApiError,
        path::Target,
        reply::Json,
        require::require_mesh,
        stale_zones::with_stale_zones,
    },
    handlers::inspection::explain,
};
use futures::{StreamExt, stream};
use http::StatusCode;
use ikada_access::audit::{Outcome, Record, ResourceId};
use ikada_api_types::{
    explain::{CallPath, Verdict, Why},
    send::{HopRole, SendRequest, SentCall},
    zone::AboutZones,
};
use ikada_explain::{CallExplainer, Question, Request, WhyError};
use ikada_model::{Dataplane, Kind, Mode, Resource};
use ikada_shares::Pool;
use ikada_traffic::{
    Destination,
    send::{Answer, Counts, DEFAULT_SECONDS, Order, Station, Way, diagnose, find_client, is_busy},
};
use std::{net::Ipv4Addr, time::Duration};

const TITLE: &str = "Could not send the call";

/// A call can occupy one of the few questions between the nodes of a global for half a minute.
static CALLS: Pool = Pool::with_share(2, 1);
/// The most proxies behind the client whose counters are read.
const MAX_STATIONS: usize = 12;
/// A zone reads this many Envoys at a time for one user.
const READS: usize = 3;
/// The time for reading one proxy, and for reading all of them once.
const READ_TIMEOUT: Duration = Duration::from_secs(4);
const ALL_READS_TIMEOUT: Duration = Duration::from_secs(8);

/// The answer includes the prediction, which is derived from the whole mesh.
pub fn permission(target: &Target) -> Vec<Action<'_>> {
    let mesh = target.mesh();
    vec![
        Action::Send { mesh, client: None },
        Action::Inspect { mesh: Some(mesh) },
    ]
}

fn invalid(what: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("bad request: {what}"))
}

fn not_sent(why: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        StatusCode::CONFLICT,
        TITLE,
        format!("nothing was sent: {why}"),
    )
}

fn failed_order(error: String) -> ApiError {
    let status = if is_busy(&error) {
        StatusCode::TOO_MANY_REQUESTS
    } else {
        StatusCode::BAD_GATEWAY
    };
    ApiError::new(status, TITLE, error)
}

/// A valid order that still lacks what the prediction gives it.
fn order(asked: &SendRequest) -> Result<Order, ApiError> {
    if asked.client.is_empty() || asked.service.is_empty() {
        return Err(invalid("client and service are required"));
    }
    let header = |header: &String| {
        let (name, value) = header
            .split_once(':')
            .ok_or_else(|| invalid("a header must have the form NAME:VALUE"))?;
        Ok((name.trim().to_ascii_lowercase(), value.trim().to_owned()))
    };
    let headers: Result<_, ApiError> = asked.headers.iter().map(header).collect();
    let mut order = Order {
        service: asked.service.clone(),
        destination: String::new(),
        listener: (Ipv4Addr::UNSPECIFIED, 0).into(),
        clusters: Vec::new(),
        is_server_http: false,
        method: asked.method.as_deref().unwrap_or("GET").to_uppercase(),
        path: asked.path.as_deref().unwrap_or("/").to_owned(),
        headers: headers?,
        seconds: asked.timeout_seconds.unwrap_or(DEFAULT_SECONDS),
    };
    if !order.headers.iter().any(|(name, _)| name == "host") {
        let name = asked.service.rsplit('/').next().unwrap_or_default();
        order.headers.push(("host".to_owned(), name.to_owned()));
    }
    order.validate().map_err(invalid)?;
    Ok(order)
}

fn question(mesh: &str, asked: &SendRequest, order: &Order) -> Question {
    Question {
        mesh: mesh.to_owned(),
        client: asked.client.clone(),
        zone: asked.zone.clone().unwrap_or_default(),
        service: asked.service.clone(),
        service_zone: asked.service_zone.clone().unwrap_or_default(),
        port: asked.port.map(u32::from),
        listener: asked.listener.map(u32::from),
        request: Request {
            method: order.method.clone(),
            path: order.path.clone(),
            headers: order.headers.clone(),
        },
        ..Question::default()
    }
}

/// Picks the one call to make. A destination may have a listener for each address family, and
/// another for its `kuma.io/service` tag.
fn choose(
    inquiry: &CallExplainer<'_>,
    question: &Question,
    why: &Why,
) -> Result<(CallPath, Destination), ApiError> {
    let service = question.service.as_str();
    let mut calls = why.calls.clone();
    let reason = calls.first().map(|call| call.reason.clone());
    // Such a call enters the listener of another service, and is routed elsewhere.
    let goes_elsewhere =
        |call: &CallPath| call.request.is_some() && call.verdict == Verdict::Unreachable;
    calls.retain(|call| call.listener.is_some() && !goes_elsewhere(call));
    if calls.iter().any(|call| call.destination != service) {
        calls.retain(|call| call.destination != service);
    }

    let forms = inquiry.forms(question, &why.zone, &calls);
    if calls.len() > 1 && forms.len() > 1 {
        return Err(invalid(WhyError::Ambiguous(Vec::from_iter(forms))));
    }
    let first = calls.into_iter().next();
    let call = first.ok_or_else(|| not_sent(reason.unwrap_or_default()))?;
    let destination = inquiry.destination_of(question, &why.zone, &call);
    Ok((call, destination))
}

async fn read(envoys: &dyn Envoys, station: &Station) -> Result<Counts, String> {
    let page = |page| {
        let question = EnvoyQuestion {
            page,
            traffic_only: false,
            ..EnvoyQuestion::TRAFFIC
        };
        envoys.ask(&station.proxy, question)
    };
    let stats = page(EnvoyPage::Stats).await.map_err(|e| e.to_string())?;
    let clusters = match station.hop.role {
        HopRole::ServerSidecar => Vec::new(),
        _ => page(EnvoyPage::Clusters).await.map_err(|e| e.to_string())?,
    };
    let wanted = station.clusters.clone();
    let parse = move || {
        let stats = String::from_utf8_lossy(&stats);
        let clusters = String::from_utf8_lossy(&clusters);
        Counts::parse(&stats, &clusters, |name| wanted.contains(name))
    };
    ikada_shares::spawn_blocking(parse)
        .await
        .map_err(|e| e.to_string())
}

/// Reads the stations at these places. Those that fail are left out, and noted in the way.
async fn read_all(envoys: &dyn Envoys, way: &mut Way, places: Vec<usize>) -> Vec<(usize, Counts)> {
    let end = tokio::time::Instant::now() + ALL_READS_TIMEOUT;
    let stations = &way.stations;
    let read_one = |place: usize| async move {
        let limit = end.min(tokio::time::Instant::now() + READ_TIMEOUT);
        let counts = tokio::time::timeout_at(limit, read(envoys, &stations[place])).await;
        (
            place,
            counts.unwrap_or_else(|_| Err("it did not answer in time".to_owned())),
        )
    };
    let results: Vec<_> = stream::iter(places)
        .map(read_one)
        .buffered(READS)
        .collect()
        .await;
    let mut all = Vec::new();
    for (place, result) in results {
        match result {
            Ok(counts) => all.push((place, counts)),
            Err(why) => {
                let name = way.stations[place].hop.name.as_deref().unwrap_or_default();
                way.unread
                    .push(format!("The counters of {name} could not be read: {why}."));
            }
        }
    }
    all
}

/// The places of the stations that this control plane reads.
fn readable(way: &mut Way, is_global: bool) -> Vec<usize> {
    let is_in_reach = |place: &usize| is_global || way.stations[*place].hop.zone == way.client.zone;
    let mut places: Vec<usize> = (0..way.stations.len()).filter(is_in_reach).collect();
    let is_remote = |zone: &Option<String>| zone.is_some() && *zone != way.client.zone;
    if !is_global && way.addresses.values().any(|hop| is_remote(&hop.zone)) {
        let text = "A zone cannot read the proxies of other zones. Ask the global to see them too.";
        way.unread.push(text.to_owned());
    }
    if places.len() > MAX_STATIONS {
        way.unread.push(format!(
            "Only {MAX_STATIONS} of the {} proxies behind the client were read.",
            places.len()
        ));
        places.truncate(MAX_STATIONS);
    }
    places
}

/// The query and the headers may hold credentials, so the record has neither.
fn record(call: &Call, client: &Resource, destination: &str, order: &Order) {
    let action = Action::Send {
        mesh: client.mesh(),
        client: Some(client.name()),
    };
    let path = order.path.split('?').next().unwrap_or_default();
    let reason = format!("to {destination}: {} {path}", order.method);
    call.caller.record(Record {
        resource: Some(ResourceId::from(&client.key)),
        mesh: "",
        reason: &reason,
        ..audit::describe(&call.world(), &action, Outcome::Allowed)
    });
}

/// Predicts the call, has the client's sidecar make it, and names the hop at which it ended.
pub async fn answer(
    call: Call,
    Json(asked): Json<SendRequest>,
) -> Result<Json<AboutZones<SentCall>>, ApiError> {
    let call = std::sync::Arc::new(call);
    let world = call.world();
    let mesh = call.target.mesh();
    let is_global = call.state.options.mode == Mode::Global;
    let mut order = order(&asked)?;
    require_mesh(&world, Kind::Dataplane, mesh)?;
    let _turn = CALLS.try_acquire(call.caller.holder()).map_err(|full| {
        let detail = format!("too many calls are in progress: {full}");
        ApiError::new(StatusCode::TOO_MANY_REQUESTS, TITLE, detail)
    })?;

    let asking = question(mesh, &asked, &order);
    let predicted = explain::predict(&call, asking, |inquiry, question, why| {
        (choose(inquiry, &question, &why), question.service, why)
    });
    let (chosen, service, mut prediction) = predicted.await?;
    order.service = service;
    if prediction.plain_text {
        return Err(not_sent("the client is an address, which has no sidecar"));
    }

    let client = find_client(&world, mesh, &prediction, is_global)
        .ok_or_else(|| not_sent("the client's Dataplane is gone"))?;
    let send = Action::Send {
        mesh,
        client: Some(client.name()),
    };
    // An allowed call gets its record below.
    if !call.caller.may(send) {
        call.caller.require(send)?;
    }
    if client.view().is_some_and(Dataplane::is_builtin_gateway) {
        return Err(not_sent(
            "the client is a gateway, so send a request to its listener",
        ));
    }
    let (mut chosen, destination) = chosen?;
    let listener = chosen.listener.as_deref().and_then(|at| at.parse().ok());
    let listener = listener.ok_or_else(|| not_sent("the listener has no IP address"))?;
    order.set_call(listener, &chosen);
    let envoys = call.state.envoys.as_deref();
    let envoys = envoys.ok_or_else(|| ApiError::not_implemented(TITLE, "asking an Envoy"))?;

    let mut way = Way::of(
        &world,
        (mesh, &destination),
        (&prediction, &chosen),
        is_global,
    );
    let places = readable(&mut way, is_global);
    let before = read_all(envoys, &mut way, places).await;
    record(&call, client, &chosen.destination, &order);
    let seen = envoys.send(client, &order).await;
    let seen = seen.map_err(|e| failed_order(e.to_string()))?;
    let places = before.iter().map(|(place, _)| *place).collect();
    for (place, after) in read_all(envoys, &mut way, places).await {
        let earlier = before.iter().find(|(known, _)| *known == place);
        way.stations[place].counts = earlier.map(|(_, earlier)| after.since(earlier));
    }

    way.add_endpoints(&seen.endpoints);
    chosen.listener = Some(seen.listener.to_string());
    let mut diagnosis = diagnose(&way, &chosen, &seen);
    let incidents = super::send_causes::find(&call, client, order.clusters, &diagnosis).await;
    if let Some(first) = incidents.iter().flatten().next()
        && first.summary != diagnosis.summary
    {
        diagnosis.summary = format!("{} {}", first.summary, diagnosis.summary);
    }

    prediction.calls = vec![chosen];
    let sent = SentCall {
        request: seen
            .is_http
            .then(|| format!("{} {}", order.method, order.path)),
        status: match seen.answer {
            Answer::Response { status, .. } => Some(status),
            _ => None,
        },
        milliseconds: seen.milliseconds,
        diagnosis,
        incidents: incidents.unwrap_or_default(),
        prediction,
    };
    Ok(with_stale_zones(&call, sent))
}
