//! How the leader's controllers store tables that grow with a mesh, and the problems that they
//! report.
//!
//! A table is a row of numbered records without gaps. An item stays in its record, so a change
//! rewrites few of them. An item that outgrows its record moves to a later one, and is written
//! there before it is removed. Readers therefore never miss it, and take the last copy.

use ikada_model::{Json, Key, Kind, Labels, Resource};
use ikada_world::{Expect, Op, Put, World};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;

/// The bytes of items in each record after the first.
const RECORD_BYTES: usize = 128 << 10;
/// The bytes of items in a record that Kuma must be able to read as a whole. It is a little less
/// than what KDS accepts.
pub const SYNCED_RECORD_BYTES: usize = 1880 << 10;

/// An item of a table.
pub struct Item<T> {
    /// Its contents.
    pub value: T,
    /// Its size in a record.
    pub bytes: usize,
    /// The number of the record that has it now.
    pub record: Option<usize>,
}

/// Distributes items over records, of which the first takes `first_bytes`. An item that is larger
/// than a record gets one of its own.
pub fn distribute<T>(items: Vec<Item<T>>, first_bytes: usize) -> Vec<Vec<T>> {
    // This is the only way back to an earlier record. It is safe because the later records are
    // deleted after it is written.
    if !items.is_empty() && items.iter().map(|item| item.bytes).sum::<usize>() <= first_bytes {
        return vec![items.into_iter().map(|item| item.value).collect()];
    }
    let mut records: Vec<(usize, Vec<T>)> = Vec::new();
    let mut add = |number: usize, item: Item<T>| {
        records.resize_with(records.len().max(number + 1), Default::default);
        let (used, values) = &mut records[number];
        if !values.is_empty()
            && *used + item.bytes
                > if number == 0 {
                    first_bytes
                } else {
                    RECORD_BYTES
                }
        {
            return Some(item);
        }
        *used += item.bytes;
        values.push(item.value);
        None
    };
    let mut unplaced = Vec::new();
    for item in items {
        match item.record {
            Some(number) => unplaced.extend(add(number, item)),
            None => unplaced.push(item),
        }
    }
    for mut item in unplaced {
        let mut number = item.record.map_or(0, |number| number + 1);
        while let Some(rejected) = add(number, item) {
            item = rejected;
            number += 1;
        }
    }
    records.into_iter().map(|(_, values)| values).collect()
}

/// The operations that give the records of a mesh's table these specs, and delete the others. They
/// may be split into several commands, in order.
pub fn write_records(
    world: &World,
    mesh: &str,
    key_of: impl Fn(usize) -> Key,
    specs: &[Json],
) -> Vec<Op> {
    let stored: Vec<&Arc<Resource>> = (0..)
        .map_while(|number| world.get(&key_of(number)))
        .collect();
    let mut unchanged = Vec::new();
    let mut ops = Vec::new();
    for number in (stored.len()..specs.len()).chain((0..stored.len()).rev()) {
        let key = key_of(number);
        let before = stored.get(number);
        let expect = before.map_or(Expect::Absent, |record| Expect::Version(record.version));
        match specs.get(number) {
            Some(spec) if before.is_some_and(|record| record.spec == *spec) => {
                unchanged.push(Op::Require { key, expect })
            }
            Some(spec) => {
                let owner = Some(Key::new(Kind::Mesh, "", mesh));
                ops.push(Op::Put(Put {
                    owner,
                    expect,
                    ..Put::new(key, Labels::new(), spec.clone())
                }));
            }
            None => ops.push(Op::Delete { key, expect }),
        }
    }
    ops.sort_by_key(|op| matches!(op, Op::Delete { .. }));
    if ops.is_empty() {
        ops
    } else {
        unchanged.into_iter().chain(ops).collect()
    }
}

/// The names of the Configs with problems begin with this.
const PROBLEMS: &str = "ikada-problems-";

/// Something that a controller could not derive in a mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// What is missing, and why.
    pub message: String,
    /// What to do about it.
    pub fix: String,
    /// Whether derived resources no longer follow changes.
    pub stops: bool,
    /// Whether services get no virtual IP.
    #[serde(default)]
    pub lacks_vips: bool,
}

fn problems_in(config: &Resource) -> Vec<Problem> {
    Deserialize::deserialize(&config.spec.value()["problems"]).unwrap_or_default()
}

/// The stored problems, each with its mesh.
pub fn problems(world: &World) -> impl Iterator<Item = (&str, Problem)> {
    let reports = world
        .list(Kind::Config)
        .filter(|config| config.name().starts_with(PROBLEMS));
    reports
        .filter_map(|config| Some((&*config.owner.as_ref()?.name, config)))
        .flat_map(|(mesh, config)| {
            problems_in(config)
                .into_iter()
                .map(move |problem| (mesh, problem))
        })
}

/// Replaces the problems of one controller in a mesh. Returns the operation, if one is needed, and
/// the problems that are new.
pub fn report<'p>(
    world: &World,
    controller: &str,
    mesh: &str,
    problems: &'p [Problem],
) -> (Option<Op>, Vec<&'p Problem>) {
    let key = Key::new(Kind::Config, "", &format!("{PROBLEMS}{controller}-{mesh}"));
    let before = world
        .get(&key)
        .map(|config| problems_in(config))
        .unwrap_or_default();
    let op = world
        .mesh(mesh)
        .filter(|_| before != problems)
        .map(|mesh| match problems {
            [] => Op::Delete {
                key,
                expect: Expect::Any,
            },
            _ => Op::Put(Put {
                owner: Some(mesh.key.clone()),
                ..Put::new(
                    key,
                    Labels::new(),
                    Json::from_value(&json!({ "problems": problems })),
                )
            }),
        });
    (
        op,
        problems
            .iter()
            .filter(|problem| !before.contains(problem))
            .collect(),
    )
}
