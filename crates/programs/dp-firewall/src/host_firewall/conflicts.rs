//! Finds the rules of the host that the scope `mesh` cannot leave as they are.

use super::{
    Allowance, Filter, Hook, HostRules, Probe,
    table::{Match, Verdict},
};
use crate::{config::SidecarPorts, firewall::Firewall};
use ikada_dp_common::host::Family;

/// Stands for the proxy's user until it exists. No rule names it.
const NEW_USER: u32 = u32::MAX - 1;

/// A rule of the host that would stop calls that work now, or would lose its effect.
#[derive(Debug, PartialEq)]
pub struct Conflict {
    /// Otherwise it depends on something that is not known, such as the callers or the load.
    pub is_certain: bool,
    /// Whole sentences, with the repair.
    pub message: String,
}

/// Reads the machine's firewalls, and changes nothing. `proxy_user` is `None` if that user does not
/// exist yet.
pub fn conflicts(family: Family, proxy_user: Option<u32>, inbound_ports: &[u16]) -> Vec<Conflict> {
    HostRules::read(family).conflicts(family, proxy_user, inbound_ports)
}

/// The same for a workload with a container on a bridge. Its calls were forwarded, and now end at
/// its sidecar, so the input chains filter them.
pub fn container_conflicts(family: Family, ports: SidecarPorts) -> Vec<Conflict> {
    HostRules::read(family).container_conflicts(family, ports)
}

fn advice(filter: &Filter, allowance: Allowance) -> String {
    let repair = filter.repair(allowance);
    format!("Run `{repair}`, and add that rule to your firewall's configuration.")
}

impl HostRules {
    pub(super) fn conflicts(
        &self,
        family: Family,
        proxy_user: Option<u32>,
        inbound_ports: &[u16],
    ) -> Vec<Conflict> {
        let mut conflicts = self.loopback_conflicts(family);
        conflicts.extend(self.user_conflicts(family, proxy_user));
        conflicts.extend(self.untracked(Probe::loopback(family), "on the loopback interface"));

        for &port in inbound_ports {
            let call = Probe::inbound(family, port);
            conflicts.extend(self.untracked(call, &format!("to port {port}")));
            conflicts.extend(self.redirection_conflicts(call, port));
            if self.is_published(call) {
                conflicts.extend(self.published_port_conflicts(call, port));
            }
        }
        conflicts
    }

    pub(super) fn container_conflicts(&self, family: Family, ports: SidecarPorts) -> Vec<Conflict> {
        let call = Probe {
            port: Some(ports.outbound),
            is_redirected: true,
            ..Probe::unknown(family)
        };
        let allowances = [
            Allowance::Port(ports.outbound),
            Allowance::Port(ports.dns),
            Allowance::UdpPort(ports.dns),
        ];
        let inputs = self.filters(Hook::Input, call);
        let mut conflicts = Vec::new();

        for filter in inputs.iter().filter(|it| it.drops_by_default()) {
            let repair = allowances.map(|it| filter.repair(it)).join("; ");
            conflicts.push(Conflict {
                is_certain: !filter.outcomes().may_accept,
                message: format!(
                    "{} would drop the calls and DNS queries of a container on their way to its \
                     sidecar. Run `{repair}`, and add those rules to your firewall's \
                     configuration. Other machines still cannot call the sidecar there.",
                    filter.description
                ),
            });
        }
        conflicts
    }

    fn loopback_conflicts(&self, family: Family) -> Vec<Conflict> {
        let filters =
            [Hook::Input, Hook::Output].map(|it| self.filters(it, Probe::loopback(family)));
        let mut conflicts = Vec::new();

        for filter in filters.iter().flatten() {
            let outcomes = filter.outcomes();
            let effect = if !outcomes.may_accept {
                "drops"
            } else if filter.drops_by_default() {
                "may drop"
            } else if outcomes.may_count && outcomes.may_drop {
                "limits"
            } else {
                continue;
            };
            conflicts.push(Conflict {
                is_certain: !outcomes.may_accept,
                message: format!(
                    "{} {effect} connections on the loopback interface, which carries every call \
                     between the sidecar and the programs of this machine. {}",
                    filter.description,
                    advice(filter, Allowance::Loopback)
                ),
            });
        }
        conflicts
    }

