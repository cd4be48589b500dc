//! Both ends, as the link between zone and global calls them.

use super::{
    global::RemoteEnvoys,
    local::LocalEnvoys,
    rollout::{self, GlobalRollouts, ZoneRollouts},
    wire::operation,
};
use async_trait::async_trait;
use ikada_api::{EnvoyPage, Envoys, RolloutSource};
use ikada_kds::{AdminRpc, AdminStreams, Pipe};
use std::sync::Arc;

/// How this control plane reaches Envoys.
pub enum EnvoyAdmin {
    /// By itself; a message to the global may have so many bytes.
    Zone(Arc<LocalEnvoys>, usize, Arc<ZoneRollouts>),
    /// Through their zones.
    Global(Arc<RemoteEnvoys>, Arc<GlobalRollouts>),
}

impl EnvoyAdmin {
    /// Who asks the Envoys for the API.
    pub fn envoys(&self) -> Arc<dyn Envoys> {
        match self {
            EnvoyAdmin::Zone(envoys, ..) => envoys.clone(),
            EnvoyAdmin::Global(envoys, _) => envoys.clone(),
        }
    }

    /// Who answers `GET /_rollout`.
    pub fn rollouts(&self) -> Arc<dyn RolloutSource> {
        match self {
            EnvoyAdmin::Zone(.., rollouts) => rollouts.local.clone(),
            EnvoyAdmin::Global(_, rollouts) => rollouts.clone(),
        }
    }
}

fn page(rpc: AdminRpc) -> Option<EnvoyPage> {
    match rpc {
        AdminRpc::ConfigDump => Some(EnvoyPage::ConfigDump),
        AdminRpc::Stats => Some(EnvoyPage::Stats),
        AdminRpc::Clusters => Some(EnvoyPage::Clusters),
        AdminRpc::Rollout => None,
    }
}

#[async_trait]
impl AdminStreams for EnvoyAdmin {
    async fn on_global(&self, zone: &str, rpc: AdminRpc, pipe: Pipe) {
        if let EnvoyAdmin::Global(envoys, _) = self {
            envoys
                .serve(zone, page(rpc).map_or(rollout::OPERATION, operation), pipe)
                .await;
        }
    }
    async fn on_zone(&self, rpc: AdminRpc, pipe: Pipe) {
        if let EnvoyAdmin::Zone(envoys, max_message, rollouts) = self {
            match page(rpc) {
                Some(page) => envoys.answer_global(page, pipe, *max_message).await,
                None => rollouts.answer_global(pipe).await,
            }
        }
    }
}
