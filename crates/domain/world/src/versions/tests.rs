use super::*;
use crate::{Command, Expect, Op, Put};
use ikada_model::Labels;
use serde_json::{Value, json};

fn stamp(max_seconds: u64, max_bytes: u64) -> Stamp {
    let author = Some(Arc::new(Author::user("jane", ["shop"])));
    Stamp {
        author,
        retention: Retention {
            max_age: Duration::from_secs(max_seconds),
            max_bytes,
        },
        eviction: Eviction::ByWriter,
    }
}

fn by(name: &str, max_bytes: u64) -> Stamp {
    Stamp {
        author: Some(Arc::new(Author::user(name, ["shop"]))),
        ..stamp(u64::MAX, max_bytes)
    }
}

fn key(name: &str) -> Key {
    Key::new(Kind::MeshTimeout, "m", name)
}

fn put(key: Key, spec: Value) -> Op {
    Op::Put(Put::new(key, Labels::new(), Json::from_value(&spec)))
}

/// Applies the next entry. Entry N has the time N seconds.
fn write(world: &mut World, stamp: Option<&Stamp>, ops: Vec<Op>) {
    let index = world.index() + 1;
    let entry = EntryMeta {
        index,
        time: Timestamp::from_millis(index * 1000),
    };
    world
        .advance_stamped(
            entry,
            &Command {
                id: u128::from(index).to_be_bytes(),
                ops,
            },
            stamp,
        )
        .1
        .ok();
}

fn spec(version: Option<&Arc<Resource>>) -> Option<String> {
    version.map(|r| r.spec.text().to_owned())
}

/// Random commands, of which some are rejected, cascade, or touch a resource twice. Every world is
/// kept to compare with.
#[test]
fn the_history_gives_exactly_the_earlier_worlds_or_refuses() {
    let stamp = stamp(u64::MAX, 20_000);
    let mut world = World::empty();
    let mut worlds = vec![world.clone()];
    for n in 1u64..=600 {
        let x = n.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 20;
        let op = |i: u64| {
            let y = x >> (7 * i);
            let owner = key("n0");
            let key = key(&format!("n{}", y % 7));
            match y % 9 {
                0 | 1 => Op::Delete {
                    key,
                    expect: Expect::Any,
                },
                2 => Op::Require {
                    key,
                    expect: Expect::Exists,
                },
                3 => Op::Put(Put {
                    owner: Some(owner),
                    ..Put::new(key, Labels::new(), Json::from_value(&json!({"n": n})))
                }),
                _ => put(key, json!({"n": y % 4})),
            }
        };
        write(&mut world, Some(&stamp), (0..1 + x % 4).map(op).collect());
        worlds.push(world.clone());
        assert!(world.versions().bytes() <= 20_000);
        assert_eq!(
            world.versions().bytes(),
            world
                .versions()
                .edits()
                .map(|edit| edit.bytes())
                .sum::<u64>()
        );
    }
    let oldest = world.versions().oldest_revision().unwrap();
    assert!((400..590).contains(&oldest), "{oldest}");
    for then in &worlds {
        let all = world.versions_at(None, then.index());
        assert_eq!(all.is_ok(), then.index() >= oldest);
        for key in (0..7).map(|n| key(&format!("n{n}"))) {
            match world.version_at(&key, then.index()) {
                Ok(version) => assert_eq!(
                    spec(version.as_ref()),
                    spec(then.get(&key)),
                    "{key} at {}",
                    then.index()
                ),
                Err(e) => assert!(matches!(e, Uncovered::TooOld { .. }) && then.index() < oldest),
            }
            if let Ok(all) = &all {
                assert_eq!(
                    spec(all.get(&key).map_or(world.get(&key), Option::as_ref)),
                    spec(then.get(&key))
                );
            }
        }
    }
}

/// One writer writes much more than the others, to the same resources.
#[test]
fn a_history_with_dropped_revisions_never_gives_a_wrong_version() {
    let keys = || {
        ["a", "b"].into_iter().flat_map(|mesh| {
            (0..4).map(move |n| Key::new(Kind::MeshTimeout, mesh, &format!("n{n}")))
        })
    };
    let keys: Vec<Key> = keys().collect();
    let mut worlds = vec![World::empty()];
    for n in 1u64..=400 {
        let x = n.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 20;
        let (writer, padding) = [
            ("jane", 0),
            ("joe", 0),
            ("eve", 900),
            ("eve", 100),
            ("eve", 0),
            ("eve", 9000),
            ("eve", 0),
        ][(x % 7) as usize];
        let op = |y: u64| match keys[(y % 8) as usize].clone() {
            key if y.is_multiple_of(5) => Op::Delete {
                key,
                expect: Expect::Any,
            },
            key => put(key, json!({"n": n, "padding": "x".repeat(padding)})),
        };
        let mut world = worlds.last().unwrap().clone();
        write(
            &mut world,
            Some(&by(writer, 60_000)),
            (1..=1 + x % 2).map(|i| op(x >> (7 * i))).collect(),
        );
        assert!(world.versions().bytes() <= 60_000);
        worlds.push(world);
    }
    let world = worlds.last().unwrap();
    assert!(world.versions().oldest_complete(None) > world.versions().oldest_revision());
    for (then, key) in worlds
        .iter()
        .flat_map(|then| keys.iter().map(move |key| (then, key)))
    {
        if let Ok(version) = world.version_at(key, then.index()) {
            assert_eq!(
                spec(version.as_ref()),
                spec(then.get(key)),
                "{key} at {}",
                then.index()
            );
        }
        if let Ok(all) = world.versions_at(Some(&key.mesh), then.index()) {
            assert_eq!(
                spec(all.get(key).map_or(world.get(key), Option::as_ref)),
                spec(then.get(key))
            );
        }
    }
    for edit in world.versions().edits() {
        let next = world
            .versions()
            .edits()
            .find(|next| next.key == edit.key && next.revision > edit.revision);
        let after = match &edit.after {
            After::Next => next.map_or(world.get(&edit.key), |next| next.before.as_ref()),
            After::Kept(version) => version.as_ref(),
            After::Dropped => continue,
        };
        assert_eq!(
            spec(after),
            spec(worlds[edit.revision as usize].get(&edit.key)),
            "{} at {}",
            edit.key,
            edit.revision
        );
    }
}

