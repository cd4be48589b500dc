//! PUT and DELETE.

use crate::{
    base::{
        auth::{Action, User},
        body,
        call::Call,
        caller::Caller,
        error::{ApiError, Parameter, title},
        headers::{IDEMPOTENCY_KEY, REVISION, WARNING, etag, warning_value},
        reply::{Prepared, Unparsed},
        require::require_mesh,
        state::ApiState,
    },
    handlers::reads::kind_bodies::{ResourceToWrite, Written},
};
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use ikada_admission::{Author, Refusal, Wish};
use ikada_api_types::common::WriteResult;
use ikada_model::{DecodeError, Decoded, Json, Key, Kind, Resource, Violation, Violations, decode, ident, kinds, labels, now};
use ikada_policy::no_effect;
use ikada_world::{Applied, CommandId, Expect, Op, OpResult, ProposeError, Reason, World};
use sha2::{Digest, Sha256};
use std::borrow::Cow;
use tracing::{Instrument, field};

/// How often a write is built anew after somebody else changed the resource in between. PUT is last-writer-wins on the wire.
pub const ATTEMPTS: u32 = 5;

/// Where the idempotency keys of a request's commands come from.
pub struct Ids {
    /// With a client's header: what all requests begin with that it may repeat, and digest of that and the body.
    fixed: Option<([u8; 8], Sha256)>,
}

/// The first bytes of a digest.
fn first<const N: usize>(digest: Sha256) -> [u8; N] {
    let mut out = [0; N];
    out.iter_mut().zip(digest.finalize()).for_each(|(a, b)| *a = b);
    out
}

impl Ids {
    /// `header` is `Idempotency-Key`. The same key of another user, on another path, with another method or precondition is another command;
    /// with another body it is a mistake, see [`Ids::check`].
    pub fn new(header: Option<&[u8]>, user: &User, method: &str, path: &str, body: &[u8], wanted: Precondition) -> Self {
        let fixed = header.filter(|h| !h.is_empty()).map(|header| {
            let mut h = Sha256::new();
            let add = |h: &mut Sha256, part: &[u8]| {
                h.update((part.len() as u64).to_le_bytes());
                h.update(part);
            };
            for part in [header, user.name.as_bytes(), method.as_bytes(), path.as_bytes(), format!("{wanted:?}").as_bytes()] {
                add(&mut h, part);
            }
            let prefix = first(h.clone());
            add(&mut h, body);
            (prefix, h)
        });
        Ids { fixed }
    }
    /// Key of an attempt: a repeated request walks through the same keys and so finds the outcome of the first.
    fn id(&self, state: &ApiState, attempt: u32) -> CommandId {
        self.fixed_id(attempt).unwrap_or_else(|| state.replicator.new_id())
    }
    fn fixed_id(&self, attempt: u32) -> Option<CommandId> {
        let (prefix, h) = self.fixed.as_ref()?;
        let rest: [u8; 8] = first(h.clone().chain_update(attempt.to_le_bytes()));
        let mut id = [0; 16];
        id.iter_mut().zip(prefix.iter().chain(&rest)).for_each(|(a, b)| *a = *b);
        Some(id)
    }
    /// Whether a write goes to the store although its precondition fails now. The store may then meet a resource that no role was checked against.
    fn asks_store(&self, caller: &Caller) -> bool {
        self.fixed.is_some() && !caller.is_limited()
    }
    /// What this very request did when it came before.
    ///
    /// # Errors
    /// 422 when the key came before with another body.
    fn check(&self, world: &World) -> Result<Option<Applied>, ApiError> {
        let Some((prefix, _)) = &self.fixed else { return Ok(None) };
        let own: Vec<CommandId> = (0..ATTEMPTS).filter_map(|attempt| self.fixed_id(attempt)).collect();
        if world.remembered(prefix).any(|id| !own.contains(id)) {
            let detail = "this Idempotency-Key was used for this resource with another body: a new write needs a new key";
            return Err(ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, title::PROCESS, detail));
        }
        Ok(own.iter().find_map(|id| world.outcome(id)?.ok()))
    }
}

/// What the client demands of the stored resource (RFC 9110 §13.1.1, §13.1.2); the entity tag of a resource is the revision that wrote it last.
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
    /// Of a request's headers. Errors for lists of tags, weak tags, and tags that this API never made.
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
                .ok_or_else(|| ApiError::bad_request("bad request: \"If-Match\" must be * or one ETag as a GET of the resource shows it")),
            _ => Err(ApiError::bad_request("bad request: a write takes \"If-Match\" or \"If-None-Match: *\", not both and no tags in the latter")),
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
    ApiError::new(StatusCode::PRECONDITION_FAILED, title, "the resource is not in the state that the precondition demands: read it again")
}

