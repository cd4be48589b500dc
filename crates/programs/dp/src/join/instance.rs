//! The files, the state and the systemd unit of each proxy on a machine.

use super::{
    definition,
    exchange::Stored,
    install::Activation,
    variables::{CA_FILE, FOLLOW_NODES},
};
use crate::{
    control_plane::{SERVER_CAS_FILE, check_in::LEAVING_FILE, read_saved_cas, token},
    plan::clone,
    run::handover,
    survey::PROXY_DIRECTORY,
};
use anyhow::{bail, ensure};
use ikada_dp_common::admin::{self, AdminAddress};
use ikada_enroll::{Environment, Machine, ProxyRole, check_in::original_name};
use ikada_model::ident::name_error;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    process::Command,
    time::Duration,
};

/// systemd keeps the state of a unit with `DynamicUser` in the first, and links to it in the other.
const STATE_DIRECTORIES: [&str; 2] = ["/var/lib/private/ikada-dp", "/var/lib/ikada-dp"];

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
        format!("{PROXY_DIRECTORY}/{}.{extension}", self.name)
    }

    pub fn work_dir(&self) -> String {
        format!("/run/ikada-dp-{}", self.name)
    }

    /// The proxy's Dataplane, ZoneIngress or ZoneEgress, if its file can be read.
    pub fn definition(&self) -> Option<Value> {
        let text = self.machine.read(&self.file("yaml")).ok()??;
        ikada_cli::parse_yaml(&text).ok().filter(Value::is_object)
    }

    /// The name that its definition has, unless it has given itself another on a cloned machine.
    pub fn proxy_name(&self, defined: &str) -> String {
        let record = self.machine.read(&self.state_file(clone::RECORD_FILE));
        (record.ok().flatten())
            .and_then(|text| clone::recorded_name(&text))
            .filter(|recorded| original_name(recorded) == defined)
            .unwrap_or_else(|| defined.to_owned())
    }

    pub fn has_state(&self) -> bool {
        let mut parents = STATE_DIRECTORIES.iter();
        parents.any(|parent| self.machine.path(parent).join(self.name).exists())
    }

    pub fn remove_state(&self) -> anyhow::Result<()> {
        for parent in STATE_DIRECTORIES {
            self.machine.remove(&format!("{parent}/{}", self.name))?;
            // It stays if another proxy has its state there.
            let _ = std::fs::remove_dir(self.machine.path(parent));
        }
        Ok(self.machine.remove(&self.work_dir())?)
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

    /// This program with the variables and the files that the unit gives it.
    fn command(&self, subcommand: &str) -> anyhow::Result<Command> {
        let machine = self.machine;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg(subcommand)
            .envs(machine.environment(&self.file("env"))?.variables())
            .arg("--dataplane-file")
            .arg(machine.path(&self.file("yaml")))
            .arg("--dataplane-token-file")
            .arg(machine.path(&self.file("token")));
        Ok(command)
    }

    /// Starts the proxy unless it runs.
    pub fn launch(&self) -> anyhow::Result<()> {
        let machine = self.machine;

        let mut background = self.command("run")?;
        background
            .args(["--hot-restart", "--work-dir"])
            .arg(machine.path(&self.work_dir()))
            .arg("--state-dir")
            .arg(machine.path(&format!("/var/lib/ikada-dp/{}", self.name)));
        let machine_id = machine.path("/etc/machine-id");
        if machine_id.exists() {
            background.arg("--machine-id-file").arg(machine_id);
        }

        Ok(machine.launch(&self.unit(), Some(&mut background))?)
    }

    /// Makes the proxy read its files again. If that fails, it runs as before.
    pub async fn reload(&self) -> anyhow::Result<()> {
        let machine = self.machine;
        machine.changed(&format!("Reloading {}", self.unit()));

        if machine.has_systemd() {
            return Ok(machine.reload(&self.unit())?);
        }
        handover::request(&machine.path(&self.work_dir()), handover::DEFAULT_TIMEOUT).await
    }

    /// Makes the proxy tell the control plane at its stop that it does not return. Returns false if
    /// it does not run.
    pub fn mark_as_leaving(&self) -> anyhow::Result<bool> {
        let machine = self.machine;
        let work_dir = self.work_dir();

        let is_running = machine.is_running(&self.unit())? && machine.path(&work_dir).is_dir();
        if is_running {
            machine.write(&format!("{work_dir}/{LEAVING_FILE}"), "", 0o644)?;
        }
        Ok(is_running)
    }

    /// Stops a proxy whose join has failed. Nothing uses it yet, so it does not drain.
    pub fn abandon(&self, is_for_good: bool) -> anyhow::Result<()> {
        if is_for_good {
            // It may exit meanwhile, and take its work directory along.
            let _ = self.mark_as_leaving();
        }
        Ok(self.machine.stop_at_once(&self.unit())?)
    }

    /// Call this when the files of before a join are back.
    pub async fn return_to_earlier_files(&self, activation: Activation) -> anyhow::Result<()> {
        let machine = self.machine;
        let work_dir = machine.path(&self.work_dir());

        match activation {
            Activation::Restart => self.launch()?,
            // It may be starting, after a reboot.
            Activation::Reload if self.reload().await.is_err() => {
                machine.stop(&self.unit())?;
                self.launch()?;
            }
            // A reload that has failed has left copies of the new files there.
            Activation::None if machine.has_systemd() && work_dir.is_dir() => {
                let mut copy = self.command("copy-inputs")?;
                let status = copy.env("RUNTIME_DIRECTORY", work_dir).status()?;
                ensure!(status.success(), "cannot copy them");
            }
            _ => {}
        }
        Ok(())
    }

    /// Fails with the reason why the proxy is not ready.
    pub async fn readiness(&self, port: u16) -> anyhow::Result<()> {
        for ip in [
            IpAddr::from(Ipv4Addr::LOCALHOST),
            Ipv6Addr::LOCALHOST.into(),
        ] {
            let address = AdminAddress::Tcp(ip, port);
            let request = http::Request::get("/ready");
            if let Ok(answer) = admin::fetch(&address, request, Duration::from_secs(5)).await {
                ensure!(
                    answer.status().is_success(),
                    "Envoy has no configuration yet ({})",
                    String::from_utf8_lossy(answer.body())
                );
                return Ok(());
            }
        }
        bail!("it is starting")
    }

    pub async fn wait_until_ready(&self, port: u16) -> anyhow::Result<()> {
        let unit = self.unit();
        let mut wait = self.machine.wait(&unit);
        while let Err(reason) = self.readiness(port).await {
            wait.pause(&reason.to_string())?;
        }
        Ok(wait.until_active()?)
    }
}

/// The proxies that have a file here, with their variables.
pub fn instances(machine: &Machine) -> anyhow::Result<BTreeMap<String, Environment>> {
    let files = std::fs::read_dir(machine.path(PROXY_DIRECTORY))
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
                machine.environment(&format!("{PROXY_DIRECTORY}/{name}.env"))?,
            ))
        })
        .collect()
}
