//! Checks the callers of the ports that a join begins to redirect.

use super::{
    FailingCalls, dataplane_name, list, mesh_flag,
    verdict::{AnswerWait, NodeAccess},
};
use crate::{
    control_plane::token,
    join::{
        definition::inbound_ports, exchange::Credentials, instance::Instance, plan::JoinPlan,
        redirection::EarlierRules,
    },
    survey::{CallerPlace, PortUsage, SeenCaller},
};
use anyhow::bail;
use ikada_dp_firewall::config::{Config, FamilyMode};
use ikada_enroll::{
    ProxyInvitation,
    check_in::Request,
    lock_out::{AffectedCaller, JoinQuestion, JoinVerdict, MAX_ASKED, PortCaller},
};
use ikada_model::JsonExt;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// The callers whose calls would or may fail, each as a sentence.
#[derive(Debug, Default)]
struct CallerReport {
    /// Their plain text would be rejected.
    rejected: Vec<String>,
    /// Their calls would get mTLS, and no permission allows those.
    denied: Vec<String>,
    /// Their machine has a sidecar, but nothing shows whether the calling process belongs to it.
    beside_sidecars: Vec<String>,
    /// The ports that would become strict, and may have callers that were not seen.
    old_ports: Vec<u16>,
}

/// Fails if a port that gets redirected has or may have callers that would be rejected, unless that
/// is forced.
pub async fn check_join(
    instance: &Instance<'_>,
    invitation: &ProxyInvitation,
    plan: &JoinPlan,
    credentials: &Credentials,
    is_forced: bool,
) -> anyhow::Result<()> {
    let machine = instance.machine;
    let mut usage = match read_usage(instance, plan) {
        Ok(usage) => usage,
        Err(e) if is_forced => {
            machine.say(&format!("Warning: the callers are unknown: {e:#}"));
            return Ok(());
        }
        Err(e) => bail!("the callers are unknown: {e:#}\nTo join all the same, give --force"),
    };
    if usage.old_ports.is_empty() && usage.callers.is_empty() {
        return Ok(());
    }
    let unchecked = usage.callers.len().saturating_sub(MAX_ASKED);
    usage.callers = usage.callers.into_iter().take(MAX_ASKED).collect();

    let nodes = node_access(instance, invitation, credentials);
    let request = question(plan, &usage);
    let wait = AnswerWait {
        machine,
        question: format!("whether {} would lock out callers", instance.name),
        is_required: !is_forced,
    };
    let ask = async |timeout| nodes.ask(&request, |it| it.joining, timeout).await;
    let Some(verdict) = wait.get(ask).await? else {
        let callers = usage.callers.iter().map(|caller| describe(caller, &[]));
        for line in list(&Vec::from_iter(callers)) {
            machine.say(&line);
        }
        return Ok(());
    };

    let service = format!(
        "{}{}",
        instance.name,
        mesh_flag(plan.definition["mesh"].text())
    );
    let report = CallerReport::of(&usage, &verdict);
    report
        .failing_calls(instance.name, &service)
        .refuse(machine, is_forced)?;

    if report.old_ports.is_empty() && !report.beside_sidecars.is_empty() {
        machine.say(&format!(
            "Note: these callers go on only if their process belongs to a workload that may call \
             {}. For any other process, run `ikadactl adopt start {service}`.",
            instance.name
        ));
        for line in list(&report.beside_sidecars) {
            machine.say(&line);
        }
    }
    if unchecked > 0 && !verdict.strict_ports.is_empty() {
        machine.say(&format!(
            "Warning: {unchecked} more callers were not checked."
        ));
    }
    Ok(())
}

/// The usage of the ports that have had no sidecar, as far as the rules would change it.
fn read_usage(instance: &Instance<'_>, plan: &JoinPlan) -> anyhow::Result<PortUsage> {
    let Some(redirection) = &plan.redirection else {
        return Ok(PortUsage::default());
    };
    let config = &redirection.file.config;

    let earlier = inbound_ports(&instance.definition().unwrap_or_default());
    let mut ports = &redirection.inbound_ports - &earlier;
    ports.retain(|port| config.redirect.inbound.takes(*port));
    if ports.is_empty() {
        return Ok(PortUsage::default());
    }

    let mut usage = PortUsage::read(&ports, &redirection.workload)?;
    usage.callers.retain(|caller| is_redirected(config, caller));
    // Such rules have taken every port already.
    if [EarlierRules::Image, EarlierRules::Unlisted].contains(&redirection.earlier) {
        usage.old_ports.clear();
    }
    Ok(usage)
}

