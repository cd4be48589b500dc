//! One request from the socket to its answer.

mod compress;
mod cors;
mod guard;
mod receive;
pub(crate) mod redact;
pub mod route;

use crate::base::{
    auth::{Action, User},
    body,
    call::Call,
    caller::Caller,
    consistency::Reading,
    cookies,
    credential::Credential,
    error::ApiError,
    headers::{REVISION, STALE_ZONES},
    interest::{Interest, Watches},
    list::Query,
    observer::RequestObserver,
    origin::{self, OverSocket},
    permission::Permission,
    stale_zones,
    state::ApiState,
};
use axum::{
    body::{Body, HttpBody},
    extract::Request,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::StreamExt;
use guard::Guarded;
use http::{HeaderValue, Method, StatusCode, header, request::Parts};
use ikada_access::audit::{Activity, Outcome, Record};
use ikada_model::Kind;
use route::Route;
use std::{sync::Arc, time::Instant};
use tokio_util::sync::CancellationToken;

/// Answers a request to any endpoint. The server has to insert
/// [`ConnectInfo`](axum::extract::ConnectInfo) of the peer or [`OverSocket`] (without either nobody
/// is local), and [`OverTls`](crate::OverTls) for TLS.
pub async fn handle(state: Arc<ApiState>, request: Request) -> Response {
    let is_head = request.method() == Method::HEAD;
    let options = state.options.clone();
    let origin = cors::origin_of(&options.allowed_origins, request.headers());
    let preflight = origin
        .as_ref()
        .and_then(|_| cors::preflight(request.method(), request.headers()));
    let mut response = match preflight {
        Some(response) => response,
        None => guarded(state, request).await,
    };
    cors::label(&options.allowed_origins, origin, &mut response);
    if is_head && let Some(length) = std::mem::take(response.body_mut()).size_hint().exact() {
        response
            .headers_mut()
            .entry(header::CONTENT_LENGTH)
            .or_insert(length.into());
    }
    response
}

/// Checks a request to another port of the node, whose answer tells about all meshes.
///
/// # Errors
/// Its token is invalid, or its sender may not read all meshes through the API.
pub async fn check_reader(state: Arc<ApiState>, parts: &Parts) -> Result<(), ApiError> {
    let (user, _) = identify(&state, parts, Permission::Do(Action::Summary)).await?;
    let anonymous = state.options.anonymous_access.check(&user, false);
    anonymous.map_err(|denied| ApiError::denied(denied.to_string()))?;

    Caller::new(state, user, parts).require(Action::Summary)
}

async fn guarded(state: Arc<ApiState>, request: Request) -> Response {
    let replicator = state.replicator.clone();
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    // A read, which may wait for long, ends with its client.
    let only_reads = method.is_safe()
        || method == Method::POST
            && route::find(&state.options, &method, &path)
                .is_some_and(|route| route.endpoint.only_reads && route.endpoint.method == method);
    let abandoned = CancellationToken::new();
    let _on_drop = abandoned.clone().drop_guard();
    let mut response = Guarded::new(
        Box::pin(answer(state.in_current_mode(), request, abandoned)),
        !only_reads,
    )
    .await;
    if !response.headers().contains_key(REVISION) {
        response
            .headers_mut()
            .insert(REVISION, HeaderValue::from(replicator.world().revision()));
    }
    tracing::debug!(%method, path, status = response.status().as_u16(), "request");
    response
}

async fn answer(state: Arc<ApiState>, request: Request, abandoned: CancellationToken) -> Response {
    let (parts, body) = request.into_parts();
    let Some(Route {
        endpoint,
        target,
        methods,
    }) = route::find(&state.options, &parts.method, parts.uri.path())
    else {
        return body::plain(StatusCode::NOT_FOUND, "404: Page Not Found");
    };
    if let Some(observer) = parts
        .extensions
        .get::<Arc<dyn RequestObserver>>()
        .filter(|_| endpoint.method == parts.method)
    {
        observer.routed(endpoint);
    }
    let (user, credential) = match identify(&state, &parts, endpoint.permission).await {
        Ok(who) => who,
        Err(e) => {
            Caller::new(state.clone(), User::anonymous(), &parts).record(Record {
                reason: &e.detail,
                ..Record::new(Activity::Login, Outcome::Denied)
            });
            return e.into_response();
        }
    };
    let caller = Caller::new(state.clone(), user, &parts);
    let deny = |error: ApiError| match endpoint.attempt {
        Some(access) => {
            caller.record(Record {
                reason: &error.detail,
                ..Record::new(Activity::Access(access), Outcome::Denied)
            });
            error.into_response()
        }
        None => caller
            .denied(&endpoint.permission.first_action(&target), error)
            .into_response(),
    };
    let is_confidential = matches!(endpoint.permission, Permission::Do(Action::Cluster))
        || (endpoint.is_confidential)(&target);
    // An endpoint that ignores who calls it lends a foreign page no rights.
    if credential.is_none()
        && !matches!(endpoint.permission, Permission::Unauthenticated)
        && let Err(e) = origin::check_page(&parts, is_confidential, &state.options.names)
    {
        return deny(e);
    }
    if !endpoint.permission.is_open()
        && let Err(denied) = state
            .options
            .anonymous_access
            .check(&caller.user, !parts.method.is_safe())
    {
        return deny(ApiError::denied(denied.to_string()));
    }
    if endpoint.method != parts.method {
        let mut r = body::plain(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
        if let Ok(v) = HeaderValue::from_str(&methods.join(", ")) {
            r.headers_mut().insert(header::ALLOW, v);
        }
        return r;
    }
    if endpoint.request.is_some() && !is_json(&parts) {
        return body::plain(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "415: Unsupported Media Type",
        );
    }
    // These answers contain only the secrets that the caller may read.
    let reads_secrets = matches!(endpoint.permission, Permission::Get | Permission::List)
        && target.kind.descriptor().admin_only;
    let is_audited = state.audit.is_some();
    let mesh = if target.kind == Kind::Mesh {
        target.name()
    } else {
        target.mesh()
    }
    .to_owned();
    let query = Query::parse(parts.uri.query().unwrap_or(""));
    let compresses = !is_confidential && compress::is_wanted(endpoint, &parts);
    let call = Call {
        state: state.clone(),
        caller: caller.clone(),
        target,
        query,
        parts,
        reading: Reading::default(),
        endpoint,
        awaited: None,
        reserved_bytes: 0,
        abandoned,
    };
    // Every response leaves here, so no endpoint has to think of revoked tokens or of keys.
    let mut response = caller
        .holder()
        .scope(serve(call, body))
        .await
        .unwrap_or_else(IntoResponse::into_response);
    if let Some(credential) = credential.filter(|_| endpoint.method.is_safe()) {
        response = credential.guard(state, response);
    }
    if let Permission::Do(action) = endpoint.permission {
        response = while_allowed(caller.clone(), action, response);
    }
    // A right can be lost while a read waits or streams, so it is asked for when the data leaves.
    let reader = caller.clone();
    let sees_keys = move || reads_secrets || caller.reads_all(Kind::Secret, None);
    if !(response.body().size_hint().exact().is_some()
        && (reads_secrets || !is_audited)
        && sees_keys())
    {
        // A read of a secret has its own record.
        let on_shown = move || {
            if !reads_secrets {
                reader.record_inline_key(&mesh);
            }
        };
        response = Box::pin(redact::response(response, sees_keys, on_shown)).await;
    }
    if compresses {
        Box::pin(compress::response(response)).await
    } else {
        response
    }
}

/// Cuts off a streamed body, such as a backup, when its caller loses the permission.
fn while_allowed(caller: Caller, action: Action<'static>, response: Response) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    let checked = move |piece: Result<Bytes, axum::Error>| {
        if caller.may(action) {
            piece
        } else {
            Err(axum::Error::new("the permission was removed"))
        }
    };
    response.map(|body| Body::from_stream(body.into_data_stream().map(checked)))
}

/// Checks the permission, then waits or reads the body, and then calls the handler.
async fn serve(mut call: Call, body: Body) -> Result<Response, ApiError> {
    let endpoint = call.endpoint;
    let caller = call.caller.clone();
    if endpoint.method == Method::GET {
        call.reading = Reading::parse(&call.parts.headers, &call.query)?;
        if call.reading.index.is_some() && matches!(endpoint.watches, Watches::Nothing) {
            return Err(ApiError::bad_request(
                "bad request: this path does not wait for changes: leave \"index\" out",
            ));
        }
    }
    endpoint.permission.require(&call)?;
    let stale_zones = endpoint
        .is_about_zones
        .then(|| stale_zones::header(&call))
        .flatten();
    let mut response = match Interest::of(endpoint.watches, &call.target) {
        // It is boxed because its state is large, and every write would carry it around.
        Some(interest) => Box::pin(read(call, interest)).await?,
        None if endpoint.request.is_none() => (endpoint.handler)(call, Bytes::new()).await?,
        None => receive::handle_with_body(call, body).await?,
    };
    if response.status().is_success() && caller.is_undecided() {
        return Err(ApiError::internal(
            endpoint.error_title,
            format_args!(
                "the handler of {} did not ask for a permission",
                endpoint.path
            ),
        ));
    }
    // A stale zone may also be why something is not found.
    if let Some(value) = stale_zones
        && (response.status().is_success() || response.status() == StatusCode::NOT_FOUND)
    {
        response.headers_mut().insert(STALE_ZONES, value);
    }
    Ok(response)
}

fn is_json(parts: &Parts) -> bool {
    let value = parts
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|v| v.to_str().ok())
        .unwrap_or("");
    value.split(',').any(|t| {
        let t = t.split(';').next().unwrap_or("").trim();
        t.eq_ignore_ascii_case("application/json") || t == "*/*"
    })
}

