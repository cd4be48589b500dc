//! One node's connection to its cluster.

use crate::{
    Api, GapFinder,
    leader::{self, Leader},
    webhooks::{eviction::Census, injection_key::InjectionKey},
};
use futures::future::BoxFuture;
use ikada_api_types::{batch::Rollout, kubernetes::KubernetesFacts};
use ikada_cluster::ClusterNode;
use ikada_config::Config;
use ikada_k8s_inject::{Injector, SettingsError};
use ikada_k8s_resources::Zone;
use ikada_model::Resource;
use ikada_send_sync::SendSync;
use ikada_world::Replicator;
use parking_lot::Mutex;
use std::{
    io,
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

/// The pause before the leader's tasks start again.
const RESTART: Duration = Duration::from_secs(1);

/// Returns what the clients of a server must trust, as PEM, once the server has a certificate.
pub type Anchor = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// Asks all nodes how far a revision that has changed these meshes has reached their proxies.
pub type RolloutReader = Box<dyn Fn(u64, Vec<String>) -> BoxFuture<'static, Rollout> + Send + Sync>;

/// What a node gives to its [`Runtime`].
pub struct Options {
    pub api: Api,
    pub store: Arc<dyn Replicator>,
    pub cluster: Arc<ClusterNode>,
    /// The id of the Raft cluster. A restore changes it.
    pub raft_cluster: String,
    pub settings: ikada_config::Kubernetes,
    pub admission: ikada_admission::Settings,
    pub gaps: Box<dyn GapFinder>,
    pub rollouts: RolloutReader,
    /// The CA of the webhook server.
    pub webhook_ca: Anchor,
    /// The CA of the DP server.
    pub proxy_ca: Anchor,
}

/// Answers the webhooks, and while its node leads, keeps the store and the cluster in step.
#[derive(SendSync)]
pub struct Runtime {
    pub(crate) api: Api,
    pub(crate) store: Arc<dyn Replicator>,
    pub(crate) cluster: Arc<ClusterNode>,
    pub(crate) raft_cluster: String,
    /// It is held during the review of an eviction.
    pub(crate) census: tokio::sync::Mutex<Census>,
    pub(crate) settings: ikada_config::Kubernetes,
    pub(crate) creates_default_mesh: bool,
    /// `defaults.resources`.
    pub(crate) default_resources: Vec<Resource>,
    pub(crate) gaps: Box<dyn GapFinder>,
    pub(crate) rollouts: RolloutReader,
    pub(crate) webhook_ca: Anchor,
    pub(crate) proxy_ca: Anchor,
    pub(crate) leader: Mutex<Weak<Leader>>,
    /// Why the last call of a webhook did not reach the API server, and when.
    pub(crate) unreachable: Mutex<Option<(String, std::time::Instant)>>,
    /// The key that the webhooks' configuration had when this node last read it, and when.
    pub(crate) injection_key: Mutex<Option<(InjectionKey, std::time::Instant)>>,
    admission: ikada_admission::Settings,
    pub(crate) injection: ikada_k8s_inject::Settings,
}

/// A setting of the injector is wrong.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("runtime.kubernetes.injector.caCertFile: cannot read {path}: {error}")]
    CaFile { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Settings(#[from] SettingsError),
}

impl Runtime {
    pub fn new(
        config: &Config,
        Options {
            api,
            store,
            cluster,
            raft_cluster,
            settings,
            admission,
            gaps,
            rollouts,
            webhook_ca,
            mut proxy_ca,
        }: Options,
    ) -> Result<Arc<Runtime>, StartError> {
        if let Some(path) = settings.sidecar_ca_file.clone() {
            let pem = ikada_fs::read_text(path.as_ref())
                .map_err(|error| StartError::CaFile { path, error })?;
            proxy_ca = Box::new(move || Some(pem.clone()));
        }
        crate::cert_manager::install(api.clone(), &settings.system_namespace);
        Ok(Arc::new(Runtime {
            injection: ikada_k8s_inject::Settings::read(&config.effective())?,
            creates_default_mesh: !config.skip_mesh_creation && !config.skip_tenant_resources,
            default_resources: config.default_resources.clone(),
            leader: Mutex::default(),
            unreachable: Mutex::default(),
            injection_key: Mutex::default(),
            census: tokio::sync::Mutex::default(),
            api,
            store,
            cluster,
            raft_cluster,
            settings,
            gaps,
            rollouts,
            webhook_ca,
            proxy_ca,
            admission,
        }))
    }

    pub(crate) fn zone(&self) -> Zone {
        let mode = ikada_zone_state::zones::mode(self.admission.mode, &self.store.world());
        Zone {
            admission: ikada_admission::Settings {
                mode,
                ..self.admission.clone()
            },
            system_namespace: self.settings.system_namespace.clone(),
            allowed_users: self.settings.allowed_users.clone(),
            disallow_multiple_meshes_per_namespace: self.settings.one_mesh_per_namespace,
            ..Zone::default()
        }
    }

    pub(crate) fn deploys_gateways(&self) -> bool {
        self.settings.deploy_gateways
    }

    /// Returns `None` until the DP server has a certificate.
    pub(crate) fn injector(&self) -> Option<Injector> {
        let system_namespace = self.settings.system_namespace.clone();
        let control_plane_url = self.settings.control_plane_url.clone();
        Some(Injector {
            settings: self.injection.clone(),
            system_namespace,
            control_plane_url,
            ca_pem: (self.proxy_ca)()?,
        })
    }

    /// What `ikadactl check` reports. It examines every Pod, so call it on the blocking pool.
    pub fn facts(&self) -> KubernetesFacts {
        /// A node that gets no further request cannot learn that the API server is back.
        const ERROR_LIFETIME: Duration = Duration::from_secs(60);
        let unreachable = self
            .unreachable
            .lock()
            .clone()
            .filter(|(_, at)| at.elapsed() < ERROR_LIFETIME)
            .map(|(error, _)| error);
        let leader = self.leader.lock().upgrade();
        let source = leader.map(|leader| leader.facts());
        let of_watch = source
            .iter()
            .flat_map(|source| &source.incomplete)
            .find_map(|why| why.get(why.find(crate::api::UNREACHABLE)?..));
        KubernetesFacts {
            unreachable: of_watch.map(str::to_owned).or(unreachable),
            source,
        }
    }

    /// Runs the leader's tasks whenever this node leads.
    pub async fn run(self: Arc<Self>) {
        let mut leads = self.store.leadership();
        while leads.wait_for(|leads| *leads).await.is_ok() {
            tokio::select! {
                () = leader::lead(&self) => tokio::time::sleep(RESTART).await,
                () = async { _ = leads.wait_for(|leads| !leads).await } => {}
            }
        }
    }
}
