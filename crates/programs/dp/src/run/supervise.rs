//! Watches a serving Envoy, the signals and the machine, and drains Envoy on a stop.

use super::{
    RunSettings, drain,
    handover::Handover,
    machine::{self, Change},
    prepare::Prepared,
};
use crate::{
    envoy::{self, Envoy, EnvoyBinary, watchdog},
    host::workdir::WorkDir,
    plan::Plan,
    services::{
        application,
        readiness::{Readiness, ReadyState, is_soon_ready},
    },
};
use anyhow::{anyhow, ensure};
use futures::future::{FutureExt, LocalBoxFuture, OptionFuture};
use ikada_dp_common::{
    admin::{self, AdminAddress},
    signals::{ExitSignals, Signals},
    systemd::notify,
};
use nix::{sys::signal::Signal, unistd::Pid};
use sd_notify::NotifyState;
use std::{os::unix::process::ExitStatusExt, path::Path, time::Duration};

/// Longest wait for Envoy's admin to take an order.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that systemd is asked to allow for a stop, besides the drain time.
const STOP_MARGIN: Duration = Duration::from_secs(15);
/// A change of the machine that could not be followed is tried again after this long.
const RETRY: Duration = Duration::from_secs(10);

/// Why the supervision has ended.
pub enum End {
    /// A signal asks for a stop. After SIGUSR2 or `drain` the connections have had their time.
    Stop { is_drained: bool },
    /// Envoy has exited, or was killed because it hung.
    Failed(anyhow::Error),
    /// The machine has changed, and no hot restart is possible.
    Restart(Box<Plan>),
}

/// What does not change while one Envoy serves.
pub struct Supervision<'a> {
    pub settings: &'a RunSettings,
    pub binary: &'a Path,
    pub dir: &'a WorkDir,
    pub handover: Option<&'a Handover>,
    pub prepared: &'a Prepared,
    /// A hot restart has failed to end an outage.
    pub is_unreachable: bool,
}

pub async fn order(admin: Option<&AdminAddress>, path: &str) {
    let Some(admin) = admin else { return };
    match admin::call(admin, http::Method::POST, path, ADMIN_TIMEOUT).await {
        Ok(status) if status.is_success() => {}
        Ok(status) => tracing::warn!("Envoy's admin API returned {status} for {path}"),
        Err(e) => tracing::warn!("Envoy's admin API did not respond to {path}: {e:#}"),
    }
}

