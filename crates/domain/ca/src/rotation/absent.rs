//! Stores who holds a credential without being registered: a proxy whose resource the control plane
//! has deleted, as it does during a reboot, and an enrollment token.
//!
//! Each is a resource of the internal kind `Config`. That of a proxy is written by the command that
//! deletes the proxy, so a rotation always sees one of the two. A global writes its own for the
//! copies of its zones' proxies, because it has the keys of their tokens.
//!
//! A record counts while its token is valid and its proxy is not back. The leader deletes the
//! others, and those beyond the limit of their [`Standing`].

use super::{KeyReceipt, progress::shown_name};
use ikada_model::{Json, Key, Kind, Labels, Mode, ProxyId, ProxyKind, Resource, Timestamp};
use ikada_pki::token::{KeyScope, Revocations};
use ikada_world::{Expect, Op, Put, World, secrets};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

const PREFIX: &str = "ikada-absent-";
/// How long a proxy is remembered whose credential has no known end, such as a cloud identity.
const DEFAULT_VALIDITY: Duration = Duration::from_secs(30 * 24 * 3600);
/// A longer record is not written. A zone decides what is in the receipts of its proxies.
pub const MAX_RECORD_BYTES: usize = 2048;

/// What a rotation does about a holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// It follows by itself when it returns.
    Awaited,
    /// It could not follow anyway.
    Named,
    /// An enrollment token, which only the operator can replace.
    Enrollment,
}

impl Standing {
    /// Each has its own, so that many of one kind displace none of another.
    fn max_records(self) -> usize {
        match self {
            Standing::Awaited => 10_000,
            Standing::Named => 200,
            Standing::Enrollment => 500,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// As the operator knows it.
    name: String,
    /// It is empty for an ingress or an egress.
    mesh: String,
    /// The kind and the stored name of a proxy. An enrollment token has none.
    proxy: Option<(ProxyKind, String)>,
    receipt: KeyReceipt,
}

impl Record {
    fn write(&self, key: Key, owner: Option<Key>) -> Option<Op> {
        let spec = Json::from_value(&json!(self));
        (spec.text().len() <= MAX_RECORD_BYTES).then(|| {
            Op::Put(Put {
                owner,
                ..Put::new(key, Labels::new(), spec)
            })
        })
    }

    /// Whether its proxy has the resource of this kind.
    fn is_stored(&self, world: &World, which: fn(ProxyKind) -> Kind) -> bool {
        (self.proxy.as_ref())
            .is_some_and(|(kind, name)| world.find(which(*kind), &self.mesh, name).is_some())
    }

    fn has_lost_key(&self, world: &World) -> bool {
        let needed = (self.receipt.signed_by.as_deref()).filter(|_| !self.receipt.logs_in);
        let kinds = [Kind::Secret, Kind::GlobalSecret, Kind::Config];
        needed.is_some_and(|name| {
            (kinds.iter()).all(|kind| world.find(*kind, &self.mesh, name).is_none())
        })
    }
}

fn key_of(identity: &str) -> Key {
    let hash = ikada_pki::sha256(identity.as_bytes());
    let hash = hex::encode(&hash[..16]);
    Key::new(Kind::Config, "", &format!("{PREFIX}{hash}"))
}

/// Where the record of a proxy is.
pub fn key(id: &ProxyId) -> Key {
    key_of(&format!("{}/{}/{}", id.kind.as_str(), id.mesh, id.name))
}

/// The write that goes with the deletion of a proxy of this world, if there is anything to record.
pub fn on_deletion(world: &World, mode: Mode, id: &ProxyId) -> Option<Op> {
    let insight = world.get(&id.insight())?;
    let receipt = KeyReceipt::of(insight)?;
    let needs_ca = receipt.follows_ca && mode != Mode::Global;
    let needs_key = receipt.signed_by.is_some() && !receipt.logs_in;
    if receipt.never_returns || !(needs_ca || needs_key) {
        let key = key(id);
        let expect = Expect::Any;
        return world.get(&key).map(|_| Op::Delete { key, expect });
    }

    let record = Record {
        name: shown_name(insight, mode),
        mesh: id.mesh.to_string(),
        proxy: Some((id.kind, id.name.to_string())),
        receipt,
    };
    let zone = insight.owner.clone().filter(|it| it.kind == Kind::Zone);
    record.write(key(id), zone)
}

/// The write that records an enrollment token. `mesh` is empty for ingresses and egresses.
pub fn on_enrollment(name: String, mesh: String, receipt: KeyReceipt) -> Option<Op> {
    let key = key_of(receipt.token_id.as_deref()?);
    let record = Record {
        name,
        mesh,
        proxy: None,
        receipt,
    };
    record.write(key, None)
}

/// Somebody who could still connect.
pub(super) struct AbsentHolder<'w> {
    pub stored: &'w Resource,
    pub name: String,
    pub mesh: String,
    pub receipt: KeyReceipt,
    pub standing: Standing,
    pub expiry: Timestamp,
}

fn revocations(world: &World, mesh: &str) -> Revocations {
    let scope = match mesh {
        "" => KeyScope::Zone,
        _ => KeyScope::Dataplane {
            mesh: mesh.to_owned(),
        },
    };
    let name = scope.revocations_name();
    let lists = [
        world.find(Kind::GlobalSecret, "", &name),
        world.find(Kind::Secret, mesh, &name),
    ];

    let mut all = Revocations::default();
    for list in lists.into_iter().flatten() {
        all.add(secrets::data(list).unwrap_or_default());
    }
    all
}

fn standing(record: &Record) -> Standing {
    let receipt = &record.receipt;
    let can_follow = receipt.follows_ca && (receipt.renews || receipt.signed_by.is_none());

    if record.proxy.is_none() {
        Standing::Enrollment
    } else if !can_follow {
        Standing::Named
    } else {
        Standing::Awaited
    }
}

/// The stored records.
struct Records<'w> {
    holders: Vec<AbsentHolder<'w>>,
    /// Those that no longer count.
    void: Vec<&'w Resource>,
}

