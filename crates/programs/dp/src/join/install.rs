//! Carries out a plan: writes a proxy's files, and starts or reloads it.
//!
//! Nothing is enabled or ordered before the proxy is ready, and a sidecar that is new on its
//! machine redirects nothing before the commit. The [journal](super::journal) undoes a join that
//! fails, or that is interrupted before its commit.

use super::{
    PROGRAM, UNIT, UNIT_DIRECTORY, definition,
    exchange::Credentials,
    files::{self, FileChange},
    instance::Instance,
    journal::{FirewallChange, JoinJournal},
    members, ordering,
    plan::{ExistingProxies, JoinPlan},
    progress,
    redirection::EarlierRules,
    transparent,
    variables::{self, UnitSettings},
};
use crate::{
    control_plane::{SERVER_CAS_FILE, token, without_trusted_cas},
    services::readiness::is_soon_ready,
    stages, tunnels,
};
use anyhow::{Context, anyhow};
use ikada_enroll::SetupError;
use ikada_model::dataplane::JoinState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const USERS: &str = include_str!("../../../../../deploy/sysusers.d/ikada-dp.conf");

/// How a proxy gets the files of a join.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Activation {
    /// It has them already.
    #[default]
    None,
    /// It does not run.
    Start,
    /// A hot restart, which closes no connection.
    Reload,
    /// It drains, stops and starts, because a reload would not apply the change.
    Restart,
}

/// The files that the proxy itself reads, as far as they differ.
#[derive(Default)]
struct ProxyFiles {
    /// The proxy writes these too, so they change while it is stopped.
    state: Vec<FileChange>,
    others: Vec<FileChange>,
    /// A reload would not apply them.
    needs_restart: bool,
}

impl ProxyFiles {
    fn add_configuration(
        &mut self,
        instance: &Instance<'_>,
        plan: &JoinPlan,
        settings: &UnitSettings,
    ) {
        let redis = match &settings.redis_url {
            Some(url) => FileChange::secret(instance.file("redis"), url),
            None => FileChange::removal(instance.file("redis")),
        };
        self.needs_restart |= redis.is_needed(instance.machine);

        if let Some(previous) = &plan.previous_definition
            && *previous != plan.definition_text
        {
            let original = FileChange::secret(instance.file("yaml.orig"), previous);
            self.others.push(original);
        }

        // The URL of an HTTP proxy may have a password, also one that the operator adds later.
        let environment = &settings.environment;
        let variables = if definition::is_closed(&plan.definition) || environment.has_http_proxy() {
            FileChange::secret(instance.file("env"), &environment.text())
        } else {
            FileChange::public(instance.file("env"), &environment.text())
        };
        self.others.extend([
            variables,
            FileChange::public(instance.file("yaml"), &plan.definition_text),
            redis,
        ]);
    }

    /// A proxy that logs in with `--auth-type` has no token, and must not keep that of an earlier
    /// enrollment.
    fn add_credentials(&mut self, instance: &Instance<'_>, new: &Credentials, has_token: bool) {
        let stored = instance.stored();
        let renewed = FileChange::removal(instance.state_file(token::RENEWED_FILE));

        // A join that is repeated after a rotation changes nothing either.
        if new.token.is_some() || stored.ca_pem.as_ref() != Some(&new.ca_pem) {
            let ca = FileChange::public(instance.file("ca.pem"), &new.ca_pem);
            self.others.push(ca);
        }
        let Some(token) = &new.token else {
            if !has_token {
                self.others
                    .push(FileChange::removal(instance.file("token")));
                self.state.push(renewed);
            }
            return;
        };
        self.others
            .push(FileChange::secret(instance.file("token"), token));

        // The proxy ignores the renewal of another enrollment. It might prefer one of this
        // enrollment, which was not accepted.
        let renewed_id = stored.renewed.as_deref().and_then(token::id);
        if renewed_id.is_none() || renewed_id == token::id(token) {
            self.state.push(renewed);
        }

        // The holder of a stolen CA may have added one. Withdrawals stay.
        if let Some(text) = without_trusted_cas(&stored.saved_cas, &new.ca_pem) {
            let cas = FileChange::public(instance.state_file(SERVER_CAS_FILE), &text);
            if trusts_only(stored.ca_pem.as_deref(), &new.ca_pem) {
                self.others.push(cas);
            } else {
                self.state.push(cas);
            }
        }
    }

