//! Flat records of commands and resources for logs and snapshots. Their layout is a disk format: a
//! change makes a new struct.
//!
//! Records borrow their text, from what is stored or from the bytes that are read: each is made and
//! gone once per write and node.

use crate::{
    author::{Author, Stamp, Via},
    command::{Applied, Command, CommandId, Expect, Op, OpResult, Put, Reason, Rejection},
    outcome::Remembered,
    versions::{Eviction, Retention},
    world::World,
};
use ikada_model::{Json, Key, Kind, Labels, Resource, Timestamp, resource::Shown};
use serde::{Deserialize, Serialize};
use std::{fmt, sync::Arc, time::Duration};

/// Why a record cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("unreadable record: {0}")]
pub struct RecordError(pub(crate) String);

/// (kind, mesh, name).
pub type KeyRecord<'a> = (&'a str, &'a str, &'a str);

pub(crate) fn key_record(k: &Key) -> KeyRecord<'_> {
    (k.kind.name(), &k.mesh, &k.name)
}
pub(crate) fn key(r: &KeyRecord<'_>) -> Result<Key, RecordError> {
    let kind = Kind::by_name(r.0).ok_or_else(|| {
        RecordError(format!(
            "unknown kind {:?}; was it written by a newer version?",
            r.0
        ))
    })?;
    Ok(Key::new(kind, r.1, r.2))
}
fn labels(records: &[(&str, &str)]) -> Labels {
    records
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect()
}
fn json(text: &str) -> Result<Json, RecordError> {
    Json::from_canonical(text).map_err(|e| RecordError(format!("spec or status is not JSON: {e}")))
}

/// One operation.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct OpRecordV1<'a> {
    /// 0 put, 1 delete, 2 require, 3 status.
    pub op: u8,
    /// Key.
    #[serde(borrow)]
    pub key: KeyRecord<'a>,
    /// 0 any, 1 absent, 2 exists, 3 version.
    pub expect: u8,
    /// With expect 3.
    pub version: u64,
    /// Put: labels.
    #[serde(borrow)]
    pub labels: Vec<(&'a str, &'a str)>,
    /// Put: spec.
    pub spec: &'a str,
    /// Put, status: status.
    #[serde(borrow)]
    pub status: Option<&'a str>,
    /// Put: owner.
    #[serde(borrow)]
    pub owner: Option<KeyRecord<'a>>,
    /// Put: verbatim creation and modification time, nanoseconds since the epoch.
    pub times: Option<(i64, i64)>,
}

impl fmt::Debug for OpRecordV1<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = Kind::by_name(self.key.0);
        f.debug_struct("OpRecordV1")
            .field("op", &self.op)
            .field("key", &self.key)
            .field("expect", &(self.expect, self.version))
            .field("labels", &self.labels)
            .field("spec", &Shown(kind, self.spec))
            .field("status", &self.status.as_ref().map(|s| Shown(kind, s)))
            .field("owner", &self.owner)
            .field("times", &self.times)
            .finish()
    }
}

/// A command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CommandRecordV1<'a> {
    /// Idempotency key.
    pub id: CommandId,
    /// Leader's clock, nanoseconds since the epoch.
    pub time: i64,
    /// Operations.
    #[serde(borrow)]
    pub ops: Vec<OpRecordV1<'a>>,
}

