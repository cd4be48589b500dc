//! Reads the output of `iptables-save`.

use super::{
    Allowance, Filter, Hook, Probe,
    table::{Match, Rule, Table, Verdict},
};
use crate::{firewall::Firewall, iptables::PREFIX};
use ikada_dp_common::host::Family;

/// These modules test nothing unless they have an option.
const NEUTRAL_MODULES: [&str; 7] = [
    "tcp",
    "multiport",
    "conntrack",
    "state",
    "comment",
    "addrtype",
    "owner",
];
const COUNTING_MODULES: [&str; 4] = ["connlimit", "hashlimit", "limit", "recent"];

pub(super) fn filter(saved: &str, firewall: Firewall, hook: Hook, probe: Probe) -> Filter {
    let chain = match hook {
        Hook::Input => "INPUT",
        Hook::Output => "OUTPUT",
        Hook::DockerUser => "DOCKER-USER",
    };
    let program = match probe.family {
        Family::V4 => firewall.name().to_owned(),
        Family::V6 => firewall.name().replace("ip", "ip6"),
    };
    let dropping_policy = format!(":{chain} DROP ");

    Filter {
        firewall,
        hook,
        description: format!("the chain {chain} of {program}"),
        insertion: format!("{program} -I {chain}"),
        chain: chain.to_owned(),
        policy_drops: lines(saved, "*filter").any(|line| line.starts_with(&dropping_policy)),
        table: table(saved, "*filter", probe),
    }
}

pub(super) fn accepting_rule(hook: Hook, allowance: Allowance) -> String {
    match allowance {
        Allowance::Port(port) => format!("-p tcp --dport {port} -j ACCEPT"),
        Allowance::UdpPort(port) => format!("-p udp --dport {port} -j ACCEPT"),
        Allowance::Loopback if hook == Hook::Output => "-o lo -j ACCEPT".to_owned(),
        Allowance::Loopback => "-i lo -j ACCEPT".to_owned(),
        Allowance::User(user) => format!("-m owner --uid-owner {user} -j ACCEPT"),
    }
}

fn lines<'a>(saved: &'a str, table: &'a str) -> impl Iterator<Item = &'a str> {
    saved
        .lines()
        .skip_while(move |line| *line != table)
        .take_while(|line| *line != "COMMIT")
}

/// `name` is such as `*filter`.
pub(super) fn table(saved: &str, name: &str, probe: Probe) -> Table {
    let mut table = Table::default();
    for line in lines(saved, name) {
        if let ["-A", chain, ref options @ ..] = words(line)[..]
            && !chain.starts_with(PREFIX)
            && let Some(rule) = rule(options, probe)
        {
            table.add(chain, rule);
        }
    }
    table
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
fn rule(options: &[&str], probe: Probe) -> Option<Rule> {
    let mut matches = Match::Yes;
    let mut counts = false;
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
            ("-j", "DNAT") => Verdict::Forward,
            ("-j", "NOTRACK") => Verdict::Untrack,
            ("-j", "CT") if options.contains(&"--notrack") => Verdict::Untrack,
            ("-j", chain) => Verdict::Jump(chain.to_owned()),
            ("-g", chain) => Verdict::Goto(chain.to_owned()),
            _ => {
                let holds = condition(option, value, probe);
                matches = matches.min(if is_negated { !holds } else { holds });
                counts |= option == "-m" && COUNTING_MODULES.contains(&value);
                is_negated = false;
                continue;
            }
        };
        return Some(Rule {
            matches,
            counts,
            verdict,
        });
    }
}

fn condition(option: &str, value: &str, probe: Probe) -> Match {
    match option {
        "-m" if NEUTRAL_MODULES.contains(&value) => Match::Yes,
        "--comment" => Match::Yes,
        "-p" => ["tcp", "6", "all"].contains(&value).into(),
        "-i" | "-o" => Match::of_interface(probe, value),
        "-s" | "-d" => value
            .parse()
            .map_or(Match::Maybe, |it| Match::of_network(probe, it)),
        "--dst-type" if probe.port.is_some() => value.split(',').any(|it| it == "LOCAL").into(),
        "--dport" | "--dports" => is_listed(value, ':', probe.port.map(u32::from)),
        "--ctorigdstport" => is_listed(value, ':', probe.original_port.map(u32::from)),
        "--uid-owner" => is_listed(value, '-', probe.user),
        "--state" | "--ctstate" => {
            let holds = |state| state == "NEW" || (state == "DNAT" && probe.is_redirected);
            value.split(',').any(holds).into()
        }
        _ => Match::Maybe,
    }
}

/// Reads a list such as `22,8000:9000`.
fn is_listed(list: &str, range_sign: char, number: Option<u32>) -> Match {
    Match::any(list.split(',').map(|span| {
        let (first, last) = span.split_once(range_sign).unwrap_or((span, span));
        match (first.parse(), last.parse()) {
            (Ok(first), Ok(last)) => Match::of_number(number, first, last),
            _ => Match::Maybe,
        }
    }))
}
