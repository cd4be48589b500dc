//! Control planes without processes, and streams between them.

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use ikada_kds::{
    Catalog, Direction, End, Introduction, LinkError, Protocol, Receiver, Sender, Snapshot, Step,
};
use ikada_model::{Key, Kind, Timestamp, rest};
use ikada_world::{Capabilities, Command, EntryMeta, Expect, NewTerm, Op, Put, RESTORE_GAP, World};
use ikada_zone_state::{
    history::{self, Histories},
    zones,
};
use serde_json::{Value, json};
use std::{
    io::Write,
    sync::atomic::{AtomicI64, Ordering},
};

pub const PROTOCOLS: [Protocol; 2] = [Protocol::Ikada, Protocol::Kuma];
pub const GLOBAL: &str = "global";

/// Larger with every call: for times and ids.
fn next() -> i64 {
    static LAST: AtomicI64 = AtomicI64::new(1);
    LAST.fetch_add(1, Ordering::Relaxed)
}

pub struct Site {
    pub name: String,
    pub cluster: String,
    pub world: World,
    pub max_message: usize,
    pub capabilities: Capabilities,
    catalog: Catalog,
}

fn direction_from(name: &str) -> Direction {
    if name == GLOBAL {
        Direction::ToZone
    } else {
        Direction::ToGlobal
    }
}

impl Site {
    pub fn new(name: &str) -> Site {
        let mut site = Site::empty(name);
        site.restart();
        site
    }

    fn empty(name: &str) -> Site {
        let catalog = Catalog::new(direction_from(name), name, Vec::new());
        Site {
            name: name.to_owned(),
            cluster: format!("cluster-{}", next()),
            world: World::empty(),
            max_message: 10 << 20,
            capabilities: Capabilities::default(),
            catalog,
        }
    }

    /// A global with its id and a mesh.
    pub fn global() -> Site {
        let mut global = Site::new(GLOBAL);
        global.put([
            json!({"type": "Config", "name": "kuma-cluster-id", "config": next().to_string()}),
            json!({"type": "Mesh", "name": "default"}),
        ]);
        global
    }

    /// A new process is elected, and begins a history.
    pub fn restart(&mut self) {
        self.catalog = Catalog::new(direction_from(&self.name), &self.name, Vec::new());
        let newer = NewTerm {
            term: next().unsigned_abs(),
            first_index: self.world.index() + 1,
        };
        assert!(self.apply(history::begin(
            &self.world,
            &self.cluster,
            |_| Some(newer),
            next().to_string()
        )));
        self.snapshot();
    }

    /// A new cluster from a backup of this moment.
    pub fn restored(&self) -> Site {
        let base = self.world.index() + RESTORE_GAP;
        let mut site = Site {
            world: self.world.clone().at(base, base, base),
            ..Site::empty(&self.name)
        };
        site.restart();
        site
    }

    /// The same cluster, started from an image of its disk at this moment.
    pub fn stale_disk(&self) -> Site {
        let mut site = self.copy();
        site.restart();
        site
    }

    /// As the stored data of an earlier version is.
    pub fn without_histories(mut self) -> Site {
        self.apply(vec![Op::Delete {
            key: Key::new(Kind::Config, "", "ikada-sync-history"),
            expect: Expect::Exists,
        }]);
        self
    }

    pub fn lineage(&self) -> Vec<String> {
        Histories::read(&self.world).unwrap_or_default().lineage
    }

    /// Another node of the same cluster.
    pub fn copy(&self) -> Site {
        Site {
            cluster: self.cluster.clone(),
            world: self.world.clone(),
            ..Site::empty(&self.name)
        }
    }

    pub fn apply(&mut self, ops: Vec<Op>) -> bool {
        let entry = EntryMeta {
            index: self.world.index() + 1,
            time: Timestamp(next()),
        };
        self.world
            .advance(
                entry,
                &Command {
                    id: i128::from(next()).to_be_bytes(),
                    ops,
                },
            )
            .1
            .is_ok()
    }

    pub fn put(&mut self, bodies: impl IntoIterator<Item = Value>) {
        assert!(self.apply(bodies.into_iter().map(|body| put(&body)).collect()));
    }

    pub fn delete(&mut self, kind: Kind, name: &str) {
        self.apply(vec![delete(kind, name)]);
    }

    pub fn confirm(&mut self, zone: &str) -> bool {
        zones::confirm(&self.world, (self.name == GLOBAL).then_some(zone))
            .is_some_and(|op| self.apply(vec![op]))
    }

    pub fn snapshot(&mut self) -> &Snapshot {
        self.catalog.advance(&self.world);
        self.catalog.snapshot()
    }

    pub fn names(&self, kind: Kind) -> Vec<&str> {
        self.world.list(kind).map(|r| r.display_name()).collect()
    }