fn read(world: &World, now: Timestamp) -> Records<'_> {
    let mut holders = Vec::new();
    let mut void = Vec::new();
    let mut revoked = BTreeMap::new();

    let records = world.list(Kind::Config);
    for stored in records.filter(|it| it.name().starts_with(PREFIX)) {
        // A later release may have written it.
        let Ok(record) = serde_json::from_str::<Record>(stored.spec.text()) else {
            continue;
        };
        let since = stored.modification_time;
        let usual_expiry = Timestamp::from(since.system_time() + DEFAULT_VALIDITY);
        let expiry = record.receipt.token_expiry.unwrap_or(usual_expiry);

        let revoked = revoked
            .entry(record.mesh.clone())
            .or_insert_with(|| revocations(world, &record.mesh));
        let is_revoked = (record.receipt.token_id.as_ref()).is_some_and(|id| revoked.contains(id));
        let has_lost_mesh = !record.mesh.is_empty() && world.mesh(&record.mesh).is_none();
        let is_registered = record.is_stored(world, ProxyKind::resource);
        // A zone deletes its two resources one by one.
        let has_returned = is_registered && record.is_stored(world, ProxyKind::insight);
        if expiry <= now
            || is_revoked
            || has_lost_mesh
            || record.has_lost_key(world)
            || has_returned
        {
            void.push(&**stored);
            continue;
        }
        if is_registered {
            continue;
        }

        holders.push(AbsentHolder {
            stored,
            standing: standing(&record),
            name: record.name,
            mesh: record.mesh,
            receipt: record.receipt,
            expiry,
        });
    }
    Records { holders, void }
}

/// Everybody who is known to hold a valid credential without being registered, by name.
pub(super) fn holders(world: &World, now: Timestamp) -> Vec<AbsentHolder<'_>> {
    let mut all = read(world, now).holders;
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

/// Deletes the records that no longer count, and those beyond the limits. Of these, the machines of
/// groups go first, and then the credentials that end first.
pub fn cleanup(world: &World, now: Timestamp) -> Vec<Op> {
    let Records {
        mut holders,
        mut void,
    } = read(world, now);

    holders.sort_by_key(|it| (it.standing, it.receipt.is_of_group, Reverse(it.expiry)));
    for class in holders.chunk_by(|a, b| a.standing == b.standing) {
        let limit = class.first().map_or(0, |it| it.standing.max_records());
        void.extend(class.iter().skip(limit).map(|it| it.stored));
    }

    let deletions = void.into_iter().map(|stored| Op::Delete {
        key: stored.key.clone(),
        expect: Expect::Version(stored.version),
    });
    deletions.collect()
}
