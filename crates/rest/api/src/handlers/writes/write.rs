//! PUT and DELETE.

use super::batch::PREVIEW_ID;
use crate::{
    base::{
        admission::{Admission, WarningTexts, parameters, put_title, rejected},
        auth::{Action, User},
        body,
        call::Call,
        caller::Caller,
        error::{ApiError, title},
        headers::{IDEMPOTENCY_KEY, LASTING_WARNINGS, REVISION, WARNING, etag, warning_value},
        kumactl,
        reply::{Prepared, Unparsed},
        require::require_mesh,
        state::ApiState,
    },
    handlers::{
        reads::kind_bodies::{ResourceToWrite, Written},
        writes::protection::{Examination, Warnings, require_harmless},
    },
};
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use ikada_admission::{Candidate, Deletion, Origin, WriteRequest, admit_deletion};
use ikada_api_types::common::WriteResult;
use ikada_model::{DecodeError, Decoded, Key, Kind, Resource, decode};
use ikada_world::{Applied, CommandId, Expect, Op, OpResult, ProposeError, Reason, World};
use sha2::{Digest, Sha256};
use tracing::{Instrument, field};

/// How often a write is built anew after somebody else changed the resource in between. PUT is
/// last-writer-wins on the wire.
pub const ATTEMPTS: u32 = 5;

/// Where the idempotency keys of a request's commands come from.
pub struct Ids {
    /// With a client's header: what all requests begin with that it may repeat, and digest of that
    /// and the body.
    fixed: Option<([u8; 8], Sha256)>,
}

/// The first bytes of a digest.
fn first<const N: usize>(digest: Sha256) -> [u8; N] {
    let mut out = [0; N];
    out.iter_mut()
        .zip(digest.finalize())
        .for_each(|(a, b)| *a = b);
    out
}

impl Ids {
    /// `header` is `Idempotency-Key`. The same key of another user, on another path, with another
    /// method or precondition is another command; with another body it is a mistake, see
    /// [`Ids::check`].
    pub fn new(
        header: Option<&[u8]>,
        user: &User,
        method: &str,
        path: &str,
        body: &[u8],
        wanted: Precondition,
    ) -> Self {
        let fixed = header.filter(|h| !h.is_empty()).map(|header| {
            let mut h = Sha256::new();
            let add = |h: &mut Sha256, part: &[u8]| {
                h.update((part.len() as u64).to_le_bytes());
                h.update(part);
            };
            for part in [
                header,
                user.name.as_bytes(),
                method.as_bytes(),
                path.as_bytes(),
                format!("{wanted:?}").as_bytes(),
            ] {
                add(&mut h, part);
            }
            let prefix = first(h.clone());
            add(&mut h, body);
            (prefix, h)
        });
        Ids { fixed }
    }
    /// Key of an attempt: a repeated request walks through the same keys and so finds the outcome
    /// of the first.
    fn id(&self, state: &ApiState, attempt: u32) -> CommandId {
        self.fixed_id(attempt)
            .unwrap_or_else(|| state.replicator.new_id())
    }
    fn fixed_id(&self, attempt: u32) -> Option<CommandId> {
        let (prefix, h) = self.fixed.as_ref()?;
        let rest: [u8; 8] = first(h.clone().chain_update(attempt.to_le_bytes()));
        let mut id = [0; 16];
        id.iter_mut()
            .zip(prefix.iter().chain(&rest))
            .for_each(|(a, b)| *a = *b);
        Some(id)
    }
    /// Whether a write goes to the store although its precondition fails now. The store may then
    /// meet a resource that no role was checked against.
    fn asks_store(&self, caller: &Caller) -> bool {
        self.fixed.is_some() && !caller.is_limited()
    }
    /// What this very request did when it came before.
    ///
    /// # Errors
    /// 422 when the key came before with another body.
    fn check(&self, world: &World) -> Result<Option<Applied>, ApiError> {
        let Some((prefix, _)) = &self.fixed else {
            return Ok(None);
        };
        let own: Vec<CommandId> = (0..ATTEMPTS)
            .filter_map(|attempt| self.fixed_id(attempt))
            .collect();
        if world.remembered(prefix).any(|id| !own.contains(id)) {
            let detail = "this Idempotency-Key was used for this resource with another body: a \
                          new write needs a new key";
            return Err(ApiError::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                title::PROCESS,
                detail,
            ));
        }
        Ok(own.iter().find_map(|id| world.outcome(id)?.ok()))
    }
}

