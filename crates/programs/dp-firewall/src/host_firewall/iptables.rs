//! Reads the table `filter` in the output of `iptables-save`.

use super::{DroppingChain, InboundCall, Match, Table, Verdict};
use crate::firewall::Firewall;
use ikada_dp_common::host::Family;

/// These modules test nothing unless they have an option.
const NEUTRAL_MODULES: [&str; 5] = ["tcp", "multiport", "conntrack", "state", "comment"];

pub(super) fn dropping_chain(
    saved: &str,
    firewall: Firewall,
    call: InboundCall,
) -> Option<DroppingChain> {
    let lines = saved
        .lines()
        .skip_while(|line| *line != "*filter")
        .take_while(|line| *line != "COMMIT");

    let mut table = Table::default();
    let mut policy_drops = false;
    for line in lines {
        match words(line)[..] {
            [":INPUT", policy, ..] => policy_drops = policy == "DROP",
            ["-A", chain, ref options @ ..] => {
                if let Some((matches, verdict)) = rule(options, call) {
                    table.add(chain, matches, verdict);
                }
            }
            _ => {}
        }
    }
    if !table.drops("INPUT", policy_drops) {
        return None;
    }

    let program = match call.family {
        Family::V4 => firewall.name().to_owned(),
        Family::V6 => firewall.name().replace("ip", "ip6"),
    };
    let option = match call.redirected_to {
        Some(_) => "-m conntrack --ctorigdstport",
        None => "--dport",
    };
    Some(DroppingChain {
        description: format!("the chain INPUT of {program}"),
        repair: format!("{program} -I INPUT -p tcp {option} {} -j ACCEPT", call.port),
    })
}

/// Splits at the spaces that are not in quotes.
fn words(line: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let is_separator = |character: char| {
        is_quoted ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        character == ' ' && !is_quoted
    };
    line.split(is_separator).collect()
}

/// Returns `None` for a rule without a target.
fn rule(options: &[&str], call: InboundCall) -> Option<(Match, Verdict)> {
    let mut matches = Match::Yes;
    let mut is_negated = false;
    let mut words = options.iter().copied().peekable();

    loop {
        let option = words.next()?;
        if option == "!" {
            is_negated = true;
            continue;
        }
        let value = words.next_if(|word| *word != "!" && !word.starts_with('-'));
        let value = value.unwrap_or_default();

        let verdict = match (option, value) {
            ("-j", "ACCEPT" | "NFQUEUE" | "QUEUE" | "SYNPROXY") => Verdict::Accept,
            ("-j", "DROP" | "REJECT") => Verdict::Drop,
            ("-j", "RETURN") => Verdict::Return,
            ("-j", chain) => Verdict::Jump(chain.to_owned()),
            ("-g", chain) => Verdict::Goto(chain.to_owned()),
            _ => {
                let holds = condition(option, value, call);
                matches = matches.min(if is_negated { !holds } else { holds });
                is_negated = false;
                continue;
            }
        };
        return Some((matches, verdict));
    }
}

fn condition(option: &str, value: &str, call: InboundCall) -> Match {
    match option {
        "-m" if NEUTRAL_MODULES.contains(&value) => Match::Yes,
        "--comment" => Match::Yes,
        "-p" => ["tcp", "6", "all"].contains(&value).into(),
        "-i" => Match::of_interface(value),
        "--dport" | "--dports" => has_port(value, call.local_port()),
        "--ctorigdstport" => has_port(value, call.port),
        "--state" | "--ctstate" => {
            let holds = |state| state == "NEW" || (state == "DNAT" && call.redirected_to.is_some());
            value.split(',').any(holds).into()
        }
        _ => Match::Maybe,
    }
}

/// Reads a list such as `22,8000:9000`.
fn has_port(list: &str, port: u16) -> Match {
    Match::any(list.split(',').map(|span| {
        let (first, last) = span.split_once(':').unwrap_or((span, span));
        match (first.parse::<u16>(), last.parse::<u16>()) {
            (Ok(first), Ok(last)) => (first..=last).contains(&port).into(),
            _ => Match::Maybe,
        }
    }))
}
