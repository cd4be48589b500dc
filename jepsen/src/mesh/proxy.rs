//! A sidecar or an ingress that `ikada-dp join` sets up and starts.
//!
//! `join --transparent-proxy` needs systemd. So the runner installs the redirection as the manual
//! does on a machine without it, and the sidecar gets that configuration in its environment.

use super::layout::{PORT, ServiceInstance, ServiceProtocol};
use crate::{
    bed::{self, machine, net},
    options::MeshOptions,
    topology::{PROXY_PORT, Site},
};
use anyhow::{Context, Result};
use nix::unistd::Pid;
use serde_json::json;
use std::{
    fs::{self, File},
    os::unix::fs::chown,
    path::{Path, PathBuf},
    process::Command,
};

/// The proxies' user, whose traffic is not redirected.
const USER: u32 = 5678;

/// Runs `ikada-dp` as that user, in a mount namespace. The user may be unable to enter the
/// directories of the programs and the log. Copies of the nodes' mounts would keep their disks from
/// losing power, and Envoys must not share memory.
const LAUNCH: &str = r#"set -e
for disk in "$RUN_DIR"/n*/; do umount --lazy "$disk"; done
cd "$IKADA_ROOT"
mkdir -p var/log
touch ikada-dp envoy "$UNIT_LOG"
chown -R "$PROXY_USER" .
mount --bind "$DP" ikada-dp
mount --bind "$ENVOY" envoy
mount --bind "$LOG" "$UNIT_LOG"
mount -t tmpfs shm /dev/shm
exec setpriv --reuid "$PROXY_USER" --regid "$PROXY_USER" --clear-groups ./ikada-dp "$@"
"#;

/// A running proxy. Dropping it kills the proxy.
pub struct ProxyProcess {
    name: String,
    pid: Pid,
    log: PathBuf,
}

/// Adds proxies to one zone.
pub struct ProxyInstaller<'a> {
    pub options: &'a MeshOptions,
    /// The directory of the run.
    pub dir: &'a Path,
    pub zone: &'a Site,
}

impl ProxyInstaller<'_> {
    pub fn sidecar(&self, service: &ServiceInstance) -> Result<ProxyProcess> {
        let mut launch = self.launcher(service.host)?;
        let file = machine::root(service.host).join("redirect.yaml");
        let redirection = json!({
            "kumaDPUser": USER.to_string(),
            "ipFamilyMode": "ipv4",
            "redirect": {"dns": {"enabled": true, "captureAll": true}},
        });
        fs::write(&file, redirection.to_string())?;
        bed::output(
            machine::command(service.host, &self.options.ikada_dp)
                .args(["install", "transparent-proxy", "--config-file"])
                .arg(&file),
        )?;
        launch.env("IKADA_DATAPLANE_RUNTIME_TRANSPARENT_PROXY_CONFIG", file);

        let port = PORT.to_string();
        let balancer = format!("https://{}:{PROXY_PORT}", net::SWITCH_ADDRESS);
        let mut enrollment = vec![service.name, "--port", &port];
        if service.protocol == ServiceProtocol::Tcp {
            enrollment.extend(["--protocol", "tcp"]);
        }
        if service.uses_balancer {
            enrollment.extend(["--cp-address", &balancer]);
        }
        self.join(
            launch,
            service.host,
            service.name,
            service.name,
            &enrollment,
        )
    }

    pub fn ingress(&self, host: usize) -> Result<ProxyProcess> {
        let name = format!("ingress-{}", self.zone.name);
        self.join(self.launcher(host)?, host, &name, "ingress", &["--ingress"])
    }

    fn launcher(&self, host: usize) -> Result<Command> {
        fs::create_dir_all(machine::root(host))?;
        let mut command = machine::command(host, "unshare");
        command
            .args(["--mount", "sh", "-c", LAUNCH, "launch"])
            .env("RUN_DIR", self.dir)
            .env("PROXY_USER", USER.to_string())
            .env("DP", &self.options.ikada_dp)
            .env("ENVOY", &self.options.envoy)
            .env("KUMA_DATAPLANE_RUNTIME_CONCURRENCY", "1")
            .env("IKADA_DNS_UPSTREAM", net::SWITCH_ADDRESS);
        Ok(command)
    }

    /// `instance` is what `join` names the proxy's unit after.
    fn join(
        &self,
        mut launch: Command,
        host: usize,
        name: &str,
        instance: &str,
        enrollment: &[&str],
    ) -> Result<ProxyProcess> {
        let log = self.dir.join(format!("{name}.log"));
        File::create(&log)?;
        chown(&log, Some(USER), None)?;

        let unit = format!("ikada-dp@{instance}");
        let token = machine::enroll(self.zone.hosts.start, &self.options.ikadactl, enrollment)?;
        launch
            .env("LOG", &log)
            .env("UNIT_LOG", format!("var/log/{unit}.service.log"))
            .args(["join", &token, "--name", name, "--binary-path"])
            .arg(machine::root(host).join("envoy"));
        bed::output(&mut launch).with_context(|| format!("{name} cannot join"))?;

        Ok(ProxyProcess {
            name: name.to_owned(),
            pid: machine::service_pid(host, &unit)?,
            log,
        })
    }
}

impl ProxyProcess {
    /// Lists its panics, and its exit if it has exited.
    pub fn failures(&self) -> Vec<String> {
        let mut failures = bed::panics(&self.name, &self.log);
        if matches!(bed::process_state(self.pid), None | Some('Z')) {
            failures.push(format!(
                "{} has exited: see {}",
                self.name,
                self.log.display()
            ));
        }
        failures
    }
}

impl Drop for ProxyProcess {
    fn drop(&mut self) {
        machine::kill_service(self.pid);
    }
}