/// Who asks, and the token that proved it. What is sent decides, also when it is wrong: a proxy or
/// a script that passes a bad token on must not get more than with a good one. Errors when a token
/// is given and is not valid, unless the endpoint ignores tokens.
async fn identify(
    state: &ApiState,
    parts: &Parts,
    permission: Permission,
) -> Result<(User, Option<Credential>), ApiError> {
    let reads_tokens =
        state.options.user_tokens && !matches!(permission, Permission::Unauthenticated);
    let token = match origin::bearer(&parts.headers) {
        // A reverse proxy may add basic authentication to a browser's session.
        None if reads_tokens => cookies::session(&state.options, parts)?,
        bearer => bearer.filter(|_| reads_tokens),
    };
    if let Some(token) = token {
        return Credential::verify(state, token)
            .await
            .map(|(user, credential)| (user, Some(credential)));
    }
    if parts.headers.contains_key(header::AUTHORIZATION) {
        return Ok((User::anonymous(), None));
    }
    // Root and our own user can read the data directory as well: the socket gives them nothing that
    // they do not have.
    let lends = state.options.localhost_is_admin || parts.extensions.get::<OverSocket>().is_some();
    Ok((
        if lends && origin::is_local(parts) {
            User::admin()
        } else {
            User::anonymous()
        },
        None,
    ))
}

