//! The rules as `iptables-restore --noflush` reads them: chains of our own, and a jump to each.

use crate::rules::{Action, Chain, Rule, Stage, TAG_BITS, Test};
use std::collections::BTreeSet;

pub const PREFIX: &str = "IKADA_MESH_";

fn name(chain: &str) -> String {
    format!("{PREFIX}{}", chain.to_uppercase())
}

/// Replaces our chains with these, and leaves everything else alone. `present` is what
/// `iptables-save` says.
pub fn script(present: &str, chains: &[Chain]) -> String {
    let mut text = String::new();
    // Each table is committed by itself. The one that redirects comes last, so that nothing is
    // redirected when another is refused.
    for (stage, table) in [
        (Stage::Raw, "*raw"),
        (Stage::Mangle, "*mangle"),
        (Stage::Filter, "*filter"),
        (Stage::Nat, "*nat"),
    ] {
        let saved: Vec<&str> = present
            .lines()
            .skip_while(|line| *line != table)
            .take_while(|line| *line != "COMMIT")
            .collect();
        let lines = table_lines(
            &saved,
            &chains
                .iter()
                .filter(|chain| chain.stage == stage)
                .collect::<Vec<_>>(),
        );
        if !lines.is_empty() {
            text += &format!("{table}\n{}\nCOMMIT\n", lines.join("\n"));
        }
    }
    text
}

/// Whether each of these chains that has a hook is jumped to.
pub fn has(present: &str, chains: &[Chain]) -> bool {
    chains.iter().all(|chain| {
        chain.hook.is_none_or(|hook| {
            present.contains(&format!(
                "-A {} -j {}\n",
                hook.to_uppercase(),
                name(&chain.name)
            ))
        })
    })
}

fn table_lines(saved: &[&str], chains: &[&Chain]) -> Vec<String> {
    let declared = saved
        .iter()
        .filter_map(|line| line.strip_prefix(':')?.split(' ').next());
    let old: BTreeSet<String> = declared
        .filter(|name| name.starts_with(PREFIX))
        .map(str::to_owned)
        .collect();
    let new: BTreeSet<String> = chains.iter().map(|chain| name(&chain.name)).collect();
    // To declare a chain empties it.
    let mut lines: Vec<String> = old
        .union(&new)
        .map(|name| format!(":{name} - [0:0]"))
        .collect();
    let is_jump = |rule: &&str| {
        !rule.starts_with(PREFIX)
            && rule
                .rsplit_once(" -j ")
                .is_some_and(|(_, target)| old.contains(target))
    };
    lines.extend(
        saved
            .iter()
            .filter_map(|line| line.strip_prefix("-A "))
            .filter(is_jump)
            .map(|rule| format!("-D {rule}")),
    );
    lines.extend(old.difference(&new).map(|name| format!("-X {name}")));
    for chain in chains {
        let name = name(&chain.name);
        lines.extend(chain.rules.iter().map(|r| format!("-A {name} {}", rule(r))));
        lines.extend(chain.hook.map(|hook| {
            format!(
                "{} {} -j {name}",
                if chain.first { "-I" } else { "-A" },
                hook.to_uppercase()
            )
        }));
    }
    lines
}

fn rule(Rule(tests, action): &Rule) -> String {
    let tests = tests.iter().map(|test| match test {
        Test::Ports(protocol, ports) => {
            format!("-p {} --dport {}", protocol.name(), ports.text(':'))
        }
        Test::From(network) => format!("-s {network}"),
        Test::To(network) => format!("-d {network}"),
        Test::NotTo(network) => format!("! -d {network}"),
        Test::User(users) => format!("-m owner --uid-owner {}", users.text('-')),
        Test::ComesBy(interface) => format!("-i {interface}"),
        Test::GoesBy(interface) => format!("-o {interface}"),
        Test::Marked(value) => format!("-m mark --mark {value:#x}/{TAG_BITS:#x}"),
        Test::StaysHere => "-o lo".to_owned(),
        Test::EndsHere => "-m addrtype --dst-type LOCAL".to_owned(),
        Test::Invalid => "-m conntrack --ctstate INVALID".to_owned(),
        Test::Syn => "--syn".to_owned(),
        Test::NotRedirected => "-m conntrack ! --ctstate DNAT".to_owned(),
        Test::Redirected => "-m conntrack --ctstate DNAT".to_owned(),
        other => unreachable!("only the scope mesh tests {other:?}, and it needs nftables"),
    });
    let target = match action {
        Action::Leave => "RETURN".to_owned(),
        Action::Redirect(port) => format!("REDIRECT --to-ports {port}"),
        Action::ToLoopback => "REDIRECT".to_owned(),
        Action::Jump(chain) => name(chain),
        Action::Zone(zone) => format!("CT --zone-orig {zone}"),
        Action::Mark(value) => format!("MARK --set-xmark {value:#x}/{TAG_BITS:#x}"),
        Action::Masquerade => "MASQUERADE".to_owned(),
        Action::Drop => "DROP".to_owned(),
        Action::Reset => "REJECT --reject-with tcp-reset".to_owned(),
        other => unreachable!("only the scope mesh does {other:?}, and it needs nftables"),
    };
    tests
        .chain([format!("-j {target}")])
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_is_removed() {
        let saved = "*filter\n:INPUT ACCEPT [0:0]\nCOMMIT\n*nat\n:DOCKER - \
                     [0:0]\n:IKADA_MESH_LEAVING - [0:0]\n-A OUTPUT -j IKADA_MESH_LEAVING\n-A \
                     OUTPUT -j DOCKER\n-A IKADA_MESH_LEAVING -j RETURN\nCOMMIT\n";
        assert_eq!(
            script(saved, &[]),
            "*nat\n:IKADA_MESH_LEAVING - [0:0]\n-D OUTPUT -j IKADA_MESH_LEAVING\n-X \
             IKADA_MESH_LEAVING\nCOMMIT\n"
        );
        assert_eq!(script("", &[]), "");
    }
}
