//! What the members can read. A command that one of them cannot read never reaches the log.
//!
//! The announcements are in a `Config` resource. A member can restart with another program, so
//! every node asks the others and corrects the record.

use crate::{
    membership::{Member, MembershipError},
    record,
    store::RaftStore,
    types::{LogId, NodeRecord},
};
use futures::future::join_all;
use ikada_model::{Json, Key, Kind, Labels};
use ikada_world::{
    Capabilities, Capability, Command, Expect, HISTORY_FORMAT, MemberCapabilities, Op,
    ProposeError, Put, Replicator, World,
};
use openraft::{
    EntryPayload,
    async_runtime::watch::WatchReceiver,
    storage::{RaftLogReader, RaftLogStorage},
};
use parking_lot::Mutex;
use serde_json::Value;
use std::{collections::BTreeMap, io, sync::LazyLock, time::Duration};
use tokio::sync::{RwLock, RwLockReadGuard};

/// How long a member may take to announce its capabilities.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The record has an array of names for each node id.
static RECORD: LazyLock<Key> =
    LazyLock::new(|| Key::new(Kind::Config, "", "ikada-cluster-capabilities"));

fn recorded(world: &World) -> BTreeMap<u64, Capabilities> {
    let entries = world
        .get(&RECORD)
        .and_then(|r| r.spec.value().as_object())
        .into_iter()
        .flatten();
    entries
        .filter_map(|(id, names)| Some((id.parse().ok()?, Capabilities::from_json(names)?)))
        .collect()
}

/// What [`MemberCapabilities`] are computed from: the entry of the membership, the version of the
/// record, and the format that the state has reached.
type Inputs = (Option<LogId>, Option<u64>, u16);

/// A store's part in the announcements.
pub(crate) struct Announcements {
    /// What this node announces.
    pub own: Capabilities,
    cached: Mutex<Option<(Inputs, MemberCapabilities)>>,
    /// On the leader: the node that is being added. Writes must be readable for it too.
    joining: Mutex<Option<MemberCapabilities>>,
    /// The leader shares it from the check of a command until its outcome, so that a join can wait
    /// for commands that were checked without it.
    writes: RwLock<()>,
}

impl Announcements {
    pub(crate) fn new(own: Capabilities) -> Self {
        Announcements {
            own,
            cached: Mutex::default(),
            joining: Mutex::default(),
            writes: RwLock::default(),
        }
    }

    pub(crate) async fn begin_write(&self) -> RwLockReadGuard<'_, ()> {
        self.writes.read().await
    }
}

/// While it lives, the leader rejects writes that a joining node cannot read. See
/// [`RaftStore::begin_join`].
#[must_use]
pub struct Joining<'a>(&'a Announcements);

impl Drop for Joining<'_> {
    fn drop(&mut self) {
        *self.0.joining.lock() = None;
    }
}

impl RaftStore {
    /// What this node announces.
    pub fn capabilities(&self) -> &Capabilities {
        &self.announcements.own
    }

    pub(crate) fn capabilities_in(&self, world: &World) -> MemberCapabilities {
        let membership = self
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        let floor = crate::format::reached(world);
        let inputs = (
            *membership.log_id(),
            world.get(&RECORD).map(|r| r.version),
            floor,
        );
        let mut cached = self.announcements.cached.lock();
        if let Some((_, members)) = cached.as_ref().filter(|(known, _)| *known == inputs) {
            return members.clone();
        }
        let mut announced = recorded(world);
        announced.insert(self.identity.node, self.capabilities().clone());
        let of_member = |(id, node): (&u64, &NodeRecord)| {
            // A node is recorded before it is added, so a missing entry is not applied here yet.
            let capabilities = if node.format.max(floor) >= HISTORY_FORMAT {
                announced.get(id).cloned().unwrap_or_default()
            } else {
                Capabilities::of_kuma()
            };
            (Member::of(*id, node).to_string(), capabilities)
        };
        let members: MemberCapabilities = membership.nodes().map(of_member).collect();
        *cached = Some((inputs, members.clone()));
        members
    }

    /// Checks that every member, and a node that is joining, can read a command.
    pub(crate) fn check_readable(&self, command: &Command) -> Result<(), ProposeError> {
        // The joining node is looked at first: it is in the membership before it stops being that.
        let joining = self.announcements.joining.lock().clone();
        let world = self.world();
        joining
            .into_iter()
            .chain([self.capabilities_in(&world)])
            .try_for_each(|members| members.check(&world, &command.ops))
            .map_err(ProposeError::Unreadable)
    }