/// What the client demands of the stored resource (RFC 9110 §13.1.1, §13.1.2); the entity tag of a
/// resource is the revision that wrote it last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// Nothing: the last writer wins, as in Kuma.
    None,
    /// `If-None-Match: *`: it is to be created.
    Absent,
    /// `If-Match: *`: it is to be changed.
    Exists,
    /// `If-Match: "<version>"`: it is still as the client read it.
    Version(u64),
}

impl Precondition {
    /// Of a request's headers. Errors for lists of tags, weak tags, and tags that this API never
    /// made.
    pub fn parse(headers: &HeaderMap) -> Result<Self, ApiError> {
        let text = |k| headers.get(k).map(|v| v.to_str().unwrap_or("").trim());
        match (text(header::IF_MATCH), text(header::IF_NONE_MATCH)) {
            (None, None) => Ok(Precondition::None),
            (None, Some("*")) => Ok(Precondition::Absent),
            (Some("*"), None) => Ok(Precondition::Exists),
            (Some(tag), None) => tag
                .strip_prefix('"')
                .and_then(|t| t.strip_suffix('"'))
                .and_then(|t| t.parse().ok())
                .map(Precondition::Version)
                .ok_or_else(|| {
                    ApiError::bad_request(
                        "bad request: \"If-Match\" must be * or one ETag as a GET of the resource \
                         shows it",
                    )
                }),
            _ => Err(ApiError::bad_request(
                "bad request: a write takes \"If-Match\" or \"If-None-Match: *\", not both and no \
                 tags in the latter",
            )),
        }
    }
    fn holds(self, current: Option<&Resource>) -> bool {
        match self {
            Precondition::None => true,
            Precondition::Absent => current.is_none(),
            Precondition::Exists => current.is_some(),
            Precondition::Version(v) => current.is_some_and(|r| r.version == v),
        }
    }
    /// What the store is to check; `None` leaves it to the write, which is built anew after a race.
    fn expect(self, current: Option<&Resource>) -> Option<Expect> {
        match self {
            Precondition::None => None,
            Precondition::Absent => Some(Expect::Absent),
            Precondition::Exists => current.is_none().then_some(Expect::Exists),
            Precondition::Version(v) => Some(Expect::Version(v)),
        }
    }
}

fn precondition_failed(title: &str) -> ApiError {
    ApiError::new(
        StatusCode::PRECONDITION_FAILED,
        title,
        "the resource is not in the state that the precondition demands: read it again",
    )
}

fn is_unmet(e: &ProposeError) -> bool {
    matches!(
        e,
        ProposeError::Rejected(r) if matches!(
            r.reason,
            Reason::Conflict | Reason::AlreadyExists | Reason::NotFound
        )
    )
}

fn decode_body(kind: Kind, bytes: &[u8]) -> Result<Decoded, ApiError> {
    decode::from_bytes(kind, bytes).map_err(decode_error)
}

pub fn decode_error(error: DecodeError) -> ApiError {
    match error {
        DecodeError::Malformed(detail) => ApiError::bad_request(detail),
        DecodeError::Invalid(v) => ApiError::invalid(title::PROCESS, parameters(v)),
    }
}

pub fn is_race(e: &ProposeError) -> bool {
    matches!(
        e,
        ProposeError::Rejected(r) if matches!(r.reason, Reason::Conflict | Reason::AlreadyExists)
    )
}

fn written(status: StatusCode, applied: &Applied, texts: WarningTexts) -> Response {
    let WarningTexts {
        body: warnings,
        lasting,
        transient,
    } = texts;
    let count = HeaderValue::from(lasting.len());
    let mut response = if warnings.is_empty() {
        body::nothing(status)
    } else {
        body::json(status, &WriteResult { warnings })
    };
    response
        .headers_mut()
        .insert(REVISION, HeaderValue::from(applied.index));
    if let Some(value) = warning_value(&[lasting, transient].concat()) {
        response.headers_mut().insert(WARNING, value);
        response.headers_mut().insert(LASTING_WARNINGS, count);
    }
    response
}

