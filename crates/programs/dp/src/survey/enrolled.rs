//! Reads which workloads this machine already has.

use super::{PROXY_DIRECTORY, REDIRECT_FILE, owner::SocketOwner};
use crate::plan::describe_processes;
use anyhow::Context;
use ikada_dp_common::input::read_file;
use ikada_dp_firewall::config::{self, Config, Scope, UNLISTED_WORKLOAD};
use ikada_enroll::Environment;
use ikada_model::dataplane::{Inbound, PLACEHOLDER_PORT};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EnrolledWorkload {
    pub name: String,
    pub ports: Vec<EnrolledPort>,
    pub transparent_proxy: bool,
    pub whole_machine: bool,
    pub units: Vec<String>,
    pub users: Vec<u32>,
    pub containers: Vec<String>,
    /// Its members in the words of `ikadactl inspect machines`.
    #[serde(skip)]
    pub processes: Option<String>,
}

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EnrolledPort {
    /// The port that the mesh calls.
    pub port: u16,
    pub application_port: u16,
}

#[derive(Debug, Default)]
pub struct MachineEnrollment {
    pub workloads: Vec<EnrolledWorkload>,
    /// The sidecars' inbound ports whose clients the applications see themselves.
    pub transparent_ports: Vec<u16>,
    pub notes: Vec<String>,
}

/// The part of a proxy's definition that names its ports.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ProxyDefinition {
    networking: DefinedNetworking,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DefinedNetworking {
    inbound: Vec<Inbound>,
}

impl MachineEnrollment {
    /// Reads the files below `root`. One that cannot be read becomes a note.
    pub fn read(root: &Path) -> MachineEnrollment {
        let mut enrollment = MachineEnrollment::default();
        let below_root = |path: &str| root.join(path.trim_start_matches('/'));

        let config = enrollment.or_note(read_config(&below_root(REDIRECT_FILE)));
        let files = enrollment.or_note(definition_files(&below_root(PROXY_DIRECTORY)));
        for file in files {
            let mut workload = EnrolledWorkload {
                name: file
                    .file_stem()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into(),
                ports: enrollment.or_note(read_ports(&file)),
                ..EnrolledWorkload::default()
            };

            if let Some(entry) = config.as_ref().and_then(|it| it.workload(&workload.name))
                && (entry.name != UNLISTED_WORKLOAD || enrollment.or_note(is_transparent(&file)))
            {
                workload.transparent_proxy = true;
                workload.whole_machine = entry.whole_machine;
                workload.processes = Some(describe_processes(entry));
                workload.units = entry.units.clone();
                workload.users = entry.users.clone();
                workload.containers = entry.containers.clone();
            }
            enrollment.workloads.push(workload);
        }

        match config {
            Some(config) if config.scope == Scope::Mesh => {
                let ports = config.workloads.iter().map(|it| it.ports.inbound);
                enrollment.transparent_ports = ports.collect();
            }
            Some(config) => enrollment.notes.push(format!(
                "This machine redirects all traffic, so the clients of its applications are listed \
                 at the port {}. Join its sidecar again before you add a workload.",
                config.redirect.inbound.port
            )),
            None => {}
        }
        enrollment
    }

    fn or_note<T: Default>(&mut self, result: anyhow::Result<T>) -> T {
        result.unwrap_or_else(|error| {
            let note = format!("More may be enrolled than is shown: {error:#}");
            self.notes.push(note);
            T::default()
        })
    }

    /// The workload that names the owner's container, unit or user, in that order.
    pub fn selecting(&self, owner: &SocketOwner) -> Option<&EnrolledWorkload> {
        let mut by_container = self.workloads.iter();
        let mut by_unit = self.workloads.iter();
        let mut by_user = self.workloads.iter();

        by_container
            .find(|it| owner.is_in_containers(&it.containers))
            .or_else(|| by_unit.find(|it| owner.is_in_units(&it.units)))
            .or_else(|| by_user.find(|it| owner.is_in_users(&it.users)))
    }

    /// The workload as which the owner calls the mesh.
    pub fn identity_of(&self, owner: &SocketOwner) -> Option<&EnrolledWorkload> {
        // A container on a bridge has no user here, and is no process of the machine's network.
        let is_on_machine = owner.container_id.is_none() || owner.uid.is_some();
        let whole_machine = self.workloads.iter().find(|it| it.whole_machine);

        self.selecting(owner)
            .or(whole_machine.filter(|_| is_on_machine))
    }
}