    /// Asks the other members what they read, and corrects the record. A member that does not
    /// answer keeps its entry.
    pub async fn refresh_capabilities(&self) -> Result<(), ProposeError> {
        // The record is read before the answers arrive, so an answer never replaces a newer one.
        let world = self.world();
        let members = self.status().members;
        let others = members
            .iter()
            .map(|m| m.member.id)
            .filter(|id| *id != self.identity.node);
        let ask = |id| async move {
            Some((
                id,
                tokio::time::timeout(ANSWER_TIMEOUT, self.peers.capabilities(id, ANSWER_TIMEOUT))
                    .await
                    .ok()?
                    .ok()?,
            ))
        };
        let answers = join_all(others.map(ask)).await;
        self.record_in(&world, answers.into_iter().flatten()).await
    }

    /// Records what a node reads, before it is added.
    pub async fn record_capabilities(
        &self,
        node: u64,
        announced: Capabilities,
    ) -> Result<(), ProposeError> {
        loop {
            match self
                .record_in(&self.world(), [(node, announced.clone())])
                .await
            {
                // Another node has changed the record, and this one has applied that change.
                Err(ProposeError::Rejected(_)) => {}
                done => return done,
            }
        }
    }

    async fn record_in(
        &self,
        world: &World,
        answers: impl IntoIterator<Item = (u64, Capabilities)>,
    ) -> Result<(), ProposeError> {
        let members: Vec<u64> = self.status().members.iter().map(|m| m.member.id).collect();
        let before = recorded(world);
        let mut next = before.clone();
        // Ids only grow, so a node above all members may be about to join.
        next.retain(|id, _| members.contains(id) || members.iter().all(|member| member < id));
        next.extend(answers);
        next.insert(self.identity.node, self.capabilities().clone());
        if next == before {
            return Ok(());
        }
        let spec: Value = next
            .iter()
            .map(|(id, capabilities)| (id.to_string(), capabilities.names()))
            .collect();
        let expect = world
            .get(&RECORD)
            .map_or(Expect::Absent, |r| Expect::Version(r.version));
        let put = Put {
            expect,
            ..Put::new(RECORD.clone(), Labels::new(), Json::from_value(&spec))
        };
        self.propose_ops(vec![Op::Put(put)]).await.map(drop)
    }

    /// On the leader: refuses a node that cannot read the state or the log. Keep the result until
    /// the node is a member, and let one node join at a time.
    pub async fn begin_join(
        &self,
        name: &str,
        capabilities: &Capabilities,
    ) -> Result<Joining<'_>, MembershipError> {
        let joining = Joining(&self.announcements);
        let missing = capabilities.missing();
        if missing.is_empty() {
            return Ok(joining);
        }
        *self.announcements.joining.lock() = Some(
            [(format!("the joining node {name}"), capabilities.clone())]
                .into_iter()
                .collect(),
        );
        drop(self.announcements.writes.write().await);
        let unavailable = |e: &dyn std::fmt::Display| MembershipError::Unavailable(e.to_string());
        // Commands whose proposers gave up are applied before this one.
        self.propose_ops(Vec::new())
            .await
            .map_err(|e| unavailable(&e))?;
        let refused = |capability: Capability, place: String| MembershipError::Incapable {
            capability: capability.to_string(),
            place,
        };
        // The log comes first: what is purged from it meanwhile is in the world that is read
        // afterwards.
        let in_log = self
            .first_in_log(missing)
            .await
            .map_err(|e| unavailable(&e))?;
        let world = self.world();
        for &capability in missing {
            if let Some(key) = capability.first_use(&world) {
                return Err(refused(capability, key.to_string()));
            }
            if in_log == Some(capability) || capability.is_remembered(&world) {
                return Err(refused(capability, "the log or the history".to_owned()));
            }
        }
        Ok(joining)
    }

    /// One of these capabilities that an entry of the log needs. A new member is sent the log if
    /// that has not been purged.
    async fn first_in_log(&self, capabilities: &[Capability]) -> io::Result<Option<Capability>> {
        let mut log = self
            .log
            .lock()
            .clone()
            .ok_or_else(|| io::Error::other("the store is shutting down"))?;
        let state = log.get_log_state().await?;
        let after = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
        let mut next = after(state.last_purged_log_id);
        let end = after(state.last_log_id);
        while next < end {
            let entries = log.limited_get_log_entries(next, end).await?;
            next = entries
                .last()
                .ok_or_else(|| {
                    io::Error::other("the log was shortened while it was read; try again")
                })?
                .log_id
                .index
                + 1;
            for entry in entries {
                let EntryPayload::Normal(proposal) = entry.payload else {
                    continue;
                };
                let command = record::decode_command(&proposal.bytes)?.command;
                if let Some(found) = capabilities
                    .iter()
                    .find(|capability| command.ops.iter().any(|op| capability.decodes(op)))
                {
                    return Ok(Some(*found));
                }
            }
        }
        Ok(None)
    }
}
