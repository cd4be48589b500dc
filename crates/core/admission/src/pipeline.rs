//! Runs the rows of [`crate::table`] on a resource.

use crate::{
    AdmissionError, Origin, Settings,
    delete::has_no_owner,
    envoy, hidden, mesh, mesh_labels,
    table::{self, Rule},
    warnings::{Subject, Warning},
};
use ikada_model::{Decoded, Json, Key, Kind, Labels, Resource, Timestamp, Violations};
use ikada_world::{Expect, MemberCapabilities, Op, Put, World};
use serde_json::Value;
use std::{
    borrow::Cow,
    sync::{LazyLock, OnceLock},
};

/// The control plane on which a resource is admitted.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// Its settings.
    pub settings: &'a Settings,
    /// Its resources before the write.
    pub world: &'a World,
    /// What the members of its cluster can read.
    pub members: &'a MemberCapabilities,
    /// The time of the write.
    pub now: Timestamp,
}

impl Context<'static> {
    /// A context without stored resources, for the origins that are exempt from every rule that
    /// reads them.
    pub fn offline() -> Self {
        static EMPTY: LazyLock<(Settings, World, MemberCapabilities)> =
            LazyLock::new(Default::default);
        Context {
            settings: &EMPTY.0,
            world: &EMPTY.1,
            members: &EMPTY.2,
            now: Timestamp::ZERO,
        }
    }
}

/// A resource as its origin wants it, without what the control plane adds.
#[derive(Clone, Copy)]
pub struct WriteRequest<'a> {
    pub(crate) origin: Origin,
    pub(crate) key: &'a Key,
    pub(crate) labels: &'a Labels,
    pub(crate) spec: &'a Value,
    /// The text of `spec`, which is stored as it is unless a rule changes the spec.
    pub(crate) encoded: Option<&'a Json>,
    /// The body that it was decoded from.
    pub(crate) body: Option<&'a Decoded>,
    /// See [`WriteRequest::stored_before`].
    pub(crate) was_stored: bool,
}

impl<'a> WriteRequest<'a> {
    /// A request with a canonical spec.
    pub fn new(origin: Origin, key: &'a Key, labels: &'a Labels, spec: &'a Json) -> Self {
        WriteRequest {
            encoded: Some(spec),
            ..WriteRequest::copied(origin, key, labels, spec.value())
        }
    }

    /// A request with a body, whose type, mesh and name have to be those of `key`.
    pub fn decoded(origin: Origin, key: &'a Key, body: &'a Decoded) -> Self {
        WriteRequest {
            body: Some(body),
            ..WriteRequest::new(origin, key, &body.labels, &body.spec)
        }
    }

    /// A request with a spec as another control plane has sent it.
    pub fn copied(origin: Origin, key: &'a Key, labels: &'a Labels, spec: &'a Value) -> Self {
        WriteRequest {
            origin,
            key,
            labels,
            spec,
            encoded: None,
            body: None,
            was_stored: false,
        }
    }

    /// Says whether a control plane had the resource with these labels, as in a rollback. Such a
    /// Mesh means what its labels meant then, so it gets no mode and no choice that they lack.
    pub fn stored_before(self, was_stored: bool) -> Self {
        WriteRequest { was_stored, ..self }
    }

    /// The labels from which a Mesh keeps its behaviour. A new one has none.
    pub(crate) fn former_labels<'w>(&self, world: &'w World) -> Option<&'w Labels>
    where
        'a: 'w,
    {
        if self.was_stored {
            Some(self.labels)
        } else {
            world.get(self.key).map(|stored| &*stored.labels)
        }
    }

    /// The resource with the labels and defaults that the control plane adds. It is not validated.
    pub fn resource(&self, settings: &Settings, world: &World) -> Resource {
        let all = if self.origin.is_in(table::COPY | table::OFFLINE) {
            self.labels.clone()
        } else {
            let mut all = settings.computed_labels(self.key, self.labels, self.spec);
            if self.key.kind == Kind::Mesh {
                settings.complete_mesh_labels(&mut all, self.former_labels(world));
                mesh_labels::set_stored_mode(&mut all, self.former_labels(world));
            }
            world.add_display_name(self.key, &mut all);
            all
        };

        Resource::new(
            self.key.clone(),
            self.encode(&crate::with_defaults(self.key.kind, self.labels, self.spec)),
        )
        .with_labels(all)
    }

    fn encode(&self, spec: &Value) -> Json {
        self.encoded
            .filter(|_| std::ptr::eq(spec, self.spec) || spec == self.spec)
            .map_or_else(|| Json::from_value(spec), Json::clone)
    }
}

