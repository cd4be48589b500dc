//! Starts Envoy with [`ikada_dp_hold`]. It is preloaded from a `file`.
//!
//! The library reads in the `lists` which connections must wait, and gets them back from a `queue`.
//! The `closer` tells it which connections to close. A `trial` shows whether an Envoy works with
//! it.

mod closer;
mod file;
mod lists;
mod queue;
mod trial;

pub use closer::{CloseOrder, Closer};
pub use file::LibrarySettings;
pub use lists::Lists;
pub use queue::{HandedConnection, ReleaseQueue};
pub use trial::check_library;

use ikada_dp_hold::protocol::{self, Family, List};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use std::{
    ffi::{CStr, OsStr, OsString},
    io,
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
        settings: &LibrarySettings,
        queues: [(Family, &ReleaseQueue); 2],
        socket: &Path,
        work_dir: &Path,
        epoch: u32,
    ) -> io::Result<Library> {
        let mut library = Library::unconfigured(settings, work_dir)?;
        library.add_holder(socket, work_dir, epoch);
        for (family, queue) in queues {
            library.add_queue(family, queue)?;
        }
        Ok(library)
    }

    fn add_trial(&mut self, queue: &ReleaseQueue, socket: &Path, dir: &Path) -> io::Result<()> {
        self.add_holder(socket, dir, 0);
        self.set(protocol::TRIAL, "1");
        self.add_queue(Family::Ipv4, queue)
    }

    fn add_holder(&mut self, socket: &Path, work_dir: &Path, epoch: u32) {
        self.set(protocol::SOCKET, socket);
        for list in List::ALL {
            self.set(list.variable(), Lists::path(work_dir, epoch, list));
        }
    }

    fn add_queue(&mut self, family: Family, queue: &ReleaseQueue) -> io::Result<()> {
        let receiver = queue.receiver.try_clone()?;
        self.set(family.queue_variable(), receiver.as_raw_fd().to_string());
        self.descriptors.push(Arc::new(receiver));
        Ok(())
    }

    /// It holds no connection.
    pub fn unconfigured(settings: &LibrarySettings, work_dir: &Path) -> io::Result<Library> {
        // It comes last, because it calls the kernel and not the next library.
        let mut preloaded = std::env::var_os("LD_PRELOAD").unwrap_or_default();
        if !preloaded.is_empty() {
            preloaded.push(" ");
        }
        let file = settings.file(work_dir)?;
        preloaded.push(&file.path);

        Ok(Library {
            descriptors: file.descriptor.into_iter().map(Arc::new).collect(),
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
