//! Records the changes that this node applies.

use super::{Activity, Actor, Audit, Message, Outcome, Position, Record, now};
use ikada_model::{Key, Kind, Resource, kinds::access::Access};
use ikada_world::{Change, ChangeSet, Replicator, World};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::broadcast::{
    Receiver,
    error::{RecvError, TryRecvError},
};
use tokio_util::sync::CancellationToken;

/// The author of the control plane's own writes.
const CONTROL_PLANE: Actor<'static> = Actor {
    name: "mesh-system:control-plane",
    groups: &[],
};
/// How long a node that stops waits for a disk that hangs.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The AccessAudits as of the entry that is being recorded.
type Rules = BTreeMap<Key, Arc<Resource>>;

fn rules_of(world: &World) -> Rules {
    world
        .list(Kind::AccessAudit)
        .map(|audit| (audit.key.clone(), audit.clone()))
        .collect()
}

impl Audit {
    /// Records all change sets until `stop`. `start` is the world before the first of them.
    pub async fn follow(
        &self,
        store: &dyn Replicator,
        start: Arc<World>,
        mut changes: Receiver<Arc<ChangeSet>>,
        stop: CancellationToken,
    ) {
        let mut rules = rules_of(&start);
        drop(start);
        let recording = async {
            loop {
                let next = tokio::select! {
                    biased;
                    next = changes.recv() => next,
                    () = stop.cancelled() => match changes.try_recv() {
                        Ok(set) => Ok(set),
                        Err(TryRecvError::Lagged(count)) => Err(RecvError::Lagged(count)),
                        Err(_) => Err(RecvError::Closed),
                    },
                };
                match next {
                    Ok(set) => self.record_entry(&mut rules, &set).await,
                    Err(RecvError::Lagged(count)) => {
                        // The rules may have changed in the missed entries. Those of both ends
                        // apply.
                        rules.extend(rules_of(&store.world()));
                        self.gap(
                            &rules,
                            &format!(
                                "this node fell behind and skipped {count} log entries; the files \
                                 of other nodes have them"
                            ),
                        )
                        .await;
                    }
                    Err(RecvError::Closed) => break,
                }
            }
            self.sync().await;
        };
        tokio::select! {
            () = recording => {}
            () = async { stop.cancelled().await; tokio::time::sleep(STOP_TIMEOUT).await } => tracing::error!(
                "audit log not completely written at exit"
            ),
        }
    }

    async fn gap(&self, rules: &Rules, reason: &str) {
        if !rules.is_empty() {
            tracing::warn!(reason, "audit log has a gap");
            self.send(Message::Lines(
                Record {
                    reason,
                    ..Record::new(Activity::Gap, Outcome::Unknown)
                }
                .line(now(), &self.node),
                None,
            ))
            .await;
        }
    }

    async fn record_entry(&self, rules: &mut Rules, set: &ChangeSet) {
        // Both the old and the new rules apply to an entry, so that the end of auditing is audited.
        let mut replaced = Vec::new();
        for change in &set.policy {
            let Some(key) = change.key().filter(|key| key.kind == Kind::AccessAudit) else {
                continue;
            };
            replaced.extend(match &change.after {
                Some(audit) => rules.insert(key.clone(), audit.clone()),
                None => rules.remove(key),
            });
        }
        if set.from_snapshot {
            let reason = format!(
                "this node received revision {} as a snapshot; the files of other nodes have the \
                 changes before it",
                set.index
            );
            return self.gap(rules, &reason).await;
        }
        if rules.is_empty() && replaced.is_empty() {
            return;
        }
        let insights = set.status.iter().filter(|change| {
            change
                .key()
                .is_some_and(|key| key.kind.descriptor().insight)
        });
        let records = set
            .policy
            .iter()
            .chain(insights)
            .filter_map(|change| record(set, change));
        let selected =
            records.filter(|record| self.is_selected(rules.values().chain(&replaced), record));
        let lines: String = selected
            .map(|record| record.line(set.time, &self.node))
            .collect();
        if !lines.is_empty() {
            self.send(Message::Lines(
                lines,
                Some(Position {
                    index: set.index,
                    time: set.time,
                }),
            ))
            .await;
        }
    }
}

