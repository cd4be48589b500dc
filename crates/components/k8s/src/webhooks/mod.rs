//! Answers the API server's AdmissionReviews. Every node does, from its own copy of the store, so
//! no answer needs a quorum. None writes anything.
//!
//! A request that cannot be decided is denied.

pub(crate) mod eviction;
mod inject;
pub(crate) mod injection_key;
pub mod registration;

use crate::{
    ApiError, Collection, Runtime,
    api::{NAMESPACES, SECRETS},
    object::MESHES,
};
use ikada_admission::Context;
use ikada_k8s_resources::{
    MIRROR, Metadata, Object, Zone,
    webhooks::{self, Request, Response},
};
use ikada_model::{Kind, Mesh};
use ikada_world::{Op, Put, World};
use serde_json::{Value, json};
use std::{sync::Arc, time::Instant};

/// The objects of one kind that one request may make a webhook fetch.
const MAX_FETCHED: usize = 32;

/// The webhooks, by Kuma's paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Webhook {
    Inject,
    Default,
    Validate,
    ValidatePod,
    ValidateSecret,
    /// Kuma has no such webhook.
    ValidateEviction,
    /// It allows everything. Kuma's sets an owner, which Ikada does not need.
    Pass,
}

impl Webhook {
    pub fn path(self) -> &'static str {
        match self {
            Webhook::Inject => "/inject-sidecar",
            Webhook::Default => "/default-kuma-io-v1alpha1-mesh",
            Webhook::Validate => "/validate-kuma-io-v1alpha1",
            Webhook::ValidatePod => "/validate-v1-pod",
            Webhook::ValidateSecret => "/validate-v1-secret",
            Webhook::ValidateEviction => "/validate-v1-eviction",
            Webhook::Pass => "/owner-reference-kuma-io-v1alpha1",
        }
    }

    pub fn at(path: &str) -> Option<Webhook> {
        if injection_key::key_in(path).is_some() {
            return Some(Webhook::Inject);
        }

        [
            Webhook::Inject,
            Webhook::Default,
            Webhook::Validate,
            Webhook::ValidatePod,
            Webhook::ValidateSecret,
            Webhook::ValidateEviction,
            Webhook::Pass,
        ]
        .into_iter()
        .find(|w| w.path() == path)
    }
}

/// The answer about an object of the mirror, if the request is about one. It may be deleted, since
/// its namespace or its owner may be.
fn about_mirror(request: &Request<'_>) -> Option<Response> {
    let is_mirror = |object: &Object| object.metadata.label(MIRROR).is_some();
    if request.new_json.is_null() {
        // Only Kuma has written insights, and `takeover finish` deletes them.
        let is_insight = request
            .old
            .resource_kind()
            .is_some_and(|kind| kind.descriptor().insight);
        return (is_insight || is_mirror(&request.old)).then(Response::allow);
    }
    if !is_mirror(&request.new) {
        return None;
    }
    if is_mirror(&request.old) && request.keeps_spec() {
        return Some(Response::allow());
    }
    let message = format!(
        "an object with the label {MIRROR} is a copy that the control plane writes, and a change \
         of it has no effect"
    );
    Some(Response::deny(403, message))
}

/// The write of the store that follows if a request creates an object or changes its spec.
fn write_of(zone: &Zone, world: &World, request: &Request<'_>) -> Option<Op> {
    if request.new_json.is_null() || request.keeps_spec() || request.new.is_copy(zone) {
        return None;
    }

    let key = request.new.key()?;
    let after = webhooks::with_objects(zone, world, std::slice::from_ref(request.new_json));
    let resource = after.get(&key)?;
    Some(Op::Put(Put::new(
        key,
        resource.labels.clone(),
        resource.spec.clone(),
    )))
}

