//! What is broken, when, and how it is healed. The plan follows from the seed and is printed before
//! it is carried out.

use crate::{
    rng::Rng,
    topology::{Site, Topology},
};
use std::{fmt, time::Duration};

/// Which nodes of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// One, by its place.
    One(usize),
    /// The one that leads at that time; the first when nobody says who does.
    Leader,
    /// More than half, from this place on.
    Majority(usize),
    /// All.
    All,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::One(n) => write!(f, "n{}", n + 1),
            Target::Leader => f.write_str("the leader"),
            Target::Majority(n) => write!(f, "a majority from n{}", n + 1),
            Target::All => f.write_str("all nodes"),
        }
    }
}

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL; healed by a start.
    Kill(Target),
    /// SIGSTOP; healed by SIGCONT.
    Pause(Target),
    /// The target is cut off from all others, both ways.
    Isolate(Target),
    /// Two halves; the first node of the second half is this one.
    Halves(usize),
    /// No two nodes but those that include this one hear each other: a bridge.
    Bridge(usize),
    /// The target hears nobody, but is heard.
    Deaf(Target),
    /// The target is not heard, but hears.
    Mute(Target),
    /// The disk loses what was not synced; healed by a start.
    PowerLoss(Target),
    /// The disk has no space left.
    FullDisk(Target),
    /// The wall clock is wrong by so many seconds.
    Clock(Target, i64),
    /// It is removed from the cluster, its disk is emptied, and it joins anew, under another id.
    Replace(Target),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Kill(t) => write!(f, "kill -9 of {t}"),
            Fault::Pause(t) => write!(f, "pause of {t}"),
            Fault::Isolate(t) => write!(f, "{t} cut off"),
            Fault::Halves(n) => write!(f, "network in halves, the second from n{}", n + 1),
            Fault::Bridge(n) => write!(f, "n{} the only bridge", n + 1),
            Fault::Deaf(t) => write!(f, "{t} deaf (one-way cut)"),
            Fault::Mute(t) => write!(f, "{t} mute (one-way cut)"),
            Fault::PowerLoss(t) => write!(f, "power loss of {t}"),
            Fault::FullDisk(t) => write!(f, "full disk of {t}"),
            Fault::Clock(t, s) => write!(f, "clock of {t} wrong by {s:+} s"),
            Fault::Replace(t) => write!(f, "{t} removed, wiped and joined anew"),
        }
    }
}

impl Fault {
    /// Its text, with the cluster where there are several.
    pub fn at(&self, site: &Site) -> String {
        if site.name.is_empty() {
            self.to_string()
        } else {
            format!("{}: {self}", site.name)
        }
    }
    /// Returns the hosts that it names. `leader` is called only if the fault is aimed at the
    /// leader.
    pub fn hosts(self, site: &Site, leader: impl FnOnce() -> Option<usize>) -> Vec<usize> {
        let target = match self {
            Fault::Kill(t)
            | Fault::Pause(t)
            | Fault::Isolate(t)
            | Fault::Deaf(t)
            | Fault::Mute(t)
            | Fault::PowerLoss(t) => t,
            Fault::FullDisk(t) | Fault::Clock(t, _) | Fault::Replace(t) => t,
            Fault::Halves(h) | Fault::Bridge(h) => Target::One(h),
        };
        match target {
            Target::One(h) => vec![h],
            Target::Leader if site.hosts.len() > 1 => vec![leader().unwrap_or(site.hosts.start)],
            Target::Majority(h) => (0..=site.hosts.len() / 2)
                .map(|i| site.after(h, i))
                .collect(),
            Target::Leader | Target::All => site.hosts.clone().collect(),
        }
    }
    /// Returns the links (from, to) among `count` hosts that it cuts. `hit` is the result of
    /// [`Fault::hosts`].
    pub fn cuts(self, site: &Site, hit: &[usize], count: usize) -> Vec<(usize, usize)> {
        let n = site.hosts.len();
        // These cuts leave links to other clusters alone: a minority goes on talking to them.
        let inside = |a: usize, b: usize| site.hosts.contains(&a) && site.hosts.contains(&b);
        let is_cut = |a: usize, b: usize| match self {
            Fault::Isolate(_) => hit.contains(&a) != hit.contains(&b),
            Fault::Halves(h) => {
                inside(a, b) && ((a + n - h) % n < n / 2) != ((b + n - h) % n < n / 2)
            }
            Fault::Bridge(h) => inside(a, b) && a != h && b != h,
            Fault::Deaf(_) => !hit.contains(&a) && hit.contains(&b),
            Fault::Mute(_) => hit.contains(&a) && !hit.contains(&b),
            _ => false,
        };
        (0..count)
            .flat_map(|a| (0..count).map(move |b| (a, b)))
            .filter(|&(a, b)| a != b && is_cut(a, b))
            .collect()
    }
    /// Name of its kind, as the history has it.
    pub fn name(&self) -> &'static str {
        match self {
            Fault::Kill(_) => "kill",
            Fault::Pause(_) => "pause",
            Fault::Isolate(_) | Fault::Halves(_) | Fault::Bridge(_) => "partition",
            Fault::Deaf(_) | Fault::Mute(_) => "one-way-partition",
            Fault::PowerLoss(_) => "power-loss",
            Fault::FullDisk(_) => "full-disk",
            Fault::Clock(..) => "clock",
            Fault::Replace(_) => "replace",
        }
    }
}