#[test]
fn neither_a_writer_nor_one_revision_evicts_the_records_of_others() {
    const MAX: u64 = 100_000;
    let mut start = World::empty();
    for n in 1..=3 {
        write(
            &mut start,
            Some(&by("jane", MAX)),
            vec![put(key("t"), json!({"n": n}))],
        );
    }
    let flood =
        |writer: &str, writes: usize, batch: usize, padding: usize, mesh: fn(usize) -> String| {
            let mut world = start.clone();
            for n in 0..writes {
                let op = |i| {
                    put(
                        Key::new(Kind::MeshRetry, &mesh(n), &format!("r{i}")),
                        json!({"n": n, "padding": "x".repeat(padding)}),
                    )
                };
                write(
                    &mut world,
                    Some(&by(writer, MAX)),
                    (0..batch).map(op).collect(),
                );
            }
            assert!(
                world.versions().oldest_complete(None) > Some(3),
                "nothing was dropped"
            );
            assert_eq!(
                world
                    .versions()
                    .edits()
                    .filter(|edit| edit.key == key("t"))
                    .count(),
                3
            );
            assert_eq!(
                spec(world.version_at(&key("t"), 1).unwrap().as_ref()).unwrap(),
                r#"{"n":1}"#
            );
            world.versions_at(Some("m"), 1).is_ok()
        };
    assert!(
        flood("eve", 20, 1, 11_000, |_| "other".into()),
        "large versions"
    );
    assert!(
        flood("eve", 600, 1, 0, |n| format!("m{n}")),
        "small versions in many meshes"
    );
    assert!(
        flood("jane", 600, 1, 0, |_| "other".into()),
        "the same writer in another mesh"
    );
    // The mesh as a whole is unknown before the dropped revisions, and Jane's policy is not.
    assert!(
        !flood("eve", 600, 1, 0, |_| "m".into()),
        "another writer in the same mesh"
    );
    assert!(
        !flood("jane", 1, 1000, 0, |_| "m".into()),
        "one revision that is larger than the history"
    );
}

#[test]
fn what_is_evicted_does_not_depend_on_how_the_series_are_numbered() {
    let mut world = World::empty();
    for n in 1u64..=600 {
        let x = (n / 3).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40;
        let stamp = by(["ann", "bob", "bob"][(x % 3) as usize], 20_000);
        let mesh = ["a", "b"][(x / 3 % 2) as usize];
        let key = Key::new(Kind::MeshTimeout, mesh, &format!("n{}", n % 7));
        let ops = vec![put(key, json!({"n": n}))];

        let mut apart = world.clone();
        for (kept, series) in apart.versions.edits.iter_mut().zip(0..) {
            kept.series = series;
        }
        write(&mut apart, Some(&stamp), ops.clone());
        write(&mut world, Some(&stamp), ops);

        assert_eq!(world.versions(), apart.versions());
    }
    assert!(world.versions().edits().len() < 100);
}

#[test]
fn the_rule_of_stored_entries_drops_the_oldest_revisions() {
    let mut world = World::empty();
    for n in 0..100 {
        let stamp = Stamp {
            eviction: Eviction::Oldest,
            ..by(if n == 0 { "jane" } else { "eve" }, 10_000)
        };
        write(
            &mut world,
            Some(&stamp),
            vec![put(key("t"), json!({"n": n}))],
        );
    }
    let kept: Vec<u64> = world.versions().edits().map(|edit| edit.revision).collect();
    assert_eq!(
        kept,
        (world.versions().oldest_complete(None).unwrap() + 1..=100).collect::<Vec<_>>()
    );
}

