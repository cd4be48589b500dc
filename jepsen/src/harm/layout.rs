//! The services: a client calls `front`, which calls `back`, which calls the database `db`.

use crate::{facts::ServiceProtocol, rng::Rng};
use std::fmt;

/// Each service calls the next one.
pub const SERVICES: [&str; 3] = ["front", "back", "db"];
pub const DATABASE: usize = 2;
/// The one instance of the second zone. It has its own data, and so calls nothing.
pub const STANDBY: &str = "standby";
pub const MAX_INSTANCES: usize = 10;

const INSTANCE_NAMES: [&[&str]; 3] = [
    &["front-1", "front-2", "front-3"],
    &["back-1", "back-2", "back-3", "back-4"],
    &["db-1", "db-2"],
];

/// Some instances, by their positions in [`ChainLayout::instances`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InstanceSet(u16);

impl InstanceSet {
    pub const EMPTY: InstanceSet = InstanceSet(0);

    pub fn of(instance: usize) -> InstanceSet {
        InstanceSet(1 << instance)
    }

    pub fn contains(self, instance: usize) -> bool {
        self.0 >> instance & 1 == 1
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub fn insert(&mut self, instance: usize) {
        self.0 |= 1 << instance;
    }

    pub fn union(self, other: InstanceSet) -> InstanceSet {
        InstanceSet(self.0 | other.0)
    }

    pub fn intersection(self, other: InstanceSet) -> InstanceSet {
        InstanceSet(self.0 & other.0)
    }

    pub fn without(self, other: InstanceSet) -> InstanceSet {
        InstanceSet(self.0 & !other.0)
    }

    /// Returns the first member from this position on, or else the first of all.
    pub fn next_from(self, position: usize) -> usize {
        let later = self.0 >> position << position;
        let members = if later == 0 { self.0 } else { later };
        members.trailing_zeros() as usize
    }

    pub fn iter(self) -> impl Iterator<Item = usize> {
        (0..MAX_INSTANCES).filter(move |&instance| self.contains(instance))
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ChainInstance {
    pub name: &'static str,
    /// The index in [`SERVICES`].
    pub service: usize,
    pub is_standby: bool,
}

/// What stays the same in all steps of a run.
#[derive(Clone, Debug)]
pub struct ChainLayout {
    pub protocols: [ServiceProtocol; 3],
    pub instances: Vec<ChainInstance>,
    /// The instances of each service in the client's zone.
    pub local: [InstanceSet; 3],
    /// It is empty without zones.
    pub standby: InstanceSet,
    pub calls_per_second: usize,
}

impl ChainLayout {
    /// Draws a layout that needs eight Envoys.
    pub fn for_real_run(rng: &mut Rng, has_zones: bool) -> ChainLayout {
        let counts = if has_zones { [2, 2, 1] } else { [2, 3, 2] };
        ChainLayout::draw(rng, counts, has_zones, 10)
    }

    /// Draws a layout of any size.
    pub fn for_simulation(rng: &mut Rng) -> ChainLayout {
        let counts = INSTANCE_NAMES.map(|names| 1 + rng.index(names.len()));
        let has_zones = rng.chance(50);
        ChainLayout::draw(rng, counts, has_zones, 5)
    }

    fn draw(rng: &mut Rng, counts: [usize; 3], has_zones: bool, rate: usize) -> ChainLayout {
        let mut protocols = [
            ServiceProtocol::Http,
            ServiceProtocol::Grpc,
            ServiceProtocol::Tcp,
        ];
        rng.shuffle(&mut protocols[..DATABASE]);
        let mut layout = ChainLayout {
            protocols,
            instances: Vec::new(),
            local: [InstanceSet::EMPTY; 3],
            standby: InstanceSet::EMPTY,
            calls_per_second: rate,
        };

        for (service, count) in counts.into_iter().enumerate() {
            for &name in &INSTANCE_NAMES[service][..count] {
                layout.local[service].insert(layout.instances.len());
                layout.instances.push(ChainInstance {
                    name,
                    service,
                    is_standby: false,
                });
            }
        }

        if has_zones {
            layout.standby.insert(layout.instances.len());
            layout.instances.push(ChainInstance {
                name: STANDBY,
                service: [0, 1, 1, DATABASE][rng.index(4)],
                is_standby: true,
            });
        }
        layout
    }

    /// Returns the standby if it belongs to this service.
    pub fn standby_of(&self, service: usize) -> InstanceSet {
        match self.instances.last() {
            Some(last) if last.service == service => self.standby,
            _ => InstanceSet::EMPTY,
        }
    }

    /// Returns the service that this instance calls.
    pub fn dependency(&self, instance: usize) -> Option<usize> {
        let instance = &self.instances[instance];
        if instance.is_standby || instance.service == DATABASE {
            return None;
        }
        Some(instance.service + 1)
    }

    /// Finds an instance, or the local instances of a service.
    pub fn find(&self, name: &str) -> Option<InstanceSet> {
        if let Some(service) = SERVICES.iter().position(|service| *service == name) {
            return Some(self.local[service]);
        }
        let instance = self.instances.iter().position(|it| it.name == name)?;
        Some(InstanceSet::of(instance))
    }
}

impl fmt::Display for ChainLayout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} calls/s", self.calls_per_second)?;
        for (service, name) in SERVICES.iter().enumerate() {
            let count = self.local[service].len();
            write!(f, " -> {count} {name} ({})", self.protocols[service])?;
            if !self.standby_of(service).is_empty() {
                f.write_str(" and a standby")?;
            }
        }
        Ok(())
    }
}
