//! A machine with a sidecar. Its `/etc` and `/var/lib` are on a disk of its own, and its `/run` is
//! empty after each boot.

use super::plan::MachineFaultKind;
use crate::{
    bed::{self, disk::Disk, machine, net},
    mesh::{
        ProxyInstaller, ProxyProcess,
        layout::{PRIMARY_ZONE, ServiceInstance, ServiceProtocol},
    },
};
use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use std::{
    fs,
    process::Command,
    time::{Duration, Instant},
};

/// The `RestartSec` of the sidecar's unit.
const RESTART_DELAY: Duration = Duration::from_secs(2);

pub struct SidecarMachine {
    pub name: &'static str,
    /// When it last booted, as [`utc_now`] has it.
    pub booted_at: String,
    pub proxy: ProxyProcess,
    disk: Disk,
    /// When its sidecar was last started. It is `None` while the machine is off.
    started: Option<Instant>,
}

/// The time in a form that sorts with the timestamps of the API.
pub fn utc_now() -> Result<String> {
    bed::output(Command::new("date").args(["-u", "+%FT%T"]))
}

impl SidecarMachine {
    pub fn join(
        installer: &ProxyInstaller<'_>,
        name: &'static str,
        host: usize,
    ) -> Result<SidecarMachine> {
        let service = ServiceInstance {
            name,
            dataplane: name,
            protocol: ServiceProtocol::Http,
            zone: PRIMARY_ZONE,
            uses_balancer: false,
            host,
        };
        let disk = Disk::create(installer.dir, &net::name(host))?;
        Ok(SidecarMachine {
            name,
            booted_at: utc_now()?,
            proxy: installer.sidecar(&service, false)?,
            disk,
            started: Some(Instant::now()),
        })
    }

    pub fn begin(&mut self, fault: MachineFaultKind) -> Result<()> {
        match fault {
            MachineFaultKind::Reboot => {
                self.started = None;
                self.proxy.stop()
            }
            MachineFaultKind::PowerLoss => self.cut_power(),
            MachineFaultKind::FullDisk | MachineFaultKind::FullDiskUntilPowerLoss => {
                self.disk.fill()
            }
        }
    }

    pub fn end(&mut self, fault: MachineFaultKind) -> Result<()> {
        match fault {
            MachineFaultKind::Reboot | MachineFaultKind::PowerLoss => self.boot(),
            MachineFaultKind::FullDisk => self.disk.unfill(),
            MachineFaultKind::FullDiskUntilPowerLoss => {
                self.cut_power()?;
                self.disk.unfill()?;
                self.boot()
            }
        }
    }

    pub fn is_on(&self) -> bool {
        self.started.is_some()
    }

    /// Leaves the disk mounted, with what had been synced.
    pub fn cut_power(&mut self) -> Result<()> {
        self.started = None;
        if let Ok(pid) = self.proxy.ikada_dp() {
            kill(pid, Signal::SIGSTOP)?;
        }
        self.disk.cut_power()?;
        self.proxy.kill();
        self.disk.power_on()
    }

    pub fn boot(&mut self) -> Result<()> {
        self.booted_at = utc_now()?;
        self.start_sidecar()
    }

    /// Restarts a sidecar that has exited, as systemd does.
    pub fn supervise(&mut self) -> Result<()> {
        if self.started.is_some_and(|at| at.elapsed() > RESTART_DELAY) && self.proxy.has_exited() {
            self.proxy.kill();
            self.start_sidecar()?;
        }
        Ok(())
    }

    fn start_sidecar(&mut self) -> Result<()> {
        let run = machine::root(self.proxy.host).join("run");
        fs::remove_dir_all(&run)?;
        fs::create_dir(&run)?;

        self.started = Some(Instant::now());
        self.proxy.start_without_join()
    }

    pub fn remove(&mut self) {
        self.proxy.kill();
        self.disk.remove();
    }
}
