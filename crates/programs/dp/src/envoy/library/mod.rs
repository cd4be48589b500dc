//! Starts Envoy with [`ikada_dp_hold`]. The library is a sealed file in memory, because the work
//! directory may be mounted `noexec` and all others read-only.
//!
//! The library reads in the `lists` which connections must wait, and gets them back from a `queue`.
//! The `closer` tells it which connections to close. A `trial` shows whether an Envoy works with
//! it.

mod closer;
mod lists;
mod queue;
mod trial;

pub use closer::Closer;
pub use lists::Lists;
pub use queue::{HandedConnection, ReleaseQueue};
pub use trial::check_library;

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
    process::Command,
    sync::Arc,
};

/// What an Envoy inherits so that it has the library.
#[derive(Debug)]
pub struct Library {
    descriptors: Vec<Arc<OwnedFd>>,
    variables: Vec<(&'static CStr, OsString)>,
}

impl Library {
    /// `socket` is the path of the holder's listener.
    pub fn new(
        queues: [(Family, &ReleaseQueue); 2],
        socket: &Path,
        work_dir: &Path,
        epoch: u32,
    ) -> io::Result<Library> {
        let mut library = Library::without_queues(socket, work_dir, epoch)?;
        for (family, queue) in queues {
            library.add_queue(family, queue)?;
        }
        Ok(library)
    }

    fn for_trial(queue: &ReleaseQueue, socket: &Path, dir: &Path) -> io::Result<Library> {
        let mut library = Library::without_queues(socket, dir, 0)?;
        library.add_queue(Family::Ipv4, queue)?;
        library.set(protocol::TRIAL, "1");
        Ok(library)
    }

    fn without_queues(socket: &Path, work_dir: &Path, epoch: u32) -> io::Result<Library> {
        let mut library = Library::unconfigured()?;
        library.set(protocol::SOCKET, socket);
        for list in List::ALL {
            library.set(list.variable(), Lists::path(work_dir, epoch, list));
        }
        Ok(library)
    }

    fn add_queue(&mut self, family: Family, queue: &ReleaseQueue) -> io::Result<()> {
        let receiver = queue.receiver.try_clone()?;
        self.set(family.queue_variable(), receiver.as_raw_fd().to_string());
        self.descriptors.push(Arc::new(receiver));
        Ok(())
    }

    /// It holds no connection.
    pub fn unconfigured() -> io::Result<Library> {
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

    pub fn set(&mut self, name: &'static CStr, value: impl Into<OsString>) {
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
