//! `ikada-dp firewall`: installs the rules and keeps them in place.
//!
//! With nftables the rules exist twice. The ordinary table outlives this process. A second table
//! belongs to the `holder`, and the kernel skips it in another program's `flush ruleset`. So
//! neither a restart of nftables nor one of ours leaves a gap. iptables has no such tables: there
//! the rules are probed four times a second, and reinstalled when they are gone.
//!
//! `startup` reads the configuration and the stored list. The `keeper` installs the rules, and
//! again when the machine changes. With the scope `mesh` it also takes the sidecar's list.

mod holder;
mod keeper;
mod startup;

use crate::{
    args::Guard,
    config::Scope,
    host_firewall::mirror,
    interception::{
        GUARD_SOCKET, InterceptionStore, STATE_DIRECTORY,
        protocol::{GuardAnswer, GuardRequest},
        server::{self, PendingRequest},
    },
};
use anyhow::Context;
use ikada_dp_common::{logging::ThrottledWarning, tasks::TaskSet};
use keeper::RuleKeeper;
use startup::GuardStartup;
use std::{path::Path, time::Duration};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::sleep,
};

const TICK: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const ROOT: u32 = 0;

/// Runs until SIGTERM, and leaves the ordinary rules behind.
pub async fn guard(args: &Guard) -> anyhow::Result<()> {
    let mut store = InterceptionStore::at(STATE_DIRECTORY);
    let startup = GuardStartup::read(&args.config_file, &mut store)?;
    let firewall = args
        .firewall
        .or_else(super::working_firewall)
        .context(super::NO_FIREWALL)?;
    let mut terminate = signal(SignalKind::terminate())?;

    let mut tasks = TaskSet::default();
    let (sender, mut requests) = mpsc::channel(1);
    if startup.config.scope == Scope::Mesh {
        let users = vec![ROOT, startup.proxy_user];
        // An exit would leave the machine without the stored rules.
        match server::listen(Path::new(GUARD_SOCKET)) {
            Ok(listener) => tasks.spawn(server::serve(listener, users, sender)),
            Err(e) => tracing::error!("no sidecar can change the rules: {e:#}"),
        }
    }

    if let Err(e) = mirror::start(&startup.config) {
        tracing::error!("the host's firewall may not filter the calls to enrolled ports: {e:#}");
    }

    let mut keeper = RuleKeeper::new(startup, firewall);
    let warning = ThrottledWarning::default();
    loop {
        let pause = match keeper.check().await {
            Ok(()) => TICK,
            Err(e) => {
                warning.log(format_args!(
                    "cannot install all rules, trying again: {e:#}"
                ));
                RETRY_INTERVAL
            }
        };

        tokio::select! {
            _ = terminate.recv() => return keeper.finish(),
            () = sleep(pause) => {}
            Some(PendingRequest { request, answer }) = requests.recv() => {
                let result = carry_out(request, &mut keeper, &mut store).await;
                // A sidecar that has gone sends its whole list when it is back.
                let _ = answer.send(match result {
                    Ok(()) => GuardAnswer::Done,
                    Err(e) => GuardAnswer::Failed(format!("{e:#}")),
                });
            }
        }
    }
}

/// The disk comes first, so a crash never takes back what the kernel has had. The kernel gets the
/// change also if the disk fails.
async fn carry_out(
    request: GuardRequest,
    keeper: &mut RuleKeeper,
    store: &mut InterceptionStore,
) -> anyhow::Result<()> {
    let (stored, change) = match request {
        GuardRequest::Intercept(update) => {
            let (list, change) = keeper.update_list(update)?;
            (store.save_change(list, &change), change)
        }
        GuardRequest::Release => (store.forget(), keeper.drop_list()),
    };

    keeper.install_change(&change).await?;
    stored.with_context(|| {
        format!("the kernel has the change, but a reboot would undo it: cannot write to {STATE_DIRECTORY}")
    })
}
