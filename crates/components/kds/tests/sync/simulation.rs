//! A global and two zones, from a seed. Everything happens late: messages, commits, and what a node
//! sees of its own cluster. Links are cut, old ones live on beside new ones, and what a process has
//! proposed is committed after its end.
//!
//! With [`Setbacks`], either side also comes back from a backup or from a stale disk.
//!
//! `IKADA_SYNC_SEEDS=FIRST..END` runs other seeds.

use crate::site::{Site, Stream, dataplane, delete, policy, put, secret, service};
use bytes::Bytes;
use ikada_kds::{LinkError, Protocol, Step};
use ikada_model::{Kind, Resource};
use ikada_world::{Op, World};
use ikada_zone_state::{
    holds::HoldReason,
    zones::{self, Peer},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use std::collections::{BTreeSet, VecDeque};

const STEPS: usize = 1500;
/// Sender and receiver of each stream; 0 is the global.
const PAIRS: [(usize, usize); 4] = [(0, 1), (0, 2), (1, 0), (2, 0)];
const ZONES: [&str; 3] = ["", "east", "west"];

/// Kind, zone, display name and spec.
type Contents = BTreeSet<(Kind, String, String, String)>;

fn contents(world: &World, zone: Option<&str>, wanted: impl Fn(&Resource) -> bool) -> Contents {
    let all = [
        Kind::MeshTimeout,
        Kind::Secret,
        Kind::MeshService,
        Kind::Dataplane,
    ]
    .into_iter()
    .flat_map(|kind| world.list(kind));
    all.filter(|r| wanted(r))
        .map(|r| {
            (
                r.kind(),
                zone.unwrap_or(r.zone()).to_owned(),
                r.display_name().to_owned(),
                r.spec.text().to_owned(),
            )
        })
        .collect()
}

/// What a receiver should have of a world of the sender, by the rules of this test alone.
fn due(world: &World, (from, to): (usize, usize)) -> Contents {
    let is_own = |r: &Resource| r.label("kuma.io/origin").is_none();
    let is_enabled = |zone: &str| {
        world
            .find(Kind::Zone, "", zone)
            .is_some_and(|z| z.spec.value()["enabled"] == true)
    };
    match from {
        0 => contents(world, None, |r| {
            is_own(r)
                || (r.kind() == Kind::MeshService && r.zone() != ZONES[to] && is_enabled(r.zone()))
        }),
        _ => contents(world, Some(ZONES[from]), is_own),
    }
}

fn got(world: &World, from: usize) -> Contents {
    contents(world, None, |r| {
        if from == 0 {
            r.label("kuma.io/origin") == Some("global")
        } else {
            r.zone() == ZONES[from]
        }
    })
}

/// The policies and secrets of the global, as a site has them.
fn policies(world: &World, site: usize) -> Contents {
    contents(world, None, |r| {
        r.kind() != Kind::MeshService && r.label("kuma.io/origin") == (site > 0).then_some("global")
    })
}

/// Whether sites go back to earlier states.
#[derive(Clone, Copy, PartialEq)]
enum Setbacks {
    Never,
    /// The global loses no policy or secret, only what its zones have sent.
    KeepingPolicies,
    Any,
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
    setbacks: Setbacks,
    /// For each log that the global has had, the last one being its present one: the states of its
    /// policies, each with its place in `histories`.
    timelines: Vec<Vec<(usize, Contents)>>,
    /// The place in `histories` at which the processes of the global have started.
    boot: usize,
    decisions: usize,
}

impl Simulation {
    fn new(seed: u64, setbacks: Setbacks) -> Self {
        let mut sites = [Site::global(), Site::new(ZONES[1]), Site::new(ZONES[2])];
        // Batches come in pieces.
        sites[1].max_message = 600;
        Simulation {
            seed,
            random: StdRng::seed_from_u64(seed),
            protocols: [
                Protocol::Ikada,
                Protocol::Ikada,
                if seed.is_multiple_of(3) && setbacks == Setbacks::Never {
                    Protocol::Kuma
                } else {
                    Protocol::Ikada
                },
            ],
            histories: sites.each_ref().map(|site| vec![site.world.clone()]),
            sites,
            ahead: PAIRS.map(|_| [Contents::new()].into()),
            links: Vec::new(),
            orphans: Vec::new(),
            advances: 0,
            setbacks,
            timelines: vec![vec![(0, Contents::new())]],
            boot: 0,
            decisions: 0,
        }
    }

    /// After every commit an Ikada has just what the other had at one time, and not at an earlier
    /// time than before.
    fn commit(&mut self, site: usize, ops: Vec<Op>) -> bool {
        let before = self.sites[site].world.clone();
        let is_applied = self.sites[site].apply(ops);
        self.histories[site].push(self.sites[site].world.clone());
        self.check_policies(site, &before);
        let world = &self.sites[site].world;
        for ((from, to), ahead) in PAIRS.into_iter().zip(&mut self.ahead) {
            if from == site {
                ahead.push_back(due(world, (from, to)));
            } else if to == site
                && self.protocols[from + to] == Protocol::Ikada
                && (from > 0 || self.setbacks == Setbacks::Never)
            {
                let has = got(world, from);
                let at = ahead.iter().position(|had| *had == has);
                let at = at.unwrap_or_else(|| {
                    panic!(
                        "seed {}: {to} has an earlier state of {from}, or one that never was: \
                         {has:#?}",
                        self.seed
                    )
                });
                self.advances += usize::from(ahead.drain(..at).count() > 0);
            }
        }
        is_applied
    }

    /// No zone goes back to older policies unless an operator has said so, and nothing is held
    /// without a loss.
    fn check_policies(&mut self, site: usize, before: &World) {
        let seed = self.seed;
        let world = &self.sites[site].world;
        let old = policies(before, site);
        let new = policies(world, site);
        if site == 0 {
            self.timelines
                .last_mut()
                .unwrap()
                .extend((old != new).then_some((self.histories[0].len() - 1, new)));
            assert!(
                ZONES
                    .iter()
                    .filter_map(|zone| Peer::read(world, Some(zone)))
                    .all(|peer| peer.hold.is_none()),
                "seed {seed}: the global holds"
            );
            return;
        }
        let leads_on = |timeline: &Vec<(usize, Contents)>| {
            timeline
                .iter()
                .skip_while(|(_, state)| *state != old)
                .any(|(_, state)| *state == new)
        };
        let is_decided = Peer::read(before, None).is_some_and(|peer| peer.confirmed);
        let is_checked = self.protocols[site] == Protocol::Ikada && old != new && !is_decided;
        assert!(
            !is_checked || self.timelines.iter().any(leads_on),
            "seed {seed}: zone {site} went back from {old:#?} to {new:#?}"
        );
        let hold = Peer::read(world, None).and_then(|peer| peer.hold);
        assert!(
            hold.is_none() || self.timelines.len() > 1,
            "seed {seed}: zone {site} holds, and the global has lost nothing"
        );
        assert!(
            !hold.is_some_and(HoldReason::freezes) || self.setbacks == Setbacks::Any,
            "seed {seed}: zone {site} freezes without a lost policy"
        );
    }

    /// All processes of a site end, and it starts from a backup or from a stale disk.
    fn set_back(&mut self, site: usize) {
        let timeline = self.timelines.last().unwrap();
        let first = if site == 0 && self.setbacks == Setbacks::KeepingPolicies {
            timeline.last().unwrap().0.max(self.boot)
        } else {
            0
        };
        let last = self.histories[site].len() - 1;
        let at = self
            .random
            .random_range(first.max(last.saturating_sub(40))..=last);
        let mut image = self.sites[site].copy();
        image.world = self.histories[site][at].clone();
        image.cluster = image.lineage().pop().unwrap();
        self.sites[site] = if self.random.random_bool(0.5) {
            image.restored()
        } else {
            image.stale_disk()
        };
        self.histories[site].truncate(at + 1);
        self.histories[site].push(self.sites[site].world.clone());
        if site == 0 {
            self.timelines.push(
                timeline
                    .iter()
                    .filter(|(place, _)| *place <= at)
                    .cloned()
                    .collect(),
            );
            self.boot = at + 1;
        }
        // What the other side has proposed may still be committed there.
        let cut = self
            .links
            .extract_if(.., |link| link.pair.0 == site || link.pair.1 == site);
        self.orphans
            .extend(cut.filter_map(|link| Some((link.pair.1, link.proposal?))));
        self.orphans.retain(|(to, _)| *to != site);
        for ((from, to), ahead) in PAIRS.into_iter().zip(&mut self.ahead) {
            if to == site {
                *ahead = [got(&self.sites[to].world, from)].into();
            }
            ahead.push_back(due(&self.sites[from].world, (from, to)));
        }
    }

    /// An operator takes the state of the global in a frozen zone.
    fn confirm(&mut self, zone: usize) -> bool {
        let world = &self.sites[zone].world;
        let is_frozen =
            Peer::read(world, None).is_some_and(|peer| peer.hold.is_some_and(HoldReason::freezes));
        let op = zones::confirm(world, None).filter(|_| is_frozen);
        self.decisions += usize::from(op.is_some());
        op.is_some_and(|op| self.commit(zone, vec![op]))
    }

    /// A node of a site whose catalog has followed the global's changes since its start, up to the
    /// world `seen`.
    fn follow(&self, site: usize, node: &mut Site, from: Option<usize>, seen: usize) {
        let changes = self
            .timelines
            .last()
            .unwrap()
            .iter()
            .map(|(place, _)| *place)
            .filter(|place| *place > from.unwrap_or(self.boot) && *place < seen);
        let passed = from
            .is_none()
            .then_some(self.boot)
            .into_iter()
            .chain(changes);
        for place in passed.filter(|_| site == 0 && self.setbacks == Setbacks::KeepingPolicies) {
            node.world = self.histories[0][place].clone();
            node.snapshot();
        }
        node.world = self.histories[site][seen].clone();
    }

    fn write(&mut self, step: usize) {
        type Body = fn(&str, usize) -> Value;
        let site = self.random.random_range(0..3);
        let kinds: &[(Kind, Body)] = match site {
            0 => &[(Kind::MeshTimeout, policy), (Kind::Secret, secret)],
            _ => &[
                (Kind::MeshTimeout, policy),
                (Kind::MeshService, service),
                (Kind::Dataplane, dataplane),
            ],
        };
        let mut ops = Vec::new();
        for (kind, body) in kinds {
            let name = format!("r{}", self.random.random_range(0..4));
            ops.push(if self.random.random_bool(0.3) {
                delete(*kind, &name)
            } else {
                put(&body(&name, step))
            });
        }
        if site == 0 && self.random.random_bool(0.3) {
            ops.push(put(&json!({
                "type": "Zone",
                "name": ZONES[self.random.random_range(1..3)],
                "enabled": self.random.random_bool(0.6),
            })));
        }
        self.commit(site, ops);
    }

    fn connect(&mut self, pair @ (from, to): (usize, usize)) {
        let stream = Stream::new(
            self.protocols[from + to],
            &self.sites[from],
            &self.sites[to],
        );
        let seen = self.random.random_range(0..self.histories[to].len());
        self.links.push(Link {
            pair,
            stream,
            node: None,
            seen,
            forth: VecDeque::new(),
            back: VecDeque::new(),
            proposal: None,
        });
    }

    /// A world between the one that a node has and the latest.
    fn later(&mut self, site: usize, seen: usize, lags: bool) -> usize {
        let last = self.histories[site].len() - 1;
        if lags {
            self.random.random_range(seen..=last)
        } else {
            last
        }
    }

    /// True: something has happened.
    fn run_sender(&mut self, link: &mut Link, lags: bool) -> Result<bool, LinkError> {
        let from = link.pair.0;
        let message = link.back.pop_front();
        if link.node.is_none() && message.is_some() {
            let mut node = self.sites[from].copy();
            let seen = self.later(from, 0, false);
            self.follow(from, &mut node, None, seen);
            node.snapshot();
            link.node = Some((node, seen));
        }
        let Some((node, seen)) = &mut link.node else {
            return Ok(false);
        };
        let before = *seen;
        *seen = self.later(from, before, lags);
        self.follow(from, node, Some(before), *seen);
        let received = message
            .map(|message| link.stream.sender.receive(message, &node.world))
            .transpose()?;
        link.forth.extend(link.stream.sender.poll(node.snapshot()));
        Ok(received.is_some() || !link.forth.is_empty())
    }

    fn run_receiver(&mut self, link: &mut Link, lags: bool) -> Result<bool, LinkError> {
        let to = link.pair.1;
        let receiver = &mut link.stream.receiver;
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
            Step::Idle => {
                return link.forth.pop_front().map_or(Ok(false), |message| {
                    receiver.receive(message, world).map(|()| true)
                });
            }
        }
        Ok(true)
    }

    fn run_link(&mut self, at: usize, lags: bool) -> bool {
        let mut link = self.links.remove(at);
        let turns = if self.protocols[link.pair.0 + link.pair.1] == Protocol::Kuma {
            8
        } else {
            1
        };
        let ran = (0..turns).try_fold(false, |ran, _| {
            Ok(ran | self.run_sender(&mut link, lags)? | self.run_receiver(&mut link, lags)?)
        });
        match &ran {
            Ok(_) => self.links.push(link),
            Err(LinkError(why)) => {
                assert!(why.contains("has taken over"), "seed {}: {why}", self.seed)
            }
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
                self.orphans
                    .extend(cut.proposal.map(|ops| (cut.pair.1, ops)));
            }
            13..15 => self.connect(self.links[at].pair),
            15 => _ = self.orphans.pop().map(|(site, ops)| self.commit(site, ops)),
            16 if self.setbacks != Setbacks::Never => {
                let site = [0, 0, 1, 2][self.random.random_range(0..4)];
                self.set_back(site);
            }
            17 => {
                let zone = self.random.random_range(1..3);
                self.confirm(zone);
            }
            _ => _ = self.run_link(at, true),
        }
    }

    /// Without further trouble all agree. Only frozen zones need an operator for that, and not for
    /// the services of other zones.
    fn finish(&mut self) {
        for round in 0.. {
            assert!(round < 1000, "seed {}: it does not come to rest", self.seed);
            self.reconnect();
            let busy = (0..self.links.len())
                .filter(|_| self.run_link(0, false))
                .count();
            if busy > 0 {
                continue;
            }
            let services = |all: Contents| {
                all.into_iter()
                    .filter(|item| item.0 == Kind::MeshService)
                    .collect::<Contents>()
            };
            for zone in 1..3 {
                assert_eq!(
                    services(got(&self.sites[zone].world, 0)),
                    services(due(&self.sites[0].world, (0, zone))),
                    "seed {}",
                    self.seed
                );
            }
            if !(self.confirm(1) | self.confirm(2)) {
                break;
            }
        }
        for pair @ (from, to) in PAIRS {
            assert_eq!(
                got(&self.sites[to].world, from),
                due(&self.sites[from].world, pair),
                "seed {}: {from} to {to}",
                self.seed
            );
        }
    }
}

