//! `ikada-dp run`: starts one Envoy after another, for as long as the proxy lives.

use super::{
    ReloadStep, RunSettings,
    check::{check_reload, checked_plan},
    handover::{self, Handover},
    pod,
    prepare::{Prepared, prepare},
    supervise::{self, End, Supervision},
    takeover::{self, Takeover, TakeoverError, TakeoverKind},
    warnings::report_warnings,
};
use crate::{
    envoy::{self, Envoy, HotRestart, Launch},
    host::workdir::WorkDir,
    plan::{Plan, outage},
    services::readiness::{Readiness, ReadyState},
    tunnels::TunnelProcesses,
    xds,
};
use anyhow::{Context, anyhow, bail};
use ikada_dp_common::{admin::AdminAddress, signals::Signals, systemd::notify, tasks::TaskSet};
use ikada_net::backoff::Backoff;
use ikada_relay::{ActiveConfig, SavedConfiguration, SidecarRelay};
use nix::unistd::Pid;
use sd_notify::NotifyState;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

/// A proxy that is not ready after this is worth a line in the log.
const SLOW_START: Duration = Duration::from_secs(15);
/// After a failed takeover, a change of the machine is followed again only after this long.
const AFTER_FAILURE: Duration = Duration::from_secs(60);
/// An Envoy that crashes again within this time is not started once more.
const CRASH_LOOP: Duration = Duration::from_secs(10);

struct Runner<'a> {
    settings: &'a RunSettings,
    binary: PathBuf,
    dir: WorkDir,
    signals: Signals,
    handover: Option<Handover>,
    /// They outlast each Envoy.
    tunnel_processes: TunnelProcesses,
    /// The configuration of the last Envoy, until the next one serves.
    saved: Option<SavedConfiguration>,
}

/// An Envoy that serves, and what runs beside it.
struct Running {
    envoy: Envoy,
    prepared: Prepared,
    start_outcome: StartOutcome,
}

/// How an Envoy became, or remained, the one that serves.
#[derive(Clone, Copy, PartialEq)]
enum StartOutcome {
    Started,
    /// It has taken over from the Envoy with this process id.
    TookOverFrom(Pid),
    /// Its successor has failed.
    Kept,
    /// Its successor has failed and nobody can reach it, so a restart is better than waiting.
    KeptUnreachable,
    /// A stop was asked for during the takeover.
    KeptWhileStopping,
}

/// Runs until Envoy ends or a signal comes.
///
/// # Errors
/// Anything before Envoy runs, and Envoy's own end.
pub async fn run(settings: RunSettings) -> anyhow::Result<()> {
    let signals = Signals::listen(settings.hot_restart)?;
    if settings.require_rules {
        ikada_dp_firewall::validator::require_rules().await?;
    }
    let binary = envoy::find(&settings.envoy.binary)?;
    let handover = match (settings.hot_restart, &settings.work_dir) {
        (true, Some(dir)) => Some(Handover::begin(
            dir,
            settings.reload_step,
            settings.plan.bootstrap.metrics_cert_path.as_deref(),
        )?),
        (true, None) => bail!("--hot-restart needs --work-dir"),
        (false, _) => None,
    };
    let dir = match (
        settings.reload_step,
        handover.as_ref().zip(settings.work_dir.as_deref()),
    ) {
        (None, _) => open_work_dir(&settings)?,
        (Some(ReloadStep::Check), Some((handover, dir))) => {
            return check_reload(&settings, &binary, &WorkDir::borrow(dir)?, &handover.state).await;
        }
        (Some(ReloadStep::Resume), Some((_, dir))) => WorkDir::lock(Some(dir))?,
        (Some(_), None) => bail!("--reload-step needs --hot-restart"),
    };
    if settings.pod.is_some() {
        tokio::spawn(pod::listen_for_drain()?);
    }
    let tunnel_processes = handover.as_ref().map(|it| it.tunnel_processes.clone());
    let mut runner = Runner {
        settings: &settings,
        binary,
        dir,
        signals,
        handover,
        tunnel_processes: tunnel_processes.unwrap_or_default(),
        saved: handover::inherit_configuration(),
    };
    let result = runner.run().await;
    runner.tunnel_processes.kill_all().await;
    if settings.hot_restart {
        hot_restart(&settings, runner.dir.path(), 0).clean_up();
    }
    result
}

fn open_work_dir(settings: &RunSettings) -> anyhow::Result<WorkDir> {
    match settings.plan.state_dir() {
        Some(state) if settings.plan.save_configuration && settings.work_dir.is_none() => {
            WorkDir::open_for_state(state).or_else(|e| {
                tracing::warn!("a saved configuration cannot be used without --work-dir: {e:#}");
                WorkDir::open(None)
            })
        }
        _ => WorkDir::open(settings.work_dir.as_deref()),
    }
}

