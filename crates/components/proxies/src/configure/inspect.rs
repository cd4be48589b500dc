//! What `GET …/_config` and `POST /_trial-config` show.

use crate::{PlannedCertificate, Proxies, ProxyId};
use ikada_api_types::inspection::{InspectError, ProxyConfig};
use ikada_envoy::{
    Generated, ProxyContext, ProxyMetadata, ProxySecrets, config_view, generate, json_patch_diff,
};
use ikada_model::{Kind, Resource};
use ikada_policy::deadline::Waiter;
use ikada_shares::Holder;
use ikada_world::World;
use serde_json::Value;
use std::sync::Arc;

/// JSON takes many times the memory of an encoded configuration, so only one within this fraction
/// of the generation budget is shown.
const SHOWN_SHARE: usize = 16;

fn failed(error: impl std::fmt::Display) -> InspectError {
    InspectError::Failed(error.to_string())
}

impl Proxies {
    fn dry_run(
        &self,
        world: &World,
        dataplane: &Resource,
        metadata: &ProxyMetadata,
        shadow: bool,
    ) -> Result<Vec<Generated>, InspectError> {
        let proxy = self.connected(&ProxyId::dataplane(dataplane.mesh(), dataplane.name()));
        let secrets = ProxySecrets {
            unbound: proxy.is_some_and(|p| !p.grant.is_bound),
            redacted: true,
            ..ProxySecrets::dummy()
        };
        self.generate_shown(world, dataplane, metadata, &secrets, shadow)
    }
    fn generate_shown(
        &self,
        world: &World,
        dataplane: &Resource,
        metadata: &ProxyMetadata,
        secrets: &ProxySecrets,
        shadow: bool,
    ) -> Result<Vec<Generated>, InspectError> {
        let settings = self.configure.settings.load();
        let context = ProxyContext {
            world,
            dataplane,
            metadata,
            settings: &settings,
            secrets,
            include_shadow: shadow,
        };
        let resources = generate(&context).map_err(|e| InspectError::Failed(e.to_string()))?;
        match (
            resources
                .iter()
                .map(|resource| resource.bytes.len())
                .sum::<usize>(),
            settings.budget.bytes / SHOWN_SHARE,
        ) {
            (bytes, most) if bytes > most => Err(InspectError::Failed(format!(
                "the configuration has {bytes} bytes; at most {most} are shown"
            ))),
            _ => Ok(resources),
        }
    }
    /// The metadata that a proxy has sent to this node, or else the one in its insight. It is
    /// `None` if the proxy never connected.
    fn metadata(&self, world: &World, mesh: &str, name: &str) -> Option<ProxyMetadata> {
        if let Some(proxy) = self.connected(&ProxyId::dataplane(mesh, name)) {
            return Some(proxy.metadata().clone());
        }
        let insight = world.find(Kind::DataplaneInsight, mesh, name)?;
        Some(ProxyMetadata::from_json(
            insight
                .spec
                .parsed()
                .get("metadata")
                .unwrap_or(&Value::Null),
        ))
    }
    fn view(
        &self,
        mesh: &str,
        name: &str,
        shadow: bool,
        include_diff: bool,
    ) -> Result<Value, InspectError> {
        let world = self.store.world();
        let dataplane = world
            .find(Kind::Dataplane, mesh, name)
            .ok_or(InspectError::NotFound)?;
        let metadata = self
            .metadata(&world, mesh, name)
            .ok_or(InspectError::NotFound)?;
        let mut view =
            config_view(&self.dry_run(&world, dataplane, &metadata, shadow)?).map_err(failed)?;
        if include_diff {
            let current =
                config_view(&self.dry_run(&world, dataplane, &metadata, false)?).map_err(failed)?;
            let none = Value::Null;
            let diff = json_patch_diff(
                current.get("xds").unwrap_or(&none),
                view.get("xds").unwrap_or(&none),
            );
            if let Some(m) = view.as_object_mut() {
                m.insert("diff".into(), diff.into());
            }
        }
        Ok(view)
    }
    /// The settings with which this node generates configuration.
    pub fn generation_settings(&self) -> Arc<ikada_envoy::Settings> {
        self.configure.settings.load_full()
    }
    /// The configuration of a Dataplane as JSON, with dummies for its secrets. `include_diff` adds
    /// the patch from the running configuration.
    pub async fn inspect(
        self: &Arc<Self>,
        mesh: &str,
        name: &str,
        shadow: bool,
        include_diff: bool,
    ) -> Result<Value, InspectError> {
        let mesh = mesh.to_owned();
        let name = name.to_owned();
        self.run_inspection(move |proxies| proxies.view(&mesh, &name, shadow, include_diff))
            .await
    }
    /// The resources and the certificates that a Pod's proxy with this node metadata would get. The
    /// resources have the real CAs, and are redacted like a dump of Envoy.
    pub async fn trial_config(
        self: &Arc<Self>,
        id: ProxyId,
        metadata: Value,
    ) -> Result<(ProxyConfig, Vec<PlannedCertificate>), InspectError> {
        self.run_inspection(move |proxies| {
            let world = proxies.store.world();
            let resource = world.get(&id.key()).ok_or(InspectError::NotFound)?;
            let planned = proxies.certificates.plan(&world, &id, resource);
            let (secrets, certificates) = planned.map_err(failed)?;

            let metadata = ProxyMetadata::from_json(&metadata);
            let resources = proxies.generate_shown(&world, resource, &metadata, &secrets, false)?;
            let text = config_view(&resources).map_err(failed)?.to_string();
            let redacted = ikada_envoy::dump::redact(text.as_bytes()).map_err(failed)?;
            Ok((
                serde_json::from_slice(&redacted).map_err(failed)?,
                certificates,
            ))
        })
        .await
    }
    /// Runs `inspect` on the blocking pool. Dropping the future interrupts it.
    async fn run_inspection<T: Send + 'static>(
        self: &Arc<Self>,
        inspect: impl FnOnce(&Proxies) -> Result<T, InspectError> + Send + 'static,
    ) -> Result<T, InspectError> {
        let permit = self.configure.inspections.acquire(Holder::current()).await;
        let waiter = Waiter::default();
        let awaited = waiter.awaited_work();
        let proxies = self.clone();
        let view = move || {
            let _permit = permit;
            let result = awaited.run(|| inspect(&proxies));
            result.unwrap_or_else(|| Err(failed("generation was interrupted")))
        };

        tokio::task::spawn_blocking(view)
            .await
            .unwrap_or_else(|e| Err(InspectError::Failed(format!("generation failed: {e}"))))
    }
}