fn stored(call: &Call, applied: &Applied, mut texts: WarningTexts) -> Response {
    // Stock kumactl prints the warnings of the body, and does not know the header.
    let agent = call.parts.headers.get(header::USER_AGENT);
    if agent.is_some_and(|agent| agent.as_bytes().starts_with(b"kumactl/")) {
        texts.body.append(&mut texts.lasting);
        texts.body.append(&mut texts.transient);
    }
    let status = if applied.results.first() == Some(&OpResult::Created) {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    let mut response = written(status, applied, texts);
    response
        .headers_mut()
        .insert(header::ETAG, etag(applied.index));
    response
}

/// `PUT …/{name}`
pub async fn put(
    call: Call,
    body: Unparsed<ResourceToWrite>,
) -> Result<Prepared<Written>, ApiError> {
    change(call, Some(body.0)).await
}

/// `DELETE …/{name}`
pub async fn delete(call: Call) -> Result<Prepared<Written>, ApiError> {
    change(call, None).await
}

/// Writes the body, or deletes the resource if there is none.
async fn change(call: Call, body: Option<Bytes>) -> Result<Prepared<Written>, ApiError> {
    if call.query.get(PREVIEW_ID.name).is_some() {
        return Err(ApiError::bad_request(
            "bad request: only a batch or a rollback takes a previewId",
        ));
    }

    let key = call.target.key();
    let parts = &call.parts;
    let bytes = body.clone().unwrap_or_default();
    let wanted = Precondition::parse(&parts.headers)?;
    let header = parts
        .headers
        .get(IDEMPOTENCY_KEY)
        .map(HeaderValue::as_bytes);
    let ids = Ids::new(
        header,
        &call.caller.user,
        parts.method.as_str(),
        parts.uri.path(),
        &bytes,
        wanted,
    );
    let span = tracing::debug_span!(
        target: "ikada_trace",
        "write",
        method = %parts.method,
        %key,
        revision = field::Empty,
        status = field::Empty
    );
    let written = Box::pin(async move {
        match body {
            Some(body) => store(&call, &key, &body, &ids, wanted).await,
            None => remove(&call, &key, &ids, wanted).await,
        }
    });
    let response = written.instrument(span.clone()).await?;
    span.record("status", response.status().as_u16());
    if let Some(revision) = response
        .headers()
        .get(REVISION)
        .and_then(|v| v.to_str().ok())
    {
        span.record("revision", revision);
    }
    Ok(response.into())
}

async fn store(
    call: &Call,
    key: &Key,
    bytes: &[u8],
    ids: &Ids,
    wanted: Precondition,
) -> Result<Response, ApiError> {
    let state = &*call.state;
    let caller = &call.caller;
    let turn = state.turns.of(key).await;
    let admission = Admission::of(state);
    let mut world = state.fresh_world(title::WRITE).await?;
    // Also when what it needed, or what it made, is gone by now.
    if let Some(applied) = ids.check(&world)? {
        // The first request was allowed with this body, and nothing is written now.
        caller.require(Action::put(key))?;
        let decoded = decode_body(key.kind, bytes)?;
        let warnings = ikada_admission::warnings(
            admission.context(&world),
            WriteRequest::decoded(Origin::Rest, key, &decoded),
            None,
        );
        return Ok(stored(
            call,
            &applied,
            WarningTexts::of(caller, key.kind, warnings),
        ));
    }
    require_mesh(&world, key.kind, &key.mesh)?;
    let decoded = decode_body(key.kind, bytes)?;
    for attempt in 0.. {
        let current = world.get(key).cloned();
        let title = put_title(current.as_deref());
        let request = WriteRequest::decoded(Origin::Rest, key, &decoded);
        let candidate =
            Candidate::new(admission.context(&world), request).map_err(|e| rejected(title, e))?;
        caller.require(Action::Write {
            key,
            stored: current.as_deref(),
            new: Some(candidate.resource()),
        })?;
        // A repeated request is asked of the store in any case: the first may have made the
        // precondition untrue.
        if !wanted.holds(current.as_deref()) && !ids.asks_store(caller) {
            return Err(precondition_failed(title));
        }
        let mut admitted = candidate.admit().await.map_err(|e| rejected(title, e))?;
        if let Some(stored) = &current {
            kumactl::check_update(call, title, stored, &admitted.put.spec)?;
        }
        Box::pin(super::external_ca::try_out(
            &world,
            &admission.settings,
            &admitted.put,
        ))
        .await
        .map_err(|e| rejected(title, e))?;
        let strict = wanted.expect(current.as_deref());
        admitted.put.expect = strict.unwrap_or(admitted.put.expect);
        let warnings = std::mem::take(&mut admitted.warnings);
        let mut ops = admitted.into_ops();
        caller.check_lock_out(&world, &ops)?;
        require_harmless(call, &world, &mut ops, title).await?;
        let examination = Examination::start(call, &world, &ops);
        // Writes that wait for the store keep no old worlds alive.
        drop((world, current));
        match caller.commit(ids.id(state, attempt), ops).await {
            Ok(applied) => {
                drop(turn);
                let found = Warnings::of(caller, key, examination.finish().await);
                let mut texts = WarningTexts::of(caller, key.kind, warnings);
                // These come first, because the header has room for only a few.
                texts.lasting = [found.side_effects, texts.lasting].concat();
                texts.transient = [found.own, texts.transient].concat();
                return Ok(stored(call, &applied, texts));
            }
            Err(e) if strict.is_some() && is_unmet(&e) => return Err(precondition_failed(title)),
            Err(e) if is_race(&e) && attempt + 1 < ATTEMPTS => {
                world = state.fresh_world(title).await?
            }
            Err(e) => return Err(ApiError::from_store(title, &e)),
        }
    }
    Err(ApiError::internal(title::UPDATE, "no attempt was made"))
}

async fn remove(
    call: &Call,
    key: &Key,
    ids: &Ids,
    wanted: Precondition,
) -> Result<Response, ApiError> {
    let state = &*call.state;
    let caller = &call.caller;
    let turn = state.turns.of(key).await;
    for attempt in 0.. {
        let world = state.fresh_world(title::DELETE).await?;
        if let Some(applied) = ids.check(&world)? {
            caller.require(Action::delete(key))?;
            return Ok(written(
                StatusCode::OK,
                &applied,
                WarningTexts::of(caller, key.kind, Vec::new()),
            ));
        }
        // A zone's own resources outlive a mesh that the global deletes.
        if world.get(key).is_none() {
            require_mesh(&world, key.kind, &key.mesh)?;
        }
        let current = world.get(key).cloned();
        caller.require(Action::Write {
            key,
            stored: current.as_deref(),
            new: None,
        })?;
        if !wanted.holds(current.as_deref()) && !ids.asks_store(caller) {
            return Err(if current.is_none() {
                ApiError::not_found(title::DELETE)
            } else {
                precondition_failed(title::DELETE)
            });
        }
        let Deletion { mut ops, warnings } = match current.as_deref() {
            Some(r) => admit_deletion(Admission::of(state).context(&world), Origin::Rest, r)
                .map_err(|e| rejected(title::DELETE, e))?,
            // A repeated request gets the answer of the first; a new one is rejected as not found.
            None if ids.asks_store(caller) => Deletion {
                ops: vec![Op::Delete {
                    key: key.clone(),
                    expect: Expect::Exists,
                }],
                warnings: Vec::new(),
            },
            None => return Err(ApiError::not_found(title::DELETE)),
        };
        let strict = wanted.expect(current.as_deref());
        if let Some(wanted) = strict {
            for op in &mut ops {
                if let Op::Delete { key: k, expect } = op
                    && k == key
                {
                    *expect = wanted;
                }
            }
        }
        caller.check_lock_out(&world, &ops)?;
        require_harmless(call, &world, &mut ops, title::DELETE).await?;
        let examination = Examination::start(call, &world, &ops);
        match caller.commit(ids.id(state, attempt), ops).await {
            Ok(applied) => {
                drop(turn);
                let found = Warnings::of(caller, key, examination.finish().await);
                let mut texts = WarningTexts::of(caller, key.kind, warnings);
                texts.lasting.extend(found.side_effects);
                return Ok(written(StatusCode::OK, &applied, texts));
            }
            Err(e) if strict.is_some() && is_race(&e) => {
                return Err(precondition_failed(title::DELETE));
            }
            Err(e) if is_race(&e) && attempt + 1 < ATTEMPTS => {}
            Err(e) => return Err(ApiError::from_store(title::DELETE, &e)),
        }
    }
    Err(ApiError::internal(title::DELETE, "no attempt was made"))
}
