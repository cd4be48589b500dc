//! Starts and stops services: as systemd units, or as background processes with a PID file in
//! `/run` and a log in `/var/log`.

use crate::{
    Machine, SetupError,
    machine::{create_parent, failed},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{
    fs,
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

/// The first line of a unit file that is ours to replace or remove.
const OWN_UNIT: &str =
    "# Ikada wrote this file because no package provides it. Change it with `systemctl edit`.\n";
const PACKAGED_UNITS: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];
const LOG_LINES: usize = 15;
const POLL: Duration = Duration::from_millis(100);
/// A stop gets at least this long, so that a join that has timed out can be undone.
const MIN_STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// A wait that lasts this long is reported, and so is each new reason after that.
const QUIET: Duration = Duration::from_millis(1500);

fn run(program: &str, args: &[&str], input: &str) -> Result<String, SetupError> {
    let error = |output: String| SetupError::Command {
        command: format!("{program} {}", args.join(" ")),
        output,
    };
    let mut command = Command::new(program);
    command
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|e| error(e.to_string()))?;
    // A program that does not read its input reports why.
    let _ = child
        .stdin
        .take()
        .map(|mut stdin| stdin.write_all(input.as_bytes()));
    let output = child.wait_with_output().map_err(|e| error(e.to_string()))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(error(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )),
    }
}

fn systemctl(args: &[&str]) -> Result<String, SetupError> {
    run("systemctl", args, "")
}

fn property(unit: &str, name: &str) -> Result<String, SetupError> {
    systemctl(&["show", "--value", "--property", name, "--", unit])
}

/// When a process started, which tells it from a later one with the same id. Returns `None` if it
/// has exited.
fn start_time(pid: i32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    fields
        .get(19)
        .filter(|_| fields[0] != "Z")
        .map(|time| (*time).to_owned())
}

/// This file exists from a change of a service's configuration until its restart, so that an
/// interrupted command is finished by the next.
fn restart_marker(unit: &str) -> String {
    format!("/run/{unit}.restart")
}

impl Machine {
    /// Fails for a program that a unit with `ProtectHome` and `PrivateTmp` cannot run.
    pub fn check_visible(&self, program: &Path) -> Result<(), SetupError> {
        let real = program.canonicalize().map_err(failed("find", program))?;
        let is_hidden = ["/home", "/root", "/tmp", "/var/tmp", "/run/user"]
            .iter()
            .any(|hidden| real.starts_with(hidden));
        if self.has_systemd && is_hidden {
            Err(SetupError::Hidden(real))
        } else {
            Ok(())
        }
    }

    /// Creates users and directories from files in the formats of `sysusers.d` and `tmpfiles.d`.
    pub fn create_users(&self, sysusers: &str, tmpfiles: &str) -> Result<(), SetupError> {
        if self.has_systemd {
            run("systemd-sysusers", &["-"], sysusers)?;
            run("systemd-tmpfiles", &["--create", "-"], tmpfiles)?;
        }
        Ok(())
    }

    /// Makes systemd know a unit. A package's file or the operator's is preferred to `text`, in
    /// which `program` becomes this program's path.
    pub fn install_unit(&self, file: &str, text: &str, program: &str) -> Result<(), SetupError> {
        if !self.has_systemd {
            return Ok(());
        }
        let path = format!("/etc/systemd/system/{file}");
        match self.read(&path)? {
            Some(present) if present == text => {}
            Some(present) if !present.starts_with(OWN_UNIT) => self.say(&format!(
                "Keeping your {path}, which differs from this version's unit"
            )),
            _ if PACKAGED_UNITS
                .iter()
                .any(|directory| Path::new(directory).join(file).exists()) =>
            {
                self.remove(&path)?
            }
            _ => {
                let this = std::env::current_exe().map_err(failed("find", Path::new(program)))?;
                self.check_visible(&this)?;
                self.write(
                    &path,
                    &format!(
                        "{OWN_UNIT}{}",
                        text.replace(program, &this.to_string_lossy())
                    ),
                    0o644,
                )?;
            }
        }
        systemctl(&["daemon-reload"]).map(drop)
    }

    /// Reads a property of a unit, as `systemctl show` names it.
    pub fn unit_property(&self, unit: &str, name: &str) -> Result<String, SetupError> {
        property(unit, name)
    }

    /// Makes systemd read the units and their drop-ins again.
    pub fn reload_units(&self) -> Result<(), SetupError> {
        if self.has_systemd {
            systemctl(&["daemon-reload"])?;
        }
        Ok(())
    }

    /// Starts a systemd unit unless it is active. It neither enables it nor waits for it.
    pub fn activate(&self, unit: &str) -> Result<(), SetupError> {
        systemctl(&["start", "--no-block", unit]).map(drop)
    }

    /// Stops a systemd unit if there is one, and does not report that.
    pub fn deactivate(&self, unit: &str) {
        let _ = systemctl(&["stop", unit]);
    }

