//! Cases of kind `kds`: stores that sync until nothing changes, over Kuma's protocol and over
//! Ikada's.

use crate::corpus::{self, Case};
use anyhow::{Context, Result, anyhow, ensure};
use ikada_kds::{
    Catalog, Direction, End, Introduction, Protocol, Step,
    insight::{self, Insight},
};
use ikada_model::{Kind, Resource, Timestamp, rest};
use ikada_world::{Command, EntryMeta, Op, World};
use serde_json::{Value, json};

fn apply(world: &mut World, ops: Vec<Op>) -> Result<()> {
    let index = world.index() + 1;
    let (_, outcome) = world.advance(
        EntryMeta {
            index,
            time: Timestamp::ZERO,
        },
        &Command {
            id: u128::from(index).to_le_bytes(),
            ops,
        },
    );
    outcome
        .map(drop)
        .map_err(|rejection| anyhow!("{rejection}"))
}

/// One stream, from its beginning until it is idle.
fn stream(
    protocol: Protocol,
    direction: Direction,
    zone: &str,
    from: &mut World,
    to: &mut World,
) -> Result<()> {
    let own = Introduction {
        version: json!({"version": "2.14.3"}),
        ..Introduction::default()
    };
    let name = || zone.to_owned();
    let end = End {
        direction,
        zone: name(),
        cluster: name(),
        lineage: Vec::new(),
        incarnation: None,
        session: name(),
        introduction: own.clone(),
        max_message: 10 << 20,
        max_resource_cost: 448 << 20,
        capabilities: Default::default(),
    };
    // A store that finds the id of another cluster in its data takes itself for restored.
    let global = End {
        cluster: "the global".to_owned(),
        ..end.clone()
    };
    let (sending, receiving) = if direction == Direction::ToZone {
        (global, end)
    } else {
        (end, global)
    };
    let mut sender = protocol.sender(sending);
    let mut receiver = protocol.receiver(receiving);
    let mut catalog = Catalog::new(direction, zone, Vec::new());
    catalog.advance(from);
    loop {
        match receiver.step(to)? {
            Step::Propose(ops) => apply(to, ops).map(|()| receiver.committed())?,
            Step::Send(message) => sender.receive(message, from)?,
            Step::Idle => match sender.poll(catalog.snapshot()) {
                Some(message) => receiver.receive(message, to)?,
                None => break,
            },
        }
    }
    let mut insight = Insight::read(from, zone);
    if direction == Direction::ToZone {
        insight.checked(Timestamp::ZERO);
    }
    insight.subscribe(
        insight::subscription(
            zone,
            direction,
            &own,
            sender.peer().context("nobody has subscribed")?,
            Timestamp::ZERO,
        ),
        1,
    );
    apply(from, insight.write(from, false))
}

/// Without the records of the links, which no interface shows.
fn shown(world: &World) -> Vec<Value> {
    let is_record = |r: &Resource| r.kind() == Kind::Config && r.name().starts_with("ikada-sync-");
    Kind::all()
        .flat_map(|kind| world.list(kind))
        .filter(|r| !is_record(r))
        .map(|r| rest::to_value(r, &world.status_of(r)))
        .collect()
}

fn synced(case: &Case, protocol: Protocol) -> Result<Vec<(String, Vec<Value>)>> {
    let mut stores = Vec::new();
    for spec in case.spec["stores"]
        .as_array()
        .context("the case has no stores")?
    {
        let store = Case {
            dir: case.dir.clone(),
            spec: spec.clone(),
        };
        let at = if store.field("mode") == "global" {
            0
        } else {
            stores.len()
        };
        stores.insert(
            at,
            (
                store.field("name").to_owned(),
                corpus::world(&store.resources("resources")?)?,
            ),
        );
    }
    let ((_, global), zones) = stores.split_first_mut().context("the case has no global")?;
    for (name, zone) in zones.iter_mut() {
        stream(protocol, Direction::ToGlobal, name, zone, global)?;
    }
    for (name, zone) in zones {
        stream(protocol, Direction::ToZone, name, global, zone)?;
    }
    Ok(stores
        .into_iter()
        .map(|(name, world)| (name, shown(&world)))
        .collect())
}

pub fn full_sync(case: &Case) -> Result<Value> {
    let kuma = synced(case, Protocol::Kuma)?;
    let ikada = synced(case, Protocol::Ikada)?;
    ensure!(
        kuma == ikada,
        "the two protocols lead to different stores:\n{kuma:?}\n{ikada:?}"
    );
    Ok(kuma.into_iter().collect())
}