/// Faults at the same time, how long they last, and how long it is quiet afterwards.
#[derive(Clone, Debug)]
pub struct Step {
    /// Where, and what.
    pub faults: Vec<(Site, Fault)>,
    /// How long.
    pub hold: Duration,
    /// Afterwards.
    pub quiet: Duration,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: Vec<String> = self
            .faults
            .iter()
            .map(|(site, fault)| fault.at(site))
            .collect();
        write!(
            f,
            "{} for {:.1} s, then quiet for {:.1} s",
            faults.join(" and "),
            self.hold.as_secs_f64(),
            self.quiet.as_secs_f64()
        )
    }
}

/// Kinds that come first in every plan, so that short runs have them.
const FIRST: [&str; 5] = ["kill", "power-loss", "partition", "pause", "link"];
const LATER: [&str; 5] = [
    "one-way-partition",
    "full-disk",
    "clock",
    "replace",
    "one-way-link",
];

fn host(rng: &mut Rng, site: &Site) -> usize {
    site.hosts.start + rng.index(site.hosts.len())
}

/// How many nodes a cluster needs for a kind of fault.
fn nodes_needed(kind: &str) -> usize {
    match kind {
        "partition" | "one-way-partition" => 2,
        "replace" => 3,
        _ => 1,
    }
}

/// A fault in one of the clusters that are large enough for it.
fn placed(kind: &str, rng: &mut Rng, topology: &Topology) -> (Site, Fault) {
    let sites: Vec<&Site> = topology
        .sites()
        .filter(|site| site.hosts.len() >= nodes_needed(kind))
        .collect();
    let site = if sites.len() > 1 {
        sites[rng.index(sites.len())]
    } else {
        &topology.main
    };
    (site.clone(), fault(kind, rng, site))
}

fn target(rng: &mut Rng, site: &Site) -> Target {
    match rng.below(10) {
        0..3 => Target::One(host(rng, site)),
        3..7 => Target::Leader,
        7..9 if site.hosts.len() > 1 => Target::Majority(host(rng, site)),
        _ => Target::All,
    }
}

/// One node: what cuts off or deafens more than one is the same as cutting off the rest.
fn single(rng: &mut Rng, site: &Site) -> Target {
    if rng.chance(60) {
        Target::Leader
    } else {
        Target::One(host(rng, site))
    }
}

fn fault(kind: &str, rng: &mut Rng, site: &Site) -> Fault {
    match kind {
        "kill" => Fault::Kill(target(rng, site)),
        "pause" => Fault::Pause(target(rng, site)),
        "partition" => match rng.below(3) {
            0 => Fault::Isolate(single(rng, site)),
            1 => Fault::Halves(host(rng, site)),
            _ => Fault::Bridge(host(rng, site)),
        },
        "one-way-partition" if rng.chance(50) => Fault::Deaf(single(rng, site)),
        "one-way-partition" => Fault::Mute(single(rng, site)),
        "link" => Fault::Isolate(Target::All),
        "one-way-link" if rng.chance(50) => Fault::Deaf(Target::All),
        "one-way-link" => Fault::Mute(Target::All),
        "power-loss" => Fault::PowerLoss(target(rng, site)),
        "full-disk" => Fault::FullDisk(single(rng, site)),
        "replace" => Fault::Replace(single(rng, site)),
        _ => {
            let seconds = [-3600, -60, -2, 2, 60, 3600][rng.index(6)];
            Fault::Clock(single(rng, site), seconds)
        }
    }
}