    /// Whoever has stolen an ingress's token has the key of its tunnels too. That key would be
    /// published again with the token of a new enrollment.
    fn renew_tunnel_key(&mut self, instance: &Instance<'_>, plan: &JoinPlan, new: &Credentials) {
        let stored_id = instance.stored().token.as_deref().and_then(token::id);
        if new
            .token
            .as_deref()
            .is_none_or(|it| token::id(it) == stored_id)
        {
            return;
        }

        let file = tunnels::key::file_name(&instance.proxy_name(&plan.name));
        let removal = FileChange::removal(instance.state_file(&file));
        if removal.is_needed(instance.machine) {
            instance.machine.say(
                "Note: with a new token the ingress gets a new key for its tunnels, which closes \
                 the connections in them.",
            );
            self.others.push(removal);
        }
    }
}

/// Whether each certificate that the proxy trusts is also in `allowed`.
fn trusts_only(trusted: Option<&str>, allowed: &str) -> bool {
    let allowed = ikada_pki::certificates_der(allowed).unwrap_or_default();
    let trusted = trusted.and_then(|pem| ikada_pki::certificates_der(pem).ok());
    trusted.is_some_and(|all| all.iter().all(|one| allowed.contains(one)))
}

/// Everything that a join changes.
pub struct Installation<'a> {
    instance: &'a Instance<'a>,
    plan: &'a JoinPlan,
    activation: Activation,
    proxy_files: ProxyFiles,
    /// The configuration of the rules, and the sidecar's capability.
    redirect_files: Vec<FileChange>,
    /// The drop-ins by which the workload's units tell the guard that they start.
    member_files: Vec<&'a FileChange>,
    ordering_files: Vec<FileChange>,
    /// The sidecar moves the traffic only after the commit.
    is_staged: bool,
    /// A reload adds or removes these ports, which are out of the mesh meanwhile.
    changing_ports: BTreeSet<u16>,
}

/// Returns none if the sidecar cannot move them in stages.
fn changing_ports(
    instance: &Instance<'_>,
    plan: &JoinPlan,
    existing: &ExistingProxies,
) -> BTreeSet<u16> {
    let (Some(redirection), Some(earlier)) = (&plan.redirection, &existing.definition) else {
        return BTreeSet::new();
    };
    let ports = &redirection.inbound_ports ^ &definition::inbound_ports(earlier);

    if ports.is_empty() || (!redirection.is_new && ports.len() <= JoinState::MAX_PORTS) {
        return ports;
    }
    instance.machine.say(
        "Note: calls to a port that is added or removed can fail for a moment, until their clients \
         know of that.",
    );
    BTreeSet::new()
}

impl<'a> Installation<'a> {
    pub async fn new(
        instance: &'a Instance<'a>,
        plan: &'a JoinPlan,
        existing: &ExistingProxies,
        settings: &UnitSettings,
        credentials: &Credentials,
        has_token: bool,
    ) -> anyhow::Result<Installation<'a>> {
        let machine = instance.machine;
        let is_needed = |change: &FileChange| change.is_needed(machine);

        let mut files = ProxyFiles::default();
        files.add_configuration(instance, plan, settings);
        files.add_credentials(instance, credentials, has_token);
        files.renew_tunnel_key(instance, plan, credentials);
        files.state.retain(is_needed);
        files.others.retain(is_needed);
        files.needs_restart |= !files.state.is_empty()
            || plan.changes_identity
            || variables::need_restart(&existing.own, &settings.environment);

        let mut redirect_files = Vec::new();
        let mut member_files = Vec::new();
        if let Some(redirection) = &plan.redirection {
            redirect_files.extend(redirection.files(instance));
            let drop_ins = redirection.hooks.drop_ins.iter();
            member_files.extend(drop_ins.filter(|change| is_needed(change)));
        }
        redirect_files.retain(is_needed);
        let mut ordering_files = ordering::files(instance, &plan.application_units);
        ordering_files.retain(is_needed);

