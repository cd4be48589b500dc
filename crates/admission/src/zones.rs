//! What is stored about the link between a zone and its global: whether the zone is a member, whom each side has heard last, and whether this
//! side was restored. All are resources of the internal kind `Config`, which never leave their cluster. Links follow them at once.

use ikada_model::{Json, Key, Kind, Labels, Mode, labels};
use ikada_world::{Expect, Op, Put, World};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeSet;
use std::sync::LazyLock;

const MEMBERSHIP: &str = "ikada-sync-membership";
const LINEAGE: &str = "ikada-sync-lineage";

/// How a zone reaches its global. Each part counts where the configuration says nothing about it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GlobalAccess {
    /// `grpcs://host:port` of its nodes.
    pub addresses: Vec<String>,
    /// The CA of their certificates (PEM).
    pub ca_pem: String,
    /// A zone token with the scope `cp`.
    pub token: String,
    /// Any certificate is believed.
    pub skip_verify: bool,
}

/// The result of testing one address of a global from a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ProbeResult {
    /// The address that was dialled.
    pub address: String,
    /// Why the zone cannot sync through it.
    pub error: Option<String>,
    /// The global has accepted the zone's token, or requires none.
    pub token_checked: bool,
    /// The global's `kuma-cluster-id`. Kuma and earlier versions do not send it.
    pub global_cluster_id: Option<String>,
}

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
    /// Id of the cluster that it has last sent all its resources to: another one than this when the record is from a backup.
    pub heard_by: String,
    /// Id of its Raft cluster; empty for Kuma.
    pub cluster: String,
    /// Of a global: its `kuma-cluster-id`, which a backup keeps.
    pub deployment: String,
    /// The id of another global that has answered in its place, and of which nothing is taken.
    pub stranger: String,
    /// Why what it lacks is not deleted here; empty when it is.
    pub doubt: String,
    /// While there is a doubt: hashes of the keys that it lacks. What else it lacks at the next link, it has deleted. `None`: not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<BTreeSet<u64>>,
    /// An operator has said that it is right as it is.
    pub confirmed: bool,
}

/// Whose data this is. A backup takes the record along, and so a restored cluster finds the id of another one in it.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Lineage {
    /// The Raft cluster that may send to a Kuma, which deletes whatever it is not sent.
    pub cluster: String,
    /// The one that has the data now. It takes that place when an operator confirms.
    holder: String,
}

fn read<T: DeserializeOwned>(world: &World, key: &Key) -> Option<T> {
    serde_json::from_str(world.get(key)?.spec.text()).ok()
}

fn put(key: Key, record: &impl Serialize) -> Put {
    Put::new(key, Labels::new(), Json::from_value(&serde_json::to_value(record).unwrap_or_default()))
}

impl Peer {
    /// Of a zone on the global; of the global in a zone with `None`.
    pub fn key(zone: Option<&str>) -> Key {
        Key::new(Kind::Config, "", &zone.map_or_else(|| "ikada-sync-global".to_owned(), |zone| format!("ikada-sync-zone-{zone}")))
    }

    /// As it is stored.
    pub fn read(world: &World, zone: Option<&str>) -> Option<Peer> {
        read(world, &Peer::key(zone))
    }

    /// Replaces the record of this very world. That of a zone goes with the Zone.
    pub fn write(&self, world: &World, zone: Option<&str>) -> Op {
        let key = Peer::key(zone);
        let expect = world.get(&key).map_or(Expect::Absent, |r| Expect::Version(r.version));
        Op::Put(Put { expect, owner: zone.map(|zone| Key::new(Kind::Zone, "", zone)), ..put(key, self) })
    }
}

impl Lineage {
    fn key() -> Key {
        Key::new(Kind::Config, "", LINEAGE)
    }

    /// As it is stored.
    pub fn read(world: &World) -> Option<Lineage> {
        read(world, &Lineage::key())
    }

    fn write(&self, world: &World) -> Op {
        let expect = world.get(&Lineage::key()).map_or(Expect::Absent, |r| Expect::Version(r.version));
        Op::Put(Put { expect, ..put(Lineage::key(), self) })
    }

    /// Notes which cluster has the data, unless that is known.
    pub fn note(world: &World, holder: &str) -> Option<Op> {
        let cluster = match Lineage::read(world) {
            Some(known) if known.holder == holder => return None,
            Some(known) => known.cluster,
            None => holder.to_owned(),
        };
        Some(Lineage { cluster, holder: holder.to_owned() }.write(world))
    }
}

/// `None`: nobody has decided, and the configuration counts.
pub fn membership(world: &World) -> Option<Membership> {
    // Every request asks.
    static KEY: LazyLock<Key> = LazyLock::new(|| Key::new(Kind::Config, "", MEMBERSHIP));
    read(world, &KEY)
}

/// The mode that holds now.
pub fn mode(configured: Mode, world: &World) -> Mode {
    match (configured, membership(world)) {
        (Mode::Zone { .. }, Some(decided)) => Mode::Zone { federated: decided != Membership::Left },
        _ => configured,
    }
}

/// Whether a zone may sync: it has joined, or it has no mesh of its own to lose.
pub fn may_sync(world: &World) -> bool {
    let has_synced = world.get(&Peer::key(None)).is_some();
    match membership(world) {
        Some(decided) => decided != Membership::Left,
        None => world.list(Kind::Mesh).all(|mesh| has_synced && mesh.label(labels::ORIGIN) == Some("global")),
    }
}

fn write_membership(membership: &Membership) -> Op {
    Op::Put(put(Key::new(Kind::Config, "", MEMBERSHIP), membership))
}

fn decide(membership: &Membership) -> Vec<Op> {
    // Without the record of the global nothing that an open link still proposes takes effect.
    vec![write_membership(membership), Op::Delete { key: Peer::key(None), expect: Expect::Any }]
}

/// Makes a zone a member. Its first sync deletes the meshes, and the resources of the other kinds of the global alone, that the global lacks.
pub fn join(access: GlobalAccess) -> Vec<Op> {
    decide(&Membership::Joined(access))
}

/// [`join`], after which the zone takes nothing of another global than the one with this `kuma-cluster-id`. A member of that very global gets a new
/// link and keeps its record, by which it notices a restore.
pub fn join_deployment(world: &World, access: GlobalAccess, deployment: String) -> Vec<Op> {
    match Peer::read(world, None).filter(|known| !deployment.is_empty() && known.deployment == deployment) {
        Some(known) => {
            let unlinked = Peer { session: String::new(), heard_by: String::new(), ..known };
            vec![write_membership(&Membership::Joined(access)), unlinked.write(world, None)]
        }
        // The former record is gone by then.
        None => join(access).into_iter().chain([Peer { deployment, ..Peer::default() }.write(&World::empty(), None)]).collect(),
    }
}

/// Ends the link of a zone. It keeps what it has.
pub fn leave() -> Vec<Op> {
    decide(&Membership::Left)
}

/// Says that the other side is right as it is: what it lacks is deleted here. `None`: nothing waits for that.
pub fn confirm(world: &World, zone: Option<&str>) -> Option<Op> {
    let peer = Peer::read(world, zone).filter(|peer| !peer.doubt.is_empty() || !peer.stranger.is_empty())?;
    Some(Peer { confirmed: true, ..peer }.write(world, zone))
}

/// Says that this side is right after a restore: all Kumas are sent its state, and delete what it lacks. `None`: it was not restored.
pub fn release(world: &World) -> Option<Op> {
    let restored = Lineage::read(world).filter(|own| own.cluster != own.holder)?;
    Some(Lineage { cluster: restored.holder.clone(), ..restored }.write(world))
}
