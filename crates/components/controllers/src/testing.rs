//! Worlds for the tests of plans.

use ikada_model::{Json, Key, Kind, Labels, Timestamp};
use ikada_world::{ChangeSet, Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};

pub fn apply(w: &World, ops: Vec<Op>) -> World {
    changed(w, ops).0
}
pub fn changed(w: &World, ops: Vec<Op>) -> (World, ChangeSet) {
    let index = w.index() + 1;
    let mut id = [0; 16];
    id[..8].copy_from_slice(&index.to_be_bytes());
    let (next, changes, out) = w.apply(
        EntryMeta {
            index,
            time: Timestamp::from_millis(1_000_000 + index),
        },
        &Command { id, ops },
    );
    out.unwrap();
    (next, changes)
}
pub fn put(kind: Kind, mesh: &str, name: &str, spec: Value) -> Op {
    Op::Put(Put::new(
        Key::new(kind, mesh, name),
        Labels::new(),
        Json::from_value(&spec),
    ))
}
pub fn dataplane(name: &str, service: &str, port: u32) -> Op {
    let tags = json!({"kuma.io/service": service});
    put(
        Kind::Dataplane,
        "m",
        name,
        json!({
            "networking": {"address": "127.0.0.1", "inbound": [{"port": port, "tags": tags}]},
        }),
    )
}
pub fn labelled(op: Op, labels: &[(&str, &str)]) -> Op {
    let Op::Put(put) = op else {
        panic!("labels are put: {op:?}")
    };
    Op::Put(Put {
        labels: labels
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect(),
        ..put
    })
}