    /// An outgoing call passes the output chains twice: as the caller's, and then as the proxy's.
    fn user_conflicts(&self, family: Family, proxy_user: Option<u32>) -> Vec<Conflict> {
        let anybody = Probe::unknown(family);
        let proxy = Probe {
            user: Some(proxy_user.unwrap_or(NEW_USER)),
            ..anybody
        };
        let for_anybody = self.filters(Hook::Output, anybody);
        let for_proxy = self.filters(Hook::Output, proxy);
        let mut conflicts = Vec::new();

        for (filter, general) in for_proxy.iter().zip(for_anybody) {
            if filter.table == general.table || !filter.outcomes().may_drop {
                continue;
            }
            let advice = match proxy_user {
                Some(user) => advice(filter, Allowance::User(user)),
                None => "Accept the connections of the user ikada-dp there.".to_owned(),
            };
            conflicts.push(Conflict {
                is_certain: false,
                message: format!(
                    "{} has rules for single users, and may drop the calls that the sidecar makes \
                     for them. It checks each call as the caller's own first. {advice}",
                    filter.description
                ),
            });
        }
        conflicts
    }

    fn untracked(&self, probe: Probe, place: &str) -> Option<Conflict> {
        let matches = self.matches(&Verdict::Untrack, probe);
        let (is_certain, effect) = match Match::any(matches.into_iter()) {
            Match::No => return None,
            Match::Maybe => (false, "may turn off"),
            Match::Yes => (true, "turns off"),
        };
        Some(Conflict {
            is_certain,
            message: format!(
                "a `notrack` rule of the firewall {effect} the tracking of connections {place}, \
                 without which they cannot pass the sidecar. Remove it for them."
            ),
        })
    }

    /// Finds the chains of iptables that accept every redirected connection. The module `mirror`
    /// deals with those of nftables.
    fn redirection_conflicts(&self, call: Probe, port: u16) -> Vec<Conflict> {
        let redirected = Probe {
            is_redirected: true,
            ..call
        };
        let before = self.filters(Hook::Input, call);
        let after = self.filters(Hook::Input, redirected);

        let is_opened = |(before, after): &(Filter, Filter)| {
            before.firewall != Firewall::Nftables
                && before.table.rules(&before.chain) != after.table.rules(&after.chain)
                && before.outcomes().may_drop
        };
        let opened = before.into_iter().zip(after).filter(is_opened);
        opened
            .map(|(filter, _)| Conflict {
                is_certain: true,
                message: format!(
                    "{} treats connections in the state DNAT apart, so its rules for port {port} \
                     would lose their effect. Remove that state from it, or set \
                     FirewallBackend=nftables if firewalld manages it.",
                    filter.description
                ),
            })
            .collect()
    }

    /// Whether a NAT rule names the port. One that names none matches the port 0 too.
    fn is_published(&self, call: Probe) -> bool {
        let rule_count = |probe| self.matches(&Verdict::Forward, probe).len();
        rule_count(call) > rule_count(Probe::inbound(call.family, 0))
    }

    /// A call to a container was forwarded. It now ends at the proxy, so other chains filter it.
    fn published_port_conflicts(&self, call: Probe, port: u16) -> Vec<Conflict> {
        let inputs = self.filters(Hook::Input, call);
        let mut conflicts = Vec::new();

        for filter in inputs.iter().filter(|it| it.drops_by_default()) {
            conflicts.push(Conflict {
                is_certain: true,
                message: format!(
                    "{} would drop calls to the published port {port}, which have bypassed that \
                     chain so far. {}",
                    filter.description,
                    advice(filter, Allowance::Port(port))
                ),
            });
        }

        let forwarded = Probe {
            port: None,
            is_redirected: true,
            ..call
        };
        let has_input_rules = inputs.iter().any(|it| it.outcomes().may_drop);
        let filters = self.filters(Hook::DockerUser, forwarded);
        for filter in filters.iter().filter(|it| it.outcomes().may_drop) {
            conflicts.push(Conflict {
                is_certain: !has_input_rules,
                message: format!(
                    "{} would no longer filter the calls to the published port {port}. Add its \
                     rules for them to the chain INPUT, with `--dport {port}`.",
                    filter.description
                ),
            });
        }
        conflicts
    }
}
