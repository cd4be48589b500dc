//! `ikada-dp firewall`: installs the rules and keeps them in place.
//!
//! With nftables the rules exist twice. The ordinary table outlives this process. A second table
//! belongs to the `holder`, and the kernel skips it in another program's `flush ruleset`. So
//! neither a restart of nftables nor one of ours leaves a gap. iptables has no such tables: there
//! the rules are probed four times a second, and reinstalled when they are gone.
//!
//! `state` reads the configuration and the stored lists. The `keeper` installs the rules, and again
//! when the machine or the members of a workload change. With the scope `mesh`, each sidecar sends
//! updates of its list, which `lists` applies. One task does all this, one request after another.

mod holder;
mod keeper;
mod lists;
mod state;

pub use state::forget_state;

use crate::{
    args::Guard,
    config::{Config, Scope},
    firewall::Firewall,
    host_firewall::mirror::{self, MirrorHandle},
    interception::{
        GUARD_DIRECTORY, GUARD_SOCKET, InterceptionChange, REFRESH_SOCKET, STATE_DIRECTORY,
        protocol::{GuardAnswer, GuardRequest, InterceptionUpdate},
        server::{self, AdmittedSidecars, GuardPeer, GuardTask, PendingTask},
    },
    membership::{runs_as_sidecar, sidecar_unit},
};
use anyhow::{Context, bail, ensure};
use ikada_dp_common::{logging::ThrottledWarning, tasks::TaskSet};
use keeper::RuleKeeper;
use state::{GuardSettings, GuardState};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
    time::sleep,
};

const TICK: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

struct RunningGuard<'a> {
    files: &'a [PathBuf],
    firewall: Firewall,
    state: GuardState,
    keeper: RuleKeeper,
    mirror: Option<MirrorHandle>,
    admitted: watch::Sender<AdmittedSidecars>,
}

/// Runs until SIGTERM, and leaves the ordinary rules behind.
pub async fn guard(args: &Guard) -> anyhow::Result<()> {
    let mut guard = RunningGuard::start(args)?;
    let mut terminate = signal(SignalKind::terminate())?;

    let mut servers = TaskSet::default();
    let (sender, mut tasks) = mpsc::channel(1);
    // An exit would leave the machine without the stored rules.
    if let Err(e) = guard.listen(&mut servers, sender) {
        tracing::error!("no sidecar can change the rules: {e:#}");
    }

    let warning = ThrottledWarning::default();
    loop {
        let pause = match guard.keeper.check().await {
            Ok(()) => TICK,
            Err(e) => {
                warning.log(format_args!(
                    "cannot install all rules, trying again: {e:#}"
                ));
                RETRY_INTERVAL
            }
        };

        tokio::select! {
            _ = terminate.recv() => return guard.keeper.finish(),
            () = sleep(pause) => {}
            Some(PendingTask { task, answer }) = tasks.recv() => {
                let result = guard.carry_out(task).await;
                // A sidecar that has gone sends its whole list when it is back.
                let _ = answer.send(match result {
                    Ok(()) => GuardAnswer::Done,
                    Err(e) => GuardAnswer::Failed(format!("{e:#}")),
                });
            }
        }
    }
}

fn admitted_by(settings: &GuardSettings) -> AdmittedSidecars {
    AdmittedSidecars {
        proxy_user: settings.proxy_user,
        config: settings.config.clone(),
    }
}

fn start_mirror(config: &Config) -> Option<MirrorHandle> {
    mirror::start(config).unwrap_or_else(|e| {
        tracing::error!("the host's firewall may not filter the calls to enrolled ports: {e:#}");
        None
    })
}

