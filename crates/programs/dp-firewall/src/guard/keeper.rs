//! Installs the rules, and again whenever they are gone or out of date.
//!
//! The rules follow the name servers, the bridges of containers and the members of workloads. They
//! return to the front when another program puts its own there.

use super::{TICK, holder::TableHolder, lists::WorkloadLists, state::GuardSettings};
use crate::{
    config::{Config, Scope, Workload},
    connections, containers,
    firewall::{Firewall, Step},
    interception::InterceptionChange,
    membership::MemberFinder,
    nftables, precedence, routing,
    rules::{self, Machine},
    watch::are_in_force,
};
use anyhow::Context;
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
/// ordinary table from the held one. The listing also finds a unit whose hook has failed.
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
    finder: MemberFinder,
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
    pub fn new(settings: &GuardSettings, lists: WorkloadLists, firewall: Firewall) -> RuleKeeper {
        // The directory outlasts a restart.
        write_report("");

        RuleKeeper {
            config: settings.config.clone(),
            machine: Machine {
                proxy_user: settings.proxy_user,
                resolver_user: crate::user_named("systemd-resolve"),
                interceptions: lists,
                ..Machine::default()
            },
            firewall,
            finder: MemberFinder::default(),
            holder: None,
            may_hold: firewall == Firewall::Nftables,
            has_held: false,
            installed_for: None,
            listed_at: Instant::now(),
            interfaces: Vec::new(),
            preceding: None,
        }
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The kernel gets a change by [`RuleKeeper::install_change`] or [`RuleKeeper::reconfigure`].
    pub fn lists_mut(&mut self) -> &mut WorkloadLists {
        &mut self.machine.interceptions
    }

    /// Whether the rules have the cgroup of this workload's sidecar.
    pub fn knows_sidecar(&self, workload: &str) -> bool {
        let members = self.machine.members.get(workload);
        members.is_some_and(|it| it.sidecar.is_some())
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
        let is_due = self.listed_at.elapsed() >= LISTING_INTERVAL;
        let is_replugged = self.read_network(is_due);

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
            self.refresh_installed().await?;
        }
        Ok(())
    }

    /// Returns true if interfaces have come or gone. Only then, or if it `is_due`, a program is
    /// run.
    fn read_network(&mut self, is_due: bool) -> bool {
        self.machine.name_servers = name_servers(&self.config);

        let before = std::mem::replace(&mut self.interfaces, containers::interfaces());
        let is_replugged = before != self.interfaces;
        if is_replugged || is_due {
            self.machine.bridges = containers::bridges();
        }
        is_replugged
    }

    /// Returns when the kernel has the present members of all workloads.
    pub async fn refresh(&mut self) -> anyhow::Result<()> {
        // The first container of a network creates its bridge.
        self.read_network(false);

        if self.installed_for == Some(self.inputs()) {
            self.refresh_installed().await
        } else {
            self.install().await
        }
    }

    async fn refresh_installed(&mut self) -> anyhow::Result<()> {
        // A bridge may have been created again under its old name.
        let _ = containers::open_only(&self.machine.bridges);
        if !self.find_members() {
            return Ok(());
        }

        let script = self.for_each_table(self.tables(), |table, family| {
            nftables::member_changes(table, family, &self.config, &self.machine)
        });
        match self.run_script(script).await {
            Ok(()) => tracing::debug!(members = ?self.machine.members, "changed the members"),
            Err(e) => {
                // Another program may have flushed the ordinary table.
                tracing::debug!("cannot change only the members: {e:#}");
                self.install().await?;
            }
        }
        Ok(())
    }

    /// Returns true if they have changed.
    fn find_members(&mut self) -> bool {
        let members = self
            .finder
            .find(&self.config.workloads, &self.machine.bridges);
        let has_changed = members != self.machine.members;
        self.machine.members = members;
        has_changed
    }

    /// Returns when the kernel has the rules of these settings. Open connections keep their NAT.
    pub async fn reconfigure(&mut self, settings: &GuardSettings) -> anyhow::Result<()> {
        self.config = settings.config.clone();
        self.machine.proxy_user = settings.proxy_user;
        self.read_network(true);
        self.install().await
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
        self.find_members();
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

        let lists = || self.machine.interceptions.values();
        tracing::info!(
            firewall = self.firewall.name(),
            protected = self.holder.is_some(),
            lists = lists().count(),
            inbound_ports = lists().map(|it| it.inbound_ports.len()).sum::<usize>(),
            destinations = lists().map(|it| it.destinations.len()).sum::<usize>(),
            takes_outside = lists().any(|it| it.takes_outside),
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
        if self.config.scope == Scope::Mesh {
            self.machine.called = nftables::read_called();
            if !self.machine.has_timeout_policies {
                self.machine.has_timeout_policies = nftables::has_timeout_policies();
            }
        }
        let steps = crate::installation(&self.config, &self.machine, self.firewall)?;

        let results: Vec<_> = steps.iter().map(|step| step.run().map(drop)).collect();
        results.into_iter().collect()
    }

    /// After a failure there is no holder, and so no held table with an earlier list.
    async fn install_held(&mut self) -> anyhow::Result<()> {
        let mut holder = self.holder.take().map_or_else(TableHolder::start, Ok)?;
        let present = self.firewall.present(Family::V4)?;
        holder
            .run(&self.held_without_destinations(&present))
            .await?;

        // Meanwhile the ordinary table has them.
        for workload in &self.config.workloads {
            let list = self.machine.interceptions.get(&workload.name);
            let destinations = Vec::from_iter(list.iter().flat_map(|it| &it.destinations).copied());
            for added in destinations.chunks(DESTINATIONS_PER_SCRIPT) {
                let script = self.changes_script(&[nftables::HELD], workload, added, &[]);
                holder.run(&script).await?;
            }
        }

        self.holder = Some(holder);
        self.has_held = true;
        Ok(())
    }

    fn held_without_destinations(&mut self, present: &str) -> String {
        let lists = self.machine.interceptions.values_mut();
        let destinations = Vec::from_iter(lists.map(|it| std::mem::take(&mut it.destinations)));

        let script = self.for_each_table(&[nftables::HELD], |_, family| {
            let ruleset = rules::ruleset(&self.config, &self.machine, family);
            nftables::held(family, present, &ruleset)
        });

        for (list, destinations) in self.machine.interceptions.values_mut().zip(destinations) {
            list.destinations = destinations;
        }
        script
    }

    fn tables(&self) -> &'static [&'static str] {
        match self.holder {
            Some(_) => &[nftables::TABLE, nftables::HELD],
            None => &[nftables::TABLE],
        }
    }

    /// Joins the scripts of these tables in each address family.
    fn for_each_table(&self, tables: &[&str], part: impl Fn(&str, Family) -> String) -> String {
        let mut script = String::new();
        for family in crate::families(&self.config) {
            script.extend(tables.iter().map(|table| part(table, family)));
        }
        script
    }

    /// Runs a script that changes [`RuleKeeper::tables`], as one transaction.
    async fn run_script(&mut self, input: String) -> anyhow::Result<()> {
        match &mut self.holder {
            Some(holder) => holder.run(&input).await,
            None => {
                let command = "nft -f -".to_owned();
                Step { command, input }.run().map(drop)
            }
        }
    }

    fn changes_script(
        &self,
        tables: &[&str],
        workload: &Workload,
        added: &[SocketAddr],
        removed: &[SocketAddr],
    ) -> String {
        self.for_each_table(tables, |table, family| {
            nftables::destination_changes(table, family, workload, added, removed)
        })
    }

    /// Returns when the kernel has a workload's list, which differs from its last one by `change`.
    pub async fn install_change(
        &mut self,
        workload: &str,
        change: &InterceptionChange,
    ) -> anyhow::Result<()> {
        if !change.changes_rules && self.installed_for.is_some() {
            match self.change_destinations(workload, change).await {
                Ok(()) => return Ok(()),
                // Another program may have flushed the ordinary table.
                Err(e) => tracing::debug!("cannot change only the destinations: {e:#}"),
            }
        }
        self.install().await
    }

    async fn change_destinations(
        &mut self,
        name: &str,
        change: &InterceptionChange,
    ) -> anyhow::Result<()> {
        let workload = self.config.workload(name).cloned();
        let workload = workload.context("there is no such workload")?;
        let InterceptionChange { added, removed, .. } = change;
        let additions = added.chunks(DESTINATIONS_PER_SCRIPT);
        let removals = removed.chunks(DESTINATIONS_PER_SCRIPT);
        let additions = additions.map(|part| (part, &[][..]));

        for (added, removed) in additions.chain(removals.map(|part| (&[][..], part))) {
            let script = self.changes_script(self.tables(), &workload, added, removed);
            self.run_script(script).await?;
        }
        tracing::debug!(
            workload = name,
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

/// Logs the rules that precede ours, and tells the sidecars.
fn publish(report: Option<&str>) {
    match report {
        Some(report) => tracing::warn!("{report}"),
        None => tracing::info!("the transparent proxy rules come first again"),
    }
    write_report(report.unwrap_or_default());
}

/// Does nothing unless the unit has given us a directory.
fn write_report(report: &str) {
    let Some(file) = std::env::var_os("RUNTIME_DIRECTORY")
        .map(|directory| Path::new(&directory).join(precedence::REPORT))
    else {
        return;
    };
    if let Err(e) = fs::write(&file, report)
        .and_then(|()| fs::set_permissions(&file, fs::Permissions::from_mode(0o644)))
    {
        tracing::warn!("cannot write {}: {e}", file.display());
    }
}