fn is_unmet(e: &ProposeError) -> bool {
    matches!(e, ProposeError::Rejected(r) if matches!(r.reason, Reason::Conflict | Reason::AlreadyExists | Reason::NotFound))
}

fn parameters(violations: impl IntoIterator<Item = Violation>) -> Vec<Parameter> {
    violations.into_iter().map(|v| Parameter::new(v.field, v.message)).collect()
}

async fn fresh(state: &ApiState, title: &str) -> Result<std::sync::Arc<World>, ApiError> {
    state.replicator.linearizable().await.map_err(|e| ApiError::from_store(title, &e))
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

/// Validates the body's metadata: it must match the path, and its labels and identifiers must be well-formed.
pub fn check_meta(state: &ApiState, key: &Key, d: &Decoded) -> Result<(), ApiError> {
    let mut out = Violations::new();
    let kind = key.kind;
    let mesh = d.mesh.as_deref().unwrap_or("");
    if *d.name != *key.name {
        out.add("name", "name from the URL has to be the same as in body");
    }
    if state.options.mode.is_federated() && state.options.zone.len() + 1 + d.name.len() >= ident::MAX_LEN {
        out.add("name", "the length of the name must be shorter");
    }
    if d.type_name != kind.name() {
        out.add("type", "type from the URL has to be the same as in body");
    }
    if kind.is_mesh_scoped() && *mesh != *key.mesh {
        out.add("mesh", "mesh from the URL has to be the same as in body");
    }
    labels::validate(&state.options.admission().label_rules(), kind, &key.mesh, &d.labels, &mut out);
    ident::validate(kind, mesh, &d.name, &mut out);
    let members = state.replicator.member_capabilities();
    if let Some(refusal) = ikada_admission::own_fields::refusal(&state.replicator.world(), key, &d.spec, &members) {
        out.add("spec", refusal);
    }
    if out.is_empty() { Ok(()) } else { Err(ApiError::invalid(title::PROCESS, parameters(out))) }
}

fn frozen_zones(state: &ApiState, world: &World, key: &Key) -> Option<String> {
    (state.options.mode == ikada_model::Mode::Global).then(|| ikada_zone_state::holds::write_warning(world, key.kind)).flatten()
}

/// Warnings of a body, and of what it does together with what is stored.
fn warnings(state: &ApiState, world: &World, key: &Key, d: &Decoded) -> Vec<String> {
    let labels = ikada_admission::computed_labels(&state.options.admission(), key, &d.labels, d.spec.value());
    let spec = decode::default_spec(key.kind, d.spec.value());
    let mut all = decode::warnings(key.kind, &key.mesh, &key.name, &labels, &spec);
    all.extend(d.unheeded.iter().cloned());
    all.extend(ikada_admission::revocations::warnings(world, key, &spec));
    all.extend(frozen_zones(state, world, key));
    all.extend(ikada_admission::own_fields::warnings(world, key, &spec));
    if key.kind == Kind::MeshTrafficPermission {
        let policy = Resource::new(key.clone(), Json::from_value(&spec)).with_labels(labels);
        all.extend(ikada_policy::permission::with_other_form(world, &policy));
    }
    all
}

/// The resource with the labels and defaults that the control plane adds.
pub fn as_stored(state: &ApiState, key: &Key, d: &Decoded) -> Resource {
    let labels = ikada_admission::computed_labels(&state.options.admission(), key, &d.labels, d.spec.value());
    let spec = match decode::default_spec(key.kind, d.spec.value()) {
        Cow::Borrowed(_) => d.spec.clone(),
        Cow::Owned(spec) => Json::from_value(&spec),
    };
    Resource::new(key.clone(), spec).with_labels(labels)
}

/// Operations of a PUT against one world, the resource itself first.
pub async fn build(state: &ApiState, world: &World, key: &Key, d: &Decoded, current: Option<&Resource>) -> Result<Vec<Op>, ApiError> {
    let title = if current.is_some() { title::UPDATE } else { title::CREATE };
    let wish = Wish { key, labels: &d.labels, spec: &d.spec, author: Author::Client };
    ikada_admission::put(&state.options.admission(), world, wish, current, now()).await.map_err(|refusal| match refusal {
        Refusal::Invalid(v) => ApiError::invalid(title, parameters(v)),
        Refusal::Immutable(v) => ApiError::invalid(title::IMMUTABLE, parameters(v)),
        Refusal::Workload(detail) => ApiError::bad_request(detail),
        // Kuma answers 500 here.
        Refusal::Membership(detail) => ApiError::new(StatusCode::BAD_REQUEST, title, detail),
        Refusal::Failed(e) => ApiError::internal(title, e),
        e @ Refusal::Busy => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, title, e.to_string()),
    })
}

