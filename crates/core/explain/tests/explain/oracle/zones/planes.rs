//! A global and two zones in this thread. Each has its own `World`, admission and controllers, and
//! the state machines of KDS carry everything that passes between them.

use super::super::control::key_of;
use ikada_admission::{Context, Origin, Settings, WriteRequest, admit};
use ikada_controllers::{ServiceOptions, plan_ingresses, zone_trusts};
use ikada_kds::{Catalog, Direction, End, Introduction, Protocol, Receiver, Sender, Step};
use ikada_model::{Json, Key, Kind, Labels, Mode, decode, labels};
use ikada_world::{Capabilities, Command, EntryMeta, Expect, NewTerm, Op, Put, World};
use ikada_zone_state::{
    CLUSTER_ID,
    history::{self, Histories},
};
use serde_json::{Value, json};
use std::sync::LazyLock;
use tokio::runtime::{Builder, Runtime};

pub const GLOBAL: &str = "global";
pub const EAST: &str = "east";
pub const WEST: &str = "west";
const CONNECTED: &str = "2026-01-01T00:00:00Z";
/// What one control plane writes is another's input, but no chain is longer than this.
const MAX_ROUNDS: usize = 12;

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_all().build().unwrap());

pub fn settle(world: World, zone: &str) -> World {
    let options = ServiceOptions {
        zone: zone.to_owned(),
        ..ServiceOptions::default()
    };
    ikada_controllers::settle(world, &options)
}

pub fn apply(world: &mut World, ops: Vec<Op>) {
    if ops.is_empty() {
        return;
    }
    let entry = EntryMeta {
        index: world.index() + 1,
        time: ikada_model::now(),
    };
    let id = u128::from(entry.index).to_be_bytes();
    world.advance(entry, &Command { id, ops }).1.unwrap();
}

/// Writes a record of the control plane itself, which no admission sees.
pub fn record(key: Key, spec: &Value) -> Op {
    Op::Put(Put::new(key, Labels::new(), Json::from_value(spec)))
}

/// The subscriptions of a proxy or a zone that is connected.
pub fn subscriptions() -> Value {
    json!([{"id": "1", "connectTime": CONNECTED}])
}

/// One control plane.
pub struct Plane {
    pub name: &'static str,
    pub world: World,
    catalog: Catalog,
}

fn direction_from(name: &str) -> Direction {
    if name == GLOBAL {
        Direction::ToZone
    } else {
        Direction::ToGlobal
    }
}

impl Plane {
    fn new(name: &'static str, mut world: World) -> Plane {
        let term = NewTerm {
            term: 1,
            first_index: world.index() + 1,
        };
        let history = history::begin(&world, name, |_| Some(term), name.to_owned());
        apply(&mut world, history);
        Plane {
            name,
            world,
            catalog: Catalog::new(direction_from(name), name, Vec::new()),
        }
    }

    pub fn settings(&self) -> Settings {
        let (mode, zone) = match self.name {
            GLOBAL => (Mode::Global, ""),
            zone => (Mode::Zone { federated: true }, zone),
        };
        Settings {
            mode,
            zone: zone.to_owned(),
            ..Settings::default()
        }
    }

    /// Writes a resource as a user would. One with a namespace comes from Kubernetes.
    pub(crate) fn write(&mut self, body: &Value) -> Result<(), String> {
        let key = key_of(body);
        let decoded = decode::decode(key.kind, body).map_err(|error| format!("{error:?}"))?;
        let settings = self.settings();
        let context = Context {
            settings: &settings,
            world: &self.world,
            now: ikada_model::now(),
            ..Context::offline()
        };
        let origin = if decoded.labels.contains_key(labels::NAMESPACE) {
            Origin::Kubernetes
        } else {
            Origin::Batch
        };
        let request = WriteRequest::decoded(origin, &key, &decoded);
        let admitted = RUNTIME.block_on(admit(context, request));
        let ops = admitted.map_err(|error| error.to_string())?.into_ops();
        apply(&mut self.world, ops);
        Ok(())
    }

    pub fn delete(&mut self, body: &Value) {
        let key = key_of(body);
        if self.world.get(&key).is_some() {
            let expect = Expect::Any;
            apply(&mut self.world, vec![Op::Delete { key, expect }]);
        }
    }

    fn end(&self, direction: Direction, zone: &str) -> End {
        End {
            direction,
            zone: zone.to_owned(),
            cluster: self.name.to_owned(),
            lineage: Vec::new(),
            incarnation: None,
            session: format!("{zone}-{direction:?}"),
            introduction: Introduction::default(),
            max_message: 10 << 20,
            max_resource_cost: 448 << 20,
            capabilities: Capabilities::default(),
        }
    }
}

/// One direction of a KDS connection.
struct Stream {
    sender: Box<dyn Sender>,
    receiver: Box<dyn Receiver>,
}

