//! Starts Envoy with [`ikada_dp_hold`]. The library is a sealed file in memory, because the work
//! directory may be mounted `noexec` and all others read-only.

use super::{Holder, Lists};
use anyhow::{Context, ensure};
use ikada_dp_common::net::within;
use ikada_dp_hold::protocol::{self, Family, List};
use nix::{
    fcntl::{FcntlArg, FdFlag, SealFlag, fcntl},
    sys::memfd::{MFdFlags, memfd_create},
};
use std::{
    ffi::{CStr, OsStr, OsString},
    fs::File,
    io::{self, Write},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::{ffi::OsStrExt, process::CommandExt},
    },
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

const PROBE_TIMEOUT: Duration = Duration::from_secs(60);

/// What an Envoy inherits so that it has the library.
#[derive(Debug)]
pub struct Library {
    descriptors: Vec<Arc<OwnedFd>>,
    variables: Vec<(&'static CStr, OsString)>,
}

impl Library {
    /// `socket` is the path of the holder's listener.
    pub fn new(holder: &Holder, socket: &Path, work_dir: &Path, epoch: u32) -> io::Result<Library> {
        let mut library = Library::unconfigured()?;
        library.set(protocol::SOCKET, socket);
        for list in List::ALL {
            library.set(list.variable(), Lists::path(work_dir, epoch, list));
        }
        for family in [Family::Ipv4, Family::Ipv6] {
            let queue = holder.queue(family).receiver.try_clone()?;
            library.set(family.queue_variable(), queue.as_raw_fd().to_string());
            library.descriptors.push(Arc::new(queue));
        }
        Ok(library)
    }

    fn unconfigured() -> io::Result<Library> {
        let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
        let mut file = File::from(memfd_create("libikada_hold.so", flags)?);
        file.write_all(ikada_dp_hold::LIBRARY)?;
        let seals = SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW;
        fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;
        // It comes last, because it calls the kernel and not the next library.
        let mut preloaded = std::env::var_os("LD_PRELOAD").unwrap_or_default();
        preloaded.push(format!(" /proc/self/fd/{}", file.as_raw_fd()));
        Ok(Library {
            descriptors: vec![Arc::new(file.into())],
            variables: vec![(c"LD_PRELOAD", preloaded)],
        })
    }

    fn set(&mut self, name: &'static CStr, value: impl Into<OsString>) {
        self.variables.push((name, value.into()));
    }

    pub fn add_to(&self, command: &mut Command) {
        for (name, value) in &self.variables {
            command.env(OsStr::from_bytes(name.to_bytes()), value);
        }
        let descriptors = self.descriptors.clone();
        let inherit = move || {
            for descriptor in &descriptors {
                fcntl(descriptor, FcntlArg::F_SETFD(FdFlag::empty()))?;
            }
            Ok(())
        };
        // SAFETY: between fork and exec the hook calls only fcntl, which is async-signal-safe.
        #[allow(unsafe_code)]
        unsafe {
            command.pre_exec(inherit);
        }
    }
}

/// Whether this Envoy calls the library. If it does not, this logs that all services are loaded.
pub async fn can_hold(envoy: &Path) -> bool {
    check_library(envoy)
        .await
        .inspect_err(|e| tracing::warn!("all services are loaded at once: {e:#}"))
        .is_ok()
}

/// Fails unless this Envoy calls the library.
pub async fn check_library(envoy: &Path) -> anyhow::Result<()> {
    within(PROBE_TIMEOUT, probe(envoy)).await.with_context(|| {
        format!(
            "{} does not load ikada-dp's library from LD_PRELOAD (docs/operate/first-use.md)",
            envoy.display()
        )
    })
}

async fn probe(envoy: &Path) -> anyhow::Result<()> {
    let mut library = Library::unconfigured()?;
    library.set(protocol::PROBE, "1");
    let mut command = tokio::process::Command::new(envoy);
    command
        .args(["--mode", "validate", "--log-level", "error"])
        .args(["--config-yaml", "{}"])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    library.add_to(command.as_std_mut());
    let output = command.output().await?;
    ensure!(
        output.status.code() == Some(protocol::PROBE_STATUS),
        "a trial has ended with {} and the errors {:?}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