impl<'a> CommandRecordV1<'a> {
    /// For the log. `time` is the leader's clock.
    pub fn new(time: Timestamp, c: &'a Command) -> Self {
        let ops = c
            .ops
            .iter()
            .map(|op| {
                let mut r = OpRecordV1 {
                    op: 0,
                    key: Default::default(),
                    expect: 0,
                    version: 0,
                    labels: vec![],
                    spec: "",
                    status: None,
                    owner: None,
                    times: None,
                };
                let set_expect = |r: &mut OpRecordV1<'_>, e: Expect| {
                    (r.expect, r.version) = match e {
                        Expect::Any => (0, 0),
                        Expect::Absent => (1, 0),
                        Expect::Exists => (2, 0),
                        Expect::Version(v) => (3, v),
                    }
                };
                match op {
                    Op::Put(p) => {
                        r.key = key_record(&p.key);
                        set_expect(&mut r, p.expect);
                        r.labels = p
                            .labels
                            .iter()
                            .map(|(k, v)| (k.as_str(), v.as_str()))
                            .collect();
                        r.spec = p.spec.text();
                        r.status = p.status.as_ref().map(Json::text);
                        r.owner = p.owner.as_ref().map(key_record);
                        r.times = p.times.map(|(a, b)| (a.0, b.0));
                    }
                    Op::Delete { key: k, expect } => {
                        r.op = 1;
                        r.key = key_record(k);
                        set_expect(&mut r, *expect);
                    }
                    Op::Require { key: k, expect } => {
                        r.op = 2;
                        r.key = key_record(k);
                        set_expect(&mut r, *expect);
                    }
                    Op::Status { key: k, status } => {
                        r.op = 3;
                        r.key = key_record(k);
                        r.status = Some(status.text());
                    }
                }
                r
            })
            .collect();
        CommandRecordV1 {
            id: c.id,
            time: time.0,
            ops,
        }
    }

    /// Back to a command. Errors on anything this version does not know.
    pub fn command(&self) -> Result<Command, RecordError> {
        let ops = self
            .ops
            .iter()
            .map(|r| {
                let key_ = key(&r.key)?;
                let expect = match r.expect {
                    0 => Expect::Any,
                    1 => Expect::Absent,
                    2 => Expect::Exists,
                    3 => Expect::Version(r.version),
                    other => return Err(RecordError(format!("unknown precondition {other}"))),
                };
                Ok(match r.op {
                    0 => Op::Put(Put {
                        key: key_,
                        labels: labels(&r.labels),
                        spec: json(r.spec)?,
                        status: r.status.map(json).transpose()?,
                        owner: r.owner.as_ref().map(key).transpose()?,
                        expect,
                        times: r.times.map(|(a, b)| (Timestamp(a), Timestamp(b))),
                    }),
                    1 => Op::Delete { key: key_, expect },
                    2 => Op::Require { key: key_, expect },
                    3 => Op::Status {
                        key: key_,
                        status: json(r.status.unwrap_or("{}"))?,
                    },
                    other => return Err(RecordError(format!("unknown operation {other}"))),
                })
            })
            .collect::<Result<_, _>>()?;
        Ok(Command { id: self.id, ops })
    }
}

/// An [`Author`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AuthorRecordV1<'a> {
    /// 0 REST, 1 KDS.
    pub via: u8,
    /// The user or the KDS peer.
    pub name: &'a str,
    /// The user's groups.
    #[serde(borrow)]
    pub groups: Vec<&'a str>,
    /// The client's address.
    pub address: &'a str,
    /// The reason for the write.
    pub note: &'a str,
}

impl<'a> AuthorRecordV1<'a> {
    pub(crate) fn new(author: &'a Author) -> Self {
        let via = match author.via {
            Via::Api => 0,
            Via::Sync => 1,
        };
        let groups = author.groups.iter().map(String::as_str).collect();
        AuthorRecordV1 {
            via,
            name: &author.name,
            groups,
            address: &author.address,
            note: &author.note,
        }
    }

    pub(crate) fn author(&self) -> Result<Author, RecordError> {
        let via = match self.via {
            0 => Via::Api,
            1 => Via::Sync,
            other => return Err(RecordError(format!("unknown source {other} of a write"))),
        };
        Ok(Author {
            via,
            address: self.address.to_owned(),
            note: self.note.to_owned(),
            ..Author::user(self.name, self.groups.iter().copied())
        })
    }
}

/// A command with its [`Stamp`], from data format 3 on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CommandRecordV2<'a> {
    /// The command.
    #[serde(borrow)]
    pub command: CommandRecordV1<'a>,
    /// Who asked for it.
    #[serde(borrow)]
    pub author: Option<AuthorRecordV1<'a>>,
    /// How long the version history keeps a replaced version. The highest bit stands for
    /// [`Eviction::ByWriter`].
    pub history_seconds: u64,
    /// The size limit of the version history.
    pub history_bytes: u64,
}

/// Stored entries without this bit are applied with [`Eviction::Oldest`].
const BY_WRITER: u64 = 1 << 63;

impl<'a> CommandRecordV2<'a> {
    /// For the log. `time` is the leader's clock.
    pub fn new(time: Timestamp, command: &'a Command, stamp: &'a Stamp) -> Self {
        CommandRecordV2 {
            command: CommandRecordV1::new(time, command),
            author: stamp.author.as_deref().map(AuthorRecordV1::new),
            history_seconds: stamp.retention.max_age.as_secs().min(!BY_WRITER)
                | if stamp.eviction == Eviction::ByWriter {
                    BY_WRITER
                } else {
                    0
                },
            history_bytes: stamp.retention.max_bytes,
        }
    }

    /// The stamp. Errors on anything this version does not know.
    pub fn stamp(&self) -> Result<Stamp, RecordError> {
        let author = self
            .author
            .as_ref()
            .map(AuthorRecordV1::author)
            .transpose()?
            .map(Arc::new);
        let retention = Retention {
            max_age: Duration::from_secs(self.history_seconds & !BY_WRITER),
            max_bytes: self.history_bytes,
        };
        Ok(Stamp {
            author,
            retention,
            eviction: if self.history_seconds & BY_WRITER == 0 {
                Eviction::Oldest
            } else {
                Eviction::ByWriter
            },
        })
    }
}

