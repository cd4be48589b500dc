//! Application of a command to a world.

use crate::{
    author::Stamp,
    change::{Change, ChangeSet},
    command::{Applied, Command, EntryMeta, Expect, Op, OpResult, Put, Reason, Rejection},
    outcome::Remembered,
    world::{World, display_name_key, service_keys, workload_key},
};
use ikada_model::{Key, Kind, Labels, Resource, SharedLabels};
use std::{ops::Bound, sync::Arc};

impl World {
    /// The world after one entry, what changed, and what the proposer is told. A rejected command
    /// changes nothing but the index.
    pub fn apply(
        &self,
        entry: EntryMeta,
        command: &Command,
    ) -> (World, ChangeSet, Result<Applied, Rejection>) {
        let mut next = self.clone();
        let (changes, outcome) = next.advance(entry, command);
        (next, changes, outcome)
    }

    /// [`World::apply`] in place: what no other world shares is changed and not copied, so that
    /// entries which are applied one after another cost less than a world for each.
    pub fn advance(
        &mut self,
        entry: EntryMeta,
        command: &Command,
    ) -> (ChangeSet, Result<Applied, Rejection>) {
        self.advance_stamped(entry, command, None)
    }

    /// [`World::advance`] for an entry of any format. Only an entry with a stamp is added to the
    /// version history.
    pub fn advance_stamped(
        &mut self,
        entry: EntryMeta,
        command: &Command,
        stamp: Option<&Stamp>,
    ) -> (ChangeSet, Result<Applied, Rejection>) {
        self.index = entry.index;
        let author = stamp.and_then(|stamp| stamp.author.clone());
        let mut changes = ChangeSet {
            index: entry.index,
            time: entry.time,
            author,
            ..ChangeSet::default()
        };
        if let Some(known) = self.outcomes.get(&command.id) {
            return (changes, known.outcome());
        }
        // An operation that fails has changed nothing itself: only those before it have to be taken
        // back.
        let before = (command.ops.len() > 1).then(|| self.clone());
        let results = command
            .ops
            .iter()
            .map(|op| self.apply_op(entry, op, &mut changes))
            .collect();
        let outcome = match results {
            Ok(results) => Ok(Applied {
                index: entry.index,
                results,
            }),
            Err(rejection) => {
                if let Some(before) = before {
                    *self = before;
                }
                changes.policy.clear();
                changes.status.clear();
                Err(rejection)
            }
        };
        self.versions
            .record(entry, stamp, self.revision, &changes.policy);
        if !changes.policy.is_empty() {
            self.revision = entry.index;
        }
        if !changes.status.is_empty() {
            self.status_revision = entry.index;
        }
        self.remember(command.id, Remembered::new(entry.index, &outcome));
        (changes, outcome)
    }

    /// An entry that carries no command (membership, blank).
    pub fn skip(&mut self, index: u64) {
        self.index = index;
    }

    /// Stores a resource without a log entry. It is for a world that becomes the first snapshot of
    /// a new cluster.
    pub fn with_resource(mut self, resource: Resource) -> World {
        let before = self.get(&resource.key).cloned();
        self.store(before.as_ref(), Arc::new(resource));
        self
    }

    fn check(&self, key: &Key, expect: Expect) -> Result<Option<Arc<Resource>>, Rejection> {
        let current = self.get(key).cloned();
        let reason = match (expect, &current) {
            (Expect::Any, _) | (Expect::Absent, None) | (Expect::Exists, Some(_)) => None,
            (Expect::Absent, Some(_)) => Some(Reason::AlreadyExists),
            (Expect::Exists, None) => Some(Reason::NotFound),
            (Expect::Version(v), Some(r)) if r.version == v => None,
            (Expect::Version(_), _) => Some(Reason::Conflict),
        };
        match reason {
            Some(reason) => Err(Rejection {
                key: key.clone(),
                reason,
            }),
            None => Ok(current),
        }
    }