fn hot_restart<'a>(settings: &RunSettings, work_dir: &'a Path, epoch: u32) -> HotRestart<'a> {
    HotRestart {
        work_dir,
        epoch,
        linger: settings.envoy.linger,
    }
}

fn launch<'a>(settings: &'a RunSettings, binary: &'a Path, prepared: &'a Prepared) -> Launch<'a> {
    let component_log_level = settings.envoy.component_log_level.as_deref();
    Launch {
        binary,
        drain_time: settings.envoy.drain_time,
        concurrency: settings.envoy.concurrency,
        log_level: &settings.envoy.log_level,
        component_log_level,
        library: prepared.library.as_ref(),
    }
}

impl Runner<'_> {
    fn epoch(&self) -> u32 {
        self.handover
            .as_ref()
            .map_or(0, |handover| handover.state.epoch)
    }

    async fn run(&mut self) -> anyhow::Result<()> {
        let mut next = if self.epoch() > 0 {
            Some(self.resume().await?)
        } else {
            self.start(None).await?
        };
        let mut last_crash = None::<Instant>;
        while let Some(Running {
            mut envoy,
            mut prepared,
            start_outcome,
        }) = next.take()
        {
            self.saved = None;
            envoy.keep_output();
            if let Some(notice) = prepared.takeover_notice.take() {
                let handover = self.handover.as_ref();
                let earlier_envoys = handover.map(|it| it.state.predecessors.clone());
                // Nobody listens if this is the first Envoy.
                let _ = notice.send(earlier_envoys.unwrap_or_default());
            }
            prepared
                .tasks
                .spawn(report_ready(prepared.readiness.clone(), Instant::now()));
            let driver = prepared.driver.clone();
            let saving = outage::start_saving(&self.settings.plan, &prepared.plan, &driver);
            let mut while_serving = TaskSet::default();
            while_serving.spawn(report_warnings(driver.clone()));
            if driver.has_relay() {
                while_serving.spawn(xds::sweep(driver.clone(), prepared.admin().cloned()));
            }
            if let Some(stages) = prepared.stages.clone() {
                stages.start(&self.dir, &mut while_serving);
            }
            if let Some(tunnels) = &prepared.tunnels {
                tunnels.start(self.tunnel_processes.clone(), &mut while_serving);
            }
            let end = match start_outcome {
                StartOutcome::KeptWhileStopping => Ok(End::Stop { is_drained: false }),
                _ => {
                    let settings = self.settings;
                    let handover = self.handover.as_ref();
                    let supervision = Supervision {
                        settings,
                        binary: &self.binary,
                        dir: &self.dir,
                        handover,
                        prepared: &prepared,
                        is_unreachable: start_outcome == StartOutcome::KeptUnreachable,
                    };
                    supervision
                        .run(
                            &mut envoy,
                            &mut self.signals,
                            if start_outcome == StartOutcome::Kept {
                                AFTER_FAILURE
                            } else {
                                Duration::ZERO
                            },
                        )
                        .await
                }
            };
            if matches!(end, Ok(End::Stop { .. })) {
                prepared.drain_tunnels();
            }
            prepared.flush().await;
            let plan = match (end, start_outcome) {
                (Ok(End::Stop { is_drained }), _) => {
                    if let Some(admin) = prepared
                        .admin()
                        .filter(|_| is_drained && self.settings.pod.is_some())
                    {
                        pod::finish_responses(admin).await;
                    }
                    let drain_time = if is_drained {
                        Duration::ZERO
                    } else {
                        prepared.drain_time(self.settings)
                    };
                    // The node records a leave with the xDS stream, which a short drain would end
                    // before the notice arrives.
                    if prepared.leaves(&self.dir) {
                        prepared.announce_stop(&self.dir).await;
                    }
                    let stop = supervise::stop(
                        &mut envoy,
                        &mut self.signals.exit,
                        &prepared.readiness,
                        prepared.admin(),
                        drain_time,
                    );
                    let ((), stopped) = tokio::join!(prepared.announce_stop(&self.dir), stop);
                    stopped.map(|()| None)
                }
                (Ok(End::Failed(failure)), StartOutcome::TookOverFrom(previous))
                    if handover::is_running(previous) =>
                {
                    // An exit would close the connections of the previous Envoy too.
                    tracing::error!("{failure}; it is started once more beside the previous one");
                    match self
                        .take_over(
                            &prepared,
                            None,
                            handover::DEFAULT_TIMEOUT,
                            TakeoverKind::AfterCrash,
                        )
                        .await
                    {
                        Ok(envoy) => {
                            next = Some(Running {
                                envoy,
                                prepared,
                                start_outcome: StartOutcome::Started,
                            });
                            continue;
                        }
                        Err(TakeoverError::Stopping) => Ok(None),
                        Err(error) => Err(anyhow!("{failure}; then {error}")),
                    }
                }
                (Ok(End::Failed(failure)), _)
                    if envoy.has_crashed()
                        && driver.is_on_first_use()
                        && last_crash.is_none_or(|at| at.elapsed() > CRASH_LOOP) =>
                {
                    // With services on first use this program has the whole configuration, which an
                    // exit would lose.
                    self.saved = driver.read(SidecarRelay::save_for_restart).flatten();
                    last_crash = Some(Instant::now());
                    if self.saved.is_some() {
                        tracing::error!(
                            "{failure}; it is started again with the configuration that ikada-dp \
                             holds"
                        );
                        Ok(Some(prepared.plan.clone()))
                    } else {
                        Err(failure)
                    }
                }
                (Ok(End::Restart(plan)), _) => envoy.stop().await.map(|()| Some(*plan)),
                (Ok(End::Failed(error)) | Err(error), _) => Err(error),
            };
            if !matches!(plan, Ok(Some(_))) {
                // Envoy has failed, or the proxy may have moved while it drained.
                prepared.announce_stop(&self.dir).await;
            }
            envoy.finish_output().await;
            // Calls go on during the drain.
            prepared.save_callers().await;
            drop(saving);
            while_serving.shutdown().await;
            prepared.tasks.shutdown().await;
            if let Some(plan) = plan? {
                self.handover.iter_mut().for_each(Handover::start_over);
                next = self.start(Some(plan)).await?;
            }
        }
        Ok(())
    }

    /// Starts an Envoy that has no predecessor. Returns `None` if a stop is asked for before that.
    async fn start(&mut self, plan: Option<Plan>) -> anyhow::Result<Option<Running>> {
        let saved = self.saved.as_ref();
        let preparing = prepare(self.settings, &self.binary, &self.dir, 0, plan, saved);
        let prepared = tokio::select! {
            prepared = preparing => prepared?,
            () = self.signals.exit.received() => {
                tracing::info!(
                    "ikada-dp stopped before the control plane responded"
                );
                return Ok(None);
            }
        };
        if let Some(handover) = &mut self.handover {
            handover.state.hot_restart_version = envoy::hot_restart_version(&self.binary).await?;
            handover.announce()?;
        }
        let config = prepared.bootstrap.write(&self.dir, "bootstrap.yaml")?;
        let hot_restart = self
            .settings
            .hot_restart
            .then(|| hot_restart(self.settings, self.dir.path(), 0));
        let envoy =
            launch(self.settings, &self.binary, &prepared).start(&config, hot_restart.as_ref())?;
        Ok(Some(Running {
            envoy,
            prepared,
            start_outcome: StartOutcome::Started,
        }))
    }

    /// Starts the parts for a proxy that was ready before the reload.
    async fn prepare_in_reload(&self, plan: Plan) -> anyhow::Result<Prepared> {
        let epoch = self.epoch();
        let saved = self.saved.as_ref();
        let prepared = prepare(
            self.settings,
            &self.binary,
            &self.dir,
            epoch,
            Some(plan),
            saved,
        )
        .await?;
        prepared.readiness.inherit();
        Ok(prepared)
    }

    async fn take_over(
        &mut self,
        prepared: &Prepared,
        served: Option<ActiveConfig>,
        timeout: Duration,
        kind: TakeoverKind,
    ) -> Result<Envoy, TakeoverError> {
        let takeover = Takeover {
            launch: launch(self.settings, &self.binary, prepared),
            hot_restart: hot_restart(self.settings, self.dir.path(), self.epoch()),
            dir: &self.dir,
            bootstrap: &prepared.bootstrap,
            served,
            driver: &prepared.driver,
            timeout,
            hang_timeout: self.settings.envoy.hang_timeout,
            forwarder: prepared.forwarder.as_deref(),
            kind,
        };
        takeover.run(self.signals.exit.received()).await
    }

    /// An Envoy registers its definition as soon as it connects. So an edited one is used only
    /// after a trial of the new Envoy with the old one.
    async fn replace(
        &mut self,
        checked: Plan,
        serving: &Plan,
        old: Pid,
    ) -> Result<Running, TakeoverError> {
        if checked.is_edit_of(serving) {
            tracing::info!(
                "the definition has changed, so the new Envoy is first tried with the previous one"
            );
            let trial = self
                .attempt(serving.clone(), serving, old, TakeoverKind::Trial)
                .await?;
            self.end_attempt(trial.prepared).await;
        }
        self.attempt(checked, serving, old, TakeoverKind::Reload)
            .await
    }

    /// Starts the checked plan beside the Envoy of the `serving` one.
    async fn attempt(
        &mut self,
        checked: Plan,
        serving: &Plan,
        old: Pid,
        kind: TakeoverKind,
    ) -> Result<Running, TakeoverError> {
        let prepared = self.prepare_in_reload(checked).await?;
        let taken = async {
            let served = match serving.bootstrap.envoy.admin() {
                Some(admin) => takeover::active_config(admin)
                    .await
                    .context("the old Envoy does not say what it serves")?,
                None => None,
            };
            prepared
                .readiness
                .set_admin_lost(matches!(prepared.admin(), Some(AdminAddress::Tcp(..))));
            self.take_over(
                &prepared,
                served,
                handover::time_left(self.dir.path()),
                kind,
            )
            .await
        };
        match taken.await {
            Ok(envoy) => {
                prepared.readiness.set_admin_lost(false);
                Ok(Running {
                    envoy,
                    prepared,
                    start_outcome: StartOutcome::TookOverFrom(old),
                })
            }
            Err(error) => {
                self.end_attempt(prepared).await;
                Err(error)
            }
        }
    }

    /// The old Envoy may have followed the control plane during an attempt. What was saved before
    /// that would roll it back.
    async fn end_attempt(&mut self, mut prepared: Prepared) {
        let driver = &prepared.driver;
        self.saved = driver.read(SidecarRelay::save_predecessor).flatten();
        prepared.tasks.shutdown().await;
    }

    /// Continues a reload in the new program. If the new Envoy fails, this program serves the old
    /// one as the previous program did.
    async fn resume(&mut self) -> anyhow::Result<Running> {
        let state = self
            .handover
            .as_ref()
            .map(|handover| handover.state.clone())
            .unwrap_or_default();
        let (old, earlier) = state
            .predecessors
            .split_last()
            .context("the previous program has left no Envoy")?;
        let old = Envoy::adopt(Pid::from_raw(*old))?;
        tokio::spawn(handover::reap(earlier.to_vec()));
        let checked = checked_plan(&self.dir)?;
        let serving = state.serving().unwrap_or_else(|| checked.clone());
        let is_outage = checked.ends_outage_of(&serving);
        let error = match self.replace(checked, &serving, old.pid()).await {
            Ok(running) => {
                tokio::spawn(handover::reap(vec![old.pid().as_raw()]));
                Handover::report(self.dir.path(), Ok(()));
                return Ok(running);
            }
            Err(error) => error,
        };
        self.handover.iter_mut().for_each(Handover::step_back);
        let prepared = self.prepare_in_reload(serving).await?;
        prepared
            .readiness
            .set_admin_lost(matches!(prepared.admin(), Some(AdminAddress::Tcp(..))));
        let start_outcome = match error {
            TakeoverError::Stopping => StartOutcome::KeptWhileStopping,
            // An Envoy that is restarted would lack the same configuration.
            TakeoverError::Late(_)
            | TakeoverError::Hangs(_)
            | TakeoverError::Rejected(_)
            | TakeoverError::Refused(_) => StartOutcome::Kept,
            _ if is_outage => StartOutcome::KeptUnreachable,
            _ => StartOutcome::Kept,
        };
        Handover::report(self.dir.path(), Err(anyhow!("{error}")));
        Ok(Running {
            envoy: old,
            prepared,
            start_outcome,
        })
    }
}

/// Says once when Envoy is ready, and once when that takes long.
async fn report_ready(readiness: Arc<Readiness>, start: Instant) {
    let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
    let mut told = false;
    loop {
        match readiness.state().await {
            ReadyState::Ready => {
                notify(NotifyState::Ready);
                return tracing::info!(
                    ms = start.elapsed().as_millis() as u64,
                    "the proxy is ready"
                );
            }
            ReadyState::Terminating => return,
            // The interceptor logs the reason.
            ReadyState::Firewall(_) => {}
            ReadyState::ListenersRejected if !told => {
                told = true;
                tracing::warn!(
                    "the proxy is not ready: Envoy has rejected its listeners; see Envoy's log, \
                     or lastError in the DataplaneInsight"
                );
            }
            _ if !told && start.elapsed() > SLOW_START => {
                told = true;
                tracing::warn!(
                    "the proxy is not ready after {SLOW_START:?}: a large mesh takes a while to \
                     load, but if the log has \"authentication failed\", the token is not valid \
                     for this proxy"
                );
            }
            _ => {}
        }
        backoff.wait().await;
    }
}
