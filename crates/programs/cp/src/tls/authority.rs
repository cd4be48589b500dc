//! The CA of the servers in the replicated state: a resource of the internal kind `Config`, which
//! no interface shows. It is written by ordinary commands, so nodes of former versions keep it too,
//! and it is part of every copy.

use anyhow::{Context, Result, anyhow};
use ikada_ca::node_ca::{NodeCa, NodeCaRole};
use ikada_model::{Json, Key, Labels};
use ikada_pki::CLUSTER_CA_EXPIRY;
use ikada_world::{Change, ChangeSet, Expect, Op, ProposeError, Put, Replicator, World};
use std::time::SystemTime;

/// Attempts to write it while others do.
const ATTEMPTS: usize = 5;

fn key() -> Key {
    NodeCaRole::Servers.key()
}

/// The record and its version. Errors: it is there and cannot be read; then nobody may replace it.
fn record(world: &World) -> Result<Option<(NodeCa, u64)>> {
    let Some(resource) = world.get(&key()) else {
        return Ok(None);
    };
    let record = serde_json::from_str(resource.spec.text())
        .map_err(|_| anyhow!("the serving CA cannot be read: a newer version wrote it"))?;
    Ok(Some((record, resource.version)))
}

pub(super) fn read(world: &World) -> Result<Option<NodeCa>> {
    Ok(record(world)?.map(|(record, _)| record))
}

/// Whether something changed about it.
pub(super) fn changed(changes: &ChangeSet) -> bool {
    changes
        .policy
        .iter()
        .filter_map(Change::key)
        .any(|k| *k == key())
}

async fn write(
    store: &dyn Replicator,
    record: &NodeCa,
    expect: Expect,
) -> Result<(), ProposeError> {
    let spec = Json::from_value(&serde_json::to_value(record).unwrap_or_default());
    let ops = vec![Op::Put(Put {
        expect,
        ..Put::new(key(), Labels::new(), spec)
    })];
    store.propose_ops(ops).await.map(drop)
}

/// Renews the CA if it is due and this node leads.
pub(super) async fn renew(store: &dyn Replicator, now: SystemTime) -> Result<()> {
    if !*store.leadership().borrow() || store.fitness().doubtful_clock.is_some() {
        return Ok(());
    }
    let Some((stored, version)) = record(&store.world())? else {
        return Ok(());
    };
    let pair = stored.issuer();
    let Some(renewed) = pair.renewed_ca(CLUSTER_CA_EXPIRY, now)? else {
        return Ok(());
    };

    let record = NodeCa {
        cert: renewed.cert_pem,
        key: renewed.key_pem,
        pinned: stored.pinned.clone().or(Some(pair.cert_pem)),
        ..stored
    };
    write(store, &record, Expect::Version(version))
        .await
        .context("cannot renew the serving CA")?;
    tracing::warn!(
        "renewed the serving CA with the same key; replace the copies of kuma-cp.crt that you have \
         made (docs/reference/timers.md)"
    );
    Ok(())
}

/// Makes the CA if there is none, and has it adopted if that is wanted. Of several nodes that try
/// at once one succeeds, and all get the same.
async fn settle(store: &dyn Replicator, adopt: bool) -> Result<NodeCa, ProposeError> {
    let mut lost = None;
    for _ in 0..ATTEMPTS {
        let world = store.linearizable().await?;
        let failed = |e: anyhow::Error| ProposeError::Unavailable(format!("{e:#}"));
        let (record, expect) = match record(&world).map_err(failed)? {
            Some((record, _)) if record.adopted || !adopt => return Ok(record),
            Some((record, version)) => (
                NodeCa {
                    adopted: true,
                    ..record
                },
                Expect::Version(version),
            ),
            None => {
                if let Some(reason) = store.fitness().doubtful_clock {
                    return Err(ProposeError::Unavailable(reason));
                }
                let name = uuid::Uuid::new_v4().simple().to_string();
                let pair =
                    ikada_pki::server_ca(&name, SystemTime::now()).map_err(|e| failed(e.into()))?;
                (
                    NodeCa {
                        adopted: adopt,
                        ..NodeCa::new(pair)
                    },
                    Expect::Absent,
                )
            }
        };
        match write(store, &record, expect).await {
            Ok(()) => {
                tracing::info!(adopted = adopt, "stored the serving CA");
                return Ok(record);
            }
            Err(e @ ProposeError::Rejected(_)) => lost = Some(e),
            Err(e) => return Err(e),
        }
    }
    Err(lost.unwrap_or_else(|| {
        ProposeError::Unavailable("other nodes keep writing the serving CA".to_owned())
    }))
}

/// Makes the CA if there is none.
pub(super) async fn ensure(store: &dyn Replicator) -> Result<()> {
    if record(&store.world())?.is_some() {
        return Ok(());
    }
    settle(store, false)
        .await
        .map(|_| ())
        .context("cannot create the serving CA")
}

/// Has every node show a certificate of the CA, also those whose proxies were told to trust
/// something else. Gives the CA (PEM).
pub async fn adopt(store: &dyn Replicator) -> Result<String, ProposeError> {
    Ok(settle(store, true).await?.cert)
}
