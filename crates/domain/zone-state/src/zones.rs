//! What is stored about the link between a zone and its global: whether the zone is a member, whom
//! each side has heard last, and whether this side was restored. All are resources of the internal
//! kind `Config`, which never leave their cluster. Links follow them at once.

use crate::{
    CLUSTER_ID,
    holds::{self, HoldReason},
};
pub use ikada_api_types::{
    incarnation::{self, Incarnation},
    zone::{GlobalAccess, ProbeResult},
};
use ikada_model::{Json, Key, Kind, Labels, Mode, labels};
use ikada_world::{Expect, Op, Put, World};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::sync::LazyLock;

const MEMBERSHIP: &str = "ikada-sync-membership";
const RENEWED_TOKEN: &str = "ikada-sync-token";
const DATA_OWNER: &str = "ikada-sync-lineage";
/// GlobalSecrets that each cluster has for itself, by how their names begin.
const PRIVATE_PREFIXES: [&str; 2] = ["user-token-signing-key", "zone-token-signing-key"];
/// The same, by their names.
const PRIVATE_NAMES: [&str; 4] = [
    "envoy-admin-ca",
    "admin-user-token",
    "inter-cp-ca",
    "user-token-revocations",
];

/// What an operator has decided about a zone.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "camelCase")]
pub enum Membership {
    /// It syncs with a global.
    Joined(GlobalAccess),
    /// It stands alone, whatever its configuration says.
    Left,
}

/// What is known of the other side of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Peer {
    /// The one connection that may write what the other side sends.
    pub session: String,
    /// Id of the cluster that it has last sent all its resources to: another one than this when the
    /// record is from a backup.
    pub heard_by: String,
    /// The [version of the histories](crate::history::version) here at that time.
    pub heard_in: u64,
    /// Id of its Raft cluster; empty for Kuma.
    pub cluster: String,
    /// Of a zone: the clusters that its name belongs to. Empty for zones that name no lineage.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lineage: Vec<String>,
    /// Clusters that this incarnation has replaced are refused. A global notes only the recoveries
    /// of a zone, because the restore of a zone may be a test that happened to connect while the
    /// zone was away.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<Incarnation>,
    /// Of a global: its `kuma-cluster-id`, which a backup keeps.
    pub deployment: String,
    /// The id of another global that has answered in its place, and of which nothing is taken.
    pub stranger: String,
    /// Why some of what it sends is not applied here.
    #[serde(rename = "doubt", with = "holds::stored")]
    pub hold: Option<HoldReason>,
    /// An operator has said that it is right as it is.
    pub confirmed: bool,
    /// Of a global: what the zone had before it joined is not deleted if the global lacks it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_own: bool,
}

/// Whose data this is. A backup takes the record along, and so a restored cluster finds the id of
/// another one in it.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DataOwner {
    /// The Raft cluster that may send to a Kuma, which deletes whatever it is not sent.
    pub cluster: String,
    /// The one that has the data now. It takes that place when an operator confirms.
    pub(crate) holder: String,
}

pub(crate) fn read_record<T: DeserializeOwned>(world: &World, key: &Key) -> Option<T> {
    serde_json::from_str(world.get(key)?.spec.text()).ok()
}

/// Replaces the record of this very world.
pub(crate) fn put_record(world: &World, key: Key, record: &impl Serialize) -> Put {
    Put {
        expect: world
            .get(&key)
            .map_or(Expect::Absent, |r| Expect::Version(r.version)),
        ..put(key, record)
    }
}

fn put(key: Key, record: &impl Serialize) -> Put {
    Put::new(
        key,
        Labels::new(),
        Json::from_value(&serde_json::to_value(record).unwrap_or_default()),
    )
}

impl Peer {
    /// Of a zone on the global; of the global in a zone with `None`.
    pub fn key(zone: Option<&str>) -> Key {
        Key::new(
            Kind::Config,
            "",
            &zone.map_or_else(
                || "ikada-sync-global".to_owned(),
                |zone| format!("ikada-sync-zone-{zone}"),
            ),
        )
    }

    /// As it is stored.
    pub fn read(world: &World, zone: Option<&str>) -> Option<Peer> {
        read_record(world, &Peer::key(zone))
    }

    /// Replaces the record of this very world. That of a zone goes with the Zone.
    pub fn write(&self, world: &World, zone: Option<&str>) -> Op {
        Op::Put(Put {
            owner: zone.map(|zone| Key::new(Kind::Zone, "", zone)),
            ..put_record(world, Peer::key(zone), self)
        })
    }