/// It is `None` for the control plane's internal records, which have no REST path.
fn record<'a>(set: &'a ChangeSet, change: &'a Change) -> Option<Record<'a>> {
    let key = change
        .key()
        .filter(|key| !key.kind.descriptor().path.is_empty())?;
    let access = match (&change.before, &change.after) {
        (None, _) => Access::Create,
        (_, None) => Access::Delete,
        _ => Access::Update,
    };
    let author = set.author.as_deref();
    Some(Record {
        resource: Some(key.into()),
        user: Some(author.map_or(CONTROL_PLANE, |author| Actor {
            name: &author.name,
            groups: &author.groups,
        })),
        reason: author.map_or("", |author| author.note.as_str()),
        address: author.map_or("", |author| author.address.as_str()),
        revision: Some(set.index),
        ..Record::new(Activity::Access(access), Outcome::Allowed)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::{AuditOptions, FileBackend};
    use ikada_model::{Json, Labels, Timestamp};
    use ikada_world::{Author, Command, EntryMeta, Expect, Op, Put};
    use serde_json::{Value, json};

    fn put(kind: Kind, mesh: &str, name: &str, spec: Value) -> Op {
        Op::Put(Put::new(
            Key::new(kind, mesh, name),
            Labels::new(),
            Json::from_value(&spec),
        ))
    }

    /// Applies each operation as an entry of the user `ann`, and returns the action and the name of
    /// each record.
    async fn recorded(rules: Value, ops: Vec<Op>) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        let backend = FileBackend {
            path: directory.path().join("audit.log"),
            rotation: None,
        };
        let options = AuditOptions {
            skip_default_types: vec!["DataplaneInsight".to_owned()],
            backends: vec![backend.clone()],
        };
        let audit = Audit::open(&options, "cp-1").unwrap().unwrap();
        let mut world = World::empty();
        let mut current = Rules::new();
        for (index, op) in (1u64..).zip(
            [put(
                Kind::AccessAudit,
                "",
                "rules",
                json!({ "rules": rules }),
            )]
            .into_iter()
            .chain(ops),
        ) {
            let command = Command {
                id: u128::from(index).to_be_bytes(),
                ops: vec![op],
            };
            let (set, _) = world.advance(
                EntryMeta {
                    index,
                    time: Timestamp::from_millis(index),
                },
                &command,
            );
            audit
                .record_entry(
                    &mut current,
                    &ChangeSet {
                        author: Some(Arc::new(Author::user("ann", ["web"]))),
                        ..set
                    },
                )
                .await;
        }
        audit.sync().await;
        let text = std::fs::read_to_string(&backend.path).unwrap();
        let records = text
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        records
            .map(|record| {
                [&record["action"], &record["resource"]["name"]]
                    .map(|part| part.as_str().unwrap())
                    .join(" ")
            })
            .collect()
    }

    #[tokio::test]
    async fn rules_select_by_action_type_and_mesh() {
        let ops = vec![
            put(Kind::Mesh, "", "a", json!({})),
            put(Kind::MeshRetry, "a", "retry-a", json!({})),
            put(Kind::MeshRetry, "a", "retry-a", json!({"changed": true})),
            put(Kind::MeshRetry, "b", "retry-b", json!({})),
            put(Kind::DataplaneInsight, "a", "insight", json!({})),
            put(Kind::Config, "", "internal", json!({})),
        ];
        assert_eq!(
            recorded(json!([{"mesh": "a", "access": ["CREATE"]}]), ops.clone()).await,
            ["CREATE a", "CREATE retry-a"]
        );
        assert!(
            recorded(json!([{"mesh": "*", "access": ["CREATE"]}]), ops.clone())
                .await
                .iter()
                .any(|record| record == "CREATE retry-a")
        );
        let by_type = json!([
            {"types": ["DataplaneInsight", "Config"], "accessAll": true},
            {"types": ["MeshRetry"], "access": ["UPDATE"]},
        ]);
        assert_eq!(
            recorded(by_type, ops).await,
            ["UPDATE retry-a", "CREATE insight"]
        );
    }

    #[tokio::test]
    async fn the_end_of_auditing_is_the_last_record() {
        let ops = vec![
            Op::Delete {
                key: Key::new(Kind::AccessAudit, "", "rules"),
                expect: Expect::Any,
            },
            put(Kind::Mesh, "", "a", json!({})),
        ];
        assert_eq!(
            recorded(json!([{"accessAll": true}]), ops).await,
            ["CREATE rules", "DELETE rules"]
        );
    }
}