/// Serves a request that reads the world: at its level, and after what it waits for. An error also
/// says at which revision it is true.
async fn read(mut call: Call, interest: Interest) -> Result<Response, ApiError> {
    let endpoint = call.endpoint;
    let state = call.state.clone();
    let reading = call.reading.clone();
    if reading.index.is_some() {
        (endpoint.validate)(&call)?;
    }
    let interest = Arc::new(interest);
    let (revision, answered) = match reading.world(&state, &interest, endpoint.error_title).await {
        Ok(world) => {
            // The caller may have lost the permission during the wait.
            if reading.index.is_some() {
                endpoint.permission.require(&call)?;
            }
            let revision = interest.revision(&world);
            call.awaited = Some(world);
            let observer = call
                .parts
                .extensions
                .get::<Arc<dyn RequestObserver>>()
                .cloned();
            let kind = call.target.kind;
            let began = Instant::now();
            let answered = (endpoint.handler)(call, Bytes::new()).await;
            if let Some(observer) = observer
                .filter(|_| matches!(endpoint.permission, Permission::Get | Permission::List))
            {
                observer.read(
                    kind,
                    matches!(endpoint.permission, Permission::List),
                    began.elapsed(),
                );
            }
            (revision, answered)
        }
        Err(e) => (interest.revision(&state.replicator.world()), Err(e)),
    };
    let mut response = answered.unwrap_or_else(IntoResponse::into_response);
    reading.label(&state, revision, &mut response);
    Ok(response)
}
