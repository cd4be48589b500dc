//! Carries out each step, beside the Envoy that serves.
//!
//! A step of a join lasts until it is done, because the machine works in each of them. A step of a
//! leave has a time limit, so that a machine can leave a mesh that is broken.

use super::{StageState, Step, orders};
use crate::{
    control_plane::{StreamForwarder, check_in, own_addresses},
    host::workdir::WorkDir,
    services::readiness::{Readiness, ReadyState},
    xds::Interceptor,
};
use futures::FutureExt;
use ikada_dp_common::{
    admin::{self, AdminAddress},
    host,
    logging::ThrottledWarning,
    tasks::TaskSet,
};
use ikada_enroll::check_in::{AwaitedProxies, ProxyName, STAGE_WAIT};
use ikada_net::backoff::Backoff;
use std::{collections::BTreeSet, future::pending, path::PathBuf, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// The wait after the clients have acknowledged a stage, for the connections that they had begun
/// before. A lost SYN is sent again after a second, and Envoy then waits for the first bytes.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// The time limit of each step of a leave, except the drain.
const LEAVE_STEP_TIMEOUT: Duration = STAGE_WAIT.saturating_add(Duration::from_secs(5));
/// Unlisted ports return by themselves after this time, because their `join` may have died.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the log says that a join or a leave is unfinished.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// The pause between two counts of the open connections, and the first one between two attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(2);
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

pub struct StageDriver {
    pub state: Arc<StageState>,
    pub proxy: ProxyName,
    pub forwarder: Arc<StreamForwarder>,
    pub interceptor: Arc<Interceptor>,
    pub readiness: Arc<Readiness>,
    pub admin: Option<AdminAddress>,
    /// The ports to which the firewall redirects connections.
    pub redirect_ports: [u16; 2],
    pub drain_time: Duration,
    pub work_dir: PathBuf,
}

fn backoff() -> Backoff {
    Backoff::new(POLL_INTERVAL, MAX_RETRY_PAUSE)
}

impl StageDriver {
    /// Call it only when its Envoy is the one that serves.
    pub fn start(self: Arc<Self>, dir: &WorkDir, tasks: &mut TaskSet) {
        match orders::listen(dir) {
            Ok(listener) => tasks.spawn(orders::serve(listener, self.state.clone())),
            Err(e) => tracing::warn!("`ikada-dp join` and `leave` cannot reach the proxy: {e:#}"),
        }
        tasks.spawn(async move { self.run().await });
    }

    async fn run(&self) {
        let mut changes = self.state.progress.subscribe();
        let mut has_drained = false;
        loop {
            let current = changes.borrow().clone();
            let step = current.step;
            if step.intercepts() {
                self.interceptor.start();
            }
            has_drained |= step == Step::Draining;
            if has_drained && step == Step::Intercepting {
                self.order_envoy("/healthcheck/ok").await;
                has_drained = false;
            }

            let ordered = async { drop(changes.wait_for(|it| !it.is_at(&current)).await) };
            tokio::select! {
                biased;
                () = ordered => {}
                () = self.perform(step, &current.ports) => self.state.finish(&current),
                () = remind(step) => {}
            }
        }
    }

    /// Returns when the step is done.
    async fn perform(&self, step: Step, ports: &BTreeSet<u16>) {
        match step {
            Step::Waiting | Step::Left => {
                // The firewall may have a list from an earlier membership.
                self.interceptor.release().await;
                pending().await
            }
            Step::Intercepting => {
                while self.readiness.state().await != ReadyState::Ready {
                    sleep(POLL_INTERVAL).await;
                }
                // Clients get only the proven addresses with the next stage.
                let _ = timeout(STAGE_WAIT, self.until_addresses_are_tried()).await;
                self.until_own_envoy_has_stage().await;
                self.interceptor.start();
                self.interceptor.in_force().await;
            }
            Step::Listing => self.until_clients_have_stage().await,
            Step::Closing => self.until_own_envoy_has_stage().await,
            Step::Joined => pending().await,
            Step::Changing => sleep(CHANGE_TIMEOUT).await,
            Step::Opening => {
                let warning = "Envoy has not been told to accept plain text, so it may have \
                               refused calls meanwhile";
                self.attempt(self.until_own_envoy_has_stage(), warning)
                    .await;
            }
            Step::Unlisting if !ports.is_empty() => {
                let warning = "the control plane has not learned that ports change, so calls to \
                               them may fail for a moment";
                self.attempt(self.until_clients_have_stage(), warning).await;
            }
            Step::Unlisting => {
                let warning = "the control plane has not learned that this machine leaves, so \
                               calls from the mesh fail until its Dataplane is deleted";
                self.attempt(self.until_clients_have_stage(), warning).await;
            }
            Step::Releasing => {
                let warning = "ikada-dp-firewall.service does not answer, so connections are \
                               refused from the proxy's stop until its rules are removed";
                self.attempt(self.interceptor.release(), warning).await;
            }
            Step::Draining => {
                // It is only begun here, because the guard may be away.
                self.interceptor.release().now_or_never();
                self.drain().await;
            }
        }
    }

    /// Gives up on a step of a leave after its time limit.
    async fn attempt(&self, work: impl Future<Output = ()>, warning: &str) {
        if timeout(LEAVE_STEP_TIMEOUT, work).await.is_err() {
            self.state.warn(warning.to_owned());
        }
    }

    /// Reports the stage until a node has stored it. Returns whether the awaited proxies have it.
    async fn report(&self, awaited: AwaitedProxies) -> bool {
        let mut backoff = backoff();
        let warning = ThrottledWarning::default();
        let began = Instant::now();
        loop {
            match check_in::report_stage(&self.forwarder, &self.proxy, awaited).await {
                Ok(is_acknowledged) => return is_acknowledged,
                // A new Envoy has no stream yet.
                Err(error) if began.elapsed() < STAGE_WAIT => {
                    tracing::debug!(%error, "cannot report the stage");
                }
                Err(e) => warning.log(format_args!("cannot report the stage, trying again: {e:#}")),
            }
            backoff.wait().await;
        }
    }

    async fn until_addresses_are_tried(&self) {
        while own_addresses::unproven(&self.work_dir).is_none() {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn until_own_envoy_has_stage(&self) {
        while !self.report(AwaitedProxies::Own).await {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A client that hangs or rejects its configuration is not waited for.
    async fn until_clients_have_stage(&self) {
        if !self.report(AwaitedProxies::Peers).await {
            self.state.warn(format!(
                "not all proxies of the mesh have acknowledged the change in {STAGE_WAIT:?}, so \
                 their calls to this machine may fail until they do"
            ));
        }
        sleep(SETTLE_TIME).await;
    }

    /// Waits for the connections that were redirected before the release.
    async fn drain(&self) {
        // Envoy then closes each inbound HTTP connection with its next response.
        self.order_envoy("/healthcheck/fail").await;

        let end = Instant::now() + self.drain_time;
        loop {
            let ports = self.redirect_ports;
            let count = tokio::task::spawn_blocking(move || host::accepted_connections(&ports));
            let open = count.await.unwrap_or_default();
            self.state
                .progress
                .send_modify(|progress| progress.open_connections = open);
            if open == 0 {
                return;
            }
            if Instant::now() >= end {
                return self.state.warn(format!(
                    "the proxy's stop closes the connections that are still open after {:?}: {open}",
                    self.drain_time
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn order_envoy(&self, path: &str) {
        if let Some(admin) = &self.admin
            && let Err(e) = admin::call(admin, http::Method::POST, path, ADMIN_TIMEOUT).await
        {
            tracing::warn!("Envoy's admin API did not respond to {path}: {e:#}");
        }
    }
}

/// Says in the log for as long as a machine stays in a step that may accept plain text. It never
/// returns.
async fn remind(step: Step) {
    if step == Step::Joined {
        return pending().await;
    }
    loop {
        sleep(REMINDER_INTERVAL).await;
        tracing::warn!(
            "this machine may accept plain text against the mesh's policies: it is {step}"
        );
    }
}
