//! Says where the calls of other machines would bypass a proxy, or be dropped before it.

use super::{
    args::Join,
    definition::{inbound_ports, served_inbounds},
};
use crate::services::application::accept_queue;
use anyhow::bail;
use ikada_dp_common::host::{self, Family};
use ikada_dp_firewall::{
    config::{Config, FamilyMode, SidecarPorts},
    host_firewall::{self, Conflict, InboundCall},
};
use ikada_model::dataplane::Inbound;
use serde::Deserialize;
use serde_json::Value;
use std::net::{IpAddr, SocketAddr};

pub(super) struct Exposure<'a> {
    /// The address at which other proxies call this one.
    pub address: IpAddr,
    pub redirection: Option<&'a Config>,
    /// Containers on a bridge call the mesh at these ports of the machine.
    pub container_ports: Option<SidecarPorts>,
    /// The proxy of an earlier join runs, so a listener on an inbound's own port is Envoy's.
    pub is_running: bool,
}

/// The inbounds of a definition that lead to an application.
fn application_inbounds(definition: &Value, args: &Join) -> Vec<Inbound> {
    if args.rate_limit_service {
        return Vec::new();
    }
    let inbounds = served_inbounds(definition).into_iter();
    Vec::from_iter(inbounds.filter_map(|it| Inbound::deserialize(it).ok()))
}

/// The redirected families in which other machines can call this one. Many machines drop all of
/// IPv6, and have only a link-local address in it.
fn called_families(
    main: IpAddr,
    config: &Config,
    addresses: impl IntoIterator<Item = IpAddr>,
) -> Vec<Family> {
    let is_called = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(v6) => {
            config.ip_family_mode == FamilyMode::Dualstack
                && !v6.is_loopback()
                && !v6.is_unicast_link_local()
                && ip != Family::V6.passing_source()
        }
    };

    let mut addresses = addresses.into_iter();
    let other = addresses.find(|ip| ip.is_ipv4() != main.is_ipv4() && is_called(*ip));
    [main].into_iter().chain(other).map(Family::of).collect()
}

