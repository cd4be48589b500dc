//! Makes a join all or nothing.
//!
//! Before its first change, `join` records on disk how to undo it, and keeps a second link to each
//! file that it will replace. It also starts and enables a unit that waits for the machine's lock.
//! If `join` is killed, or the machine restarts, that unit gets the lock and settles the journal.
//! Without systemd, the next `join` or `leave` does.

use super::{install::Activation, instance::Instance, members, ordering, progress, transparent};
use anyhow::Context;
use ikada_enroll::{Machine, MachineArgs};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fs, io, path::Path};

/// `packaging/scripts/ikada-dp.purged.sh` has this path too.
const FILE: &str = "/var/lib/ikada-dp-join.json";
const UNIT: &str = "ikada-dp-undo.service";
const UNIT_FILE: &str = "/etc/systemd/system/ikada-dp-undo.service";

/// What a join that has begun may have changed.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct JoinJournal {
    /// The name of the proxy's instance.
    proxy: String,
    /// How the proxy gets its new files, and in the same way its old ones.
    pub activation: Activation,
    pub firewall: FirewallChange,
    /// The units that were not enabled.
    pub enabled_units: Vec<String>,
    /// The join orders an application with the sidecar.
    pub has_ordering: bool,
    /// The ports that the join adds or removes. They are unlisted while the proxy's files change.
    pub changing_ports: BTreeSet<u16>,
    /// The sidecar may have been told to move the traffic. Whether it was decides the outcome.
    is_committing: bool,
    had_state: bool,
    replaced_files: BTreeSet<String>,
    created_files: BTreeSet<String>,
    created_directories: BTreeSet<String>,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FirewallChange {
    #[default]
    None,
    /// The machine had no rules.
    Added,
    /// Its rules get another workload.
    WorkloadAdded,
    /// Its rules with the scope `all` are replaced.
    Replaced,
    /// The rules of this workload get another configuration.
    Reconfigured,
}

fn backup_of(file: &str) -> String {
    format!("{file}.before-join")
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|e| match e.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(e),
    })
}

/// Unlike [`Machine::remove`], this reports nothing.
fn remove_own_file(machine: &Machine, file: &str) -> anyhow::Result<()> {
    let path = machine.path(file);
    ikada_fs::atomic::remove_unfinished(&path);
    ignore_missing(fs::remove_file(path)).with_context(|| format!("cannot remove {file}"))
}

fn write_own_file(machine: &Machine, file: &str, text: &str) -> anyhow::Result<()> {
    let path = machine.path(file);
    fs::create_dir_all(path.with_file_name(""))
        .and_then(|()| ikada_fs::atomic::write_with_mode(&path, text.as_bytes(), 0o644))
        .with_context(|| format!("cannot write {file}"))
}

fn start_unit(machine: &Machine) -> anyhow::Result<()> {
    let text = format!(
        "# `ikada-dp join` wrote this file, and removes it when it ends.\n\
         [Unit]\nDescription=Ikada undo of an interrupted join\n\n\
         [Service]\nExecStart={:?} undo-join\nRestart=on-failure\nRestartSec=1min\n\n\
         [Install]\nWantedBy=multi-user.target\n",
        std::env::current_exe()?
    );
    write_own_file(machine, UNIT_FILE, &text)?;
    machine.set_enabled(UNIT, true)?;
    Ok(machine.activate(UNIT)?)
}

/// The stop comes last, because it ends this process if that is the unit's.
fn remove_unit(machine: &Machine) -> anyhow::Result<()> {
    if !machine.has_systemd() || !machine.path(UNIT_FILE).exists() {
        return Ok(());
    }

    machine.set_enabled(UNIT, false)?;
    remove_own_file(machine, UNIT_FILE)?;
    machine.reload_units()?;
    machine.deactivate(UNIT);
    Ok(())
}

impl JoinJournal {
    pub fn new(instance: &Instance<'_>) -> JoinJournal {
        JoinJournal {
            proxy: instance.name.to_owned(),
            had_state: instance.has_state(),
            ..JoinJournal::default()
        }
    }