impl Runtime {
    /// Returns the AdmissionReview that answers this one, or `None` if it has no request. `path` is
    /// the one that was called.
    pub async fn review(&self, webhook: Webhook, path: &str, review: &Value) -> Option<Value> {
        let request = &Request::of(&review["request"]);
        let uid = request.uid.clone()?;
        let mut zone = self.zone();
        zone.follow_meshes(&self.store.world());
        let answered = match (webhook, about_mirror(request)) {
            (Webhook::Pass, _) => Ok(Response::allow()),
            (Webhook::Inject, _) => self.inject(request, injection_key::key_in(path)).await,
            (Webhook::ValidatePod, _) => self.validate_pod(&zone, request).await,
            (Webhook::ValidateEviction, _) => Ok(self.validate_eviction(request).await),
            (_, Some(response)) => Ok(response),
            (Webhook::Default, _) => Ok(webhooks::default(&zone, request)),
            (Webhook::Validate | Webhook::ValidateSecret, _) => {
                self.validate(webhook, &zone, request).await
            }
        };
        let mut response = answered.unwrap_or_else(|error| Response::deny(500, error.to_string()));
        if webhook == Webhook::Validate
            && request.new.kind == "MeshGatewayInstance"
            && !self.deploys_gateways()
        {
            response.warnings = Some(vec![crate::gateway::DISABLED.to_owned()]);
        }
        response.uid = Some(uid);
        Some(json!({
            "apiVersion": "admission.k8s.io/v1",
            "kind": "AdmissionReview",
            "response": response,
        }))
    }

    async fn fetch(
        &self,
        collection: Collection,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, ApiError> {
        let result = self.api.get(collection, namespace, name).await;
        *self.unreachable.lock() = result
            .as_ref()
            .err()
            .map(|error| (error.to_string(), Instant::now()));
        result
    }

    /// A cache could be behind a label that was set a moment ago, and the Pod would then start
    /// without its sidecar.
    async fn namespace(&self, request: &Request<'_>) -> Result<Value, ApiError> {
        let name = &request.namespace;
        self.fetch(NAMESPACES, "", name)
            .await?
            .ok_or_else(|| ApiError::Status {
                code: 404,
                message: format!("namespace {name:?} not found"),
            })
    }

    async fn validate_pod(&self, zone: &Zone, request: &Request<'_>) -> Result<Response, ApiError> {
        let namespace = if zone.disallow_multiple_meshes_per_namespace {
            Some(Metadata::of(&self.namespace(request).await?))
        } else {
            None
        };
        Ok(webhooks::validate_pod(
            zone,
            &self.store.world(),
            namespace.as_ref(),
            request,
        ))
    }

    /// `kubectl apply` of a Mesh, its Secrets and its policies is faster than the watches, so what
    /// the store lacks is fetched.
    async fn validate(
        &self,
        webhook: Webhook,
        zone: &Zone,
        request: &Request<'_>,
    ) -> Result<Response, ApiError> {
        let mut world = self.store.world();
        let mut fetched = Vec::new();
        if let Some(mesh) = webhooks::missing_mesh(zone, &world, request) {
            fetched.extend(self.fetch(MESHES, "", &mesh).await?);
        }
        if let Some(key) = request.new.key().filter(|key| key.kind == Kind::Mesh) {
            let mesh: Mesh = serde_json::from_value(request.new.spec.clone()).unwrap_or_default();
            let provided = mesh
                .mtls
                .iter()
                .flat_map(|mtls| &mtls.backends)
                .filter(|backend| backend.kind != "builtin");
            let names: Vec<String> = provided
                .flat_map(|backend| backend.secrets(&key.name))
                .take(MAX_FETCHED)
                .collect();
            for name in &names {
                if world.find(Kind::Secret, &key.name, name).is_none() {
                    fetched.extend(self.fetch(SECRETS, &zone.system_namespace, name).await?);
                }
            }
        }
        if !fetched.is_empty() {
            world = Arc::new(webhooks::with_objects(zone, &world, &fetched));
        }
        let members = self.store.member_capabilities();
        let cx = Context {
            settings: &zone.admission,
            world: &world,
            members: &members,
            now: ikada_model::now(),
        };
        let mut response = match webhook {
            Webhook::ValidateSecret => webhooks::validate_secret(zone, cx, request).await,
            _ => webhooks::validate(zone, cx, request).await,
        };
        if response.allowed {
            if let Some(write) = write_of(zone, &world, request)
                && let Err(error) = self.store.quota().check(&world, &[write])
            {
                return Ok(Response::deny(403, error.to_string()));
            }
            let warnings = Box::pin(self.protection_warnings(zone, &world, request)).await;
            response.warnings.get_or_insert_default().extend(warnings);
        }
        Ok(response)
    }
}
