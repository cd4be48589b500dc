//! Gathers what `ikada-health` needs on this node, and shares the result between the checks, the
//! API, the metrics and `/ready`.
//!
//! Only a request causes work, so an idle node does none.

use super::{
    absent_proxies::AbsentProxies,
    agreement::Agreement,
    disk_space::{DiskSpace, DiskSpaceReader},
    instances,
};
use crate::listen::Rejections;
use async_trait::async_trait;
use ikada_cluster::{ClusterNode, Relay};
use ikada_health::{Survey, Visibility};
use ikada_metrics::{Metrics, number};
use ikada_model::{Mode, now};
use ikada_raft::{MemberStatus, Role};
use ikada_send_sync::SendSync;
use ikada_world::{Replicator, World};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// The question for a [`LeaderView`]. It is not valid protobuf, so the other users of the relay
/// ignore it.
const LEADER_VIEW: &[u8] = b"\0leader-view";
/// The time between two such questions, the time for an answer, and the time for which that is
/// used.
const ASK_EVERY: Duration = Duration::from_secs(2);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_LIFE: Duration = Duration::from_secs(10);
/// A survey is reused for this many times as long as it took, so surveys never take more than a
/// twentieth of a core.
const REUSE: u32 = 20;
/// The proxies of a member count as offline when it has not answered the leader for a failover, and
/// for at least this long.
const MIN_SILENCE: Duration = Duration::from_secs(10);

/// What only the leader knows. Its followers still hear it after it has lost its quorum, and do not
/// talk to each other.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LeaderView {
    leader: u64,
    has_quorum: bool,
    is_writable: bool,
    /// The members that have stopped answering.
    silent: Vec<u64>,
}

/// The health of the cluster as this node sees it.
#[derive(SendSync)]
pub struct Monitor {
    cluster: Arc<ClusterNode>,
    agreement: Arc<Agreement>,
    metrics: Arc<Metrics>,
    /// The clients that have rejected the DP server's certificate.
    pub rejections: Arc<Rejections>,
    disk_space: DiskSpaceReader,
    /// When the leader was last asked. It is locked until the answer has come.
    asked: tokio::sync::Mutex<Option<Instant>>,
    answer: Mutex<Option<(Instant, LeaderView)>>,
    /// The last survey, and the time until which it is used although the state has changed.
    latest: Mutex<Option<(Arc<Survey>, Instant)>>,
}

impl Monitor {
    /// Starts to answer the other members.
    pub fn start(
        cluster: Arc<ClusterNode>,
        agreement: Arc<Agreement>,
        metrics: Arc<Metrics>,
    ) -> Arc<Monitor> {
        let config = agreement.current();
        let for_zones = config
            .multizone
            .server
            .as_ref()
            .map(|server| server.address);
        if let Some(address) = for_zones.or(config.dp.as_ref().map(|server| server.address)) {
            cluster.announce_client_port(address);
        }

        let rejections = Rejections::new(metrics.clone());
        let asked = tokio::sync::Mutex::default();
        let monitor = Arc::new(Monitor {
            cluster,
            agreement,
            metrics,
            rejections,
            disk_space: DiskSpaceReader::default(),
            asked,
            answer: Mutex::default(),
            latest: Mutex::default(),
        });
        monitor
            .cluster
            .answer_with(Arc::<Monitor>::downgrade(&monitor));
        monitor
    }

    fn leader(&self) -> Option<u64> {
        ikada_health::cluster::leader(&self.cluster.store().contact())
    }

    /// This node's view, if it is the leader.
    fn own_view(&self) -> Option<LeaderView> {
        let status =
            Some(self.cluster.store().status()).filter(|status| status.role == Role::Leader)?;
        let has_quorum = self.leader().is_some();
        let silence = self.cluster.settings().derived().silence.max(MIN_SILENCE);
        // A member that has not answered this leader yet is silent only if it cannot be connected
        // to.
        let is_silent = |m: &&MemberStatus| match m.progress.and_then(|progress| progress.last_ack)
        {
            Some(ago) => ago > silence,
            None => self.cluster.store().is_unreachable(m.member.id),
        };
        let silent = status
            .members
            .iter()
            .filter(is_silent)
            .map(|m| m.member.id)
            .collect();
        Some(LeaderView {
            leader: status.node,
            has_quorum,
            is_writable: has_quorum && status.unwritable.is_none(),
            silent,
        })
    }

    fn leader_view(&self) -> Option<LeaderView> {
        let answer = || {
            self.answer.lock().clone().filter(|(at, view)| {
                at.elapsed() < ANSWER_LIFE && Some(view.leader) == self.leader()
            })
        };
        self.own_view().or_else(|| answer().map(|(_, view)| view))
    }