    /// Records that these files may change. Call it before the first change of the machine.
    pub fn begin<'a>(
        &mut self,
        instance: &Instance<'_>,
        files: impl IntoIterator<Item = &'a str>,
    ) -> anyhow::Result<()> {
        let machine = instance.machine;
        let exists = |path: &str| machine.path(path).symlink_metadata().is_ok();

        for file in files {
            if exists(file) {
                self.replaced_files.insert(file.to_owned());
                // One that is left from an earlier join must not be restored.
                remove_own_file(machine, &backup_of(file))?;
            } else {
                self.created_files.insert(file.to_owned());
            }
            let parents = Path::new(file).ancestors().skip(1).filter_map(Path::to_str);
            let missing = parents.take_while(|parent| !exists(parent));
            self.created_directories.extend(missing.map(str::to_owned));
        }

        if machine.has_systemd() {
            start_unit(machine)?;
        }
        self.save(machine)?;

        // Files are only ever replaced whole, so a link keeps their content, mode and owner.
        for file in &self.replaced_files {
            fs::hard_link(machine.path(file), machine.path(&backup_of(file)))
                .with_context(|| format!("cannot keep a copy of {file}"))?;
        }
        Ok(())
    }

    fn save(&self, machine: &Machine) -> anyhow::Result<()> {
        write_own_file(machine, FILE, &serde_json::to_string(self)?)
    }

    /// Call this before a waiting sidecar is told to move the traffic. Once it has been, it
    /// finishes the join even if this process is killed.
    pub fn commit(&mut self, instance: &Instance<'_>) -> anyhow::Result<()> {
        self.is_committing = true;
        self.save(instance.machine)
    }

    /// Ends the join, and undoes its changes.
    pub async fn revert(&mut self, instance: &Instance<'_>) -> anyhow::Result<()> {
        if std::mem::take(&mut self.is_committing) {
            self.save(instance.machine)?;
        }
        self.undo(instance).await?;
        self.close(instance.machine)
    }

    /// Ends the join, and keeps its changes.
    pub fn keep(&self, instance: &Instance<'_>) -> anyhow::Result<()> {
        if self.has_ordering {
            ordering::activate(instance)?;
        }
        self.close(instance.machine)
    }

    fn close(&self, machine: &Machine) -> anyhow::Result<()> {
        remove_own_file(machine, FILE)?;
        // A journal that came back after a power cut would undo a join that has succeeded.
        ikada_fs::portable::sync_dir(&machine.path(FILE).with_file_name(""))?;

        for file in &self.replaced_files {
            remove_own_file(machine, &backup_of(file))?;
        }
        remove_unit(machine)
    }

    /// Each step can be repeated, and does no harm if the join has not come as far.
    async fn undo(&self, instance: &Instance<'_>) -> anyhow::Result<()> {
        let machine = instance.machine;
        machine.say("Undoing the join");

        if [FirewallChange::Added, FirewallChange::WorkloadAdded].contains(&self.firewall)
            && progress::step(instance).is_some_and(|step| !step.is_idle())
            && let Err(e) = progress::leave(instance)
        {
            machine.say(&format!(
                "Warning: the sidecar has not moved the traffic back: {e:#}"
            ));
        }
        if self.activation == Activation::Reload
            && !self.changing_ports.is_empty()
            && let Err(e) = progress::unlist(instance, &self.changing_ports)
        {
            machine.say(&format!(
                "Warning: calls to the added or removed ports may fail for a moment: {e:#}"
            ));
        }
        match self.activation {
            Activation::Start => instance.abandon(!self.had_state)?,
            Activation::Restart => machine.stop(&instance.unit())?,
            Activation::None | Activation::Reload => {}
        }
        for unit in &self.enabled_units {
            machine.set_enabled(unit, false)?;
        }
        if self.firewall != FirewallChange::None {
            members::stop_followers(instance)?;
        }
        if self.firewall == FirewallChange::Added {
            transparent::remove_rules(machine)?;
        }

        if self.activation == Activation::Start && !self.had_state {
            instance.remove_state()?;
        }
        self.restore_files(machine)?;
        machine.reload_units()?;

        // The join has changed the rules first, so they return last.
        if let Err(e) = instance.return_to_earlier_files(self.activation).await {
            machine.say(&format!(
                "Warning: restart {}, which may not have its earlier files: {e:#}",
                instance.unit()
            ));
        }
        match self.firewall {
            FirewallChange::None | FirewallChange::Added => {}
            FirewallChange::Replaced => transparent::return_to_all(machine)?,
            FirewallChange::WorkloadAdded | FirewallChange::Reconfigured => {
                transparent::reload_rules(machine)?;
                members::start_enabled_followers(instance)?;
            }
        }

        // The rest needs a node, without which `leave` must still get past this journal.
        if !self.changing_ports.is_empty()
            && let Err(e) = progress::begin_join(instance)
        {
            machine.say(&format!(
                "Warning: the changed ports accept plain text for up to a minute: {e:#}"
            ));
        }
        Ok(())
    }

    fn restore_files(&self, machine: &Machine) -> anyhow::Result<()> {
        for file in &self.created_files {
            remove_own_file(machine, file)?;
        }
        for file in &self.replaced_files {
            let path = machine.path(file);
            ikada_fs::atomic::remove_unfinished(&path);
            ignore_missing(fs::rename(machine.path(&backup_of(file)), path))
                .with_context(|| format!("cannot restore {file}"))?;
        }
        // One that has got other files stays.
        for directory in self.created_directories.iter().rev() {
            let _ = fs::remove_dir(machine.path(directory));
        }
        Ok(())
    }
}

/// Settles the journal of a join that was interrupted, if there is one.
pub async fn settle_interrupted(machine: &Machine) -> anyhow::Result<()> {
    let Some(text) = machine.read(FILE)? else {
        return remove_unit(machine);
    };
    let mut journal: JoinJournal =
        serde_json::from_str(&text).with_context(|| format!("{FILE} is damaged: remove it"))?;

    machine.changed(&format!("A join of {} was interrupted", journal.proxy));
    let name = &journal.proxy.clone();
    let instance = &Instance { machine, name };
    if journal.is_committing && progress::has_committed(instance) {
        journal.keep(instance)
    } else {
        journal.revert(instance).await
    }
}

/// `ikada-dp undo-join`, which the unit runs.
pub async fn undo_join(args: &MachineArgs) -> anyhow::Result<()> {
    settle_interrupted(&Machine::open_when_free(args)?).await
}