/// Operations of a DELETE against one world.
pub fn build_deletion(state: &ApiState, world: &World, current: &Resource) -> Result<Vec<Op>, ApiError> {
    let (settings, mut out) = (state.options.admission(), Violations::new());
    labels::validate_delete(&settings.label_rules(), current.kind(), &current.labels, &mut out);
    if !out.is_empty() {
        return Err(ApiError::invalid(title::DELETE, parameters(out)));
    }
    ikada_admission::delete(&settings, world, current).map_err(|v| ApiError::invalid(title::DELETE, parameters(v)))
}

pub fn is_race(e: &ProposeError) -> bool {
    matches!(e, ProposeError::Rejected(r) if matches!(r.reason, Reason::Conflict | Reason::AlreadyExists))
}

fn written(status: StatusCode, applied: &Applied, warnings: &[String]) -> Response {
    let mut r = if warnings.is_empty() { body::nothing(status) } else { body::json(status, &WriteResult { warnings: warnings.to_vec() }) };
    r.headers_mut().insert(REVISION, HeaderValue::from(applied.index));
    r
}

/// What is said to whoever writes a resource.
pub struct Remarks {
    /// In the body, as Kuma has them.
    warnings: Vec<String>,
    /// In a header, as Kuma's answers do not have them: programs may compare those.
    cautions: Vec<String>,
}

impl Remarks {
    /// `world`: before the write.
    pub fn of(state: &ApiState, world: &World, new: &Resource, d: &Decoded) -> Self {
        let key = &new.key;
        let kind = kinds::spec_of(key.kind);
        let mut cautions = Vec::from_iter(kind.inert.map(|what| format!("{}: {what}", key.kind)));
        cautions.extend(ikada_policy::legacy::cautions(world, key, &d.spec));
        cautions.extend(ikada_admission::certificates::of_write(world, state.options.mode, key, &d.spec, now()));
        cautions.extend(ikada_admission::display_name::collision(&state.options.admission(), world, key, &d.labels));
        cautions.extend((kind.unused)(d.spec.value()));
        cautions.extend(ikada_model::envoy_rules::warnings(key.kind, d.spec.value()));
        let patches = ikada_admission::PatchRemarks::of(key.kind, d.spec.value());
        cautions.extend(patches.cautions);
        // These come last and have a prefix, so that a client can tell that a later write may resolve them.
        if no_effect::is_checked(key.kind) {
            let current = no_effect::warnings(world, state.options.mode, new);
            cautions.extend(current.iter().map(|warning| format!("currently {warning}")));
        }
        Remarks { warnings: [warnings(state, world, key, d), patches.warnings].concat(), cautions }
    }

    pub fn into_list(self) -> Vec<String> {
        [self.warnings, self.cautions].concat()
    }

    fn answer(&self, applied: &Applied) -> Response {
        let status = if applied.results.first() == Some(&OpResult::Created) { StatusCode::CREATED } else { StatusCode::OK };
        let mut response = written(status, applied, &self.warnings);
        response.headers_mut().insert(header::ETAG, etag(applied.index));
        if let Some(what) = warning_value(&self.cautions) {
            response.headers_mut().insert(WARNING, what);
        }
        response
    }
}

/// `PUT …/{name}`
pub async fn put(call: Call, body: Unparsed<ResourceToWrite>) -> Result<Prepared<Written>, ApiError> {
    change(call, Some(body.0)).await
}

/// `DELETE …/{name}`
pub async fn delete(call: Call) -> Result<Prepared<Written>, ApiError> {
    change(call, None).await
}

/// Writes the body, or deletes the resource if there is none.
async fn change(call: Call, body: Option<Bytes>) -> Result<Prepared<Written>, ApiError> {
    let (state, key, parts) = (call.state.clone(), call.target.key(), &call.parts);
    let bytes = body.clone().unwrap_or_default();
    let wanted = Precondition::parse(&parts.headers)?;
    let header = parts.headers.get(IDEMPOTENCY_KEY).map(HeaderValue::as_bytes);
    let ids = Ids::new(header, &call.caller.user, parts.method.as_str(), parts.uri.path(), &bytes, wanted);
    let span = tracing::debug_span!(target: "ikada_trace", "write", method = %parts.method, %key, revision = field::Empty, status = field::Empty);
    let written = Box::pin(async move {
        match body {
            Some(body) => store(&call, &key, &body, &ids, wanted).await,
            None => remove(&call, &key, &ids, wanted).await,
        }
    });
    let response = state.load.work(&bytes, written.instrument(span.clone())).await.map_err(ApiError::busy)??;
    span.record("status", response.status().as_u16());
    if let Some(revision) = response.headers().get(REVISION).and_then(|v| v.to_str().ok()) {
        span.record("revision", revision);
    }
    Ok(response.into())
}

