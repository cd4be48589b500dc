//! Installs the rules, and again whenever they are gone or out of date.
//!
//! The rules follow the name servers and the bridges of containers, and return to the front when
//! another program puts its own there.

use super::{TICK, holder::TableHolder, startup::GuardStartup};
use crate::{
    config::Config,
    connections, containers,
    firewall::{Firewall, Step},
    interception::{
        Interception, InterceptionChange, MAX_DESTINATIONS, protocol::InterceptionUpdate,
    },
    nftables, precedence, routing,
    rules::{self, Machine},
    watch::are_in_force,
};
use anyhow::ensure;
use ikada_dp_common::{
    host::{self, Family},
    net::within,
};
use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::Path,
    time::{Duration, Instant},
};

/// The rules are listed at this interval. The probe tries only one of them, and cannot tell the
/// ordinary table from the held one.
const LISTING_INTERVAL: Duration = Duration::from_secs(5);

/// One script changes this many destinations, because the holder never returns the memory of its
/// longest script.
const DESTINATIONS_PER_SCRIPT: usize = 500;

/// What the rules depend on, and what can change without the guard's knowledge.
#[derive(PartialEq)]
struct RuleInputs {
    name_servers: Vec<IpAddr>,
    families: Vec<Family>,
    bridges: Vec<String>,
}

pub struct RuleKeeper {
    config: Config,
    machine: Machine,
    firewall: Firewall,
    holder: Option<TableHolder>,
    /// It is false if this machine has no held tables.
    may_hold: bool,
    has_held: bool,
    /// It is `None` while the kernel may have other rules than these.
    installed_for: Option<RuleInputs>,
    listed_at: Instant,
    interfaces: Vec<String>,
    /// The last report of the rules that precede ours.
    preceding: Option<String>,
}

impl RuleKeeper {
    pub fn new(startup: GuardStartup, firewall: Firewall) -> RuleKeeper {
        RuleKeeper {
            config: startup.config,
            machine: Machine {
                proxy_user: startup.proxy_user,
                resolver_user: crate::user_named("systemd-resolve"),
                interception: startup.interception,
                ..Machine::default()
            },
            firewall,
            holder: None,
            may_hold: firewall == Firewall::Nftables,
            has_held: false,
            installed_for: None,
            listed_at: Instant::now(),
            interfaces: Vec::new(),
            preceding: None,
        }
    }

    fn inputs(&self) -> RuleInputs {
        RuleInputs {
            name_servers: self.machine.name_servers.clone(),
            families: crate::families(&self.config),
            bridges: self.machine.bridges.clone(),
        }
    }

    /// Looks at the machine, and installs the rules if that is needed.
    pub async fn check(&mut self) -> anyhow::Result<()> {
        self.machine.name_servers = name_servers(&self.config);
        let is_due = self.listed_at.elapsed() >= LISTING_INTERVAL;
        let before = std::mem::replace(&mut self.interfaces, containers::interfaces());
        let is_replugged = before != self.interfaces;
        if is_replugged || is_due {
            self.machine.bridges = containers::bridges();
        }

        let exited = self.holder.take_if(|holder| !holder.is_running());
        let mut is_lost = exited.is_some()
            || self.holder.is_none() && matches!(within(TICK, are_in_force()).await, Ok(false));
        if is_due {
            self.listed_at = Instant::now();
            is_lost |= self.may_hold && self.holder.is_none();
            is_lost |= self.lacks_rules();
            // Installing the rules again puts them at the top of the chains of iptables.
            is_lost |= self.has_new_preceding_rules();
        }

        if is_lost || self.installed_for != Some(self.inputs()) {
            self.install().await?;
        } else if is_replugged || is_due {
            // A bridge may have been created again under its old name.
            let _ = containers::open_only(&self.machine.bridges);
        }
        Ok(())
    }

    fn lacks_rules(&self) -> bool {
        let lacks_chains = self.firewall.present(Family::V4).is_ok_and(|present| {
            let ruleset = rules::ruleset(&self.config, &self.machine, Family::V4);
            !self.firewall.has(&present, &ruleset)
        });
        lacks_chains || !routing::is_in_place(&self.machine)
    }

    fn has_new_preceding_rules(&mut self) -> bool {
        let report = precedence::report(self.firewall, &crate::families(&self.config));
        if report == self.preceding {
            return false;
        }

        publish(report.as_deref());
        self.preceding = report;
        self.preceding.is_some()
    }

    async fn install(&mut self) -> anyhow::Result<()> {
        self.installed_for = None;
        let ordinary = self.install_ordinary();

        // The held table must not keep an earlier list while a step of the ordinary one fails.
        if self.may_hold
            && let Err(e) = self.install_held().await
        {
            tracing::warn!(
                "the rules cannot be protected from `nft flush ruleset`, which needs Linux 5.12 \
                 and nftables 1.0: {e:#}"
            );
            self.may_hold = self.has_held;
        }
        ordinary?;
        crate::open_bridges(&self.machine);

        let list = self.machine.interception.as_ref();
        tracing::info!(
            firewall = self.firewall.name(),
            protected = self.holder.is_some(),
            inbound_ports = list.map(|it| it.inbound_ports.len()),
            destinations = list.map(|it| it.destinations.len()),
            takes_outside = list.map(|it| it.takes_outside),
            "installed the transparent proxy rules"
        );
        self.installed_for = Some(self.inputs());
        ikada_dp_common::systemd::notify(sd_notify::NotifyState::Ready);
        Ok(())
    }

