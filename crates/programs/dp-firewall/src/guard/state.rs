//! What the guard starts with, and what it keeps on disk for its next start: the list of each
//! workload, and the last configuration that it could use.
//!
//! Whatever cannot be read, no application is exposed, and no process gets another's identity.

use super::lists::{WorkloadLists, guessed_list};
use crate::{
    SSH,
    config::{self, Config, Scope},
    interception::{Interception, InterceptionStore},
};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

/// No process has this user id.
const NO_USER: u32 = u32::MAX - 1;
const LAST_CONFIG: &str = "last-config.json";
/// The workload that has all stored ports while no configuration can be read.
const UNKNOWN_WORKLOAD: &str = "unknown";

/// A configuration that can be used.
pub struct GuardSettings {
    pub config: Config,
    pub proxy_user: u32,
    layers: Vec<Value>,
}

impl GuardSettings {
    pub fn read(files: &[PathBuf]) -> anyhow::Result<GuardSettings> {
        GuardSettings::of(config::layers(files)?)
    }

    fn of(layers: Vec<Value>) -> anyhow::Result<GuardSettings> {
        let config = Config::of(layers.clone())?;
        Ok(GuardSettings {
            proxy_user: crate::proxy_user(&config.user)?,
            config,
            layers,
        })
    }

    fn without_user(layer: Value) -> anyhow::Result<GuardSettings> {
        Ok(GuardSettings {
            config: Config::of(vec![layer])?,
            proxy_user: crate::proxy_user("").unwrap_or(NO_USER),
            layers: Vec::new(),
        })
    }

    /// The workloads that can have a list.
    pub fn workloads(&self) -> impl Iterator<Item = &String> {
        let listed = match self.config.scope {
            Scope::Mesh => &self.config.workloads[..],
            Scope::All => &[],
        };
        listed.iter().map(|it| &it.name)
    }
}

pub struct GuardState {
    directory: PathBuf,
    stores: BTreeMap<String, InterceptionStore>,
}

/// Leaves the empty directory, because the unit of a running guard has it mounted.
pub fn forget_state(directory: &Path) -> io::Result<()> {
    GuardState::at(directory).forget_all_but(&[])?;
    remove_last_config(directory)
}

fn remove_last_config(directory: &Path) -> io::Result<()> {
    let file = directory.join(LAST_CONFIG);
    if file.exists() {
        fs::remove_file(file)?;
    }
    Ok(())
}

impl GuardState {
    pub fn at(directory: &Path) -> GuardState {
        GuardState {
            directory: directory.to_owned(),
            stores: BTreeMap::new(),
        }
    }

    pub fn store(&mut self, workload: &str) -> &mut InterceptionStore {
        let store = self.stores.entry(workload.to_owned());
        store.or_insert_with(|| InterceptionStore::of(&self.directory, workload))
    }

    pub fn start(&mut self, files: &[PathBuf]) -> anyhow::Result<(GuardSettings, WorkloadLists)> {
        let settings = match GuardSettings::read(files) {
            Ok(settings) => {
                self.adopt(&settings);
                settings
            }
            Err(e) => {
                let Some(last) = self.last_settings() else {
                    return self.without_config(&e);
                };
                tracing::error!("the configuration cannot be used, so the last one applies: {e:#}");
                last
            }
        };

        let mut lists = WorkloadLists::new();
        self.load_lists(&settings, &mut lists);
        Ok((settings, lists))
    }

    /// DNS is left alone, because its fallback learns its ports from the same file.
    fn last_settings(&self) -> Option<GuardSettings> {
        let text = fs::read(self.directory.join(LAST_CONFIG)).ok()?;
        let mut layers: Vec<Value> = serde_json::from_slice(&text).ok()?;

        layers.push(json!({"redirect": {"dns": {"enabled": false, "captureAll": false}}}));
        let settings = GuardSettings::of(layers).ok();
        settings.filter(|it| it.config.scope == Scope::Mesh)
    }

    /// Only a machine with the scope `mesh` has stored lists. Their sidecars and members are not
    /// known, so their ports lead to one on which nothing listens.
    fn without_config(
        &mut self,
        error: &anyhow::Error,
    ) -> anyhow::Result<(GuardSettings, WorkloadLists)> {
        let mut stored = Vec::new();
        for workload in InterceptionStore::workloads(&self.directory).unwrap_or_default() {
            stored.extend(self.store(&workload).load().ok().flatten());
        }

        if stored.is_empty() {
            tracing::error!(
                "the configuration cannot be used, so all ports except 22 are redirected: {error:#}"
            );
            let layer = json!({"redirect": {"inbound": {"excludePorts": [SSH]}}});
            return Ok((GuardSettings::without_user(layer)?, WorkloadLists::new()));
        }

        tracing::error!(
            "the configuration cannot be used, so the stored ports are closed: {error:#}"
        );
        let ports = json!({"inbound": 1, "outbound": 2, "dns": 3});
        let workload = json!({"name": UNKNOWN_WORKLOAD, "users": [NO_USER], "ports": ports});
        let settings =
            GuardSettings::without_user(json!({"scope": "mesh", "workloads": [workload]}))?;
        let list = Interception {
            inbound_ports: stored.into_iter().flat_map(|it| it.inbound_ports).collect(),
            ..Interception::default()
        };
        Ok((settings, [(UNKNOWN_WORKLOAD.to_owned(), list)].into()))
    }