impl Supervision<'_> {
    /// Whether the next program can read all files again.
    fn can_reload(&self) -> bool {
        self.handover.is_some() && self.settings.plan.proxy.standard_inputs() == 0
    }

    /// Replaces this process by a hot restart if it can. Otherwise a `change` that cuts the proxy
    /// off gets the plan for a restart.
    async fn replace(&self, envoy: Pid, change: Option<Change>) -> anyhow::Result<Plan> {
        let is_outage = change.as_ref().is_some_and(Change::is_outage);
        let ask = || async { self.prepared.readiness.envoy_state().await == ReadyState::Ready };
        let is_ready = if is_outage {
            ask().await
        } else {
            is_soon_ready(ask).await
        };

        if let Some(handover) = self
            .handover
            .filter(|_| is_ready && (change.is_none() || self.can_reload()))
        {
            if !(is_outage && self.is_unreachable) {
                tracing::info!("checking the installed ikada-dp and Envoy for a hot restart");
                let Err(error) = handover.reload(envoy, self.prepared).await;
                if !is_outage {
                    return Err(error);
                }
                tracing::warn!("the hot restart has failed: {error:#}");
            }
            // The old Envoy still carries the application's own calls, so it gives way only to a
            // program that runs.
            envoy::try_out(self.binary, self.dir.path()).await?;
            tracing::warn!("nobody can reach the proxy, so Envoy is restarted");
        }
        ensure!(
            is_outage,
            "Envoy is not ready, so it cannot hand over its listeners"
        );
        let installed = EnvoyBinary::new(self.binary, &self.settings.plan.library);
        let plan = Plan::make_next(
            &self.settings.plan,
            &installed,
            self.dir,
            Some(&self.prepared.plan),
        )
        .await?;
        plan.validate(self.binary, self.dir).await?;
        Ok(plan)
    }

    /// Never ends. In a Pod, the kubelet watches the application.
    async fn watch_application(&self) -> ! {
        let prepared = self.prepared;
        let is_watched = self.settings.watch_application && self.settings.pod.is_none();
        if let Some(admin) = prepared.admin().filter(|_| is_watched) {
            let identity = &prepared.plan.identity;
            application::watch(identity, admin, &prepared.readiness, self.dir).await;
        }
        std::future::pending().await
    }

    /// Returns when `ikada-dp drain` has drained the proxy. Only a unit's proxy listens for that.
    async fn drain_on_request(&self) {
        if self.handover.is_some() {
            match drain::serve(self.dir, self.prepared, self.settings).await {
                Ok(()) => return,
                Err(e) => tracing::warn!("the proxy cannot drain before its application: {e:#}"),
            }
        }
        std::future::pending().await
    }

    /// Changes of the machine are followed only after `pause`.
    pub async fn run(
        &self,
        envoy: &mut Envoy,
        signals: &mut Signals,
        pause: Duration,
    ) -> anyhow::Result<End> {
        let Signals {
            exit,
            user1,
            user2,
            hangup,
        } = signals;
        let settings = self.settings;
        let pid = envoy.pid();
        let admin = self.prepared.admin();
        let mut hang = std::pin::pin!(watchdog::hang(admin, pid, settings.envoy.hang_timeout));
        let mut application = std::pin::pin!(self.watch_application());
        let mut drained = std::pin::pin!(self.drain_on_request().fuse());
        let watch = |pause| {
            machine::change(&settings.plan, self.prepared, pause, !self.can_reload()).boxed_local()
        };
        let mut changed = watch(pause);
        let mut is_drained = false;
        let mut replacing = None::<LocalBoxFuture<'_, anyhow::Result<Plan>>>;
        loop {
            let mut reason = None;
            tokio::select! {
                // A signal to the whole unit stops Envoy too, and that is not a failure.
                biased;
                () = exit.received() => return Ok(End::Stop { is_drained }),
                status = envoy.wait() => return Ok(End::Failed(anyhow!("Envoy exited: {}", status?))),
                () = &mut hang => {
                    envoy.kill().await;
                    let limit = settings.envoy.hang_timeout;
                    return Ok(End::Failed(anyhow!(
                        "Envoy was killed: its admin API has not responded for {limit:?} \
                         (--envoy-hang-timeout)"
                    )));
                }
                never = &mut application => match never {},
                () = &mut drained => is_drained = true,
                // Envoy reopens its log files.
                _ = user1.recv() => envoy.signal(Signal::SIGUSR1),
                _ = user2.recv() => {
                    if !std::mem::replace(&mut is_drained, true) {
                        tracing::info!("draining the inbound listeners");
                        self.prepared.drain_tunnels();
                        order(admin, "/drain_listeners?inboundonly&graceful&skip_exit").await;
                    }
                }
                Some(_) = OptionFuture::from(hangup.as_mut().map(|signal| signal.recv())) => reason = Some(None),
                // A new Envoy would undo the drain.
                change = &mut changed, if replacing.is_none() && !is_drained => {
                    tracing::warn!(
                        "the machine has changed, so Envoy is replaced: {change}"
                    );
                    reason = Some(Some(change));
                }
                Some(outcome) = OptionFuture::from(replacing.as_mut()) => {
                    match outcome {
                        Ok(plan) => return Ok(End::Restart(Box::new(plan))),
                        Err(error) => Handover::report(self.dir.path(), Err(error)),
                    }
                    replacing = None;
                    changed = watch(RETRY);
                }
            }
            if let Some(change) = reason.filter(|_| replacing.is_none()) {
                replacing = Some(self.replace(pid, change).boxed_local());
            }
        }
    }
}

/// Takes the proxy out of its service, waits for `drain_time`, and stops Envoy.
pub async fn stop(
    envoy: &mut Envoy,
    exit: &mut ExitSignals,
    readiness: &Readiness,
    admin: Option<&AdminAddress>,
    drain_time: Duration,
) -> anyhow::Result<()> {
    readiness.terminate();
    notify(NotifyState::Stopping);
    if !drain_time.is_zero() {
        tracing::info!(
            seconds = drain_time.as_secs_f64(),
            "draining connections; a second signal stops the proxy at once"
        );
        // The drain time may be longer than the unit's TimeoutStopSec.
        notify(NotifyState::ExtendTimeoutUsec(
            drain_time
                .saturating_add(STOP_MARGIN)
                .as_micros()
                .try_into()
                .unwrap_or(u32::MAX),
        ));
        order(admin, "/healthcheck/fail").await;
        tokio::select! {
            () = tokio::time::sleep(drain_time) => {}
            () = exit.received() => tracing::info!(
                "a second signal ended the drain early"
            ),
            status = envoy.wait() => {
                let status = status?;
                ensure!(status.success() || status.signal() == Some(Signal::SIGTERM as i32), "Envoy exited while draining: {status}");
                tracing::warn!(
                    "Envoy received the stop signal too, so its connections were not drained; set \
                     KillMode=mixed in the systemd unit"
                );
                return Ok(());
            }
        }
    }
    envoy.stop().await?;
    tracing::info!("the proxy has stopped");
    Ok(())
}