/// A plan for so much time, without the kinds of fault in `impossible`.
pub fn plan(mut rng: Rng, topology: &Topology, time: Duration, impossible: &[&str]) -> Vec<Step> {
    let possible = |kind: &&str| match *kind {
        kind if impossible.contains(&kind) => false,
        "link" | "one-way-link" => !topology.zones.is_empty(),
        _ => topology.main.hosts.len() >= nodes_needed(kind),
    };
    let mut steps = Vec::new();
    let mut left = time;
    let mut bag: Vec<&str> = Vec::new();
    let mut rounds = 0;
    // The longest step has to fit.
    while left > Duration::from_secs(6) {
        if bag.is_empty() {
            bag = FIRST.into_iter().filter(possible).collect();
            if rounds > 0 {
                bag.extend(LATER.into_iter().filter(possible));
            }
            rng.shuffle(&mut bag);
            if rounds == 0 {
                let mut later: Vec<&str> = LATER.into_iter().filter(possible).collect();
                rng.shuffle(&mut later);
                // Taken from the end.
                later.append(&mut bag);
                bag = later;
            }
            rounds += 1;
        }
        let Some(kind) = bag.pop() else { break };
        let mut faults = vec![placed(kind, &mut rng, topology)];
        // Now and then two things break at once, in the first round never.
        if rounds > 1
            && kind != "replace"
            && rng.chance(if topology.zones.is_empty() { 25 } else { 60 })
        {
            let others: Vec<&str> = FIRST
                .into_iter()
                .chain(LATER)
                .filter(possible)
                .filter(|k| *k != kind && *k != "replace")
                .collect();
            if let Some(other) = others.get(rng.index(others.len())) {
                faults.push(placed(other, &mut rng, topology));
            }
        }
        // In short plans steps are short, so that all of the first kinds come to pass.
        let longest = if time < Duration::from_secs(90) {
            3500
        } else {
            8000
        };
        // A link outlives a short cut by TCP alone. In long plans the first cuts last until both
        // ends have given it up.
        let outlasts = rounds == 1 && kind.ends_with("link") && time >= Duration::from_secs(90);
        let hold =
            Duration::from_millis(rng.between(1500, longest) + if outlasts { 12_000 } else { 0 });
        let quiet = Duration::from_millis(rng.between(1500, longest.min(5000)));
        left = left.saturating_sub(hold + quiet);
        steps.push(Step {
            faults,
            hold,
            quiet,
        });
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_follows_from_its_seed_and_has_everything() {
        let text = |seed, nodes, seconds| {
            plan(
                Rng::new(seed),
                &Topology::alone(nodes),
                Duration::from_secs(seconds),
                &[],
            )
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
        };
        assert_eq!(text(5, 3, 300), text(5, 3, 300));
        assert_ne!(text(5, 3, 300), text(6, 3, 300));
        let kinds = |nodes, seconds: u64| {
            let mut all: Vec<_> = (0..20)
                .map(|seed| {
                    let mut kinds: Vec<_> = plan(
                        Rng::new(seed),
                        &Topology::alone(nodes),
                        Duration::from_secs(seconds),
                        &[],
                    )
                    .iter()
                    .flat_map(|s| s.faults.iter().map(|(_, fault)| fault.name()))
                    .collect();
                    kinds.sort_unstable();
                    kinds.dedup();
                    kinds
                })
                .collect();
            all.sort();
            all
        };
        for k in kinds(3, 300) {
            assert_eq!(
                k,
                [
                    "clock",
                    "full-disk",
                    "kill",
                    "one-way-partition",
                    "partition",
                    "pause",
                    "power-loss",
                    "replace"
                ]
            );
        }
        for k in kinds(3, 35) {
            assert!(
                FIRST
                    .iter()
                    .filter(|f| **f != "link")
                    .all(|f| k.contains(f)),
                "{k:?}"
            );
        }
        let limited = plan(
            Rng::new(1),
            &Topology::alone(3),
            Duration::from_secs(600),
            &["power-loss", "clock"],
        );
        assert!(
            limited
                .iter()
                .flat_map(|step| &step.faults)
                .all(|(_, fault)| !matches!(fault, Fault::PowerLoss(_) | Fault::Clock(..)))
        );
        assert!(
            kinds(1, 300)
                .iter()
                .flatten()
                .all(|k| !k.contains("partition"))
        );
        assert!(
            plan(
                Rng::new(1),
                &Topology::alone(3),
                Duration::from_secs(3),
                &[]
            )
            .is_empty()
        );
    }
}
