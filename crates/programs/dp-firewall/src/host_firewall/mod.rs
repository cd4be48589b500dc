//! Finds out whether the machine's own firewall drops the calls of the mesh.
//!
//! The callers' addresses and interfaces are unknown, and so is the meaning of most conditions. A
//! rule with such a condition may match. A chain is reported only if no path through it accepts the
//! call, so a firewall that is not reported can still drop it.

mod iptables;
mod nftables;

use crate::firewall::{Firewall, Step};
use ikada_dp_common::host::Family;
use std::{collections::HashMap, ops::Not};

/// The first packet of a TCP connection from another machine.
#[derive(Clone, Copy, Debug)]
pub struct InboundCall {
    pub family: Family,
    /// The port that the caller dials.
    pub port: u16,
    /// The port of the transparent proxy, if the call is redirected.
    pub redirected_to: Option<u16>,
}

impl InboundCall {
    /// The destination port that an input chain sees.
    fn local_port(self) -> u16 {
        self.redirected_to.unwrap_or(self.port)
    }
}

/// A chain that drops a call.
#[derive(Debug, PartialEq)]
pub struct DroppingChain {
    pub description: String,
    /// The command that makes the chain accept the call.
    pub repair: String,
}

/// Returns the first chain that is certain to drop the call. A firewall that cannot be read is one
/// that the kernel lacks.
pub fn dropping_chain(call: InboundCall) -> Option<DroppingChain> {
    Firewall::installed().into_iter().find_map(|firewall| {
        if firewall == Firewall::Nftables {
            let ruleset = Step::new("nft --json list ruleset").run().ok()?;
            nftables::dropping_chain(&ruleset, call)
        } else {
            let saved = firewall.present(call.family).ok()?;
            iptables::dropping_chain(&saved, firewall, call)
        }
    })
}

/// Whether a condition holds for the call. The minimum of two is their conjunction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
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
    fn any(matches: impl Iterator<Item = Match>) -> Match {
        matches.max().unwrap_or(Match::No)
    }

    /// The call comes by some interface, but not by the loopback interface.
    fn of_interface(name: &str) -> Match {
        if name == "lo" {
            Match::No
        } else {
            Match::Maybe
        }
    }
}

#[derive(Debug)]
enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

#[derive(Debug)]
struct Rule {
    matches: Match,
    verdict: Verdict,
}

/// What a chain can do with the call, besides dropping it.
#[derive(Clone, Copy, Default)]
struct Outcomes {
    may_accept: bool,
    may_return: bool,
}

/// The chains of one table.
#[derive(Default)]
struct Table {
    chains: HashMap<String, Vec<Rule>>,
}

impl Table {
    fn add(&mut self, chain: &str, matches: Match, verdict: Verdict) {
        if matches != Match::No {
            let rules = self.chains.entry(chain.to_owned()).or_default();
            rules.push(Rule { matches, verdict });
        }
    }

    fn drops(&self, base_chain: &str, policy_drops: bool) -> bool {
        let outcomes = self.evaluate(base_chain, &mut HashMap::new());

        !outcomes.may_accept && (policy_drops || !outcomes.may_return)
    }

    /// Each chain is evaluated once. One that does not exist returns, as a target like `LOG` does.
    fn evaluate<'a>(&'a self, chain: &'a str, known: &mut HashMap<&'a str, Outcomes>) -> Outcomes {
        if let Some(outcomes) = known.get(chain) {
            return *outcomes;
        }
        // The kernel rejects loops. This entry would end one.
        known.insert(chain, Outcomes::default());

        let mut outcomes = Outcomes::default();
        let mut reaches_end = true;
        for rule in self.chains.get(chain).into_iter().flatten() {
            let mut continues = false;
            match &rule.verdict {
                Verdict::Accept => outcomes.may_accept = true,
                Verdict::Drop => {}
                Verdict::Return => outcomes.may_return = true,
                Verdict::Jump(target) => {
                    let inner = self.evaluate(target, known);
                    outcomes.may_accept |= inner.may_accept;
                    continues = inner.may_return;
                }
                Verdict::Goto(target) => {
                    let inner = self.evaluate(target, known);
                    outcomes.may_accept |= inner.may_accept;
                    outcomes.may_return |= inner.may_return;
                }
            }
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

#[cfg(test)]
mod tests;