    fn apply_op(
        &mut self,
        entry: EntryMeta,
        op: &Op,
        changes: &mut ChangeSet,
    ) -> Result<OpResult, Rejection> {
        match op {
            Op::Require { key, expect } => self.check(key, *expect).map(|_| OpResult::Unchanged),
            Op::Put(put) => self.put(entry, put, changes),
            Op::Delete { key, expect } => {
                let existed = self.check(key, *expect)?.is_some();
                self.delete(key, changes);
                Ok(if existed {
                    OpResult::Deleted
                } else {
                    OpResult::Unchanged
                })
            }
            Op::Status { key, status } => {
                if key.kind.descriptor().insight || !self.policy.contains_key(key) {
                    return Ok(OpResult::Unchanged);
                }
                let before = self.status.get(key).cloned();
                if before.as_ref().is_some_and(|b| b.status == *status) {
                    return Ok(OpResult::Unchanged);
                }
                let mut r = Resource::new(key.clone(), Default::default());
                r.status = status.clone();
                r.modification_time = entry.time;
                r.version = entry.index;
                let after = Arc::new(r);
                before.iter().for_each(|b| self.digest.leave_out(true, b));
                self.digest.take_in(true, &after);
                self.status.insert(key.clone(), after.clone());
                let result = if before.is_some() {
                    OpResult::Updated
                } else {
                    OpResult::Created
                };
                changes.status.push(Change {
                    before,
                    after: Some(after),
                });
                Ok(result)
            }
        }
    }

    fn put(
        &mut self,
        entry: EntryMeta,
        put: &Put,
        changes: &mut ChangeSet,
    ) -> Result<OpResult, Rejection> {
        let before = self.check(&put.key, put.expect)?;
        if let Some(owner) = &put.owner
            && self.get(owner).is_none()
        {
            return Err(Rejection {
                key: owner.clone(),
                reason: Reason::OwnerNotFound,
            });
        }
        let mut r = Resource::new(put.key.clone(), put.spec.clone());
        r.labels = self
            .labels_nearby(&put.key, &put.labels)
            .unwrap_or_else(|| put.labels.clone().into());
        r.status = put
            .status
            .clone()
            .or_else(|| before.as_ref().map(|b| b.status.clone()))
            .unwrap_or_default();
        r.owner = put
            .owner
            .clone()
            .or_else(|| before.as_ref().and_then(|b| b.owner.clone()));
        (r.creation_time, r.modification_time) = put.times.unwrap_or_else(|| {
            (
                before.as_ref().map_or(entry.time, |b| b.creation_time),
                entry.time,
            )
        });
        r.version = entry.index;
        let after = Arc::new(r);
        self.store(before.as_ref(), after.clone());
        let result = if before.is_some() {
            OpResult::Updated
        } else {
            OpResult::Created
        };
        let change = Change {
            before,
            after: Some(after),
        };
        if put.key.kind.descriptor().insight {
            changes.status.push(change)
        } else {
            changes.policy.push(change)
        }
        Ok(result)
    }

    /// These labels, if the earlier version of a resource or a neighbour in the order of keys has
    /// them. Policies of a mesh and instances of a workload stand side by side, so that no table of
    /// label sets has to be kept.
    pub(crate) fn labels_nearby(&self, key: &Key, labels: &Labels) -> Option<SharedLabels> {
        let map = self.map(key.kind);
        let same = |(_, r): (&Key, &Arc<Resource>)| (r.labels == *labels).then(|| r.labels.share());
        // The first is the earlier version, if there is one.
        let found = map
            .get_prev(key)
            .and_then(same)
            .or_else(|| map.range::<_, Key>(..key).next_back().and_then(same));
        found.or_else(|| {
            map.range::<_, Key>((Bound::Excluded(key), Bound::Unbounded))
                .next()
                .and_then(same)
        })
    }