fn read_config(file: &Path) -> anyhow::Result<Option<Config>> {
    if matches!(file.try_exists(), Ok(false)) {
        return Ok(None);
    }

    let text = read_file(file, "file")?;
    let config = config::layer(&text).and_then(|layer| Config::of(vec![layer]));
    config.map(Some).with_context(|| file.display().to_string())
}

fn definition_files(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot read {}", directory.display()))?,
    };

    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|it| it == "yaml"));
    files.sort();
    Ok(files)
}

fn read_ports(file: &Path) -> anyhow::Result<Vec<EnrolledPort>> {
    let text = read_file(file, "file")?;
    let name = || file.display().to_string();
    let yaml = ikada_cli::parse_yaml(&text).with_context(name)?;
    let definition = ProxyDefinition::deserialize(yaml).with_context(name)?;

    let inbounds = definition.networking.inbound.iter();
    let ports = inbounds
        .filter(|inbound| inbound.port != PLACEHOLDER_PORT)
        .filter_map(|inbound| {
            Some(EnrolledPort {
                port: inbound.port.try_into().ok()?,
                application_port: inbound.workload_port().try_into().ok()?,
            })
        });
    Ok(ports.collect())
}

/// Whether a variable of the proxy with this definition turns transparent proxying on.
fn is_transparent(definition: &Path) -> anyhow::Result<bool> {
    let environment = Environment::parse(&read_file(&definition.with_extension("env"), "file")?);

    let mut variables = environment.variables();
    Ok(variables.any(|(name, value)| {
        name.contains("_TRANSPARENT_PROXY") && !["", "false"].contains(&value.as_str())
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHOP: &str = "networking: {inbound: [{port: 80, servicePort: 8080}]}";

    fn read(files: &[(&str, &str)]) -> MachineEnrollment {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("etc/ikada");
        fs::create_dir_all(directory.join("dp")).unwrap();
        for (name, text) in files {
            fs::write(directory.join(name), text).unwrap();
        }
        MachineEnrollment::read(root.path())
    }

    #[test]
    fn a_workload_has_the_ports_of_its_dataplane_and_the_members_of_its_entry() {
        let ports = "ports: {inbound: 15100, outbound: 15101, dns: 15102}";
        let redirect = format!("{{scope: mesh, workloads: [{{name: shop, users: [7], {ports}}}]}}");

        let enrollment = read(&[
            ("redirect.yaml", &redirect),
            ("dp/shop.yaml", SHOP),
            ("dp/shop.yaml.orig", SHOP),
            ("dp/job.yaml", "networking: {inbound: [{port: 49151}]}"),
        ]);

        let [job, shop] = &enrollment.workloads[..] else {
            panic!("{enrollment:?}");
        };
        assert!(job.ports.is_empty());
        assert!(!job.transparent_proxy);
        assert_eq!(shop.ports[0].application_port, 8080);
        assert_eq!(shop.users, [7]);
        assert_eq!(enrollment.transparent_ports, [15100]);
        assert!(enrollment.notes.is_empty());
    }

    #[test]
    fn on_a_machine_of_an_earlier_release_the_transparent_sidecar_has_every_process() {
        let variable = "IKADA_DATAPLANE_RUNTIME_TRANSPARENT_PROXY_CONFIG=/etc/ikada/redirect.yaml";

        let enrollment = read(&[
            ("redirect.yaml", "kumaDPUser: ikada-dp"),
            ("dp/cart.yaml", SHOP),
            ("dp/cart.env", ""),
            ("dp/shop.yaml", SHOP),
            ("dp/shop.env", variable),
        ]);

        let identity = enrollment.identity_of(&SocketOwner::default());
        assert_eq!(identity.unwrap().name, "shop");
        assert!(enrollment.notes[0].contains("at the port 15006"));
    }

    #[test]
    fn a_damaged_file_is_named_and_its_workload_is_still_listed() {
        let enrollment = read(&[("redirect.yaml", "scope: ["), ("dp/shop.yaml", "a: [")]);

        assert_eq!(enrollment.workloads[0].name, "shop");
        assert!(enrollment.notes[0].contains("redirect.yaml"));
        assert!(enrollment.notes[1].contains("shop.yaml"));
    }
}
