//! The state that all requests of one server share.

use crate::base::{
    backends::{
        Checker, ConfigInspector, Enroller, Envoys, GlobalProber, KeyHolders, RolloutSource,
    },
    cluster_admin::ClusterAdmin,
    collector::TrafficCollector,
    error::ApiError,
    feed::Feed,
    options::ApiOptions,
    turns::Turns,
};
use http::Extensions;
use ikada_access::audit::Audit;
use ikada_explain::AnswerCache;
use ikada_health::{Survey, Visibility};
use ikada_model::Mode;
use ikada_request_budget::Load;
use ikada_world::{Replicator, World};
use parking_lot::Mutex;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// The cache of answers is dropped after at least this time without one, and at most twice that.
const ANSWER_CACHE_EXPIRY: Duration = Duration::from_secs(60);

async fn clear_when_idle(cache: Weak<AnswerCache>) {
    loop {
        tokio::time::sleep(ANSWER_CACHE_EXPIRY).await;
        let Some(cache) = cache.upgrade() else { return };
        if !cache.is_empty() {
            ikada_shares::spawn_blocking(move || cache.clear_if_idle())
                .await
                .ok();
        }
    }
}

/// Everything a request needs. Cheap to clone.
#[derive(Clone)]
pub struct ApiState {
    /// The store.
    pub replicator: Arc<dyn Replicator>,
    /// `_config`.
    pub inspector: Arc<dyn ConfigInspector>,
    /// Settings.
    pub options: Arc<ApiOptions>,
    /// `/cluster…`; without it those paths answer 501.
    pub cluster: Option<Arc<dyn ClusterAdmin>>,
    /// `…/xds`, `…/stats`, `…/clusters`; without it those paths answer 501.
    pub envoys: Option<Arc<dyn Envoys>>,
    /// Reads the traffic statistics of those Envoys.
    pub collector: Option<Arc<TrafficCollector>>,
    /// `/zone/probe`; without it that path answers 501.
    pub prober: Option<Arc<dyn GlobalProber>>,
    /// Makes enrollment tokens.
    pub enroller: Option<Arc<dyn Enroller>>,
    /// Without it, the keys of the cluster cannot be rotated.
    pub key_holders: Option<Arc<dyn KeyHolders>>,
    /// `/_check`; without it that path answers 501.
    pub checker: Option<Arc<dyn Checker>>,
    /// `/_rollout`; without it that path answers 501.
    pub rollouts: Option<Arc<dyn RolloutSource>>,
    /// The audit log, if it has backends.
    pub audit: Option<Arc<Audit>>,
    /// How a preview derives services and virtual IPs.
    pub settle: ikada_explain::Settle,
    /// Shared by everything of the process that takes bodies.
    pub load: Load,
    pub(crate) answer_cache: Arc<AnswerCache>,
    pub(crate) turns: Arc<Turns>,
    handler_state: Arc<Mutex<Extensions>>,
    pub(crate) feed: Arc<Feed>,
    pub(crate) stop: CancellationToken,
}

impl ApiState {
    /// A state. Follows the store from now on, so it needs a tokio runtime.
    pub fn new(
        replicator: Arc<dyn Replicator>,
        inspector: Arc<dyn ConfigInspector>,
        options: ApiOptions,
    ) -> Self {
        let feed = Feed::start(replicator.clone(), options.waiters);
        let turns = Arc::new(Turns::new());
        let stop = CancellationToken::new();
        let answer_cache = Arc::default();
        tokio::spawn(clear_when_idle(Arc::downgrade(&answer_cache)));

        ApiState {
            replicator,
            inspector,
            options: Arc::new(options),
            cluster: None,
            envoys: None,
            collector: None,
            prober: None,
            settle: ikada_explain::Explainer::default().settle,
            enroller: None,
            key_holders: None,
            audit: None,
            checker: None,
            rollouts: None,
            load: Load::default(),
            answer_cache,
            turns,
            handler_state: Arc::default(),
            feed,
            stop,
        }
    }
    /// The server's one value of a type in which a handler keeps state between requests. The first
    /// call creates it.
    pub(crate) fn handler_state<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        self.handler_state
            .lock()
            .get_or_insert_default::<Arc<T>>()
            .clone()
    }

    /// A world that has every acknowledged write. The error is a 503 without a quorum.
    pub(crate) async fn fresh_world(&self, title: &str) -> Result<Arc<World>, ApiError> {
        let world = self.replicator.linearizable().await;
        world.map_err(|e| ApiError::from_store(title, &e))
    }

    /// For one request: a zone joins and leaves its global while it runs.
    pub(crate) fn in_current_mode(mut self: Arc<Self>) -> Arc<Self> {
        let mode = ikada_zone_state::zones::mode(self.options.mode, &self.replicator.world());
        if mode != self.options.mode {
            Arc::make_mut(&mut Arc::make_mut(&mut self).options).mode = mode;
        }
        self
    }
    /// The health of all proxies and services, or `None` if computing it has failed.
    pub(crate) async fn survey(&self) -> Option<Arc<Survey>> {
        match &self.checker {
            Some(checker) => checker.survey().await,
            None => Some(Arc::new(Survey::of(
                &self.replicator.world(),
                self.own_visibility(),
            ))),
        }
    }
    /// It also shows the proxies of a member that has stopped as disconnected.
    pub(crate) async fn visibility(&self) -> Visibility {
        match &self.checker {
            Some(checker) => checker.visibility().await,
            None => self.own_visibility(),
        }
    }
    /// What the store alone says. It knows nothing about the other members' processes.
    pub(crate) fn own_visibility(&self) -> Visibility {
        let zone = (self.options.mode != Mode::Global).then(|| self.options.zone.clone());
        Visibility {
            zone,
            is_current: ikada_health::cluster::is_current(&*self.replicator),
            has_insights: true,
            instances: None,
        }
    }
    /// With a budget for bodies that others share.
    #[must_use]
    pub fn with_load(self, load: Load) -> Self {
        ApiState { load, ..self }
    }
    /// Requests that wait for changes end, with what they would answer then, when this is
    /// cancelled.
    #[must_use]
    pub fn until(self, stop: CancellationToken) -> Self {
        ApiState { stop, ..self }
    }
    /// How many requests wait for changes right now.
    pub fn waiting(&self) -> usize {
        self.feed.waiting()
    }
    /// With a way to Envoys.
    #[must_use]
    pub fn with_envoys(self, envoys: Arc<dyn Envoys>) -> Self {
        ApiState {
            collector: Some(TrafficCollector::new(envoys.clone())),
            envoys: Some(envoys),
            ..self
        }
    }
    /// With the endpoints of the cluster.
    #[must_use]
    pub fn with_cluster(self, cluster: Arc<dyn ClusterAdmin>) -> Self {
        ApiState {
            cluster: Some(cluster),
            ..self
        }
    }
}