/// No exclusion of a network applies to a local call.
fn is_redirected(config: &Config, caller: &SeenCaller) -> bool {
    let has_rules = caller.address.is_ipv4() || config.ip_family_mode == FamilyMode::Dualstack;
    let mut excluded = config.redirect.inbound.exclude_networks.0.iter();
    let is_excluded =
        caller.place == CallerPlace::Remote && excluded.any(|it| it.contains(&caller.address));

    has_rules && !is_excluded
}

fn node_access(
    instance: &Instance<'_>,
    invitation: &ProxyInvitation,
    credentials: &Credentials,
) -> NodeAccess {
    // The enrollment token may have expired since an earlier join with it.
    let stored = instance.stored();
    let stored = stored.token.map(|it| token::newest(it, stored.renewed));
    let stored = stored.filter(|it| token::id(it) == token::id(&invitation.token));
    let token = credentials.token.clone().or(stored);

    NodeAccess {
        urls: invitation.addresses.clone(),
        ca_pem: credentials.ca_pem.clone(),
        token: token
            .as_ref()
            .unwrap_or(&invitation.token)
            .trim()
            .to_owned(),
    }
}

fn port_caller(seen: &SeenCaller) -> PortCaller {
    PortCaller {
        port: seen.port,
        address: seen.address,
    }
}

fn question(plan: &JoinPlan, usage: &PortUsage) -> Request {
    let mut dataplane = plan.definition.clone();
    dataplane["networking"]["address"] = json!(plan.address);
    let callers = BTreeSet::from_iter(usage.callers.iter().map(port_caller));

    Request {
        joining: Some(JoinQuestion {
            proxy: dataplane_name(plan.definition["mesh"].text(), &plan.name),
            dataplane: dataplane.to_string(),
            callers: callers.into_iter().collect(),
        }),
        ..Request::default()
    }
}

/// `workloads` are the services on the caller's machine.
fn describe(caller: &SeenCaller, workloads: &[String]) -> String {
    let SeenCaller { port, address, .. } = caller;

    match &caller.place {
        CallerPlace::Owner(label) => format!("{label} calls port {port} from {address}"),
        CallerPlace::Workload(name) => format!("the workload {name} calls port {port}"),
        CallerPlace::Local => {
            format!("a process of this machine has recently called port {port} from {address}")
        }
        CallerPlace::Remote if workloads.is_empty() => format!("{address} calls port {port}"),
        CallerPlace::Remote => format!(
            "{address}, the machine of {}, calls port {port}",
            workloads.join(" and ")
        ),
    }
}

impl CallerReport {
    fn of(usage: &PortUsage, verdict: &JoinVerdict) -> CallerReport {
        let affected = BTreeMap::from_iter(verdict.affected.iter().map(|it| (it.caller, it)));

        let strict_ports = verdict.strict_ports.iter().copied();
        let old_ports = strict_ports.filter(|port| usage.old_ports.contains(port));

        let mut report = CallerReport {
            old_ports: old_ports.collect(),
            ..CallerReport::default()
        };
        for seen in &usage.callers {
            if let Some(caller) = affected.get(&port_caller(seen)) {
                report.add(seen, caller);
            }
        }
        report
    }

    fn add(&mut self, seen: &SeenCaller, caller: &AffectedCaller) {
        let list = match &seen.place {
            CallerPlace::Owner(_) if caller.is_rejected => &mut self.rejected,
            CallerPlace::Workload(name) if caller.denied.contains(name) => &mut self.denied,
            CallerPlace::Owner(_) | CallerPlace::Workload(_) => return,
            _ if caller.gets_mtls => &mut self.beside_sidecars,
            _ if caller.denied.is_empty() => &mut self.rejected,
            _ => &mut self.denied,
        };

        let sentence = describe(seen, &caller.workloads);
        if !list.contains(&sentence) {
            list.push(sentence);
        }
    }

    /// The calls that may fail. They stop only the join of an old port, because a new machine may
    /// be called by workloads before it has joined.
    fn uncertain_calls(&self) -> Vec<String> {
        if self.old_ports.is_empty() {
            return Vec::new();
        }

        let unseen = self.old_ports.iter().map(|port| {
            format!(
                "any that calls port {port} rarely, such as a nightly job: the port has been in \
                 service, and `join` sees only the last minute or two"
            )
        });
        let beside_sidecars = self.beside_sidecars.iter();
        let beside_sidecars = beside_sidecars.map(|it| format!("{it}, perhaps without mTLS"));
        unseen.chain(beside_sidecars).collect()
    }