    /// Puts a resource into its map and the indices.
    pub(crate) fn store(&mut self, before: Option<&Arc<Resource>>, after: Arc<Resource>) {
        let insight = after.kind().descriptor().insight;
        if let Some(b) = before {
            self.digest.leave_out(insight, b);
            self.unindex(b);
        }
        self.digest.take_in(insight, &after);
        self.size.add(&after);
        if after.kind().is_access_control() {
            self.access = Arc::default();
        }
        if let Some(owner) = &after.owner {
            self.owned.insert((owner.clone(), after.key.clone()));
        }
        self.by_display_name.extend(display_name_key(&after));
        if after.kind() == Kind::Dataplane {
            self.by_service.extend(service_keys(&after));
            self.by_workload.extend(workload_key(&after));
            self.by_namespaced_tag
                .extend(crate::namespaces::index_keys(&after));
        }
        let map = if insight {
            &mut self.status
        } else {
            &mut self.policy
        };
        let replaced = map.insert(after.key.clone(), after.clone());
        if replaced.is_none() {
            self.stripes.add(&after.key, map);
        }
        self.reindex(replaced.as_ref(), Some(&after));
    }

    fn unindex(&mut self, r: &Arc<Resource>) {
        self.size.remove(r);
        if r.kind().is_access_control() {
            self.access = Arc::default();
        }
        if let Some(owner) = &r.owner {
            self.owned.remove(&(owner.clone(), r.key.clone()));
        }
        if let Some(key) = display_name_key(r) {
            self.by_display_name.remove(&key);
        }
        if r.kind() == Kind::Dataplane {
            for k in service_keys(r) {
                self.by_service.remove(&k);
            }
            for k in crate::namespaces::index_keys(r) {
                self.by_namespaced_tag.remove(&k);
            }
            if let Some(k) = workload_key(r) {
                self.by_workload.remove(&k);
            }
        }
    }