#[test]
fn a_version_expires_some_time_after_it_was_replaced() {
    let stamp = stamp(5, 1 << 20);
    let mut world = World::empty();
    for n in 1..=2 {
        write(
            &mut world,
            Some(&stamp),
            vec![put(key("t"), json!({"n": n}))],
        );
    }
    while world.index() < 7 {
        write(&mut world, Some(&stamp), Vec::new());
    }
    assert_eq!(
        spec(world.version_at(&key("t"), 1).unwrap().as_ref()).unwrap(),
        r#"{"n":1}"#
    );
    write(&mut world, Some(&stamp), Vec::new());
    assert_eq!(
        world.version_at(&key("t"), 1),
        Err(Uncovered::TooOld {
            revision: 1,
            oldest: 2
        })
    );
    assert_eq!(world.versions().bytes(), 0);
    assert_eq!(
        world.version_at(&key("t"), 9),
        Err(Uncovered::InFuture {
            revision: 9,
            newest: 8
        })
    );
}

#[test]
fn a_change_that_is_not_recorded_ends_what_is_covered() {
    for unrecorded in [None, Some(stamp(100, 0)), Some(stamp(100, 10))] {
        let mut world = World::empty();
        write(&mut world, None, vec![put(key("t"), json!({"n": 1}))]);
        assert_eq!(
            (world.versions_at(None, 1), world.versions().head_record()),
            (Err(Uncovered::NotStarted), None)
        );
        write(
            &mut world,
            Some(&stamp(100, 1 << 20)),
            vec![put(key("t"), json!({"n": 2}))],
        );
        assert_eq!(world.versions_at(None, 1).unwrap().len(), 1);
        write(
            &mut world,
            unrecorded.as_ref(),
            vec![put(key("u"), json!({}))],
        );
        assert_eq!(
            world.versions_at(None, 2),
            Err(Uncovered::TooOld {
                revision: 2,
                oldest: 3
            })
        );
        assert!(
            world.version_at(&key("t"), 2).unwrap().is_some(),
            "it has not changed since"
        );
    }
}

#[test]
fn secrets_inline_keys_and_generated_resources_are_left_out() {
    let stamp = stamp(100, 1 << 20);
    let mut world = World::empty();
    let generated = Labels::from([(
        labels::MANAGED_BY.to_owned(),
        "meshservice-generator".to_owned(),
    )]);
    for text in ["first-secret", "second-secret"] {
        let ops = vec![
            put(Key::new(Kind::Secret, "m", "s"), json!({"data": text})),
            put(Key::new(Kind::Config, "", "c"), json!({"config": text})),
            put(Key::new(Kind::Dataplane, "m", "d"), json!({"n": text})),
            Op::Put(Put::new(
                Key::new(Kind::MeshService, "m", "g"),
                generated.clone(),
                Json::from_value(&json!({"n": text})),
            )),
            put(
                Key::new(Kind::ExternalService, "m", "e"),
                json!({"networking": {"tls": {"clientKey": {"inlineString": text}}}}),
            ),
        ];
        write(&mut world, Some(&stamp), ops);
    }
    assert_eq!(
        world
            .versions()
            .edits()
            .map(|edit| edit.key.kind)
            .collect::<Vec<_>>(),
        [Kind::ExternalService; 2]
    );
    let kept = spec(
        world
            .versions()
            .edits()
            .next_back()
            .unwrap()
            .before
            .as_ref(),
    )
    .unwrap();
    assert!(
        kept.contains(&hidden::stand_in("first-secret")) && !kept.contains("first-secret"),
        "{kept}"
    );
}

#[test]
fn what_controllers_derive_in_a_service_is_no_change() {
    let stamp = stamp(100, 1 << 20);
    let mut world = World::empty();
    let key = Key::new(Kind::MeshService, "m", "web");
    for (port, state) in [(80, "Unavailable"), (80, "Available"), (81, "Available")] {
        write(
            &mut world,
            Some(&stamp),
            vec![put(
                key.clone(),
                json!({"ports": [port], "state": state, "identities": [state]}),
            )],
        );
    }
    assert_eq!(
        world
            .versions()
            .edits()
            .map(|edit| edit.revision)
            .collect::<Vec<_>>(),
        [1, 3]
    );
    assert_eq!(
        spec(world.version_at(&key, 2).unwrap().as_ref()).unwrap(),
        r#"{"ports":[80]}"#
    );
}

#[test]
fn revisions_after_the_backup_of_a_restored_cluster_are_lost() {
    let stamp = stamp(u64::MAX, 1 << 20);
    let mut world = World::empty();
    write(
        &mut world,
        Some(&stamp),
        vec![put(key("t"), json!({"n": 1}))],
    );
    for _ in 0..=MAX_GAPS {
        let index = world.index() + 10;
        world = world.restored_at(index);
    }
    write(
        &mut world,
        Some(&stamp),
        vec![put(key("t"), json!({"n": 2}))],
    );
    assert_eq!(
        world.version_at(&key("t"), 2),
        Err(Uncovered::Lost {
            revision: 2,
            backup: 1
        })
    );
    for revision in [1, world.index() - 1] {
        assert_eq!(
            spec(world.version_at(&key("t"), revision).unwrap().as_ref()).unwrap(),
            r#"{"n":1}"#
        );
    }
}
