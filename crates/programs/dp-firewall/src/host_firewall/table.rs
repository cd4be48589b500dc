//! Evaluates the chains of one table for the first packet of a connection.

use super::Probe;
use crate::containers;
use ipnet::IpNet;
use std::{collections::HashMap, ops::Not};

/// Whether a condition holds for the packet. The minimum of two is their conjunction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Match {
    No,
    Maybe,
    Yes,
}

impl From<bool> for Match {
    fn from(holds: bool) -> Match {
        if holds { Match::Yes } else { Match::No }
    }
}

impl Not for Match {
    type Output = Match;

    fn not(self) -> Match {
        match self {
            Match::No => Match::Yes,
            Match::Maybe => Match::Maybe,
            Match::Yes => Match::No,
        }
    }
}

impl Match {
    pub fn any(matches: impl Iterator<Item = Match>) -> Match {
        matches.max().unwrap_or(Match::No)
    }

    /// `None` stands for a number that is not known.
    pub fn of_number(number: Option<u32>, first: u32, last: u32) -> Match {
        number.map_or(Match::Maybe, |it| (first..=last).contains(&it).into())
    }

    /// Other machines use neither the loopback interface nor the bridge of a container engine.
    pub fn of_interface(probe: Probe, name: &str) -> Match {
        if probe.is_loopback {
            let prefix = name.strip_suffix(['+', '*']);
            prefix
                .map_or(name == "lo", |it| "lo".starts_with(it))
                .into()
        } else if name == "lo" || containers::is_of_an_engine(name) {
            Match::No
        } else {
            Match::Maybe
        }
    }

    /// Tests either address of the packet.
    pub fn of_network(probe: Probe, network: IpNet) -> Match {
        if probe.is_loopback {
            network.contains(&probe.localhost()).into()
        } else if probe.family.loopback().contains(&network) {
            Match::No
        } else {
            Match::Maybe
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
    /// NAT sends the connection to another address.
    Forward,
    /// Connection tracking skips the packet.
    Untrack,
}

#[derive(Debug, PartialEq)]
pub(super) struct Rule {
    pub matches: Match,
    /// It depends on the number or the rate of connections.
    pub counts: bool,
    pub verdict: Verdict,
}

/// What a chain can do with the packet.
#[derive(Clone, Copy, Default)]
pub(super) struct Outcomes {
    pub may_accept: bool,
    pub may_drop: bool,
    /// The verdict may depend on the number or the rate of connections.
    pub may_count: bool,
    may_return: bool,
}

/// The rules of one table that may match the packet.
#[derive(Default, PartialEq)]
pub(super) struct Table {
    chains: HashMap<String, Vec<Rule>>,
}

impl Table {
    pub fn add(&mut self, chain: &str, rule: Rule) {
        if rule.matches != Match::No {
            self.chains.entry(chain.to_owned()).or_default().push(rule);
        }
    }

    pub fn rules(&self, chain: &str) -> &[Rule] {
        self.chains.get(chain).map_or(&[], Vec::as_slice)
    }

    /// Returns the rules of all chains.
    pub fn into_rules(self) -> impl Iterator<Item = Rule> {
        self.chains.into_values().flatten()
    }

    /// Evaluates a base chain with the rules that match at least as surely as `least`.
    pub fn outcomes(&self, chain: &str, policy_drops: bool, least: Match) -> Outcomes {
        let mut outcomes = self.evaluate(chain, least, &mut HashMap::new());
        outcomes.may_accept |= outcomes.may_return && !policy_drops;
        outcomes.may_drop |= outcomes.may_return && policy_drops;
        outcomes
    }

    /// Each chain is evaluated once. One that does not exist returns, as a target like `LOG` does.
    fn evaluate<'a>(
        &'a self,
        chain: &'a str,
        least: Match,
        known: &mut HashMap<&'a str, Outcomes>,
    ) -> Outcomes {
        if let Some(outcomes) = known.get(chain) {
            return *outcomes;
        }
        // The kernel rejects loops. This entry would end one.
        known.insert(chain, Outcomes::default());

        let mut outcomes = Outcomes::default();
        let mut reaches_end = true;
        for rule in self.rules(chain).iter().filter(|it| it.matches >= least) {
            let mut own = Outcomes::default();
            let mut continues = false;
            match &rule.verdict {
                Verdict::Accept => own.may_accept = true,
                Verdict::Drop => own.may_drop = true,
                Verdict::Return => own.may_return = true,
                Verdict::Jump(target) => {
                    own = self.evaluate(target, least, known);
                    continues = std::mem::take(&mut own.may_return);
                }
                Verdict::Goto(target) => own = self.evaluate(target, least, known),
                Verdict::Forward | Verdict::Untrack => continues = true,
            }

            let decides = own.may_accept || own.may_drop || own.may_return;
            outcomes.may_accept |= own.may_accept;
            outcomes.may_drop |= own.may_drop;
            outcomes.may_return |= own.may_return;
            outcomes.may_count |= own.may_count || (rule.counts && decides);
            if rule.matches == Match::Yes && !continues {
                reaches_end = false;
                break;
            }
        }
        outcomes.may_return |= reaches_end;

        known.insert(chain, outcomes);
        outcomes
    }
}
