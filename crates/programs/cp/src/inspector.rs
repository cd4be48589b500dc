//! Gives the REST API the configuration of this node's proxies.

use async_trait::async_trait;
use ikada_api::{ConfigInspector, InspectError};
use ikada_api_types::propagation::PropagationReport;
use ikada_proxies::Proxies;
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
}
