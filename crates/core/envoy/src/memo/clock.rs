//! When which input changed last, in worlds as they are seen one after another.

use super::{
    CacheSize, HashMap,
    inputs::{Input, TOPICS},
    retention::Retention,
};
use crate::context::Settings;
use ikada_world::World;
use std::hash::BuildHasher;

/// Changes that are remembered. Above, the older half is forgotten, and what was made before them
/// counts as out of date.
const MAX_CHANGES: usize = 262_144;

/// A logical clock that ticks whenever another world, or other settings, are seen.
#[derive(Default)]
pub(crate) struct Clock {
    now: u64,
    world: World,
    settings: Settings,
    /// The tick at which an input changed last, by the input's hash. So an entry is small however
    /// long the names are, and a collision only makes something count as out of date.
    changed: HashMap<u64, u64>,
    /// The same by topic. It is empty until something changes.
    topics: Vec<u64>,
    /// What was made before this tick is out of date.
    floor: u64,
}

impl Clock {
    /// The tick of this world, if it is the one seen last.
    pub(crate) fn at(&self, world: &World, settings: &Settings) -> Option<u64> {
        (self.now > 0 && self.world.is_same(world) && self.settings == *settings)
            .then_some(self.now)
    }

    /// The tick of this world. Costs as much as differs from the world before.
    pub(super) fn see(&mut self, world: &World, settings: &Settings, retention: &Retention) -> u64 {
        if let Some(now) = self.at(world, settings) {
            return now;
        }
        let bytes = self.size().bytes;
        self.now += 1;
        if self.now == 1 {
            self.floor = 1;
        } else {
            self.note_changes(world, settings, retention);
        }
        if self.settings != *settings {
            if !self.settings.same_but_hosts(settings) {
                self.floor = self.now;
            }
            self.settings = settings.clone();
            retention.account.note_change();
        }
        self.world = world.clone();
        self.forget_oldest();
        retention.account.resize(bytes, self.size().bytes);
        self.now
    }

    /// The settings that were seen last.
    pub(super) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(super) fn size(&self) -> CacheSize {
        CacheSize {
            name: "changes",
            entries: self.changed.len(),
            bytes: self.changed.capacity() * size_of::<(u64, u64)>(),
        }
    }

    fn hash_of(&self, input: &Input) -> u64 {
        self.changed.hasher().hash_one(input)
    }

    fn note_changes(&mut self, world: &World, settings: &Settings, retention: &Retention) {
        let changes = world.changes_since(&self.world);
        let policy = changes.policy.iter().map(|c| (c, false));
        let status = changes.status.iter().map(|c| (c, true));
        for (change, status) in policy.chain(status) {
            for input in Input::changed_by(change, status) {
                self.note(&input);
                retention.account.note_change();
            }
        }
        // A deleted resource may be a proxy. An older world only lacks the new ones.
        let is_newer = world.index() >= self.world.index();
        let deletions = changes
            .policy
            .iter()
            .filter(|change| is_newer && change.after.is_none());
        for key in deletions.filter_map(|change| change.key()) {
            retention.release(key);
        }
        let before = &self.settings.hosts;
        let after = &settings.hosts;
        let names = before.keys().chain(after.keys());
        let hosts: Vec<Input> = names
            .filter(|name| before.get(*name) != after.get(*name))
            .map(|name| Input::Host(name.as_str().into()))
            .collect();
        hosts.iter().for_each(|host| self.note(host));
    }

    fn note(&mut self, input: &Input) {
        self.changed.insert(self.hash_of(input), self.now);
        self.topics.resize(TOPICS, 0);
        self.topics[input.topic()] = self.now;
    }

    fn forget_oldest(&mut self) {
        if self.changed.len() <= MAX_CHANGES {
            return;
        }
        let mut ticks: Vec<u64> = self.changed.values().copied().collect();
        let (_, median, _) = ticks.select_nth_unstable(MAX_CHANGES / 2);
        let floor = *median;
        self.changed.retain(|_, t| *t > floor);
        self.changed.shrink_to_fit();
        self.floor = self.floor.max(floor);
    }

    /// The tick of the last change in any topic whose bit is set.
    pub(super) fn last_change_of_topics(&self, mut topics: u64) -> u64 {
        let mut last = self.floor;
        // Without a bit, the index is past the end.
        while let Some(tick) = self.topics.get(topics.trailing_zeros() as usize) {
            last = last.max(*tick);
            topics &= topics - 1;
        }
        last
    }

    /// Tick of the last change of any of these.
    pub(crate) fn last_change(&self, inputs: &[Input]) -> u64 {
        inputs
            .iter()
            .filter_map(|input| match input {
                Input::Anything => self.topics.iter().copied().max(),
                _ => self.changed.get(&self.hash_of(input)).copied(),
            })
            .fold(self.floor, u64::max)
    }
}
