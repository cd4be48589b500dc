//! A global and two zones, from a seed. Everything happens late: messages, commits, and what a node sees of its own cluster. Links are cut, old
//! ones live on beside new ones, and what a process has proposed is committed after its end.
//!
//! `IKADA_SYNC_SEEDS=FIRST..END` runs other seeds.

use crate::site::{Site, Stream, dataplane, delete, policy, put, secret, service};
use bytes::Bytes;
use ikada_kds::{LinkError, Protocol, Step};
use ikada_model::{Kind, Resource};
use ikada_world::{Op, World};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use std::collections::{BTreeSet, VecDeque};

const STEPS: usize = 1500;
/// Sender and receiver of each stream; 0 is the global.
const PAIRS: [(usize, usize); 4] = [(0, 1), (0, 2), (1, 0), (2, 0)];
const ZONES: [&str; 3] = ["", "east", "west"];

/// Kind, zone, display name and spec.
type Contents = BTreeSet<(Kind, String, String, String)>;

fn contents(world: &World, zone: Option<&str>, wanted: impl Fn(&Resource) -> bool) -> Contents {
    let all = [Kind::MeshTimeout, Kind::Secret, Kind::MeshService, Kind::Dataplane].into_iter().flat_map(|kind| world.list(kind));
    all.filter(|r| wanted(r))
        .map(|r| (r.kind(), zone.unwrap_or(r.zone()).to_owned(), r.display_name().to_owned(), r.spec.text().to_owned()))
        .collect()
}

/// What a receiver should have of a world of the sender, by the rules of this test alone.
fn due(world: &World, (from, to): (usize, usize)) -> Contents {
    let is_own = |r: &Resource| r.label("kuma.io/origin").is_none();
    let is_enabled = |zone: &str| world.find(Kind::Zone, "", zone).is_some_and(|z| z.spec.value()["enabled"] == true);
    match from {
        0 => contents(world, None, |r| is_own(r) || (r.kind() == Kind::MeshService && r.zone() != ZONES[to] && is_enabled(r.zone()))),
        _ => contents(world, Some(ZONES[from]), is_own),
    }
}

fn got(world: &World, from: usize) -> Contents {
    contents(world, None, |r| if from == 0 { r.label("kuma.io/origin") == Some("global") } else { r.zone() == ZONES[from] })
}

struct Link {
    pair: (usize, usize),
    stream: Stream,
    /// The node that sends, and which world of its cluster it has. None before the first message.
    node: Option<(Site, usize)>,
    /// Which world of its cluster the node that receives has.
    seen: usize,
    forth: VecDeque<Bytes>,
    back: VecDeque<Bytes>,
    proposal: Option<Vec<Op>>,
}