    pub fn end(&self, direction: Direction, zone: &str) -> End {
        let version = json!({
            "version": "2.14.3",
            "gitTag": "unknown",
            "gitCommit": "unknown",
            "buildDate": "unknown",
        });
        let introduction = Introduction {
            instance: self.name.clone(),
            version,
            config: String::new(),
        };
        let cluster = self.cluster.clone();
        let session = next().to_string();
        End {
            direction,
            zone: zone.to_owned(),
            cluster,
            lineage: Vec::new(),
            incarnation: None,
            session,
            introduction,
            max_message: self.max_message,
            max_resource_cost: 448 << 20,
            capabilities: self.capabilities.clone(),
        }
    }

    /// Does what a receiver wants. Gives what it sends.
    pub fn serve(&mut self, receiver: &mut dyn Receiver) -> Result<Vec<Bytes>, LinkError> {
        let mut sent = Vec::new();
        loop {
            match receiver.step(&self.world)? {
                Step::Propose(ops) => {
                    assert!(self.apply(ops), "nobody else writes");
                    receiver.committed();
                }
                Step::Send(message) => sent.push(message),
                Step::Idle => return Ok(sent),
            }
        }
    }
}

pub fn put(body: &Value) -> Op {
    let r = rest::from_value_verbatim(body).unwrap();
    Op::Put(Put {
        status: Some(r.status),
        ..Put::new(r.key, r.labels.clone(), r.spec)
    })
}

pub fn delete(kind: Kind, name: &str) -> Op {
    Op::Delete {
        key: Key::new(kind, "default", name),
        expect: Expect::Any,
    }
}

pub fn policy(name: &str, n: usize) -> Value {
    let to = json!({"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": format!("{n}s")}});
    json!({
        "type": "MeshTimeout",
        "name": name,
        "spec": {"targetRef": {"kind": "Mesh"}, "to": [to]},
    })
}

pub fn service(name: &str, port: usize) -> Value {
    json!({
        "type": "MeshService",
        "name": name,
        "spec": {"selector": {"dataplaneTags": {"app": name}}, "ports": [{"port": port}]},
    })
}

pub fn dataplane(name: &str, port: usize) -> Value {
    json!({
        "type": "Dataplane",
        "name": name,
        "networking": {
            "address": "10.0.0.1",
            "inbound": [{"port": port, "tags": {"kuma.io/service": name}}],
        },
    })
}

pub fn secret(name: &str, n: usize) -> Value {
    json!({"type": "Secret", "name": name, "data": format!("{n:08}")})
}

pub struct Stream {
    pub sender: Box<dyn Sender>,
    pub receiver: Box<dyn Receiver>,
    /// All that went either way.
    pub messages: Vec<Bytes>,
}

impl Stream {
    pub fn new(protocol: Protocol, from: &Site, to: &Site) -> Stream {
        let direction = direction_from(&from.name);
        let zone = if from.name == GLOBAL {
            &to.name
        } else {
            &from.name
        };
        let lineage = if protocol == Protocol::Ikada && direction == Direction::ToGlobal {
            from.lineage()
        } else {
            Vec::new()
        };
        let receiver = protocol.receiver(End {
            lineage,
            ..to.end(direction, zone)
        });
        Stream {
            sender: protocol.sender(from.end(direction, zone)),
            receiver,
            messages: Vec::new(),
        }
    }

    /// A new stream that has done all there is to do.
    pub fn open(protocol: Protocol, from: &mut Site, to: &mut Site) -> Stream {
        let mut stream = Stream::new(protocol, from, to);
        stream.settle(from, to).unwrap();
        stream
    }

    pub fn settle(&mut self, from: &mut Site, to: &mut Site) -> Result<(), LinkError> {
        self.settle_through(from, to, |message| message)
    }

    /// With something on the way.
    pub fn settle_through(
        &mut self,
        from: &mut Site,
        to: &mut Site,
        mut way: impl FnMut(Bytes) -> Bytes,
    ) -> Result<(), LinkError> {
        loop {
            for message in to.serve(&mut *self.receiver)? {
                self.messages.push(message.clone());
                self.sender.receive(way(message), &from.world)?;
            }
            let Some(message) = self.sender.poll(from.snapshot()) else {
                return Ok(());
            };
            self.messages.push(message.clone());
            self.receiver.receive(way(message), &to.world)?;
        }
    }

    pub fn held(&self) -> u64 {
        self.receiver.report().held.map_or(0, |held| held.count)
    }

    pub fn is_frozen(&self) -> bool {
        self.receiver.report().held.is_some_and(|held| held.frozen)
    }

    /// As gRPC sends them.
    pub fn bytes(&self) -> usize {
        let packed = |message: &Bytes| {
            let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
            gzip.write_all(message).unwrap();
            gzip.finish().unwrap().len() + 5
        };
        self.messages.iter().map(packed).sum()
    }
}