    /// `arguments` name the service in a command of `ikadactl`.
    fn failing_calls(&self, service: &str, arguments: &str) -> FailingCalls {
        let rejected = self.rejected.iter().map(|it| format!("{it} without mTLS"));
        let denied = self.denied.iter();
        let denied = denied.map(|it| format!("{it}, and has no permission"));

        let mut remedies = String::new();
        if !self.rejected.is_empty() || !self.old_ports.is_empty() {
            remedies += &format!(
                "To keep all callers without mTLS, run `ikadactl adopt start {arguments}` first, \
                 or enroll with --adopt. "
            );
        }
        if !self.rejected.is_empty() {
            remedies += &format!(
                "To keep one, run `ikadactl adopt allow {arguments} ADDRESS --port PORT`. "
            );
        }
        if !self.denied.is_empty() {
            remedies += &format!(
                "A workload needs a MeshTrafficPermission that allows it to call {service}. "
            );
        }

        remedies += if self.old_ports.is_empty() {
            "To join all the same, give --force"
        } else {
            "Only --adopt or `adopt start` protects the callers that were not seen. If you know \
             that no other caller needs plain text, give --force"
        };

        FailingCalls {
            heading: format!("{service} would lock out these callers"),
            calls: rejected
                .chain(denied)
                .chain(self.uncertain_calls())
                .collect(),
            remedies,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(place: CallerPlace, address: &str) -> SeenCaller {
        SeenCaller {
            place,
            port: 5432,
            address: address.parse().unwrap(),
        }
    }

    /// A strict port's verdict about a machine on which cart is denied, and web has mTLS.
    fn shared_machine(seen: &SeenCaller) -> AffectedCaller {
        AffectedCaller {
            caller: port_caller(seen),
            workloads: vec!["cart".to_owned(), "web".to_owned()],
            is_rejected: true,
            gets_mtls: true,
            denied: vec!["cart".to_owned()],
        }
    }

    #[test]
    fn a_local_caller_is_locked_out_if_its_own_process_would_be() {
        let places = [
            CallerPlace::Owner("backup.service".to_owned()),
            CallerPlace::Workload("cart".to_owned()),
            CallerPlace::Workload("web".to_owned()),
            CallerPlace::Local,
        ];

        let mut report = CallerReport::default();
        for caller in places.map(|place| seen(place, "127.0.0.1")) {
            report.add(&caller, &shared_machine(&caller));
        }

        let expected = [
            "backup.service calls port 5432 from 127.0.0.1 without mTLS",
            "the workload cart calls port 5432, and has no permission",
        ];
        assert_eq!(report.failing_calls("db", "db").calls, expected);
        assert_eq!(report.beside_sidecars.len(), 1);
    }

    #[test]
    fn another_machine_is_locked_out_unless_one_of_its_workloads_may_call() {
        let caller = seen(CallerPlace::Remote, "192.0.2.2");
        let failing = |gets_mtls: bool, denied: &[&str]| {
            let names = Vec::from_iter(denied.iter().map(|it| (*it).to_owned()));
            let verdict = AffectedCaller {
                workloads: names.clone(),
                gets_mtls,
                denied: names,
                ..shared_machine(&caller)
            };

            let mut report = CallerReport::default();
            report.add(&caller, &verdict);
            report.failing_calls("db", "db").calls
        };

        assert!(failing(true, &["cart"]).is_empty());
        assert_eq!(
            failing(false, &["cart"]),
            ["192.0.2.2, the machine of cart, calls port 5432, and has no permission"]
        );
        assert_eq!(
            failing(false, &[]),
            ["192.0.2.2 calls port 5432 without mTLS"]
        );
    }

    #[test]
    fn an_old_port_that_would_be_strict_is_refused_with_its_uncertain_callers() {
        let caller = seen(CallerPlace::Remote, "192.0.2.2");
        let failing = |old_port: u16| {
            let usage = PortUsage {
                old_ports: [old_port].into(),
                callers: [caller.clone()].into(),
            };
            let verdict = JoinVerdict {
                strict_ports: vec![5432],
                affected: vec![shared_machine(&caller)],
            };
            CallerReport::of(&usage, &verdict).failing_calls("db", "db")
        };

        let refused = failing(5432);
        assert!(refused.calls[0].starts_with("any that calls port 5432 rarely"));
        assert_eq!(
            refused.calls[1..],
            ["192.0.2.2, the machine of cart and web, calls port 5432, perhaps without mTLS"]
        );
        assert!(refused.remedies.contains("`ikadactl adopt start db`"));
        assert!(failing(9187).calls.is_empty());
    }

    #[test]
    fn a_caller_that_the_rules_let_pass_does_not_count() {
        let inbound = json!({"excludePortsForIPs": ["192.0.2.8/30"]});
        let layer = json!({"ipFamilyMode": "ipv4", "redirect": {"inbound": inbound}});
        let config = Config::of(vec![layer]).unwrap();
        let counts = |address| is_redirected(&config, &seen(CallerPlace::Remote, address));

        assert!(counts("192.0.2.2"));
        assert!(!counts("192.0.2.9"));
        assert!(!counts("2001:db8::9"));
    }
}
