//! Finds the rules of other programs that can take a connection before ours see it.

use crate::{
    firewall::{Firewall, Step},
    iptables::PREFIX,
    nftables,
};
use ikada_dp_common::host::Family;

/// `ikada-dp firewall` leaves its findings in this file of its unit's directory, for the sidecar,
/// which may not read rules.
pub const REPORT: &str = "preceding-rules";
/// A message names no more rules than this.
const MOST: usize = 5;
/// The priority of the table `nat` of iptables.
const IPTABLES_NAT: i32 = -100;

/// Describes the rules that precede ours, which are in `ours`. A firewall that cannot be read is
/// one that the kernel lacks.
pub fn report(ours: Firewall, families: &[Family]) -> Option<String> {
    let mut firewalls = Firewall::installed();
    firewalls.dedup_by(|a, b| a.is_same_as(*b));
    let mut found = Vec::new();
    for firewall in firewalls {
        if firewall == Firewall::Nftables {
            let ruleset = Step::new("nft --terse --stateless --numeric-priority list ruleset")
                .run()
                .unwrap_or_default();
            found.extend(
                in_nftables(&ruleset, ours)
                    .into_iter()
                    .map(|rule| format!("`{rule}` in nftables")),
            );
            continue;
        }
        for saved in families
            .iter()
            .filter_map(|family| firewall.present(*family).ok())
        {
            found.extend(
                in_iptables(&saved, ours)
                    .into_iter()
                    .map(|rule| format!("`{rule}` in {}", firewall.name())),
            );
        }
    }
    let more = if found.len() > MOST {
        format!(" and {} more", found.len() - MOST)
    } else {
        String::new()
    };
    found.truncate(MOST);
    let effect = "inbound connections that they take from the proxy are dropped unless their \
                  ports are excluded, and outbound ones bypass the mesh";
    (!found.is_empty()).then(|| {
        format!(
            "rules of another program precede the transparent proxy rules: {}{more}; {effect}",
            found.join(", ")
        )
    })
}

/// Reads the output of `iptables-save`. If our jump is in the other variant of iptables, the order
/// is unknown, so every NAT rule counts.
fn in_iptables(saved: &str, ours: Firewall) -> Vec<&str> {
    let table = |name: &'static str| {
        saved
            .lines()
            .skip_while(move |line| *line != name)
            .take_while(|line| *line != "COMMIT")
    };
    let mut found: Vec<&str> = table("*raw")
        .filter(|rule| rule.contains("-j NOTRACK") || rule.contains("--notrack"))
        .collect();
    found.retain(|rule| !rule.contains("-p udp"));
    for chain in ["-A PREROUTING ", "-A OUTPUT "]
        .into_iter()
        .filter(|_| ours != Firewall::Nftables)
    {
        found.extend(
            table("*nat")
                .filter(|rule| rule.starts_with(chain))
                .take_while(|rule| !rule.contains(PREFIX)),
        );
    }
    found
}

/// Reads the output of `nft list ruleset`, and returns whole NAT chains and single rules that turn
/// off connection tracking.
fn in_nftables(ruleset: &str, ours: Firewall) -> Vec<String> {
    let mut table = "";
    let mut chain = "";
    let mut found = Vec::new();
    for line in ruleset.lines().map(str::trim) {
        match line.split([' ', ';']).collect::<Vec<_>>()[..] {
            ["table", _, name, ..] => table = name,
            ["chain", name, ..] => chain = name,
            // These are our own, or those of iptables.
            _ if table.starts_with(nftables::TABLE)
                || ["nat", "raw"].contains(&table) && ["PREROUTING", "OUTPUT"].contains(&chain) => {
            }
            [
                "type",
                "nat",
                "hook",
                hook @ ("prerouting" | "output"),
                "priority",
                priority,
                ..,
            ] => {
                let own = if ours == Firewall::Nftables {
                    nftables::nat_priority(hook)
                } else {
                    IPTABLES_NAT
                };
                if priority.parse().is_ok_and(|priority: i32| priority <= own) {
                    found.push(format!("chain {table} {chain}"));
                }
            }
            ref words if words.contains(&"notrack") && !words.contains(&"udp") => {
                found.push(line.to_owned())
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rules_that_come_first_are_found() {
        let saved = "*raw\n-A PREROUTING -p udp -j NOTRACK\n-A PREROUTING -p tcp -j CT \
                     --notrack\nCOMMIT\n*nat\n-A PREROUTING -j EARLY\n-A PREROUTING -j \
                     IKADA_MESH_ARRIVING\n-A PREROUTING -j DOCKER\n-A OUTPUT -j \
                     IKADA_MESH_LEAVING\n-A OUTPUT -j DOCKER\nCOMMIT\n";
        assert_eq!(
            in_iptables(saved, Firewall::Iptables),
            [
                "-A PREROUTING -p tcp -j CT --notrack",
                "-A PREROUTING -j EARLY"
            ]
        );
        assert_eq!(in_iptables(saved, Firewall::Nftables).len(), 1);

        let nat = |table: &str, chain: &str, priority: i32| {
            format!(
                "table ip {table} {{\n\tchain {chain} {{\n\t\ttype nat hook prerouting priority \
                 {priority}; policy accept;\n\t}}\n}}\n"
            )
        };
        let ruleset = [
            nat("ikada", "arriving", -199),
            nat("nat", "PREROUTING", -100),
            nat("netavark", "PREROUTING", -100),
            nat("firewalld", "a", -90),
        ];
        assert_eq!(
            in_nftables(&ruleset.concat(), Firewall::Iptables),
            ["chain netavark PREROUTING"]
        );
        assert!(in_nftables(&ruleset.concat(), Firewall::Nftables).is_empty());
        assert_eq!(
            in_nftables(&nat("eager", "a", -199), Firewall::Nftables),
            ["chain eager a"]
        );
    }
}