impl Stream {
    fn open(from: &Plane, to: &Plane) -> Stream {
        let direction = direction_from(from.name);
        let (zone, lineage) = match direction {
            Direction::ToZone => (to.name, Vec::new()),
            Direction::ToGlobal => (from.name, Histories::read(&from.world).unwrap().lineage),
        };
        let receiving = End {
            lineage,
            ..to.end(direction, zone)
        };
        Stream {
            sender: Protocol::Ikada.sender(from.end(direction, zone)),
            receiver: Protocol::Ikada.receiver(receiving),
        }
    }

    /// Passes messages until neither end has one.
    fn run(&mut self, from: &mut Plane, to: &mut Plane) {
        from.catalog.advance(&from.world);
        loop {
            match self.receiver.step(&to.world).unwrap() {
                Step::Propose(ops) => {
                    apply(&mut to.world, ops);
                    self.receiver.committed();
                }
                Step::Send(message) => self.sender.receive(message, &from.world).unwrap(),
                Step::Idle => match self.sender.poll(from.catalog.snapshot()) {
                    Some(message) => self.receiver.receive(message, &to.world).unwrap(),
                    None => break,
                },
            }
        }
        // A node would write this into the zone's insight, which these zones do not have.
        let report = self.receiver.report();
        let is_taken = report.refused.is_empty() && report.held.is_none();
        assert!(is_taken, "{} does not take all: {report:?}", to.name);
    }
}

pub struct Zone {
    pub plane: Plane,
    /// The streams to the zone and to the global. There are none while it is offline.
    streams: Option<[Stream; 2]>,
    /// The index of the world on which its controllers have last run.
    settled: u64,
}

pub struct Deployment {
    pub global: Plane,
    pub zones: [Zone; 2],
}

impl Deployment {
    /// Connects two empty zones to a global that has these resources.
    pub fn start(mut world: World) -> Deployment {
        let id = json!({"config": "deployment"});
        let mut ops = vec![record(Key::new(Kind::Config, "", CLUSTER_ID), &id)];
        for name in [EAST, WEST] {
            let insight = json!({"subscriptions": subscriptions()});
            ops.push(record(Key::new(Kind::Zone, "", name), &json!({})));
            ops.push(record(Key::new(Kind::ZoneInsight, "", name), &insight));
        }
        apply(&mut world, ops);
        let global = Plane::new(GLOBAL, world);
        let zones = [EAST, WEST].map(|name| {
            let plane = Plane::new(name, World::empty());
            let streams = [Stream::open(&global, &plane), Stream::open(&plane, &global)];
            Zone {
                plane,
                streams: Some(streams),
                settled: 0,
            }
        });
        let mut deployment = Deployment { global, zones };
        deployment.sync();
        deployment
    }

    pub fn at(&mut self, name: &str) -> &mut Plane {
        let mut zones = self.zones.iter_mut().map(|zone| &mut zone.plane);
        let zone = zones.find(|plane| plane.name == name);
        zone.unwrap_or(&mut self.global)
    }

    /// Ends the KDS connection of a zone. Its proxies stay connected to it.
    pub fn disconnect(&mut self, name: &str) {
        for zone in self.zones.iter_mut().filter(|zone| zone.plane.name == name) {
            zone.streams = None;
        }
        let mut subscriptions = subscriptions();
        subscriptions[0]["disconnectTime"] = CONNECTED.into();
        let insight = json!({"subscriptions": subscriptions});
        let op = record(Key::new(Kind::ZoneInsight, "", name), &insight);
        apply(&mut self.global.world, vec![op]);
    }

    /// Sends the global what the zones have, and then the zones what the global has.
    pub fn sync(&mut self) {
        for Zone { plane, streams, .. } in &mut self.zones {
            if let Some([_, to_global]) = streams {
                to_global.run(plane, &mut self.global);
            }
        }
        let copies = zone_trusts::plan_copies(&self.global.world);
        apply(&mut self.global.world, copies);
        for Zone { plane, streams, .. } in &mut self.zones {
            if let Some([to_zone, _]) = streams {
                to_zone.run(&mut self.global, plane);
            }
        }
    }

    /// Runs the sync and the controllers until nothing changes. `report` gives the writes that the
    /// proxies of a zone cause.
    pub fn converge(&mut self, report: impl Fn(&Plane) -> Vec<Op>) {
        for _ in 0..MAX_ROUNDS {
            self.sync();
            let mut is_settled = true;
            for Zone { plane, settled, .. } in &mut self.zones {
                if *settled == plane.world.index() {
                    continue;
                }
                is_settled = false;
                let reports = report(plane);
                apply(&mut plane.world, reports);
                plane.world = settle(plane.world.clone(), plane.name);
                let offers = plan_ingresses(&plane.world, plane.name);
                apply(&mut plane.world, offers);
                // An identity that has just come into use changes what its proxies report.
                if report(plane).is_empty() {
                    *settled = plane.world.index();
                }
            }
            if is_settled {
                return;
            }
        }
        panic!("the control planes do not come to rest");
    }
}