struct Simulation {
    seed: u64,
    random: StdRng,
    protocols: [Protocol; 3],
    sites: [Site; 3],
    histories: [Vec<World>; 3],
    /// For each pair: the states that the sender had, from the one that the receiver has.
    ahead: [VecDeque<Contents>; 4],
    links: Vec<Link>,
    orphans: Vec<(usize, Vec<Op>)>,
    advances: usize,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut sites = [Site::global(), Site::new(ZONES[1]), Site::new(ZONES[2])];
        // Batches come in pieces.
        sites[1].max_message = 600;
        Simulation {
            seed,
            random: StdRng::seed_from_u64(seed),
            protocols: [Protocol::Ikada, Protocol::Ikada, if seed.is_multiple_of(3) { Protocol::Kuma } else { Protocol::Ikada }],
            histories: sites.each_ref().map(|site| vec![site.world.clone()]),
            sites,
            ahead: PAIRS.map(|_| [Contents::new()].into()),
            links: Vec::new(),
            orphans: Vec::new(),
            advances: 0,
        }
    }

    /// After every commit an Ikada has just what the other had at one time, and not at an earlier time than before.
    fn commit(&mut self, site: usize, ops: Vec<Op>) -> bool {
        let is_applied = self.sites[site].apply(ops);
        let world = &self.sites[site].world;
        self.histories[site].push(world.clone());
        for ((from, to), ahead) in PAIRS.into_iter().zip(&mut self.ahead) {
            if from == site {
                ahead.push_back(due(world, (from, to)));
            } else if to == site && self.protocols[from + to] == Protocol::Ikada {
                let has = got(world, from);
                let at = ahead.iter().position(|had| *had == has);
                let at = at.unwrap_or_else(|| panic!("seed {}: {to} has an earlier state of {from}, or one that never was: {has:#?}", self.seed));
                self.advances += usize::from(ahead.drain(..at).count() > 0);
            }
        }
        is_applied
    }

    fn write(&mut self, step: usize) {
        type Body = fn(&str, usize) -> Value;
        let site = self.random.random_range(0..3);
        let kinds: &[(Kind, Body)] = match site {
            0 => &[(Kind::MeshTimeout, policy), (Kind::Secret, secret)],
            _ => &[(Kind::MeshTimeout, policy), (Kind::MeshService, service), (Kind::Dataplane, dataplane)],
        };
        let mut ops = Vec::new();
        for (kind, body) in kinds {
            let name = format!("r{}", self.random.random_range(0..4));
            ops.push(if self.random.random_bool(0.3) { delete(*kind, &name) } else { put(&body(&name, step)) });
        }
        if site == 0 && self.random.random_bool(0.3) {
            ops.push(put(&json!({"type": "Zone", "name": ZONES[self.random.random_range(1..3)], "enabled": self.random.random_bool(0.6)})));
        }
        self.commit(site, ops);
    }

    fn connect(&mut self, pair @ (from, to): (usize, usize)) {
        let stream = Stream::new(self.protocols[from + to], &self.sites[from], &self.sites[to]);
        let seen = self.random.random_range(0..self.histories[to].len());
        self.links.push(Link { pair, stream, node: None, seen, forth: VecDeque::new(), back: VecDeque::new(), proposal: None });
    }

    /// A world between the one that a node has and the latest.
    fn later(&mut self, site: usize, seen: usize, lags: bool) -> usize {
        let last = self.histories[site].len() - 1;
        if lags { self.random.random_range(seen..=last) } else { last }
    }

    /// True: something has happened.
    fn run_sender(&mut self, link: &mut Link, lags: bool) -> Result<bool, LinkError> {
        let (from, message) = (link.pair.0, link.back.pop_front());
        if link.node.is_none() && message.is_some() {
            link.node = Some((self.sites[from].copy(), self.later(from, 0, false)));
        }
        let Some((node, seen)) = &mut link.node else { return Ok(false) };
        *seen = self.later(from, *seen, lags);
        node.world = self.histories[from][*seen].clone();
        let received = message.map(|message| link.stream.sender.receive(message, &node.world)).transpose()?;
        link.forth.extend(link.stream.sender.poll(node.snapshot()));
        Ok(received.is_some() || !link.forth.is_empty())
    }

    fn run_receiver(&mut self, link: &mut Link, lags: bool) -> Result<bool, LinkError> {
        let (to, receiver) = (link.pair.1, &mut link.stream.receiver);
        if let Some(ops) = link.proposal.take() {
            if self.commit(to, ops) {
                receiver.committed();
                link.seen = self.later(to, 0, false);
            }
            return Ok(true);
        }
        link.seen = self.later(to, link.seen, lags);
        let world = &self.histories[to][link.seen];
        match receiver.step(world)? {
            Step::Propose(ops) => link.proposal = Some(ops),
            Step::Send(message) => link.back.push_back(message),
            Step::Idle => return link.forth.pop_front().map_or(Ok(false), |message| receiver.receive(message, world).map(|()| true)),
        }
        Ok(true)
    }

    fn run_link(&mut self, at: usize, lags: bool) -> bool {
        let mut link = self.links.remove(at);
        let turns = if self.protocols[link.pair.0 + link.pair.1] == Protocol::Kuma { 8 } else { 1 };
        let ran = (0..turns).try_fold(false, |ran, _| Ok(ran | self.run_sender(&mut link, lags)? | self.run_receiver(&mut link, lags)?));
        match &ran {
            Ok(_) => self.links.push(link),
            Err(LinkError(why)) => assert!(why.contains("has taken over"), "seed {}: {why}", self.seed),
        }
        ran != Ok(false)
    }

    fn reconnect(&mut self) {
        for pair in PAIRS {
            if self.links.iter().all(|link| link.pair != pair) {
                self.connect(pair);
            }
        }
    }

    fn step(&mut self, step: usize) {
        self.reconnect();
        let at = self.random.random_range(0..self.links.len());
        match self.random.random_range(0..100) {
            0..10 => self.write(step),
            10..13 => {
                let cut = self.links.remove(at);
                self.orphans.extend(cut.proposal.map(|ops| (cut.pair.1, ops)));
            }
            13..15 => self.connect(self.links[at].pair),
            15 => _ = self.orphans.pop().map(|(site, ops)| self.commit(site, ops)),
            _ => _ = self.run_link(at, true),
        }
    }

    /// Without further trouble all agree, and only Kuma needs an operator for that.
    fn finish(&mut self) {
        for round in 0.. {
            assert!(round < 1000, "seed {}: it does not come to rest", self.seed);
            self.reconnect();
            let mut busy = (0..self.links.len()).filter(|_| self.run_link(0, false)).count();
            for (site, zone) in [(0, Some(ZONES[2])), (2, None)] {
                let op = ikada_admission::zones::confirm(&self.sites[site].world, zone).filter(|_| busy == 0 && self.protocols[2] == Protocol::Kuma);
                busy += usize::from(op.is_some_and(|op| self.commit(site, vec![op])));
            }
            if busy == 0 {
                break;
            }
        }
        for pair @ (from, to) in PAIRS {
            assert_eq!(got(&self.sites[to].world, from), due(&self.sites[from].world, pair), "seed {}: {from} to {to}", self.seed);
        }
    }
}

#[test]
fn every_side_goes_through_states_that_the_other_had_and_all_agree_in_the_end() {
    let seeds = std::env::var("IKADA_SYNC_SEEDS").unwrap_or_else(|_| "0..9".to_owned());
    let (first, end) = seeds.split_once("..").expect("FIRST..END");
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let mut simulation = Simulation::new(seed);
        (1..=STEPS).for_each(|step| simulation.step(step));
        assert!(simulation.advances > 10, "seed {seed}: hardly anything got through");
        simulation.finish();
    }
}
