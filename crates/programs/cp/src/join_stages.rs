//! Answers a sidecar that reports how far its machine has joined, when the proxies that it waits
//! for have acknowledged that.

use crate::check_in::proxy_id;
use ikada_api::RolloutSource;
use ikada_enroll::check_in::{AwaitedProxies, STAGE_WAIT, StageOutcome, StageReport};
use ikada_proxies::Proxies;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};

/// The pause of one report between two questions to the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub struct StageReports {
    proxies: Arc<Proxies>,
    rollouts: Arc<dyn RolloutSource>,
    /// The waiting reports ask in turn.
    turn: Mutex<()>,
}

impl StageReports {
    pub fn new(proxies: Arc<Proxies>, rollouts: Arc<dyn RolloutSource>) -> StageReports {
        StageReports {
            proxies,
            rollouts,
            turn: Mutex::default(),
        }
    }

    pub async fn answer(
        &self,
        report: &StageReport,
        token: Option<&str>,
        peer: Option<SocketAddr>,
    ) -> StageOutcome {
        match self.record_and_wait(report, token, peer).await {
            Ok(true) => StageOutcome::Acknowledged,
            Ok(false) => StageOutcome::Unacknowledged,
            Err(status) => StageOutcome::Failed(status.message().to_owned()),
        }
    }

    async fn record_and_wait(
        &self,
        report: &StageReport,
        token: Option<&str>,
        peer: Option<SocketAddr>,
    ) -> Result<bool, tonic::Status> {
        let id = proxy_id(&report.proxy)?;
        let proxies = &self.proxies;
        let revision = proxies
            .record_stage(&id, token, peer, &report.state)
            .await?;

        Ok(match report.awaits {
            None => true,
            Some(AwaitedProxies::Own) => proxies.wait_confirmed(&id, revision, STAGE_WAIT).await,
            Some(AwaitedProxies::Peers) => {
                let rolled_out = self.until_rolled_out(revision, &id.mesh);
                timeout(STAGE_WAIT, rolled_out).await.is_ok()
            }
        })
    }

    async fn until_rolled_out(&self, revision: u64, mesh: &str) {
        while !self.is_rolled_out(revision, mesh).await {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A question reads the state of all proxies. Questions take at most half of the time, however
    /// many machines join at once.
    async fn is_rolled_out(&self, revision: u64, mesh: &str) -> bool {
        let _turn = self.turn.lock().await;
        let began = Instant::now();
        let rollout = self.rollouts.rollout(revision, vec![mesh.to_owned()]).await;
        sleep(began.elapsed().min(POLL_INTERVAL)).await;
        rollout.pending == 0
    }
}
