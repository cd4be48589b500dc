//! Which nodes of a cluster a fault is aimed at.

use crate::{rng::Rng, topology::Site};
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The node of this host.
    One(usize),
    /// The node that leads at that time, or the first if none says who does.
    Leader,
    /// The node with the most direct connections of sidecars, or on a global of zones.
    Serving,
    /// More than half, from this host on.
    Majority(usize),
    All,
}

impl Target {
    /// Chooses any number of nodes.
    pub(super) fn any(rng: &mut Rng, site: &Site) -> Target {
        match rng.below(10) {
            0..3 => Target::one(rng, site),
            3..7 => Target::Leader,
            7..9 if site.hosts.len() > 1 => Target::Majority(any_host(rng, site)),
            _ => Target::All,
        }
    }

    /// Chooses one node, mostly the leader.
    pub fn single(rng: &mut Rng, site: &Site) -> Target {
        if rng.chance(60) {
            Target::Leader
        } else {
            Target::one(rng, site)
        }
    }

    pub(super) fn one(rng: &mut Rng, site: &Site) -> Target {
        Target::One(any_host(rng, site))
    }
}

fn any_host(rng: &mut Rng, site: &Site) -> usize {
    site.hosts.start + rng.index(site.hosts.len())
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::One(n) => write!(f, "n{}", n + 1),
            Target::Leader => f.write_str("the leader"),
            Target::Serving => f.write_str("the busiest node"),
            Target::Majority(n) => write!(f, "a majority from n{}", n + 1),
            Target::All => f.write_str("all nodes"),
        }
    }
}
