//! The files, the state and the systemd unit of each proxy on a machine.

use super::{
    definition,
    exchange::{Credentials, Stored},
    variables::{CA_FILE, FOLLOW_NODES},
};
use crate::control_plane::{SERVER_CAS_FILE, read_saved_cas, token, without_trusted_cas};
use anyhow::ensure;
use ikada_dp_common::admin::{self, AdminAddress};
use ikada_enroll::{Environment, Machine, ProxyRole};
use ikada_model::ident::name_error;
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    process::Command,
    time::Duration,
};

const DIRECTORY: &str = "/etc/ikada/dp";

/// One proxy of the machine, which is an instance of the unit `ikada-dp@`.
pub struct Instance<'a> {
    pub machine: &'a Machine,
    pub name: &'a str,
}

impl<'a> Instance<'a> {
    /// The instance that runs a proxy with this role.
    pub fn for_role(machine: &'a Machine, role: &'a ProxyRole) -> anyhow::Result<Self> {
        let name = definition::instance(role);
        ensure!(
            name_error(name).is_none(),
            "the token's service {name:?} cannot name a file"
        );
        Ok(Instance { machine, name })
    }

    pub fn unit(&self) -> String {
        format!("ikada-dp@{}.service", self.name)
    }

    pub fn file(&self, extension: &str) -> String {
        format!("{DIRECTORY}/{}.{extension}", self.name)
    }

    /// systemd keeps the state of a unit with `DynamicUser` below `/var/lib/private`, and links to
    /// it.
    pub fn remove_state(&self) -> anyhow::Result<()> {
        for parent in ["/var/lib/private/ikada-dp", "/var/lib/ikada-dp"] {
            self.machine.remove(&format!("{parent}/{}", self.name))?;
        }
        Ok(())
    }

    /// Whether `join` has written the proxy's files, and not the operator. Every release of it
    /// sets these variables. `packaging/scripts/ikada-dp.purged.sh` has the same rule.
    pub fn has_joined(&self, environment: &Environment) -> bool {
        let ca_file = environment.get(CA_FILE).unwrap_or_default();
        ca_file.ends_with(&self.file("ca.pem")) && environment.get(FOLLOW_NODES).is_some()
    }

    pub fn state_file(&self, name: &str) -> String {
        format!("/var/lib/ikada-dp/{}/{name}", self.name)
    }

    /// A file that cannot be read counts as missing.
    pub fn stored(&self) -> Stored {
        let saved_cas_file = self.state_file(SERVER_CAS_FILE);
        let [ca_pem, token, renewed, saved_cas] = [
            self.file("ca.pem"),
            self.file("token"),
            self.state_file(token::RENEWED_FILE),
            saved_cas_file.clone(),
        ]
        .map(|file| self.machine.read(&file).ok().flatten());

        Stored {
            ca_pem: ca_pem.map(|pem| self.follow_rotations(pem)),
            token,
            renewed,
            saved_cas: saved_cas.unwrap_or_default(),
            saved_cas_file,
        }
    }

    /// Returns what the proxy would trust with this CA file.
    pub fn follow_rotations(&self, ca_pem: String) -> String {
        let saved = self.machine.read(&self.state_file(SERVER_CAS_FILE));
        let cas = (saved.ok().flatten()).and_then(|text| read_saved_cas(&text, &ca_pem));
        cas.and_then(|cas| cas.apply_to(&ca_pem).ok())
            .unwrap_or(ca_pem)
    }

    /// Writes what has changed of the credentials, also over a file that is damaged.
    pub fn store(&self, credentials: &Credentials) -> anyhow::Result<()> {
        let write = |extension: &str, content: &str, mode: u32| {
            if self.machine.read(&self.file(extension)).is_err() {
                self.machine.remove(&self.file(extension))?;
            }
            self.machine
                .configure(&self.unit(), &self.file(extension), content, mode)
        };
        // A join that is repeated after a rotation changes nothing either.
        let is_followed = credentials.token.is_none()
            && self.stored().ca_pem.as_ref() == Some(&credentials.ca_pem);
        if !is_followed {
            write("ca.pem", &credentials.ca_pem, 0o644)?;
        }
        if let Some(token) = &credentials.token {
            // The proxy might prefer the renewed token that was not accepted. It must not write
            // that again either.
            let renewed = self.state_file(token::RENEWED_FILE);
            if self.machine.path(&renewed).exists() {
                self.machine.stop(&self.unit())?;
                self.machine.remove(&renewed)?;
            }

            // The holder of a stolen CA may have added one. Withdrawals stay.
            let cas_file = self.state_file(SERVER_CAS_FILE);
            let saved = self.machine.read(&cas_file).ok().flatten();
            let kept = saved.and_then(|text| without_trusted_cas(&text, &credentials.ca_pem));
            if let Some(text) = kept {
                self.machine.stop(&self.unit())?;
                self.machine.write(&cas_file, &text, 0o644)?;
            }
            write("token", token, 0o600)?;
        }
        Ok(())
    }

    /// What the unit runs, for a machine without systemd.
    pub fn command(&self, environment: &Environment) -> anyhow::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        let path = |path: String| self.machine.path(&path);
        command
            .args(["run", "--hot-restart"])
            .envs(environment.variables());
        command
            .arg("--dataplane-file")
            .arg(path(self.file("yaml")))
            .arg("--dataplane-token-file")
            .arg(path(self.file("token")));
        command
            .arg("--work-dir")
            .arg(path(format!("/run/ikada-dp-{}", self.name)));
        command
            .arg("--state-dir")
            .arg(path(format!("/var/lib/ikada-dp/{}", self.name)));
        let machine_id = self.machine.path("/etc/machine-id");
        if machine_id.exists() {
            command.arg("--machine-id-file").arg(machine_id);
        }
        Ok(command)
    }

    pub async fn wait_until_ready(&self, port: u16) -> anyhow::Result<()> {
        let unit = self.unit();
        let mut wait = self.machine.wait(&unit);
        loop {
            let mut reason = "it is starting".to_owned();
            for ip in [
                IpAddr::from(Ipv4Addr::LOCALHOST),
                Ipv6Addr::LOCALHOST.into(),
            ] {
                match admin::fetch(
                    &AdminAddress::Tcp(ip, port),
                    http::Request::get("/ready"),
                    Duration::from_secs(5),
                )
                .await
                {
                    Ok(answer) if answer.status().is_success() => return Ok(wait.until_active()?),
                    Ok(answer) => {
                        reason = format!(
                            "Envoy has no configuration yet ({})",
                            String::from_utf8_lossy(answer.body())
                        )
                    }
                    Err(_) => {}
                }
            }
            wait.pause(&reason)?;
        }
    }
}

/// The proxies that have a file here, with their variables.
pub fn instances(machine: &Machine) -> anyhow::Result<BTreeMap<String, Environment>> {
    let files = std::fs::read_dir(machine.path(DIRECTORY))
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    let names = files.filter_map(|file| {
        Some(
            file.strip_suffix(".yaml")
                .or(file.strip_suffix(".env"))?
                .to_owned(),
        )
    });
    names
        .map(|name| {
            Ok((
                name.clone(),
                machine.environment(&format!("{DIRECTORY}/{name}.env"))?,
            ))
        })
        .collect()
}