    /// Runs every step, also after a failure: a machine that lacks IPv6 rules still needs those for
    /// IPv4.
    fn install_ordinary(&mut self) -> anyhow::Result<()> {
        self.machine.open_connections = connections::accepted(&self.machine);
        let steps = crate::installation(&self.config, &self.machine, self.firewall)?;

        let results: Vec<_> = steps.iter().map(|step| step.run().map(drop)).collect();
        results.into_iter().collect()
    }

    /// After a failure there is no holder, and so no held table with an earlier list.
    async fn install_held(&mut self) -> anyhow::Result<()> {
        let mut holder = self.holder.take().map_or_else(TableHolder::start, Ok)?;
        holder.run(&self.held_without_destinations()).await?;

        // Meanwhile the ordinary table has them.
        let lists = self.machine.interception.iter();
        let destinations = Vec::from_iter(lists.flat_map(|it| &it.destinations).copied());
        for added in destinations.chunks(DESTINATIONS_PER_SCRIPT) {
            let script = self.changes_script(&[nftables::HELD], added, &[]);
            holder.run(&script).await?;
        }

        self.holder = Some(holder);
        self.has_held = true;
        Ok(())
    }

    fn held_without_destinations(&mut self) -> String {
        let list = self.machine.interception.as_mut();
        let destinations = list.map(|it| std::mem::take(&mut it.destinations));

        let mut script = String::new();
        for family in crate::families(&self.config) {
            let ruleset = rules::ruleset(&self.config, &self.machine, family);
            script += &nftables::held(family, &ruleset);
        }

        if let Some((list, destinations)) = self.machine.interception.as_mut().zip(destinations) {
            list.destinations = destinations;
        }
        script
    }

    fn changes_script(
        &self,
        tables: &[&str],
        added: &[SocketAddr],
        removed: &[SocketAddr],
    ) -> String {
        let mut script = String::new();
        for family in crate::families(&self.config) {
            for table in tables {
                script += &nftables::destination_changes(table, family, added, removed);
            }
        }
        script
    }

    /// Changes the list. The kernel gets that by [`RuleKeeper::install_change`].
    pub fn update_list(
        &mut self,
        update: InterceptionUpdate,
    ) -> anyhow::Result<(&Interception, InterceptionChange)> {
        let earlier = self.machine.interception.as_ref();
        let is_first = earlier.is_none();
        let kept = earlier.filter(|_| !update.is_whole).map_or(0, |list| {
            let removed = update.removed.iter();
            let removed = removed.filter(|it| list.destinations.contains(it));
            list.destinations.len().saturating_sub(removed.count())
        });
        ensure!(
            kept + update.added.len() <= MAX_DESTINATIONS,
            "the list has more than {MAX_DESTINATIONS} destinations"
        );

        let list = self.machine.interception.get_or_insert_default();
        let mut change = list.apply(update);
        change.changes_rules |= is_first;
        Ok((list, change))
    }

    pub fn drop_list(&mut self) -> InterceptionChange {
        InterceptionChange {
            changes_rules: self.machine.interception.take().is_some(),
            ..InterceptionChange::default()
        }
    }

    /// Returns when the kernel has the present list, which differs from the last one by `change`.
    pub async fn install_change(&mut self, change: &InterceptionChange) -> anyhow::Result<()> {
        if !change.changes_rules && self.installed_for.is_some() {
            match self.change_destinations(change).await {
                Ok(()) => return Ok(()),
                // Another program may have flushed the ordinary table.
                Err(e) => tracing::debug!("cannot change only the destinations: {e:#}"),
            }
        }
        self.install().await
    }

    async fn change_destinations(&mut self, change: &InterceptionChange) -> anyhow::Result<()> {
        let InterceptionChange { added, removed, .. } = change;
        let tables: &[&str] = match self.holder {
            Some(_) => &[nftables::TABLE, nftables::HELD],
            None => &[nftables::TABLE],
        };
        let additions = added.chunks(DESTINATIONS_PER_SCRIPT);
        let removals = removed.chunks(DESTINATIONS_PER_SCRIPT);
        let additions = additions.map(|part| (part, &[][..]));

        for (added, removed) in additions.chain(removals.map(|part| (&[][..], part))) {
            let input = self.changes_script(tables, added, removed);
            match &mut self.holder {
                Some(holder) => holder.run(&input).await?,
                None => {
                    let command = "nft -f -".to_owned();
                    Step { command, input }.run()?;
                }
            }
        }
        tracing::debug!(
            added = added.len(),
            removed = removed.len(),
            "changed the destinations"
        );
        Ok(())
    }

    /// The held table ends with this process, and the ordinary one may have been flushed since it
    /// was last looked for.
    pub fn finish(mut self) -> anyhow::Result<()> {
        self.install_ordinary()
    }
}

/// Early in a boot `resolv.conf` may list no server. Resolvers then ask this machine.
fn name_servers(config: &Config) -> Vec<IpAddr> {
    let listed = host::name_servers(&config.redirect.dns.resolv_config_path).unwrap_or_default();
    if listed.is_empty() {
        vec![Ipv4Addr::LOCALHOST.into()]
    } else {
        listed.iter().map(|server| server.ip()).collect()
    }
}

/// Logs the rules that precede ours, and leaves the text for the sidecar if the unit has given us a
/// directory.
fn publish(report: Option<&str>) {
    match report {
        Some(report) => tracing::warn!("{report}"),
        None => tracing::info!("the transparent proxy rules come first again"),
    }
    let Some(file) = std::env::var_os("RUNTIME_DIRECTORY")
        .map(|directory| Path::new(&directory).join(precedence::REPORT))
    else {
        return;
    };
    if let Err(e) = fs::write(&file, report.unwrap_or_default())
        .and_then(|()| fs::set_permissions(&file, fs::Permissions::from_mode(0o644)))
    {
        tracing::warn!("cannot write {}: {e}", file.display());
    }
}
