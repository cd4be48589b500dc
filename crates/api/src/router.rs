//! One request from the socket to its answer.

use crate::{
    attachments,
    auth::{Action, User},
    body, cluster,
    consistency::Reading,
    counted,
    credential::Credential,
    destinations, envoy_admin,
    error::{ApiError, title},
    global_insight,
    guard::Guarded,
    gui,
    headers::{IDEMPOTENCY_KEY, REVISION},
    insights, inspect,
    interest::Interest,
    list::Query,
    membership,
    origin::{self, OverSocket},
    read::{self, ListRequest},
    receive::read_body,
    redact,
    route::{self, Route},
    rules,
    state::{ApiState, InspectError},
    system, tokens, watch, write,
};
use axum::{
    body::{Body, HttpBody},
    extract::Request,
    response::{IntoResponse, Response},
};
use http::{HeaderValue, Method, StatusCode, header, request::Parts};
use ikada_model::{Key, Kind, Mode};
use ikada_world::World;
use serde_json::Value;
use std::sync::Arc;
use tracing::{Instrument, field};

/// Marks requests that came over TLS; the server inserts it. Links then say `https`.
#[derive(Clone, Copy, Debug)]
pub struct OverTls;

/// Answers a request to any endpoint. The server has to insert [`ConnectInfo`](axum::extract::ConnectInfo) of the peer or [`OverSocket`] (without either nobody is
/// local), and [`OverTls`] for TLS.
pub async fn handle(state: Arc<ApiState>, request: Request) -> Response {
    let is_head = request.method() == Method::HEAD;
    let mut response = guarded(state, request).await;
    if is_head && let Some(length) = std::mem::take(response.body_mut()).size_hint().exact() {
        response.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    response
}

async fn guarded(state: Arc<ApiState>, request: Request) -> Response {
    let replicator = state.replicator.clone();
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    // The GUI is outside of the pipeline: no authentication, no other methods than reading.
    if matches!(method, Method::GET | Method::HEAD)
        && let Some(page) = gui::answer(&state.options, &path)
    {
        return page;
    }
    // A read, which may wait for long, ends with its client.
    let mut response = Guarded::new(Box::pin(answer(state.in_current_mode(), request)), !method.is_safe()).await;
    if !response.headers().contains_key(REVISION) {
        response.headers_mut().insert(REVISION, HeaderValue::from(replicator.world().revision()));
    }
    tracing::debug!(%method, path, status = response.status().as_u16(), "request");
    response
}

async fn answer(state: Arc<ApiState>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let Some(route) = route::parse(parts.uri.path(), &state.options.base_path, state.options.user_tokens) else {
        return body::plain(StatusCode::NOT_FOUND, "404: Page Not Found");
    };
    let (user, credential) = match identify(&state, &parts, &route) {
        Ok(who) => who,
        Err(e) => return e.into_response(),
    };
    if credential.is_none()
        && let Err(e) = origin::check_page(&parts, &route, &state.options.names)
    {
        return e.into_response();
    }
    // Clients and load balancers call these two to find out whether there is a control plane, and whether they need a token.
    if !matches!(route, Route::Index | Route::WhoAmI)
        && let Err(why) = state.options.anonymous_access.check(&user, &parts.method)
    {
        return ApiError::denied(why).into_response();
    }
    if !route.methods().contains(&parts.method) {
        let mut r = body::plain(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
        let allow = route.methods().iter().map(Method::as_str).collect::<Vec<_>>().join(", ");
        if let Ok(v) = HeaderValue::from_str(&allow) {
            r.headers_mut().insert(header::ALLOW, v);
        }
        return r;
    }
    if matches!(parts.method, Method::PUT | Method::POST) && !is_json(&parts) {
        return body::plain(StatusCode::UNSUPPORTED_MEDIA_TYPE, "415: Unsupported Media Type");
    }
    let sees_keys = state.check(&user, Action::list(Kind::Secret, None)).is_ok();
    let answered = match route {
        Route::One { kind, mesh, name } if parts.method != Method::GET => change(&state, &parts, body, user, Key::new(kind, &mesh, &name)).await,
        // Boxed: its state takes kilobytes, which every write would carry around.
        route => Box::pin(dispatch(&state, &parts, body, &user, route)).await,
    };
    // Every response leaves here, so no endpoint has to think of revoked tokens or of keys.
    let mut response = answered.unwrap_or_else(IntoResponse::into_response);
    if let Some(credential) = credential.filter(|_| parts.method.is_safe()) {
        response = credential.guard(state, response);
    }
    if sees_keys { response } else { Box::pin(redact::response(response)).await }
}

fn is_json(parts: &Parts) -> bool {
    let value = parts.headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or("");
    value.split(',').any(|t| {
        let t = t.split(';').next().unwrap_or("").trim();
        t.eq_ignore_ascii_case("application/json") || t == "*/*"
    })
}

/// Who asks, and the token that proved it. What is sent decides, also when it is wrong: a proxy or a script that passes a bad token on must not
/// get more than with a good one. Errors when a token is given and is not valid; `GET /` takes anybody.
fn identify(state: &ApiState, parts: &Parts, route: &Route) -> Result<(User, Option<Credential>), ApiError> {
    if parts.headers.contains_key(header::AUTHORIZATION) {
        return match origin::bearer(&parts.headers) {
            Some(token) if state.options.user_tokens && *route != Route::Index => {
                Credential::verify(state, token).map(|(user, credential)| (user, Some(credential)))
            }
            _ => Ok((User::anonymous(), None)),
        };
    }
    // Root and our own user can read the data directory as well: the socket gives them nothing that they do not have.
    let lends = state.options.localhost_is_admin || parts.extensions.get::<OverSocket>().is_some();
    Ok((if lends && origin::is_local(parts) { User::admin() } else { User::anonymous() }, None))
}

/// Largest body of requests that are no resource, in bytes.
const SMALL_REQUEST: usize = 1 << 20;

/// An answer that takes time which grows with the mesh: policies are matched. Off the threads that serve everybody.
async fn computed(
    (state, world, user): (&ApiState, Arc<World>, &User),
    answer: impl FnOnce(&ApiState, &World, &User) -> Result<Value, ApiError> + Send + 'static,
) -> Result<Response, ApiError> {
    written((state, world, user), |state, world, user| Ok(body::json(StatusCode::OK, &answer(state, world, user)?))).await
}

/// The same of an answer that writes itself.
async fn written(
    (state, world, user): (&ApiState, Arc<World>, &User),
    answer: impl FnOnce(&ApiState, &World, &User) -> Result<Response, ApiError> + Send + 'static,
) -> Result<Response, ApiError> {
    let (state, user) = (state.clone(), user.clone());
    tokio::task::spawn_blocking(move || answer(&state, &world, &user)).await.map_err(|e| ApiError::internal(title::GET, e))?
}

/// The same of an answer that shows the policies of one proxy, within a budget.
async fn inspected(
    (state, world, user): (&ApiState, Arc<World>, &User),
    answer: impl FnOnce(&ApiState, &World, &User) -> Result<Response, ApiError> + Send + 'static,
) -> Result<Response, ApiError> {
    let (state, user) = (state.clone(), user.clone());
    crate::inspection_budget::run(move || answer(&state, &world, &user)).await
}

/// A request that reads the world: at its level, and after what it waits for. Also an error says at which revision it is true.
async fn read(
    state: &ApiState,
    parts: &Parts,
    user: &User,
    query: Query,
    route: Route,
    reading: &Reading,
    interest: Interest,
) -> Result<Response, ApiError> {
    let title = match route {
        Route::List { .. } => title::LIST,
        Route::Hostnames { .. } => title::SERVICE,
        _ => title::GET,
    };
    if reading.index.is_some() {
        read::check(state, user, &query, &route)?;
    }
    let interest = Arc::new(interest);
    let (revision, mut response) = match reading.world(state, &interest, title).await {
        Ok(world) => (interest.revision(&world), show(state, parts, user, query, route, world).await.unwrap_or_else(IntoResponse::into_response)),
        Err(e) => (interest.revision(&state.replicator.world()), e.into_response()),
    };
    reading.label(state, revision, &mut response);
    Ok(response)
}

/// What a path shows of a world.
async fn show(state: &ApiState, parts: &Parts, user: &User, query: Query, route: Route, world: Arc<World>) -> Result<Response, ApiError> {
    let on = (state, world.clone(), user);
    match route {
        Route::Kri(kri) => Ok(body::json(StatusCode::OK, &read::by_kri(state, &world, user, &query, &kri)?)),
        Route::List { kind, mesh, overview, template } if counted::is_counted(kind) => {
            let url = url(parts);
            written(on, move |state, world, user| {
                let rq = ListRequest { kind, mesh: mesh.as_deref(), overview, template: &template, url: &url };
                Ok(body::json(StatusCode::OK, &insights::list(state, world, user, &query, &rq)?))
            })
            .await
        }
        Route::One { kind, mesh, name } if counted::is_counted(kind) => {
            written(on, move |state, world, user| Ok(body::json(StatusCode::OK, &insights::one(state, world, user, (kind, &mesh, &name))?))).await
        }
        Route::List { kind, mesh, overview, template } => {
            let url = url(parts);
            let rq = ListRequest { kind, mesh: mesh.as_deref(), overview, template: &template, url: &url };
            Ok(body::json(StatusCode::OK, &read::list(state, &world, user, &query, &rq)?))
        }
        Route::One { kind, mesh, name } => {
            let mut response = body::json(StatusCode::OK, &read::one(state, &world, user, &query, (kind, &mesh, &name), false)?);
            if let Some(r) = world.find(kind, &mesh, &name) {
                response.headers_mut().insert(header::ETAG, write::etag(r.version));
            }
            Ok(response)
        }
        Route::Overview { kind, mesh, name } => Ok(body::json(StatusCode::OK, &read::one(state, &world, user, &query, (kind, &mesh, &name), true)?)),
        Route::Dataplanes { kind, mesh, name } => {
            computed(on, move |state, world, user| inspect::dataplanes(state, world, user, &query, (kind, &mesh, &name))).await
        }
        Route::Effect(kind, mesh, name) => {
            computed(on, move |state, world, user| crate::effect::of_policy(state, world, user, (kind, &mesh, &name))).await
        }
        Route::Matched { mesh, name } => {
            inspected(on, move |state, world, user| Ok(body::json(StatusCode::OK, &attachments::of_dataplane(state, world, user, &mesh, &name)?)))
                .await
        }
        Route::MatchedRules { mesh, name } => {
            inspected(on, move |state, world, user| Ok(body::json(StatusCode::OK, &attachments::rules(state, world, user, &mesh, &name)?))).await
        }
        Route::Attached { kind: Kind::MeshGateway, mesh, name } => {
            computed(on, move |state, world, user| attachments::of_gateway(state, world, user, &mesh, &name)).await
        }
        Route::Attached { kind, mesh, name } => {
            computed(on, move |state, world, user| attachments::of_policy(state, world, user, (kind, &mesh, &name))).await
        }
        Route::Rules { kind, mesh, name } => inspected(on, move |state, world, user| rules::answer(state, world, user, (kind, &mesh, &name))).await,
        Route::GlobalInsight => computed(on, |_, world, _| Ok(global_insight::overview(world))).await,
        Route::GlobalResources => computed(on, |_, world, _| Ok(global_insight::resources(world))).await,
        Route::DataplanePolicies { mesh, name, part } => {
            inspected(on, move |state, world, user| Ok(body::json(StatusCode::OK, &inspect::policies(state, world, user, (&mesh, &name), &part)?)))
                .await
        }
        Route::Layout { mesh, name } => computed(on, move |state, world, user| destinations::layout(state, world, user, &mesh, &name)).await,
        Route::Hostnames { segment, mesh, name } => Ok(body::json(StatusCode::OK, &destinations::hostnames(state, &world, &segment, &mesh, &name)?)),
        Route::Config { mesh, name } => {
            state.check(user, Action::ConfigDump)?;
            config(state, &query, &world, &mesh, &name).await
        }
        _ => Err(ApiError::not_found(title::GET)),
    }
}

/// PUT or DELETE of a resource.
async fn change(state: &Arc<ApiState>, parts: &Parts, body: Body, user: User, key: Key) -> Result<Response, ApiError> {
    let is_put = parts.method == Method::PUT;
    write::check_writable(state, key.kind)?;
    state.check(&user, if is_put { Action::put(&key) } else { Action::delete(&key) })?;
    let read = if is_put { Some(read_body(state, parts, body, usize::MAX).await?) } else { None };
    let bytes = read.as_ref().map(|r| r.bytes.clone()).unwrap_or_default();
    let wanted = write::Precondition::parse(&parts.headers)?;
    let header = parts.headers.get(IDEMPOTENCY_KEY).map(HeaderValue::as_bytes);
    let ids = write::Ids::new(header, &user, parts.method.as_str(), parts.uri.path(), &bytes, wanted);
    let span = tracing::debug_span!(target: "ikada_trace", "write", method = %parts.method, %key, revision = field::Empty, status = field::Empty);
    let (of, body) = (state.clone(), bytes.clone());
    let written = Box::pin(async move {
        if is_put { write::put(&of, &user, &key, &body, &ids, wanted).await } else { write::delete(&of, &user, &key, &ids, wanted).await }
    });
    let response = state.load.work(&bytes, written.instrument(span.clone())).await.map_err(ApiError::busy)??;
    span.record("status", response.status().as_u16());
    if let Some(revision) = response.headers().get(REVISION).and_then(|v| v.to_str().ok()) {
        span.record("revision", revision);
    }
    Ok(response)
}

async fn dispatch(state: &ApiState, parts: &Parts, body: Body, user: &User, route: Route) -> Result<Response, ApiError> {
    let query = Query::parse(parts.uri.query().unwrap_or(""));
    if parts.method == Method::GET {
        let reading = Reading::parse(&parts.headers, &query)?;
        if let Some(interest) = Interest::of(&route, &parts.method) {
            return read(state, parts, user, query, route, &reading, interest).await;
        }
        match route {
            Route::Watch => return watch::answer(state, &parts.headers, user, &query, &reading).await,
            // Answered also without a leader, unless asked for more: clients look here whether there is a control plane at all.
            Route::Index if reading.level.is_some() => {
                let world = reading.fresh(state, title::GET).await?;
                let mut response = body::json(StatusCode::OK, &system::index(state, &world));
                reading.label(state, world.revision(), &mut response);
                return Ok(response);
            }
            _ if reading.index.is_some() => {
                return Err(ApiError::bad_request("bad request: this path does not wait for changes: leave \"index\" out"));
            }
            _ => {}
        }
    }
    match route {
        Route::Index => Ok(body::json(StatusCode::OK, &system::index(state, &state.replicator.world()))),
        Route::WhoAmI => Ok(body::json(StatusCode::OK, &system::who_am_i(user))),
        Route::OwnConfig => {
            state.check(user, Action::Metadata)?;
            // Compact, unlike every other answer.
            Ok(body::with_type(StatusCode::OK, "application/json", state.options.config.to_string().into_bytes()))
        }
        Route::Propagation => {
            state.check(user, Action::Metadata)?;
            system::propagation(state, &query)
        }
        Route::Policies => Ok(body::json(StatusCode::OK, &system::policies(state))),
        Route::Resources => Ok(body::json(StatusCode::OK, &system::resources(state))),
        // Reads and writes of resources, which do not come here.
        Route::Watch
        | Route::One { .. }
        | Route::Kri(_)
        | Route::List { .. }
        | Route::Overview { .. }
        | Route::Dataplanes { .. }
        | Route::Effect(..)
        | Route::Matched { .. }
        | Route::MatchedRules { .. }
        | Route::Attached { .. }
        | Route::Rules { .. }
        | Route::GlobalInsight
        | Route::GlobalResources
        | Route::DataplanePolicies { .. }
        | Route::Layout { .. }
        | Route::Hostnames { .. }
        | Route::Config { .. } => Err(ApiError::not_found(title::GET)),
        Route::Envoy(key, page) => envoy_admin::answer(state, user, &query, &key, page).await,
        Route::Cluster(route) => {
            state.check(user, Action::Cluster)?;
            let read = if parts.method == Method::POST { Some(read_body(state, parts, body, SMALL_REQUEST).await?) } else { None };
            cluster::answer(state, &parts.method, route, read.as_ref().map_or(&[], |r| &r.bytes)).await
        }
        Route::MeshCa(mesh) => crate::mesh_ca::answer(state, parts, body, user, &mesh).await,
        Route::Zone(route) => {
            state.check(user, Action::Cluster)?;
            let limit = if route == crate::route::ZoneRoute::Restore { usize::MAX } else { SMALL_REQUEST };
            membership::answer(state, route, &read_body(state, parts, body, limit).await?.bytes).await
        }
        Route::Token(kind) => {
            tokens::check_access(state, user, kind)?;
            let read = read_body(state, parts, body, SMALL_REQUEST).await?;
            tokens::create(state, user, kind, &read.bytes).await
        }
    }
}

/// Scheme, host and path of the request.
fn url(parts: &Parts) -> String {
    let scheme = if parts.extensions.get::<OverTls>().is_some() { "https" } else { "http" };
    let host = parts.headers.get(header::HOST).and_then(|h| h.to_str().ok()).or_else(|| parts.uri.authority().map(|a| a.as_str()));
    format!("{scheme}://{}{}", host.unwrap_or(""), parts.uri.path())
}

/// `GET …/_config`.
async fn config(state: &ApiState, query: &Query, world: &World, mesh: &str, name: &str) -> Result<Response, ApiError> {
    if state.options.mode == Mode::Global {
        return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "Method not allowed", "Not allowed on global CP"));
    }
    let shadow = match query.get("shadow") {
        None | Some("" | "0" | "f" | "F" | "false" | "FALSE" | "False") => false,
        Some("1" | "t" | "T" | "true" | "TRUE" | "True") => true,
        Some(_) => return Err(ApiError::bad_request("bad request: unsupported value for query parameter 'shadow'")),
    };
    let mut diff = false;
    for part in query.get("include").filter(|i| !i.is_empty()).into_iter().flat_map(|i| i.split(',')) {
        if part != "diff" {
            return Err(ApiError::bad_request("bad request: unsupported value for query parameter 'include'"));
        }
        diff = true;
    }
    read::require_mesh(world, Kind::Dataplane, mesh)?;
    match state.inspector.config(mesh, name, shadow, diff).await {
        Ok(v) => Ok(body::json(StatusCode::OK, &v)),
        Err(InspectError::NotFound) => Err(ApiError::not_found(title::GET)),
        Err(InspectError::Failed(e)) => Err(ApiError::internal(title::GET, e)),
    }
}
