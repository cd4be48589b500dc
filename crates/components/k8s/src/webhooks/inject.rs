//! The injection webhook fetches what the injector reads of the cluster, and answers with a patch.

use super::MAX_FETCHED;
use crate::{
    ApiError, Runtime,
    api::{CONFIG_MAPS, Collection, SERVICES},
    object::{CONTAINER_PATCHES, MESHES},
};
use ikada_k8s_annotations::ZONE_PROXY_TYPE;
use ikada_k8s_inject::{
    Context, InjectError, demands_cpu_limits, has_cpu_limits, has_sidecar, may_precede_mesh,
    mesh_of, redirect_config, supplies_cpu_limits,
};
use ikada_k8s_resources::webhooks::{Request, Response};
use ikada_k8s_workloads::{DecodeError, decode, decode_metadata};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde_json::Value;

const RESOURCE_QUOTAS: Collection = Collection::new("v1", "ResourceQuota", "resourcequotas");
const LIMIT_RANGES: Collection = Collection::new("v1", "LimitRange", "limitranges");
const NO_KEY: &str = "the Pod has no sidecar, because the API server has failed calling webhook \
                      keyed.inject-*: try again. The API server's log has the cause";

#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error("the control plane has no certificate for sidecars yet")]
    NoCertificate,
    #[error("a Pod can have at most {MAX_FETCHED} ContainerPatches")]
    TooManyPatches,
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Inject(#[from] InjectError),
}

impl Rejection {
    fn status_code(&self) -> u16 {
        match self {
            Rejection::NoCertificate => 503,
            Rejection::Api(_) => 500,
            Rejection::TooManyPatches | Rejection::Decode(_) | Rejection::Inject(_) => 400,
        }
    }
}

impl Runtime {
    /// A rejection can quote a ContainerPatch or a setting, so it needs the key as a patch does.
    pub(super) async fn inject(
        &self,
        request: &Request<'_>,
        key: Option<&str>,
    ) -> Result<Response, ApiError> {
        let response = match self.injection_patch(request).await {
            Ok(None) => return Ok(Response::allow()),
            Ok(Some(patch)) => Response::allow().with_patch(&patch),
            Err(rejection) => Response::deny(rejection.status_code(), rejection.to_string()),
        };

        Ok(if self.may_see_injection(key).await? {
            response
        } else {
            Response::deny(503, NO_KEY)
        })
    }

    async fn injection_patch(&self, request: &Request<'_>) -> Result<Option<Value>, Rejection> {
        let original = request.new_json;
        let pod: Box<Pod> = decode(original)?;
        if has_sidecar(&pod) {
            return Ok(None);
        }

        let injector = self.injector().ok_or(Rejection::NoCertificate)?;
        let namespace = decode_metadata(&self.namespace(request).await?)?;
        let mut context = Context {
            mesh_exists: self.may_join_mesh(&pod, &namespace).await?,
            needs_cpu_limits: self.needs_cpu_limits(&pod, &request.namespace).await?,
            // The API server gives each review a random UUID.
            hook_key: request.uid.clone().unwrap_or_default(),
            namespace,
            ..Context::default()
        };
        let system = &self.settings.system_namespace;
        let patches = injector.patch_names(&pod);
        if patches.len() > MAX_FETCHED {
            return Err(Rejection::TooManyPatches);
        }
        for name in patches {
            if let Some(patch) = self.fetch(CONTAINER_PATCHES, system, &name).await? {
                context.patches.insert(name, patch["spec"].clone());
            }
        }
        if let Some(name) = injector.settings.config_map()
            && let Some(config_map) = self.fetch(CONFIG_MAPS, system, name).await?
        {
            context.redirect_config = redirect_config(decode(&config_map)?);
        }
        Ok(injector.patch(&pod, original, &context)?)
    }

    /// Returns whether a quota would reject the Pod for our containers' missing CPU limits.
    async fn needs_cpu_limits(&self, pod: &Pod, namespace: &str) -> Result<bool, Rejection> {
        if !pod.spec.as_ref().is_some_and(has_cpu_limits) {
            return Ok(false);
        }
        let quotas = self.list_if_allowed(RESOURCE_QUOTAS, namespace).await?;
        let is_demanding = |quota: &Value| decode(quota).is_ok_and(|it| demands_cpu_limits(&it));
        if !quotas.iter().any(is_demanding) {
            return Ok(false);
        }
        // A limit of ours could exceed the LimitRange's maximum.
        let ranges = self.list_if_allowed(LIMIT_RANGES, namespace).await?;
        let is_supplying = |range: &Value| decode(range).is_ok_and(|it| supplies_cpu_limits(&it));
        Ok(!ranges.iter().any(is_supplying))
    }

    /// No chart updates the roles of a control plane on VMs, so they may lack this rule.
    async fn list_if_allowed(
        &self,
        collection: Collection,
        namespace: &str,
    ) -> Result<Vec<Value>, ApiError> {
        match self.api.list(collection, namespace, "").await {
            Err(error) if error.is(403) => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// Returns whether the Pod's mesh exists, or the Pod may start before it does.
    async fn may_join_mesh(&self, pod: &Pod, namespace: &ObjectMeta) -> Result<bool, Rejection> {
        let mesh = mesh_of(pod, namespace);
        if self.store.world().mesh(mesh).is_some() || self.fetch(MESHES, "", mesh).await?.is_some()
        {
            return Ok(true);
        }
        let name = namespace.name.as_deref().unwrap_or_default();
        let services = self.api.list(SERVICES, name, ZONE_PROXY_TYPE.key).await?;
        let services: Vec<_> = services.iter().map(decode).collect::<Result<_, _>>()?;
        Ok(may_precede_mesh(pod, namespace, &services))
    }
}