/// A resource on its way through the rules.
pub(crate) struct Draft<'a> {
    pub(crate) cx: Context<'a>,
    pub(crate) request: WriteRequest<'a>,
    pub(crate) key: &'a Key,
    /// The stored resource that it replaces.
    pub(crate) current: Option<&'a Resource>,
    pub(crate) labels: Cow<'a, Labels>,
    spec: Cow<'a, Value>,
    encoded: OnceLock<Json>,
}

impl Draft<'_> {
    pub(crate) fn spec(&self) -> &Value {
        &self.spec
    }

    pub(crate) fn spec_mut(&mut self) -> &mut Value {
        self.encoded.take();
        self.spec.to_mut()
    }

    pub(crate) fn set_spec(&mut self, spec: Value) {
        self.spec = Cow::Owned(spec);
        self.encoded = OnceLock::new();
    }

    /// The spec as it is stored.
    pub(crate) fn encoded(&self) -> &Json {
        self.encoded.get_or_init(|| self.request.encode(&self.spec))
    }

    /// Whether a file has a stand-in for a key, which only the control plane can resolve.
    pub(crate) fn has_unknown_key(&self) -> bool {
        self.request.origin == Origin::File && hidden::may_stand_in(self.encoded().text())
    }

    fn run(&mut self, rules: &[Rule]) -> Result<(), AdmissionError> {
        let origin = self.request.origin;
        let mut violations = Violations::new();
        for rule in rules {
            match *rule {
                Rule::Collect(exempt, _) | Rule::Require(exempt, _) | Rule::Complete(exempt, _)
                    if origin.is_in(exempt) => {}
                Rule::Collect(_, collect) => collect(self, &mut violations),
                Rule::Require(_, require) => require(self)?,
                Rule::Complete(_, complete) => complete(self)?,
                Rule::Stop(_) if violations.is_empty() => {}
                Rule::Stop(error) => return Err(error(violations.into_vec())),
            }
        }
        Ok(())
    }

    fn is_stored(&self) -> bool {
        self.current
            .is_some_and(|stored| stored.spec == *self.encoded() && stored.labels == *self.labels)
    }

    fn needs_envoy_trial(&self) -> bool {
        let origin = self.request.origin;
        let is_repeated = origin.is_in(table::ENVOY_TRIAL_IF_STORED) && self.is_stored();
        !origin.is_in(table::ENVOY_TRIAL) && !is_repeated && !self.has_unknown_key()
    }

    fn rego_trials(&self) -> Result<Vec<crate::opa::Trial>, AdmissionError> {
        let is_exempt = self.request.origin.is_in(table::REGO_TRIAL)
            || !(self.key.kind == Kind::Secret || crate::opa::KINDS.contains(&self.key.kind));
        if is_exempt || self.has_unknown_key() {
            Ok(Vec::new())
        } else {
            crate::opa::trials(self.cx.world, self.key, self.encoded())
        }
    }

    fn needs_mesh_resources(&self) -> bool {
        self.key.kind == Kind::Mesh && !self.request.origin.is_in(table::MESH_RESOURCES)
    }
}

/// A resource that may be written.
pub struct Admitted {
    /// The write of the resource. It demands the stored version that the rules have seen.
    pub put: Put,
    /// What has to be written in the same command, such as the CA of a new mesh.
    pub companions: Vec<Op>,
    /// What its writer should know. It is empty for a batch and an import, which ask for
    /// [`warnings()`] later.
    pub warnings: Vec<Warning>,
}

impl Admitted {
    /// All operations, with the write of the resource first.
    pub fn into_ops(self) -> Vec<Op> {
        std::iter::once(Op::Put(self.put))
            .chain(self.companions)
            .collect()
    }
}

/// A resource whose metadata is valid. Authorization belongs between [`Candidate::new`] and
/// [`Candidate::admit`]: there Kuma has it, and nothing expensive has happened yet.
pub struct Candidate<'a> {
    draft: Draft<'a>,
    resource: OnceLock<Resource>,
}

impl<'a> Candidate<'a> {
    /// Checks the metadata.
    ///
    /// # Errors
    /// It breaks a rule.
    pub fn new(cx: Context<'a>, request: WriteRequest<'a>) -> Result<Self, AdmissionError> {
        let WriteRequest {
            key, labels, spec, ..
        } = request;
        let current = cx.world.get(key).map(|r| &**r);
        let mut draft = Draft {
            cx,
            request,
            key,
            current,
            labels: Cow::Borrowed(labels),
            spec: Cow::Borrowed(spec),
            encoded: OnceLock::new(),
        };
        draft.run(table::METADATA)?;
        Ok(Candidate {
            draft,
            resource: OnceLock::new(),
        })
    }