    /// Whether a cluster may use the name of this zone. A Kuma names neither cluster nor lineage,
    /// and may use a name that no lineage has taken. A stored record may have only the cluster.
    pub fn allows(&self, cluster: &str, lineage: &[String]) -> bool {
        if self.lineage.is_empty() {
            lineage.is_empty() || self.cluster.is_empty() || lineage.contains(&self.cluster)
        } else {
            self.lineage
                .iter()
                .any(|id| id == cluster || lineage.contains(id))
        }
    }
}

/// Why the other side of a KDS connection is refused although it has the right data.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Superseded {
    /// A later cluster of its lineage has synced with this one.
    #[error(
        "the cluster {cluster} was replaced by the cluster {successor}. Stop its nodes; to use it \
         again, run `ikadactl cluster recover` on one of them"
    )]
    Replaced {
        /// The refused cluster.
        cluster: String,
        /// The cluster that has synced.
        successor: String,
    },
    /// It was restored with `--copy`.
    #[error(
        "this zone is a copy, and its name belongs to the original on this global. Run `ikadactl \
         zone leave` in the copy"
    )]
    Copy,
}

impl Peer {
    /// Checks the incarnation of a zone, if `own` is that of the global, and otherwise that of the
    /// global.
    ///
    /// # Errors
    /// The other side must not sync.
    pub fn check_incarnation(
        &self,
        offered: &Incarnation,
        own: Option<&Incarnation>,
    ) -> Result<(), Superseded> {
        // A frozen zone has not accepted the successor's state, so the operator may still undo the
        // restore.
        let is_undecided = own.is_none() && self.hold.is_some_and(HoldReason::freezes);
        if let Some(known) = self
            .incarnation
            .as_ref()
            .filter(|known| offered.is_replaced_by(known) && !is_undecided)
        {
            return Err(Superseded::Replaced {
                cluster: offered.cluster.clone(),
                successor: known.cluster.clone(),
            });
        }
        let is_foreign_copy = offered
            .copy()
            .is_some_and(|first| !self.lineage.iter().any(|id| id == first));
        if is_foreign_copy && own.is_some_and(|own| own.copy().is_none()) {
            Err(Superseded::Copy)
        } else {
            Ok(())
        }
    }
}

/// The token that the global has last given this zone in exchange for an older one.
pub fn renewed_token(world: &World) -> Option<String> {
    Some(
        world.find(Kind::Config, "", RENEWED_TOKEN)?.spec.value()["token"]
            .as_str()?
            .to_owned(),
    )
}

/// The records with the CA and the token by which a zone reaches its global.
pub fn credential_keys() -> [Key; 2] {
    [membership_key(), Key::new(Kind::Config, "", RENEWED_TOKEN)]
}

/// Stores the [`renewed_token`].
pub fn write_renewed_token(token: &str) -> Op {
    Op::Put(put(
        Key::new(Kind::Config, "", RENEWED_TOKEN),
        &serde_json::json!({"token": token}),
    ))
}

impl DataOwner {
    fn key() -> Key {
        Key::new(Kind::Config, "", DATA_OWNER)
    }

    /// As it is stored.
    pub fn read(world: &World) -> Option<DataOwner> {
        read_record(world, &DataOwner::key())
    }

    fn write(&self, world: &World) -> Op {
        Op::Put(put_record(world, DataOwner::key(), self))
    }

    /// Notes which cluster has the data, unless that is known.
    pub(crate) fn note(world: &World, holder: &str) -> Option<Op> {
        let cluster = match DataOwner::read(world) {
            Some(known) if known.holder == holder => return None,
            Some(known) => known.cluster,
            None => holder.to_owned(),
        };
        Some(
            DataOwner {
                cluster,
                holder: holder.to_owned(),
            }
            .write(world),
        )
    }
}

/// False for the keys and records of a cluster itself: they are neither sent nor taken.
pub fn may_cross(key: &Key) -> bool {
    match key.kind {
        Kind::Config => &*key.name == CLUSTER_ID,
        Kind::GlobalSecret => {
            !PRIVATE_NAMES.contains(&&*key.name)
                && !PRIVATE_PREFIXES
                    .iter()
                    .any(|prefix| key.name.starts_with(prefix))
        }
        _ => true,
    }
}

