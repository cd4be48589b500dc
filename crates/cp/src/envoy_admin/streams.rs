//! Both ends, as the link between zone and global calls them.

use super::{global::RemoteEnvoys, local::LocalEnvoys};
use async_trait::async_trait;
use ikada_api::{EnvoyPage, EnvoyQuestion, Envoys};
use ikada_kds::{AdminRpc, AdminStreams, Pipe};
use ikada_model::Resource;
use std::sync::Arc;

/// How this control plane reaches Envoys.
pub enum EnvoyAdmin {
    /// By itself; a message to the global may have so many bytes.
    Zone(Arc<LocalEnvoys>, usize),
    /// Through their zones.
    Global(Arc<RemoteEnvoys>),
}

fn page(rpc: AdminRpc) -> EnvoyPage {
    match rpc {
        AdminRpc::ConfigDump => EnvoyPage::ConfigDump,
        AdminRpc::Stats => EnvoyPage::Stats,
        AdminRpc::Clusters => EnvoyPage::Clusters,
    }
}

#[async_trait]
impl AdminStreams for EnvoyAdmin {
    async fn on_global(&self, zone: &str, rpc: AdminRpc, pipe: Pipe) {
        if let EnvoyAdmin::Global(envoys) = self {
            envoys.serve(zone, page(rpc), pipe).await;
        }
    }
    async fn on_zone(&self, rpc: AdminRpc, pipe: Pipe) {
        if let EnvoyAdmin::Zone(envoys, max_message) = self {
            envoys.answer_global(page(rpc), pipe, *max_message).await;
        }
    }
}

#[async_trait]
impl Envoys for EnvoyAdmin {
    async fn ask(&self, proxy: &Resource, question: EnvoyQuestion) -> Result<Vec<u8>, String> {
        match self {
            EnvoyAdmin::Zone(envoys, _) => envoys.ask(proxy, question).await,
            EnvoyAdmin::Global(envoys) => envoys.ask(proxy, question).await,
        }
    }
}