impl RunningGuard<'_> {
    fn start(args: &Guard) -> anyhow::Result<RunningGuard<'_>> {
        let mut state = GuardState::at(Path::new(STATE_DIRECTORY));
        let (settings, lists) = state.start(&args.config_file)?;
        let firewall = args
            .firewall
            .or_else(super::working_firewall)
            .context(super::NO_FIREWALL)?;

        Ok(RunningGuard {
            files: &args.config_file,
            firewall,
            state,
            keeper: RuleKeeper::new(&settings, lists, firewall),
            mirror: start_mirror(&settings.config),
            admitted: watch::Sender::new(admitted_by(&settings)),
        })
    }

    /// With the scope `all` there is only the reload to serve, if the unit has made a directory.
    fn listen(
        &self,
        servers: &mut TaskSet,
        tasks: mpsc::Sender<PendingTask>,
    ) -> anyhow::Result<()> {
        if self.keeper.config().scope == Scope::All && !Path::new(GUARD_DIRECTORY).exists() {
            return Ok(());
        }

        let listener = server::listen(Path::new(GUARD_SOCKET))?;
        servers.spawn(server::serve(
            listener,
            self.admitted.subscribe(),
            tasks.clone(),
        ));
        let listener = server::listen(Path::new(REFRESH_SOCKET))?;
        servers.spawn(server::serve_refreshes(listener, tasks));
        Ok(())
    }

    async fn carry_out(&mut self, task: GuardTask) -> anyhow::Result<()> {
        match task {
            GuardTask::Reload => self.reload().await,
            GuardTask::Refresh => self.keeper.refresh().await,
            GuardTask::Admit { workload, peer } => self.admit(&workload, peer).await,
            GuardTask::Change { workload, request } => {
                // The request may have waited behind a reload.
                let workloads = &self.keeper.config().workloads;
                let is_listed = workloads.iter().any(|it| it.name == workload);
                ensure!(is_listed, "its configuration has no workload {workload}");

                match request {
                    GuardRequest::Intercept(update) => self.intercept(&workload, update).await,
                    GuardRequest::Release => self.release(&workload).await,
                }
            }
        }
    }

    /// All sidecars have one user. So where there are several, each must run in its own unit.
    async fn admit(&mut self, workload: &str, peer: GuardPeer) -> anyhow::Result<()> {
        self.keeper.refresh().await?;

        let is_alone = self.keeper.config().workloads.len() == 1;
        let is_known = self.keeper.knows_sidecar(workload)
            && (peer.is_root() || runs_as_sidecar(peer.pid, workload));
        ensure!(
            is_alone || is_known,
            "it cannot tell this sidecar from the others, unless that runs in the cgroup v2 of {}",
            sidecar_unit(workload)
        );
        Ok(())
    }

    /// The stored lists of removed workloads go last, so that a failed reload can be taken back.
    async fn reload(&mut self) -> anyhow::Result<()> {
        let settings = GuardSettings::read(self.files).context("the former rules stay")?;
        ensure!(
            settings.config.scope == Scope::All || self.firewall == Firewall::Nftables,
            "the scope mesh needs nftables, and it has started with {}: restart it",
            self.firewall.name()
        );

        match &self.mirror {
            Some(mirror) => mirror.set_config(&settings.config),
            None => self.mirror = start_mirror(&settings.config),
        }
        self.admitted.send_replace(admitted_by(&settings));
        self.state.load_lists(&settings, self.keeper.lists_mut());
        self.keeper.reconfigure(&settings).await?;

        self.state.adopt(&settings);
        tracing::info!(
            workloads = settings.workloads().count(),
            "reloaded the configuration"
        );
        Ok(())
    }

    async fn intercept(
        &mut self,
        workload: &str,
        update: InterceptionUpdate,
    ) -> anyhow::Result<()> {
        let workloads = self.keeper.config().workloads.clone();
        let lists = self.keeper.lists_mut();
        let applied = lists::apply_update(lists, &workloads, workload, update)?;

        let store = self.state.store(workload);
        let stored = store.save_change(&lists[workload], &applied.change);
        self.install_change(workload, &applied.change, stored)
            .await?;

        match applied.conflict {
            Some(conflict) => bail!(conflict),
            None => Ok(()),
        }
    }

    async fn release(&mut self, workload: &str) -> anyhow::Result<()> {
        let stored = self.state.store(workload).forget();
        let change = InterceptionChange {
            changes_rules: self.keeper.lists_mut().remove(workload).is_some(),
            ..InterceptionChange::default()
        };
        self.install_change(workload, &change, stored).await
    }

    /// The disk has come first, so a crash never takes back what the kernel has had. The kernel
    /// gets the change also if the disk has failed.
    async fn install_change(
        &mut self,
        workload: &str,
        change: &InterceptionChange,
        stored: std::io::Result<()>,
    ) -> anyhow::Result<()> {
        self.keeper.install_change(workload, change).await?;
        stored.with_context(|| {
            format!(
                "the kernel has the change, but a reboot would undo it: cannot write to \
                 {STATE_DIRECTORY}"
            )
        })
    }
}