    /// Makes a systemd unit read its files again, and waits until it has.
    pub fn reload(&self, unit: &str) -> Result<(), SetupError> {
        let reloaded = systemctl(&["reload", unit]).map(drop);
        reloaded.map_err(|_| self.not_ready(unit, "has not reloaded; its log is above"))
    }

    /// Whether systemd starts a unit at boot.
    pub fn is_enabled(&self, unit: &str) -> Result<bool, SetupError> {
        Ok(self.has_systemd && property(unit, "UnitFileState")? == "enabled")
    }

    /// Durably sets whether systemd starts a unit at boot. Returns whether that has changed.
    pub fn set_enabled(&self, unit: &str, is_enabled: bool) -> Result<bool, SetupError> {
        if !self.has_systemd || self.is_enabled(unit)? == is_enabled {
            return Ok(false);
        }
        systemctl(&[if is_enabled { "enable" } else { "disable" }, unit])?;

        for links in ["multi-user.target.wants", "sysinit.target.wants", ""] {
            // Not every machine has both targets' directories.
            let _ = fs::File::open(Path::new("/etc/systemd/system").join(links))
                .and_then(|directory| directory.sync_all());
        }
        Ok(true)
    }

    /// Makes systemd start a unit at boot.
    pub fn enable(&self, unit: &str) -> Result<(), SetupError> {
        if self.set_enabled(unit, true)? {
            self.changed(&format!("Enabled {unit}"));
        }
        Ok(())
    }

    /// Removes a unit file that [`Machine::install_unit`] wrote.
    pub fn uninstall_unit(&self, file: &str) -> Result<(), SetupError> {
        let path = format!("/etc/systemd/system/{file}");
        if self.has_systemd
            && self
                .read(&path)?
                .is_some_and(|present| present.starts_with(OWN_UNIT))
        {
            self.remove(&path)?;
            systemctl(&["daemon-reload"])?;
        }
        Ok(())
    }

    /// Writes a file that the service reads when it starts. If the file changes, [`Machine::start`]
    /// restarts the service.
    pub fn configure(
        &self,
        unit: &str,
        path: &str,
        content: &str,
        mode: u32,
    ) -> Result<(), SetupError> {
        if self.read(path)?.as_deref() != Some(content) {
            self.mark(&restart_marker(unit))?;
            self.write(path, content, mode)?;
        }
        Ok(())
    }

    fn process(&self, unit: &str) -> Option<Pid> {
        let text = fs::read_to_string(self.path(&format!("/run/{unit}.pid"))).ok()?;
        let (pid, started) = text.split_once('\n')?;
        let pid = pid.parse().ok().filter(|pid| *pid > 0)?;
        (start_time(pid)? == started.trim()).then(|| Pid::from_raw(pid))
    }

    /// Whether the service's process runs. It need not be ready.
    pub fn is_running(&self, unit: &str) -> Result<bool, SetupError> {
        if !self.has_systemd {
            return Ok(self.process(unit).is_some());
        }
        let state = property(unit, "SubState")?;
        Ok(state == "running" || state.starts_with("start") || state.starts_with("reload"))
    }

    /// Enables and starts a service, without waiting for it. Without systemd, it runs `background`.
    pub fn start(&self, unit: &str, background: Option<&mut Command>) -> Result<(), SetupError> {
        self.enable(unit)?;
        self.launch(unit, background)
    }

    /// Like [`Machine::start`], but the service does not start at the next boot.
    pub fn launch(&self, unit: &str, background: Option<&mut Command>) -> Result<(), SetupError> {
        let marker = self.path(&restart_marker(unit));
        if self.is_running(unit)? && !marker.exists() {
            return Ok(());
        }
        self.stop(unit)?;
        if self.has_systemd {
            systemctl(&["start", "--no-block", unit])?;
        } else if let Some(command) = background {
            self.spawn(unit, command)?;
        }
        self.changed(&format!("Started {unit}"));
        // A marker that stays costs one more restart.
        let _ = fs::remove_file(marker);
        Ok(())
    }

    fn spawn(&self, unit: &str, command: &mut Command) -> Result<(), SetupError> {
        let log = self.path(&format!("/var/log/{unit}.log"));
        let pid_file = self.path(&format!("/run/{unit}.pid"));
        create_parent(&log)?;
        let open = || {
            fs::OpenOptions::new()
                .create(true)
                .append(true)
                .mode(0o600)
                .open(&log)
                .map_err(failed("open", &log))
        };
        let program = PathBuf::from(command.get_program());
        let pid = command
            .stdin(Stdio::null())
            .stdout(open()?)
            .stderr(open()?)
            .spawn()
            .map_err(failed("run", &program))?
            .id();
        let started = i32::try_from(pid)
            .ok()
            .and_then(start_time)
            .unwrap_or_default();
        fs::write(&pid_file, format!("{pid}\n{started}\n")).map_err(failed("write", &pid_file))
    }

