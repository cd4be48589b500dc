//! A sidecar or an ingress that `ikada-dp join` sets up and starts.
//!
//! `join --transparent-proxy` needs systemd. So the runner installs the redirection as the manual
//! does on a machine without it, and the sidecar gets that configuration in its environment.

use super::layout::{IngressInstance, PORT, ServiceInstance, ServiceProtocol};
use crate::{
    bed::{self, machine, net, proxy_clock},
    options::MeshOptions,
    topology::{PROXY_PORT, Site},
};
use anyhow::{Context, Result};
use ikada_harness::{WAIT_LIMIT, Wait};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;
use std::{
    ffi::{OsStr, OsString},
    fs::{self, File},
    os::unix::{ffi::OsStrExt, fs::chown},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

/// The proxies' user, whose traffic is not redirected.
const USER: u32 = 5678;

/// The old Envoy of a reload outlasts the run, so that its exit ends no stream.
const LINGER: &str = "168h";
const RELOAD_TIMEOUT: &str = "90s";
/// A sidecar that is stopped in good order drains for this long.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// What `ikada-dp` logs when it starts without the control plane.
const SAVED_START_LINE: &str = "the proxy starts from its saved configuration";

/// Runs `ikada-dp` as that user, in a mount namespace. The user may be unable to enter the
/// directories of the programs and the log. Copies of the nodes' mounts would keep their disks from
/// losing power, and Envoys must not share memory. A host that has a disk keeps its files there.
const LAUNCH: &str = r#"set -e
cd "$IKADA_ROOT"
own="$RUN_DIR/${IKADA_ROOT##*/}"
if mountpoint -q "$own"; then
  for dir in etc var/lib; do mkdir -p "$own/$dir" "$dir"; mount --bind "$own/$dir" "$dir"; done
fi
for disk in "$RUN_DIR"/n*/; do ! mountpoint -q "$disk" || umount --lazy "$disk"; done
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
    pub host: usize,
    name: String,
    unit: String,
    /// The `ikada-dp join` that starts it.
    launch: Command,
    /// The `ikada-dp run` that `join` has started, which needs no control plane.
    run: Option<Command>,
    /// That of `ikada-dp`, unless a fault has killed it.
    pid: Option<Pid>,
    program: PathBuf,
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
    pub fn sidecar(&self, service: &ServiceInstance, has_own_clock: bool) -> Result<ProxyProcess> {
        let mut launch = self.launcher(service.host)?;
        if has_own_clock {
            proxy_clock::install(service.host, &mut launch)?;
        }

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
        // `join` does not know of these rules.
        launch.env("IKADA_DP_ALLOW_BYPASS", "true");

        let port = PORT.to_string();
        let balancer = format!("https://{}:{PROXY_PORT}", net::SWITCH_ADDRESS);
        let mut enrollment = vec![service.name, "--port", &port];
        match service.protocol {
            ServiceProtocol::Http => enrollment.extend(["--protocol", "http"]),
            ServiceProtocol::Grpc => enrollment.extend(["--protocol", "grpc"]),
            ServiceProtocol::Tcp => enrollment.extend(["--protocol", "tcp"]),
        }
        if service.uses_balancer {
            enrollment.extend(["--cp-address", &balancer]);
        }
        self.join(
            launch,
            service.host,
            service.dataplane,
            service.name,
            &enrollment,
        )
    }

    pub fn ingress(&self, ingress: &IngressInstance) -> Result<ProxyProcess> {
        let launch = self.launcher(ingress.host)?;
        let mut enrollment = vec!["--ingress"];
        enrollment.extend(ingress.is_closed.then_some("--closed"));
        self.join(launch, ingress.host, ingress.name, "ingress", &enrollment)
    }

    fn launcher(&self, host: usize) -> Result<Command> {
        fs::create_dir_all(machine::root(host))?;
        let mut command = launch_script(host);
        command
            .env("RUN_DIR", self.dir)
            .env("PROXY_USER", USER.to_string())
            .env("DP", &self.options.ikada_dp)
            .env("ENVOY", &self.options.envoy)
            .env("KUMA_DATAPLANE_RUNTIME_CONCURRENCY", "1")
            .env("IKADA_DATAPLANE_HOT_RESTART_LINGER", LINGER)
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

        let mut proxy = ProxyProcess {
            host,
            name: name.to_owned(),
            unit,
            launch,
            run: None,
            pid: None,
            program: self.options.ikada_dp.clone(),
            log,
        };
        proxy.restart()?;
        Ok(proxy)
    }
}

impl ProxyProcess {
    /// Kills `ikada-dp`, with which Envoy dies.
    pub fn kill(&mut self) {
        if let Some(pid) = self.pid.take() {
            machine::kill_service(pid);
        }
    }

