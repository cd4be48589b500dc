//! What `ikada-cp` gives the API. Where it generates configuration, these call the same functions.

use crate::mesh::MeshLayout;
use async_trait::async_trait;
use ikada_api::{
    Checker, ConfigInspector, EnvoyError, EnvoyQuestion, Envoys, InspectError, RolloutSource,
};
use ikada_api_types::{batch::Rollout, check::CheckReport, storage::NodeStorage};
use ikada_envoy::{Memo, ProxyContext, ProxyMetadata, ProxySecrets, generate_shared};
use ikada_explain::Explainer;
use ikada_fake_store::FakeStore;
use ikada_health::{Survey, Visibility};
use ikada_model::{Kind, Resource};
use ikada_world::Replicator;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

pub struct NodeBackends {
    store: Arc<FakeStore>,
    layout: MeshLayout,
    started: Instant,
}

impl NodeBackends {
    pub fn new(store: Arc<FakeStore>, layout: MeshLayout) -> Self {
        NodeBackends {
            store,
            layout,
            started: Instant::now(),
        }
    }
}

#[async_trait]
impl ConfigInspector for NodeBackends {
    async fn config(
        &self,
        mesh: &str,
        name: &str,
        include_shadow: bool,
        _: bool,
    ) -> Result<Value, InspectError> {
        let world = self.store.world();
        let dataplane = world.find(Kind::Dataplane, mesh, name);
        let context = ProxyContext {
            world: &world,
            dataplane: dataplane.ok_or(InspectError::NotFound)?,
            metadata: &ProxyMetadata::from_json(&Value::Null),
            settings: &self.settings(),
            secrets: &ProxySecrets::dummy(),
            include_shadow,
        };
        generate_shared(&context, &Memo::default()).unwrap();
        Ok(json!({"xds": {}}))
    }
}

#[async_trait]
impl Checker for NodeBackends {
    async fn check(&self) -> CheckReport {
        let explainer = Explainer {
            is_global: self.layout.has_global(),
            time_limit: Duration::from_secs(3600),
            ..Explainer::default()
        };
        let unknown = explainer.protection(&self.store.world(), "default").unknown;
        assert!(unknown.is_empty(), "{unknown:?}");
        CheckReport::new(String::new(), false)
    }

    async fn survey(&self) -> Option<Arc<Survey>> {
        let visibility = self.visibility().await;
        Some(Arc::new(Survey::of(&self.store.world(), visibility)))
    }

    async fn visibility(&self) -> Visibility {
        Visibility {
            zone: (!self.layout.has_global()).then(|| self.layout.zones[0].to_owned()),
            is_current: true,
            has_insights: true,
            instances: None,
        }
    }

    async fn storage(&self) -> Vec<NodeStorage> {
        Vec::new()
    }
}

#[async_trait]
impl RolloutSource for NodeBackends {
    async fn rollout(&self, _: u64, _: Vec<String>) -> Rollout {
        Rollout::default()
    }
}

/// Each service calls the one before it. Some calls time out, which `_top` has to explain.
#[async_trait]
impl Envoys for NodeBackends {
    async fn ask(&self, proxy: &Resource, question: EnvoyQuestion) -> Result<Vec<u8>, EnvoyError> {
        if question.json {
            return Ok(b"{}".to_vec());
        }

        let mut page = "server.concurrency: 1\nserver.uptime: 7200\n".to_owned();
        if let Some(number) = proxy.display_name().strip_prefix("service-")
            && let Some(called) = number.parse::<usize>().unwrap().checked_sub(1)
        {
            let cluster = self.layout.cluster(called);
            let failed = 1 + self.started.elapsed().as_millis() / 100;
            for (name, count) in [
                ("completed", 10 * failed),
                ("5xx", failed),
                ("timeout", failed),
            ] {
                page += &format!("cluster.{cluster}.upstream_rq_{name}: {count}\n");
            }
        }
        Ok(page.into_bytes())
    }
}