        let is_running = machine.is_running(&instance.unit())?;
        let has_changes =
            !(files.state.is_empty() && files.others.is_empty() && redirect_files.is_empty());
        let is_ready = || async { instance.readiness(plan.readiness_port).await.is_ok() };
        let activation = if !has_changes {
            Activation::None
        } else if !is_running {
            Activation::Start
        } else if files.needs_restart || !is_soon_ready(is_ready).await {
            Activation::Restart
        } else {
            Activation::Reload
        };

        // Ports that a sidecar or the rules have protected never accept plain text again.
        let is_new = existing.definition.is_none();
        let is_open = match plan.redirection.as_ref().map(|it| it.earlier) {
            Some(EarlierRules::None | EarlierRules::Others) => is_new || existing.is_transparent(),
            Some(EarlierRules::Own) => is_new,
            Some(EarlierRules::Image | EarlierRules::Unlisted) | None => false,
        };
        let is_staged = is_open && !is_running;
        let changing_ports = match activation {
            Activation::Reload => changing_ports(instance, plan, existing),
            _ => BTreeSet::new(),
        };

        Ok(Installation {
            instance,
            plan,
            activation,
            proxy_files: files,
            redirect_files,
            member_files,
            ordering_files,
            is_staged,
            changing_ports,
        })
    }

    pub fn activation(&self) -> Activation {
        self.activation
    }

    /// The units that run from now on, also after a reboot.
    fn units(&self) -> Vec<String> {
        let mut units = vec![self.instance.unit()];
        if let Some(redirection) = &self.plan.redirection {
            units.extend(transparent::UNITS.map(|(unit, _)| unit.to_owned()));
            let engines = redirection.hooks.engines.iter();
            units.extend(engines.map(|engine| engine.unit(self.instance.name)));
        }
        units
    }

    fn firewall_change(&self) -> FirewallChange {
        match self.plan.redirection.as_ref().map(|it| it.earlier) {
            Some(EarlierRules::None) => FirewallChange::Added,
            Some(EarlierRules::Others) => FirewallChange::WorkloadAdded,
            Some(EarlierRules::Image | EarlierRules::Unlisted) => FirewallChange::Replaced,
            Some(EarlierRules::Own) if !self.redirect_files.is_empty() => {
                FirewallChange::Reconfigured
            }
            Some(EarlierRules::Own) | None => FirewallChange::None,
        }
    }

    /// Returns the journal, and the files that it must be able to restore.
    fn journal(&self) -> anyhow::Result<(JoinJournal, Vec<String>)> {
        let instance = self.instance;
        let machine = instance.machine;

        let mut journal = JoinJournal::new(instance);
        journal.activation = self.activation;
        journal.firewall = self.firewall_change();
        journal.changing_ports = self.changing_ports.clone();
        journal.has_ordering = !self.plan.application_units.is_empty();
        for unit in self.units() {
            if machine.has_systemd() && !machine.is_enabled(&unit)? {
                journal.enabled_units.push(unit);
            }
        }

        let changes = [
            &self.proxy_files.state,
            &self.proxy_files.others,
            &self.redirect_files,
            &self.ordering_files,
        ];
        let mut paths: Vec<String> = (changes.into_iter().flatten())
            .chain(self.member_files.iter().copied())
            .map(|change| change.path.clone())
            .collect();
        if let Some(redirection) = &self.plan.redirection {
            paths.extend(members::missing_guard_links(instance, redirection));
        }
        if self.is_staged {
            paths.push(instance.state_file(stages::FILE));
        }
        if machine.has_systemd() {
            let units = [UNIT, ordering::DRAIN_UNIT].into_iter();
            let units = units.chain(transparent::shared_unit_files());
            paths.extend(units.map(|(unit, _)| format!("{UNIT_DIRECTORY}/{unit}")));
        }
        Ok((journal, paths))
    }

    /// Makes all changes, or none.
    pub async fn run(&self) -> anyhow::Result<()> {
        let instance = self.instance;
        progress::cancel_leave(instance);

        // A proxy that has these files keeps trying, so its machine can boot before the nodes.
        let has_drop_ins = !self.ordering_files.is_empty() || !self.member_files.is_empty();
        if self.activation == Activation::None && !has_drop_ins {
            self.start(&mut false).await?;
            self.make_lasting()?;
            if !self.plan.application_units.is_empty() {
                ordering::activate(instance)?;
            }
            return self.finish_stages();
        }

        let (mut journal, paths) = self.journal()?;
        let mut has_new_files = false;
        let outcome = async {
            journal.begin(instance, paths.iter().map(String::as_str))?;
            self.start(&mut has_new_files).await?;
            self.make_lasting()?;
            if self.is_staged {
                journal.commit(instance)?;
            }
            if self.is_staged || !self.changing_ports.is_empty() {
                progress::join(instance)?;
            }
            anyhow::Ok(())
        };
        let Err(error) = outcome.await else {
            journal.keep(instance)?;
            return self.finish_stages();
        };

        if !has_new_files && self.activation != Activation::Start {
            journal.activation = Activation::None;
        }
        match journal.revert(instance).await {
            Ok(()) => Err(without_retries(error).context(
                "the join has failed, and the machine is as it was. You can run the same command \
                 again",
            )),
            Err(e) => Err(error.context(format!(
                "the join has failed, and is not yet undone ({e:#})"
            ))),
        }
    }

    /// Returns when the proxy is ready. `has_new_files` becomes true when a proxy that ran before
    /// no longer runs as it did.
    async fn start(&self, has_new_files: &mut bool) -> anyhow::Result<()> {
        let instance = self.instance;
        let machine = instance.machine;
        let unit = instance.unit();

        machine.create_users(USERS, "")?;
        if let Some(redirection) = &self.plan.redirection {
            let changes = self
                .member_files
                .iter()
                .copied()
                .chain(&self.redirect_files);
            transparent::set_up(instance, redirection, &Vec::from_iter(changes))?;
        }

        if !self.changing_ports.is_empty() {
            // An earlier command may have left other steps unfinished.
            progress::join(instance)?;
            progress::unlist(instance, &self.changing_ports)?;
        }
        if self.activation == Activation::Restart {
            *has_new_files = true;
            machine.stop(&unit)?;
        }
        files::apply_all(machine, &self.proxy_files.others)?;
        files::apply_all(machine, &self.proxy_files.state)?;
        if self.is_staged {
            machine.write(&instance.state_file(stages::FILE), stages::WAITING, 0o644)?;
        }
        machine.install_unit(UNIT.0, UNIT.1, PROGRAM)?;

        if self.activation == Activation::Reload {
            instance.reload().await?;
            *has_new_files = true;
        } else {
            instance.launch()?;
        }
        instance.wait_until_ready(self.plan.readiness_port).await
    }

    /// Makes the next boot start the units, and the application after them.
    fn make_lasting(&self) -> anyhow::Result<()> {
        let machine = self.instance.machine;

        for unit in self.units() {
            machine.enable(&unit)?;
        }
        if let Some(redirection) = &self.plan.redirection {
            members::link_guard(self.instance, redirection)?;
        }
        files::apply_all(machine, &self.ordering_files)?;
        if !self.plan.application_units.is_empty() {
            let (unit, text) = ordering::DRAIN_UNIT;
            machine.install_unit(unit, text, PROGRAM)?;
        }
        Ok(())
    }

    /// Waits until a sidecar is in the mesh again, which it is not after an interrupted `leave`.
    fn finish_stages(&self) -> anyhow::Result<()> {
        let Some(redirection) = &self.plan.redirection else {
            return Ok(());
        };
        redirection.hooks.remove_idle_followers(self.instance)?;
        progress::join(self.instance).context("the sidecar has not finished, and goes on by itself")
    }
}

/// A proxy whose join was undone does not keep trying, as the error of a timeout says.
fn without_retries(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() {
        Some(SetupError::Timeout {
            unit,
            timeout,
            reason,
        }) => anyhow!("{unit} was not ready after {timeout:?} (--timeout): {reason}"),
        _ => error,
    }
}