    /// Deletes a resource and, breadth first, what it owns. A work list, not recursion: chains of
    /// owners come from input.
    fn delete(&mut self, key: &Key, changes: &mut ChangeSet) {
        let mut todo = std::collections::VecDeque::from([key.clone()]);
        while let Some(key) = todo.pop_front() {
            let insight = key.kind.descriptor().insight;
            let map = if insight {
                &mut self.status
            } else {
                &mut self.policy
            };
            let Some(before) = map.remove(&key) else {
                continue;
            };
            self.digest.leave_out(insight, &before);
            self.unindex(&before);
            self.reindex(Some(&before), None);
            self.stripes.remove(&key);
            todo.extend(self.owned_by(&key).cloned().collect::<Vec<_>>());
            let change = Change {
                before: Some(before),
                after: None,
            };
            if insight {
                changes.status.push(change)
            } else {
                changes.policy.push(change)
            }
            if !insight && let Some(overlay) = self.status.remove(&key) {
                self.digest.leave_out(true, &overlay);
                changes.status.push(Change {
                    before: Some(overlay),
                    after: None,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Timestamp};
    use serde_json::json;

    fn entry(index: u64) -> EntryMeta {
        EntryMeta {
            index,
            time: Timestamp::from_millis(1000 + index),
        }
    }
    fn put(kind: Kind, name: &str, spec: serde_json::Value) -> Put {
        Put::new(
            Key::new(kind, "default", name),
            Labels::new(),
            Json::from_value(&spec),
        )
    }
    fn cmd(id: u8, ops: Vec<Op>) -> Command {
        Command { id: [id; 16], ops }
    }

    #[test]
    fn create_update_conflict_and_cascade() {
        let w0 = World::empty();
        let mesh = put(Kind::Mesh, "default", json!({}));
        let mut dp = put(
            Kind::Dataplane,
            "a",
            json!({"networking":{"inbound":[{"port":1,"tags":{"kuma.io/service":"web"}}]}}),
        );
        dp.owner = Some(mesh.key.clone());
        let (w1, c1, r1) = w0.apply(
            entry(1),
            &cmd(1, vec![Op::Put(mesh.clone()), Op::Put(dp.clone())]),
        );
        assert_eq!(r1.unwrap().results, [OpResult::Created, OpResult::Created]);
        assert_eq!(c1.policy.len(), 2);
        assert_eq!(w1.revision(), 1);
        assert_eq!(w1.dataplanes_of_service("default", "web").count(), 1);
        assert!(w0.is_empty(), "an older world does not change");

        let stale = Put {
            expect: Expect::Version(9),
            ..dp.clone()
        };
        let (w2, c2, r2) = w1.apply(
            entry(2),
            &cmd(
                2,
                vec![
                    Op::Delete {
                        key: mesh.key.clone(),
                        expect: Expect::Any,
                    },
                    Op::Put(stale),
                ],
            ),
        );
        assert_eq!(r2.unwrap_err().reason, Reason::Conflict);
        assert!(c2.is_empty());
        assert_eq!((w2.len(), w2.index(), w2.revision()), (2, 2, 1));

        let mut insight = put(Kind::DataplaneInsight, "a", json!({}));
        insight.owner = Some(dp.key.clone());
        let (w3, c3, _) = w2.apply(entry(3), &cmd(3, vec![Op::Put(insight)]));
        assert_eq!(
            (w3.revision(), w3.status_revision()),
            (1, 3),
            "an insight does not move the policy revision"
        );
        assert_eq!(c3.status.len(), 1);

        let (w4, c4, _) = w3.apply(
            entry(4),
            &cmd(
                4,
                vec![Op::Delete {
                    key: mesh.key.clone(),
                    expect: Expect::Exists,
                }],
            ),
        );
        assert!(w4.is_empty(), "mesh, then dataplane, then insight");
        assert_eq!((c4.policy.len(), c4.status.len()), (2, 1));
        assert_eq!(w4.dataplanes_of_service("default", "web").count(), 0);
    }

    #[test]
    fn the_same_key_twice_is_once() {
        let once = cmd(
            7,
            vec![Op::Put(Put {
                expect: Expect::Absent,
                ..put(Kind::Mesh, "m", json!({}))
            })],
        );
        let (w1, _, r1) = World::empty().apply(entry(1), &once);
        let (w2, c2, r2) = w1.apply(entry(2), &once);
        assert_eq!(r1, r2);
        assert!(c2.is_empty());
        assert_eq!(w2.len(), 1);
    }

    /// Entries in place, several to one world, come to what a world for each comes to; older worlds
    /// stay as they are.
    #[test]
    fn in_place_is_the_same() {
        let mut each = World::empty();
        let mut together = World::empty();
        let mut seen = Vec::new();
        let mut rejected = 0;
        for n in 1u64..3000 {
            let x = n.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 30;
            let ops = (0..1 + x % 3).map(|i| {
                let y = x.rotate_left(7 * i as u32 + 3);
                let kind = if y % 4 == 0 {
                    Kind::DataplaneInsight
                } else {
                    Kind::MeshTimeout
                };
                let put = Put {
                    expect: if y % 5 == 0 {
                        Expect::Absent
                    } else {
                        Expect::Any
                    },
                    ..put(kind, &format!("n{}", y % 300), json!({ "n": n }))
                };
                let owner = (y % 7 == 0)
                    .then(|| Key::new(Kind::MeshTimeout, "default", &format!("n{}", y % 11)));
                match y % 6 {
                    0 => Op::Delete {
                        key: put.key,
                        expect: if y % 2 == 0 {
                            Expect::Exists
                        } else {
                            Expect::Any
                        },
                    },
                    1 => Op::Status {
                        key: put.key,
                        status: Json::from_value(&json!({ "n": n % 3 })),
                    },
                    _ => Op::Put(Put { owner, ..put }),
                }
            });
            // Every eighth comes again.
            let command = Command {
                id: u128::from(n - u64::from(n % 8 == 0)).to_be_bytes(),
                ops: ops.collect(),
            };
            let (next, changes, outcome) = each.apply(entry(n), &command);
            each = next;
            let (changes_in_place, same) = together.advance(entry(n), &command);
            rejected += usize::from(outcome.is_err());
            assert_eq!(
                (&outcome, format!("{changes:?}")),
                (&same, format!("{changes_in_place:?}"))
            );
            if n % 50 == 0 {
                seen.push((together.clone(), format!("{:?}", facts(&together))));
                assert_eq!(facts(&each), facts(&together));
            }
        }
        assert!((100..2500).contains(&rejected), "{rejected}");
        assert!(
            seen.iter()
                .all(|(world, then)| format!("{:?}", facts(world)) == *then)
        );
    }

    type Facts<'a> = (
        u64,
        u64,
        u64,
        Vec<crate::record::ResourceRecordV1<'a>>,
        Vec<crate::record::OutcomeRecordV1<'a>>,
    );

    fn facts(w: &World) -> Facts<'_> {
        (
            w.index(),
            w.revision(),
            w.status_revision(),
            w.resource_records().collect(),
            w.outcome_records().collect(),
        )
    }

    #[test]
    fn equal_labels_are_kept_once_in_whatever_order_they_come_and_after_a_restore() {
        let labelled = |name: &str, team: &str| Put {
            labels: Labels::from([("team".to_owned(), team.to_owned())]),
            ..put(Kind::MeshTimeout, name, json!({}))
        };
        let maps = |world: &World| {
            world
                .list(Kind::MeshTimeout)
                .map(|r| std::ptr::from_ref::<Labels>(&r.labels))
                .collect::<std::collections::BTreeSet<_>>()
        };
        let ops = (0..200)
            .map(|n| Op::Put(labelled(&format!("t{:03}", (n * 77 + 100) % 200), "a")))
            .collect();
        let (world, _, _) = World::empty().apply(entry(1), &cmd(1, ops));
        assert_eq!((world.len(), maps(&world).len()), (200, 1));
        let mut restored = World::empty();
        world
            .resource_records()
            .for_each(|record| restored.restore_resource(&record).unwrap());
        world
            .outcome_records()
            .for_each(|record| restored.restore_outcome(&record).unwrap());
        assert_eq!(
            (restored.digest(), maps(&restored).len()),
            (world.digest(), 1)
        );
        // One changes alone.
        let (next, _, _) = world.apply(entry(2), &cmd(2, vec![Op::Put(labelled("t050", "b"))]));
        let of_b = |world: &World| {
            world
                .list(Kind::MeshTimeout)
                .filter(|r| r.label("team") == Some("b"))
                .count()
        };
        assert_eq!((of_b(&world), of_b(&next), maps(&next).len()), (0, 1, 2));
        // All change, from either end.
        for order in [(0..200).collect::<Vec<_>>(), (0..200).rev().collect()] {
            let ops = order
                .iter()
                .map(|n| Op::Put(labelled(&format!("t{n:03}"), "c")))
                .collect();
            assert_eq!(maps(&world.apply(entry(2), &cmd(2, ops)).0).len(), 1);
        }
    }

    #[test]
    fn missing_owner_rejects() {
        let mut p = put(Kind::MeshTimeout, "t", json!({}));
        p.owner = Some(Key::new(Kind::Mesh, "", "gone"));
        let (_, _, r) = World::empty().apply(entry(1), &cmd(1, vec![Op::Put(p)]));
        assert_eq!(r.unwrap_err().reason, Reason::OwnerNotFound);
    }

    #[test]
    fn status_overlay() {
        let ms = put(Kind::MeshService, "web", json!({}));
        let key = ms.key.clone();
        let (w1, _, _) = World::empty().apply(
            entry(1),
            &cmd(
                1,
                vec![Op::Put(Put {
                    status: Some(Json::from_value(&json!({"tls":{}}))),
                    ..ms
                })],
            ),
        );
        let status = Json::from_value(&json!({"dataplaneProxies":{"total":1}}));
        let (w2, c, _) = w1.apply(
            entry(2),
            &cmd(
                2,
                vec![Op::Status {
                    key: key.clone(),
                    status,
                }],
            ),
        );
        assert_eq!((c.policy.len(), c.status.len()), (0, 1));
        assert_eq!(
            w2.status_of(w2.get(&key).unwrap()),
            json!({"tls":{},"dataplaneProxies":{"total":1}})
        );
    }
}
