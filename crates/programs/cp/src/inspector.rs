//! Gives the REST API the configuration of this node's proxies.

use async_trait::async_trait;
use ikada_api::{ConfigInspector, InspectError, TrialCertificate, TrialConfig};
use ikada_api_types::propagation::PropagationReport;
use ikada_model::ProxyId;
use ikada_proxies::{PlannedCertificate, Proxies};
use serde_json::Value;
use std::sync::Arc;

/// The inspector of a node.
pub struct Inspector(pub Arc<Proxies>);

#[async_trait]
impl ConfigInspector for Inspector {
    fn settings(&self) -> Arc<ikada_envoy::Settings> {
        self.0.generation_settings()
    }
    fn propagation(&self, last: Option<usize>) -> Option<PropagationReport> {
        Some(self.0.propagation_report(last))
    }
    async fn config(
        &self,
        mesh: &str,
        name: &str,
        shadow: bool,
        include_diff: bool,
    ) -> Result<Value, InspectError> {
        self.0.inspect(mesh, name, shadow, include_diff).await
    }
    async fn trial_config(
        &self,
        id: ProxyId,
        metadata: Value,
    ) -> Result<TrialConfig, InspectError> {
        let (config, planned) = self.0.trial_config(id, metadata).await?;
        Ok(TrialConfig {
            xds: config.xds,
            certificates: planned
                .into_iter()
                .map(|PlannedCertificate { mesh, uris, ca }| TrialCertificate { mesh, uris, ca })
                .collect(),
        })
    }
}