/// A resource in a snapshot or in the state store.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct ResourceRecordV1<'a> {
    /// In the status map (insight, or overlay of another kind's status).
    pub is_status: bool,
    /// Key.
    #[serde(borrow)]
    pub key: KeyRecord<'a>,
    /// Labels.
    #[serde(borrow)]
    pub labels: Vec<(&'a str, &'a str)>,
    /// Nanoseconds since the epoch.
    pub creation_time: i64,
    /// Nanoseconds since the epoch.
    pub modification_time: i64,
    /// Version.
    pub version: u64,
    /// Owner.
    #[serde(borrow)]
    pub owner: Option<KeyRecord<'a>>,
    /// Spec.
    pub spec: &'a str,
    /// Status.
    pub status: &'a str,
}

impl fmt::Debug for ResourceRecordV1<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = Kind::by_name(self.key.0);
        f.debug_struct("ResourceRecordV1")
            .field("is_status", &self.is_status)
            .field("key", &self.key)
            .field("labels", &self.labels)
            .field("times", &(self.creation_time, self.modification_time))
            .field("version", &self.version)
            .field("owner", &self.owner)
            .field("spec", &Shown(kind, self.spec))
            .field("status", &Shown(kind, self.status))
            .finish()
    }
}

impl<'a> ResourceRecordV1<'a> {
    /// Of a stored resource.
    pub fn new(is_status: bool, r: &'a Resource) -> Self {
        ResourceRecordV1 {
            is_status,
            key: key_record(&r.key),
            labels: r
                .labels
                .iter()
                .map(|(k, v)| (k.as_str(), v.as_str()))
                .collect(),
            creation_time: r.creation_time.0,
            modification_time: r.modification_time.0,
            version: r.version,
            owner: r.owner.as_ref().map(key_record),
            spec: r.spec.text(),
            status: r.status.text(),
        }
    }
    /// Back to a resource.
    pub fn resource(&self) -> Result<Resource, RecordError> {
        let mut r =
            Resource::new(key(&self.key)?, json(self.spec)?).with_labels(labels(&self.labels));
        r.creation_time = Timestamp(self.creation_time);
        r.modification_time = Timestamp(self.modification_time);
        r.version = self.version;
        r.owner = self.owner.as_ref().map(key).transpose()?;
        r.status = json(self.status)?;
        Ok(r)
    }
}

/// A remembered outcome of an idempotency key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OutcomeRecordV1<'a> {
    /// Idempotency key.
    pub id: CommandId,
    /// Index at which it was applied.
    pub index: u64,
    /// Per operation: 0 created, 1 updated, 2 deleted, 3 unchanged.
    pub results: Vec<u8>,
    /// When rejected: key and reason (0 conflict, 1 already exists, 2 not found, 3 owner not
    /// found).
    #[serde(borrow)]
    pub rejected: Option<(KeyRecord<'a>, u8)>,
}

impl<'a> OutcomeRecordV1<'a> {
    fn new(id: CommandId, remembered: &'a Remembered) -> Self {
        let (results, rejected) = match remembered {
            Remembered::One(_, result) => (vec![*result as u8], None),
            Remembered::Other(other) => match &other.1 {
                Ok(applied) => (applied.results.iter().map(|r| *r as u8).collect(), None),
                Err(e) => (Vec::new(), Some((key_record(&e.key), e.reason as u8))),
            },
        };
        OutcomeRecordV1 {
            id,
            index: remembered.index(),
            results,
            rejected,
        }
    }

    fn outcome(&self) -> Result<Result<Applied, Rejection>, RecordError> {
        if let Some((k, reason)) = &self.rejected {
            let reason = match reason {
                0 => Reason::Conflict,
                1 => Reason::AlreadyExists,
                2 => Reason::NotFound,
                3 => Reason::OwnerNotFound,
                other => return Err(RecordError(format!("unknown reason {other}"))),
            };
            return Ok(Err(Rejection {
                key: key(k)?,
                reason,
            }));
        }
        let results = self.results.iter().map(|r| match r {
            0 => Ok(OpResult::Created),
            1 => Ok(OpResult::Updated),
            2 => Ok(OpResult::Deleted),
            3 => Ok(OpResult::Unchanged),
            other => Err(RecordError(format!("unknown result {other}"))),
        });
        Ok(Ok(Applied {
            index: self.index,
            results: results.collect::<Result<_, _>>()?,
        }))
    }
}

