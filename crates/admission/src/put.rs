//! What becomes of a resource that somebody wants to write.

use crate::{
    Refusal, Settings, dataplane::check_membership, delete::has_no_owner, envoy, external_services, hidden, limits::Limits, mesh, registration,
    revocations, synced,
};
use ikada_model::{
    Json, Key, Kind, Labels, Mesh, Mode, Resource, Timestamp, Violations, dataplane::prepare_dataplane, decode, envoy_rules, ident, labels,
    labels::Rules,
};
use ikada_world::{Expect, Op, Put, World};
use serde_json::Value;
use std::borrow::Cow;

/// Who wants it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Author {
    /// A client of the API.
    Client,
    /// The proxy whose Dataplane it is. The control plane replaces the labels that say where the proxy is and what it is called.
    Proxy,
}

/// A resource as somebody wants it: decoded, without what the control plane adds.
#[derive(Clone, Copy, Debug)]
pub struct Wish<'a> {
    /// What it is.
    pub key: &'a Key,
    /// Its labels.
    pub labels: &'a Labels,
    /// Its canonical spec.
    pub spec: &'a Json,
    /// Who wants it.
    pub author: Author,
}

impl Settings {
    /// What the rules of labels depend on.
    pub fn label_rules(&self) -> Rules<'_> {
        Rules { mode: self.mode, zone: &self.zone, disable_origin_validation: self.disable_origin_validation }
    }
}

/// Labels as they are stored.
pub fn computed_labels(settings: &Settings, key: &Key, labels: &Labels, spec: &Value) -> Labels {
    let mut all = labels.clone();
    labels::compute(settings.mode, &settings.zone, key.kind, &key.mesh, spec, &mut all);
    all
}

fn refused(out: Violations, refusal: fn(Vec<ikada_model::Violation>) -> Refusal) -> Result<(), Refusal> {
    if out.is_empty() { Ok(()) } else { Err(refusal(out.into_vec())) }
}

/// Operations that write a resource, itself first. `current`: as it is stored.
///
/// # Errors
/// It may not be written.
pub async fn put(settings: &Settings, world: &World, wish: Wish<'_>, current: Option<&Resource>, now: Timestamp) -> Result<Vec<Op>, Refusal> {
    let Wish { key, labels, spec, author } = wish;
    let kind = key.kind;
    let labels = &*if author == Author::Proxy { Cow::Owned(registration::labels(settings, key, labels, current)?) } else { Cow::Borrowed(labels) };
    let computed = computed_labels(settings, key, labels, spec.value());
    if kind == Kind::Dataplane && current.is_none() && author == Author::Client {
        labels::check_workload(settings.mode, labels).map_err(Refusal::Workload)?;
    }
    if let Some(r) = current.filter(|r| author == Author::Client && r.labels != computed) {
        let mut out = Violations::new();
        // No immutable label is computed from the spec.
        labels::check_immutable(&computed_labels(settings, key, &r.labels, &Value::Null), &computed, &mut out);
        refused(out, Refusal::Immutable)?;
    }
    let mut given = Cow::Borrowed(spec.value());
    if hidden::may_stand_in(spec.text()) {
        hidden::restore(given.to_mut(), current.map(|r| r.spec.parsed())).map_err(Refusal::Invalid)?;
    }
    let mut spec = decode::default_spec(kind, &given);
    let mut out = Violations::new();
    out.extend(decode::validate(kind, &key.mesh, &key.name, &computed, &spec));
    if kind == Kind::Mesh && current.is_none() {
        ident::validate_new_mesh_name(&key.name, &mut out);
    }
    if kind.descriptor().policy.is_some_and(|p| p.from) {
        ikada_policy::check_clients(&spec).unwrap_or_else(|e| out.add("spec.from", &*e));
    }
    if out.is_empty() {
        envoy_rules::check(kind, &spec, &mut out);
        synced::check_labels(Limits::WRITTEN, kind, &computed, &mut out);
    }
    refused(out, Refusal::Invalid)?;
    revocations::check(key, &spec).map_err(|v| Refusal::Invalid(vec![v]))?;
    external_services::check(world, kind, &key.mesh, &spec).map_err(|v| Refusal::Invalid(vec![v]))?;
    if kind == Kind::Dataplane
        && let Some(mesh) = world.mesh(&key.mesh).and_then(|m| m.view::<Mesh>())
    {
        if settings.complete_dataplanes && matches!(settings.mode, Mode::Zone { .. }) {
            spec = Cow::Owned(prepare_dataplane(&settings.zone, mesh.mesh_services.mode, current.is_none(), spec.into_owned()));
        }
        check_membership(&key.mesh, mesh, &spec).map_err(Refusal::Membership)?;
    }
    let is_as_wished = std::ptr::eq(&*spec, wish.spec.value()) || *spec == *wish.spec.value();
    let put = Put {
        // Also what Kuma leaves behind (user's Secrets, ExternalServices, RateLimits) goes with its mesh. An owner stays.
        owner: (kind.is_mesh_scoped() && current.is_none_or(has_no_owner)).then(|| Key::new(Kind::Mesh, "", &key.mesh)),
        expect: current.map_or(Expect::Absent, |r| Expect::Version(r.version)),
        ..Put::new(key.clone(), computed, if is_as_wished { wish.spec.clone() } else { Json::from_value(&spec) })
    };
    let mut out = Violations::new();
    Limits::WRITTEN.check_size(key, &put.labels, &put.spec, &mut out);
    refused(out, Refusal::Invalid)?;
    envoy::check(kind, &put.spec).await.map_err(Refusal::Invalid)?;
    match (kind, current) {
        // Boxed: every write would carry their state around.
        (Kind::Mesh, None) => Box::pin(mesh::create_mesh(settings, world, put, now)).await,
        (Kind::Mesh, Some(before)) => Box::pin(mesh::update_mesh(world, before, put, now)).await,
        _ => Ok(vec![Op::Put(put)]),
    }
}