    /// See [`WriteRequest::resource`].
    pub fn resource(&self) -> &Resource {
        let Draft { cx, request, .. } = &self.draft;
        self.resource
            .get_or_init(|| request.resource(cx.settings, cx.world))
    }

    /// Checks the other rules. Slow work runs on the blocking pool.
    ///
    /// # Errors
    /// The resource breaks a rule, or its keys were not generated.
    pub async fn admit(mut self) -> Result<Admitted, AdmissionError> {
        self.check().await?;
        let mut companions = Vec::new();
        if self.draft.needs_mesh_resources() {
            // The future is boxed, because every write would otherwise carry its state.
            companions = Box::pin(mesh::companions(
                self.draft.cx,
                self.draft.key,
                &self.draft.labels,
                self.draft.encoded(),
            ))
            .await?;
            if self.draft.request.origin.is_in(table::DEFAULT_POLICIES) {
                companions.retain(|op| op.key().kind.descriptor().policy.is_none());
            }
        }
        Ok(self.finish(companions))
    }

    /// Checks the other rules as [`Candidate::admit`] does, but generates no keys. It is for an
    /// answer that writes nothing.
    ///
    /// # Errors
    /// The resource breaks a rule.
    pub async fn check(&mut self) -> Result<(), AdmissionError> {
        self.draft.run(table::CONTENT)?;
        if self.draft.needs_envoy_trial() {
            envoy::check(self.draft.key.kind, self.draft.encoded()).await?;
        }
        let trials = self.draft.rego_trials()?;
        if !trials.is_empty() {
            crate::opa::check(trials).await?;
        }
        Ok(())
    }

    fn finish(self, companions: Vec<Op>) -> Admitted {
        let Draft {
            cx,
            request,
            key,
            current,
            ..
        } = self.draft;
        let is_warned = !request.origin.is_in(table::WARNED_LATER)
            && table::WARNINGS
                .iter()
                .any(|(exempt, _)| !request.origin.is_in(*exempt));
        let warnings = if is_warned {
            Subject::of_write(cx, &request, self.resource(), None).warnings()
        } else {
            Vec::new()
        };
        let spec = self.draft.encoded().clone();
        // Kubernetes sends the Secrets of a mesh before the Mesh, which would otherwise get a new
        // CA.
        let precedes_mesh = request.origin == Origin::Kubernetes
            && key.kind == Kind::Secret
            && cx.world.mesh(&key.mesh).is_none();
        let put = Put {
            // The mesh also owns what Kuma leaves behind when it is deleted: Secrets,
            // ExternalServices and RateLimits. Another owner stays.
            owner: (key.kind.is_mesh_scoped()
                && !precedes_mesh
                && current.is_none_or(has_no_owner))
            .then(|| Key::new(Kind::Mesh, "", &key.mesh)),
            expect: current.map_or(Expect::Absent, |r| Expect::Version(r.version)),
            ..Put::new(key.clone(), self.draft.labels.into_owned(), spec)
        };
        Admitted {
            put,
            companions,
            warnings,
        }
    }
}

/// Decides whether a resource may be written, what is written with it, and what its writer is told.
///
/// # Errors
/// The resource breaks a rule of its origin, or its keys were not generated.
pub async fn admit(cx: Context<'_>, request: WriteRequest<'_>) -> Result<Admitted, AdmissionError> {
    Candidate::new(cx, request)?.admit().await
}

/// Runs [`admit`] on this thread, which may take seconds. It is for the origins for which no keys
/// are generated.
///
/// # Errors
/// The resource breaks a rule of its origin, or it is a Mesh that needs keys.
pub fn admit_blocking(
    cx: Context<'_>,
    request: WriteRequest<'_>,
) -> Result<Admitted, AdmissionError> {
    let mut candidate = Candidate::new(cx, request)?;
    let draft = &mut candidate.draft;
    draft.run(table::CONTENT)?;
    if draft.needs_envoy_trial() {
        envoy::check_blocking(draft.key.kind, draft.encoded())?;
    }
    crate::opa::compile(draft.rego_trials()?)
        .map_err(|violation| AdmissionError::Invalid(vec![violation]))?;
    if draft.needs_mesh_resources() {
        return Err(AdmissionError::Failed(
            "the keys of a mesh cannot be generated on this thread".to_owned(),
        ));
    }
    Ok(candidate.finish(Vec::new()))
}

/// The warnings about a write that was admitted. `after` is the world with the write and all others
/// of its command, if there are others.
pub fn warnings(cx: Context<'_>, request: WriteRequest<'_>, after: Option<&World>) -> Vec<Warning> {
    let resource = request.resource(cx.settings, after.unwrap_or(cx.world));
    Subject::of_write(cx, &request, &resource, after).warnings()
}