impl World {
    /// All resources as records, for a snapshot.
    pub fn resource_records(&self) -> impl Iterator<Item = ResourceRecordV1<'_>> {
        self.iter().map(|(s, r)| ResourceRecordV1::new(s, r))
    }
    /// All remembered outcomes, for a snapshot.
    pub fn outcome_records(&self) -> impl Iterator<Item = OutcomeRecordV1<'_>> {
        self.outcomes
            .iter()
            .map(|(id, o)| OutcomeRecordV1::new(*id, o))
    }
    /// The remembered outcomes of entries after `index`, oldest first.
    pub fn outcome_records_after(&self, index: u64) -> impl Iterator<Item = OutcomeRecordV1<'_>> {
        let from = (index.saturating_add(1), CommandId::default());
        self.outcome_order
            .range(from..)
            .filter_map(|(_, id)| self.outcome_record(id))
    }
    /// The remembered outcome of one idempotency key.
    pub fn outcome_record(&self, id: &CommandId) -> Option<OutcomeRecordV1<'_>> {
        self.outcomes.get(id).map(|o| OutcomeRecordV1::new(*id, o))
    }
    /// A world that was filled from the records of a snapshot, at its position.
    pub fn at(self, index: u64, revision: u64, status_revision: u64) -> World {
        World {
            index,
            revision,
            status_revision,
            ..self
        }
    }
    /// Puts a resource back.
    pub fn restore_resource(&mut self, record: &ResourceRecordV1<'_>) -> Result<(), RecordError> {
        let mut r = record.resource()?;
        if let Some(shared) = self.labels_nearby(&r.key, &r.labels) {
            r.labels = shared;
        }
        self.insert_entry(record.is_status, r);
        Ok(())
    }
    /// Adds an entry like those of [`World::iter`], whose key it does not have yet.
    pub fn insert_entry(&mut self, is_status: bool, resource: Resource) {
        let r = Arc::new(resource);
        if is_status && !r.kind().descriptor().insight {
            self.digest.take_in(true, &r);
            self.status.insert(r.key.clone(), r);
        } else {
            self.store(None, r);
        }
    }
    /// Puts a remembered outcome back.
    pub fn restore_outcome(&mut self, record: &OutcomeRecordV1<'_>) -> Result<(), RecordError> {
        self.remember(record.id, Remembered::new(record.index, &record.outcome()?));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EntryMeta;

    #[test]
    fn round_trips() {
        let k = Key::new(Kind::MeshService, "m", "web");
        let put = Put {
            status: Some(Json::from_text("{\"tls\":{}}").unwrap()),
            owner: None,
            expect: Expect::Absent,
            times: Some((Timestamp(5), Timestamp(6))),
            ..Put::new(
                k.clone(),
                Labels::from([("a".into(), "b".into())]),
                Json::from_text("{\"ports\":[]}").unwrap(),
            )
        };
        let c = Command {
            id: [3; 16],
            ops: vec![
                Op::Put(put),
                Op::Status {
                    key: k.clone(),
                    status: Json::from_text("{\"x\":1}").unwrap(),
                },
                Op::Require {
                    key: k.clone(),
                    expect: Expect::Exists,
                },
                Op::Delete {
                    key: Key::new(Kind::Mesh, "", "zz"),
                    expect: Expect::Any,
                },
            ],
        };
        let record = CommandRecordV1::new(Timestamp(9), &c);
        assert_eq!(record.command().unwrap(), c);
        let (w, _, out) = World::empty().apply(
            EntryMeta {
                index: 4,
                time: Timestamp(9),
            },
            &c,
        );
        out.unwrap();
        let mut back = World::empty().at(w.index(), w.revision(), w.status_revision());
        w.resource_records()
            .for_each(|r| back.restore_resource(&r).unwrap());
        w.outcome_records()
            .for_each(|o| back.restore_outcome(&o).unwrap());
        assert_eq!(
            back.resource_records().collect::<Vec<_>>(),
            w.resource_records().collect::<Vec<_>>()
        );
        assert_eq!(
            back.outcome_records().collect::<Vec<_>>(),
            w.outcome_records().collect::<Vec<_>>()
        );
        assert_eq!(
            back.status_of(back.get(&k).unwrap()),
            w.status_of(w.get(&k).unwrap())
        );
    }

    #[test]
    fn no_key_is_shown() {
        let put = Put::new(
            Key::new(Kind::Secret, "m", "s"),
            Labels::new(),
            Json::from_text("{\"data\":\"a2V5\"}").unwrap(),
        );
        let c = Command {
            id: [1; 16],
            ops: vec![Op::Put(put)],
        };
        let record = CommandRecordV1::new(Timestamp(1), &c);
        let (w, changes, _) = World::empty().apply(
            EntryMeta {
                index: 1,
                time: Timestamp(1),
            },
            &c,
        );
        let resources: Vec<_> = w.resource_records().collect();
        let all = format!("{c:?} {record:?} {changes:?} {resources:?}");
        assert!(all.contains("redacted") && !all.contains("a2V5"), "{all}");
    }
}