impl Exposure<'_> {
    /// Fails if the rules would break calls or void those of a firewall, unless that is forced.
    pub fn refuse_conflicts(&self, definition: &Value, args: &Join) -> anyhow::Result<()> {
        let mut conflicts = self.conflicts(definition).into_iter();
        if !args.force
            && let Some(conflict) = conflicts.find(|conflict| conflict.is_certain)
        {
            bail!("{} To join all the same, give --force", conflict.message);
        }
        Ok(())
    }

    /// Fails if the sidecar would protect nothing, unless the flags ask for such a setup.
    pub fn refuse_bypass(&self, definition: &Value, args: &Join) -> anyhow::Result<()> {
        let forwards_to_loopback = args.service_address.is_none_or(|ip| ip.is_loopback());
        if args.allow_bypass || !forwards_to_loopback {
            return Ok(());
        }

        for inbound in application_inbounds(definition, args) {
            let is_redirected =
                self.redirection.is_some() && inbound.workload_port() == inbound.port;
            if !is_redirected && let Some(open) = self.open_listener(&inbound) {
                let bypass = self.describe_bypass(open);
                bail!("{bypass}. To accept that, give --allow-bypass");
            }
        }
        Ok(())
    }

    /// Checks each port on which the proxy of this definition receives calls.
    pub fn warnings(&self, definition: &Value, args: &Join) -> Vec<String> {
        let zone_proxy_port = u16::deserialize(&definition["networking"]["port"]).ok();

        let mut warnings: Vec<String> = application_inbounds(definition, args)
            .iter()
            .filter_map(|inbound| self.bypass_warning(inbound))
            .collect();

        let ports = inbound_ports(definition).into_iter().chain(zone_proxy_port);
        warnings.extend(ports.filter_map(|port| self.firewall_warning(port)));

        let conflicts = self.conflicts(definition).into_iter();
        warnings.extend(conflicts.map(|conflict| format!("Warning: {}", conflict.message)));
        warnings
    }

    /// What the machine's own firewall does that the transparent proxy rules would disturb.
    fn conflicts(&self, definition: &Value) -> Vec<Conflict> {
        let Some(config) = self.redirection else {
            return Vec::new();
        };
        let user = ikada_dp_firewall::proxy_user(&config.user).ok();
        let ports = Vec::from_iter(inbound_ports(definition));

        let mut conflicts = Vec::new();
        for family in called_families(self.address, config, host::addresses()) {
            let mut found = host_firewall::conflicts(family, user, &ports);
            if let Some(ports) = self.container_ports {
                found.extend(host_firewall::container_conflicts(family, ports));
            }
            // One table of nftables can serve both families.
            found.retain(|it| !conflicts.contains(it));
            conflicts.extend(found);
        }
        conflicts
    }

    /// Whether the rules give another machine's connection to this inbound.
    fn is_redirected(&self, inbound: &Inbound, destination: SocketAddr) -> bool {
        self.redirection.is_some_and(|config| {
            let has_rules = destination.is_ipv4() || config.ip_family_mode == FamilyMode::Dualstack;
            has_rules
                && inbound.port == u32::from(destination.port())
                && config.redirect.inbound.takes(destination.port())
        })
    }

    /// Says so if the machine's firewall is certain to drop the calls to a port of the proxy.
    fn firewall_warning(&self, port: u16) -> Option<String> {
        if self.address.is_loopback() {
            return None;
        }

        let family = Family::of(self.address);
        let chain = host_firewall::dropping_chain(InboundCall { family, port })?;
        Some(format!(
            "Warning: {} drops the mesh's calls to port {port}. Run `{}`, and add that rule to \
             your firewall's configuration.",
            chain.description, chain.repair
        ))
    }

    /// The addresses at which this machine accepts connections to the application's port.
    fn listeners(&self, inbound: &Inbound) -> Vec<SocketAddr> {
        let Ok(port) = inbound.workload_port().try_into() else {
            return Vec::new();
        };
        let is_envoys = |address: &SocketAddr| {
            self.is_running
                && self.redirection.is_none()
                && address.ip() == self.address
                && inbound.port == u32::from(address.port())
        };

        host::addresses()
            .into_iter()
            .map(|ip| SocketAddr::new(ip, port))
            .filter(|address| !is_envoys(address) && accept_queue(*address).is_some())
            .collect()
    }

    /// An address at which other machines reach the application without the sidecar.
    fn open_listener(&self, inbound: &Inbound) -> Option<SocketAddr> {
        self.listeners(inbound).into_iter().find(|address| {
            let ip = address.ip();
            !ip.is_loopback()
                && ip != Family::V6.passing_source()
                && !self.is_redirected(inbound, *address)
        })
    }

    /// Says what an [`Exposure::open_listener`] means, and how to close it.
    fn describe_bypass(&self, open: SocketAddr) -> String {
        let remedy = if self.redirection.is_some() {
            "enroll that port, and exclude neither it nor IPv6"
        } else {
            "join with --transparent-proxy"
        };
        format!(
            "the application listens on {open}, so callers can bypass the sidecar with its mTLS \
             and permissions, unless a firewall stops them. Make it listen only on 127.0.0.1, or \
             {remedy}"
        )
    }

    /// Says so if other machines can reach the application of an inbound without the sidecar, or if
    /// that cannot be known yet.
    fn bypass_warning(&self, inbound: &Inbound) -> Option<String> {
        let called = SocketAddr::new(self.address, inbound.port.try_into().ok()?);
        let is_transparent = self.redirection.is_some();

        if is_transparent && !self.is_redirected(inbound, called) {
            return Some(format!(
                "Warning: connections to {called} are not redirected, so they bypass the sidecar. \
                 Correct the excluded ports in {}.",
                super::redirection::CONFIG
            ));
        }
        let has_own_port = !is_transparent || inbound.workload_port() != inbound.port;
        if has_own_port && self.listeners(inbound).is_empty() {
            return Some(format!(
                "Note: nothing listens on port {} of this machine yet. If the application \
                 listens on more than 127.0.0.1, callers can bypass the sidecar.",
                inbound.workload_port()
            ));
        }

        let open = self.open_listener(inbound)?;
        Some(format!("Warning: {}.", self.describe_bypass(open)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::net::TcpListener;

    fn warning(redirection: Option<&Config>, service_port: u16) -> Option<String> {
        let exposure = Exposure {
            address: IpAddr::from([192, 0, 2, 1]),
            redirection,
            container_ports: None,
            is_running: false,
        };
        let inbound = json!({"port": 80, "servicePort": service_port});
        exposure.bypass_warning(&serde_json::from_value(inbound).unwrap())
    }

    #[test]
    fn an_application_on_the_loopback_address_cannot_be_bypassed() {
        let application = TcpListener::bind("127.0.0.1:0").unwrap();

        assert_eq!(
            warning(None, application.local_addr().unwrap().port()),
            None
        );
    }

    #[test]
    fn an_application_that_does_not_listen_yet_is_not_taken_for_safe() {
        assert!(
            warning(None, 1)
                .unwrap()
                .starts_with("Note: nothing listens")
        );
    }

    #[test]
    fn the_firewall_of_ipv6_counts_only_if_it_has_callers_and_rules() {
        let families = |mode: &str, addresses: &[&str]| {
            let config = Config::of(vec![json!({"ipFamilyMode": mode})]).unwrap();
            let addresses = addresses.iter().map(|it| it.parse().unwrap());
            called_families(IpAddr::from([192, 0, 2, 1]), &config, addresses)
        };

        let local = ["192.0.2.1", "::1", "::6", "fe80::1"];
        assert_eq!(families("dualstack", &local), [Family::V4]);
        assert_eq!(families("ipv4", &["2001:db8::1"]), [Family::V4]);
        assert_eq!(
            families("dualstack", &["2001:db8::1"]),
            [Family::V4, Family::V6]
        );
    }

    #[test]
    fn an_excluded_port_bypasses_a_transparent_proxy() {
        let excluding = |port: u16| {
            let layer = json!({"redirect": {"inbound": {"excludePorts": [port]}}});
            Config::of(vec![layer]).unwrap()
        };

        assert_eq!(warning(Some(&excluding(22)), 80), None);
        assert!(
            warning(Some(&excluding(80)), 80)
                .unwrap()
                .contains("not redirected")
        );
    }
}
