//! Starts the audit log, and creates the default role and binding.

use super::Node;
use anyhow::Result;
use ikada_access::{audit::Audit, rbac::Rbac};
use ikada_api::auth::AnonymousAccess;
use ikada_config::Config;
use ikada_model::{Kind, labels};
use ikada_profiler::Tasks;
use ikada_raft::RaftStore;
use ikada_world::{Op, ProposeError, Replicator};
use std::{sync::Arc, time::Duration};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// How often a node looks whether the defaults are missing and can be written.
const DEFAULTS_INTERVAL: Duration = Duration::from_secs(1);

/// The settings of RBAC, if it is on.
pub(super) fn rbac(config: &Config) -> Option<Rbac> {
    let access = &config.access_control;
    let anonymous_writes = config.api.anonymous_access == AnonymousAccess::Write;
    access.uses_rbac.then(|| Rbac {
        anonymous_writes,
        ..access.rbac.clone()
    })
}

/// Opens the audit files, if there are any.
pub(super) fn open_audit(config: &Config, hostname: &str) -> Result<Option<Arc<Audit>>> {
    let name = if config.raft.name.is_empty() {
        hostname
    } else {
        config.raft.name.as_str()
    };
    Ok(Audit::open(&config.access_control.audit, name)?)
}

/// The task that writes every applied change to the audit log. It outlives the store, so that it
/// also sees the last entry.
pub(super) struct Recording {
    task: Option<JoinHandle<()>>,
    stop: CancellationToken,
}

impl Recording {
    pub(super) fn start(
        audit: Option<Arc<Audit>>,
        store: Arc<RaftStore>,
        tasks: &Tasks,
    ) -> Recording {
        if audit.is_none() && store.world().list(Kind::AccessAudit).next().is_some() {
            tracing::warn!(
                "an AccessAudit exists, but this node records nothing: set access.audit.backends"
            );
        }
        // The subscription is taken in any case, because it holds change sets in memory.
        let from_start = store.changes_from_start();
        let stop = CancellationToken::new();
        let task = audit.zip(from_start).map(|(audit, (world, changes))| {
            let stop = stop.clone();
            tokio::spawn(tasks.named("audit", async move {
                audit.follow(&*store, world, changes, stop).await
            }))
        });
        Recording { task, stop }
    }

    pub(super) async fn finish(self) {
        self.stop.cancel();
        if let Some(task) = self.task {
            task.await.ok();
        }
    }
}

impl Node {
    /// Creates the defaults now if possible, and otherwise when RBAC is on, this node leads, and
    /// all members know the kinds.
    pub(super) async fn access_defaults(&self, tasks: &Tasks) {
        self.create_access_defaults().await;
        let node = self.clone();
        self.spawn_until_stop(tasks, "default roles", async move {
            loop {
                crate::ticks::next(DEFAULTS_INTERVAL).await;
                node.create_access_defaults().await;
            }
        });
    }

    async fn create_access_defaults(&self) {
        let is_leader = *self.store.leadership().borrow();
        let Some(rbac) = rbac(&self.agreement.current())
            .filter(|_| is_leader && self.store.accepts(Kind::AccessRole))
        else {
            return;
        };
        let ops = rbac.defaults(&self.store.world());
        if ops.is_empty() {
            return;
        }
        // A new leader may not have applied everything yet.
        let Some(mut ops) = self
            .store
            .linearizable()
            .await
            .ok()
            .map(|world| rbac.defaults(&world))
            .filter(|ops| !ops.is_empty())
        else {
            return;
        };

        // They get the labels of a client's write, so that applying an export changes nothing.
        let config = self.agreement.current();
        for op in &mut ops {
            if let Op::Put(put) = op {
                let spec = put.spec.value();
                let kind = put.key.kind;
                labels::compute(config.mode, &config.zone, kind, "", spec, &mut put.labels);
            }
        }
        match self.store.propose_ops(ops).await {
            Ok(_) => tracing::info!(
                what = "AccessRole \"admin\" and AccessRoleBinding \"default\"",
                "created"
            ),
            Err(ProposeError::Rejected(_)) => {}
            Err(error) => tracing::warn!(%error, "default roles cannot be created, trying again"),
        }
    }
}
