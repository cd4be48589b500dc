//! What a control plane needs to exist.

use super::Node;
use anyhow::{Context, Result, anyhow};
use ikada_admission::{DefaultsOptions, Settings, ensure_defaults};
use ikada_model::now;
use ikada_world::{Command, ProposeError, Reason, Replicator};
use ikada_zone_state::zones;
use std::time::Duration;

/// Attempts to make default resources while others write too.
const DEFAULT_ATTEMPTS: usize = 5;
/// Pause before what a control plane needs is tried again.
const DEFAULTS_RETRY: Duration = Duration::from_secs(1);

impl Node {
    /// What a control plane needs to exist is made once per process, by the node that leads: at
    /// once, or when this one comes to lead. A cluster that cannot write at the moment does not
    /// keep a node that has caught up from serving.
    pub(super) async fn defaults(&self) {
        let mut leads = self.store.leadership();
        if *leads.borrow_and_update() {
            match self.ensure_defaults().await {
                Ok(()) => return,
                Err(error) => tracing::warn!("{error:#}, trying again"),
            }
        } else {
            // This node has caught up. What somebody deletes later does not come back with a new
            // leader.
            let missing =
                ensure_defaults(&self.defaults_options(), &self.store.world(), now()).await;
            if missing.is_ok_and(|missing| missing.is_empty()) {
                return;
            }
        }
        let node = self.clone();
        let stop = self.stop.clone();
        self.tracker.spawn(async move {
            let made = async {
                loop {
                    tokio::time::sleep(DEFAULTS_RETRY).await;
                    if leads.wait_for(|leads| *leads).await.is_err() {
                        return;
                    }
                    match node.ensure_defaults().await {
                        Ok(()) => return,
                        Err(error) => tracing::warn!("{error:#}, trying again"),
                    }
                }
            };
            tokio::select! {
                () = stop.cancelled() => {}
                () = made => {}
            }
        });
    }

    fn defaults_options(&self) -> DefaultsOptions {
        let c = self.agreement.current();
        DefaultsOptions {
            settings: Settings {
                mode: zones::mode(c.mode, &self.store.world()),
                ..self.api_options("").admission()
            },
            skip_tenant_resources: c.skip_tenant_resources,
            // On Kubernetes, the default Mesh is a custom resource.
            skip_mesh_creation: c.skip_mesh_creation || c.kubernetes.is_some(),
            skip_hostname_generators: c.skip_hostname_generators,
            user_tokens: true,
            bootstrap_admin_token: c.api.bootstrap_admin_token && c.api.user_token_issuer,
        }
    }

    /// Makes what a control plane needs to exist. Another node may do the same meanwhile.
    async fn ensure_defaults(&self) -> Result<()> {
        let options = self.defaults_options();
        for _ in 0..DEFAULT_ATTEMPTS {
            let world = self
                .store
                .linearizable()
                .await
                .context("cannot read the store")?;
            let missing = ensure_defaults(&options, &world, now())
                .await
                .map_err(|e| anyhow!("cannot create the default resources: {e}"))?;
            if missing.is_empty() {
                return Ok(());
            }
            for ensure in missing {
                match self
                    .store
                    .propose(Command {
                        id: self.store.new_id(),
                        ops: ensure.ops,
                    })
                    .await
                {
                    Ok(_) => tracing::info!(what = ensure.what, "created"),
                    Err(ProposeError::Rejected(r))
                        if matches!(r.reason, Reason::AlreadyExists | Reason::Conflict) => {}
                    Err(e) => {
                        return Err(e).with_context(|| format!("cannot create {}", ensure.what));
                    }
                }
            }
        }
        Err(anyhow!(
            "cannot create the default resources: other nodes keep writing them"
        ))
    }
}