/// Gives how often an operator had to decide.
fn simulate(default_seeds: &str, setbacks: Setbacks) -> usize {
    let seeds = std::env::var("IKADA_SYNC_SEEDS").unwrap_or_else(|_| default_seeds.to_owned());
    let (first, end) = seeds.split_once("..").expect("FIRST..END");
    let run = |seed| {
        let mut simulation = Simulation::new(seed, setbacks);
        (1..=STEPS).for_each(|step| simulation.step(step));
        assert!(
            simulation.advances > 10,
            "seed {seed}: hardly anything got through"
        );
        simulation.finish();
        assert!(
            (1..3).all(|zone| Peer::read(&simulation.sites[zone].world, None)
                .unwrap()
                .hold
                .is_none()),
            "seed {seed}: a hold is left"
        );
        simulation.decisions
    };
    (first.parse().unwrap()..end.parse().unwrap())
        .map(run)
        .sum()
}

#[test]
fn every_side_goes_through_states_that_the_other_had_and_all_agree_in_the_end() {
    assert_eq!(simulate("0..9", Setbacks::Never), 0);
}

#[test]
fn after_backups_and_stale_disks_no_zone_goes_back_without_a_decision() {
    assert!(simulate("0..6", Setbacks::Any) > 0, "no zone has frozen");
}

#[test]
fn backups_and_stale_disks_that_lose_no_policy_freeze_no_zone() {
    assert_eq!(simulate("0..4", Setbacks::KeepingPolicies), 0);
}