    /// Stops `ikada-dp` in good order. Its drain ends with the second signal.
    pub fn stop(&mut self) -> Result<()> {
        let pid = self.ikada_dp()?;
        let wait = Wait::new("the proxy stops", WAIT_LIMIT);
        while !self.has_exited() {
            kill(pid, Signal::SIGTERM)?;
            std::thread::sleep(DRAIN_TIME);
            wait.retry_blocking(&self.last_line())?;
        }
        self.kill();
        Ok(())
    }

    pub fn has_exited(&self) -> bool {
        matches!(self.pid.and_then(bed::process_state), None | Some('Z'))
    }

    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Returns the last line of its log that is not Envoy's.
    pub fn last_line(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let line = log.lines().rfind(|line| !line.starts_with('['));
        line.unwrap_or_default().to_owned()
    }

    /// Returns when the proxy is ready. A repeated `join` keeps the stored token.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        bed::output(&mut self.launch).with_context(|| format!("{} cannot join", self.name))?;
        let pid = machine::service_pid(self.host, &self.unit)?;
        self.pid = Some(pid);
        self.run = Some(self.command_of(pid)?);
        Ok(())
    }

    /// Starts a killed proxy as systemd would, and does not wait for it.
    pub fn start_without_join(&mut self) -> Result<()> {
        let run = self.run.as_mut().context("the proxy has never joined")?;
        let child = run
            .spawn()
            .with_context(|| format!("{} cannot start", self.name))?;
        self.pid = Some(Pid::from_raw(child.id().try_into()?));
        Ok(())
    }

    /// Returns a command with the arguments and the environment of a running `ikada-dp`.
    fn command_of(&self, pid: Pid) -> Result<Command> {
        let mut command = launch_script(self.host);
        command.args(process_strings(pid, "cmdline")?.iter().skip(1));
        for variable in process_strings(pid, "environ")? {
            if let Some((name, value)) = variable.to_string_lossy().split_once('=') {
                command.env(name, value);
            }
        }

        let log = File::options().append(true).open(&self.log)?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(command)
    }

    /// Counts the starts from the saved configuration, by the proxy's log.
    pub fn saved_starts(&self) -> Result<usize> {
        let log = fs::read(&self.log)?;
        Ok(String::from_utf8_lossy(&log)
            .matches(SAVED_START_LINE)
            .count())
    }

    /// Returns when the new Envoy has taken over.
    pub fn reload(&self) -> Result<()> {
        let work_dir = machine::root(self.host)
            .join("run")
            .join(self.unit.replace('@', "-"));
        let mut reload = machine::command(self.host, &self.program);
        reload
            .args(["reload", "--timeout", RELOAD_TIMEOUT, "--work-dir"])
            .arg(work_dir);
        bed::output(&mut reload).map(drop)
    }

    pub fn ikada_dp(&self) -> Result<Pid> {
        self.pid.context("the proxy was killed")
    }

    pub fn envoy(&self) -> Result<Pid> {
        let envoy = self.envoys()?.first().copied();
        envoy.with_context(|| format!("{} runs no Envoy", self.name))
    }

    /// Lists the Envoys among the children of `ikada-dp`. After a reload there are two.
    pub fn envoys(&self) -> Result<Vec<Pid>> {
        self.children("envoy")
    }

    /// Lists the tunnel processes of an ingress. One from before a reload ends with its calls.
    pub fn tunnel_processes(&self) -> Result<Vec<Pid>> {
        let mut processes = self.children("ikada-dp-tunnel")?;
        processes.retain(|&pid| bed::process_state(pid).is_some_and(|state| state != 'Z'));
        Ok(processes)
    }

    fn children(&self, name: &str) -> Result<Vec<Pid>> {
        let pid = self.ikada_dp()?;
        let mut found = Vec::new();
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            let children = fs::read_to_string(thread?.path().join("children")).unwrap_or_default();
            for child in children.split_whitespace() {
                let program = fs::read_to_string(format!("/proc/{child}/comm")).unwrap_or_default();
                if program.trim_end() == name {
                    found.push(Pid::from_raw(child.parse()?));
                }
            }
        }
        Ok(found)
    }

    /// Lists its panics, and its exit if it has exited.
    pub fn failures(&self) -> Vec<String> {
        let mut failures = bed::panics(&self.name, &self.log);
        if self.has_exited() {
            failures.push(format!(
                "{} has exited: see {}",
                self.name,
                self.log.display()
            ));
        }
        failures
    }
}

fn launch_script(host: usize) -> Command {
    let mut command = machine::command(host, "unshare");
    command.args(["--mount", "sh", "-c", LAUNCH, "launch"]);
    command
}

/// Reads a file of `/proc` in which each string ends with a zero.
fn process_strings(pid: Pid, file: &str) -> Result<Vec<OsString>> {
    let bytes = fs::read(format!("/proc/{pid}/{file}"))?;
    let strings = bytes
        .strip_suffix(&[0])
        .unwrap_or(&bytes)
        .split(|byte| *byte == 0);
    Ok(strings
        .map(|string| OsStr::from_bytes(string).to_owned())
        .collect())
}

impl Drop for ProxyProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