async fn store(call: &Call, key: &Key, bytes: &[u8], ids: &Ids, wanted: Precondition) -> Result<Response, ApiError> {
    let (state, caller) = (&*call.state, &call.caller);
    let _turn = state.turns.of(key).await;
    let mut world = fresh(state, title::FIND).await?;
    // Also when what it needed, or what it made, is gone by now.
    if let Some(applied) = ids.check(&world)? {
        // The first request was allowed with this body, and nothing is written now.
        caller.require(Action::put(key))?;
        let decoded = decode_body(key.kind, bytes)?;
        return Ok(Remarks::of(state, &world, &as_stored(state, key, &decoded), &decoded).answer(&applied));
    }
    require_mesh(&world, key.kind, &key.mesh)?;
    let decoded = decode_body(key.kind, bytes)?;
    check_meta(state, key, &decoded)?;
    let new = as_stored(state, key, &decoded);
    for attempt in 0.. {
        let current = world.get(key).cloned();
        caller.require(Action::Write { key, stored: current.as_deref(), new: Some(&new) })?;
        let title = if current.is_some() { title::UPDATE } else { title::CREATE };
        // A repeated request is asked of the store in any case: the first may have made the precondition untrue.
        if !wanted.holds(current.as_deref()) && !ids.asks_store(caller) {
            return Err(precondition_failed(title));
        }
        let mut ops = build(state, &world, key, &decoded, current.as_deref()).await?;
        let strict = wanted.expect(current.as_deref());
        if let Some(expect) = strict {
            for op in &mut ops {
                if let Op::Put(p) = op
                    && p.key == *key
                {
                    p.expect = expect;
                }
            }
        }
        caller.check_lock_out(&world, &ops)?;
        // Before the commit: they read what validation has just read, which is out of the processor's caches after it.
        let remarks = Remarks::of(state, &world, &new, &decoded);
        // Writes that wait for the store keep no old worlds alive.
        drop((world, current));
        match caller.commit(ids.id(state, attempt), ops).await {
            Ok(applied) => return Ok(remarks.answer(&applied)),
            Err(e) if strict.is_some() && is_unmet(&e) => return Err(precondition_failed(title)),
            Err(e) if is_race(&e) && attempt + 1 < ATTEMPTS => world = fresh(state, title).await?,
            Err(e) => return Err(ApiError::from_store(title, &e)),
        }
    }
    Err(ApiError::internal(title::UPDATE, "no attempt was made"))
}

async fn remove(call: &Call, key: &Key, ids: &Ids, wanted: Precondition) -> Result<Response, ApiError> {
    let (state, caller) = (&*call.state, &call.caller);
    let _turn = state.turns.of(key).await;
    for attempt in 0.. {
        let world = fresh(state, title::DELETE).await?;
        if let Some(applied) = ids.check(&world)? {
            caller.require(Action::delete(key))?;
            return Ok(written(StatusCode::OK, &applied, &[]));
        }
        // A zone's own resources outlive a mesh that the global deletes.
        if world.get(key).is_none() {
            require_mesh(&world, key.kind, &key.mesh)?;
        }
        let current = world.get(key).cloned();
        caller.require(Action::Write { key, stored: current.as_deref(), new: None })?;
        if !wanted.holds(current.as_deref()) && !ids.asks_store(caller) {
            return Err(if current.is_none() { ApiError::not_found(title::DELETE) } else { precondition_failed(title::DELETE) });
        }
        let mut ops = match current.as_deref() {
            Some(r) => build_deletion(state, &world, r)?,
            // A repeated request gets the answer of the first; a new one is rejected as not found.
            None if ids.asks_store(caller) => vec![Op::Delete { key: key.clone(), expect: Expect::Exists }],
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
        match caller.commit(ids.id(state, attempt), ops).await {
            Ok(applied) => return Ok(written(StatusCode::OK, &applied, frozen_zones(state, &world, key).as_slice())),
            Err(e) if strict.is_some() && is_race(&e) => return Err(precondition_failed(title::DELETE)),
            Err(e) if is_race(&e) && attempt + 1 < ATTEMPTS => {}
            Err(e) => return Err(ApiError::from_store(title::DELETE, &e)),
        }
    }
    Err(ApiError::internal(title::DELETE, "no attempt was made"))
}