    /// Stops a service and waits until it has exited.
    pub fn stop(&self, unit: &str) -> Result<(), SetupError> {
        if self.is_running(unit)? {
            self.changed(&format!("Stopping {unit}"));
        }
        if self.has_systemd {
            return if property(unit, "LoadState")? == "loaded" {
                systemctl(&["stop", unit]).map(drop)
            } else {
                Ok(())
            };
        }
        let (Some(pid), start) = (self.process(unit), Instant::now()) else {
            return Ok(());
        };
        let _ = kill(pid, Signal::SIGTERM);
        while self.process(unit).is_some() {
            if start.elapsed() > self.timeout.max(MIN_STOP_TIMEOUT) {
                return Err(self.not_ready(unit, "has not stopped in time (--timeout)"));
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Stops a proxy without its drain, which a second signal ends.
    pub fn stop_at_once(&self, unit: &str) -> Result<(), SetupError> {
        if self.has_systemd {
            // It fails if the proxy has exited. --kill-who is also short for the newer --kill-whom.
            let _ = systemctl(&["kill", "--kill-who=main", "--signal=INT", unit]);
        } else if let Some(pid) = self.process(unit) {
            let _ = kill(pid, Signal::SIGINT);
        }
        self.stop(unit)?;

        if self.has_systemd {
            // It fails if systemd has forgotten the unit already.
            let _ = systemctl(&["reset-failed", unit]);
        }
        self.remove(&format!("/run/{unit}.pid"))
    }

    /// Stops a service, and keeps it from starting at boot.
    pub fn disable(&self, unit: &str) -> Result<(), SetupError> {
        if self.set_enabled(unit, false)? {
            self.changed(&format!("Disabled {unit}"));
        }
        self.stop(unit)?;
        self.remove(&format!("/run/{unit}.pid"))
    }

    fn show_log(&self, unit: &str) {
        let log = match self.has_systemd {
            true => run(
                "journalctl",
                &[
                    "--unit",
                    unit,
                    "--lines",
                    &LOG_LINES.to_string(),
                    "--output",
                    "cat",
                    "--no-pager",
                ],
                "",
            )
            .ok(),
            false => fs::read_to_string(self.path(&format!("/var/log/{unit}.log"))).ok(),
        };
        let lines: Vec<&str> = log.as_deref().unwrap_or_default().lines().collect();
        self.say(&format!("The end of the log of {unit}:"));
        lines[lines.len().saturating_sub(LOG_LINES)..]
            .iter()
            .for_each(|line| self.say(&format!("  {line}")));
    }

    fn not_ready(&self, unit: &str, problem: &str) -> SetupError {
        self.show_log(unit);
        SetupError::NotReady {
            unit: unit.to_owned(),
            problem: problem.to_owned(),
        }
    }

    /// Begins to wait for a service that was started.
    pub fn wait<'a>(&'a self, unit: &'a str) -> Wait<'a> {
        Wait {
            machine: self,
            unit,
            start: Instant::now(),
            reported: String::new(),
            progress: 0,
            progressed: Instant::now(),
        }
    }
}

/// A wait for a service. The caller checks its own condition between calls of [`Wait::pause`].
pub struct Wait<'a> {
    machine: &'a Machine,
    unit: &'a str,
    start: Instant,
    reported: String,
    /// The highest progress so far, and when it was reached.
    progress: u64,
    progressed: Instant,
}

impl Wait<'_> {
    /// Restarts the timeout if the service has come further than ever before.
    pub fn note_progress(&mut self, progress: u64) {
        if progress > self.progress {
            self.progress = progress;
            self.progressed = Instant::now();
        }
    }

    /// Sleeps for a moment, and reports what is waited for. Fails, after showing the service's log,
    /// if it has exited or the time is over.
    pub fn pause(&mut self, reason: &str) -> Result<(), SetupError> {
        let machine = self.machine;
        let unit = self.unit;
        let reason = reason.trim();
        std::thread::sleep(POLL);
        // A unit whose start is still queued does not run either.
        let has_exited = match machine.has_systemd {
            true => ["failed", "auto-restart"].contains(&property(unit, "SubState")?.as_str()),
            false => machine.process(unit).is_none(),
        };
        if has_exited {
            return Err(machine.not_ready(unit, "has exited; its log is above"));
        }
        if self.progressed.elapsed() > machine.timeout {
            machine.show_log(unit);
            return Err(SetupError::Timeout {
                unit: unit.to_owned(),
                timeout: machine.timeout,
                reason: reason.to_owned(),
            });
        }
        if self.start.elapsed() > QUIET && self.reported != reason {
            machine.say(&format!("Waiting for {unit}: {reason}"));
            reason.clone_into(&mut self.reported);
        }
        Ok(())
    }

    /// Waits until systemd calls the unit running, which a unit of `Type=notify` is when it is
    /// ready.
    pub fn until_active(&mut self) -> Result<(), SetupError> {
        while self.machine.has_systemd && property(self.unit, "SubState")? != "running" {
            self.pause("it is starting")?;
        }
        Ok(())
    }
}
