//! The settings of the cluster that a restored or recovered one was made of. They are in the
//! records that its members published.

use super::{identity::Identity, instances::Record};
use anyhow::{Result, ensure};
use ikada_config::{Config, shared::SharedValues};
use ikada_enroll::ClusterSettings;
use ikada_installer::FormerCluster;
use ikada_raft::{Lineage, RaftStore};
use ikada_world::{Replicator, World};

/// The name of a zone that sets none.
const UNNAMED_ZONE: &str = "default";

/// The records of the cluster that ran last, the newest first. The record of a removed member stays
/// in the store, so only `members` count, if they are known.
fn latest_records(world: &World, members: &[u64]) -> Vec<Record> {
    let all = Record::newest_first(world);
    let cluster = all.first().map(|(_, newest)| newest.cluster.clone());

    all.into_iter()
        .filter(|(node, _)| members.is_empty() || members.contains(node))
        .map(|(_, record)| record)
        .filter(|record| Some(&record.cluster) == cluster.as_ref())
        .collect()
}

fn unnamed_zone() -> Identity {
    Identity::Zone {
        name: UNNAMED_ZONE.to_owned(),
    }
}

/// What `init --restore` takes from the world of a backup.
pub fn read(world: &World, members: &[u64]) -> FormerCluster {
    let records = latest_records(world, members);
    let first_member = members.first().copied().unwrap_or_default();
    let identity = Identity::of_cluster(world, &unnamed_zone(), first_member);
    let setup = records.first().map(|record| record.setup.clone());
    let setup = setup.unwrap_or_default();

    let host = |record: &Record| {
        let url: http::Uri = record.client_url.as_ref()?.parse().ok()?;
        Some(url.host()?.to_owned())
    };
    let mut accesses = records.iter().map(|record| &record.global_access);
    let global_access = accesses.find(|access| !access.addresses.is_empty());

    FormerCluster {
        settings: ClusterSettings {
            is_global: identity == Identity::Global,
            zone: match identity {
                Identity::Zone { name } if name != UNNAMED_ZONE => Some(name),
                _ => None,
            },
            tls_names: setup.tls_names,
            profile: setup.profile,
            files: setup.files,
            ..ClusterSettings::default()
        },
        members: records.iter().map(|it| it.settings.clone()).collect(),
        global_access: global_access.cloned().unwrap_or_default(),
        hosts: records.iter().filter_map(host).collect(),
    }
}

/// Fails at the first start of a restored or recovered cluster, if this node would allow more than
/// the old one did, or has lost its name. Once the node has published its record, its settings can
/// change like any others.
pub fn require_same_access(store: &RaftStore, config: &Config) -> Result<()> {
    let world = store.world();
    let cluster = store.cluster_id().to_string();
    let newest = Record::newest_first(&world).into_iter().next();
    if newest.is_none_or(|(_, record)| record.cluster == cluster) {
        return Ok(());
    }

    let lineage = Lineage::read(&world, store.cluster_id());
    let records = latest_records(&world, &lineage.source_members);
    let settings: Vec<&SharedValues> = records.iter().map(|record| &record.settings).collect();
    let mut needed = config.weaker_access(&settings);

    let own = Identity::of(config);
    let is_copy = lineage.predecessors.is_empty();
    if own == unnamed_zone() && !is_copy {
        match Identity::of_cluster(&world, &own, store.node_id()) {
            Identity::Global => needed.insert("mode".to_owned(), "global".into()),
            Identity::Zone { name } if name == UNNAMED_ZONE => None,
            Identity::Zone { name } => needed.insert("multizone.zone.name".to_owned(), name.into()),
        };
    }

    let lines: String = needed
        .iter()
        .map(|(key, value)| format!("\n  {key}: {value}"))
        .collect();
    ensure!(
        needed.is_empty(),
        "this node does not serve, because it lacks settings of the cluster whose data it has. Add \
         them, or install the Helm chart with its former values. You can change them after the \
         first start:{lines}"
    );
    Ok(())
}