    /// On a follower, renews what the leader knows. Without that, the proxies of a dead member
    /// count as connected until the leader closes their streams.
    pub async fn ask_leader(&self) {
        let mut asked = self.asked.lock().await;
        if asked.is_some_and(|at| at.elapsed() < ASK_EVERY)
            || self
                .leader()
                .is_none_or(|leader| leader == self.cluster.store().node_id())
        {
            return;
        }
        let answer = self.cluster.ask_others(LEADER_VIEW, ASK_TIMEOUT).await;
        if let Some(view) =
            answer.and_then(|answer| serde_json::from_slice::<LeaderView>(&answer).ok())
        {
            *self.answer.lock() = Some((Instant::now(), view));
        }
        *asked = Some(Instant::now());
    }

    pub fn visibility(&self, world: &World) -> Visibility {
        let config = self.agreement.current();
        let view = self.leader_view();
        let zone = (config.mode != Mode::Global).then(|| config.zone.clone());
        let members = self
            .cluster
            .store()
            .status()
            .members
            .into_iter()
            .map(|m| m.member.id);
        let running =
            members.filter(|id| view.as_ref().is_none_or(|view| !view.silent.contains(id)));
        Visibility {
            instances: zone.is_some().then(|| {
                running
                    .filter_map(|id| instances::instance(world, id))
                    .collect()
            }),
            zone,
            is_current: ikada_health::cluster::is_current(&*self.cluster.store())
                && view.as_ref().is_none_or(|view| view.has_quorum),
            has_insights: config.insights.subscription_limit > 0,
        }
    }

    /// The health of all proxies and services. It blocks.
    pub fn survey(&self) -> Arc<Survey> {
        let mut latest = self.latest.lock();
        let world = self.cluster.store().world();
        let began = Instant::now();
        let visibility = self.visibility(&world);
        match &*latest {
            Some((survey, until))
                if survey.visibility == visibility
                    && (survey.index == world.index() || began < *until) =>
            {
                survey.clone()
            }
            _ => {
                let survey = Arc::new(Survey::of(&world, visibility));
                *latest = Some((survey.clone(), began + began.elapsed() * REUSE));
                survey
            }
        }
    }

    /// The space of the data disk. It blocks, but not for long.
    pub(super) fn disk_space(&self) -> DiskSpace {
        let path = self.agreement.current().data_dir.clone();
        self.disk_space
            .read(move || ikada_backup::disk_space(&path).ok())
    }

    /// The proxies that the cluster's status warns of. It blocks.
    pub(super) fn absent_proxies(&self) -> Option<AbsentProxies> {
        let survey = self.survey();
        AbsentProxies::find(&self.cluster.store().world(), &survey, now())
    }

    /// Sets the metrics. It blocks.
    pub fn observe(&self) {
        let survey = self.survey();
        let health = &self.metrics.health;
        let problems = ikada_checks::of_controllers(
            &self.cluster.store().world(),
            self.agreement.current().mode,
            now(),
        );
        health.observe(
            &survey,
            problems
                .iter()
                .map(|(mesh, finding)| (mesh.as_str(), finding.id.as_str())),
            Instant::now(),
        );
        health
            .other_nodes
            .set(number(self.cluster.abandoned().len()));

        let cluster = self.cluster.latest_status().health;
        health.observe_cluster(self.cluster.store().fitness().is_fit(), &cluster);
        let store = self.cluster.store();
        health.observe_overload(store.overload_of(store.node_id()));
        let is_writable =
            cluster.writable && self.leader_view().is_none_or(|view| view.is_writable);
        health.writable.set(is_writable.into());

        self.metrics.store.observe_quota(&*self.cluster.store());
        if let Some(space) = self.disk_space() {
            self.metrics.store.observe_disk(space);
        }
    }

    /// What `/ready` reports beside the store's alarms. The node still serves, so it stays in its
    /// load balancer. The port has no authentication, so the lines name no address.
    pub fn alarms(&self) -> Vec<String> {
        let alarms = [
            (
                ikada_checks::of_rejections(&self.rejections.recent()).is_some(),
                "proxies do not trust the certificate of the DP server",
            ),
            (
                !self.cluster.abandoned().is_empty(),
                "nodes of a replaced cluster still run",
            ),
        ];
        alarms
            .into_iter()
            .filter(|(is_raised, _)| *is_raised)
            .map(|(_, text)| format!("{text}; run `ikadactl check`"))
            .collect()
    }
}

#[async_trait]
impl Relay for Monitor {
    async fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        serde_json::to_vec(
            &(question == LEADER_VIEW)
                .then(|| self.own_view())
                .flatten()?,
        )
        .ok()
    }
}
