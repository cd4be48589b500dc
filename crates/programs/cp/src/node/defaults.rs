//! What a control plane needs to exist.

use super::Node;
use anyhow::{Context, Result, anyhow, bail};
use ikada_admission::{
    DefaultsOptions, Ensure, Origin, Settings, WriteRequest, ensure_defaults, ensure_internal_keys,
};
use ikada_model::{Mode, Resource, Timestamp, now};
use ikada_pki::RENEWAL_CHECK_INTERVAL;
use ikada_profiler::Tasks;
use ikada_world::{ProposeError, Reason, Replicator};
use ikada_zone_state::zones;
use std::time::Duration;

/// Attempts to make default resources while others write too.
const DEFAULT_ATTEMPTS: usize = 5;
/// Pause before what a control plane needs is tried again.
const DEFAULTS_RETRY: Duration = Duration::from_secs(1);

/// Proposes what is missing. Another node may have been faster, which is no error.
async fn create(store: &dyn Replicator, missing: Vec<Ensure>) -> Result<()> {
    for Ensure { what, ops } in missing {
        if let Some(reason) = store.fitness().doubtful_clock {
            bail!("cannot create {what}: {reason}");
        }
        match store.propose_ops(ops).await {
            Ok(_) => tracing::info!(what, "created"),
            Err(ProposeError::Rejected(r))
                if matches!(r.reason, Reason::AlreadyExists | Reason::Conflict) => {}
            Err(e) => return Err(e).with_context(|| format!("cannot create {what}")),
        }
    }
    Ok(())
}

async fn reconcile_internal_keys(store: &dyn Replicator, now: Timestamp) -> Result<()> {
    if !*store.leadership().borrow() {
        return Ok(());
    }
    let missing = ensure_internal_keys(&store.world(), now).map_err(|e| anyhow!("{e}"))?;
    create(store, missing).await
}

/// Checks `defaults.resources` by the rules that need no store.
pub(super) fn validate(resources: &[Resource]) -> Result<()> {
    for resource in resources {
        let key = &resource.key;
        let request = WriteRequest::new(Origin::File, key, &resource.labels, &resource.spec);
        ikada_admission::admit_blocking(ikada_admission::Context::offline(), request)
            .map_err(|error| anyhow!("defaults.resources: {key}: {error}"))?;
    }
    Ok(())
}

impl Node {
    /// Whichever node leads a zone keeps its internal keys present and renewed.
    pub(super) fn run_internal_keys(&self, tasks: &Tasks) {
        if self.config.mode == Mode::Global {
            return;
        }
        let node = self.clone();
        let reconciling = async move {
            loop {
                crate::ticks::next(RENEWAL_CHECK_INTERVAL).await;
                if node.agreement.current().skip_tenant_resources {
                    continue;
                }
                if let Err(error) = reconcile_internal_keys(&*node.store, now()).await {
                    tracing::warn!("{error:#}, trying again");
                }
            }
        };
        self.spawn_until_stop(tasks, "internal keys", reconciling);
    }

    /// The defaults, which users may delete, are made once per process, by the node that leads: at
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
            resources: c.default_resources.clone(),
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
            create(&*self.store, missing).await?;
        }
        Err(anyhow!(
            "cannot create the default resources: other nodes keep writing them"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Key, Kind, Labels};
    use ikada_pki::{CertInfo, DEFAULT_CA_EXPIRY};
    use ikada_raft::{Options, RaftStore};
    use ikada_world::{Expect, Op, Put, secrets};

    fn key() -> Key {
        Key::new(Kind::GlobalSecret, "", ikada_ca::ENVOY_ADMIN_CA)
    }

    async fn reconciled_ca(store: &RaftStore, now: Timestamp) -> CertInfo {
        reconcile_internal_keys(store, now).await.unwrap();
        let data = secrets::data(store.world().get(&key()).unwrap()).unwrap();
        ikada_pki::parse_chain(&String::from_utf8(data).unwrap())
            .unwrap()
            .remove(0)
    }

    async fn write(store: &RaftStore, op: Op) {
        store.propose_ops(vec![op]).await.unwrap();
    }

    #[tokio::test]
    async fn the_leader_renews_and_restores_the_admin_ca_unless_it_is_the_operators() {
        let dir = tempfile::tempdir().unwrap();
        let store = RaftStore::open(Options::new(dir.path().join("data")))
            .await
            .unwrap();
        store.leadership().wait_for(|leads| *leads).await.unwrap();
        let late = Timestamp::from(now().system_time() + DEFAULT_CA_EXPIRY);
        let first = reconciled_ca(&store, now()).await;
        assert_eq!(reconciled_ca(&store, now()).await, first);

        let renewed = reconciled_ca(&store, late).await;
        assert_eq!(renewed.public_key, first.public_key);
        assert!(renewed.not_after > first.not_after);

        write(
            &store,
            Op::Delete {
                key: key(),
                expect: Expect::Any,
            },
        )
        .await;
        assert_ne!(
            reconciled_ca(&store, now()).await.public_key,
            first.public_key
        );
        assert!(store.world().mesh("default").is_none());

        let theirs = ikada_pki::identity_ca("corp", now().system_time()).unwrap();
        let spec = secrets::spec(theirs.bundle().as_bytes());
        write(&store, Op::Put(Put::new(key(), Labels::new(), spec))).await;
        let expected = ikada_pki::parse_chain(&theirs.cert_pem).unwrap().remove(0);
        assert_eq!(reconciled_ca(&store, late).await, expected);
        store.shutdown().await.unwrap();
    }
}