    /// Drops the lists of other workloads than these, and adds the stored ones that are missing.
    pub fn load_lists(&mut self, settings: &GuardSettings, lists: &mut WorkloadLists) {
        lists.retain(|name, _| settings.workloads().any(|it| it == name));

        for workload in settings.workloads() {
            if lists.contains_key(workload) {
                continue;
            }
            let stored = self.store(workload).load().unwrap_or_else(|e| {
                tracing::error!(
                    workload,
                    "the stored list cannot be read, so all ports except 22 are redirected until \
                     the sidecar runs: {e}"
                );
                Some(guessed_list())
            });
            lists.extend(stored.map(|list| (workload.clone(), list)));
        }
    }

    /// Stores the configuration, and forgets the lists that it has no workload for. Those would be
    /// out of date if their workload came back.
    pub fn adopt(&mut self, settings: &GuardSettings) {
        if let Err(e) = self.forget_all_but(&Vec::from_iter(settings.workloads())) {
            tracing::warn!("cannot remove the stored lists of former workloads: {e}");
        }
        if let Err(e) = self.save_config(settings) {
            tracing::warn!("cannot store a copy of the configuration: {e}");
        }
    }

    fn forget_all_but(&mut self, kept: &[&String]) -> io::Result<()> {
        for workload in InterceptionStore::workloads(&self.directory)? {
            if !kept.contains(&&workload) {
                self.store(&workload).forget()?;
                self.stores.remove(&workload);
            }
        }
        Ok(())
    }

    fn save_config(&self, settings: &GuardSettings) -> io::Result<()> {
        if settings.config.scope == Scope::All {
            return remove_last_config(&self.directory);
        }

        let file = self.directory.join(LAST_CONFIG);
        let text = serde_json::to_vec(&settings.layers)?;
        if fs::read(&file).is_ok_and(|present| present == text) {
            return Ok(());
        }

        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(&self.directory)?;
        ikada_fs::atomic::write_private(&file, &text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    const DAMAGED: &str = "redirect: {inbound: [";
    const WEB: &str = "{name: web, users: [7], ports: {inbound: 21, outbound: 23, dns: 24}}";
    const DB: &str = "{name: db, users: [8], ports: {inbound: 31, outbound: 33, dns: 34}}";

    fn mesh(workloads: &[&str]) -> String {
        let workloads = workloads.join(", ");
        format!("{{kumaDPUser: 5678, scope: mesh, workloads: [{workloads}]}}")
    }

    fn enrolled(port: u16) -> Interception {
        Interception {
            inbound_ports: [port].into(),
            ..Interception::default()
        }
    }

    fn start(config: &str, directory: &Path) -> (Config, WorkloadLists) {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, config).unwrap();

        let started = GuardState::at(directory).start(&[file.path().to_owned()]);
        let (settings, lists) = started.unwrap();
        (settings.config, lists)
    }

    /// The state of a machine on which `web` and `db` have enrolled a port each.
    fn joined() -> TempDir {
        let directory = TempDir::new().unwrap();
        for (workload, port) in [("web", 80), ("db", 5432)] {
            let mut store = InterceptionStore::of(directory.path(), workload);
            store.save(&enrolled(port)).unwrap();
        }
        start(&mesh(&[WEB, DB]), directory.path());
        directory
    }

    #[test]
    fn a_damaged_configuration_is_replaced_by_the_last_one() {
        let directory = joined();

        let (config, lists) = start(DAMAGED, directory.path());

        assert_eq!(config.workload("db").unwrap().ports.inbound, 31);
        assert_eq!(lists["web"], enrolled(80));
        assert_eq!(lists["db"], enrolled(5432));
    }

    #[test]
    fn without_any_configuration_the_stored_ports_are_closed_and_stay_stored() {
        let directory = joined();
        fs::write(directory.path().join(LAST_CONFIG), DAMAGED).unwrap();

        let (config, lists) = start(DAMAGED, directory.path());

        assert_eq!(config.workload("web"), None);
        assert_eq!(lists[UNKNOWN_WORKLOAD].inbound_ports, [80, 5432].into());
        assert_eq!(start(&mesh(&[WEB, DB]), directory.path()).1.len(), 2);
    }

    #[test]
    fn a_damaged_configuration_without_a_stored_list_redirects_all_but_ssh() {
        let directory = TempDir::new().unwrap();

        let (config, _) = start(DAMAGED, directory.path());

        assert_eq!(config.scope, Scope::All);
        assert!(!config.redirect.inbound.takes(SSH));
    }

    #[test]
    fn a_directory_that_cannot_be_listed_redirects_all_but_ssh() {
        let file = tempfile::NamedTempFile::new().unwrap();

        let (_, lists) = start(&mesh(&[DB]), file.path());

        assert!(lists["db"].inbound_ports.contains(&5432));
        assert!(!lists["db"].inbound_ports.contains(&SSH));
        assert!(lists["db"].takes_outside);
    }

    #[test]
    fn only_the_list_of_a_removed_workload_is_forgotten() {
        let directory = joined();

        start(&mesh(&[DB]), directory.path());

        let (_, lists) = start(&mesh(&[WEB, DB]), directory.path());
        assert_eq!(Vec::from_iter(lists.keys()), ["db"]);
    }

    #[test]
    fn the_scope_all_forgets_everything() {
        let directory = joined();

        start("kumaDPUser: 5678", directory.path());

        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
    }
}