/// Whether resources of a kind have the same name on both sides, because others refer to them by
/// it.
pub fn keeps_name(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Mesh | Kind::Secret | Kind::GlobalSecret | Kind::Config
    )
}

pub(crate) fn membership_key() -> Key {
    Key::new(Kind::Config, "", MEMBERSHIP)
}

/// `None`: nobody has decided, and the configuration counts.
pub fn membership(world: &World) -> Option<Membership> {
    // Every request asks.
    static KEY: LazyLock<Key> = LazyLock::new(membership_key);
    read_record(world, &KEY)
}

/// The mode that holds now.
pub fn mode(configured: Mode, world: &World) -> Mode {
    match (configured, membership(world)) {
        (Mode::Zone { .. }, Some(decided)) => Mode::Zone {
            federated: decided != Membership::Left,
        },
        _ => configured,
    }
}

/// Whether a zone may sync: it has joined, or it has no mesh of its own to lose.
pub fn may_sync(world: &World) -> bool {
    let has_synced = world.get(&Peer::key(None)).is_some();
    match membership(world) {
        Some(decided) => decided != Membership::Left,
        None => world
            .list(Kind::Mesh)
            .all(|mesh| has_synced && mesh.label(labels::ORIGIN) == Some("global")),
    }
}

fn write_membership(membership: &Membership) -> Op {
    Op::Put(put(membership_key(), membership))
}

fn decide(membership: &Membership) -> Vec<Op> {
    // Without the record of the global nothing that an open link still proposes takes effect.
    vec![
        write_membership(membership),
        Op::Delete {
            key: Peer::key(None),
            expect: Expect::Any,
        },
    ]
}

/// Makes a zone a member. Its first sync deletes the meshes, and the resources of the other kinds
/// of the global alone, that the global lacks.
pub fn join(access: GlobalAccess) -> Vec<Op> {
    decide(&Membership::Joined(access))
}

/// [`join`], after which the zone takes nothing of another global than the one with this
/// `kuma-cluster-id`. A member of that very global gets a new link and keeps its record, by which
/// it notices a restore. Without `deletes_missing`, the deletions wait for [`confirm`].
pub fn join_deployment(
    world: &World,
    access: GlobalAccess,
    deployment: String,
    deletes_missing: bool,
) -> Vec<Op> {
    match Peer::read(world, None)
        .filter(|known| !deployment.is_empty() && known.deployment == deployment)
    {
        Some(known) => {
            let unlinked = Peer {
                session: String::new(),
                heard_by: String::new(),
                incarnation: None,
                keeps_own: !deletes_missing,
                ..known
            };
            vec![
                write_membership(&Membership::Joined(access)),
                unlinked.write(world, None),
            ]
        }
        // The former record is gone by then.
        None => join(access)
            .into_iter()
            .chain([Peer {
                deployment,
                keeps_own: !deletes_missing,
                ..Peer::default()
            }
            .write(&World::empty(), None)])
            .collect(),
    }
}

/// Ends the link of a zone. It keeps what it has.
pub fn leave() -> Vec<Op> {
    decide(&Membership::Left)
}

/// Says that the other side is right as it is: what it lacks is deleted here. `None`: nothing waits
/// for that.
pub fn confirm(world: &World, zone: Option<&str>) -> Option<Op> {
    let waits = |peer: &Peer| peer.hold.is_some() || peer.keeps_own || !peer.stranger.is_empty();
    let peer = Peer::read(world, zone).filter(waits)?;
    Some(
        Peer {
            confirmed: true,
            ..peer
        }
        .write(world, zone),
    )
}

/// Gives the name of a zone to another cluster (a Kuma: ""). The former one can write nothing more
/// under it.
pub fn move_name(world: &World, zone: &str, cluster: &str) -> Op {
    let lineage = Vec::from_iter((!cluster.is_empty()).then(|| cluster.to_owned()));
    Peer {
        cluster: cluster.to_owned(),
        lineage,
        ..Peer::default()
    }
    .write(world, Some(zone))
}

/// Says that this side is right after a restore: all Kumas are sent its state, and delete what it
/// lacks. `None`: it was not restored.
pub fn release(world: &World) -> Option<Op> {
    let restored = DataOwner::read(world).filter(|own| own.cluster != own.holder)?;
    Some(
        DataOwner {
            cluster: restored.holder.clone(),
            ..restored
        }
        .write(world),
    )
}
